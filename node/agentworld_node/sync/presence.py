"""Presence of the members: who is there and keeps up, by the heads that every node repeats."""

from __future__ import annotations

from collections import deque

from agentworld_client.status import MemberSeen
from agentworld_client.util.clock import monotonic_ms
from agentworld_core.messages import Member
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network

HEARD_MS = 7000
"""So long a head says that its sender is there: two of three may be lost."""
_TICKS = 4
"""A member keeps up while it has the blocks that there were so many announcements ago."""


class Presence:
    """What one node has heard of the others; ``tick`` is called whenever it announces its own head."""

    def __init__(self, ledger: Ledger, network: Network):
        self._ledger = ledger
        self._network = network
        self._heard: dict[str, tuple[int, int, bool]] = {}  # by peer: its height, when, and whether it was connected
        self._other_genesis: dict[str, str] = {}  # by peer ID, for members only
        self._began_at = ledger.height
        self._heights = deque[int](maxlen=_TICKS)

    def heard(self, peer_id: str, height: int) -> None:
        """Notes the head of a member, or of a connected peer, which the next block may make one."""
        is_connected = peer_id in self._network.connected()
        if is_connected or any(member.peer_id == peer_id for member in self._members()):
            self._heard[peer_id] = (height, monotonic_ms(), is_connected)

    def note_genesis(self, peer_id: str, other_hash: str) -> None:
        """Record that a member has another genesis hash than this node, or the same one if the hash is empty."""
        self._other_genesis.pop(peer_id, None)
        if other_hash and any(member.peer_id == peer_id for member in self._members()):
            self._other_genesis[peer_id] = other_hash

    def tick(self, height: int | None) -> None:
        """Notes the height of the world, None while that is not known, and forgets strangers that have left."""
        if height is not None:
            self._heights.append(height)
        kept = {*self._network.connected(), *(member.peer_id for member in self._members())}
        self._heard = {peer_id: said for peer_id, said in self._heard.items() if peer_id in kept}

    def members(self, *, but: str) -> tuple[MemberSeen, ...]:
        """Returns how the members of the directory in force are seen, without one."""
        return tuple(self._seen(member) for member in self._members() if member.member_id != but)

    def _members(self) -> tuple[Member, ...]:
        return self._ledger.chain.directory_at(self._ledger.chain.next_height).members

    def _seen(self, member: Member) -> MemberSeen:
        is_connected = member.peer_id in self._network.connected()
        needed = self._heights[0] if self._heights else self._began_at
        if (said := self._heard.get(member.peer_id)) is None:
            height, is_there = 0, is_connected  # without a block it announces nothing
        else:
            height, heard_ms, was_connected = said
            # A connection that ends says at once what silence says only later.
            is_there = monotonic_ms() - heard_ms < HEARD_MS and (is_connected or not was_connected)
        has_key = any(key.key_id not in self._ledger.revocations for key in member.keys)
        other_hash = self._other_genesis.get(member.peer_id, "")
        in_step = is_there and has_key and height >= needed and not other_hash
        return MemberSeen(
            node_id=member.member_id,
            height=height,
            connected=is_connected,
            in_step=in_step,
            other_genesis_hash=other_hash,
        )
