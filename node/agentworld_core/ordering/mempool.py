"""The mempool, which holds verified actions until they are committed, and the selection of batches from it.

**Nonce order.** The actions of one agent may arrive through several gateways, and thus out of order. An agent's nonces
count up, so the mempool releases its actions in nonce order. An action that follows a gap in the nonces is held
briefly, because the missing actions may be in transit. Later actions of other agents are held with it at first, because
they may depend on it.

**Scheduling.** Actions signed by a governance key go first. The others follow in arrival order, unless there is a
backlog. Then sources, their clients and their senders are served round-robin (see ``turns``). A *source* is the address
or peer from which an action arrived. A *client* is one of the addresses behind a peer (see ``origins``). A *sender* is
a signing key, together with the keys that arrived in the same request. A key stays with one sender while it has pending
actions, regardless of their source. An agent with a player token is a source of its own (see ``agent_source``).
Such *players* are *throttled* if they cause much work while others are active: they share short turns (see
``work_shares``). Other clients never are, because their requests can have several agents and must keep their order.

**Limits.** A full mempool refuses new actions instead of evicting old ones, so a sender cannot displace earlier actions
by sending more. The last part of each limit is reserved for senders that have few pending actions.

Taking a batch removes nothing. An action is removed when it is committed, when the state shows that it never can be, or
when it expires. Times are milliseconds of any monotonic clock. The exception is ``accepted_at_ms``, which is Unix time
for display and affects no decision.

Actions are free, so there is no fee to order them by. Do not prioritize them by kind, which any sender can choose.
"""

from __future__ import annotations

import bisect
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import field
from itertools import chain

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import encode, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import ActorLimit, Busy, NonceUsed, TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionBatch, ActionEnvelope, Directory
from agentworld_core.ordering.gap_clock import GapClock, Transit
from agentworld_core.ordering.turns import Queue, round_robin
from agentworld_core.ordering.work_shares import (
    MAX_AGENTS,
    MIN_BLOCK_REST_MS,
    TURN_WORK,
    TURN_WORK_PER_AGENT,
    WorkShares,
)
from agentworld_core.world.actions import AGENT_REGISTER, envelope_id

SMALL_GAP_WAIT_MS = 500
"""How long an action waits for its agent's missing lower nonces, if few enough are missing to be in transit.

The wait is limited, because the missing actions never arrive if a node has refused them. It is measured by the
``GapClock``, which stops while this node has received actions that are not in the mempool yet. The delay of
the slowest link is added to it.
"""
MAX_GAP_WAIT_MS = 10_000
"""The limit of that wait in real time.

It is below the sum of the leader's propose timeouts. Otherwise a flood of invalid actions could stop its clock until
the other validators propose in its place.
"""
BACKLOG_GAP_WAIT_MS = 60_000
"""The limit of that wait while a peer's backlog is arriving over a slow link, and blocks are being committed.

The other validators have no reason to replace a leader that commits, so ``MAX_GAP_WAIT_MS`` then counts from the
last commit.
"""
LARGE_GAP_WAIT_MS = 75
"""How long an action waits for its agent's missing lower nonces, if too many are missing to be in transit.

Such a gap typically means that a program has just started, and it may be sending several actions at once. This is also
how long a gap of any size holds back the later actions of other agents.

A gateway may take 25 ms of it to collect gossip. The wait is in real time and below the default block interval, because
it applies to every action of a client that takes its nonces from the clock.
"""

FORWARDED_LIMIT_FACTOR = 4
"""The factor by which the limit on one actor's pending actions is raised for actions that a peer forwards.

Each gateway applies the limit itself, so this leaves room for an actor that uses several gateways.
"""

RETRY_AFTER_MS = 1000
"""The retry delay for a refused sender. By default a world commits a block every second, which frees room."""

