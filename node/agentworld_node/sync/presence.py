"""Track which members are alive and in sync, from the heads that every node announces periodically."""

from __future__ import annotations

from collections import deque

from agentworld_client.status import MemberSeen
from agentworld_client.util.clock import monotonic_ms
from agentworld_core.messages import Member
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network

# A member counts as alive for this long after its last head. That tolerates the loss of two announcements in a row.
HEARD_MS = 7000
# A member is in sync if it has reached the height that the world had this many announcement intervals ago.
_TICKS = 4


class Presence:
    """This node's view of whether each member is alive and in sync.

    The owner must call ``tick`` once per announcement interval.
    """

    def __init__(self, ledger: Ledger, network: Network):
        self._ledger = ledger
        self._network = network
        # By peer ID: the height of its last head, the time of receipt, and whether the peer was connected then.
        self._heard: dict[str, tuple[int, int, bool]] = {}
        self._other_genesis: dict[str, str] = {}  # by peer ID, for members only
        self._began_at = ledger.height
        self._heights = deque[int](maxlen=_TICKS)

    def heard(self, peer_id: str, height: int) -> None:
        """Record the head height that a peer has announced, if the peer is a member or is connected.

        Connected peers are recorded too, because the next block may make them members.
        """
        is_connected = peer_id in self._network.connected()
        if is_connected or any(member.peer_id == peer_id for member in self._members()):
            self._heard[peer_id] = (height, monotonic_ms(), is_connected)

    def note_genesis(self, peer_id: str, other_hash: str) -> None:
        """Record that a member's genesis hash differs from this node's, or clear that record if the hash is empty."""
        self._other_genesis.pop(peer_id, None)
        if other_hash and any(member.peer_id == peer_id for member in self._members()):
            self._other_genesis[peer_id] = other_hash

    def tick(self, height: int | None) -> None:
        """Record the world's current height, and forget the non-members that have disconnected.

        ``height`` is None while this node does not know the world's height.
        """
        if height is not None:
            self._heights.append(height)
        kept = {*self._network.connected(), *(member.peer_id for member in self._members())}
        self._heard = {peer_id: said for peer_id, said in self._heard.items() if peer_id in kept}

    def members(self, *, but: str) -> tuple[MemberSeen, ...]:
        """Return the sync status of each member of the active membership directory, except the member id
        ``exclude``.
        """
        return tuple(self._seen(member) for member in self._members() if member.member_id != but)

    def _members(self) -> tuple[Member, ...]:
        return self._ledger.chain.directory_at(self._ledger.chain.next_height).members

    def _seen(self, member: Member) -> MemberSeen:
        """Return a member's status. It is in sync if it is alive, up to date, has an unrevoked key and our genesis."""
        is_connected = member.peer_id in self._network.connected()
        needed = self._heights[0] if self._heights else self._began_at
        if (said := self._heard.get(member.peer_id)) is None:
            height, is_there = 0, is_connected  # a node without blocks announces no head
        else:
            height, heard_ms, was_connected = said
            # A closed connection shows immediately that the member is gone, without waiting for the timeout.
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
