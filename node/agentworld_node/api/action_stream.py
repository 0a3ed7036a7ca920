"""Take the actions of one WebSocket through the steps of ``Submitter``, in order, and collect their results.

An ordinary action needs no task, future or timer: callbacks take it to the mempool and on to its result. The other
actions wait in a ``_Stage``, which has a task while it is not empty. These are the actions that arrive during a pause,
the ones whose screening must wait for a thread, and the ones whose receipt may be in an old block.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import time
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from itertools import islice
from typing import Any, Protocol

from agentworld_core.access import Client
from agentworld_core.errors import AgentWorldError, Busy, Paused
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.refusals import Refusal, RefusedActions
from agentworld_core.signing import key_id_of
from agentworld_core.world.state import NonceWindow
from agentworld_node.api.connections import RETRY_AFTER_MS, Connection
from agentworld_node.api.limits import BODY_COPIES
from agentworld_node.api.submission import SUBMITTED_ACTION_BYTES, Submitter, describe_result, player_of
from agentworld_node.gateway.client_admission import SubmitResult
from agentworld_node.node import Node
from agentworld_node.time_control import paused_error

log = logging.getLogger(__name__)

MAX_UNANSWERED_BYTES = 1536 * 1024
"""The memory for the actions of one connection that have no result yet. It holds about a thousand small actions."""
MAX_PAUSED_BYTES = MAX_UNANSWERED_BYTES // 2
"""The part of that memory for actions that wait for the end of a pause. The rest lets governance actions through."""
REFUSAL_BYTES = 1024
"""The memory for the record of a refused action and its error."""
SCREENED_AT_ONCE = 32


class Owner(Protocol):
    """The socket of a stream."""

    def schedule(self) -> None:
        """Arrange a call of ``take_results`` in the next iteration of the event loop."""

    def check_permit(self) -> AgentWorldError | None:
        """Return the reason why the client may no longer submit, or None."""

    def count_arriving(self, size: int) -> None:
        """Note that actions with this much memory have entered the gateway's queue, or left it if it is negative."""

    def fail(self) -> None:
        """Close the connection after an unexpected error."""


class _Entry:
    """An action from its arrival until its result is sent."""

    __slots__ = ("action", "answer_at", "deadline", "message_bytes", "size")

    def __init__(self, action: ActionEnvelope, message_bytes: int):
        self.action = action
        self.message_bytes = message_bytes
        self.size = SUBMITTED_ACTION_BYTES + BODY_COPIES * message_bytes
        self.answer_at = 0.0
        """The monotonic time before which the action gets no result, because its client is in debt."""
        self.deadline = 0.0


class _Stage:
    """A queue of entries that have to wait. ``work`` is awaited until it has removed all of them."""

    __slots__ = ("entries", "task")

    def __init__(self) -> None:
        self.entries: dict[_Entry, Any] = {}
        self.task: asyncio.Task[None] | None = None

    def add(self, entry: _Entry, work: Callable[[], Awaitable[None]], owner: Owner, *, note: Any = None) -> None:
        self.entries[entry] = note
        if self.task is None:
            self.task = asyncio.create_task(self._run(work, owner), name="socket-stage")

    def clear(self) -> None:
        self.entries.clear()
        if self.task is not None:
            self.task.cancel()
            self.task = None

    async def _run(self, work: Callable[[], Awaitable[None]], owner: Owner) -> None:
        try:
            while self.entries:
                await work()
        except Exception:
            log.exception("failed to process an action from a WebSocket")
            owner.fail()
        finally:
            self.task = None


