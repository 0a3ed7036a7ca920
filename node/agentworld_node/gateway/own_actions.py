"""Gossip the actions that clients have submitted to this node, until they are committed.

Every validator gets each action once, and the actions of one sender in order. That also holds for a validator that
connects later, or whose connection has lost messages: it gets the pending actions before any newer ones of their
senders. A live connection loses nothing, so any other repeat is small and rare (see ``repeats``).

**Slow links.** Actions go out as fast as a quorum of the validators takes them (see ``send_window``). The rest waits in
a ``Backlog``, in which a client with few actions overtakes a flood. A validator that falls behind the quorum gets a
backlog of its own. That needs ``Network.send``. Without it, every message goes to all peers.

**Leader first.** In a quiet world, waking every node for every action costs more than the action itself. Only the
leader needs an action before it is in a block, so such an action goes to the leader first. The other nodes get it only
if it is still pending after ``LEADER_FIRST_SECONDS``. They then start their timeouts against a leader that ignores it.

An action goes to all nodes at once if its client does not wait for the commit, because that client may ask any node
about it. The earlier actions that only the leader has are sent first, to keep the order of nonces. Do not delay
admission with a timer, which would limit the rate of a client that sends one request at a time.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Collection, Iterator, Sequence

from agentworld_core.backoff import Backoff
from agentworld_core.codec import encode
from agentworld_core.consensus.links import value_of_quorum
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import Busy
from agentworld_core.ids import topic
from agentworld_core.messages import ActionEnvelope, Actions, Directory
from agentworld_core.ordering.mempool import LIGHT_ACTIONS, RETRY_AFTER_MS, Mempool, PendingAction
from agentworld_core.ordering.origins import BACKLOG_NOTICE, OriginAnnouncer
from agentworld_node.gateway.backlog import Backlog, size_of
from agentworld_node.gateway.repeats import Repeats
from agentworld_node.gateway.send_window import MAX_WINDOW_BYTES, MIN_WINDOW_BYTES, SendWindow
from agentworld_node.network.interface import Network
from agentworld_util.clock import monotonic_ms, unix_ms

# An outgoing gossip message is closed when it reaches either of these limits.
MAX_GOSSIP_BYTES = 256 * 1024
MAX_GOSSIP_ACTIONS = 256
_HEADER_BYTES = 64
GOSSIP_PAUSE_SECONDS = 0.025
"""New actions are gossiped at most this often, unless they fill a message. The first after a pause does not wait."""
LEADER_FIRST_SECONDS = 0.3
"""Enough for a block at the default interval, and less than a new leader waits for an agent's missing nonce."""
MIN_PORTION_BYTES = 16 * 1024
"""A backlog is sent in portions of about this size or more."""
MAX_BACKLOG_BYTES = 8 * 1024 * 1024
"""About a minute at 1 Mbit/s. A larger backlog could outlast the expiry of its actions."""
BACKLOG_NOTICE_SECONDS = 0.25
"""Peers are told about a backlog that has lasted this long. The usual wait for a missing nonce covers a shorter one."""
# The shortest and the longest pause before a full link is checked again.
POLL_SECONDS = (0.001, 0.05)


@dataclass(eq=False)
class _Peer:
    """A connection, and the pending actions that other peers have got but this one has not."""

    window: SendWindow
    missing: Backlog
    dropped_messages: int
    sent_at_last_round: int = 0
    """``Link.sent_bytes`` after the last round of repeats."""

    @property
    def is_behind(self) -> bool:
        return bool(self.missing) or self.window.room < -MIN_WINDOW_BYTES


