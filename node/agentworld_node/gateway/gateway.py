"""Admit actions from clients and from gossip to the mempool, and report when they are committed.

A client sees an action in one of two states. ``pooled`` means that this node has accepted the action, at a time that it
reports by its own clock, and passes it on. ``committed`` means that a quorum has added it to the ledger, and that this
node has the block on disk. Only ``committed`` is a guarantee.

Actions arrive by three paths, all of which end in ``_check_unseen`` and ``_add_to_mempool``:

- From clients (``submit``), small requests together (``Intake``). These are the node's *own* actions, which it gossips
  until they are committed or expire (``OwnActions``).
- From peers, through a fair queue (``GossipQueue``). In a busy world, a node that will not propose soon *defers* these
  actions: it holds them unverified, because most of them will be committed before it needs them. If the
  mempool is full, they wait in the ``Overflow``.
- From the mempool file, after a restart (``restore_actions``).

An action leaves the mempool when it is committed, when it expires, when a committed action invalidates its nonce or
key, or when the proposer sets it aside because it cannot be executed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import NamedTuple

from agentworld_client.errors import NO_QUORUM
from agentworld_client.util.clock import monotonic_ms, unix_ms, world_ms
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import decode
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
from agentworld_core.messages import ActionEnvelope, Actions, BlockBundle, Directory, Receipt
from agentworld_core.ordering.deferred import BUSY_ACTIONS, DeferredActions, GossipedAction
from agentworld_core.ordering.mempool import (
    RETRY_AFTER_MS,
    Mempool,
    PendingAction,
    agent_source,
    is_agent_source,
)
from agentworld_core.ordering.origins import (
    AGENT_FLAG,
    BACKLOG_NOTICE,
    MAX_MESSAGE_BYTES,
    UNKNOWN,
    ActionOrigins,
    Origin,
    PeerOrigins,
)
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_core.peer_scores import PeerScores
from agentworld_core.world.actions import AGENT_REGISTER, check_actor, check_admission, envelope_id
from agentworld_core.world.agent_keys import AGENT_REKEY
from agentworld_core.world.modules.governance import PROPOSAL_APPLY
from agentworld_node.action_verifier import ActionVerifier, Checked
from agentworld_node.consensus.priority import ExecutionPriority
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.gateway.deduplicator import Deduplicator
from agentworld_node.gateway.gossip_queue import GossipQueue
from agentworld_node.gateway.intake import Intake, Request
from agentworld_node.gateway.key_changes import EarlyActions, awaited_key_error, expected_nonce, is_key_error
from agentworld_node.gateway.mempool_file import SavedAction
from agentworld_node.gateway.overflow import Overflow
from agentworld_node.gateway.own_actions import OwnActions
from agentworld_node.gateway.waiters import CommitWaiters
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.util.aio import SMALL_BYTES, offload, sleep_aligned

log = logging.getLogger(__name__)

# At this interval, actions expire, and a few own actions that make no progress are gossiped again.
REPEAT_SECONDS = 3.0
# The links are checked at this interval while actions are pending.
LINK_POLL_SECONDS = 0.25
MAX_GOSSIPING_PEERS = 256
MAX_SHARING_ACTIONS = 16
"""A request with more actions does not share a round of the intake, because it would delay other clients."""
# The number of dropped actions whose reason is remembered for receipt queries.
MAX_DROP_REASONS = 4096
LATE_COPY_MS = 2000
"""After the proposer has failed to execute an action, gossiped copies of it are ignored for this long.

This is shorter than the rebroadcast interval (``REPEAT_SECONDS``), so an action that its sender submits again is
accepted when it is next gossiped.
"""
# The maximum number of actions for which clients may be waiting at the same time.
MAX_AWAITED_ACTIONS = 50_000
MESSAGE_LIMIT = 1024 * 1024
DEFERRED_CHUNK = 256
"""A backlog of unverified gossiped actions is verified in chunks of about this size, to keep the loop responsive."""
DEFERRED_POLL_SECONDS = 0.25

PUBLIC_KEY_BYTES = 32

_BANNABLE_ERRORS = (MalformedEncoding, TooLarge, HashMismatch, InvalidSignature, WrongWorld)
"""Errors that do not depend on the world's state. No honest node relays an action that causes one of them."""


@dataclass(frozen=True)
class Accepted:
    """The result for an accepted action: its receipt if it is committed, or else its mempool entry.

    ``duplicate`` is True if the node already had the action.
    """

    receipt: Receipt | PendingAction
    duplicate: bool = False


