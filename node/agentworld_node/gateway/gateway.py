"""Gateway: takes actions from clients and gossip into the mempool, and answers once they are committed.

``pooled`` says that this node has the action, since when by its clock, and passes it on; ``committed`` says that a
quorum has made it part of the ledger and this node has it on disk. Only the second is a promise. An action that this
node took from a client is gossiped again until it is committed, since gossip may lose it and the writer may change, or
until it has waited for too long, and is forgotten here.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from agentworld_client.util.clock import monotonic_ms, unix_ms, world_ms
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    ActorLimit,
    AgentWorldError,
    Busy,
    Expired,
    HashMismatch,
    InvalidSignature,
    MalformedEncoding,
    NotAvailable,
    NotFound,
    RateLimited,
    TooLarge,
    Unsupported,
    WrongWorld,
)
from agentworld_core.ids import topic
from agentworld_core.membership.directory import usable_governance
from agentworld_core.messages import ActionEnvelope, Actions, BlockBundle, Receipt
from agentworld_core.ordering.deferred import DeferredActions, GossipedAction
from agentworld_core.ordering.mempool import LIGHT_ACTIONS, RETRY_AFTER_MS, Mempool, PendingAction
from agentworld_core.ordering.origins import (
    MAX_MESSAGE_BYTES,
    UNKNOWN,
    ActionOrigins,
    Origin,
    OriginAnnouncer,
    PeerOrigins,
)
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_core.ordering.turns import round_robin
from agentworld_core.peer_scores import PeerScores
from agentworld_core.world.actions import AGENT_REGISTER, ActorCache, check_actor, envelope_id
from agentworld_node.action_verifier import ActionVerifier, Checked
from agentworld_node.consensus.priority import ExecutionPriority
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.gateway.gossip_queue import GossipQueue
from agentworld_node.gateway.mempool_file import SavedAction
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.util.aio import offload, rest

log = logging.getLogger(__name__)

GOSSIP_BYTES = 256 * 1024
GOSSIP_ACTIONS = 256
REPEAT_SECONDS = 3.0
REPEAT_ACTIONS = 1024
REPEAT_BYTES = 1024 * 1024
DROPPED_KEPT = 4096
LATE_COPY_MS = 2000
"""For this long, gossip cannot bring back an action that was set aside. It is less than ``REPEAT_SECONDS``, so an
action that its sender has submitted again gets through when it is repeated."""
WAITING_ACTIONS = 50_000
MESSAGE_LIMIT = 1024 * 1024
ACTORS_KEPT = 20_000
DEFERRED_CHUNK = 256
"""Deferred actions are admitted about this many at a time, so that they do not block the event loop."""
DEFERRED_POLL_SECONDS = 0.25

PUBLIC_KEY_BYTES = 32

_DISHONEST = (MalformedEncoding, TooLarge, HashMismatch, InvalidSignature, WrongWorld)
"""What no honest node passes on, whatever it knows of the world's state."""


@dataclass(frozen=True)
class Accepted:
    """An action that is in a block or waits for one; the node knew it before when it is a ``duplicate``."""

    receipt: Receipt | PendingAction
    duplicate: bool = False


SubmitResult = Accepted | AgentWorldError
"""What became of one submitted action, or why it was refused."""

PEER = "peer "
"""What the source of an action begins with that another node has passed on."""

NoRoom = dict[str, AgentWorldError]
"""Why an action of an actor was refused that may come again, by actor."""