# 1/32 of a limit is reserved for light senders, and another 1/32 for light clients. Without the second part, a client
# could take the whole reserve by using a new key for each action.
RESERVE_DIVISOR = 32
# A sender or client is *light* while its pending actions are below these amounts.
LIGHT_ACTIONS = 8
LIGHT_BYTES = 64 * 1024
# Each governance key may have this many pending actions, even if that exceeds the limits of the mempool and the source.
GOVERNANCE_ACTIONS = 32
# An action that is this old and has missed this many blocks indicates a backlog. One block may have been in progress
# when the action arrived, and a nonce gap explains a wait of about SMALL_GAP_WAIT_MS unless the node is busy.
BACKLOG_MS = 2 * SMALL_GAP_WAIT_MS
BACKLOG_BLOCKS = 2
# An agent with a player token may fill this fraction of the mempool's count and of its bytes, with all its keys.
AGENT_COUNT_DIVISOR = 16
AGENT_BYTES_DIVISOR = 64

_AGENT_SOURCE_PREFIX = "agent "


def agent_source(agent_id: str) -> str:
    """Return the source of the actions that an agent submits with its player token, through whichever gateway."""
    return f"{_AGENT_SOURCE_PREFIX}{agent_id}"


def is_agent_source(source: str) -> bool:
    """Return whether ``agent_source`` has built this source."""
    return source.startswith(_AGENT_SOURCE_PREFIX)


class NonceContested(NonceUsed):
    """Another pending action of the same actor has this nonce.

    Either action may still be committed, because the new one may be pending on other nodes. The sender must therefore
    not treat it as refused. ``waiting`` in the response is the id of the other action.
    """

    def __init__(self, nonce: int, *, waiting: str):
        super().__init__("is already used by another pending action of this actor", field="nonce", value=nonce)
        self.waiting = waiting

    def as_dict(self) -> dict[str, object]:
        """Return the error as a JSON object, with the id of the conflicting pending action under ``waiting``."""
        return {**super().as_dict(), "waiting": self.waiting}


@dataclass(frozen=True, kw_only=True)
class MempoolLimits:
    """The size and age limits of the mempool. For ``max_per_source`` and ``expiry_ms``, 0 means no limit."""

    max_actions: int = 10_000
    max_per_actor: int = 256
    max_bytes: int = 64 * 1024 * 1024
    max_per_source: int = 0
    expiry_ms: int = 0


@dataclass(frozen=True, slots=True)
class PendingAction:
    """An action in the mempool, with its origin and arrival time.

    ``source`` is the address or peer that delivered it, or empty if unknown. ``client`` and ``sender`` group actions
    for fair scheduling (see ``Mempool.add``). ``since_ms`` is the monotonic arrival time, and ``accepted_at_ms`` the
    Unix time at which the action was first accepted. ``since_block`` is the number of blocks that the mempool had seen
    when the action arrived, and ``since_gap_ms`` is the time of its ``GapClock`` then.
    """

    action: ActionEnvelope
    source: str
    since_ms: int
    accepted_at_ms: int
    client: int = 0
    sender: int = 0
    since_block: int = 0
    since_gap_ms: int = 0


@dataclass(eq=False, slots=True)
class _Actor:
    """The pending actions of one actor under one signing key.

    ``nonces`` is sorted, and ``actions`` maps each nonce to the action and its encoded size. ``next_nonce`` is the
    highest nonce that is known to be used plus one, or 0 if none is known.
    """

    next_nonce: int = 0
    nonces: list[int] = field(default_factory=list)
    actions: dict[int, tuple[ActionEnvelope, int]] = field(default_factory=dict)


@dataclass(slots=True)
class _Key:
    """The round-robin scheduling state of a signing key that has pending actions.

    ``queue`` belongs to the key's *sender*: the group of keys that share their turns, identified by the number
    ``sender``. ``client`` is the parent queue, which belongs to the submitting client. ``actors`` counts the actors
    with pending actions under the key.
    """

    client: Queue
    queue: Queue
    sender: int
    actors: int = 0


