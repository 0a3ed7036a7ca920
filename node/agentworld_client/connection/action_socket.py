"""One WebSocket connection to ``/v1/socket``, which takes actions and returns their results in any order.

A connection is never repaired. When it ends, its unanswered actions get the result None, and ``action_sender`` sends
them again. It has one task and one timer, regardless of the number of actions.

On a slow link, an action or a ping can wait for minutes behind earlier actions. That time does not count as silence,
because sending the actions again would only lengthen the queue. A result confirms that the gateway has read the stream
up to its action, and ``progress`` explains how the bytes after that position are followed.
"""

from __future__ import annotations

__lazy_modules__ = ["aiohttp"]

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import aiohttp

from agentworld_client.connection.progress import PROXY_BYTES_PER_SECOND, LinkMeter, extend_deadline
from agentworld_client.connection.transport import log
from agentworld_client.errors import NO_QUORUM, retry_after_ms, unreachable
from agentworld_core.codec import decode_value, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, MalformedEncoding
from agentworld_core.messages import ActionEnvelope
from agentworld_util.redaction import without_credentials

CHECK_SECONDS = 5.0
"""A gateway that owes results is pinged after it was silent for this long, and has the same time to respond."""
IDLE_CHECKS = 6
"""An unused connection is closed after this many checks. Many load balancers forget it silently after a minute."""
MAX_REFUSED_LANES = 65_536
_MIN_TIMER_SECONDS = 0.05  # limits how often the timer scans all unanswered actions
_FRAME_HEADER_BYTES = 8  # for the usual size of an action
_MAX_WRITE_BUFFER_BYTES = 2**30
_MIN_MOVED_BYTES = 1024  # the kernel of a suspended gateway still acknowledges pings and a few actions

Result = dict[str, Any]
Lane = tuple[str, bytes]
"""An agent's id and a public key. A gateway orders the actions of one lane by their nonces."""


def lane_of(action: ActionEnvelope) -> Lane:
    """Return the agent and the key whose nonce an action uses."""
    return action.actor_id, action.public_key


def is_temporary_refusal(result: Mapping[str, Any]) -> bool:
    """Return whether a result refuses an action, but the same action may be accepted later."""
    error = result.get("error")
    return isinstance(error, dict) and bool(error.get("retryable") or retry_after_ms(error))


def lacks_quorum(result: Mapping[str, Any]) -> bool:
    """Return whether a gateway has refused an action because it cannot reach a quorum. Another one may do so."""
    error = result.get("error")
    return isinstance(error, dict) and error.get("reason") == NO_QUORUM


@dataclass(eq=False)
class _Sent:
    """An action without a result. ``end`` is the position in the stream after its frame."""

    action: ActionEnvelope
    future: asyncio.Future[Result | None]
    deadline: float
    end: int