@dataclass(eq=False, kw_only=True)
class GatewayRole:
    """The way of actions into a node; into one that only observes there is none."""

    ledger: Ledger
    mempool: Mempool
    deferred: DeferredActions
    network: Network
    scores: PeerScores
    metrics: Metrics
    verifier: ActionVerifier
    validator: ValidatorRole
    priority: ExecutionPriority
    stopping: asyncio.Event
    only_observes: bool = False
    actions_per_agent: Callable[[], int] = lambda: 0
    check_timestamp: Callable[[int], AgentWorldError | None] = lambda _timestamp_ms: None
    """Returns the refusal for a timestamp that this node's clock allows, but the clocks of the validators do not."""

    def __post_init__(self) -> None:
        self._topic = topic(self.ledger.genesis.world_id, "action")
        self._seen = Deduplicator(ledger=self.ledger, mempool=self.mempool)
        self._own: OrderedDict[str, float] = OrderedDict()
        self._dropped: BoundedDict[str, AgentWorldError] = BoundedDict(max_size=DROPPED_KEPT)
        self._set_aside_until_ms: dict[str, int] = {}
        self._waiters = Waiters(WAITING_ACTIONS)
        self._gossip = GossipQueue()
        self._last_message = 0
        self._has_deferred = asyncio.Event()
        self._admitting_deferred = asyncio.Lock()
        self._submit_order = asyncio.Lock()
        self._rates: RateLimiter | None = None
        self._origins_topic = topic(self.ledger.genesis.world_id, "action.origins")
        self._announcer = OriginAnnouncer(first_number=max(1, unix_ms()) * 1000)
        self._peer_origins = PeerOrigins()
        self._update_governance_keys()

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Listens to gossip and repeats what this node took, until the task group ends."""
        if self.only_observes:
            return
        self.network.subscribe(self._topic, self._on_gossip)
        self.network.subscribe(self._origins_topic, self._on_origins)
        tasks.create_task(self._gossip_forever(), name="actions-from-gossip")
        tasks.create_task(self._admit_deferred_forever(), name="deferred-actions")
        tasks.create_task(self._repeat_forever(), name="repeat-actions")

    async def submit(self, actions: Sequence[ActionEnvelope], *, source: str = "") -> list[SubmitResult]:
        """Returns for each action its receipt, or the error it was refused with; a duplicate gets the first receipt.

        ``source`` is the address that they come from, which may have only so many waiting. The actions count as those
        of one sender, so they keep their order, and many keys in one request get no more turns than one key.
        """
        await self.priority.wait_for_starved_executions()
        async with self._submit_order:  # a later action of the agent must not overtake a request that waits here
            if self.deferred and (not self._has_room(len(actions)) or any(map(self._depends_on_deferred, actions))):
                await self.admit_deferred()
        results: list[SubmitResult] = []
        fresh: list[PendingAction] = []
        origin = UNKNOWN
        refusal = self._refusal()
        no_room: NoRoom = {}
        verdicts, still = await self._check_unseen(actions if refusal is None else (), exact=True)
        for action in actions:
            is_new = id(action) in still and action.action_id not in self.mempool
            known = None if is_new else self._known(action.action_id)
            if known is not None:
                results.append(Accepted(known, duplicate=True))
                continue
            try:
                verdict = verdicts[id(action)] if id(action) in verdicts else refusal or _dropped()
                verdict = verdict or self.check_timestamp(action.timestamp_ms)
                if verdict is None and source and action.actor_id not in no_room:
                    self._count(action, no_room)
                waiting = self._take(
                    action, verdict, source=source and f"client {source}", no_room=no_room, origin=origin
                )
                results.append(Accepted(waiting))
            except AgentWorldError as refused:
                self.metrics.count("agentworld_actions_refused_total", code=refused.code)
                results.append(refused.with_traceback(None))  # which would hold this list, and be a cycle
                continue
            origin = (0, waiting.sender)
            fresh.append(waiting)
            self._own[action.action_id] = time.monotonic()
        if fresh:
            self.validator.work_changed()
            await self._announce(fresh)
            await self._publish(fresh)
        return results

    def _has_room(self, count: int) -> bool:
        """Return whether the mempool would be far from full with the deferred actions and ``count`` more.

        Otherwise the deferred actions must count towards its limits. If they did not, this node would go on accepting
        actions for which the leader has no room, and later actions of their agents could overtake them.
        """
        return self.mempool.has_ample_room(len(self.deferred) + count, self.deferred.bytes)

    def _depends_on_deferred(self, action: ActionEnvelope) -> bool:
        """Return whether a deferred action may be a copy or a rival of this one, or the registration of its agent."""
        if self.deferred.has_nonce_of(action):
            return True
        return action.action_kind != AGENT_REGISTER and self._seen.actors().agent(action.actor_id) is None

    def _count(self, action: ActionEnvelope, no_room: NoRoom) -> None:
        """Counts a checked action for its agent, who has ``no_room`` when it is too fast."""
        if not (rate := self.actions_per_agent()):
            return
        if self._rates is None or self._rates.limit.per_second != rate:
            self._rates = RateLimiter(RateLimit(per_second=rate, burst=rate))
        who, now_ms = f"{action.actor_id} {action.public_key.hex()}", monotonic_ms()  # anybody may sign for a new id
        if not self._rates.take(who, now_ms=now_ms):
            wait_ms = max(1, self._rates.wait_ms(who, now_ms=now_ms))
            says, remedy = f"{action.actor_id} may submit {rate} actions a second", f"send it again after {wait_ms} ms"
            no_room[action.actor_id] = RateLimited(says, remedy=remedy, retry_after_ms=wait_ms)

    async def wait_committed(self, results: Sequence[SubmitResult], *, seconds: float) -> list[SubmitResult]:
        """Returns the results as they are when all pooled actions are settled, or after so many seconds."""
        accepted = [item.receipt for item in results if isinstance(item, Accepted)]
        pooled = [receipt.action.action_id for receipt in accepted if isinstance(receipt, PendingAction)]
        # Some may have been settled between their submission and here.
        await self._waiters.wait([one for one in pooled if one in self.mempool], seconds=seconds)
        return [self._latest(result) for result in results]

    def answer_waiting(self) -> None:
        """Answers requests that wait for a commit with what is known now, and later ones at once."""
        self._waiters.close()

    async def take_up(self, kept: Sequence[SavedAction]) -> list[SavedAction]:
        """Checks actions that waited here before a restart like those of others; returns what may fit later."""
        verdicts, still = await self._check_unseen([one.action for one in kept], again=True)
        again: list[SavedAction] = []
        no_room: NoRoom = {}
        for one in kept:
            action_id = one.action.action_id
            if id(one.action) not in still or action_id in self.mempool:
                continue
            try:
                self._take(
                    one.action,
                    verdicts[id(one.action)],
                    source=one.source,
                    no_room=no_room,
                    origin=(one.client, one.sender),
                    waited_ms=one.waited_ms,
                    accepted_at_ms=one.accepted_at_ms,
                )
                if one.own:
                    self._own[action_id] = time.monotonic() - REPEAT_SECONDS
            except (Busy, ActorLimit):
                again.append(one)
            except AgentWorldError as error:
                log.info("action %s waited before the restart and can no longer be committed: %s", action_id, error)
                if self.ledger.begun_at == 1:  # else it may be in a block before that one: others have the receipt
                    self._drop(action_id, error)
        self.validator.work_changed()
        return again

    def waiting(self) -> list[SavedAction]:
        """Returns what waits, in the order of its arrival, as ``take_up`` takes it."""
        now_ms = monotonic_ms()
        return [
            SavedAction(
                action=one.action,
                source=one.source,
                waited_ms=max(0, now_ms - one.since_ms),
                own=one.action.action_id in self._own,
                accepted_at_ms=one.accepted_at_ms,
                client=one.client,
                sender=one.sender,
            )
            for one in self.mempool
        ]

    async def receipt(self, action_id: str) -> Receipt | PendingAction:
        """Returns the receipt of an action; NotFound when this node has not seen it.

        Raises the reason when the action was pooled here and can no longer be committed.
        """
        if self.deferred.get(action_id) is not None:
            await self.admit_deferred()
        known = self._known(action_id)
        if known is None:
            raise self._dropped.get(action_id) or NotFound(
                "this node does not know the action",
                field="action_id",
                value=action_id,
                remedy="it may be waiting at another node; submit it again, it will count once",
            )
        return known

    def _known(self, action_id: str) -> Receipt | PendingAction | None:
        return self.ledger.receipt(action_id) or self.mempool.get(action_id)

    def _refusal(self) -> AgentWorldError | None:
        """Returns why no new action is taken now, None when they are."""
        if self.only_observes:
            remedy = "submit it to a gateway or a validator of the world"
            return Unsupported("this node observes the world and takes no actions", remedy=remedy)
        if self.stopping.is_set():
            # Behind one address there may be others, or this one again.
            return NotAvailable("the node is stopping", remedy="try another node", retry_after_ms=RETRY_AFTER_MS)
        problem = self.ledger.write_problem  # its remedy is for the administrator, not for clients
        return None if problem is None else Busy(problem.cause, remedy="try another node")

    def _latest(self, result: SubmitResult) -> SubmitResult:
        if isinstance(result, AgentWorldError) or isinstance(result.receipt, Receipt):
            return result
        action_id = result.receipt.action.action_id
        known = self._known(action_id)
        return dataclasses.replace(result, receipt=known) if known else self._dropped.get(action_id) or result

    # Checking

    async def _check_unseen(
        self, actions: Sequence[ActionEnvelope], *, again: bool = False, exact: bool = False
    ) -> tuple[dict[int, AgentWorldError | None], set[int]]:
        """Returns why each action that is new here is refused, or None, and which are still new after that, by ``id``.

        The time of an action that is checked ``again`` was right when it came.
        """
        height = self.ledger.height
        unseen = self._seen.filter_unseen(actions)
        verdicts = {id(action): error for action, error in await self._check(unseen, again=again, exact=exact)}
        if self.ledger.begun_at > height + 1:
            # This node began at a snapshot meanwhile. Whether a block before that had an action only its state can say.
            return await self._check_unseen(actions, again=again, exact=exact)
        # Asked again: an action may have been committed, or have come another way, while it was checked.
        return verdicts, {id(action) for action in self._seen.filter_unseen(unseen, since=height)}

    async def _check(self, actions: Sequence[ActionEnvelope], *, again: bool, exact: bool) -> Checked:
        if not actions:
            return []
        actors = self._seen.actors()
        registering = {action.actor_id for action in actions if action.action_kind == AGENT_REGISTER}
        for actor_id in sorted({action.actor_id for action in actions} - registering):
            # Of those whom the state knows it does not matter what else waits, which may be much.
            if actors.agent(actor_id) is None and any(
                waiting.action_kind == AGENT_REGISTER for waiting in self.mempool.of_actor(actor_id)
            ):
                registering.add(actor_id)
        now_ms = None if again else world_ms(self.ledger.chain)
        return await self.verifier.check(actions, actors, registering, now_ms=now_ms, exact=exact)

    def _take(
        self,
        action: ActionEnvelope,
        error: AgentWorldError | None,
        *,
        source: str,
        no_room: NoRoom,
        origin: Origin,
        waited_ms: int = 0,
        accepted_at_ms: int | None = None,
    ) -> PendingAction:
        """Puts a checked action into the mempool and returns its receipt; raises why it is refused.

        When there is ``no_room`` for an action, there is none for those that come with it and are of the same actor:
        they would overtake it.

        It was accepted when this node first had it, by the node's own clock. An action that was deferred, or
        saved over a restart, keeps its times through ``waited_ms`` and ``accepted_at_ms``.
        """
        if error is not None:
            raise error
        if action.actor_id in no_room:
            raise no_room[action.actor_id]
        try:
            waiting = self.mempool.add(
                action,
                source=source,
                now_ms=monotonic_ms() - waited_ms,
                accepted_at_ms=unix_ms() if accepted_at_ms is None else accepted_at_ms,
                next_nonce=self._seen.actors().nonces(action.actor_id, action.public_key).next_free,
                forwarded=source.startswith(PEER),
                client=origin[0],
                sender=origin[1],
            )
        except (Busy, ActorLimit) as refused:
            no_room[action.actor_id] = refused
            raise
        self._dropped.pop(action.action_id, None)
        return waiting

    # Gossip

    async def _announce(self, entries: Sequence[PendingAction], *, again: bool = False) -> None:
        """Tell peers which client and sender the keys of these actions belong to."""
        keys = [(entry.action.public_key, self._client_of(entry), entry.sender) for entry in entries]
        for origins in self._announcer.announce(keys, now_ms=monotonic_ms(), again=again):
            await self.network.publish(self._origins_topic, encode(origins))

    def _client_of(self, entry: PendingAction) -> str:
        """Return the client of an action that this node took. Governance does not share the queues of its address."""
        return "governance" if entry.action.public_key in self.mempool.governance_keys else entry.source

    def _on_origins(self, peer_id: str, payload: bytes) -> bool:
        if self.scores.is_banned(peer_id, "action", monotonic_ms()):
            return False
        try:
            self._peer_origins.record(peer_id, decode(ActionOrigins, payload, limit=MAX_MESSAGE_BYTES))
        except AgentWorldError as error:
            self._refused(error)
            self.scores.ban(peer_id, "action", monotonic_ms(), why=str(error))
            return False
        return True

    async def _publish(self, entries: Sequence[PendingAction]) -> None:
        chunk: list[ActionEnvelope] = []
        size = 0
        for entry in entries:
            action = entry.action
            length = _size(action)
            if chunk and (size + length > GOSSIP_BYTES or len(chunk) >= GOSSIP_ACTIONS):
                await self.network.publish(self._topic, encode(Actions(tuple(chunk))))
                chunk, size = [], 0
            chunk.append(action)
            size += length
        await self.network.publish(self._topic, encode(Actions(tuple(chunk))))

    def _on_gossip(self, peer_id: str, payload: bytes) -> bool:
        if self.scores.is_banned(peer_id, "action", monotonic_ms()):
            self._refused(Busy("the peer has sent what no honest node passes on"))
            return False
        # A message ends with the public key of its last action, which tells us the client without decoding anything.
        client, _ = self._peer_origins.get(peer_id, payload[-PUBLIC_KEY_BYTES:])
        for _ in range(self._gossip.make_room(peer_id, payload, client=client)):
            self._refused(Busy("too many messages wait"))
        if not self._gossip.put(peer_id, payload, client=client):
            self._refused(Busy("too many messages wait"))
        return True

    async def _gossip_forever(self) -> None:
        while True:
            messages = await self._gossip.take()
            await self.priority.wait_for_starved_executions()
            await self._take_gossip(messages)

    async def _take_gossip(self, messages: Sequence[tuple[str, bytes]]) -> None:
        entries = await self._decode_gossip(messages)
        if self.validator.is_follower and self._has_room(len(entries)):
            entries = self.deferred.defer(entries, monotonic_ms())
        if self.deferred:
            self._has_deferred.set()
        if entries:
            await self.admit_deferred()  # they came first, and later actions may build on them
            await self._admit(entries)
        self.validator.work_changed()

    async def _decode_gossip(self, messages: Sequence[tuple[str, bytes]]) -> Sequence[GossipedAction]:
        """Return the actions of some messages, except those in the mempool, in a recent block, or just set aside."""
        payloads = [payload for _, payload in messages]
        decoded = await offload(sum(map(len, payloads)), _decode_each, payloads)
        now_ms, set_aside = monotonic_ms(), self._recently_set_aside()
        entries: list[GossipedAction] = []
        for (peer_id, _), actions in zip(messages, decoded, strict=True):
            if isinstance(actions, AgentWorldError):
                self._refused(actions)
                self.scores.ban(peer_id, "action", now_ms, why=str(actions))
                continue
            self._last_message += 1
            entries += [
                GossipedAction(action, peer_id, self._last_message, now_ms)
                for action in actions
                if action.action_id not in self.mempool
                and action.action_id not in set_aside
                and not self.ledger.is_recent(action.action_id)
            ]
        return entries

    async def admit_deferred(self) -> None:
        """Check the actions that are deferred now, and add the valid ones to the mempool."""
        last_message = self._last_message
        while self.deferred.oldest(1, last_message=last_message):
            async with self._admitting_deferred:
                # The entries stay deferred during their check. Otherwise a client that asks for one of them meanwhile
                # would be told that it is unknown.
                entries = self.deferred.oldest(DEFERRED_CHUNK, last_message=last_message)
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
        """Check gossiped actions, add the valid ones to the mempool, and ban the peers that sent forged ones."""
        verdicts, still = await self._check_unseen([entry.action for entry in entries])
        if set_aside := self._recently_set_aside():
            # A copy may have been under way when the notice came. If it reached this node alone, the node would wait
            # for a block that never comes, and as the next leader it could commit what the sender has given up.
            entries = [entry for entry in entries if entry.action.action_id not in set_aside]
        lies: set[int] = set()  # the messages of which nothing more is taken
        no_room: NoRoom = {}
        now_ms, now_unix_ms = monotonic_ms(), unix_ms()
        for entry in entries:
            action, peer_id = entry.action, entry.peer_id
            if entry.message in lies or id(action) not in still or action.action_id in self.mempool:
                continue
            try:
                self._take(
                    action,
                    verdicts[id(action)],
                    source=f"{PEER}{peer_id}",
                    no_room=no_room,
                    origin=self._peer_origins.get(peer_id, action.public_key),
                    waited_ms=now_ms - entry.since_ms,
                    accepted_at_ms=now_unix_ms - (now_ms - entry.since_ms),
                )
            except AgentWorldError as refused:
                self._refused(refused)
                if isinstance(refused, _DISHONEST):
                    self.scores.ban(peer_id, "action", now_ms, why=str(refused))
                    lies.add(entry.message)
                elif were_deferred and self.ledger.first_height == 1 and self.verifier.is_verified(envelope_id(action)):
                    # A rival may have been committed while the action was deferred, and its sender gets that reason. A
                    # node without the first blocks cannot tell: the action itself may have used the nonce.
                    self._drop_if_stale(action)

    def _refused(self, error: AgentWorldError) -> None:
        self.metrics.count("agentworld_messages_refused_total", topic="action", code=error.code)

    async def _repeat_forever(self) -> None:
        while True:
            await rest(REPEAT_SECONDS)
            self._drop_expired()
            entries = self._to_repeat(time.monotonic())
            await self._announce(entries, again=True)
            for group in self._split_by_client(entries):
                await self._publish(group)

    def _to_repeat(self, now: float) -> list[PendingAction]:
        """Return the own actions to gossip again, as many as one round may repeat.

        Clients and their senders take turns, each starting with the action that was gossiped longest ago. Otherwise a
        lost action of a light client would wait until the whole backlog of another client had been repeated.
        """
        due: dict[str, dict[int, list[PendingAction]]] = {}
        for action_id, since in list(self._own.items()):
            entry = self.mempool.get(action_id)
            if entry is None:
                del self._own[action_id]
            elif now - since < REPEAT_SECONDS:
                break
            else:
                due.setdefault(self._client_of(entry), {}).setdefault(entry.sender, []).append(entry)
        chosen: list[PendingAction] = []
        size = 0
        in_turns = round_robin(round_robin(map(iter, senders.values())) for senders in due.values())
        for entry in islice(in_turns, REPEAT_ACTIONS):
            size += _size(entry.action)
            if size > REPEAT_BYTES:
                break
            chosen.append(entry)
        # Gossip keeps the order in which the actions came, since they may build on each other.
        chosen_ids = {entry.action.action_id: entry for entry in chosen}
        chosen = [chosen_ids[action_id] for action_id in self._own if action_id in chosen_ids]
        for entry in chosen:
            self._own[entry.action.action_id] = now
            self._own.move_to_end(entry.action.action_id)
        return chosen

    def _split_by_client(self, entries: Sequence[PendingAction]) -> list[list[PendingAction]]:
        """Return one group for all clients with few actions, followed by one for each other client.

        A peer queues each message under one client, so a light client must not share a message with a flood.
        """
        by_client: dict[str, list[PendingAction]] = {}
        for entry in entries:
            by_client.setdefault(self._client_of(entry), []).append(entry)
        light = [entry for entry in entries if len(by_client[self._client_of(entry)]) <= LIGHT_ACTIONS]
        heavy = [group for group in by_client.values() if len(group) > LIGHT_ACTIONS]
        return [light, *heavy] if light else heavy

    # What becomes of actions

    def committed(self, bundle: BlockBundle) -> None:
        """Takes the actions of a committed block, and those that can no longer follow it, out of the mempool."""
        action_ids = [action.action_id for action in bundle.batch.actions]
        self.mempool.remove_block(action_ids)
        if skipped := self.deferred.note_block(action_ids, monotonic_ms()):
            self.metrics.count("agentworld_actions_deferred_total", skipped, outcome="committed")
        self._update_governance_keys()
        self.verifier.committed(waiting=len(self.mempool))
        self.metrics.count("agentworld_blocks_committed_total")
        self.metrics.count("agentworld_actions_committed_total", len(action_ids))
        for action_id in action_ids:
            self._own.pop(action_id, None)
        self._waiters.release(action_ids)
        if bundle.block.height != self.ledger.begun_at:
            self._drop_stale({action.actor_id for action in bundle.batch.actions if self._may_spoil(action)})
            return
        # What waits may be in a block before this one, which this node has not seen. Then others have the receipt.
        self._drop_stale({waiting.action.actor_id for waiting in self.mempool})
        self._dropped.clear()
        self.deferred.clear()  # their gateways gossip them again if they still wait

    def _update_governance_keys(self) -> None:
        """Give priority to the keys that govern the next block, except those known to be revoked."""
        directory = self.ledger.directory_at(self.ledger.chain.next_height)
        keys = usable_governance(directory, self.ledger.revocations.key_ids)
        self.mempool.set_governance_keys(frozenset(key.public_key for key in keys))

    def _may_spoil(self, action: ActionEnvelope) -> bool:
        """True when a committed action may have used up the nonce of one that waits, or bound its actor to a key."""
        if action.action_kind == AGENT_REGISTER:
            return True
        lowest = self.mempool.lowest_nonce(action.actor_id, action.public_key)
        return lowest is not None and lowest <= action.nonce

    def _drop_stale(self, actors: Iterable[str]) -> None:
        """Drops waiting actions of these actors whose nonce or key the new state refuses for good."""
        for actor_id in sorted(actors):
            for action in self.mempool.of_actor(actor_id):
                self._drop_if_stale(action)

    def _drop_if_stale(self, action: ActionEnvelope) -> None:
        try:
            check_actor(self._seen.actors(), action, register_pending=True)
        except AgentWorldError as error:
            log.info("action %s can no longer be committed: %s", action.action_id, error)
            self._drop(action.action_id, error)

    def _drop_expired(self) -> None:
        """Drops what has waited for too long: it is neither proposed nor passed on by this node any more."""
        expired = self.mempool.expire(monotonic_ms())
        for action in expired:
            self._drop(action.action_id, _expired(action.action_id, self.mempool.limits.expiry_ms))
        if expired:
            log.warning("%d actions have waited for too long, and were dropped", len(expired))
            self.metrics.count("agentworld_actions_expired_total", len(expired))
            self.validator.work_changed()

    def set_aside(self, action_id: str, error: AgentWorldError) -> None:
        """Drop an action that the leader could not execute, and give its sender the reason."""
        self._recently_set_aside()[action_id] = monotonic_ms() + LATE_COPY_MS
        if self.deferred.remove([action_id]) or action_id in self.mempool:
            self._drop(action_id, error)
            self.validator.work_changed()

    def _recently_set_aside(self) -> dict[str, int]:
        """Return the actions that were set aside within ``LATE_COPY_MS``, and forget the older ones."""
        if self._set_aside_until_ms:
            now_ms = monotonic_ms()
            self._set_aside_until_ms = {key: until for key, until in self._set_aside_until_ms.items() if until > now_ms}
        return self._set_aside_until_ms

    def _drop(self, action_id: str, error: AgentWorldError) -> None:
        self.mempool.remove([action_id])
        self._own.pop(action_id, None)
        self._dropped[action_id] = error
        self._waiters.release([action_id])


@dataclass(eq=False, kw_only=True)
class Deduplicator:
    """Filter for actions that wait in the mempool or are committed already."""

    ledger: Ledger
    mempool: Mempool

    def __post_init__(self) -> None:
        self._actors = ActorCache(self.ledger.chain.tree)

    def actors(self) -> ActorCache:
        """Returns the actors of the head's state: read once for all that comes while it is the head, up to a limit."""
        state = self.ledger.chain.tree
        if self._actors.state is not state or len(self._actors) > ACTORS_KEPT:
            self._actors = ActorCache(state)
        return self._actors

    def filter_unseen(self, actions: Sequence[ActionEnvelope], *, since: int | None = None) -> list[ActionEnvelope]:
        """Returns the actions that neither wait nor are committed; none of those that were unknown at height ``since``
        can be committed as long as that is the height.

        An executed action has spent its nonce, unless it was refused and its key has no nonce record (an unregistered
        actor, from protocol version 4 on). The index is queried only in these two cases.
        Who claims the id of another action counts as new here, and is found out when the action is checked.
        """
        fresh = [action for action in actions if action.action_id not in self.mempool]
        if since == self.ledger.height:
            return fresh
        nonces = self.actors().nonces
        candidates = []
        for action in fresh:
            window = nonces(action.actor_id, action.public_key)
            if not (window.low or window.used) or not window.usable(action.nonce):
                candidates.append(action.action_id)
        if not candidates:
            return fresh
        committed = self.ledger.committed(candidates)
        return [action for action in fresh if action.action_id not in committed]


