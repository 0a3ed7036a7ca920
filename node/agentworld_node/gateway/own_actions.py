"""Gossip the actions that clients have submitted to this node, and repeat them until they are committed.

In a quiet world, waking every node for every action costs more than the action itself. Only the leader needs an action
before it is in a block, so such an action goes to the leader first. The other nodes get it only if it is still pending
after ``LEADER_FIRST_SECONDS``. They then start their timeouts against a leader that ignores it.

An action goes to all nodes at once if its client does not wait for the commit, because that client may ask any node
about it. The earlier actions that only the leader has are sent first, to keep the order of nonces. Do not delay
admission with a timer, which would limit the rate of a client that sends one request at a time.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from agentworld_client.util.clock import monotonic_ms, unix_ms
from agentworld_core.codec import encode
from agentworld_core.ids import topic
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_core.ordering.mempool import LIGHT_ACTIONS, Mempool, PendingAction
from agentworld_core.ordering.origins import OriginAnnouncer
from agentworld_core.ordering.turns import round_robin
from agentworld_node.network.interface import Network

# An outgoing gossip message is closed when it reaches either of these limits.
MAX_GOSSIP_BYTES = 256 * 1024
MAX_GOSSIP_ACTIONS = 256
GOSSIP_PAUSE_SECONDS = 0.025
"""New actions are gossiped at most this often, unless they fill a message. The first after a pause does not wait."""
LEADER_FIRST_SECONDS = 0.3
"""Enough for a block at the default interval, and less than a new leader waits for an agent's missing nonce."""
# The limits of one rebroadcast.
MAX_REPEAT_ACTIONS = 1024
MAX_REPEAT_BYTES = 1024 * 1024