class Mempool:
    """The verified actions that are waiting to be included in a block, with admission limits and fair scheduling."""

    def __init__(self, limits: MempoolLimits, batch_limits: BatchLimits):
        self.limits = limits
        self.batch_limits = batch_limits
        self.bytes = 0
        self.governance_keys: frozenset[bytes] = frozenset()
        self.held_ids: frozenset[str] = frozenset()
        """The actions that are disputed or vetoed. No batch takes them, or later actions of their senders."""
        self.gap_clock = GapClock()
        self.transit = Transit()
        # The agents whose latest action came with a player token.
        self._players: BoundedDict[str, None] = BoundedDict(max_size=MAX_AGENTS)
        self.shares = WorkShares(min_rest_ms=MIN_BLOCK_REST_MS, is_player=self._players.__contains__)
        self.block_interval_ms = 0
        self._arrivals: dict[str, PendingAction] = {}
        # Indexed by actor id, then by public key. Any key may sign for an actor id that is not registered yet, and must
        # not be able to use up the nonces, the limit or the turns of another key.
        self._actors: dict[str, dict[bytes, _Actor]] = {}
        self._sources: dict[str, int] = {}
        self._keys: dict[bytes, _Key] = {}
        self._governance = Queue()
        self._ordinary = Queue()
        self._block_count = 0
        self._last_batch: tuple[ActionEnvelope, ...] = ()
        self._last_batch_was_cut = False

    def __len__(self) -> int:
        return len(self._arrivals)

    def __contains__(self, action_id: str) -> bool:
        return action_id in self._arrivals

    def __iter__(self) -> Iterator[PendingAction]:
        """Iterate over all pending actions in arrival order."""
        return iter(self._arrivals.values())

    def get(self, action_id: str) -> PendingAction | None:
        """Return the pending action with this id, together with its origin and arrival time, or None."""
        return self._arrivals.get(action_id)

    def of_actor(self, actor_id: str) -> list[ActionEnvelope]:
        """Return the pending actions of one actor, grouped by signing key and sorted by nonce."""
        actors = self._actors.get(actor_id, {}).values()
        return [actor.actions[nonce][0] for actor in actors for nonce in actor.nonces]

    def lowest_nonce(self, actor_id: str, public_key: bytes) -> int | None:
        """Return the lowest nonce among an actor's pending actions under this key, or None if there are none."""
        actors = self._actors.get(actor_id)
        actor = None if actors is None else actors.get(public_key)
        return None if actor is None else actor.nonces[0]

    def set_governance_keys(self, public_keys: frozenset[bytes]) -> None:
        """Set the governance keys, whose actions are scheduled first. This also applies to actions already pending."""
        if public_keys == self.governance_keys:
            return
        self.governance_keys = public_keys
        self._keys, self._governance, self._ordinary = {}, Queue(), Queue()
        for entry in self._arrivals.values():
            key = self._keys.get(entry.action.public_key) or self._open_key(entry)
            key.client.add(key.queue, entry.action.action_id, len(encode(entry.action)))
        for actors in self._actors.values():
            for public_key in actors:
                self._keys[public_key].actors += 1

    def add(
        self,
        action: ActionEnvelope,
        *,
        source: str = "",
        now_ms: int = 0,
        accepted_at_ms: int = 0,
        next_nonce: int = 0,
        forwarded: bool = False,
        client: int = 0,
        sender: int = 0,
    ) -> PendingAction:
        """Add a verified action and return its mempool entry. If it is already pending, return the existing entry.

        - ``source`` is the address or peer that delivered the action. If it is empty, no per-source limit applies.
        - ``next_nonce`` is the highest nonce that the actor has used with this key plus one, or 0 if it has used none.
        - ``forwarded`` is True if a peer relayed the action. That peer has applied the per-actor limit itself, so the
          actor gets room here for the actions of several gateways.
        - ``client`` distinguishes the clients of such a peer.
        - Keys with the same source, client and ``sender`` share their turns in scheduling. With sender 0, the key
          becomes a sender of its own. A key that has pending actions keeps its sender.

        Raises TooLarge if no batch could hold the action, NonceContested if another pending action of the actor has the
        same nonce, ActorLimit if the actor has too many pending actions, and Busy if there is no room for the sender.
        The last two include a retry delay.
        """
        existing = self._arrivals.get(action.action_id)
        if existing is not None:
            return existing
        size = len(encode(action))
        actor = self._actors.get(action.actor_id, {}).get(action.public_key) or _Actor()
        limit_factor = FORWARDED_LIMIT_FACTOR if forwarded else 1
        self._check_action(action, actor, size=size, limit_factor=limit_factor)
        if is_agent_source(source):
            self._check_agent_share(action, self._find_client(source, client), size, limit_factor=limit_factor)
            self._players[action.actor_id] = None
        elif self._players:
            self._players.pop(action.actor_id, None)
        key = self._keys.get(action.public_key)
        if key is not None:
            sender = key.sender
        elif not sender:
            sender = self._new_sender(action.public_key, source=source, client=client)
        gap_ms = self.gap_clock.read(now_ms)
        entry = PendingAction(action, source, now_ms, accepted_at_ms, client, sender, self._block_count, gap_ms)
        if self._is_near_limit(self._sources.get(source, 0), size, key):
            self._check_room(entry, size, forwarded=forwarded)
        actor.next_nonce = max(actor.next_nonce, next_nonce)
        self._add_to_indexes(entry, actor, key=key or self._open_key(entry), size=size)
        return entry

    def _add_to_indexes(self, entry: PendingAction, actor: _Actor, *, key: _Key, size: int) -> None:
        action = entry.action
        if action.actor_id not in self._actors:
            self._actors[action.actor_id] = {}
            self.shares.note_waiting(action.actor_id, entry.since_ms)
        if not actor.nonces:
            self._actors[action.actor_id][action.public_key] = actor
            key.actors += 1
        bisect.insort(actor.nonces, action.nonce)
        actor.actions[action.nonce] = (action, size)
        self._arrivals[action.action_id] = entry
        key.client.add(key.queue, action.action_id, size)
        if entry.source:
            self._sources[entry.source] = self._sources.get(entry.source, 0) + 1
        self.bytes += size

    def _check_action(self, action: ActionEnvelope, actor: _Actor, *, size: int, limit_factor: int) -> None:
        """Raise TooLarge, NonceContested or ActorLimit if the action cannot join the pending actions of its actor."""
        if size > self.batch_limits.max_bytes:
            detail = f"{size} bytes exceed the batch size limit of {self.batch_limits.max_bytes} bytes"
            raise TooLarge(detail, field="payload_cbor")
        if action.nonce in actor.actions:
            raise NonceContested(action.nonce, waiting=actor.actions[action.nonce][0].action_id)
        if len(actor.nonces) >= self.limits.max_per_actor * limit_factor:
            detail = f"the actor has reached its limit of {len(actor.nonces)} pending actions"
            raise ActorLimit(
                detail,
                field="actor_id",
                value=action.actor_id,
                remedy="wait until some of them are committed",
                retry_after_ms=RETRY_AFTER_MS,
            )

    def _check_agent_share(self, action: ActionEnvelope, pending: Queue, size: int, *, limit_factor: int) -> None:
        """Raise ActorLimit if an agent with a player token has used up its share. Its first action always fits."""
        limits = self.limits
        max_count = min(limits.max_per_actor, max(LIGHT_ACTIONS, limits.max_actions // AGENT_COUNT_DIVISOR))
        max_bytes = limits.max_bytes // AGENT_BYTES_DIVISOR
        is_full = pending.count >= max_count * limit_factor or pending.bytes + size > max_bytes * limit_factor
        if pending.count and is_full:
            raise ActorLimit(
                f"the agent has reached its share of the mempool with {pending.count} pending actions",
                field="actor_id",
                value=action.actor_id,
                remedy="wait until some of them are committed",
                retry_after_ms=RETRY_AFTER_MS,
            )

    def _new_sender(self, public_key: bytes, *, source: str, client: int) -> int:
        """Return a number for a new sender (a group of keys that share their turns) that this client is not using.

        Gateways announce these numbers to their peers. The number is derived from the key, so that it rarely changes
        and rarely has to be announced again.
        """
        number = int.from_bytes(public_key[:7]) + 1
        # Other keys of an earlier request may still have pending actions under this number, and this key must not queue
        # behind them.
        senders = self._find_client(source, client)
        while senders.find(number) is not None:
            number += 1
        return number

    def _find_client(self, source: str, client: int) -> Queue:
        return (self._ordinary.find(source) or _EMPTY).find(client) or _EMPTY

    def has_ample_room(self, count: int, size: int) -> bool:
        """Return whether a quarter of the mempool would stay free with ``count`` more actions and ``size`` bytes."""
        limits = self.limits
        return len(self) + count <= limits.max_actions * 3 // 4 and self.bytes + size <= limits.max_bytes * 3 // 4

    def _is_near_limit(self, source_count: int, size: int, key: _Key | None) -> bool:
        """Return whether any limit is nearly reached.

        If not, ``add`` can skip the detailed checks of ``_check_room``.
        """
        limits = self.limits
        if len(self._arrivals) >= limits.max_actions * 7 // 8 or self.bytes + size > limits.max_bytes * 7 // 8:
            return True
        if not limits.max_per_source:
            return False
        if source_count >= limits.max_per_source * 7 // 8:
            return True
        return key is not None and key.queue.count >= limits.max_per_source

    def _check_room(self, entry: PendingAction, size: int, *, forwarded: bool) -> None:
        """Raise Busy if the action would exceed a mempool limit.

        The last part of each limit is reserved for senders with few pending actions, so other senders are refused
        earlier.
        """
        limits = self.limits
        sender, client = self._find_queues(entry)
        if entry.action.public_key in self.governance_keys and sender.count < GOVERNANCE_ACTIONS:
            return
        light_sender, light_client = sender.count < LIGHT_ACTIONS, client.count < LIGHT_ACTIONS
        max_actions = _usable_limit(limits.max_actions, light_sender=light_sender, light_client=light_client)
        max_bytes = _usable_limit(
            limits.max_bytes, light_sender=sender.bytes < LIGHT_BYTES, light_client=client.bytes < LIGHT_BYTES
        )
        if len(self) >= limits.max_actions or self.bytes + size > limits.max_bytes:
            detail = f"the mempool is full: {len(self)} actions are pending"
            raise Busy(detail, remedy="try again later", retry_after_ms=RETRY_AFTER_MS)
        if len(self) >= max_actions or self.bytes + size > max_bytes:
            raise _reserved_error(f"{len(self)} actions are pending")
        if not entry.source or not limits.max_per_source:
            return
        source_count = self._sources.get(entry.source, 0)
        if source_count >= limits.max_per_source:
            detail = f"{source_count} actions from the same source are pending, which is the limit"
            remedy = "try again when some of them are committed, or use another node"
            raise Busy(detail, remedy=remedy, retry_after_ms=RETRY_AFTER_MS)
        # An address is a single client, so only a peer has other clients to reserve room for.
        light_client = light_client or not forwarded
        if source_count >= _usable_limit(limits.max_per_source, light_sender=light_sender, light_client=light_client):
            raise _reserved_error(f"{source_count} actions from the same source are pending")
        # One key could otherwise avoid the limit of a source by sending from many addresses.
        if sender.count >= max(limits.max_per_source, limits.max_actions // 2):
            raise _reserved_error(f"{sender.count} actions from the same sender are pending")

    def _find_queues(self, entry: PendingAction) -> tuple[Queue, Queue]:
        """Return the scheduling queues of an action's sender and client, or empty queues if they have no actions."""
        key = self._keys.get(entry.action.public_key)
        if key is not None:
            return key.queue, key.client
        if entry.action.public_key in self.governance_keys:
            return _EMPTY, _EMPTY
        client = self._find_client(entry.source, entry.client)
        return client.find(entry.sender) or _EMPTY, client

    def _open_key(self, entry: PendingAction) -> _Key:
        """Create the scheduling state for an action's signing key, and attach the key to the queue of its sender."""
        public_key = entry.action.public_key
        if public_key in self.governance_keys:
            client = self._governance.open(public_key.hex())
        else:
            client = self._ordinary.open(entry.source).open(entry.client)
        key = self._keys[public_key] = _Key(client, client.open(entry.sender), entry.sender)
        return key

    def remove(self, action_ids: Iterable[str]) -> None:
        """Remove the actions with these ids, ignoring unknown ids.

        Each removal counts as a turn of the action's sender in the round-robin schedule.
        """
        for action_id in action_ids:
            entry = self._arrivals.pop(action_id, None)
            if entry is not None:
                self._remove_from_indexes(entry.action, entry.source)

    def remove_block(self, action_ids: Iterable[str]) -> None:
        """Remove the actions of a committed block, and count that block.

        The count shows how many blocks the remaining actions have waited for, which helps to detect a backlog.
        """
        self.remove(action_ids)
        self._block_count += 1

    def charge_block(
        self,
        actions: Sequence[ActionEnvelope],
        now_ms: int,
        *,
        work: Sequence[tuple[ActionEnvelope, int]],
        took_ms: int,
    ) -> None:
        """Charge the agents of a block for their ``work``, as far as it is known. Call this after ``remove_block``."""
        exempt = self.governance_keys
        # An agent that has only registered is not playing yet, and must not cost a busy agent its throughput.
        playing = (action for action in actions if action.action_kind != AGENT_REGISTER)
        self.shares.note_active([action.actor_id for action in playing if action.public_key not in exempt], now_ms)
        calls = [(action.actor_id, amount) for action, amount in work if action.public_key not in exempt]
        self.shares.charge(calls, now_ms, took_ms=took_ms, waiting=self._actors)

    def expire(self, now_ms: int) -> list[ActionEnvelope]:
        """Remove the actions that have been pending for longer than ``expiry_ms``, and return them in arrival order.

        The later actions of their agents expire with them. If those were committed, the expired ones could not be sent
        again.
        """
        if not self.limits.expiry_ms:
            return []
        cutoff_ms = now_ms - self.limits.expiry_ms
        # Arrival order is not age order: actions restored after a restart have waited longer than their position says.
        overdue = [entry.action for entry in self._arrivals.values() if entry.since_ms < cutoff_ms]
        if not overdue:
            return []
        overdue.sort(key=lambda action: action.nonce, reverse=True)
        lowest = {(action.actor_id, action.public_key): action.nonce for action in overdue}
        expired = [
            action
            for action in (entry.action for entry in self._arrivals.values())
            if (key := (action.actor_id, action.public_key)) in lowest and action.nonce >= lowest[key]
        ]
        self.remove(action.action_id for action in expired)
        return expired

    def is_ready(self, now_ms: int) -> bool:
        """Return whether any pending action can go into a batch now, without waiting for a lower nonce or a turn."""
        throttled = self.throttled(now_ms)
        if throttled and next(self._heavy_turn(throttled, now_ms), None) is not None:
            return True
        return next(self._ready(self._without(throttled, self._arrivals), now_ms), None) is not None

    def rest_ms(self, now_ms: int) -> int:
        """Return the time until the next turn if all pending actions are throttled, and otherwise 0."""
        if len(self.throttled(now_ms)) < len(self._actors):
            return 0
        return max(0, self.shares.rest_until_ms - now_ms)

    def oldest(self, now_ms: int) -> PendingAction | None:
        """Return the action that arrived first, apart from throttled ones, whose wait indicates no problem."""
        return self._arrivals.get(next(iter(self._without(self.throttled(now_ms), self._arrivals)), ""))

    def throttled(self, now_ms: int) -> Collection[str]:
        """Return the players whose pending actions must wait for a turn, in the order in which they are served."""
        shares = self.shares
        if not shares.queue or not any(map(shares.is_light, shares.active_agents(now_ms))):
            return ()
        return dict.fromkeys(actor_id for actor_id in shares.queue if self._may_throttle(actor_id, now_ms))

    def _may_throttle(self, actor_id: str, now_ms: int) -> bool:
        """Return whether an agent's next action is a player's, and is neither for governance nor about to expire."""
        actors = self._actors.get(actor_id)
        if actors is None or not self.governance_keys.isdisjoint(actors):
            return False
        firsts = [self._arrivals[actor.actions[actor.nonces[0]][0].action_id] for actor in actors.values()]
        if not all(is_agent_source(entry.source) for entry in firsts):
            return False
        waited_ms = now_ms - min(entry.since_ms for entry in firsts)
        return not self.limits.expiry_ms or waited_ms < self.limits.expiry_ms // 2

    def _without(self, throttled: Collection[str], action_ids: Iterable[str]) -> Iterable[str]:
        """Return the ids of the actions whose agents are not throttled."""
        if not throttled:
            return action_ids
        if len(throttled) == len(self._actors):
            return ()
        return (action_id for action_id in action_ids if self._arrivals[action_id].action.actor_id not in throttled)

    def _heavy_turn(self, throttled: Collection[str], now_ms: int) -> Iterator[tuple[ActionEnvelope, int]]:
        """Yield the actions of the throttled agents for one turn with their sizes, or none during a rest."""
        if now_ms < self.shares.rest_until_ms:
            return
        work_left = max(TURN_WORK, TURN_WORK_PER_AGENT * len(throttled))
        # A block has at most one turn, so a world with few blocks needs longer turns.
        work_left *= max(1, self.block_interval_ms // MIN_BLOCK_REST_MS)
        queues = ([action.action_id for action in self.of_actor(actor_id)] for actor_id in throttled)
        for action, size in round_robin(self._ready(action_ids, now_ms) for action_ids in queues):
            yield action, size
            work_left -= self.shares.expected_work(action.actor_id)
            if work_left <= 0:
                return

    def take_batch(self, now_ms: int) -> tuple[ActionEnvelope, ...]:
        """Return the next actions in scheduling order, as many as fit in a block. They remain in the mempool.

        The caller may commit any prefix, and the next batch continues with the senders that did not get their turn. The
        first action that does not fit ends the batch, so smaller actions cannot overtake a large one forever. An action
        that exceeds the byte limit by itself is skipped.
        """
        limits = self.batch_limits
        batch: list[ActionEnvelope] = []
        used_bytes = 0
        for action, size in self._scheduled(now_ms):
            if len(batch) >= limits.max_actions:
                break
            if size > limits.max_bytes:
                continue
            if used_bytes + size > limits.max_bytes:
                break
            used_bytes += size
            batch.append(action)
        self._last_batch = tuple(batch)
        return self._last_batch

    def _scheduled(self, now_ms: int) -> Iterator[tuple[ActionEnvelope, int]]:
        """Yield each action that may be executed now with its encoded size, starting with governance actions."""
        throttled = self.throttled(now_ms)

        def read(queue: Queue) -> Iterator[tuple[ActionEnvelope, int]]:
            return self._ready(self._without(throttled, queue.action_ids), now_ms)

        if self._has_backlog(now_ms):
            ordinary = self._ordinary.interleave(read)
        else:
            # The next block is expected to hold every action. Round-robin would gain nothing, and would reorder the
            # actions of agents that depend on each other.
            ordinary = self._ready(self._without(throttled, self._arrivals), now_ms)
            if any(public_key in self._keys for public_key in sorted(self.governance_keys)):
                ordinary = (item for item in ordinary if item[0].public_key not in self.governance_keys)
        if throttled:
            # Either group could fill every block, so they alternate. The first place alternates too, because a block
            # may end after one expensive action.
            turn = self._heavy_turn(throttled, now_ms)
            ordinary = round_robin((turn, ordinary) if self._block_count % 2 else (ordinary, turn))
        return chain(self._governance.interleave(read), ordinary)

    def _has_backlog(self, now_ms: int) -> bool:
        """Return whether the next block will probably be too small for all pending actions."""
        if self._last_batch:
            # If only the start of the last batch has left the mempool, the proposer stopped early (deadline, fuel or
            # size). If the whole batch is still pending, its round has failed, which tells us nothing new.
            if self._last_batch[-1].action_id not in self._arrivals:
                self._last_batch_was_cut = False
            elif self._last_batch[0].action_id not in self._arrivals:
                self._last_batch_was_cut = True
        if self._last_batch_was_cut:
            return True
        if len(self) > self.batch_limits.max_actions or self.bytes > self.batch_limits.max_bytes:
            return True
        # A new leader has no batch of its own to judge by, so it looks at the age of the oldest action.
        oldest = self.oldest(now_ms)
        if oldest is None:
            return False
        return self._block_count - oldest.since_block >= BACKLOG_BLOCKS and now_ms - oldest.since_ms >= BACKLOG_MS

    def _ready(self, action_ids: Iterable[str], now_ms: int) -> Iterator[tuple[ActionEnvelope, int]]:
        """Yield the actions of a queue that may be executed now, in order and with their encoded sizes.

        Each actor's actions are yielded in nonce order, in the queue positions that its actions occupy. An action waits
        if a lower nonce of its actor is still missing. Later actions of other actors then wait too, because one program
        may control several agents that depend on each other. They wait only for ``LARGE_GAP_WAIT_MS``, so that one
        actor cannot stall the world.

        A held action keeps back the rest of its sender's queue. A leader's fault would otherwise reorder a request.
        """
        taken: dict[_Actor, int] = {}
        held_senders: set[Queue] = set()
        for action_id in action_ids:
            entry = self._arrivals[action_id]
            actor = self._actors[entry.action.actor_id][entry.action.public_key]
            index = taken.get(actor, 0)
            if self.held_ids:
                sender = self._keys[entry.action.public_key].queue
                if sender in held_senders or actor.actions[actor.nonces[index]][0].action_id in self.held_ids:
                    held_senders.add(sender)
                    continue
            if not self._waits_for_gap(actor, index, now_ms):
                taken[actor] = index + 1
                yield actor.actions[actor.nonces[index]]
            elif now_ms < entry.since_ms + LARGE_GAP_WAIT_MS:
                return

    def _waits_for_gap(self, actor: _Actor, index: int, now_ms: int) -> bool:
        """Return whether the actor's action at ``index`` must still wait for missing lower nonces to arrive."""
        nonce = actor.nonces[index]
        expected_nonce = actor.nonces[index - 1] + 1 if index else actor.next_nonce
        if not expected_nonce or nonce <= expected_nonce:
            return False
        entry = self._arrivals[actor.actions[nonce][0].action_id]
        # At most ``max_per_actor`` actions can be in transit, so a larger gap is not expected to close.
        if nonce - expected_nonce >= self.limits.max_per_actor:
            return now_ms < entry.since_ms + LARGE_GAP_WAIT_MS
        transit = self.transit
        if now_ms < min(transit.backlog_until_ms, entry.since_ms + BACKLOG_GAP_WAIT_MS):
            return now_ms < max(entry.since_ms, transit.committed_at_ms) + MAX_GAP_WAIT_MS
        if now_ms >= entry.since_ms + MAX_GAP_WAIT_MS:
            return False
        return self.gap_clock.read(now_ms) < entry.since_gap_ms + SMALL_GAP_WAIT_MS + transit.delay_ms

    def _remove_from_indexes(self, action: ActionEnvelope, source: str) -> None:
        actors = self._actors[action.actor_id]
        actor = actors[action.public_key]
        actor.next_nonce = max(actor.next_nonce, action.nonce + 1)
        _, size = actor.actions.pop(action.nonce)
        del actor.nonces[bisect.bisect_left(actor.nonces, action.nonce)]
        self.bytes -= size
        key = self._keys[action.public_key]
        key.client.remove(key.queue, action.action_id, size)
        if not actor.nonces:
            del actors[action.public_key]
            if not actors:
                del self._actors[action.actor_id]
            key.actors -= 1
            if not key.actors:
                del self._keys[action.public_key]
        if source:
            self._sources[source] -= 1
            if not self._sources[source]:
                del self._sources[source]


_EMPTY = Queue()


def _usable_limit(limit: int, *, light_sender: bool, light_client: bool) -> int:
    """Return how much of a mempool limit a sender may fill.

    A sender or client is *light* if it has few pending actions. One small share of the limit is reserved for light
    senders, and a second one for light senders whose client is light too.
    """
    reserve = limit // RESERVE_DIVISOR
    if not light_sender:
        return limit - 2 * reserve
    return limit if light_client else limit - reserve


def _reserved_error(cause: str) -> Busy:
    message = f"{cause}, and the remaining capacity is reserved for senders with few pending actions"
    return Busy(message, remedy="try again when some of them are committed", retry_after_ms=RETRY_AFTER_MS)


# Batches: the ordered actions of one block.


@dataclass(frozen=True, kw_only=True)
class BatchLimits:
    """The most actions that one block may hold, and their greatest total encoded size."""

    max_actions: int = 512
    max_bytes: int = 512 * 1024


def batch_id_of(actions: Sequence[ActionEnvelope]) -> str:
    """Return the id of a batch: a hash over the order and the full content of its actions, including signatures."""
    return content_id(encode_value([envelope_id(action) for action in actions]))


def draft_batch(
    world_id: str,
    actions: Sequence[ActionEnvelope],
    *,
    height: int,
    term: int,
    proposer_id: str,
    timestamp_ms: int,
    directory: Directory | None = None,
    stopped_ms: int = 0,
) -> ActionBatch:
    """Build an unsigned batch of these actions in the given order.

    ``directory`` is a new membership directory that the block carries, if any.
    """
    return ActionBatch(
        world_id=world_id,
        batch_id=batch_id_of(actions),
        actions=tuple(actions),
        proposer_id=proposer_id,
        timestamp_ms=timestamp_ms,
        signature=b"",
        term=term,
        height=height,
        key_id="",
        directory=directory,
        stopped_ms=stopped_ms,
    )