class Waiters:
    """Clients that wait for actions to be settled, up to ``limit`` actions in all."""

    def __init__(self, limit: int):
        self._limit = limit
        self.count = 0
        self._settled: dict[str, asyncio.Future[None]] = {}

    async def wait(self, action_ids: Sequence[str], *, seconds: float) -> None:
        """Returns when all of these actions are settled, after so many seconds, or at once when too many wait.

        None of them may be settled yet, for each is remembered until it is.
        """
        if not action_ids or self.count + len(action_ids) > self._limit:
            return
        self.count += len(action_ids)
        try:
            await asyncio.wait([self._settled.setdefault(one, asyncio.Future()) for one in action_ids], timeout=seconds)
        finally:
            self.count -= len(action_ids)

    def release(self, action_ids: Iterable[str]) -> None:
        """Notes that these actions are settled."""
        for action_id in action_ids:
            settled = self._settled.pop(action_id, None)
            if settled is not None:
                settled.set_result(None)

    def close(self) -> None:
        """Wakes all that wait, and ends later waits at once."""
        self._limit = 0
        self.release(list(self._settled))


def _decode_each(payloads: Sequence[bytes]) -> list[tuple[ActionEnvelope, ...] | AgentWorldError]:
    """Returns the actions of each message, or why it cannot be read."""
    found: list[tuple[ActionEnvelope, ...] | AgentWorldError] = []
    for payload in payloads:
        try:
            found.append(decode(Actions, payload, limit=MESSAGE_LIMIT).actions)
        except AgentWorldError as error:
            found.append(error.with_traceback(None))  # which would hold this list, and be a cycle
    return found


def _dropped() -> Busy:
    """Why an action is refused that needed no check when it came, and whose copy has been dropped since."""
    return Busy("a copy of the action waited here until just now", field="action_id", remedy="submit it again")


def _expired(action_id: str, expiry_ms: int) -> Expired:
    return Expired(
        f"the action has waited here for more than {expiry_ms / 1000:g} s and is forgotten",
        field="action_id",
        value=action_id,
        remedy="submit it again, it will count once; another node may still have it",
    )


def _size(action: ActionEnvelope) -> int:
    return len(action.payload_cbor) + 512
