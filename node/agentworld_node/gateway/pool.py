"""Verify actions against the ledger, add them to the mempool, and drop them with a reason, whatever their source."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    ActorLimit,
    AgentWorldError,
    Busy,
)
from agentworld_core.messages import ActionEnvelope, Receipt
from agentworld_core.ordering.deferred import DeferredActions
from agentworld_core.ordering.mempool import (
    Mempool,
    PendingAction,
)
from agentworld_core.ordering.origins import (
    Origin,
)
from agentworld_core.world.actions import AGENT_REGISTER, check_actor, check_admission
from agentworld_node.action_verifier import ActionVerifier, Checked
from agentworld_node.gateway.deduplicator import Deduplicator
from agentworld_node.gateway.key_changes import expected_nonce, is_key_error
from agentworld_node.ledger.ledger import Ledger
from agentworld_util.clock import monotonic_ms, unix_ms, world_ms

log = logging.getLogger(__name__)

# The number of dropped actions whose reason is remembered for receipt queries.
MAX_DROP_REASONS = 4096

BlockedActors = dict[str, AgentWorldError]
"""The actors of one request or gossip batch that have hit a rate or mempool limit, each with the error."""


@dataclass(eq=False, kw_only=True)
class ActionPool:
    """Guards the mempool: each action passes ``check_unseen`` and then ``add``."""

    ledger: Ledger
    mempool: Mempool
    deferred: DeferredActions
    verifier: ActionVerifier
    on_dropped: Callable[[Sequence[str]], None]
    """Called with the ids of the actions that have been dropped."""

    def __post_init__(self) -> None:
        self.deduplicator = Deduplicator(ledger=self.ledger, mempool=self.mempool)
        self.drop_reasons: BoundedDict[str, AgentWorldError] = BoundedDict(max_size=MAX_DROP_REASONS)
        self.has_pending = asyncio.Event()
        """Set whenever an action is added or deferred."""
        self.key_change_height = 0
        """The height of the last block that may have changed an agent's key."""

    def lookup(self, action_id: str) -> Receipt | PendingAction | None:
        """Return the receipt of a committed action, the mempool entry of a pending one, or None."""
        return self.ledger.receipt(action_id) or self.mempool.get(action_id)

    def has_room(self, count: int) -> bool:
        """Return whether the mempool would be far from full with ``count`` more actions and all deferred ones.

        Deferred actions are gossiped actions that this node holds unverified, outside the mempool. If room is short,
        they must be moved to the mempool, so that they count toward its limits. Otherwise this node would keep
        accepting actions for which the leader has no room, and later actions of the same agents could overtake them.
        """
        return self.mempool.has_ample_room(len(self.deferred) + count, self.deferred.bytes)

    def admitting(self) -> AbstractContextManager[None]:
        """Mark actions as being on their way into the mempool, so that later actions of their agents wait for them."""
        return self.mempool.gap_clock.stopped(monotonic_ms)

    async def check_unseen(
        self, actions: Sequence[ActionEnvelope], *, skip_time_check: bool = False, exact: bool = False
    ) -> tuple[dict[int, AgentWorldError | None], set[int]]:
        """Verify the actions that are neither in the mempool nor committed.

        Return the error or None for each verified action, and the set of the actions that are still new after the
        verification. Both identify an action by its Python ``id()``, because the claimed action id may be forged.

        ``skip_time_check`` is for restored actions, whose timestamps were checked when they first arrived. ``exact``
        refuses payloads with integers that JavaScript cannot represent exactly.
        """
        height = self.ledger.height
        unseen = self.deduplicator.filter_unseen(actions)
        errors = {
            id(action): error
            for action, error in await self._check(unseen, skip_time_check=skip_time_check, exact=exact)
        }
        if self.ledger.start_height > height + 1:
            # The ledger has jumped to a snapshot during the check. Only the new state can show whether an action was
            # committed before that snapshot, so start over.
            return await self.check_unseen(actions, skip_time_check=skip_time_check, exact=exact)
        if self.key_change_height > height:
            # A key may have been replaced during the check. The block has only dropped the actions in the mempool.
            for action in unseen:
                errors[id(action)] = self.recheck_key(action, errors[id(action)])
        # Filter again: during the check, an action may have been committed, or have arrived by another path.
        return errors, {id(action) for action in self.deduplicator.filter_unseen(unseen, since=height)}

    def recheck_key(self, action: ActionEnvelope, error: AgentWorldError | None) -> AgentWorldError | None:
        """Return the verdict on an action in the current state, given the ``error`` or None from an earlier state."""
        if error is not None and not is_key_error(error):
            return error
        try:
            check_admission(self.deduplicator.actors(), action, register_pending=True)
        except AgentWorldError as refusal:
            return refusal.with_traceback(None)
        return None

    async def _check(self, actions: Sequence[ActionEnvelope], *, skip_time_check: bool, exact: bool) -> Checked:
        """Verify actions against the current state, allowing those of agents whose registration is still pending."""
        if not actions:
            return []
        actors = self.deduplicator.actors()
        # Search the mempool only for unregistered actors. A registered one may have many pending actions.
        registering = {
            actor_id
            for actor_id in {action.actor_id for action in actions}
            if actors.agent(actor_id) is None
            and any(pending.action_kind == AGENT_REGISTER for pending in self.mempool.of_actor(actor_id))
        }
        now_ms = None if skip_time_check else world_ms(self.ledger.chain)
        return await self.verifier.check(actions, actors, registering, now_ms=now_ms, exact=exact)

    def add(
        self,
        action: ActionEnvelope,
        error: AgentWorldError | None,
        *,
        source: str,
        blocked_actors: BlockedActors,
        origin: Origin,
        forwarded: bool = False,
        waited_ms: int = 0,
        accepted_at_ms: int | None = None,
    ) -> PendingAction:
        """Add a verified action to the mempool and return its entry, or raise the error with which it is refused.

        ``error`` is the result of the verification. ``origin`` identifies the action's queue for fair scheduling.
        ``forwarded`` is set for an action from a peer.

        If there is no room for the action, its actor is added to ``blocked_actors``. The actor's later actions in the
        same batch are then refused too, because they would overtake it.

        An action may have arrived earlier, if it was held unverified or saved over a restart. ``waited_ms`` is then how
        long it has been waiting, and ``accepted_at_ms`` is the Unix time at which this node first received it.
        """
        if error is not None:
            raise error
        if action.actor_id in blocked_actors:
            raise blocked_actors[action.actor_id]
        try:
            entry = self.mempool.add(
                action,
                source=source,
                now_ms=monotonic_ms() - waited_ms,
                accepted_at_ms=unix_ms() if accepted_at_ms is None else accepted_at_ms,
                next_nonce=expected_nonce(self.deduplicator.actors(), action),
                forwarded=forwarded,
                client=origin[0],
                sender=origin[1],
            )
        except (Busy, ActorLimit) as refused:
            blocked_actors[action.actor_id] = refused
            raise
        self.drop_reasons.pop(action.action_id, None)
        self.has_pending.set()
        return entry

    def drop_stale(self, actors: Iterable[str]) -> None:
        """Drop the pending actions of these actors whose nonce or key the current state refuses permanently."""
        for actor_id in sorted(actors):
            for action in self.mempool.of_actor(actor_id):
                self.drop_if_stale(action)

    def drop_if_stale(self, action: ActionEnvelope) -> None:
        """Drop an action if the current state refuses its nonce or key permanently."""
        try:
            check_actor(self.deduplicator.actors(), action, register_pending=True)
        except AgentWorldError as error:
            log.info("dropped action %s, which can no longer be committed: %s", action.action_id, error)
            self.drop(action.action_id, error)

    def drop(self, action_id: str, error: AgentWorldError) -> None:
        """Remove an action from the mempool, record the reason for receipt queries, and wake its waiting clients."""
        self.mempool.remove([action_id])
        self.drop_reasons[action_id] = error
        self.on_dropped([action_id])
