"""Mempool and batches: pending actions, in nonce order for each actor.

Actions of one agent may come by several ways, and so in another order than it signed them. Nonces tell: they count up.
Where some are missing before an action, it waits a moment for those, since they may be under way. Others that came
after it wait with it at first, as they may build on it.

A full mempool refuses new actions and keeps its own, so a sender cannot displace earlier actions by sending more.
Taking a batch removes nothing. An action leaves when it is committed, when the state shows that it never can be, or
when it has expired. Times are milliseconds of any clock that only goes forward. ``accepted_at_ms`` is Unix time for
people to read, and no decision depends on it.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import field

from agentworld_core.codec import encode, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import ActorLimit, Busy, NonceUsed, TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionBatch, ActionEnvelope, Directory
from agentworld_core.world.actions import envelope_id

GAP_MS = 500
"""How long an action waits where a few nonces are missing. They may stay away: a node has refused what had them."""
BEGIN_MS = 50
"""How long it waits where many are missing, as when a program begins, which may send several actions at once; and how
long those of other agents wait with it."""

GATEWAYS = 4
"""An actor may have as many actions here as so many nodes may take from it."""

RETRY_AFTER_MS = 1000
"""Delay after which a refused sender should retry. By default a world commits one block a second, which makes room."""


class NonceContested(NonceUsed):
    """Another action of the actor waits under this nonce.

    Either of the two may be committed, since this one may wait at other nodes. So the sender must not take it for
    refused. ``waiting`` in the answer names the other action.
    """

    def __init__(self, nonce: int, *, waiting: str):
        super().__init__("another action of the actor waits under this nonce", field="nonce", value=nonce)
        self.waiting = waiting

    def as_dict(self) -> dict[str, object]:
        """Adds the id of the action that waits."""
        return {**super().as_dict(), "waiting": self.waiting}


@dataclass(frozen=True, kw_only=True)
class MempoolLimits:
    """The limits of the mempool; 0 means no limit for ``max_per_source`` and ``expiry_ms``."""

    max_actions: int = 10_000
    max_per_actor: int = 256
    max_bytes: int = 64 * 1024 * 1024
    max_per_source: int = 0
    expiry_ms: int = 0


@dataclass(frozen=True, slots=True)
class Waiting:
    """A pending action with its source (empty if unknown), its arrival and the time when it was first accepted."""

    action: ActionEnvelope
    source: str
    since_ms: int
    accepted_at_ms: int


@dataclass
class _Actor:
    """The pending actions of one actor: the sorted nonces, and by nonce each action with its size.

    ``following`` is the nonce after the highest one that is known to be used, 0 if none is.
    """

    following: int = 0
    nonces: list[int] = field(default_factory=list)
    actions: dict[int, tuple[ActionEnvelope, int]] = field(default_factory=dict)


class Mempool:
    """The verified actions that wait for a block, in the order of their arrival."""

    def __init__(self, limits: MempoolLimits, batch_limits: BatchLimits):
        self.limits = limits
        self.batch_limits = batch_limits
        self.bytes = 0
        self._arrivals: dict[str, Waiting] = {}
        self._actors: dict[str, _Actor] = {}
        self._sources: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._arrivals)

    def __contains__(self, action_id: str) -> bool:
        return action_id in self._arrivals

    def __iter__(self) -> Iterator[Waiting]:
        """Yields all waiting actions in the order of their arrival, with source and times."""
        return iter(self._arrivals.values())

    def get(self, action_id: str) -> Waiting | None:
        """Returns the waiting action of that id with its source and times, or None."""
        return self._arrivals.get(action_id)

    def waiting(self, action: ActionEnvelope) -> ActionEnvelope:
        """Returns the waiting copy of the action if both are equal in every byte: its cached values save work."""
        known = self.get(action.action_id)
        return known.action if known is not None and encode(known.action) == encode(action) else action

    def of_actor(self, actor_id: str) -> list[ActionEnvelope]:
        """Returns the waiting actions of one actor in the order of their nonces."""
        actor = self._actors.get(actor_id)
        return [] if actor is None else [actor.actions[nonce][0] for nonce in actor.nonces]

    def lowest_nonce(self, actor_id: str) -> int | None:
        """Returns the nonce of the first waiting action of an actor, None when none waits."""
        actor = self._actors.get(actor_id)
        return None if actor is None else actor.nonces[0]

    def add(
        self,
        action: ActionEnvelope,
        *,
        source: str = "",
        now_ms: int = 0,
        accepted_at_ms: int = 0,
        following: int = 0,
        passed_on: bool = False,
    ) -> Waiting:
        """Adds a verified action; returns it as it waits, or the copy that waits already, from any source.

        ``following`` is the nonce after the highest one that the actor has used with the key, 0 for none. What another
        node has ``passed_on`` it has counted itself, so that here the actor has room for what several of them take.

        Raises TooLarge when no batch could hold it, NonceContested when another action of the actor waits under its
        nonce, ActorLimit when the actor has too many waiting, and Busy when the mempool is full or the source has
        reached its limit. The last two carry a delay for the retry. An action without a source counts towards no
        source's limit.
        """
        known = self.get(action.action_id)
        if known is not None:
            return known
        size = len(encode(action))
        if size > self.batch_limits.max_bytes:
            says = f"{size} bytes exceed the {self.batch_limits.max_bytes} bytes of a whole batch"
            raise TooLarge(says, field="payload_cbor")
        actor = self._actors.get(action.actor_id) or _Actor()
        if action.nonce in actor.actions:
            raise NonceContested(action.nonce, waiting=actor.actions[action.nonce][0].action_id)
        if len(actor.nonces) >= self.limits.max_per_actor * (GATEWAYS if passed_on else 1):
            says = f"the actor has {len(actor.nonces)} actions waiting, the most it may have"
            raise ActorLimit(
                says,
                field="actor_id",
                value=action.actor_id,
                remedy="wait until some are committed",
                retry_after_ms=RETRY_AFTER_MS,
            )
        if len(self) >= self.limits.max_actions or self.bytes + size > self.limits.max_bytes:
            says = f"{len(self)} actions are waiting, the most there may be"
            raise Busy(says, remedy="try again later", retry_after_ms=RETRY_AFTER_MS)
        held = self._sources.get(source, 0)
        if source and 0 < self.limits.max_per_source <= held:
            says = f"{held} actions from the same place are waiting, the most there may be"
            remedy = "try again when some are committed, or through another node"
            raise Busy(says, remedy=remedy, retry_after_ms=RETRY_AFTER_MS)
        self._actors[action.actor_id] = actor
        actor.following = max(actor.following, following)
        bisect.insort(actor.nonces, action.nonce)
        actor.actions[action.nonce] = (action, size)
        waiting = self._arrivals[action.action_id] = Waiting(action, source, now_ms, accepted_at_ms)
        if source:
            self._sources[source] = held + 1
        self.bytes += size
        return waiting

    def remove(self, action_ids: Iterable[str]) -> None:
        """Removes committed actions, as far as they were waiting."""
        for action_id in action_ids:
            entry = self._arrivals.pop(action_id, None)
            if entry is not None:
                self._forget(entry.action, entry.source)

    def expire(self, now_ms: int) -> list[ActionEnvelope]:
        """Removes and returns the expired actions, in the order of their arrival."""
        if not self.limits.expiry_ms:
            return []
        last = now_ms - self.limits.expiry_ms
        # Arrival order is not age order: actions restored after a restart have waited longer than their position says.
        expired = [entry.action for entry in self._arrivals.values() if entry.since_ms < last]
        self.remove(action.action_id for action in expired)
        return expired

    def is_ready(self, now_ms: int) -> bool:
        """True when an action waits that need not wait for earlier ones."""
        return next(self._ready(now_ms), None) is not None

    def take_batch(self, now_ms: int) -> tuple[ActionEnvelope, ...]:
        """Returns the next actions in order, as many as fit. They stay in the mempool.

        The first action that does not fit ends the batch, so smaller ones cannot overtake a large one for ever. An
        action that exceeds the limit alone is skipped.
        """
        limits = self.batch_limits
        batch: list[ActionEnvelope] = []
        used = 0
        for action, size in self._ready(now_ms):
            if len(batch) >= limits.max_actions or size <= limits.max_bytes < used + size:
                break
            if size > limits.max_bytes:
                continue
            used += size
            batch.append(action)
        return tuple(batch)

    def _ready(self, now_ms: int) -> Iterator[tuple[ActionEnvelope, int]]:
        """Yields the actions that may be executed now, in order, with their sizes.

        A position in the queue belongs to the actor: each time, the actor's lowest waiting nonce is taken. Where that
        waits for earlier ones, those of other actors that came later wait too, but only for ``BEGIN_MS``: one program
        may act for several agents that build on each other, and nobody may hold up a world.
        """
        taken: dict[str, int] = {}
        for entry in self._arrivals.values():
            actor_id = entry.action.actor_id
            actor, index = self._actors[actor_id], taken.get(actor_id, 0)
            if not self._is_early(actor, index, now_ms):
                taken[actor_id] = index + 1
                yield actor.actions[actor.nonces[index]]
            elif now_ms < entry.since_ms + BEGIN_MS:
                return

    def _is_early(self, actor: _Actor, index: int, now_ms: int) -> bool:
        """True when an earlier action of the actor may still be under way, and this one has not waited for it."""
        nonce = actor.nonces[index]
        following = actor.nonces[index - 1] + 1 if index else actor.following
        if not following or nonce <= following:
            return False
        # As many may be under way as may wait.
        wait_ms = GAP_MS if nonce - following < self.limits.max_per_actor else BEGIN_MS
        return now_ms < self._arrivals[actor.actions[nonce][0].action_id].since_ms + wait_ms

    def _forget(self, action: ActionEnvelope, source: str) -> None:
        actor = self._actors[action.actor_id]
        actor.following = max(actor.following, action.nonce + 1)
        _, size = actor.actions.pop(action.nonce)
        del actor.nonces[bisect.bisect_left(actor.nonces, action.nonce)]
        self.bytes -= size
        if not actor.nonces:
            del self._actors[action.actor_id]
        if source:
            self._sources[source] -= 1
            if not self._sources[source]:
                del self._sources[source]


# Batch: the ordered actions of one block, its limits and its id.


@dataclass(frozen=True, kw_only=True)
class BatchLimits:
    """The limits of one block in actions, and in bytes of encoded actions."""

    max_actions: int = 512
    max_bytes: int = 512 * 1024


def batch_id_of(actions: Sequence[ActionEnvelope]) -> str:
    """Returns the id of a batch. It covers the order of the actions and every byte of them, with signatures."""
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
) -> ActionBatch:
    """Returns the unsigned batch of these actions in this order; ``directory`` is the change that it carries."""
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
    )
