"""Send single actions over a shared WebSocket, and batches over HTTP, in the order that ``resend_order`` allows.

A client has one connection for the actions that wait for their commit, and one for the others. If a connection ends,
its unanswered actions are sent again at once, in order. That is not a failure of the submission: only HTTP, or a
gateway that cannot be reached at all, produces an error, which ``Retries`` then handles as for any request.

A handshake can fail because a proxy does not upgrade, or the token is refused. The client then uses HTTP, and likewise
after a connection that has ended without a single result. It tries the socket again with backoff, in the background, so
that a proxy that hangs delays only the first actions.

A proxy's 502 can mean either an outage or that it lacks WebSockets. The request over HTTP tells them apart: if it fails
too, the socket's backoff is reset.
"""

from __future__ import annotations

__lazy_modules__ = ["aiohttp"]

import asyncio
import copy
from collections.abc import Sequence
from functools import partial
from http import HTTPStatus
from itertools import islice
from typing import Any

import aiohttp

from agentworld_client.access.credentials import Credentials
from agentworld_client.connection.action_socket import ActionSocket, Result
from agentworld_client.connection.resend_order import Place, ResendOrder
from agentworld_client.connection.transfer import Transfer
from agentworld_client.connection.transport import (
    ACCEPT_JSON,
    CONNECT_SECONDS,
    HttpTransport,
    Retries,
    log,
    parse_object,
)
from agentworld_client.errors import (
    GatewayError,
    GatewayUnreachable,
    is_denied,
    nonsense,
    unreachable,
)
from agentworld_core.backoff import backoff_delay
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, Paused, RateLimited
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_util.redaction import without_credentials

COMMIT_WAIT_SECONDS = 30
HANDSHAKE_SECONDS = CONNECT_SECONDS + 1.0
"""This exceeds the time for connecting, so that a host that is down is not taken for a proxy that hangs."""
MIN_FALLBACK_SECONDS = 1.0
MAX_FALLBACK_SECONDS = 60.0
MAX_SOCKETS = 4
"""The limit includes the connections that have been replaced, but still await results."""
MIN_CONNECTIONS = 2 * MAX_SOCKETS
"""A client with a lower limit of connections does not use sockets, because they would leave none for its requests."""
_MAX_GATEWAYS = 64
_MAX_SHARED_REQUEST_BYTES = 60_000  # passengers must not make a request cost more credits, or too large for a proxy
_MAX_SHARED_REQUEST_ACTIONS = 256
_MAX_RESTARTS = 8  # an attempt that has waited for this many connections, or has lost them, continues over HTTP

_Target = tuple[str, Credentials, int]
"""The address, the credentials and ``HttpTransport.revocations``. A connection is replaced when one of them changes.

A gateway closes the socket of a revoked client without results, so the outcome of an action on it would be unknown.
"""


def _submission_path(*, wait: bool) -> str:
    """Return the path and the query of a submission over HTTP."""
    return f"/v1/actions?wait=committed&timeout_s={COMMIT_WAIT_SECONDS}" if wait else "/v1/actions"


def _parse_results(response: dict[str, Any], count: int) -> list[Result]:
    """Return the results in the response to a submission of ``count`` actions over HTTP, or raise GatewayError."""
    results = response.get("results")
    if not isinstance(results, list) or len(results) != count:
        raise nonsense("/v1/actions", f"expected one result per action ({count} in total)")
    if not all(isinstance(result, dict) for result in results):
        raise nonsense("/v1/actions", "expected each result to be an object")
    return results


@dataclass(frozen=True)
class _Fallback:
    """The number of consecutive failures of a gateway's socket, and the loop time of the next try."""

    failures: int
    until: float


class _Handshake:
    """A connection attempt for which submissions wait. ``error`` is set if the gateway at ``url`` is unreachable."""

    def __init__(self, url: str):
        self.url = url
        self.error: GatewayUnreachable | None = None
        self.ended = asyncio.Event()


