"""Admit the actions that clients submit to this node, and answer each with a result.

Small requests are verified together, in the rounds of the ``Intake``. A large one is verified directly. The accepted
actions are the node's *own* actions, which it gossips until they are committed or expire (``OwnActions``).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from agentworld_client.errors import NO_QUORUM
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    AgentWorldError,
    Busy,
    NotAvailable,
    RateLimited,
    Unsupported,
)
from agentworld_core.ledger.omissions import SuccessorSetAside
from agentworld_core.messages import ActionEnvelope, BlockBundle, Receipt
from agentworld_core.ordering.deferred import BUSY_ACTIONS
from agentworld_core.ordering.mempool import (
    RETRY_AFTER_MS,
    PendingAction,
    is_agent_source,
)
from agentworld_core.ordering.origins import (
    UNKNOWN,
)
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_core.world.actions import AGENT_REGISTER
from agentworld_core.world.agent_keys import AGENT_REKEY
from agentworld_node.consensus.priority import ExecutionPriority
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.gateway.intake import Intake, Request
from agentworld_node.gateway.key_changes import awaited_key_error, is_key_error
from agentworld_node.gateway.own_actions import OwnActions
from agentworld_node.gateway.pool import ActionPool, BlockedActors
from agentworld_node.metrics import Metrics
from agentworld_node.util.aio import SMALL_BYTES, complete_future
from agentworld_util.clock import monotonic_ms

MAX_SHARING_ACTIONS = 16
"""A request with more actions does not share a round of the intake, because it would delay other clients."""


@dataclass(frozen=True, slots=True)
class Accepted:
    """The result for an accepted action: its receipt if it is committed, or else its mempool entry.

    ``duplicate`` is True if the node already had the action.
    """

    receipt: Receipt | PendingAction
    duplicate: bool = False


SubmitResult = Accepted | AgentWorldError
"""The result for one submitted action: ``Accepted``, or the error with which it was refused or dropped."""


class _Verdicts(NamedTuple):
    """The result of ``check_unseen``, and the error with which the node refuses all new actions, if it does."""

    errors: dict[int, AgentWorldError | None]
    still_new: set[int]
    refusal: AgentWorldError | None


@dataclass(eq=False, kw_only=True)
class ClientPolicy:
    """The node's settings and observations that decide whether a client's action is accepted, and where it is sent."""

    actions_per_agent: Callable[[], int] = lambda: 0
    """Returns the rate limit in actions per second, or 0 for no limit."""
    check_timestamp: Callable[[int], AgentWorldError | None] = lambda _timestamp_ms: None
    """Returns the error for a timestamp that this node's clock allows but the validators' clocks do not, or None."""
    check_set_aside: Callable[[str], AgentWorldError | None] = lambda _action_id: None
    """Returns the error for an action that the validators have just set aside, or None."""
    steady_leader: Callable[[], str | None] = lambda: None
    """Returns the peer id of the validator that is expected to propose the next block soon, or None."""
    has_outage: Callable[[], bool] = lambda: False
    """Returns whether this node cannot deliver actions, because it has no quorum."""
    may_lack_rules: Callable[[], bool] = lambda: False
    """Returns whether the validators may have activated rules that this node does not have yet."""


@dataclass(eq=False, kw_only=True)
class ClientAdmission:
    """Verifies the actions of clients, applies their limits, and passes the accepted ones to ``own_actions``."""

    pool: ActionPool
    own_actions: OwnActions
    admit_deferred: Callable[[], Awaitable[None]]
    metrics: Metrics
    validator: ValidatorRole
    priority: ExecutionPriority
    policy: ClientPolicy
    stopping: asyncio.Event
    only_observes: bool

    def __post_init__(self) -> None:
        self.mempool, self.deferred = self.pool.mempool, self.pool.deferred
        self._intake: Intake[SubmitResult] = Intake(
            self._submit_together,
            wait_until_free=self.priority.wait_for_starved_executions,
            while_busy=self.pool.admitting,
        )
        self._submit_order = asyncio.Lock()
        self._rate_limiter: RateLimiter | None = None
        self._last_block_actions = 0

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start the tasks that admit and gossip the actions of clients."""
        tasks.create_task(self._intake.run(on_abandoned=self._refuse_request), name="actions-from-clients")
        tasks.create_task(self.own_actions.run(), name="gossip-actions")

    def committed(self, bundle: BlockBundle) -> None:
        """Record the size of the latest block, which shows whether the world is busy."""
        self._last_block_actions = len(bundle.batch.actions)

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
        request = Request(actions, source, partial(complete_future, future), precheck, will_wait)
        if self._intake.is_running and _is_small(actions):
            self._intake.put(request)
            return await future
        with self.pool.admitting():
            if self._intake.has_requests_of(source):
                await self.submit((), source=source)  # queue behind them, because these actions may depend on theirs
            else:
                await self.priority.wait_for_starved_executions()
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

    def _refuse_request(self, request: Request[SubmitResult]) -> None:
        """Answer a request that cannot be verified, because this node is an observer, is starting or is stopping."""
        error = self._admission_error() or _not_running_error("the node is not running")
        request.on_result([self._duplicate(action) or error for action in request.actions])

    async def _submit_together(self, requests: Sequence[Request[SubmitResult]]) -> None:
        """Verify the actions of several requests in one step, then admit and answer each request on its own."""
        try:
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
            await self.own_actions.add(added, leader_id=self._sole_recipient(requests, added))

    def _sole_recipient(self, requests: Sequence[Request[SubmitResult]], added: Sequence[PendingAction]) -> str | None:
        """Return the leader's peer id if no other node needs these actions before they are in a block, or else None.

        A client that does not wait for the commit may ask another node about its action. Other nodes also check later
        actions against a pending registration or key change. In a busy world, they execute blocks in advance.
        """
        if self._last_block_actions >= BUSY_ACTIONS or not all(request.will_wait for request in requests):
            return None
        if any(entry.action.action_kind in (AGENT_REGISTER, AGENT_REKEY) for entry in added):
            return None
        return self.policy.steady_leader()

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
            if self.deferred and (not self.pool.has_room(len(actions)) or any(map(self._depends_on_deferred, actions))):
                await self.admit_deferred()
        refusal = self._admission_error()
        errors, still_new = await self.pool.check_unseen(actions if refusal is None else (), exact=True)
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
                if objection is None and action.actor_id not in blocked_actors:
                    self._take_over(action, added)
                continue
            try:
                # An action without a verdict has skipped verification as a duplicate, but its original is gone now.
                error = errors[id(action)] if id(action) in errors else refusal or _original_dropped_error()
                if is_key_error(error):
                    error = awaited_key_error(action, self.mempool.of_actor(action.actor_id)) or error
                error = self._temporary_error(action, error, blocked_actors)
                error = objection or error or self.policy.check_timestamp(action.timestamp_ms)
                if error is None and (error := self.policy.check_set_aside(action.action_id)) is not None:
                    blocked_actors.setdefault(action.actor_id, SuccessorSetAside())
                if error is None and (busy := self.own_actions.refusal(action, source)) is not None:
                    blocked_actors.setdefault(action.actor_id, busy)
                if error is None and source and action.actor_id not in blocked_actors:
                    self._charge_rate_limit(action, blocked_actors)
                entry = self.pool.add(action, error, source=source, blocked_actors=blocked_actors, origin=origin)
                results.append(Accepted(entry))
            except AgentWorldError as refused:
                self.metrics.count("agentworld_actions_refused_total", code=refused.code)
                # Drop the traceback, which would refer to this list and form a reference cycle.
                results.append(refused.with_traceback(None))
                continue
            origin = (0, entry.sender)
            added.append(entry)
        return results

    def _take_over(self, action: ActionEnvelope, added: list[PendingAction]) -> None:
        """Append a resubmitted action to ``added`` if it is pending, but another gateway has been responsible for it.

        That gateway may have died before the action reached the leader. If this node gossiped only the agent's later
        actions, they would overtake it.
        """
        entry = self.mempool.get(action.action_id)
        if entry is None or action.action_id in self.own_actions or entry.action != action:
            return
        if self.own_actions.refusal(action, entry.source) is None:
            added.append(entry)

    def _admission_error(self) -> AgentWorldError | None:
        """Return the error with which all new actions are refused now, or None if the node accepts actions."""
        if self.only_observes:
            remedy = "submit the action to a gateway or a validator of the world"
            return Unsupported("this node is an observer and does not accept actions", remedy=remedy)
        if self.stopping.is_set():
            return stopping_error()
        if self.policy.has_outage():
            # All gateways use the same text, because the JavaScript client takes a new one for progress.
            return NotAvailable(
                "the world is stalled: this gateway cannot reach a quorum of the validators",
                remedy="submit the action again later; `agentworld status` shows the state of the validators",
                retry_after_ms=RETRY_AFTER_MS,
                reason=NO_QUORUM,
            )
        problem = self.pool.ledger.write_problem  # pass on only the cause: the remedy is for the administrator
        return None if problem is None else Busy(problem.cause, remedy="try another node")

    def _temporary_error(
        self, action: ActionEnvelope, error: AgentWorldError | None, blocked_actors: BlockedActors
    ) -> AgentWorldError | None:
        """Return the error with which a client should retry an action at this node, or else ``error`` unchanged."""
        if error is None:
            return None
        if error.reason == NO_QUORUM and self.mempool.lowest_nonce(action.actor_id, action.public_key) is not None:
            # At another gateway, the action could overtake the earlier one, which only this node may have.
            return NotAvailable(error.message, remedy=error.remedy, retry_after_ms=RETRY_AFTER_MS)
        if isinstance(error, Unsupported) and error.field == "payload_cbor" and self.policy.may_lack_rules():
            message = f"this node is loading new rules, and has none for actions of kind {action.action_kind} yet"
            busy = Busy(message, remedy="submit it again", retry_after_ms=RETRY_AFTER_MS)
            return blocked_actors.setdefault(action.actor_id, busy)
        return error

    def _duplicate(self, action: ActionEnvelope) -> Accepted | None:
        original = self.pool.lookup(action.action_id)
        return None if original is None else Accepted(original, duplicate=True)

    def _depends_on_deferred(self, action: ActionEnvelope) -> bool:
        """Return whether checking this action requires verifying the backlog of gossiped (deferred) actions first.

        That is the case if one of them has the same nonce, or if the action's agent or key is unknown, because its
        registration or its key change may be among them.
        """
        if self.deferred.has_nonce_of(action):
            return True
        agent = self.pool.deduplicator.actors().agent(action.actor_id)
        return action.action_kind != AGENT_REGISTER and (agent is None or agent.public_key != action.public_key)

    def _charge_rate_limit(self, action: ActionEnvelope, blocked_actors: BlockedActors) -> None:
        """Charge a verified action to its agent's rate limit.

        If it is exceeded, add the agent to ``blocked_actors``.
        """
        if not (rate := self.policy.actions_per_agent()):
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


def _is_small(actions: Sequence[ActionEnvelope]) -> bool:
    return len(actions) <= MAX_SHARING_ACTIONS and sum(len(action.payload_cbor) for action in actions) <= SMALL_BYTES


def stopping_error() -> NotAvailable:
    """Return the error for a request that the node refuses or ends because it is stopping."""
    return _not_running_error("the node is stopping")


def _not_running_error(cause: str) -> NotAvailable:
    """Return a retryable error, because the same address may lead to other nodes, or to this one after its restart."""
    return NotAvailable(cause, remedy="try another node", retry_after_ms=RETRY_AFTER_MS)


def _original_dropped_error() -> Busy:
    """Return the retryable error for a resubmitted action whose first copy was dropped from the mempool meanwhile.

    The action was not verified, because it looked like a duplicate. It therefore cannot take the first copy's place.
    """
    return Busy(
        "an earlier copy of the action has just been dropped from the mempool",
        field="action_id",
        remedy="submit it again",
    )