class ActionSocket:
    """An upgraded connection to the gateway at ``url``. Call ``confirm``, and then keep ``run`` running.

    ``response`` is the answer to the handshake, which owns the connection.
    ``on_failure`` is called at most once, if the connection fails in a way that another one would probably repeat.
    ``timeout_seconds`` is the silence that an action tolerates while it is on its way.
    """

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse,
        response: aiohttp.ClientResponse,
        *,
        url: str,
        on_failure: Callable[[], None],
        timeout_seconds: float,
    ):
        self._socket, self._url, self._on_failure = socket, url, on_failure
        self._response, connection = response, response.connection
        if connection is None or connection.transport is None:
            self._response.close()
            raise aiohttp.ServerDisconnectedError
        self._transport = connection.transport
        # A write must never wait, or it would delay the deadlines and the close. The buffer holds only unanswered
        # actions, which their callers keep in memory anyway.
        self._transport.set_write_buffer_limits(high=_MAX_WRITE_BUFFER_BYTES)
        self._loop = asyncio.get_running_loop()
        self._unanswered: dict[str, _Sent] = {}
        self._timeout_seconds = timeout_seconds
        self._meter = LinkMeter(self._transport)
        self._confirmed_end = self._sampled_end = 0  # how far the gateway has read: now, and at the previous sample
        self._unconfirmed_bytes = 0  # they have left this machine, and may be queued in a proxy
        self._refused_nonces: dict[Lane, set[int]] = {}
        self._reading_task: asyncio.Task[Any] | None = None
        self._ping_task: asyncio.Task[None] | None = None
        self._check_at = self._loop.time() + CHECK_SECONDS
        self._timer = self._loop.call_at(self._check_at, self._on_timer)
        self._silent_checks = self._idle_checks = 0
        self._is_closed = self._has_answered = self._has_failed = False
        self.takes_actions = True
        self.has_refused_message = False
        """Whether the peer has closed the connection because of a message, as it would close the next one."""

    async def confirm(self) -> None:
        """Exchange a ping, because a proxy may accept the upgrade and then forward nothing. Raises ClientError."""
        try:
            await self._write(aiohttp.WSMsgType.PING)
            message = await self._socket.receive()
            if message.type is aiohttp.WSMsgType.PING:
                await self._write(aiohttp.WSMsgType.PONG, message.data)
            elif message.type is not aiohttp.WSMsgType.PONG:
                raise aiohttp.ServerDisconnectedError
        except BaseException:
            await self._disconnect()
            raise

    async def run(self) -> None:
        """Deliver results until the connection ends, and then cancel the current task."""
        self._reading_task = asyncio.current_task()
        try:
            while not self._is_closed:
                message = await self._socket.receive()
                self._silent_checks = 0
                if message.type is aiohttp.WSMsgType.BINARY:
                    self._deliver(message.data)
                elif message.type is aiohttp.WSMsgType.PING:
                    await self._write(aiohttp.WSMsgType.PONG, message.data)
                elif message.type is not aiohttp.WSMsgType.PONG:
                    self.has_refused_message = message.data in (
                        aiohttp.WSCloseCode.PROTOCOL_ERROR,
                        aiohttp.WSCloseCode.UNSUPPORTED_DATA,
                        aiohttp.WSCloseCode.INVALID_TEXT,
                        aiohttp.WSCloseCode.MESSAGE_TOO_BIG,
                    )
                    self._lose(f"{message.type.name} {message.data}")
        except AgentWorldError as error:
            self._report_failure()
            self._lose(f"invalid result: {error}")
        finally:
            await self._disconnect()

    def awaits(self, action: ActionEnvelope) -> bool:
        """Return whether a result with the id of this action is outstanding."""
        return action.action_id in self._unanswered

    def blocks(self, action: ActionEnvelope) -> bool:
        """Return whether the gateway would refuse an action here, because it still expects an earlier, refused one."""
        nonces = self._refused_nonces.get(lane_of(action))
        return nonces is not None and min(nonces) < action.nonce

    async def send(self, action: ActionEnvelope, deadline: float) -> asyncio.Future[Result | None]:
        """Send an action, and return a future for its result, which is None if the connection ends first.

        The future raises GatewayUnreachable at the loop time ``deadline``, or later if the link is still busy with it.
        """
        await self._write(aiohttp.WSMsgType.BINARY, encode(action))
        future: asyncio.Future[Result | None] = self._loop.create_future()
        self._unanswered[action.action_id] = _Sent(action, future, deadline, self._meter.written_bytes)
        self._idle_checks = 0
        if (nonces := self._refused_nonces.get(lane_of(action))) is not None:
            nonces.discard(action.nonce)
            if not nonces:
                del self._refused_nonces[lane_of(action)]
        if deadline < self._timer.when():
            self._timer.cancel()
            self._timer = self._loop.call_at(deadline, self._on_timer)
        return future

    def retire(self) -> None:
        """Take no more actions, and close the connection once it has answered the earlier ones."""
        self.takes_actions = False
        if not self._unanswered:
            self.close()

    def close(self) -> None:
        """End the connection without waiting for the gateway. This is idempotent."""
        if self._is_closed:
            return
        self._is_closed, self.takes_actions = True, False
        self._timer.cancel()
        for task in (self._reading_task, self._ping_task):
            if task is not None:
                task.cancel()
        for sent in self._unanswered.values():
            if not sent.future.done():
                sent.future.set_result(None)
        self._unanswered.clear()

    def _lose(self, reason: str) -> None:
        if not self._is_closed:
            log.debug("lost the socket to %s: %s", without_credentials(self._url), reason)
            if not self._has_answered:
                self._report_failure()
            self.close()

    def _report_failure(self) -> None:
        if not self._has_failed:
            self._has_failed = True
            self._on_failure()

    def _deliver(self, data: bytes) -> None:
        result = decode_value(data, limit=len(data))  # aiohttp has applied the limit
        if not isinstance(result, dict) or not isinstance(action_id := result.get("action_id"), str):
            raise MalformedEncoding("expected a map with an action_id")
        if action_id not in self._unanswered:
            return  # it has timed out
        self._has_answered = True
        sent = self._unanswered.pop(action_id)
        action, future = sent.action, sent.future
        self._confirmed_end = max(self._confirmed_end, sent.end)
        if "error" in result:
            del result["action_id"]  # a refusal over HTTP has none, and callers may tell results apart by it
        if "error" in result and is_temporary_refusal(result):
            self._refused_nonces.setdefault(lane_of(action), set()).add(action.nonce)
        if not future.done():
            future.set_result(result)
        if not self.takes_actions or lacks_quorum(result) or len(self._refused_nonces) > MAX_REFUSED_LANES:
            self.retire()

    def _on_timer(self) -> None:
        now = self._loop.time()
        self._follow_progress(now)
        if overdue := [action_id for action_id, sent in self._unanswered.items() if self._expiry_of(sent) <= now]:
            self._time_out(overdue)
        if self._check_at <= now:
            self._check_at = now + CHECK_SECONDS
            self._check()
        if not self._is_closed:
            next_at = min([self._check_at, *map(self._expiry_of, self._unanswered.values())])
            self._timer = self._loop.call_at(max(next_at, now + _MIN_TIMER_SECONDS), self._on_timer)

    def _follow_progress(self, now: float) -> None:
        """Postpone the deadlines of the actions that are still on their way, if the link has moved data."""
        delivery = self._meter.sample()
        uploaded_bytes = delivery.acknowledged_bytes if delivery.is_pending else 0
        if delivery.received_bytes or uploaded_bytes >= _MIN_MOVED_BYTES:
            self._silent_checks = 0
        moved_bytes = max(uploaded_bytes, self._confirmed_end - self._sampled_end)
        self._sampled_end = self._confirmed_end
        self._unconfirmed_bytes = max(0, self._meter.written_bytes - delivery.unsent_bytes - self._confirmed_end)
        if moved_bytes >= _MIN_MOVED_BYTES:
            for sent in self._unanswered.values():
                if sent.end > self._confirmed_end:
                    sent.deadline = extend_deadline(sent.deadline, moved_bytes, now=now, seconds=self._timeout_seconds)

    def _expiry_of(self, sent: _Sent) -> float:
        """Return the deadline of an action, plus the time in which a proxy may still be forwarding it."""
        queued_bytes = min(max(0, sent.end - self._confirmed_end), self._unconfirmed_bytes)
        return sent.deadline + queued_bytes // PROXY_BYTES_PER_SECOND

    def _time_out(self, action_ids: list[str]) -> None:
        for action_id in action_ids:
            future = self._unanswered.pop(action_id).future
            if not future.done():
                future.set_exception(unreachable(self._url, TimeoutError()))
        if not self._has_answered:
            self._report_failure()
        self.retire()  # a late result would pass for that of the next attempt

    def _check(self) -> None:
        """Close the connection if it is unused or dead. Counting checks tolerates a program that blocks its loop."""
        if not self._unanswered:
            self._idle_checks += 1
            if self._idle_checks >= IDLE_CHECKS:
                self.close()
            return
        self._silent_checks += 1
        if self._silent_checks == 2:
            self._ping_task = self._loop.create_task(self._write(aiohttp.WSMsgType.PING), name="action-socket-ping")
        elif self._silent_checks > 2 + self._unconfirmed_bytes // (PROXY_BYTES_PER_SECOND * CHECK_SECONDS):
            self._lose("no response to a ping")

    async def _write(self, opcode: aiohttp.WSMsgType, data: bytes = b"") -> None:
        """Send a frame, without letting another task run."""
        self._meter.written_bytes += _FRAME_HEADER_BYTES + len(data)
        with suppress(aiohttp.ClientConnectionResetError):  # ``run`` learns of the loss too, and reports it
            await self._socket.send_frame(data, opcode)

    async def _disconnect(self) -> None:
        """Close the connection. aiohttp's own ``close`` would wait for the gateway."""
        self.close()
        await self._write(aiohttp.WSMsgType.CLOSE, aiohttp.WSCloseCode.OK.to_bytes(2))
        if not self._transport.is_closing():
            self._transport.abort()
        self._response.close()
