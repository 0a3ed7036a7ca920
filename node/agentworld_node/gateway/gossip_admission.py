"""Admit the actions that peers gossip to the mempool, and ban the peers that relay forged ones.

Messages pass through a fair queue (``GossipQueue``). In a busy world, a node that will not propose soon *defers* their
actions: it holds them unverified, because most of them will be committed before it needs them. If the mempool is full,
they wait in the ``Overflow``. An action with an unknown key waits in ``EarlyActions`` for the key change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    ActorLimit,
    AgentWorldError,
    Busy,
    HashMismatch,
    InvalidSignature,
    MalformedEncoding,
    TooLarge,
    WrongWorld,
)
from agentworld_core.ids import topic
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_core.ordering.deferred import GossipedAction
from agentworld_core.ordering.mempool import agent_source
from agentworld_core.ordering.origins import (
    AGENT_FLAG,
    BACKLOG_NOTICE,
    MAX_MESSAGE_BYTES,
    ActionOrigins,
    Origin,
    PeerOrigins,
)
from agentworld_core.peer_scores import PeerScores
from agentworld_core.world.actions import envelope_id
from agentworld_node.consensus.priority import ExecutionPriority
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.gateway.gossip_queue import GossipQueue
from agentworld_node.gateway.key_changes import EarlyActions, is_key_error
from agentworld_node.gateway.overflow import Overflow
from agentworld_node.gateway.pool import ActionPool, BlockedActors
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.util.aio import offload
from agentworld_util.clock import monotonic_ms, unix_ms

MAX_GOSSIPING_PEERS = 256
LATE_COPY_MS = 2000
"""After the proposer has failed to execute an action, gossiped copies of it are ignored for this long.

This is shorter than the rebroadcast interval (``REPEAT_SECONDS``), so an action that its sender submits again is
accepted when it is next gossiped.
"""
MESSAGE_LIMIT = 1024 * 1024
DEFERRED_CHUNK = 256
"""A backlog of unverified gossiped actions is verified in chunks of about this size, to keep the loop responsive."""
DEFERRED_POLL_SECONDS = 0.25

PUBLIC_KEY_BYTES = 32

_BANNABLE_ERRORS = (MalformedEncoding, TooLarge, HashMismatch, InvalidSignature, WrongWorld)
"""Errors that do not depend on the world's state. No honest node relays an action that causes one of them."""

PEER_SOURCE_PREFIX = "peer "
"""The prefix of a mempool entry's ``source`` if the action was gossiped by another node."""


