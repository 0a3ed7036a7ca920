"""Build the responses of ``GET /v1/peers`` and ``GET /v1/providers/HASH``.

These endpoints are unauthenticated, so the responses contain no network addresses. Administrators find the addresses in
the node's peers file.
"""

from __future__ import annotations

from typing import Any

from agentworld_core.discovery import key_of_block
from agentworld_core.ids import providers_key
from agentworld_core.slow_links import Link, SlowLink
from agentworld_node.node import Node
from agentworld_util.clock import monotonic_ms


def peers_document(node: Node) -> dict[str, Any]:
    """Return the node's connected, configured and banned peers, and the number of messages dropped by full queues."""
    network, now = node.network, monotonic_ms()
    connected, links, counters = network.connected(), network.links(), network.counters()
    # an observer may know only a peer's address
    listed = {peer.peer_id for peer in node.peers_file.content if peer.peer_id}
    names, offsets = _peer_names(node), node.clocks.offsets_ms()
    members = node.ledger.directory_at(node.ledger.height + 1).members
    clock_offsets = {member.peer_id: offsets.get(member.member_id) for member in members}
    peer_ids = dict.fromkeys([*connected, *sorted(listed), *node.scores.banned(now)])
    return {
        "world_id": node.config.world_id,
        "node_id": node.config.node_id,
        "peer_id": network.peer_id,
        "peers": [
            {
                **_identity_fields(names, peer_id),
                "listed": peer_id in listed,
                "connected": peer_id in connected,
                "clock_offset_ms": clock_offsets.get(peer_id),
                **_link_fields(links.get(peer_id), node.links.slow.get(peer_id)),
                **_score_fields(node, peer_id, now),
            }
            for peer_id in peer_ids
        ],
        "unresolved": list(network.unresolved()),
        "discovery": {"heard_by": network.discovery.heard_by},
        "messages": counters["published"] + counters["received"],
        "dropped": {queue: counters[f"dropped_{queue}"] for queue in ("outbound", "gossip", "inbound")},
    }


async def providers_document(node: Node, content_hash: str) -> dict[str, Any]:
    """Return the nodes that have a blob or block.

    Connected peers prove it by sending the content. Peers that were only found through discovery are listed as not
    ``proved``.
    """
    world_id, names = node.config.world_id, _peer_names(node)
    answers = await node.content.holders(content_hash)
    height = node.ledger.height_of(content_hash)
    key = providers_key(world_id, content_hash) if height is None else key_of_block(world_id, height)
    advertised = {peer.peer_id for peer in await node.network.discovery.providers(key)} - set(answers)
    holders = [peer_id for peer_id, has_it in answers.items() if has_it]
    return {
        "hash": content_hash,
        "node_id": node.config.node_id,
        "has_it": node.ledger.has_blob(content_hash) or node.ledger.module_code(content_hash) is not None,
        "providers": [
            {**_identity_fields(names, peer_id), "proved": peer_id in answers}
            for peer_id in (*holders, *sorted(advertised))
        ],
        "asked": len(answers),
        "silent": [_identity_fields(names, peer_id) for peer_id, has_it in answers.items() if has_it is None],
    }


def _peer_names(node: Node) -> dict[str, tuple[str, tuple[str, ...]]]:
    """Map each known peer id to its node id and roles, from the membership directory or else from the peers file."""
    chain = node.ledger.chain
    listed = {peer.peer_id: (peer.node_id, ("storage",) if peer.stores else ()) for peer in node.peers_file.content}
    members = chain.directory_at(chain.next_height).members
    return listed | {member.peer_id: (member.member_id, member.roles) for member in members}


def _identity_fields(names: dict[str, tuple[str, tuple[str, ...]]], peer_id: str) -> dict[str, Any]:
    node_id, roles = names.get(peer_id, ("", ()))
    return {"peer_id": peer_id, "node_id": node_id or None, "roles": list(roles)}


def _link_fields(link: Link | None, slow: SlowLink | None) -> dict[str, Any]:
    """Return the state of the connection to a peer as JSON fields, which are None if they are unknown."""
    return {
        "round_trip_ms": None if link is None else link.round_trip_ms,
        "undelivered_bytes": None if link is None else link.undelivered_bytes,
        "link_problem": slow.describe() if link and slow and slow.delays_messages else None,
    }


def _score_fields(node: Node, peer_id: str, now: int) -> dict[str, Any]:
    """Return this node's assessment of a peer as JSON fields.

    They are the number of the peer's recent bans (``strikes``), its active bans, and the reason why this node is
    backing off from it (``pause``), if it is.
    """
    score = node.scores.score(peer_id)
    return {
        "strikes": node.scores.penalty_rank(peer_id, now)[2],
        "bans": [
            {"subject": subject, "reason": mark.why, "ends_in_ms": mark.until_ms - now}
            for subject, mark in score.bans.items()
            if mark.until_ms > now
        ],
        "pause": score.backoff.why if score.backoff is not None and score.backoff.until_ms > now else None,
    }