SubmitResult = Accepted | AgentWorldError
"""The result for one submitted action: ``Accepted``, or the error with which it was refused or dropped."""

PEER_SOURCE_PREFIX = "peer "
"""The prefix of a mempool entry's ``source`` if the action was gossiped by another node."""

BlockedActors = dict[str, AgentWorldError]
"""The actors of one request or gossip batch that have hit a rate or mempool limit, each with the error."""


class _Verdicts(NamedTuple):
    """The result of ``_check_unseen``, and the error with which the node refuses all new actions, if it does."""

    errors: dict[int, AgentWorldError | None]
    still_new: set[int]
    refusal: AgentWorldError | None


@dataclass(eq=False, kw_only=True)
class GatewayRole:
    """Verifies actions from clients and gossip, adds them to the mempool, and tracks them until they are committed.

    With ``only_observes``, the node accepts no actions from either source. ``actions_per_agent`` returns the rate limit
    in actions per second, or 0 for no limit.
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
    actions_per_agent: Callable[[], int] = lambda: 0
    has_players: Callable[[], bool] = lambda: False
    """Returns whether the world has player tokens."""
    check_timestamp: Callable[[int], AgentWorldError | None] = lambda _timestamp_ms: None
    """Returns the error for a timestamp that this node's clock allows but the validators' clocks do not, or None."""
    steady_leader: Callable[[], str | None] = lambda: None
    """Returns the peer id of the validator that is expected to propose the next block soon, or None."""
    has_outage: Callable[[], bool] = lambda: False
    """Returns whether this node cannot deliver actions, because it has no quorum."""
    may_lack_rules: Callable[[], bool] = lambda: False
    """Returns whether the validators may have activated rules that this node does not have yet."""

    def __post_init__(self) -> None:
        self._topic = topic(self.ledger.genesis.world_id, "action")
        self._deduplicator = Deduplicator(ledger=self.ledger, mempool=self.mempool)
        self._own_actions = OwnActions(
            self.ledger.genesis.world_id, mempool=self.mempool, network=self.network, directory=self._directory
        )
        self._intake: Intake[SubmitResult] = Intake(
            self._submit_together, wait_until_free=self._wait_until_free, while_busy=self._admitting
        )
        self._drop_reasons: BoundedDict[str, AgentWorldError] = BoundedDict(max_size=MAX_DROP_REASONS)
        self._set_aside_until_ms: dict[str, int] = {}
        self._waiters = CommitWaiters(MAX_AWAITED_ACTIONS)
        self._gossip_queue = GossipQueue()
        self._early_actions = EarlyActions()
        self._overflow = Overflow()
        self._has_pending = asyncio.Event()
        self._gossiping_peers: BoundedDict[str, None] = BoundedDict(max_size=MAX_GOSSIPING_PEERS)
        self._key_change_height = 0  # of the last block that may have changed an agent's key
        self._last_block_actions = 0
        self._last_message_number = 0
        self._has_deferred = asyncio.Event()
        self._admitting_deferred = asyncio.Lock()
        self._submit_order = asyncio.Lock()
        self._rate_limiter: RateLimiter | None = None
        self._origins_topic = topic(self.ledger.genesis.world_id, "action.origins")
        self._peer_origins = PeerOrigins()
        self._update_governance_keys()

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Subscribe to action gossip, and start the tasks that admit and rebroadcast actions.

        Do nothing on a node that only observes the world, because it accepts no actions.
        """
        if self.only_observes:
            return
        self.network.subscribe(self._topic, self._on_gossip)
        self.network.subscribe(self._origins_topic, self._on_origins)
        tasks.create_task(self._intake.run(on_abandoned=self._refuse_request), name="actions-from-clients")
        tasks.create_task(self._own_actions.run(), name="gossip-actions")
        tasks.create_task(self._process_gossip_forever(), name="actions-from-gossip")
        tasks.create_task(self._admit_deferred_forever(), name="deferred-actions")
        tasks.create_task(self._repeat_forever(), name="repeat-actions")
        tasks.create_task(self._watch_links_forever(), name="watch-links")

    async def submit(
        self,
        actions: Sequence[ActionEnvelope],
        *,
        source: str = "",
        precheck: Callable[[], AgentWorldError | None] | None = None,
        will_wait: bool = False,
    ) -> list[SubmitResult]:
        """Verify a client's actions, add the valid ones to the mempool, and gossip them. Return one result per action.

        A result is ``Accepted`` or the error with which the action was refused. A duplicate gets the receipt or mempool
        entry of the original.

        ``source`` names the client, for example by its address. The number of pending actions per source is limited.
        ``precheck`` and ``will_wait`` are described in ``submit_soon``.

        The mempool schedules actions round-robin among senders, and all actions of one call count as one sender. They
        therefore keep their order, and a client cannot gain turns by signing with many keys.
        """
        future: asyncio.Future[list[SubmitResult]] = asyncio.get_running_loop().create_future()
        request = Request(actions, source, partial(_resolve, future), precheck, will_wait)
        if self._intake.is_running and _is_small(actions):
            self._intake.put(request)
        else:
            if self._intake.has_requests_of(source):
                await self.submit((), source=source)  # queue behind them, because these actions may depend on theirs
            else:
                await self._wait_until_free()
            await self._submit_together([request])
        return await future

    def submit_soon(
        self,
        actions: Sequence[ActionEnvelope],
        *,
        source: str,
        on_result: Callable[[list[SubmitResult] | Exception], None],
        precheck: Callable[[], AgentWorldError | None] | None = None,
        will_wait: bool = False,
    ) -> None:
        """Submit a few actions like ``submit``, but without a task or a future. The calls of a source keep their order.

        ``precheck`` runs right before the actions enter the mempool, and may return an error that refuses the new ones.
        ``on_result`` gets the results, or an unexpected exception, before the next request enters the mempool. Set
        ``will_wait`` if the client gets its answer only after the commit.
        """
        request = Request(actions, source, on_result, precheck, will_wait)
        if self._intake.is_running:
            self._intake.put(request)
        else:
            self._refuse_request(request)

    def _admitting(self) -> AbstractContextManager[None]:
        """Mark actions as being on their way into the mempool, so that later actions of their agents wait for them."""
        return self.mempool.gap_clock.stopped(monotonic_ms)

    async def _wait_until_free(self) -> None:
        with self._admitting():
            await self.priority.wait_for_starved_executions()

    def _refuse_request(self, request: Request[SubmitResult]) -> None:
        """Answer a request that cannot be verified, because this node is an observer, is starting or is stopping."""
        error = self._admission_error() or _not_running_error("the node is not running")
        request.on_result([self._duplicate(action) or error for action in request.actions])

    async def _submit_together(self, requests: Sequence[Request[SubmitResult]]) -> None:
        """Verify the actions of several requests in one step, then admit and answer each request on its own."""
        try:
            with self._admitting():
                verdicts = await self._verify_submitted([action for request in requests for action in request.actions])
        except asyncio.CancelledError:
            for request in requests:
                self._refuse_request(request)
            raise
        except Exception as error:  # noqa: BLE001 - it is reported to the request that has caused it
            if len(requests) == 1:
                requests[0].on_result(error)
            else:
                await self._submit_separately(requests)
            return
        added: list[PendingAction] = []
        for request in requests:
            try:
                results = self._admit_request(request, verdicts, added)
            except Exception as error:  # noqa: BLE001 - the other requests of the round are not affected
                request.on_result(error)
            else:
                request.on_result(results)
        if added:
            self.validator.work_changed()
            await self._own_actions.add(added, leader_id=self._sole_recipient(requests, added))

    def _sole_recipient(self, requests: Sequence[Request[SubmitResult]], added: Sequence[PendingAction]) -> str | None:
        """Return the leader's peer id if no other node needs these actions before they are in a block, or else None.

        A client that does not wait for the commit may ask another node about its action. Other nodes also check later
        actions against a pending registration or key change. In a busy world, they execute blocks in advance.
        """
        if self._last_block_actions >= BUSY_ACTIONS or not all(request.will_wait for request in requests):
            return None
        if any(entry.action.action_kind in (AGENT_REGISTER, AGENT_REKEY) for entry in added):
            return None
        return self.steady_leader()

    async def _submit_separately(self, requests: Sequence[Request[SubmitResult]]) -> None:
        remaining = deque(requests)
        try:
            while remaining:
                await self._submit_together([remaining.popleft()])
        finally:
            for request in remaining:
                self._refuse_request(request)

    async def _verify_submitted(self, actions: Sequence[ActionEnvelope]) -> _Verdicts:
        async with self._submit_order:  # keeps an agent's later request from overtaking one that is waiting here
            if self.deferred and (not self._has_room(len(actions)) or any(map(self._depends_on_deferred, actions))):
                await self.admit_deferred()
        refusal = self._admission_error()
        errors, still_new = await self._check_unseen(actions if refusal is None else (), exact=True)
        return _Verdicts(errors, still_new, refusal)

    def _admit_request(
        self, request: Request[SubmitResult], verdicts: _Verdicts, added: list[PendingAction]
    ) -> list[SubmitResult]:
        """Add the valid actions of one request to the mempool and to ``added``, and return a result for each action."""
        errors, still_new, refusal = verdicts
        source = request.source
        if source and not is_agent_source(source):
            source = f"client {source}"
        objection = None if request.precheck is None else request.precheck()
        results: list[SubmitResult] = []
        origin = UNKNOWN
        blocked_actors: BlockedActors = {}
        for action in request.actions:
            is_new = id(action) in still_new and action.action_id not in self.mempool
            if not is_new and (duplicate := self._duplicate(action)) is not None:
                results.append(duplicate)
                continue
            try:
                # An action without a verdict has skipped verification as a duplicate, but its original is gone now.
                error = errors[id(action)] if id(action) in errors else refusal or _original_dropped_error()
                if is_key_error(error):
                    error = awaited_key_error(action, self.mempool.of_actor(action.actor_id)) or error
                error = self._temporary_error(action, error, blocked_actors)
                error = objection or error or self.check_timestamp(action.timestamp_ms)
                if error is None and (busy := self._own_actions.refusal(action, source)) is not None:
                    blocked_actors.setdefault(action.actor_id, busy)
                if error is None and source and action.actor_id not in blocked_actors:
                    self._charge_rate_limit(action, blocked_actors)
                entry = self._add_to_mempool(action, error, source=source, blocked_actors=blocked_actors, origin=origin)
                results.append(Accepted(entry))
            except AgentWorldError as refused:
                self.metrics.count("agentworld_actions_refused_total", code=refused.code)
                # Drop the traceback, which would refer to this list and form a reference cycle.
                results.append(refused.with_traceback(None))
                continue
            origin = (0, entry.sender)
            added.append(entry)
        return results

    def _temporary_error(
        self, action: ActionEnvelope, error: AgentWorldError | None, blocked_actors: BlockedActors
    ) -> AgentWorldError | None:
        """Return the error with which a client should retry an action at this node, or else ``error`` unchanged."""
        if error is None:
            return None
        if error.reason == NO_QUORUM and self.mempool.lowest_nonce(action.actor_id, action.public_key) is not None:
            # At another gateway, the action could overtake the earlier one, which only this node may have.
            return NotAvailable(error.message, remedy=error.remedy, retry_after_ms=RETRY_AFTER_MS)
        if isinstance(error, Unsupported) and error.field == "payload_cbor" and self.may_lack_rules():
            message = f"this node is loading new rules, and has none for actions of kind {action.action_kind} yet"
            busy = Busy(message, remedy="submit it again", retry_after_ms=RETRY_AFTER_MS)
            return blocked_actors.setdefault(action.actor_id, busy)
        return error

    def _duplicate(self, action: ActionEnvelope) -> Accepted | None:
        original = self._lookup(action.action_id)
        return None if original is None else Accepted(original, duplicate=True)

    def _has_room(self, count: int) -> bool:
        """Return whether the mempool would be far from full with ``count`` more actions and all deferred ones.

        Deferred actions are gossiped actions that this node holds unverified, outside the mempool. If room is short,
        they must be moved to the mempool, so that they count toward its limits. Otherwise this node would keep
        accepting actions for which the sequencer has no room, and later actions of the same agents could overtake them.
        """
        return self.mempool.has_ample_room(len(self.deferred) + count, self.deferred.bytes)

    def _depends_on_deferred(self, action: ActionEnvelope) -> bool:
        """Return whether checking this action requires verifying the backlog of gossiped (deferred) actions first.

        That is the case if one of them has the same nonce, or if the action's agent or key is unknown, because its
        registration or its key change may be among them.
        """
        if self.deferred.has_nonce_of(action):
            return True
        agent = self._deduplicator.actors().agent(action.actor_id)
        return action.action_kind != AGENT_REGISTER and (agent is None or agent.public_key != action.public_key)

    def _charge_rate_limit(self, action: ActionEnvelope, blocked_actors: BlockedActors) -> None:
        """Charge a verified action to its agent's rate limit.

        If it is exceeded, add the agent to ``blocked_actors``.
        """
        if not (rate := self.actions_per_agent()):
            return
        if self._rate_limiter is None or self._rate_limiter.limit.per_second != rate:
            self._rate_limiter = RateLimiter(RateLimit(per_second=rate, burst=rate))
        # Anyone can sign for an unregistered id, so the limit is per key. Otherwise an attacker could use up the
        # allowance of another agent.
        rate_key, now_ms = f"{action.actor_id} {action.public_key.hex()}", monotonic_ms()
        if not self._rate_limiter.take(rate_key, now_ms=now_ms):
            wait_ms = max(1, self._rate_limiter.wait_ms(rate_key, now_ms=now_ms))
            message = f"rate limit exceeded: {action.actor_id} may submit {rate} actions per second"
            remedy = f"retry after {wait_ms} ms"
            blocked_actors[action.actor_id] = RateLimited(message, remedy=remedy, retry_after_ms=wait_ms)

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

    async def restore_actions(self, saved_actions: Sequence[SavedAction]) -> list[SavedAction]:
        """Verify actions that were saved before a restart, and add them to the mempool again.

        Return the actions for which there is no room yet, so that the caller can retry them. Invalid actions are
        dropped.
        """
        errors, still_new = await self._check_unseen([saved.action for saved in saved_actions], skip_time_check=True)
        to_retry: list[SavedAction] = []
        blocked_actors: BlockedActors = {}
        for saved in saved_actions:
            action_id = saved.action.action_id
            if id(saved.action) not in still_new or action_id in self.mempool:
                continue
            try:
                entry = self._add_to_mempool(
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
            except (Busy, ActorLimit):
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
                    self._drop(action_id, error)
        self.validator.work_changed()
        return to_retry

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

    async def receipt(self, action_id: str) -> Receipt | PendingAction:
        """Return the receipt of a committed action, or the mempool entry of a pending one.

        If the action was recently dropped from the mempool, raise the error for which it was dropped. Raise NotFound if
        this node does not know the action.
        """
        if self.deferred.get(action_id) is not None:
            await self.admit_deferred()
        receipt = self._lookup(action_id)
        if receipt is None:
            raise self._drop_reasons.get(action_id) or NotFound(
                "action not found on this node",
                field="action_id",
                value=action_id,
                remedy=(
                    "it may be pending on another node. It is safe to submit it again, because an action is executed "
                    "at most once"
                ),
            )
        return receipt

    def _lookup(self, action_id: str) -> Receipt | PendingAction | None:
        return self.ledger.receipt(action_id) or self.mempool.get(action_id)

    def _admission_error(self) -> AgentWorldError | None:
        """Return the error with which all new actions are refused now, or None if the node accepts actions."""
        if self.only_observes:
            remedy = "submit the action to a gateway or a validator of the world"
            return Unsupported("this node is an observer and does not accept actions", remedy=remedy)
        if self.stopping.is_set():
            return _not_running_error("the node is stopping")
        if self.has_outage():
            # All gateways use the same text, because the JavaScript client takes a new one for progress.
            return NotAvailable(
                "the world is stalled: this gateway cannot reach a quorum of the validators",
                remedy="submit the action again later; `agentworld status` shows the state of the validators",
                retry_after_ms=RETRY_AFTER_MS,
                reason=NO_QUORUM,
            )
        problem = self.ledger.write_problem  # pass on only the cause: the remedy is for the administrator
        return None if problem is None else Busy(problem.cause, remedy="try another node")

    def refresh_result(self, result: SubmitResult) -> SubmitResult:
        """Return the current result for an action, which may have been committed or dropped since its submission."""
        if isinstance(result, AgentWorldError) or isinstance(result.receipt, Receipt):
            return result
        action_id = result.receipt.action.action_id
        receipt = self._lookup(action_id)
        if receipt:
            return Accepted(receipt, result.duplicate)
        return self._drop_reasons.get(action_id) or result

    # Verification and admission

    async def _check_unseen(
        self, actions: Sequence[ActionEnvelope], *, skip_time_check: bool = False, exact: bool = False
    ) -> tuple[dict[int, AgentWorldError | None], set[int]]:
        """Verify the actions that are neither in the mempool nor committed.

        Return the error or None for each verified action, and the set of the actions that are still new after the
        verification. Both identify an action by its Python ``id()``, because the claimed action id may be forged.

        ``skip_time_check`` is for restored actions, whose timestamps were checked when they first arrived. ``exact``
        refuses payloads with integers that JavaScript cannot represent exactly.
        """
        height = self.ledger.height
        unseen = self._deduplicator.filter_unseen(actions)
        errors = {
            id(action): error
            for action, error in await self._check(unseen, skip_time_check=skip_time_check, exact=exact)
        }
        if self.ledger.start_height > height + 1:
            # The ledger has jumped to a snapshot during the check. Only the new state can show whether an action was
            # committed before that snapshot, so start over.
            return await self._check_unseen(actions, skip_time_check=skip_time_check, exact=exact)
        if self._key_change_height > height:
            # A key may have been replaced during the check. The block has only dropped the actions in the mempool.
            for action in unseen:
                errors[id(action)] = self._recheck_key(action, errors[id(action)])
        # Filter again: during the check, an action may have been committed, or have arrived by another path.
        return errors, {id(action) for action in self._deduplicator.filter_unseen(unseen, since=height)}

    def _recheck_key(self, action: ActionEnvelope, error: AgentWorldError | None) -> AgentWorldError | None:
        """Return the verdict on an action in the current state, given the ``error`` or None from an earlier state."""
        if error is not None and not is_key_error(error):
            return error
        try:
            check_admission(self._deduplicator.actors(), action, register_pending=True)
        except AgentWorldError as refusal:
            return refusal.with_traceback(None)
        return None

    async def _check(self, actions: Sequence[ActionEnvelope], *, skip_time_check: bool, exact: bool) -> Checked:
        """Verify actions against the current state, allowing those of agents whose registration is still pending."""
        if not actions:
            return []
        actors = self._deduplicator.actors()
        # Search the mempool only for unregistered actors. A registered one may have many pending actions.
        registering = {
            actor_id
            for actor_id in {action.actor_id for action in actions}
            if actors.agent(actor_id) is None
            and any(pending.action_kind == AGENT_REGISTER for pending in self.mempool.of_actor(actor_id))
        }
        now_ms = None if skip_time_check else world_ms(self.ledger.chain)
        return await self.verifier.check(actions, actors, registering, now_ms=now_ms, exact=exact)

    def _add_to_mempool(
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
                next_nonce=expected_nonce(self._deduplicator.actors(), action),
                forwarded=forwarded,
                client=origin[0],
                sender=origin[1],
            )
        except (Busy, ActorLimit) as refused:
            blocked_actors[action.actor_id] = refused
            raise
        self._drop_reasons.pop(action.action_id, None)
        self._has_pending.set()
        return entry

    # Gossip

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
            with self._admitting():
                await self.priority.wait_for_starved_executions()
                await self._process_gossip(messages)

    async def _process_gossip(self, messages: Sequence[tuple[str, bytes]]) -> None:
        """Decode a batch of gossip messages, verify their actions, and add the valid ones to the mempool.

        A node that will not propose soon may defer this and hold the actions unverified, because most of them will be
        committed before it needs them.
        """
        entries = await self._decode_gossip(messages)
        if self.validator.is_follower and self._has_room(len(entries)):
            entries = self.deferred.defer(entries, monotonic_ms())
        if self.deferred:
            self._has_deferred.set()
            self._has_pending.set()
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
                with self._admitting():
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
        errors, still_new = await self._check_unseen([entry.action for entry in entries])
        if set_aside := self._recently_set_aside():
            # A copy of the action may have been in flight when the omission notice arrived. If only this node accepted
            # it, the node would wait for a block that never comes. As the next sequencer, it could also commit an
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
                elif were_deferred and self.ledger.first_height == 1 and self.verifier.is_verified(envelope_id(action)):
                    # Another action with the same nonce may have been committed while this one was deferred. Record
                    # that reason for the sender. A node without the full history cannot do so, because the nonce may
                    # have been used by this very action.
                    self._drop_if_stale(action)

    def _add_gossiped(
        self, entry: GossipedAction, error: AgentWorldError | None, blocked_actors: BlockedActors
    ) -> None:
        """Add a peer's action like ``_add_to_mempool``.

        Keep it for later if it is refused for lack of room, or for an unknown key, which may be a new one.
        """
        if is_key_error(error):
            self._early_actions.add(entry)
        if error is None and self._overflow.has_earlier(entry.action):
            error = Busy("an earlier action of the agent waits for room in the mempool")
            self._overflow.add(entry)
        try:
            self._pool_gossiped(entry, error, blocked_actors)
        except (Busy, ActorLimit):
            if error is None:
                self._overflow.add(entry)
            raise

    def _admit_overflow(self) -> None:
        """Move the gossiped actions for which there is room now to the mempool, and discard the stale ones."""

        def admit(entry: GossipedAction) -> bool:
            try:
                if self._deduplicator.filter_unseen([entry.action]):
                    self._pool_gossiped(entry, self._recheck_key(entry.action, None), {})
            except (Busy, ActorLimit):
                return False
            except AgentWorldError as refused:
                self._count_refused(refused)
            return True

        self._overflow.drain(admit)

    def _pool_gossiped(
        self, entry: GossipedAction, error: AgentWorldError | None, blocked_actors: BlockedActors
    ) -> None:
        source, origin = self._place_gossiped(entry.action, entry.peer_id)
        waited_ms = monotonic_ms() - entry.since_ms
        self._add_to_mempool(
            entry.action,
            error,
            source=source,
            blocked_actors=blocked_actors,
            origin=origin,
            forwarded=True,
            waited_ms=waited_ms,
            accepted_at_ms=unix_ms() - waited_ms,
        )

    def _admit_early_actions(self) -> None:
        """Add the gossiped actions to the mempool whose keys have become valid since this node refused them."""
        entries = self._early_actions.take(monotonic_ms())
        unseen = {id(action) for action in self._deduplicator.filter_unseen([entry.action for entry in entries])}
        blocked_actors: BlockedActors = {}
        for entry in entries:
            if id(entry.action) in unseen:
                with suppress(AgentWorldError):  # the refusal was counted when the action arrived
                    self._add_gossiped(entry, self._recheck_key(entry.action, None), blocked_actors)

    def _place_gossiped(self, action: ActionEnvelope, peer_id: str) -> tuple[str, Origin]:
        """Return the source and the origin under which the mempool schedules a peer's action."""
        client, sender = self._peer_origins.get(peer_id, action.public_key)
        if client & AGENT_FLAG and self.has_players():
            return agent_source(action.actor_id), (0, sender)
        return f"{PEER_SOURCE_PREFIX}{peer_id}", (client, sender)

    def _count_refused(self, error: AgentWorldError) -> None:
        self.metrics.count("agentworld_messages_refused_total", topic="action", code=error.code)

    async def _repeat_forever(self) -> None:
        while True:
            await sleep_aligned(REPEAT_SECONDS)
            self._drop_expired()
            await self._own_actions.repeat()

    async def _watch_links_forever(self) -> None:
        while True:
            await self._has_pending.wait()
            self._measure_transit()
            self._own_actions.check_links()
            await sleep_aligned(LINK_POLL_SECONDS)
            if not self.mempool and not self.deferred:
                self._has_pending.clear()

    def _measure_transit(self) -> None:
        """Tell the mempool how long a missing nonce may take to arrive from a validator or another gateway."""
        validators = {member.peer_id for member in self._directory().members}
        self.mempool.transit.note_links(
            (link.round_trip_ms or 0, link.is_receiving)
            for peer_id, link in self.network.links().items()
            if peer_id in validators or peer_id in self._gossiping_peers
        )
        if self._overflow:
            self.mempool.transit.note_backlog(monotonic_ms())

    def _directory(self) -> Directory:
        return self.ledger.directory_at(self.ledger.chain.next_height)

    # Removal from the mempool

    def committed(self, bundle: BlockBundle) -> None:
        """Remove a committed block's actions from the mempool, and wake the clients that wait for them.

        Also drop the pending actions whose nonce or key the block has invalidated.
        """
        action_ids = [action.action_id for action in bundle.batch.actions]
        self._last_block_actions = len(action_ids)
        self.mempool.remove_block(action_ids)
        self.mempool.transit.committed_at_ms = monotonic_ms()
        self._overflow.remove(action_ids)
        if skipped := self.deferred.note_block(action_ids, monotonic_ms()):
            self.metrics.count("agentworld_actions_deferred_total", skipped, outcome="committed")
        has_applied_proposal = any(map(self._applies_proposal, bundle.batch.actions))
        self._update_governance_keys()
        self.verifier.committed(waiting=len(self.mempool))
        self.metrics.count("agentworld_blocks_committed_total")
        self.metrics.count("agentworld_actions_committed_total", len(action_ids))
        self._own_actions.remove(action_ids)
        self._waiters.release(action_ids)
        if bundle.block.height != self.ledger.start_height:
            actors = {action.actor_id for action in bundle.batch.actions if self._may_invalidate_pending(action)}
            if has_applied_proposal:  # it may have changed the key of any agent
                actors.update(entry.action.actor_id for entry in self.mempool)
            self._drop_stale(actors)
            if has_applied_proposal or any(action.action_kind == AGENT_REKEY for action in bundle.batch.actions):
                self._key_change_height = bundle.block.height
                self._admit_early_actions()
            self._admit_overflow()
            return
        # The ledger has just started from a snapshot at this block. Pending actions may have been committed in earlier
        # blocks, whose receipts only other nodes have. Drop the stale actions, but do not report them as refused.
        self._drop_stale({entry.action.actor_id for entry in self.mempool})
        self._drop_reasons.clear()
        self.deferred.clear()  # their gateways gossip them again if they are still pending
        self._overflow = Overflow()

    def _update_governance_keys(self) -> None:
        """Give mempool priority to the unrevoked governance keys of the next block's membership directory."""
        keys = usable_governance(self._directory(), self.ledger.revocations.key_ids)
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

    def _drop_stale(self, actors: Iterable[str]) -> None:
        """Drop the pending actions of these actors whose nonce or key the current state refuses permanently."""
        for actor_id in sorted(actors):
            for action in self.mempool.of_actor(actor_id):
                self._drop_if_stale(action)

    def _drop_if_stale(self, action: ActionEnvelope) -> None:
        try:
            check_actor(self._deduplicator.actors(), action, register_pending=True)
        except AgentWorldError as error:
            log.info("dropped action %s, which can no longer be committed: %s", action.action_id, error)
            self._drop(action.action_id, error)

    def _drop_expired(self) -> None:
        """Drop the actions that have been pending for too long. This node stops proposing and gossiping them."""
        expired = self.mempool.expire(monotonic_ms())
        for action in expired:
            self._drop(action.action_id, _expired_error(action.action_id, self.mempool.limits.expiry_ms))
        if expired:
            log.warning("dropped %d expired actions from the mempool", len(expired))
            self.metrics.count("agentworld_actions_expired_total", len(expired))
            self._admit_overflow()
            self.validator.work_changed()

    def set_aside(self, action_id: str, error: AgentWorldError) -> None:
        """Drop an action that the proposer could not execute, and report ``error`` to its sender."""
        self._recently_set_aside()[action_id] = monotonic_ms() + LATE_COPY_MS
        self._overflow.remove([action_id])
        if self.deferred.remove([action_id]) or action_id in self.mempool:
            self._drop(action_id, error)
            self._admit_overflow()
            self.validator.work_changed()

    def _recently_set_aside(self) -> dict[str, int]:
        """Return the ids of the actions that a proposer has just failed to execute, whose gossip must be ignored.

        Each id maps to the monotonic time in ms until which that applies. Expired entries are deleted first. The result
        is the live dictionary, not a copy.
        """
        if self._set_aside_until_ms:
            now_ms = monotonic_ms()
            self._set_aside_until_ms = {key: until for key, until in self._set_aside_until_ms.items() if until > now_ms}
        return self._set_aside_until_ms

    def _drop(self, action_id: str, error: AgentWorldError) -> None:
        """Remove an action from the mempool, record the reason for receipt queries, and wake its waiting clients."""
        self.mempool.remove([action_id])
        self._own_actions.remove([action_id])
        self._drop_reasons[action_id] = error
        self._waiters.release([action_id])


def _is_small(actions: Sequence[ActionEnvelope]) -> bool:
    return len(actions) <= MAX_SHARING_ACTIONS and sum(len(action.payload_cbor) for action in actions) <= SMALL_BYTES


def _resolve(future: asyncio.Future[list[SubmitResult]], outcome: list[SubmitResult] | Exception) -> None:
    if future.done():  # the caller was canceled
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


def _pending_id(result: SubmitResult) -> str | None:
    """Return the id of an action that was pending when it got this result, and otherwise None."""
    if isinstance(result, Accepted) and isinstance(result.receipt, PendingAction):
        return result.receipt.action.action_id
    return None


def _not_running_error(cause: str) -> NotAvailable:
    """Return a retryable error, because the same address may lead to other nodes, or to this one after its restart."""
    return NotAvailable(cause, remedy="try another node", retry_after_ms=RETRY_AFTER_MS)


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


def _original_dropped_error() -> Busy:
    """Return the retryable error for a resubmitted action whose first copy was dropped from the mempool meanwhile.

    The action was not verified, because it looked like a duplicate. It therefore cannot take the first copy's place.
    """
    return Busy(
        "an earlier copy of the action has just been dropped from the mempool",
        field="action_id",
        remedy="submit it again",
    )


def _expired_error(action_id: str, expiry_ms: int) -> Expired:
    return Expired(
        f"the action expired after more than {expiry_ms / 1000:g} s in this node's mempool",
        field="action_id",
        value=action_id,
        remedy="submit it again. Another node may still have it, but an action is executed at most once",
    )
