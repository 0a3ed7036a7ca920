"""Send single actions over a shared WebSocket, or over HTTP while the gateway's socket does not work.

A client has one connection for the actions that wait for their commit, and one for the others. If a connection ends,
its unanswered actions are sent again at once, in order. That is not a failure of the submission: only HTTP, or a
gateway that cannot be reached at all, produces an error, which ``Retries`` then handles as for any request.

A handshake can fail because the gateway is older, a proxy does not upgrade, or the token is refused. The client then
uses HTTP, and likewise after a connection that has ended without a single result. It tries the socket again with
backoff, in the background, so that a proxy that hangs delays only the first actions.
"""

from __future__ import annotations

import asyncio
import copy
from functools import partial
from typing import Any

import aiohttp

from agentworld_client.action_socket import ActionSocket, Result, is_temporary_refusal
from agentworld_client.credentials import Credentials
from agentworld_client.errors import GatewayError, GatewayUnreachable, nonsense, unreachable, without_credentials
from agentworld_client.resend_order import ResendOrder
from agentworld_client.transfer import Transfer
from agentworld_client.transport import ACCEPT_JSON, CONNECT_SECONDS, HttpTransport, Retries, log, parse_object
from agentworld_core.backoff import backoff_delay
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import Paused, RateLimited
from agentworld_core.messages import ActionEnvelope, Actions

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
_MAX_RESTARTS = 8  # an attempt that has waited for this many connections, or has lost them, continues over HTTP
_CANNOT_CONNECT = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.ServerFingerprintMismatch)

_Target = tuple[str, Credentials, int]
"""The address, the credentials and ``HttpTransport.revocations``. A connection is replaced when one of them changes.

A gateway closes the socket of a revoked client without results, so the outcome of an action on it would be unknown.
"""


def submission_path(*, wait: bool) -> str:
    """Return the path and the query of a submission over HTTP."""
    return f"/v1/actions?wait=committed&timeout_s={COMMIT_WAIT_SECONDS}" if wait else "/v1/actions"


def parse_results(response: dict[str, Any], count: int) -> list[Result]:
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


