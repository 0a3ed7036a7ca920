"""Track which members are alive and in sync, from the latest block that every node announces periodically."""

from __future__ import annotations

from collections import deque

from agentworld_client.nodes.status import MemberSeen
from agentworld_core.messages import Member
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_util.clock import monotonic_ms

# A member counts as alive for this long after its last head. That tolerates two consecutive lost announcements.
LIVENESS_TIMEOUT_MS = 7000
# A member is in sync if it has reached the height that the world had this many announcement intervals ago.
_MAX_LAG_TICKS = 4


class Presence:
    """This node's view of whether each member is alive and in sync.

    Members announce their latest block at a fixed interval. The caller must call ``tick`` at the same interval.
    """

    def __init__(self, ledger: Ledger, network: Network):
        self._ledger = ledger
        self._network = network
        # By peer ID: the height of its last head, the time of receipt, and whether the peer was connected then.
        self._last_heads: dict[str, tuple[int, int, bool]] = {}
        self._other_genesis: dict[str, str] = {}  # by peer ID, for members only
        self._startup_height = ledger.height
        self._heights = deque[int](maxlen=_MAX_LAG_TICKS)

    def record_head(self, peer_id: str, height: int) -> None:
        """Record the head height that a peer has announced, if the peer is a member or is connected.

        Connected peers are recorded too, because the next block may make them members.
        """
        is_connected = peer_id in self._network.connected()
        if is_connected or any(member.peer_id == peer_id for member in self._members()):
            self._last_heads[peer_id] = (height, monotonic_ms(), is_connected)

    def record_genesis(self, peer_id: str, other_hash: str) -> None:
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
        relevant_peers = {*self._network.connected(), *(member.peer_id for member in self._members())}
        self._last_heads = {
            peer_id: last_head for peer_id, last_head in self._last_heads.items() if peer_id in relevant_peers
        }

    def members(self, *, exclude: str) -> tuple[MemberSeen, ...]:
        """Return the sync status of each member of the active membership directory.

        ``exclude`` is a member id to leave out, normally that of this node.
        """
        return tuple(self._status_of(member) for member in self._members() if member.member_id != exclude)

    def is_alive(self, member: Member) -> bool:
        """Return whether a member has announced its head recently, or a slow link explains why it has not."""
        is_connected = member.peer_id in self._network.connected()
        if (last_head := self._last_heads.get(member.peer_id)) is None:
            return is_connected  # a node without blocks announces no head
        _, received_ms, was_connected = last_head
        if was_connected and not is_connected:
            return False  # a closed connection shows that the member is gone, without waiting for the timeout
        overdue_ms = monotonic_ms() - received_ms - LIVENESS_TIMEOUT_MS
        if overdue_ms < 0:
            return True
        # Other traffic is not enough: a member that has lost its blocks answers pings, but announces no head.
        link = self._network.link(member.peer_id)
        if link is None or link.silent_ms >= LIVENESS_TIMEOUT_MS:
            return False
        return link.is_receiving or overdue_ms < (link.round_trip_ms or 0)

    def _members(self) -> tuple[Member, ...]:
        return self._ledger.chain.directory_at(self._ledger.chain.next_height).members

    def _status_of(self, member: Member) -> MemberSeen:
        """Return a member's status. It is in sync if it is alive, up to date, has an unrevoked key and our genesis."""
        required_height = self._heights[0] if self._heights else self._startup_height
        last_head = self._last_heads.get(member.peer_id)
        height = 0 if last_head is None else last_head[0]
        has_key = any(key.key_id not in self._ledger.revocations for key in member.keys)
        other_hash = self._other_genesis.get(member.peer_id, "")
        in_sync = self.is_alive(member) and has_key and height >= required_height and not other_hash
        return MemberSeen(
            node_id=member.member_id,
            height=height,
            connected=member.peer_id in self._network.connected(),
            in_step=in_sync,
            other_genesis_hash=other_hash,
        )