class _Attempt:
    """One try of a submission, which may use several connections. The times are those of the event loop."""

    def __init__(self, url: str, now: float, *, seconds: float):
        self.url, self.started_at, self.deadline = url, now, now + seconds
        self.restarts = 0
        self.wait_seconds = 0  # for how long the gateway was asked to wait for the commit


class ActionSender:
    """Chooses the route of each submission of a client, and retries it. With sockets, it belongs to one event loop."""

    def __init__(self, transport: HttpTransport, order: ResendOrder, *, uses_sockets: bool):
        self._transport, self._order, self._uses_sockets = transport, order, uses_sockets
        self._current: dict[bool, tuple[_Target, ActionSocket]] = {}  # by whether its actions wait for the commit
        self._tasks: set[asyncio.Task[None]] = set()  # one for each connection
        self._handshake: _Handshake | None = None
        self._is_probing = self._is_closed = False
        self._fallbacks: BoundedDict[str, _Fallback] = BoundedDict(max_size=_MAX_GATEWAYS)

    async def close(self) -> None:
        """Close all connections. Their unanswered actions fail like the requests of a closed session."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def send(self, actions: Sequence[ActionEnvelope], *, wait: bool) -> list[Result]:
        """Return the results of actions, or raise like ``HttpTransport.request``. The task must have a place."""
        transport, place = self._transport, self._order.start_sending(actions, wait=wait)
        retries: Retries | None = None
        while True:
            attempt = _Attempt(transport.url, _now(), seconds=transport.request_timeout)
            try:
                results = None
                while results is None:
                    results = await self._advance(place, attempt)
            except (GatewayError, GatewayUnreachable) as failure:
                retries = retries or Retries(transport, attempt.started_at, wait_seconds=attempt.wait_seconds)
                try:
                    await retries.wait(attempt.url, failure)
                except AgentWorldError as error:
                    is_temporary = error.retryable or transport.awaits_renewal(error)
                    place.failure = (attempt.url, error) if is_temporary else None
                    raise
            else:
                transport.note_success()
                return results

    async def _advance(self, place: Place, attempt: _Attempt) -> list[Result] | None:
        """Send the actions once, and return their results. Return None after a wait, or after a lost connection."""
        if self._is_closed:
            raise RuntimeError("the GatewayClient was closed during a submission")
        url = attempt.url = self._transport.url
        socket = target = None
        if self._uses_sockets and len(place.actions) == 1 and attempt.restarts < _MAX_RESTARTS:
            target = (*self._transport.resolve(url), self._transport.revocations)
            socket = self._find_socket(target, wait=place.wait)
            # Two results with one id could not be told apart, and the actions may differ in their signatures.
            if socket is not None and socket.awaits(place.actions[0]):
                socket = target = None
        if (blocker := self._order.find_blocker(place, socket)) is not None:
            return await self._follow(place, blocker, attempt)
        attempt.started_at, attempt.wait_seconds = _now(), COMMIT_WAIT_SECONDS if place.wait else 0
        if self._handshake is not None:  # a batch waits too, because it may depend on the actions of other agents
            await _join(self._handshake, url)
            return None
        if attempt.deadline <= attempt.started_at:
            raise unreachable(url, TimeoutError())
        if socket is not None:
            return await self._send_on(socket, place, attempt)
        if target is not None and self._start_connection(url, target, wait=place.wait):
            attempt.restarts += 1
            return None
        return await self._post(place, attempt)

    async def _follow(self, place: Place, blocker: Place, attempt: _Attempt) -> list[Result] | None:
        """Wait for an earlier submission, and return the results if its request has carried this one too."""
        waiting_since = _now()
        await place.wait_for(blocker)
        attempt.deadline += _now() - waiting_since
        if place.results is None and blocker.failure is not None:
            # The waiting actions would otherwise spend their patience on the same outage one after the other.
            attempt.url, error = blocker.failure
            raise copy.copy(error) from error.__cause__
        return place.results

    async def _send_on(self, socket: ActionSocket, place: Place, attempt: _Attempt) -> list[Result] | None:
        (action,) = place.actions
        if socket.blocks(action):  # the gateway expects an earlier action, which has been given up
            socket.retire()
            return None
        future = await socket.send(action, attempt.deadline)
        place.note_sent(socket, future)
        result = await future
        if result is None:
            if self._is_closed:
                raise unreachable(attempt.url, aiohttp.ServerDisconnectedError())
            self._transport.retries += 1  # the gateway may have received the action
            attempt.restarts = _MAX_RESTARTS if socket.has_refused_message else attempt.restarts + 1
            if _now() >= attempt.deadline:  # the lost connection had postponed the deadline, so it was moving
                attempt.deadline = _now() + self._transport.request_timeout
            return None
        if self._fallbacks:
            self._fallbacks.pop(attempt.url, None)
        if isinstance(error := result.get("error"), dict) and (status := _status_of_failed_request(error)):
            raise GatewayError(error, status=status)
        return [result]

    async def _post(self, place: Place, attempt: _Attempt) -> list[Result]:
        """Send the actions in one request with those that wait behind them, which keep waiting if it fails."""
        await asyncio.sleep(0)  # submissions that were started together then share the request
        passengers = {passenger: passenger.actions for passenger in self._select_passengers(place)}
        actions = (*place.actions, *(action for carried in passengers.values() for action in carried))
        try:
            results = await self._request(actions, attempt, wait=place.wait)
        except BaseException as error:
            if passengers and not (isinstance(error, GatewayError) and is_denied(error)):
                self._transport.retries += 1  # the gateway may have received their actions
            raise
        end = len(place.actions)
        for passenger, carried in passengers.items():
            start, end = end, end + len(carried)
            # The delay of a rate limit counts the actions ahead, so it could exceed the passenger's patience.
            if passenger.is_waiting and passenger.actions is carried and not _is_rate_limited(results[start]):
                passenger.results = results[start:end]
                passenger.wake()
        return results[: len(place.actions)]

    def _select_passengers(self, place: Place) -> list[Place]:
        passengers = list(islice(self._order.find_passengers(place), _MAX_SHARED_REQUEST_ACTIONS))
        if not passengers:
            return []
        count, size = len(place.actions), _encoded_size(place.actions)
        for index, passenger in enumerate(passengers):
            count, size = count + len(passenger.actions), size + _encoded_size(passenger.actions)
            if count > _MAX_SHARED_REQUEST_ACTIONS or size > _MAX_SHARED_REQUEST_BYTES:
                return passengers[:index]
        return passengers

    async def _request(self, actions: tuple[ActionEnvelope, ...], attempt: _Attempt, *, wait: bool) -> list[Result]:
        url, path, transfer = attempt.url, _submission_path(wait=wait), Transfer(attempt.deadline - attempt.started_at)
        try:
            body = await self._transport.request_once(
                url, "POST", path, data=encode(Actions(actions)), headers=ACCEPT_JSON, transfer=transfer
            )
        except GatewayUnreachable:
            attempt.started_at = transfer.progress_at  # a long transfer that breaks must not have used up its retries
            self._note_outage(url)
            raise
        except GatewayError as error:
            if error.status >= HTTPStatus.BAD_GATEWAY:
                self._note_outage(url)
            raise
        return _parse_results(parse_object(path, body), len(actions))

    def _note_outage(self, url: str) -> None:
        """Forget the failures of a gateway's socket, because HTTP does not work either."""
        if (fallback := self._fallbacks.get(url)) is not None:
            self._fallbacks[url] = _Fallback(0, min(fallback.until, _now() + MIN_FALLBACK_SECONDS))

    def _find_socket(self, target: _Target, *, wait: bool) -> ActionSocket | None:
        """Return the open connection that can take an action, or None."""
        if wait not in self._current:
            return None
        current_target, socket = self._current[wait]
        if socket.takes_actions and current_target == target:
            return socket
        socket.retire()
        del self._current[wait]
        return None

    def _start_connection(self, url: str, target: _Target, *, wait: bool) -> bool:
        """Start to connect if that is due, and return whether submissions must wait for the handshake."""
        if self._is_probing or len(self._tasks) >= MAX_SOCKETS:
            return False
        fallback = self._fallbacks.get(url)
        if fallback is not None and _now() < fallback.until:
            return False
        handshake = _Handshake(url)
        if fallback is None:
            self._handshake = handshake
        else:
            self._is_probing = True
        task = asyncio.create_task(self._run_connection(handshake, target, wait=wait), name="action-socket")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: self._end_handshake(handshake))
        return fallback is None

    async def _run_connection(self, handshake: _Handshake, target: _Target, *, wait: bool) -> None:
        url = handshake.url
        try:
            socket = await self._connect(url, target, wait=wait)
        except (
            aiohttp.ClientConnectorError,
            aiohttp.ConnectionTimeoutError,
            aiohttp.ServerFingerprintMismatch,
        ) as error:
            # A request would fail in the same way.
            handshake.error = unreachable(url, error)
            handshake.error.__cause__ = error
            return
        except (aiohttp.ClientError, TimeoutError) as error:
            # The text of a handshake error has the URL, which may contain a secret.
            reason = getattr(error, "status", type(error).__name__)
            log.debug("submitting to %s over HTTP, because its socket failed: %s", without_credentials(url), reason)
            self._fall_back(url)
            return
        self._current[wait] = target, socket
        self._end_handshake(handshake)
        await socket.run()

    async def _connect(self, url: str, target: _Target, *, wait: bool) -> ActionSocket:
        path = f"/v1/socket?wait={'committed' if wait else 'pooled'}&timeout_s={COMMIT_WAIT_SECONDS}"
        address, credentials, _ = target
        # Half of the attempt's time is left for HTTP.
        async with asyncio.timeout(min(HANDSHAKE_SECONDS, self._transport.request_timeout / 2)):
            upgraded, response = await self._transport.open_socket(address, credentials, path=path)
            socket = ActionSocket(
                upgraded,
                response,
                url=url,
                on_failure=partial(self._fall_back, url),
                timeout_seconds=self._transport.request_timeout,
            )
            await socket.confirm()
        return socket

    def _end_handshake(self, handshake: _Handshake) -> None:
        if handshake.ended.is_set():
            return
        handshake.ended.set()
        if handshake is self._handshake:
            self._handshake = None
        else:
            self._is_probing = False

    def _fall_back(self, url: str) -> None:
        failures = self._fallbacks.get(url, _Fallback(0, 0)).failures + 1
        seconds = backoff_delay(failures, initial=MIN_FALLBACK_SECONDS, maximum=MAX_FALLBACK_SECONDS)
        self._fallbacks[url] = _Fallback(failures, _now() + seconds)


def _now() -> float:
    return asyncio.get_running_loop().time()


async def _join(handshake: _Handshake, url: str) -> None:
    await handshake.ended.wait()
    if handshake.error is not None and handshake.url == url:
        raise copy.copy(handshake.error) from handshake.error.__cause__


def _encoded_size(actions: Sequence[ActionEnvelope]) -> int:
    return sum(len(encode(action)) for action in actions)


def _is_rate_limited(result: Result) -> bool:
    return isinstance(error := result.get("error"), dict) and error.get("code") == RateLimited.code


def _status_of_failed_request(error: dict[str, Any]) -> int:
    """Return the status with which an error would fail a whole request over HTTP, or 0 if it would be a result."""
    if error.get("code") == Paused.code:
        return Paused.http_status
    return RateLimited.http_status if error.get("limit") == "client" else 0
