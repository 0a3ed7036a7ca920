"""Commands ``network``: the peers of a node, who has some content, and what is wrong between nodes."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Annotated, Any

import typer

from agentworld_client import clock_skew
from agentworld_client.gateway import GatewayClient
from agentworld_client.status import NodeStatus
from agentworld_core.consensus.status import CLOCKS_DIFFER
from agentworld_core.dataclass import dataclass
from agentworld_node.cli.app import FAILED, Answer, command, command_group
from agentworld_node.cli.local_worlds import node_url
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, Node, parse_hash
from agentworld_node.cli.output import console, print_rows

ANSWER_SECONDS = 5.0
DROPPED_PERCENT = 1
"""Gossip makes up for fewer lost messages without a delay."""

network_app = command_group("network", "See who is connected, who has what, and what is wrong.")


@command(network_app, "peers")
async def peers(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the peers of a node: who is connected, how fast they answer, and who is banned, until when and why.

    Clock is how far a validator's clock is ahead of this node's.

    Strikes are wrong messages and answers of the last minutes. A ban counts for one kind of message, or for any
    connection. Strangers lose their connection with three strikes in some ten minutes.
    """
    async with await _client(node, gateway) as client:
        found = await client.peers()
    return Answer(found, lambda: _print_peers(found))


def _print_peers(found: Mapping[str, Any]) -> None:
    rows = [
        [
            _name(peer),
            ", ".join(peer["roles"]) or None,
            "yes" if peer["connected"] else "no",
            None if peer["latency_ms"] is None else f"{peer['latency_ms']} ms",
            _format_clock(peer.get("clock_offset_ms")),
            peer["strikes"],
            "; ".join([*map(_ban, peer["bans"]), *filter(None, [peer["pause"]])]) or None,
        ]
        for peer in found["peers"]
    ]
    columns = ["Peer", "Roles", "Connected", "Latency", "Clock", "Strikes", "Trouble"]
    print_rows(columns, rows, empty=f"{found['node_id']} has no peers")
    dropped = ", ".join(f"{queue} {count}" for queue, count in found["dropped"].items())
    console.print(f"messages of {found['node_id']} since its start: {found['messages']}; dropped by queue: {dropped}")


@command(network_app, "providers")
async def providers(
    content_hash: Annotated[str, typer.Argument(metavar="HASH", help="Hash of a block, a module or other content.")],
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show which nodes hold a block, module or other blob. Exit code 1 when none does.

    The node behind the gateway asks its peers for the content itself, and looks for further nodes with a block or a
    snapshot.
    """
    content_hash = parse_hash(content_hash, field="HASH")
    async with await _client(node, gateway, seconds=60.0) as client:
        found = await client.providers(content_hash)
    exit_code = 0 if found["has_it"] or found["providers"] else FAILED
    return Answer(found, lambda: _print_providers(found), exit_code=exit_code)


def _print_providers(found: Mapping[str, Any]) -> None:
    rows = [[found["node_id"], "has it"]] if found["has_it"] else []
    rows += [[_name(peer), "has it" if peer["proved"] else "says so"] for peer in found["providers"]]
    print_rows(
        ["Node", "Answer"], rows, empty=f"no node has it: {found['node_id']} and {found['asked']} peers were asked"
    )
    if found["silent"]:
        console.print(f"no answer from {', '.join(map(_name, found['silent']))}")


@command(network_app, "doctor")
async def doctor(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Say what is wrong between a node and the others, and what to do. Exit code 1 when there is something."""
    async with await _client(node, gateway) as client:
        status, found = NodeStatus.from_json(await client.status()), await client.peers()
    wrong = list(findings(status, found))

    def show() -> None:
        for finding in wrong:
            console.print(f"{finding.cause}; {finding.remedy}", markup=False)
        if not wrong:
            connected = sum(peer["connected"] for peer in found["peers"])
            console.print(f"{status.node_id} is well connected, with {connected} peers")

    document = {"node_id": status.node_id, "findings": [dataclasses.asdict(finding) for finding in wrong]}
    return Answer(document, show, exit_code=FAILED if wrong else 0)


@dataclass(frozen=True)
class Finding:
    """Something that is wrong, and what to do about it."""

    cause: str
    remedy: str


def findings(status: NodeStatus, found: Mapping[str, Any]) -> Iterator[Finding]:
    """Yields what is wrong with the network of a node, as its status and its peers say; the worst comes first."""
    peers = found["peers"]
    connected = [peer for peer in peers if peer["connected"]]
    missing = [_name(peer) for peer in peers if peer["listed"] and not peer["connected"]]
    unresolved = found.get("unresolved", ())  # older nodes do not say it
    if unresolved:
        says = f"no name server says anything about {', '.join(unresolved)}"
        yield Finding(says, "see that DNS works on the machine of this node; on Kubernetes, that its DNS pods run")
    if connected:
        for name in missing:
            yield Finding(f"no connection with {name}", "see that it runs, and can be reached from this node")
        if not status.in_sync:
            yield Finding(f"not in step: {status.sync_reason}", "wait while the height grows, else see the node's log")
    elif not unresolved and (missing or not status.in_sync):
        listed = f"none of the {len(missing)} listed peers" if missing else "no peer is listed, and none"
        yield Finding(f"{listed} is connected", "start the other nodes, and see that the network lets them through")
    yield from _check_clocks(status)
    for peer in peers:
        for ban in peer["bans"]:
            yield Finding(
                f"{_name(peer)} is banned from {_ban(ban)}", "see that it runs the same version and world, and its log"
            )
    for queue, count in found["dropped"].items():
        if count * 100 > found["messages"] * DROPPED_PERCENT:
            says = f"the {queue} queue has dropped {count} messages of {found['messages']}"
            yield Finding(says, "give this node more processor time, or a faster network")
    if connected and found["discovery"]["heard_by"] == 0:
        yield Finding("no peer takes part in lookups, so only listed peers are found", "update the other nodes")


def _check_clocks(status: NodeStatus) -> list[Finding]:
    causes = [skew.describe_at(status.node_id) for skew in status.clock_skews]
    # The clock of a 0.1.0 node is not measured, and shows only in the blocks that it proposes.
    if not causes and status.progress is not None and status.progress.state == CLOCKS_DIFFER:
        causes.append(status.progress.message)
    return [Finding(cause, clock_skew.REMEDY) for cause in causes]


async def _client(node: str | None, gateway: str, *, seconds: float = ANSWER_SECONDS) -> GatewayClient:
    # A node knows its peers at once, and who looks for what is wrong must not wait as well.
    url = gateway if node is None else await node_url(node)
    return GatewayClient(url, patience=0, request_timeout=seconds)


def _name(peer: Mapping[str, Any]) -> str:
    return str(peer["node_id"] or peer["peer_id"])


def _format_clock(offset_ms: int | None) -> str | None:
    return None if offset_ms is None else f"{offset_ms / 1000:+z.1f} s"


def _ban(ban: Mapping[str, Any]) -> str:
    return f"{ban['subject']} for {ban['ends_in_ms'] / 1000:.0f} s: {ban['reason']}"
