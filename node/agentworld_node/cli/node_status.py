"""Formatting of a node's status, for ``status`` and the other commands that show parts of it."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from agentworld_client import clock_skew
from agentworld_client.gateway import GatewayClient
from agentworld_client.status import NodeStatus, Reconciliation
from agentworld_client.util.text import listing
from agentworld_node.cli.app import Answer
from agentworld_node.cli.output import moment, print_pairs
from agentworld_node.cli.world_view import print_world
from agentworld_node.supervisor.status import WorldState


async def status_of(url: str, world: WorldState) -> Answer:
    """Fetch the status of the node at ``url`` without retries, and return it with ``world`` as a command result."""
    async with GatewayClient(url, patience=0) as client:
        return status_answer(await client.status(), world)


def status_answer(found: Mapping[str, Any], world: WorldState | None) -> Answer:
    """Return a command result that shows a node's status document, preceded by the state of its world if known."""

    def for_people() -> None:
        node_status = NodeStatus.from_json(found)
        if world is not None:
            print_world(world)
        print_pairs(
            f"Node {found['node_id']}",
            [
                ("world", found["world_id"]),
                ("roles", ", ".join(found["roles"])),
                ("height", found["head"]["height"]),
                ("state root", found["head"]["state_root"]),
                ("epoch", found["directory"]["epoch"]),
                ("writer", f"{found['writer']['holder'] or '-'} (term {found['writer']['term']})"),
                ("revocations", _revocations(node_status)),
                ("signing key", found["signing"]["active_key_id"] or "-"),
                ("sync", _describe_sync(node_status)),
                ("mempool", found["mempool"]["actions"]),
                ("progress", found["consensus"]["message"]),
                *_proposer_problems(node_status, world),
                ("clocks", _summarize_clocks(node_status)),
                # The listed peers do not include gateways, because no node depends on them.
                ("peers", f"{len(found['peers']['connected'])} connected, {found['peers']['expected']} listed"),
            ],
        )

    return Answer(found if world is None else {**found, "local_world": dataclasses.asdict(world)}, for_people)


def describe_clocks(status: NodeStatus) -> list[str]:
    """Return a message with a remedy for each clock skew that a node reports."""
    return [f"{skew.describe_at(status.node_id)}: {clock_skew.REMEDY}" for skew in status.clock_skews]


def _proposer_problems(status: NodeStatus, world: WorldState | None) -> list[tuple[str, str]]:
    """Return table rows for a postponed beat and for an action that the proposer has set aside.

    The beat is omitted if ``world`` is given, because the world's problems already include it.
    """
    rows = [("beat", status.beat_problem if world is None else ""), ("set aside", status.action_problem)]
    return [(label, problem) for label, problem in rows if problem]


def _describe_sync(status: NodeStatus) -> str:
    return f"waiting: {status.sync_reason}" if status.awaits_quorum else f"{status.sync_state} (lag {status.lag})"


def _summarize_clocks(status: NodeStatus) -> str:
    """Describe any clock skews, or else the largest clock offset, and list the validators that were not measured."""
    offsets = [abs(member.clock_offset_ms) for member in status.members if member.clock_offset_ms is not None]
    unmeasured = [member.node_id for member in status.members if member.clock_offset_ms is None]
    parts = describe_clocks(status)
    if offsets and not parts:
        parts.append(f"within {max(offsets) / 1000:.1f} s of this node")
    if unmeasured:
        parts.append(f"not measured: {listing(unmeasured)}")
    return "; ".join(parts) or "-"


def _revocations(said: NodeStatus) -> str:
    return f"{len(said.revoked)} revoked keys, {agreement(said.reconciliation)}"


def agreement(found: Reconciliation) -> str:
    """Describe which validators have a different list of revoked keys than this node, or state that all agree."""
    if not found.compared_ms:
        return "not compared by this node"
    others = [item for item in found.members if item.state != "in_sync"]
    says = [f"{item.node_id} {item.state} since {moment(item.since_ms)}" for item in others]
    return ", ".join(says) or "all agree"