class OwnActions:
    """The pending actions of this node's clients. Gossip may lose them, so this node remains responsible for them."""

    def __init__(self, world_id: str, *, mempool: Mempool, network: Network):
        self._mempool = mempool
        self._network = network
        self._topic = topic(world_id, "action")
        self._origins_topic = topic(world_id, "action.origins")
        self._announcer = OriginAnnouncer(first_number=max(1, unix_ms()) * 1000)
        # The time of each action's last gossip, oldest first.
        self._gossiped_at: OrderedDict[str, float] = OrderedDict()
        self._outbox: list[PendingAction] = []
        self._is_outbox_for_all = False
        self._pause_ends_at = 0.0
        # The actions that only the leader has, each with the time at which all nodes must get it, oldest first.
        self._leader_only: dict[str, tuple[PendingAction, float]] = {}
        self._leader_id = ""
        # The actions that were gossiped while no peer was connected, oldest first, and the peers that got them since.
        self._unheard: dict[str, PendingAction] = {}
        self._informed_peers: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = asyncio.Event()
        self._is_running = False

    def __len__(self) -> int:
        return len(self._gossiped_at)

    def __iter__(self) -> Iterator[str]:
        return iter(self._gossiped_at)

    def __contains__(self, action_id: str) -> bool:
        return action_id in self._gossiped_at

    async def add(self, entries: Sequence[PendingAction], *, leader_id: str | None = None) -> None:
        """Gossip new actions in order, either now or at the end of the current pause.

        With the peer id ``leader_id``, which may be this node's own, the actions go to that peer first.
        """
        now = time.monotonic()
        for entry in entries:
            self._gossiped_at[entry.action.action_id] = now
        if not self._outbox and not self._leader_only:
            self._leader_id = leader_id or ""
        if leader_id != self._leader_id or not self._is_running:
            self._is_outbox_for_all = True
        was_empty = not self._outbox
        self._outbox += entries
        if not self._is_running or now >= self._pause_ends_at or len(self._outbox) >= MAX_GOSSIP_ACTIONS:
            await self._flush()
        elif was_empty:
            self._set_timer()

    def restore(self, action_id: str, *, age_seconds: float) -> None:
        """Add an action that was saved over a restart, as if it had been gossiped ``age_seconds`` ago."""
        self._gossiped_at[action_id] = time.monotonic() - age_seconds

    def remove(self, action_ids: Iterable[str]) -> None:
        """Stop gossiping these actions, ignoring unknown ids."""
        count = len(self._leader_only)
        for action_id in action_ids:
            if self._unheard:
                self._unheard.pop(action_id, None)
            if self._gossiped_at.pop(action_id, None) is not None and count:
                self._leader_only.pop(action_id, None)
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

    async def repeat(self, *, min_age_seconds: float) -> None:
        """Gossip the actions again whose last gossip is at least this old."""
        await self._gossip(self._select_for_repeat(time.monotonic(), min_age_seconds), again=True)

    async def _flush(self) -> None:
        """Send the outbox. If it goes to all nodes, it follows the earlier actions that only the leader has."""
        now = time.monotonic()
        entries = [entry for entry in self._outbox if entry.action.action_id in self._gossiped_at]
        if entries:
            self._pause_ends_at = now + GOSSIP_PAUSE_SECONDS
        unheard = self._select_unheard() if entries and self._unheard else []
        is_for_all = self._is_outbox_for_all or bool(unheard) or now >= self._leader_deadline()
        self._outbox, self._is_outbox_for_all = [], False
        if not is_for_all and self._send_to_leader(entries):
            for entry in entries:
                self._leader_only[entry.action.action_id] = entry, now + LEADER_FIRST_SECONDS
            self._set_timer()
            return
        entries = [*(entry for entry, _ in self._leader_only.values()), *entries]
        self._leader_only.clear()
        self._set_timer()
        if entries and not self._network.connected():
            self._unheard.update((entry.action.action_id, entry) for entry in entries)
            self._informed_peers.clear()
        if unheard:
            await self._gossip(unheard, again=True)
        await self._gossip(entries, again=False)

    def _select_unheard(self) -> list[PendingAction]:
        """Return the actions that reached no peer, if a new peer would otherwise get later actions before them.

        A node that has just started accepts actions before it is connected. If they had to wait for the next
        rebroadcast, the later actions of their agents would be committed first, and would use up their nonces.
        """
        peers = set(self._network.connected())
        has_new_peer, self._informed_peers = not peers <= self._informed_peers, peers
        return _limit_repeat(self._unheard.values()) if has_new_peer else []

    def _leader_deadline(self) -> float:
        return next(iter(self._leader_only.values()))[1] if self._leader_only else math.inf

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        due_at = self._pause_ends_at if self._outbox else self._leader_deadline()
        if due_at != math.inf:
            # The event loop rounds to milliseconds, and a timer that fired early would have to be set again.
            self._timer = asyncio.get_running_loop().call_later(due_at - time.monotonic() + 0.001, self._is_due.set)

    def _send_to_leader(self, entries: Sequence[PendingAction]) -> bool:
        """Send a few actions to the leader alone. Return False if they must go to all nodes instead."""
        if len(self._leader_only) + len(entries) > LIGHT_ACTIONS:
            return False
        if not entries or self._leader_id == self._network.peer_id:
            return True
        messages = [(self._origins_topic, origins) for origins in self._encode_origins(entries, to_all=False)]
        messages += [(self._topic, actions) for actions in _encode_actions(entries)]
        return all(self._network.send(self._leader_id, *message) for message in messages)

    async def _gossip(self, entries: Sequence[PendingAction], *, again: bool) -> None:
        for origins in self._encode_origins(entries, again=again):
            await self._network.publish(self._origins_topic, origins)
        for group in self._split_by_client(entries):
            for actions in _encode_actions(group):
                await self._network.publish(self._topic, actions)

    def _encode_origins(
        self, entries: Sequence[PendingAction], *, again: bool = False, to_all: bool = True
    ) -> list[bytes]:
        """Return the messages that name the clients of these actions, so that peers can schedule the clients fairly.

        Otherwise peers would see all of the actions as coming from this node. Each signing key is announced with an
        anonymous client number and with its sender number, which identifies a queue within that client. ``again`` marks
        a rebroadcast.
        """
        keys = [(entry.action.public_key, self._client_of(entry), entry.sender) for entry in entries]
        return [*map(encode, self._announcer.announce(keys, now_ms=monotonic_ms(), again=again, to_all=to_all))]

    def _client_of(self, entry: PendingAction) -> str:
        """Return the name under which an action submitted to this node is scheduled: its source, or "governance".

        Actions signed with a governance key count as a separate client, so that other traffic from the same address
        cannot delay them.
        """
        return "governance" if entry.action.public_key in self._mempool.governance_keys else entry.source

    def _select_for_repeat(self, now: float, min_age_seconds: float) -> list[PendingAction]:
        """Choose which uncommitted actions of this node's clients to gossip again, and mark them as gossiped at
        ``now``.

        One rebroadcast is limited in size. The clients therefore take turns, and so do the senders within a client,
        each starting with the action that was gossiped longest ago. Otherwise one lost action would have to wait until
        the whole backlog of another client had been repeated.
        """
        due: dict[str, dict[int, list[PendingAction]]] = {}
        for action_id, gossiped_at in list(self._gossiped_at.items()):
            entry = self._mempool.get(action_id)
            if entry is None:
                del self._gossiped_at[action_id]
                self._unheard.pop(action_id, None)
            elif now - gossiped_at < min_age_seconds:
                break
            else:
                due.setdefault(self._client_of(entry), {}).setdefault(entry.sender, []).append(entry)
        chosen = _limit_repeat(round_robin(round_robin(map(iter, senders.values())) for senders in due.values()))
        # Restore the arrival order, because later actions may depend on earlier ones.
        chosen_ids = {entry.action.action_id: entry for entry in chosen}
        chosen = [chosen_ids[action_id] for action_id in self._gossiped_at if action_id in chosen_ids]
        for entry in chosen:
            self._gossiped_at[entry.action.action_id] = now
            self._gossiped_at.move_to_end(entry.action.action_id)
        return chosen

    def _split_by_client(self, entries: Sequence[PendingAction]) -> list[list[PendingAction]]:
        """Group actions for gossip: one shared group for all clients with few actions, then one per other client.

        A receiving peer puts a whole message into the queue of a single client. A client with few actions would be
        delayed if it shared a message with a client that floods the node.
        """
        by_client: dict[str, list[PendingAction]] = {}
        for entry in entries:
            by_client.setdefault(self._client_of(entry), []).append(entry)
        light = [entry for entry in entries if len(by_client[self._client_of(entry)]) <= LIGHT_ACTIONS]
        heavy = [group for group in by_client.values() if len(group) > LIGHT_ACTIONS]
        return [light, *heavy] if light else heavy


def _limit_repeat(entries: Iterable[PendingAction]) -> list[PendingAction]:
    """Return the first entries that fit into one rebroadcast."""
    chosen: list[PendingAction] = []
    size = 0
    for entry in islice(entries, MAX_REPEAT_ACTIONS):
        size += _estimate_size(entry.action)
        if size > MAX_REPEAT_BYTES:
            break
        chosen.append(entry)
    return chosen


def _encode_actions(entries: Sequence[PendingAction]) -> Iterator[bytes]:
    """Yield the actions of at least one mempool entry in order, as messages of bounded size."""
    chunk: list[ActionEnvelope] = []
    size = 0
    for entry in entries:
        length = _estimate_size(entry.action)
        if chunk and (size + length > MAX_GOSSIP_BYTES or len(chunk) >= MAX_GOSSIP_ACTIONS):
            yield encode(Actions(tuple(chunk)))
            chunk, size = [], 0
        chunk.append(entry.action)
        size += length
    yield encode(Actions(tuple(chunk)))


def _estimate_size(action: ActionEnvelope) -> int:
    """Estimate the encoded size of an action in bytes, without encoding it."""
    return len(action.payload_cbor) + 512