@dataclass(eq=False, kw_only=True)
class GossipAdmission:
    """Receives gossiped actions, and holds them until they enter the mempool or are no longer needed."""

    pool: ActionPool
    network: Network
    scores: PeerScores
    metrics: Metrics
    validator: ValidatorRole
    priority: ExecutionPriority
    has_players: Callable[[], bool]
    on_received: Callable[[Sequence[ActionEnvelope]], None]

    def __post_init__(self) -> None:
        self.ledger, self.mempool, self.deferred = self.pool.ledger, self.pool.mempool, self.pool.deferred
        self._gossip_queue = GossipQueue()
        self._early_actions = EarlyActions()
        self._overflow = Overflow()
        self._peer_origins = PeerOrigins()
        self._gossiping_peers: BoundedDict[str, None] = BoundedDict(max_size=MAX_GOSSIPING_PEERS)
        self._set_aside_until_ms: dict[str, int] = {}
        self._last_message_number = 0
        self._has_deferred = asyncio.Event()
        self._admitting_deferred = asyncio.Lock()

    def subscribe(self) -> None:
        """Start queuing action gossip. Call this before the network starts.

        A gateway sends its pending actions as soon as a validator connects, and the network drops them if the validator
        has not subscribed yet. The later actions of their agents would then overtake them.
        """
        world_id = self.ledger.genesis.world_id
        self.network.subscribe(topic(world_id, "action"), self._on_gossip)
        self.network.subscribe(topic(world_id, "action.origins"), self._on_origins)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start the tasks that admit the queued and the deferred gossip."""
        tasks.create_task(self._process_gossip_forever(), name="actions-from-gossip")
        tasks.create_task(self._admit_deferred_forever(), name="deferred-actions")

    def _on_origins(self, peer_id: str, payload: bytes) -> bool:
        if self.scores.is_banned(peer_id, "action", monotonic_ms()):
            return False
        try:
            origins = decode(ActionOrigins, payload, limit=MAX_MESSAGE_BYTES)
            self._peer_origins.record(peer_id, origins)
        except AgentWorldError as error:
            self._count_refused(error)
            self.scores.ban(peer_id, "action", monotonic_ms(), why=str(error))
            return False
        if origins == BACKLOG_NOTICE:
            self.mempool.transit.note_backlog(monotonic_ms())
        return True

    def _on_gossip(self, peer_id: str, payload: bytes) -> bool:
        if self.scores.is_banned(peer_id, "action", monotonic_ms()):
            self._count_refused(Busy("the peer is banned for relaying invalid actions"))
            return False
        self._gossiping_peers[peer_id] = None
        # An encoded message ends with the public key of its last action, which identifies the client without any
        # decoding.
        client, _ = self._peer_origins.get(peer_id, payload[-PUBLIC_KEY_BYTES:])
        for _ in range(self._gossip_queue.make_room(peer_id, payload, client=client)):
            self._count_refused(Busy("the gossip queue is full"))
        if not self._gossip_queue.put(peer_id, payload, client=client):
            self._count_refused(Busy("the gossip queue is full"))
        return True

    async def _process_gossip_forever(self) -> None:
        while True:
            messages = await self._gossip_queue.take()
            with self.pool.admitting():
                await self.priority.wait_for_starved_executions()
                await self._process_gossip(messages)

    async def _process_gossip(self, messages: Sequence[tuple[str, bytes]]) -> None:
        """Decode a batch of gossip messages, verify their actions, and add the valid ones to the mempool.

        A node that will not propose soon may defer this and hold the actions unverified, because most of them will be
        committed before it needs them.
        """
        entries = await self._decode_gossip(messages)
        if self.validator.is_follower and self.pool.has_room(len(entries)):
            entries = self.deferred.defer(entries, monotonic_ms())
        if self.deferred:
            self._has_deferred.set()
            self.pool.has_pending.set()
        if entries:
            await self.admit_deferred()  # the deferred actions arrived first, and the new ones may depend on them
            await self._admit(entries)
        self.validator.work_changed()

    async def _decode_gossip(self, messages: Sequence[tuple[str, bytes]]) -> Sequence[GossipedAction]:
        """Decode gossip messages, given as (peer id, payload), and ban the peers that sent malformed ones.

        Return their actions. Leave out any that are in the mempool or in a recent block, or that a proposer has just
        failed to execute.
        """
        payloads = [payload for _, payload in messages]
        decoded = await offload(sum(map(len, payloads)), _decode_each, payloads)
        now_ms, set_aside = monotonic_ms(), self._recently_set_aside()
        entries: list[GossipedAction] = []
        for (peer_id, _), actions in zip(messages, decoded, strict=True):
            if isinstance(actions, AgentWorldError):
                self._count_refused(actions)
                self.scores.ban(peer_id, "action", now_ms, why=str(actions))
                continue
            self.on_received(actions)
            self._last_message_number += 1
            entries += [
                GossipedAction(action, peer_id, self._last_message_number, now_ms)
                for action in actions
                if action.action_id not in self.mempool
                and action.action_id not in set_aside
                and not self.ledger.is_recent(action.action_id)
            ]
        return entries

    async def admit_deferred(self) -> None:
        """Verify the gossiped actions that this node has so far held unverified, and add the valid ones to the
        mempool.
        """
        last_message = self._last_message_number
        while self.deferred.oldest(1, last_message=last_message):
            async with self._admitting_deferred:
                # The entries stay deferred during their verification. Otherwise a client that asked for one of them in
                # the meantime would be told that it is unknown.
                entries = self.deferred.oldest(DEFERRED_CHUNK, last_message=last_message)
                with self.pool.admitting():
                    await self._admit(entries, were_deferred=True)
                count = self.deferred.remove(entry.action.action_id for entry in entries)
            self.metrics.count("agentworld_actions_deferred_total", count, outcome="checked")
            self.validator.work_changed()

    async def _admit_deferred_forever(self) -> None:
        while True:
            await self._has_deferred.wait()
            await asyncio.sleep(DEFERRED_POLL_SECONDS)
            if self.priority.is_executing:
                self.deferred.note_execution(monotonic_ms())
            if self.deferred.is_due(monotonic_ms()) or not self.validator.is_follower:
                await self.priority.wait_for_starved_executions()
                await self.admit_deferred()
            if not self.deferred:
                self._has_deferred.clear()

    async def _admit(self, entries: Sequence[GossipedAction], *, were_deferred: bool = False) -> None:
        """Verify gossiped actions, add the valid ones to the mempool, and ban the peers that sent forged ones."""
        errors, still_new = await self.pool.check_unseen([entry.action for entry in entries])
        if set_aside := self._recently_set_aside():
            # A copy of the action may have been in flight when the omission notice arrived. If only this node accepted
            # it, the node would wait for a block that never comes. As the next leader, it could also commit an
            # action that its sender has given up on.
            entries = [entry for entry in entries if entry.action.action_id not in set_aside]
        forged_messages: set[int] = set()  # their remaining actions are skipped
        blocked_actors: BlockedActors = {}
        for entry in entries:
            action, peer_id = entry.action, entry.peer_id
            if entry.message in forged_messages or id(action) not in still_new or action.action_id in self.mempool:
                continue
            try:
                self._add_gossiped(entry, errors[id(action)], blocked_actors)
            except AgentWorldError as refused:
                self._count_refused(refused)
                if isinstance(refused, _BANNABLE_ERRORS):
                    self.scores.ban(peer_id, "action", monotonic_ms(), why=str(refused))
                    forged_messages.add(entry.message)
                elif (
                    were_deferred
                    and self.ledger.first_height == 1
                    and self.pool.verifier.is_verified(envelope_id(action))
                ):
                    # Another action with the same nonce may have been committed while this one was deferred. Record
                    # that reason for the sender. A node without the full history cannot do so, because the nonce may
                    # have been used by this very action.
                    self.pool.drop_if_stale(action)

    def _add_gossiped(
        self, entry: GossipedAction, error: AgentWorldError | None, blocked_actors: BlockedActors
    ) -> None:
        """Add a peer's action like ``ActionPool.add``.

        Keep it for later if it is refused for lack of room, or for an unknown key, which may be a new one.
        """
        if is_key_error(error):
            self._early_actions.add(entry)
        if error is None and self._overflow.has_earlier(entry.action):
            error = Busy("an earlier action of the agent waits for room in the mempool")
            self._overflow.add(entry)
        try:
            self._pool_gossiped(entry, error, blocked_actors)
        except Busy, ActorLimit:
            if error is None:
                self._overflow.add(entry)
            raise

    def admit_overflow(self) -> None:
        """Move the gossiped actions for which there is room now to the mempool, and discard the stale ones."""

        def admit(entry: GossipedAction) -> bool:
            try:
                if self.pool.deduplicator.filter_unseen([entry.action]):
                    self._pool_gossiped(entry, self.pool.recheck_key(entry.action, None), {})
            except Busy, ActorLimit:
                return False
            except AgentWorldError as refused:
                self._count_refused(refused)
            return True

        self._overflow.drain(admit)

    def _pool_gossiped(
        self, entry: GossipedAction, error: AgentWorldError | None, blocked_actors: BlockedActors
    ) -> None:
        source, origin = self._place_gossiped(entry)
        waited_ms = monotonic_ms() - entry.since_ms
        self.pool.add(
            entry.action,
            error,
            source=source,
            blocked_actors=blocked_actors,
            origin=origin,
            forwarded=True,
            waited_ms=waited_ms,
            accepted_at_ms=unix_ms() - waited_ms,
        )

    def admit_early_actions(self) -> None:
        """Add the gossiped actions to the mempool whose keys have become valid since this node refused them."""
        entries = self._early_actions.take(monotonic_ms())
        unseen = {id(action) for action in self.pool.deduplicator.filter_unseen([entry.action for entry in entries])}
        blocked_actors: BlockedActors = {}
        for entry in entries:
            if id(entry.action) in unseen:
                with suppress(AgentWorldError):  # the refusal was counted when the action arrived
                    self._add_gossiped(entry, self.pool.recheck_key(entry.action, None), blocked_actors)

    def _place_gossiped(self, entry: GossipedAction) -> tuple[str, Origin]:
        """Return the source and the origin under which the mempool schedules a peer's action."""
        action, peer_id = entry.action, entry.peer_id
        client, sender = self._peer_origins.get(peer_id, action.public_key)
        if not sender:
            sender = entry.message  # the key was not announced, and the message may be one request
        if client & AGENT_FLAG and self.has_players():
            return agent_source(action.actor_id), (0, sender)
        return f"{PEER_SOURCE_PREFIX}{peer_id}", (client, sender)

    def _count_refused(self, error: AgentWorldError) -> None:
        self.metrics.count("agentworld_messages_refused_total", topic="action", code=error.code)

    def measure_transit(self) -> None:
        """Tell the mempool how long a missing nonce may take to arrive from a validator or another gateway."""
        validators = {member.peer_id for member in self.ledger.next_directory().members}
        self.mempool.transit.note_links(
            (link.round_trip_ms or 0, link.is_receiving)
            for peer_id, link in self.network.links().items()
            if peer_id in validators or peer_id in self._gossiping_peers
        )
        if self._overflow:
            self.mempool.transit.note_backlog(monotonic_ms())

    def committed(self, action_ids: Sequence[str]) -> None:
        """Discard the copies of a block's actions that are held outside the mempool."""
        self._overflow.remove(action_ids)
        if skipped := self.deferred.note_block(action_ids, monotonic_ms()):
            self.metrics.count("agentworld_actions_deferred_total", skipped, outcome="committed")

    def clear(self) -> None:
        """Discard the deferred actions and the overflow. Their gateways gossip them again if they are still pending."""
        self.deferred.clear()
        self._overflow = Overflow()

    def set_aside(self, action_id: str) -> bool:
        """Discard an action, and ignore its copies for ``LATE_COPY_MS``. Return whether it was deferred."""
        self._recently_set_aside()[action_id] = monotonic_ms() + LATE_COPY_MS
        self._overflow.remove([action_id])
        return bool(self.deferred.remove([action_id]))

    def _recently_set_aside(self) -> dict[str, int]:
        """Return the ids of the actions that a proposer has just failed to execute, whose gossip must be ignored.

        Each id maps to the monotonic time in ms until which that applies. Expired entries are deleted first. The result
        is the live dictionary, not a copy.
        """
        if self._set_aside_until_ms:
            now_ms = monotonic_ms()
            self._set_aside_until_ms = {key: until for key, until in self._set_aside_until_ms.items() if until > now_ms}
        return self._set_aside_until_ms


def _decode_each(payloads: Sequence[bytes]) -> list[tuple[ActionEnvelope, ...] | AgentWorldError]:
    """Decode gossip messages, and return for each one its actions or the decoding error."""
    results: list[tuple[ActionEnvelope, ...] | AgentWorldError] = []
    for payload in payloads:
        try:
            results.append(decode(Actions, payload, limit=MESSAGE_LIMIT).actions)
        except AgentWorldError as error:
            # the traceback would refer to this list, and form a reference cycle
            results.append(error.with_traceback(None))
    return results