class OwnActions:
    """The pending actions of this node's clients. Gossip may lose them, so this node remains responsible for them."""

    def __init__(self, world_id: str, *, mempool: Mempool, network: Network, directory: Callable[[], Directory]):
        self._mempool = mempool
        self._network = network
        self._directory = directory
        self._topic = topic(world_id, "action")
        self._origins_topic = topic(world_id, "action.origins")
        self._announcer = OriginAnnouncer(first_number=max(1, unix_ms()) * 1000)
        self._repeats = Repeats(self._client_of)
        self._pending: dict[str, PendingAction] = {}
        self._outbox: list[PendingAction] = []
        self._is_outbox_for_all = False
        self._pause_ends_at = 0.0
        # The actions that only the leader has, each with the time at which all nodes must get it, oldest first.
        self._leader_only: dict[str, tuple[PendingAction, float]] = {}
        self._leader_id = ""
        self._backlog = Backlog()
        self._peers: dict[str, _Peer] = {}
        # The peers that must get every action: the connected validators, or all peers if only relays are connected.
        self._receivers: dict[str, _Peer] = {}
        self._backlog_since = math.inf
        self._poll = Backoff(initial=POLL_SECONDS[0], maximum=POLL_SECONDS[1])
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = asyncio.Event()
        self._is_running = False

    def __len__(self) -> int:
        return len(self._pending)

    def __iter__(self) -> Iterator[str]:
        return iter(self._pending)

    def __contains__(self, action_id: str) -> bool:
        return action_id in self._pending

    def refusal(self, action: ActionEnvelope, source: str) -> Busy | None:
        """Return the error for a new action if the backlog is full. A client with few queued actions is exempt."""
        if self._backlog.bytes < MAX_BACKLOG_BYTES or self._backlog.count_of(source) < LIGHT_ACTIONS:
            return None
        if action.public_key in self._mempool.governance_keys:
            return None
        message = f"this node's links to the validators are full: {len(self._backlog)} actions wait to be sent"
        return Busy(message, remedy="try again later, or use another node", retry_after_ms=RETRY_AFTER_MS)

    async def add(self, entries: Sequence[PendingAction], *, leader_id: str | None = None) -> None:
        """Gossip new actions in order, either now or at the end of the current pause.

        With the peer id ``leader_id``, which may be this node's own, the actions go to that peer first.
        """
        now = time.monotonic()
        by_id = {entry.action.action_id: entry for entry in entries}  # a request may repeat an action
        self._pending.update(by_id)
        if not self._outbox and not self._leader_only:
            self._leader_id = leader_id or ""
        if leader_id != self._leader_id or not self._is_running:
            self._is_outbox_for_all = True
        was_empty = not self._outbox
        self._outbox += by_id.values()
        if not self._is_running or now >= self._pause_ends_at or len(self._outbox) >= MAX_GOSSIP_ACTIONS:
            await self._flush()
        elif was_empty:
            self._set_timer()

    def restore(self, entry: PendingAction) -> None:
        """Add an action that was saved over a restart. It is gossiped when ``run`` has started."""
        self._pending[entry.action.action_id] = entry
        self._backlog.add([entry])
        self._is_due.set()

    def remove(self, action_ids: Collection[str]) -> None:
        """Stop gossiping these actions, ignoring unknown ids."""
        count = len(self._leader_only)
        backlogs = self._backlogs()
        for action_id in action_ids:
            if self._pending.pop(action_id, None) is not None:
                self._leader_only.pop(action_id, None)
                for backlog in backlogs:
                    backlog.remove(action_id)
        if len(self._leader_only) < count:
            self._set_timer()

    async def run(self) -> None:
        """Gossip the actions that have been held back when they are due, and all of them when canceled."""
        self._is_running = True
        try:
            while True:
                await self._is_due.wait()
                self._is_due.clear()
                await self._flush()
        finally:
            self._is_running, self._is_outbox_for_all = False, True
            await self._flush()
            if self._backlog:
                await self._send_to_all(self._backlog.take(MAX_WINDOW_BYTES))

    def check_links(self) -> None:
        """Start sending the pending actions to the validators whose connections are new or have lost messages."""
        if self._pending:
            self._update_peers()
            if self._backlogs():
                self._is_due.set()

    async def repeat(self) -> None:
        """Gossip a few actions again that are still pending, although they were delivered before the previous call."""
        if not self._pending:
            return
        self._update_peers()
        if self._for_quorum(lambda peer: peer.window.link.delivered_bytes - peer.sent_at_last_round) < 0:
            return
        if chosen := self._repeats.select(self._sent()):
            self._announcer.forget(entry.action.public_key for entry in chosen)
            self._send_again({entry.action.action_id for entry in chosen})
            await self._flush()
            self._update_peers()
        for peer in self._peers.values():
            peer.sent_at_last_round = peer.window.link.sent_bytes

    async def _flush(self) -> None:
        """Send as much as the links take. An outbox for all nodes follows the actions that only the leader has."""
        now = time.monotonic()
        entries = [entry for entry in self._outbox if entry.action.action_id in self._pending]
        if entries:
            self._pause_ends_at = now + GOSSIP_PAUSE_SECONDS
        if not self._is_for_all(now):
            self._update_leader()  # this may find that the leader has lost actions
        if not self._is_for_all(now) and self._send_to_leader(entries):
            self._outbox = []
            for entry in entries:
                self._leader_only[entry.action.action_id] = entry, now + LEADER_FIRST_SECONDS
            self._set_timer()
            return
        self._update_peers()
        self._outbox, self._is_outbox_for_all = [], False
        for peer_id, peer in self._receivers.items():
            self._send_missing(peer_id, peer)
        earlier, self._leader_only = [entry for entry, _ in self._leader_only.values()], {}
        if earlier and self._backlog:
            self._send_again({entry.action.action_id for entry in earlier})
        elif earlier:
            await self._send_to_all(earlier, except_id=self._leader_id)
        if entries and not self._backlog and sum(map(size_of, entries)) <= self._room():
            await self._send_to_all(entries)
        else:
            self._backlog.add(entries)
        while self._backlog and (room := self._room()) >= min(self._backlog.bytes, MIN_PORTION_BYTES):
            await self._send_to_all(self._backlog.take(room))
        self._set_timer()

    def _is_for_all(self, now: float) -> bool:
        return self._is_outbox_for_all or now >= self._leader_deadline() or bool(self._backlogs())

    def _update_leader(self) -> None:
        """Read only the leader's link, unless it is new or has lost messages. ``check_links`` watches the others."""
        peer, link = self._receivers.get(self._leader_id), self._network.link(self._leader_id)
        known = (peer.window.link.connection, peer.dropped_messages) if peer else None
        if peer and link and (link.connection, link.dropped_messages) == known:
            peer.window.update(link, monotonic_ms())
        elif self._leader_id != self._network.peer_id:
            self._update_peers()

    def _update_peers(self) -> None:
        """Read the state of the links, and queue the pending actions for each receiver that may have lost some."""
        now_ms, links = monotonic_ms(), self._network.links()
        peers: dict[str, _Peer] = {}
        for peer_id, link in links.items():
            peer = self._peers.get(peer_id)
            if peer is None or peer.window.link.connection != link.connection:
                peer = _Peer(SendWindow(link, now_ms), Backlog(), link.dropped_messages)
            else:
                peer.window.update(link, now_ms)
            peers[peer_id] = peer
        validators = {
            member.peer_id: peers[member.peer_id] for member in self._directory().members if member.peer_id in peers
        }
        previous, self._peers, self._receivers = self._receivers, peers, validators or peers
        for peer_id, peer in self._receivers.items():
            dropped = peer.window.link.dropped_messages
            # A queue that is still full would drop the repeat as well.
            has_dropped = dropped > peer.dropped_messages and peer.window.link.undelivered_bytes < MIN_WINDOW_BYTES
            if has_dropped or previous.get(peer_id) is not peer:
                peer.dropped_messages, peer.missing = dropped, Backlog(self._sent().values())
                self._announcer.forget_all()
                if peer_id == self._leader_id and self._leader_only:
                    self._leader_id, self._is_outbox_for_all = "", True

    def _sent(self) -> dict[str, PendingAction]:
        """Return the pending actions that have been sent to all peers, in arrival order."""
        held = {*self._leader_only, *(entry.action.action_id for entry in self._outbox)}
        return {key: entry for key, entry in self._pending.items() if key not in held and key not in self._backlog}

    def _backlogs(self) -> list[Backlog]:
        """Return the backlogs that are not empty."""
        return [backlog for backlog in (self._backlog, *(peer.missing for peer in self._receivers.values())) if backlog]

    def _room(self) -> int:
        return self._for_quorum(lambda peer: peer.window.room)

    def _for_quorum(self, measure: Callable[[_Peer], int]) -> int:
        """Return the highest value that a quorum reaches, so that a slow or malicious minority delays no action.

        If no quorum is connected, return the lowest value of the receivers. Without any, the value is unlimited.
        """
        values = {peer_id: measure(peer) for peer_id, peer in self._receivers.items()}
        if not values:
            return MAX_WINDOW_BYTES
        lowest, highest = min(values.values()), max(values.values())
        if lowest == highest:
            return lowest
        values[self._network.peer_id] = highest
        directory = self._directory()
        shortfalls = {member.member_id: highest - values.get(member.peer_id, lowest) for member in directory.members}
        return highest - value_of_quorum(directory, shortfalls)

    def _leader_deadline(self) -> float:
        return next(iter(self._leader_only.values()))[1] if self._leader_only else math.inf

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        now = time.monotonic()
        due_at = self._pause_ends_at if self._outbox else self._leader_deadline()
        if self._backlogs():
            due_at = min(due_at, now + self._poll.delay)
            self._poll.increase()
            self._backlog_since = min(self._backlog_since, now)
        else:
            self._poll.reset()
            self._backlog_since = math.inf
        if due_at != math.inf:
            # The event loop rounds to milliseconds, and a timer that fired early would have to be set again.
            self._timer = asyncio.get_running_loop().call_later(due_at - now + 0.001, self._is_due.set)

    def _send_to_leader(self, entries: Sequence[PendingAction]) -> bool:
        """Send a few actions to the leader alone. Return False if they must go to all nodes instead."""
        if len(self._leader_only) + len(entries) > LIGHT_ACTIONS:
            return False
        if not entries or self._leader_id == self._network.peer_id:
            return True
        leader = self._peers.get(self._leader_id)
        if leader is None or sum(map(size_of, entries)) > leader.window.room:
            return False
        return self._send(self._leader_id, self._encode_origins(entries, to_all=False), [*_encode_actions(entries)])

    def _send_missing(self, peer_id: str, peer: _Peer) -> None:
        """Send a receiver as many of its missing actions as its link takes."""
        while peer.missing and peer.window.room >= min(peer.missing.bytes, MIN_PORTION_BYTES):
            entries = peer.missing.take(peer.window.room)
            origins = self._encode_origins(entries, again=True, to_all=False) + self._encode_notice(peer.missing)
            if not self._send(peer_id, origins, self._encode(entries)):
                self._announcer.forget(entry.action.public_key for entry in entries)
                self._share_missing(entries)

    async def _send_to_all(self, entries: Sequence[PendingAction], *, except_id: str = "") -> None:
        """Send actions to the peers that can take them now, and queue them for the other receivers."""
        origins, messages = self._encode_origins(entries) + self._encode_notice(self._backlog), self._encode(entries)
        skipped = {peer_id for peer_id, peer in self._peers.items() if peer.is_behind or peer_id == except_id}
        if skipped and self._send_around(skipped, origins, messages):
            for peer_id, peer in self._receivers.items():
                if peer_id in skipped and peer_id != except_id:
                    peer.missing.add(entries)
            return
        if any(peer.missing for peer in self._receivers.values()):
            self._announcer.forget(entry.action.public_key for entry in entries)
            self._share_missing(entries)
            return
        for peer in self._peers.values():
            peer.window.use(sum(map(len, (*origins, *messages))))
        for payload in origins:
            await self._network.publish(self._origins_topic, payload)
        for payload in messages:
            await self._network.publish(self._topic, payload)

    def _send_around(self, skipped: Collection[str], origins: Sequence[bytes], messages: Sequence[bytes]) -> bool:
        """Send messages to all peers but the skipped ones. Return False if the network can only publish them."""
        receivers = [peer_id for peer_id in self._receivers if peer_id not in skipped]
        if not receivers or not all(self._send(peer_id, origins, messages) for peer_id in receivers):
            return False
        for peer_id in self._peers:
            if peer_id not in skipped and peer_id not in self._receivers:
                self._send(peer_id, origins, messages)  # this fails for an observer, which takes no actions
        return True

    def _send(self, peer_id: str, origins: Sequence[bytes], messages: Sequence[bytes]) -> bool:
        for payload in origins:
            self._network.send(peer_id, self._origins_topic, payload)  # the actions are valid without it
        if not all(self._network.send(peer_id, self._topic, payload) for payload in messages):
            return False
        self._peers[peer_id].window.use(sum(map(len, (*origins, *messages))))
        return True

    def _share_missing(self, entries: Sequence[PendingAction]) -> None:
        """Queue these actions and all missing ones for all peers, because single peers cannot be addressed now."""
        action_ids = {entry.action.action_id for entry in entries}
        for peer in self._receivers.values():
            action_ids.update(action_id for action_id in self._pending if action_id in peer.missing)
            peer.missing = Backlog()
        self._send_again(action_ids)

    def _send_again(self, action_ids: Collection[str]) -> None:
        """Put actions back into the backlog, ahead of the later actions of their senders."""
        self._backlog = Backlog(
            entry for key, entry in self._pending.items() if key in action_ids or key in self._backlog
        )

    def _encode(self, entries: Sequence[PendingAction]) -> list[bytes]:
        return [message for group in self._split_by_client(entries) for message in _encode_actions(group)]

    def _encode_notice(self, remaining: Backlog) -> list[bytes]:
        is_lasting = bool(remaining) and time.monotonic() >= self._backlog_since + BACKLOG_NOTICE_SECONDS
        return [encode(BACKLOG_NOTICE)] if is_lasting else []

    def _encode_origins(
        self, entries: Sequence[PendingAction], *, again: bool = False, to_all: bool = True
    ) -> list[bytes]:
        """Return the messages that name the clients of these actions, so that peers can schedule the clients fairly.

        Otherwise peers would see all of the actions as coming from this node. Each signing key is announced with an
        anonymous client number and with its sender number, which identifies a queue within that client. ``again`` also
        includes the keys that were announced recently.
        """
        keys = [(entry.action.public_key, self._client_of(entry), entry.sender) for entry in entries]
        return [*map(encode, self._announcer.announce(keys, now_ms=monotonic_ms(), again=again, to_all=to_all))]

    def _client_of(self, entry: PendingAction) -> str:
        """Return the name under which an action submitted to this node is scheduled: its source, or "governance".

        Actions signed with a governance key count as a separate client, so that other traffic from the same address
        cannot delay them.
        """
        return "governance" if entry.action.public_key in self._mempool.governance_keys else entry.source

    def _split_by_client(self, entries: Sequence[PendingAction]) -> list[list[PendingAction]]:
        """Group actions for gossip: one shared group for all clients with few actions, then one per other client.

        A receiving peer puts a whole message into the queue of a single client. A client with few actions would be
        delayed if it shared a message with a client that floods the node.
        """
        by_client: dict[str, list[PendingAction]] = {}
        clients: dict[int, str] = {}  # by sender, so that a key's actions from two addresses keep their order
        for entry in entries:
            by_client.setdefault(clients.setdefault(entry.sender, self._client_of(entry)), []).append(entry)
        light = [entry for entry in entries if len(by_client[clients[entry.sender]]) <= LIGHT_ACTIONS]
        heavy = [group for group in by_client.values() if len(group) > LIGHT_ACTIONS]
        return [light, *heavy] if light else heavy


def _encode_actions(entries: Sequence[PendingAction]) -> Iterator[bytes]:
    """Yield the actions of at least one mempool entry in order, as messages of bounded size."""
    chunk: list[ActionEnvelope] = []
    size = 0
    for entry in entries:
        length = size_of(entry)
        if chunk and (size + length > MAX_GOSSIP_BYTES - _HEADER_BYTES or len(chunk) >= MAX_GOSSIP_ACTIONS):
            yield encode(Actions(tuple(chunk)))
            chunk, size = [], 0
        chunk.append(entry.action)
        size += length
    yield encode(Actions(tuple(chunk)))
