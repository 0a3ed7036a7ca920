"""Follow actions from their admission to the mempool until they are committed or dropped, and report their state.

A client sees an action in one of two states. ``pooled`` means that this node has accepted the action, at a time that it
reports by its own clock, and passes it on. ``committed`` means that a quorum has added it to the ledger, and that this
node has the block on disk. Only ``committed`` is a guarantee.

Actions arrive by three paths, all of which end in the ``ActionPool``: from clients (``ClientAdmission``), from peers
(``GossipAdmission``), and from the mempool file after a restart (``restore_actions``).

An action leaves the mempool when it is committed, when it expires, when a committed action invalidates its nonce or
key, or when the validators set it aside because it cannot be executed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import field

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    ActorLimit,
    AgentWorldError,
    Busy,
    Expired,
    NotFound,
)
from agentworld_core.membership.directory import usable_governance
from agentworld_core.messages import ActionEnvelope, BlockBundle, Receipt
from agentworld_core.ordering.deferred import DeferredActions
from agentworld_core.ordering.mempool import (
    Mempool,
    PendingAction,
)
from agentworld_core.peer_scores import PeerScores
from agentworld_core.world.actions import AGENT_REGISTER
from agentworld_core.world.agent_keys import AGENT_REKEY
from agentworld_core.world.modules.governance import PROPOSAL_APPLY
from agentworld_node.action_verifier import ActionVerifier
from agentworld_node.consensus.priority import ExecutionPriority
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.gateway.client_admission import Accepted, ClientAdmission, ClientPolicy, SubmitResult
from agentworld_node.gateway.gossip_admission import GossipAdmission
from agentworld_node.gateway.mempool_file import SavedAction
from agentworld_node.gateway.own_actions import OwnActions
from agentworld_node.gateway.pool import ActionPool, BlockedActors
from agentworld_node.gateway.waiters import CommitWaiters
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

# At this interval, actions expire, and a few own actions that make no progress are gossiped again.
REPEAT_SECONDS = 3.0
# The links are checked at this interval while actions are pending.
LINK_POLL_SECONDS = 0.25
# The maximum number of actions for which clients may be waiting at the same time.
MAX_AWAITED_ACTIONS = 50_000


@dataclass(eq=False, kw_only=True)
class GatewayRole:
    """Connects the admission of actions to the node, and tracks the admitted actions until they are committed.

    With ``only_observes``, the node accepts no actions from clients or peers.
    """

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
    has_players: Callable[[], bool] = lambda: False
    """Returns whether the world has player tokens."""
    on_gossiped: Callable[[Sequence[ActionEnvelope]], None] = lambda _actions: None
    """Called with the unverified actions of each gossip message."""
    policy: ClientPolicy = field(default_factory=ClientPolicy)

    def __post_init__(self) -> None:
        self._waiters = CommitWaiters(MAX_AWAITED_ACTIONS)
        self._own_actions = OwnActions(
            self.ledger.genesis.world_id,
            mempool=self.mempool,
            network=self.network,
            directory=self.ledger.next_directory,
        )
        self._pool = ActionPool(
            ledger=self.ledger,
            mempool=self.mempool,
            deferred=self.deferred,
            verifier=self.verifier,
            on_dropped=self._finish,
        )
        self.gossip = GossipAdmission(
            pool=self._pool,
            network=self.network,
            scores=self.scores,
            metrics=self.metrics,
            validator=self.validator,
            priority=self.priority,
            has_players=self.has_players,
            on_received=self.on_gossiped,
        )
        self.clients = ClientAdmission(
            pool=self._pool,
            own_actions=self._own_actions,
            admit_deferred=self.gossip.admit_deferred,
            metrics=self.metrics,
            validator=self.validator,
            priority=self.priority,
            policy=self.policy,
            stopping=self.stopping,
            only_observes=self.only_observes,
        )
        self.submit, self.submit_soon = self.clients.submit, self.clients.submit_soon
        self._update_governance_keys()
        if not self.only_observes:
            self.gossip.subscribe()

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start the tasks that admit and rebroadcast actions.

        Do nothing on a node that only observes the world, because it accepts no actions.
        """
        if self.only_observes:
            return
        self.clients.start(tasks)
        self.gossip.start(tasks)
        tasks.create_task(self._repeat_forever(), name="repeat-actions")
        tasks.create_task(self._watch_links_forever(), name="watch-links")

    async def wait_committed(self, results: Sequence[SubmitResult], *, seconds: float) -> list[SubmitResult]:
        """Wait until all pending actions among ``results`` are committed or dropped, and return the updated results.

        After ``seconds``, or immediately if too many clients are waiting, return the results as they are at that time.
        """
        # Some actions may have been committed or dropped since their submission.
        pending_ids = [action_id for action_id in map(_pending_id, results) if action_id and action_id in self.mempool]
        await self._waiters.wait(pending_ids, seconds=seconds)
        return [self.refresh_result(result) for result in results]

    def watch(self, result: SubmitResult, callback: Callable[[], None]) -> bool:
        """Call ``callback`` once, when a pending action is committed or dropped, or when the node stops.

        Return False, and never call it, if the action is not pending or if too many clients are waiting. The callback
        may run in the middle of a commit. It must therefore only schedule the work that calls ``refresh_result``.
        """
        action_id = _pending_id(result)
        return action_id is not None and action_id in self.mempool and self._waiters.watch(action_id, callback)

    def unwatch(self, result: SubmitResult, callback: Callable[[], None]) -> None:
        """Undo ``watch``, unless the callback has been called."""
        if (action_id := _pending_id(result)) is not None:
            self._waiters.unwatch(action_id, callback)

    def release_waiters(self) -> None:
        """End all current and future waits for a commit immediately, because the node is shutting down."""
        self._waiters.close()

    async def receipt(self, action_id: str) -> Receipt | PendingAction:
        """Return the receipt of a committed action, or the mempool entry of a pending one.

        If the action was recently dropped from the mempool, raise the error for which it was dropped. Raise NotFound if
        this node does not know the action.
        """
        if self.deferred.get(action_id) is not None:
            await self.gossip.admit_deferred()
        receipt = self._pool.lookup(action_id)
        if receipt is None:
            raise self._pool.drop_reasons.get(action_id) or NotFound(
                "action not found on this node",
                field="action_id",
                value=action_id,
                remedy=(
                    "it may be pending on another node. It is safe to submit it again, because an action is executed "
                    "at most once"
                ),
            )
        return receipt

    def refresh_result(self, result: SubmitResult) -> SubmitResult:
        """Return the current result for an action, which may have been committed or dropped since its submission."""
        if isinstance(result, AgentWorldError) or isinstance(result.receipt, Receipt):
            return result
        action_id = result.receipt.action.action_id
        receipt = self._pool.lookup(action_id)
        if receipt:
            return Accepted(receipt, result.duplicate)
        return self._pool.drop_reasons.get(action_id) or result

    async def restore_actions(self, saved_actions: Sequence[SavedAction]) -> list[SavedAction]:
        """Verify actions that were saved before a restart, and add them to the mempool again.

        Return the actions for which there is no room yet, so that the caller can retry them. Invalid actions are
        dropped.
        """
        errors, still_new = await self._pool.check_unseen(
            [saved.action for saved in saved_actions], skip_time_check=True
        )
        to_retry: list[SavedAction] = []
        blocked_actors: BlockedActors = {}
        for saved in saved_actions:
            action_id = saved.action.action_id
            if id(saved.action) not in still_new or action_id in self.mempool:
                continue
            try:
                entry = self._pool.add(
                    saved.action,
                    errors[id(saved.action)],
                    source=saved.source,
                    blocked_actors=blocked_actors,
                    origin=(saved.client, saved.sender),
                    forwarded=not saved.own,
                    waited_ms=saved.waited_ms,
                    accepted_at_ms=saved.accepted_at_ms,
                )
                if saved.own:
                    self._own_actions.restore(entry)
            except Busy, ActorLimit:
                to_retry.append(saved)
            except AgentWorldError as error:
                log.info(
                    "dropped action %s, which was pending before the restart and can no longer be committed: %s",
                    action_id,
                    error,
                )
                # If the ledger started from a snapshot, the action may have been committed before it. Only other nodes
                # have that receipt, so this node must not report the action as refused.
                if self.ledger.start_height == 1:
                    self._pool.drop(action_id, error)
        self.validator.work_changed()
        return to_retry

    def is_own(self, action_id: str) -> bool:
        """Return whether a client of this node has submitted a pending action."""
        return action_id in self._own_actions

    def pending_actions(self) -> list[SavedAction]:
        """Return the mempool's actions in arrival order, in the form in which they are saved over a restart."""
        now_ms = monotonic_ms()
        return [
            SavedAction(
                action=entry.action,
                source=entry.source,
                waited_ms=max(0, now_ms - entry.since_ms),
                own=entry.action.action_id in self._own_actions,
                accepted_at_ms=entry.accepted_at_ms,
                client=entry.client,
                sender=entry.sender,
            )
            for entry in self.mempool
        ]

    async def _repeat_forever(self) -> None:
        while True:
            await sleep_aligned(REPEAT_SECONDS)
            self._drop_expired()
            await self._own_actions.repeat()

    async def _watch_links_forever(self) -> None:
        while True:
            await self._pool.has_pending.wait()
            self.gossip.measure_transit()
            self._own_actions.check_links()
            await sleep_aligned(LINK_POLL_SECONDS)
            if not self.mempool and not self.deferred:
                self._pool.has_pending.clear()

    # Removal from the mempool

    def committed(self, bundle: BlockBundle) -> None:
        """Remove a committed block's actions from the mempool, and wake the clients that wait for them.

        Also drop the pending actions whose nonce or key the block has invalidated.
        """
        action_ids = [action.action_id for action in bundle.batch.actions]
        self.clients.committed(bundle)
        self.mempool.remove_block(action_ids)
        self.mempool.transit.committed_at_ms = monotonic_ms()
        self.gossip.committed(action_ids)
        has_applied_proposal = any(map(self._applies_proposal, bundle.batch.actions))
        self._update_governance_keys()
        self.verifier.committed(waiting=len(self.mempool))
        self.metrics.count("agentworld_blocks_committed_total")
        self.metrics.count("agentworld_actions_committed_total", len(action_ids))
        self._finish(action_ids)
        if bundle.block.height != self.ledger.start_height:
            actors = {action.actor_id for action in bundle.batch.actions if self._may_invalidate_pending(action)}
            if has_applied_proposal:  # it may have changed the key of any agent
                actors.update(entry.action.actor_id for entry in self.mempool)
            self._pool.drop_stale(actors)
            if has_applied_proposal or any(action.action_kind == AGENT_REKEY for action in bundle.batch.actions):
                self._pool.key_change_height = bundle.block.height
                self.gossip.admit_early_actions()
            self.gossip.admit_overflow()
            return
        # The ledger has just started from a snapshot at this block. Pending actions may have been committed in earlier
        # blocks, whose receipts only other nodes have. Drop the stale actions, but do not report them as refused.
        self._pool.drop_stale({entry.action.actor_id for entry in self.mempool})
        self._pool.drop_reasons.clear()
        self.gossip.clear()

    def _update_governance_keys(self) -> None:
        """Give mempool priority to the unrevoked governance keys of the next block's membership directory."""
        keys = usable_governance(self.ledger.next_directory(), self.ledger.revocations.key_ids)
        self.mempool.set_governance_keys(frozenset(key.public_key for key in keys))

    def _applies_proposal(self, action: ActionEnvelope) -> bool:
        return action.action_kind == PROPOSAL_APPLY and action.public_key in self.mempool.governance_keys

    def _may_invalidate_pending(self, action: ActionEnvelope) -> bool:
        """Return whether a committed action may have invalidated pending actions of the same actor.

        It may have used up their nonce or, if it is a registration or a key change, bound the actor to another key.
        """
        if action.action_kind in (AGENT_REGISTER, AGENT_REKEY):
            return True
        lowest = self.mempool.lowest_nonce(action.actor_id, action.public_key)
        return lowest is not None and lowest <= action.nonce

    def _drop_expired(self) -> None:
        """Drop the actions that have been pending for too long. This node stops proposing and gossiping them."""
        expired = self.mempool.expire(monotonic_ms())
        for action in expired:
            self._pool.drop(action.action_id, _expired_error(action.action_id, self.mempool.limits.expiry_ms))
        if expired:
            log.warning("dropped %d expired actions from the mempool", len(expired))
            self.metrics.count("agentworld_actions_expired_total", len(expired))
            self.gossip.admit_overflow()
            self.validator.work_changed()

    def set_aside(self, action_id: str, error: AgentWorldError) -> None:
        """Drop an action that the validators have set aside, and report ``error`` to its sender."""
        if self.gossip.set_aside(action_id) or action_id in self.mempool:
            self._pool.drop(action_id, error)
            self.gossip.admit_overflow()
            self.validator.work_changed()

    def _finish(self, action_ids: Sequence[str]) -> None:
        """Stop gossiping actions that were committed or dropped, and wake the clients that wait for them."""
        self._own_actions.remove(action_ids)
        self._waiters.release(action_ids)


def _pending_id(result: SubmitResult) -> str | None:
    """Return the id of an action that was pending when it got this result, and otherwise None."""
    if isinstance(result, Accepted) and isinstance(result.receipt, PendingAction):
        return result.receipt.action.action_id
    return None


def _expired_error(action_id: str, expiry_ms: int) -> Expired:
    return Expired(
        f"the action, or an earlier one of its agent, expired after {expiry_ms / 1000:g} s in this node's mempool",
        field="action_id",
        value=action_id,
        remedy="submit it again, before any later action of the agent. Another node may still commit it, but an action "
        "is executed at most once",
    )
