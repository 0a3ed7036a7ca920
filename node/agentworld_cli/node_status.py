"""Formatting of a node's status, for ``status`` and the other commands that show parts of it."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from agentworld_cli.app import Answer
from agentworld_cli.output import format_time, print_pairs
from agentworld_cli.world_view import describe_backfill, print_world
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes import clock_skew
from agentworld_client.nodes.disk_time import describe_time_left
from agentworld_client.nodes.status import NodeStatus, Reconciliation
from agentworld_control.modules.observed import describe_failures
from agentworld_core.consensus.status import SLOW_LINK
from agentworld_supervisor.status import WorldState
from agentworld_util.text import listing


async def fetch_status_answer(url: str, world: WorldState) -> Answer:
    """Fetch the status of the node at ``url`` without retries, and return it with ``world`` as a command result."""
    async with GatewayClient(url, patience=0) as client:
        return status_answer(await client.status(), world)


def status_answer(document: Mapping[str, Any], world: WorldState | None) -> Answer:
    """Return a command result that shows a node's status document, preceded by the state of its world if known."""

    def print_text() -> None:
        node_status = NodeStatus.from_json(document)
        if world is not None:
            print_world(world)
        print_pairs(
            f"Node {document['node_id']}",
            [
                ("world", document["world_id"]),
                ("roles", ", ".join(document["roles"])),
                ("engine", node_status.engine or "not reported"),
                *([("engine problem", node_status.engine_problem)] if node_status.engine_problem else []),
                ("height", document["head"]["height"]),
                ("state root", document["head"]["state_root"]),
                ("epoch", document["directory"]["epoch"]),
                ("leader", f"{document['writer']['holder'] or '-'} (term {document['writer']['term']})"),
                ("revocations", _summarize_revocations(node_status)),
                ("signing key", document["signing"]["active_key_id"] or "-"),
                ("sync", _describe_sync(node_status)),
                *_backfill(node_status, world),
                ("mempool", document["mempool"]["actions"]),
                *_throttled_players(node_status),
                ("progress", document["consensus"]["message"]),
                *_link_problems(node_status),
                *_proposer_problems(node_status, world),
                *_failing_rules(node_status, world),
                *_disk(node_status),
                ("clocks", _summarize_clocks(node_status)),
                # The listed peers do not include gateways, because no node depends on them.
                ("peers", f"{len(document['peers']['connected'])} connected, {document['peers']['expected']} listed"),
            ],
        )

    return Answer(document if world is None else {**document, "local_world": dataclasses.asdict(world)}, print_text)


def describe_clocks(status: NodeStatus) -> list[str]:
    """Return a message with a remedy for each clock skew that a node reports."""
    return [f"{skew.describe_at(status.node_id)}: {clock_skew.REMEDY}" for skew in status.clock_skews]


def _backfill(status: NodeStatus, world: WorldState | None) -> list[tuple[str, str]]:
    if world is not None or not status.bucket_needed_blocks:
        return []
    progress = describe_backfill(status.bucket_needed_blocks, status.bucket_needed_ms)
    damage = [("bucket", status.bucket_problem)] if status.bucket_damaged else []
    return [("history", f"{progress}; the bucket is needed unless a peer has them"), *damage]


def _disk(status: NodeStatus) -> list[tuple[str, str]]:
    """Return a row about the node's volume. A gateway keeps few blocks, so its forecast says nothing about a world."""
    is_relevant = "storage" in status.roles or "validator" in status.roles or status.storage_seconds_left == 0
    return [("disk", describe_time_left(status.storage_seconds_left))] if is_relevant else []


def _throttled_players(status: NodeStatus) -> list[tuple[str, str]]:
    players = status.throttled_players
    return [("throttled", f"{listing(players)}, because of expensive calls")] if players else []


def _link_problems(status: NodeStatus) -> list[tuple[str, str]]:
    """Return a row about the slow links that delay the node's blocks, unless its progress already reports them."""
    is_reported = status.progress is not None and status.progress.state == SLOW_LINK
    return [("network", status.link_problem)] if status.link_problem and not is_reported else []


def _proposer_problems(status: NodeStatus, world: WorldState | None) -> list[tuple[str, str]]:
    """Return (label, reason) rows that explain why the leader has left work out of its blocks.

    It postpones the beat (the modules' periodic timer event), or sets an action aside, if the execution crashes or
    times out. The beat's row is omitted if ``world`` is given, because the world's problems already include it.
    """
    rows = [("beat", status.beat_problem if world is None else ""), ("set aside", status.action_problem)]
    return [(label, problem) for label, problem in rows if problem]


def _failing_rules(status: NodeStatus, world: WorldState | None) -> list[tuple[str, str]]:
    """Return a row about the rules that fail, unless the notes of ``world`` already report them."""
    message = describe_failures(status.modules or ()) if world is None else ""
    return [("failing rules", message)] if message else []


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


def _summarize_revocations(status: NodeStatus) -> str:
    count = max(status.revoked_count, len(status.revoked))
    return f"{count} revoked key{'' if count == 1 else 's'}, {describe_revocation_sync(status.reconciliation)}"


def describe_revocation_sync(reconciliation: Reconciliation) -> str:
    """Describe which validators have a different list of revoked keys than this node, or state that all agree."""
    if not reconciliation.compared_ms:
        return "not compared by this node"
    out_of_sync = [item for item in reconciliation.members if item.state != "in_sync"]
    descriptions = [f"{item.node_id} {item.state} since {format_time(item.since_ms)}" for item in out_of_sync]
    return ", ".join(descriptions) or "all validators agree"