class ActionSender:
    """Chooses the route of each single action of a client, and retries it. It belongs to one event loop."""

    def __init__(self, transport: HttpTransport):
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self.order = ResendOrder()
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

    async def wait_for_handshake(self) -> None:
        """Wait until the actions that need a new connection have been sent, so that a batch does not overtake them."""
        if self._handshake is not None:
            await self._handshake.ended.wait()

    async def send(self, action: ActionEnvelope, *, wait: bool) -> Result:
        """Return the result of an action, or raise like ``HttpTransport.request``.

        The action may be held in ``order`` afterwards. The caller must release it when it stops sending it.
        """
        transport, now = self._transport, self._loop.time
        retries: Retries | None = None
        deadline = now() + transport.request_timeout
        waits_for_order, restarts = True, 0
        while True:
            url, started_at = transport.url, now()
            try:
                if self._handshake is not None:
                    await self._join(self._handshake, action, url)
                    continue
                if waits_for_order and self.order.is_behind(action):
                    waits_for_order = await self._wait_for_earlier_actions(action)
                    deadline += now() - started_at
                    continue
                may_connect = restarts < _MAX_RESTARTS
                result = await self._attempt(action, url, wait=wait, deadline=deadline, may_connect=may_connect)
            except (GatewayError, GatewayUnreachable) as failure:
                self.order.hold(action)
                retries = retries or Retries(transport, started_at, wait_seconds=COMMIT_WAIT_SECONDS if wait else 0)
                await retries.wait(url, failure)
                deadline, restarts = now() + transport.request_timeout, 0
                continue
            if result is not None:
                transport.note_success()
                return result
            restarts += 1
            if now() >= deadline > started_at:  # the lost connection had postponed the deadline, so it was moving
                deadline = now() + transport.request_timeout

    async def _join(self, handshake: _Handshake, action: ActionEnvelope, url: str) -> None:
        self.order.hold(action)
        await handshake.ended.wait()
        if handshake.error is not None and handshake.url == url:
            raise copy.copy(handshake.error) from handshake.error.__cause__

    async def _wait_for_earlier_actions(self, action: ActionEnvelope) -> bool:
        """Wait until the action may be next. Return False if the earlier ones take longer than their retries can."""
        try:
            async with asyncio.timeout(self._transport.patience + self._transport.request_timeout):
                await self.order.wait(action)
        except TimeoutError:
            return False
        return True

    async def _attempt(
        self, action: ActionEnvelope, url: str, *, wait: bool, deadline: float, may_connect: bool
    ) -> Result | None:
        """Send an action once, and return its result. Return None if it needs a new connection first."""
        if self._is_closed:
            raise RuntimeError("the GatewayClient was closed during a submission")
        remaining_seconds = deadline - self._loop.time()
        if remaining_seconds <= 0:
            raise unreachable(url, TimeoutError())
        target = (*self._transport.resolve(url), self._transport.revocations)
        socket = self._find_socket(action, target, wait=wait)
        if socket is None and may_connect and self._start_connection(url, target, wait=wait):
            return None
        self.order.release(action)
        # Two results with one id could not be told apart, and the actions may differ in their signatures.
        if socket is None or socket.awaits(action):
            return await self._post(action, url, wait=wait, seconds=remaining_seconds)
        result = await socket.send(action, deadline)
        if result is None:
            if self._is_closed:
                raise unreachable(url, aiohttp.ServerDisconnectedError())
            self._transport.retries += 1  # the gateway may have received the action
            return None
        if self._fallbacks:
            self._fallbacks.pop(url, None)
        if isinstance(error := result.get("error"), dict) and (status := _status_of_failed_request(error)):
            raise GatewayError(error, status=status)
        return result

    async def _post(self, action: ActionEnvelope, url: str, *, wait: bool, seconds: float) -> Result:
        path, data = submission_path(wait=wait), encode(Actions((action,)))
        body = await self._transport.request_once(
            url, "POST", path, data=data, headers=ACCEPT_JSON, transfer=Transfer(seconds)
        )
        (result,) = parse_results(parse_object(path, body), 1)
        if is_temporary_refusal(result):
            self.order.hold(action)
        return result

    def _find_socket(self, action: ActionEnvelope, target: _Target, *, wait: bool) -> ActionSocket | None:
        """Return the open connection that can take an action, or None."""
        if wait not in self._current:
            return None
        current_target, socket = self._current[wait]
        # No earlier action is held at this point. If the gateway still expects one, it has been given up.
        if socket.takes_actions and current_target == target and not socket.blocks(action):
            return socket
        socket.retire()
        del self._current[wait]
        return None

    def _start_connection(self, url: str, target: _Target, *, wait: bool) -> bool:
        """Start to connect if that is due, and return whether submissions must wait for the handshake."""
        if self._is_probing or len(self._tasks) >= MAX_SOCKETS:
            return False
        fallback = self._fallbacks.get(url)
        if fallback is not None and self._loop.time() < fallback.until:
            return False
        handshake = _Handshake(url)
        if fallback is None:
            self._handshake = handshake
            self.order.wake_all()  # if the gateway is down, the waiting actions must spend their patience too
        else:
            self._is_probing = True
        task = self._loop.create_task(self._run_connection(handshake, target, wait=wait), name="action-socket")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: self._end_handshake(handshake))
        return fallback is None

    async def _run_connection(self, handshake: _Handshake, target: _Target, *, wait: bool) -> None:
        url = handshake.url
        try:
            socket = await self._connect(url, target, wait=wait)
        except _CANNOT_CONNECT as error:  # a request would fail in the same way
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
            upgraded = await self._transport.open_socket(address, credentials, path=path)
            socket = ActionSocket(
                upgraded,
                url,
                order=self.order,
                on_failure=partial(self._fall_back, url),
                timeout_seconds=self._transport.request_timeout,
            )
            try:
                await socket.confirm()
            except BaseException:
                socket.close()
                raise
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
        self._fallbacks[url] = _Fallback(failures, self._loop.time() + seconds)


def _status_of_failed_request(error: dict[str, Any]) -> int:
    """Return the status with which an error would fail a whole request over HTTP, or 0 if it would be a result."""
    if error.get("code") == Paused.code:
        return Paused.http_status
    return RateLimited.http_status if error.get("limit") == "client" else 0