class ActionStream:
    """The actions of one connection. Each waits for its commit for ``wait_seconds``, or not at all if they are 0."""

    def __init__(self, submitter: Submitter, connection: Connection, *, owner: Owner, wait_seconds: int):
        self.unanswered_bytes = 0
        self.rest_until = 0.0
        """The monotonic time until which the socket must not read because of many refusals, or 0."""
        self.refused = RefusedActions(partial(_is_obsolete, submitter.node))
        self._submitter, self._gateway, self._owner = submitter, submitter.node.gateway, owner
        self._connection, self._player = connection, player_of(connection)
        self._agent_id = "" if self._player is None else self._player.agent_id
        self._wait_seconds = wait_seconds
        self._is_stopped = False
        self._paused, self._unscreened, self._unresolved = _Stage(), _Stage(), _Stage()
        self._paused_bytes = 0
        # All actions have the same timeout, so the first entry has the earliest deadline.
        self._awaited: dict[_Entry, tuple[SubmitResult, Callable[[], None]]] = {}
        self._delayed: dict[_Entry, tuple[SubmitResult, asyncio.TimerHandle]] = {}
        self._results: list[tuple[_Entry, SubmitResult]] = []

    @property
    def held_bytes(self) -> int:
        """The memory that the stream holds."""
        return self.unanswered_bytes + REFUSAL_BYTES * self.refused.count

    @property
    def has_results(self) -> bool:
        """Whether ``take_results`` would yield a result."""
        return bool(self._results)

    def add(self, action: ActionEnvelope, message_bytes: int) -> None:
        """Submit the next action of the connection. It gets exactly one result, unless the stream is stopped first."""
        entry = _Entry(action, message_bytes)
        self.unanswered_bytes += entry.size
        submitter = self._submitter
        if error := self._try_to_prove(action):
            self._refuse(entry, error)
        elif submitter.obeys_pause((action,)) and (self._paused.entries or not submitter.node.time_control.is_open()):
            self._hold(entry)
        else:
            self._admit(entry)

    def take_results(self) -> Generator[dict[str, Any]]:
        """Yield the fields of the results that are ready. The caller may close the iterator, and continue later."""
        count = 0
        try:
            for count, (entry, result) in enumerate(self._results, 1):  # noqa: B007 - used below
                self.unanswered_bytes -= entry.size
                fields = describe_result(self._gateway.refresh_result(result), is_player=self._player is not None)
                fields["action_id"] = entry.action.action_id
                yield fields
        finally:
            del self._results[:count]

    def expire(self, now: float) -> None:
        """End the waits for a commit whose deadline is not after the monotonic time ``now``."""
        while self._awaited and (entry := next(iter(self._awaited))).deadline <= now:
            result, callback = self._awaited.pop(entry)
            self._gateway.unwatch(result, callback)
            self._finish(entry, result)

    def end_waits(self) -> None:
        """Make the current result of every action in the mempool ready, without waiting for a commit or a credit."""
        self.expire(float("inf"))
        for entry, (result, timer) in self._delayed.items():
            timer.cancel()
            self._results.append((entry, result))
        self._delayed.clear()

    def stop(self) -> None:
        """Discard all results, and the actions that are not in the gateway's queue yet."""
        self._is_stopped = True
        for stage in (self._paused, self._unscreened, self._unresolved):
            stage.clear()
        self.end_waits()
        self._results.clear()
        self.unanswered_bytes = 0

    # From the arrival to the gateway

    def _try_to_prove(self, action: ActionEnvelope) -> Busy | None:
        """Move the socket to its agent's share if the action shows the key. Return an error if that share is full."""
        if not self._agent_id or action.public_key == self._connection.proven_key:
            return None
        try:
            if self._submitter.proofs.find_proof((action,), self._agent_id):
                self._submitter.limits.prove_socket(self._connection, action.public_key)
        except Busy as error:
            return error.with_traceback(None)
        return None

    def _charge(self, entry: _Entry) -> int:
        """Charge an action to the rate limit, and return the delay of its result in ms. Raises RateLimited."""
        rate_limiter, share = self._submitter.rate_limiter, self._connection.share
        if share.is_unproven and not rate_limiter.has_credit(share):
            is_repeat = partial(self._submitter.proofs.is_repeat, agent_id=self._agent_id)
            return rate_limiter.admit_repeats(share, (entry.action,), is_repeat=is_repeat).delay_ms
        return rate_limiter.charge_message(share, entry.action, entry.message_bytes)

    def _hold(self, entry: _Entry) -> None:
        if self._paused_bytes >= MAX_PAUSED_BYTES:
            self._refuse(entry, paused_error(retry_after_ms=RETRY_AFTER_MS))
        else:
            self._paused_bytes += entry.size
            self._paused.add(entry, self._wait_until_open, self._owner)

    async def _wait_until_open(self) -> None:
        error = None
        try:
            await self._submitter.node.time_control.wait_until_open()
        except Paused as paused:
            error = paused.with_traceback(None)
        entries, self._paused.entries, self._paused_bytes = self._paused.entries, {}, 0
        for entry in entries:
            if refusal := error or self._try_to_prove(entry.action):  # the key may have changed during the pause
                self._refuse(entry, refusal)
            else:
                self._admit(entry)

    def _admit(self, entry: _Entry) -> None:
        """Apply the rate limit and the screening, and queue the action for the gateway."""
        action, screening = entry.action, self._submitter.screening
        if error := self.refused.check_arrival(action):
            self._refuse(entry, _with_retry_delay(error))
            return
        try:
            delay_ms = self._charge(entry)
        except AgentWorldError as refusal:
            self._refuse(entry, refusal.with_traceback(None))
            return
        if delay_ms:
            entry.answer_at = time.monotonic() + delay_ms / 1000
        if self._player is None:
            self._enqueue(entry)
        elif self._unscreened.entries or not screening.is_simple(action):
            self._unscreened.add(entry, partial(self._screen, self._player), self._owner)
        elif error := screening.check_simple(action, self._player):
            self._refuse(entry, error)
        else:
            self._enqueue(entry)

    async def _screen(self, player: Client) -> None:
        entries = list(islice(self._unscreened.entries, SCREENED_AT_ONCE))
        try:
            async with self._submitter.screening.screen([entry.action for entry in entries], player) as errors:
                passed = []
                for entry, error in zip(entries, errors, strict=True):
                    if error is None:
                        passed.append(entry)
                    else:
                        self._refuse(entry, error)
                # Their room in the state must stay claimed until the last one has reached the mempool.
                admitted = asyncio.Event()
                for entry in passed:
                    self._enqueue(entry, admitted.set if entry is passed[-1] else None)
                if passed:
                    await admitted.wait()
        except AgentWorldError as failure:
            for entry in entries:
                self._refuse(entry, failure.with_traceback(None))
        for entry in entries:
            self._unscreened.entries.pop(entry, None)

    def _enqueue(self, entry: _Entry, on_admission: Callable[[], None] | None = None) -> None:
        self._owner.count_arriving(entry.size)
        self._gateway.submit_soon(
            (entry.action,),
            source=self._connection.full_share.name,
            precheck=partial(self._precheck, entry.action),
            on_result=partial(self._on_result, entry, on_admission),
            will_wait=self._wait_seconds > 0,
        )

    def _precheck(self, action: ActionEnvelope) -> AgentWorldError | None:
        """Return the reason why an action must not enter the mempool now. It may have been queued for some time."""
        if error := self._owner.check_permit():
            return error
        error = self.refused.check_admission(action)
        return error and _with_retry_delay(error)

    # From the gateway to the result

    def _on_result(
        self, entry: _Entry, on_admission: Callable[[], None] | None, results: list[SubmitResult] | Exception
    ) -> None:
        self._owner.count_arriving(-entry.size)
        if on_admission is not None:
            on_admission()
        if isinstance(results, Exception):
            log.error("failed to submit an action from a WebSocket", exc_info=results)
            self._owner.fail()
            return
        result = results[0]
        # Actions can still be queued after a disconnect, so a stopped stream must keep this record too.
        self.refused.record(entry.action, result if isinstance(result, AgentWorldError) else None)
        if self._is_stopped:
            return
        if self._submitter.needs_history(entry.action, result):
            self._unresolved.add(entry, self._look_up_history, self._owner, note=result)
        elif self._wait_seconds and self._gateway.watch(result, callback := partial(self._on_settled, entry)):
            entry.deadline = time.monotonic() + self._wait_seconds
            self._awaited[entry] = result, callback
        else:
            self._finish(entry, result)

    async def _look_up_history(self) -> None:
        entry, result = next(iter(self._unresolved.entries.items()))
        try:
            result = await self._submitter.resolve_used_nonce(entry.action, result)
        except AgentWorldError as error:
            result = error.with_traceback(None)
        del self._unresolved.entries[entry]
        self._finish(entry, result)

    def _on_settled(self, entry: _Entry) -> None:
        result, _ = self._awaited.pop(entry)
        self._finish(entry, result)

    def _refuse(self, entry: _Entry, error: AgentWorldError) -> None:
        self.refused.record(entry.action, error)
        self._finish(entry, error)

    def _finish(self, entry: _Entry, result: SubmitResult) -> None:
        if self._is_stopped:
            return
        if self._connection.proven_key is not None:
            self._submitter.proofs.note_result(entry.action, result)
        if isinstance(result, AgentWorldError):
            self._pace_refusal(entry)
        self._answer(entry, result)

    def _pace_refusal(self, entry: _Entry) -> None:
        if seconds := self._submitter.limits.refusals.charge_message(self._connection.share, entry.message_bytes):
            self.rest_until = time.monotonic() + seconds
            entry.answer_at = max(entry.answer_at, self.rest_until)

    def _answer(self, entry: _Entry, result: SubmitResult) -> None:
        if entry.answer_at and (delay := entry.answer_at - time.monotonic()) > 0:
            self._delayed[entry] = result, asyncio.get_running_loop().call_later(delay, self._end_delay, entry)
        else:
            self._results.append((entry, result))
            self._owner.schedule()

    def _end_delay(self, entry: _Entry) -> None:
        result, _ = self._delayed.pop(entry)
        entry.answer_at = 0.0
        self._answer(entry, result)


def _is_obsolete(node: Node, refusal: Refusal) -> bool:
    if refusal.action_id in node.mempool or node.deferred.get(refusal.action_id) is not None:
        return True
    if not node.ledger.executes:
        return False
    nonces = NonceWindow.read(node.ledger.chain.tree, refusal.actor_id, key_id_of(refusal.public_key))
    return nonces is not None and not nonces.usable(refusal.nonce)


def _with_retry_delay(error: AgentWorldError) -> AgentWorldError:
    """Return the error for an action that would overtake one that was refused with ``error``."""
    if error.retry_after_ms:
        return error
    error = copy.copy(error)
    error.retry_after_ms = RETRY_AFTER_MS
    return error
