"""The ``agentworld network`` commands, which show a node's peers, locate content and diagnose connectivity."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any

import typer
from rich.filesize import decimal

from agentworld_cli.app import FAILED, Answer, command, command_group
from agentworld_cli.local_worlds import node_url
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, Node
from agentworld_cli.output import console, print_rows, roles_text
from agentworld_client.audit.id_search import BLOCK, find_id
from agentworld_client.errors import GatewayError, is_internal_route
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes import clock_skew
from agentworld_client.nodes.status import NodeStatus
from agentworld_client.query.short_ids import parse_id
from agentworld_core import slow_links
from agentworld_core.consensus.status import CLOCKS_DIFFER
from agentworld_core.dataclass import dataclass
from agentworld_core.ids import is_hash

REQUEST_TIMEOUT_SECONDS = 5.0
MAX_DROPPED_PERCENT = 1
"""``network doctor`` reports dropped messages only above this percentage. Gossip makes up for fewer without delay."""
_PEERS_NOT_CHECKED = (
    "single peers, bans and queues were not checked, because only the internal port reports them; use"
    " `kubectl agentworld run WORLD -- network doctor`, or for a local world, run the command without a token"
)

network_app = command_group("network", "Show peers, locate content and diagnose connectivity.")


@command(network_app, "peers")
async def peers(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show a node's peers with their connection state, round trip, and any bans with their duration and reason.

    Round trip is the time that the latest ping took, including queues. Undelivered is the data that is queued for the
    peer or on its way. Clock is how far a validator's clock is ahead of this node's.

    Strikes counts the invalid messages and responses of the last few minutes. A ban applies either to one kind of
    message or to all connections. An unknown peer is disconnected after three strikes within about ten minutes.
    """
    async with await _create_client(node, gateway) as client:
        report = await client.peers()
    return Answer(report, lambda: _print_peers(report))


def _print_peers(report: Mapping[str, Any]) -> None:
    rows = [
        [
            _peer_name(peer),
            roles_text(peer["roles"]) or None,
            "yes" if peer["connected"] else "no",
            _format_figure(peer, "round_trip_ms", "{} ms".format),
            _format_figure(peer, "undelivered_bytes", decimal),
            _format_clock(peer.get("clock_offset_ms")),
            peer["strikes"],
            "; ".join(filter(None, [peer.get("link_problem"), *map(_describe_ban, peer["bans"]), peer["pause"]]))
            or None,
        ]
        for peer in report["peers"]
    ]
    columns = ["Peer", "Roles", "Connected", "Round trip", "Undelivered", "Clock", "Strikes", "Problems"]
    print_rows(columns, rows, empty=f"{report['node_id']} has no peers")
    dropped = ", ".join(f"{queue} {count}" for queue, count in report["dropped"].items())
    console.print(f"messages at {report['node_id']} since startup: {report['messages']}; dropped by queue: {dropped}")


@command(network_app, "providers")
async def providers(
    content_hash: Annotated[
        str,
        typer.Argument(metavar="HASH", help="Hash of a module or other content, or at least 8 digits of a block's."),
    ],
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show which nodes have a block, module or other blob.

    The node asks its peers for the content itself. For a block or a snapshot, it also looks up further nodes that have
    it. Exits with code 1 if no node has the content.
    """
    content_hash = parse_id(content_hash, field="HASH")
    async with await _create_client(node, gateway, timeout_seconds=60.0) as client:
        if not is_hash(content_hash):
            content_hash = (await find_id(client, BLOCK, content_hash)).id
        report = await client.providers(content_hash)
    exit_code = 0 if report["has_it"] or report["providers"] else FAILED
    return Answer(report, lambda: _print_providers(report), exit_code=exit_code)


def _print_providers(report: Mapping[str, Any]) -> None:
    rows = [[report["node_id"], "stored"]] if report["has_it"] else []
    rows += [
        [_peer_name(peer), "stored" if peer["proved"] else "claimed, not verified"] for peer in report["providers"]
    ]
    print_rows(
        ["Node", "Content"],
        rows,
        empty=f"no node has the content; checked {report['node_id']} and {report['asked']} peers",
    )
    if report["silent"]:
        console.print(f"no response from {', '.join(map(_peer_name, report['silent']))}")


@command(network_app, "doctor")
async def doctor(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Diagnose network problems between a node and its peers, and suggest fixes.

    Exits with code 1 if there is a problem. With a client token, only the node's status is checked.
    """
    async with await _create_client(node, gateway) as client:
        status, peer_report = NodeStatus.from_json(await client.status()), await _fetch_peer_report(client)
    problems = list(_find_status_problems(status) if peer_report is None else find_problems(status, peer_report))

    def show() -> None:
        for finding in problems:
            console.print(f"{finding.cause}; {finding.remedy}")
        if peer_report is None:
            summary = "" if problems else f"no problems found in the status of {status.node_id}; "
            console.print(f"{summary}{_PEERS_NOT_CHECKED}")
        elif not problems:
            connected = sum(peer["connected"] for peer in peer_report["peers"])
            console.print(f"no problems found; {status.node_id} is connected to {connected} peers")

    document = {"node_id": status.node_id, "findings": [dataclasses.asdict(finding) for finding in problems]}
    notes = {"note": _PEERS_NOT_CHECKED} if peer_report is None else {}
    return Answer(document | notes, show, exit_code=FAILED if problems else 0)


async def _fetch_peer_report(client: GatewayClient) -> dict[str, Any] | None:
    """Return a node's peer report, or None if only its internal port serves that."""
    try:
        return await client.peers()
    except GatewayError as error:
        if is_internal_route(error):
            return None
        raise


@dataclass(frozen=True)
class Finding:
    """A network problem, and the suggested fix."""

    cause: str
    remedy: str


def find_problems(status: NodeStatus, peer_report: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield the network problems that a node's status and peer report reveal, most severe first."""
    peers = peer_report["peers"]
    connected = [peer for peer in peers if peer["connected"]]
    missing = [_peer_name(peer) for peer in peers if peer["listed"] and not peer["connected"]]
    unresolved = peer_report["unresolved"]
    if unresolved:
        message = f"DNS lookups get no response for {', '.join(unresolved)}"
        yield Finding(
            message, "check that DNS works on this node's machine; on Kubernetes, check that the DNS pods are running"
        )
    if connected:
        for name in missing:
            yield Finding(f"not connected to {name}", "check that the peer is running and reachable from this node")
        if not status.in_sync:
            yield Finding(
                f"not in sync: {status.sync_reason}", "wait if the height is increasing; otherwise check the node's log"
            )
    elif not unresolved and (missing or not status.in_sync):
        listed = f"none of the {len(missing)} listed peers" if missing else "no peer is listed, and none"
        yield Finding(
            f"{listed} is connected",
            "start the other nodes, and check that the network allows connections between them",
        )
    yield from _check_clocks(status)
    for peer in peers:
        if problem := peer.get("link_problem"):
            yield Finding(f"the link to {_peer_name(peer)} is slow: {problem}", slow_links.REMEDY)
        for ban in peer["bans"]:
            yield Finding(
                f"{_peer_name(peer)} is banned from {_describe_ban(ban)}",
                "check that the peer runs the same version and world, and read its log",
            )
    for queue, count in peer_report["dropped"].items():
        if count * 100 > peer_report["messages"] * MAX_DROPPED_PERCENT:
            message = f"the {queue} queue has dropped {count} of {peer_report['messages']} messages"
            yield Finding(message, "give this node more CPU or a faster network")
    if connected and peer_report["discovery"]["heard_by"] == 0:
        yield Finding("no peer supports discovery, so only listed peers can be found", "upgrade the other nodes")


def _find_status_problems(status: NodeStatus) -> Iterator[Finding]:
    """Yield the network problems that a node's status alone reveals."""
    if len(status.connected_peers) < status.expected_peers:
        yield Finding(
            f"connected to {len(status.connected_peers)} peers, but {status.expected_peers} are listed",
            "check that the other nodes are running and reachable from this node",
        )
    if not status.in_sync:
        yield Finding(
            f"not in sync: {status.sync_reason}", "wait if the height is increasing; otherwise check the node's log"
        )
    if status.link_problem:
        yield Finding(status.link_problem.removesuffix(f"; {slow_links.REMEDY}"), slow_links.REMEDY)
    yield from _check_clocks(status)


def _check_clocks(status: NodeStatus) -> list[Finding]:
    causes = [skew.describe_at(status.node_id) for skew in status.clock_skews]
    # Only the clocks of connected peers are measured. The skew of another validator shows in the blocks it proposes.
    if not causes and status.progress is not None and status.progress.state == CLOCKS_DIFFER:
        causes.append(status.progress.message)
    return [Finding(cause, clock_skew.REMEDY) for cause in causes]


async def _create_client(
    node: str | None, gateway: str, *, timeout_seconds: float = REQUEST_TIMEOUT_SECONDS
) -> GatewayClient:
    # A running node responds immediately. We do not retry, so that a user who is debugging does not wait.
    url = gateway if node is None else await node_url(node)
    return GatewayClient(url, patience=0, request_timeout=timeout_seconds)


def _peer_name(peer: Mapping[str, Any]) -> str:
    return str(peer["node_id"] or peer["peer_id"])


def _format_figure(peer: Mapping[str, Any], name: str, format_: Callable[[int], str]) -> str | None:
    """Format a figure of a peer's connection. It is unknown before the first measurement."""
    if not peer["connected"]:
        return None
    return "unknown" if peer[name] is None else format_(peer[name])


def _format_clock(offset_ms: int | None) -> str | None:
    return None if offset_ms is None else f"{offset_ms / 1000:+z.1f} s"


def _describe_ban(ban: Mapping[str, Any]) -> str:
    return f"{ban['subject']} for {ban['ends_in_ms'] / 1000:.0f} s: {ban['reason']}"
