"""The route ``GET /v1/socket``: a WebSocket that takes one CBOR action in each message, and returns one result for it.

This module reads and writes the messages, and ``ActionStream`` submits them. A socket stops reading while its client
does not read, while it has too many unanswered actions, and while the gateway's queue or the memory budget is short of
room. It also rests after many refusals (``refusal_pacing``). The kernel then slows the client down. Sockets that have
more to read take turns.

No socket has a timer. One task of the server checks the deadlines of all sockets every second.

The first line of the handler's docstring is its summary in ``/openapi.json``.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import OrderedDict
from contextlib import closing
from typing import cast

from aiohttp import web
from websockets.frames import CloseCode, Opcode

from agentworld_core.codec import decode, encode_nested
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import MAX_PAYLOAD_BYTES, ActionEnvelope
from agentworld_core.values import ITEMS_AS_GIVEN, SORTED, Order
from agentworld_node.api.action_stream import MAX_UNANSWERED_BYTES, ActionStream
from agentworld_node.api.budget import FREE_BYTES
from agentworld_node.api.connections import PIECE_BYTES, Connection, connection_of
from agentworld_node.api.frames import FrameError, FrameReader, answer_close, build_close_frame, build_frame
from agentworld_node.api.handshake import build_handshake_response, check_origin
from agentworld_node.api.submission import Submitter, parse_wait
from agentworld_node.gateway.client_admission import stopping_error
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

MAX_MESSAGE_BYTES = MAX_PAYLOAD_BYTES + 4096
MAX_ARRIVING_BYTES = 4 * 1024 * 1024
"""The limit on the actions of all sockets in the gateway's queue. Evicting a connection would not free this memory."""
MAX_UNPROVEN_BYTES = 32 * 1024
"""The unanswered actions of a socket that has not shown its agent's key. The owner's actions queue behind them."""
FRAMES_PER_TURN = 32
MAX_FRAMES_PER_ITERATION = 512
"""The frames that all sockets together handle before the event loop serves the rest of the node."""
MAX_EXTRA_FRAMES = 256
"""The frames that a client may send between two checks without completing a message: pings, pongs and fragments."""
CHECK_INTERVAL_SECONDS = 1.0
IDLE_SECONDS = 180.0
"""A socket without frames or results for this long is closed. This is above the longest wait for a commit."""
CLOSE_SECONDS = 2.0
"""How long a client may take to confirm a close. Closing at once could reset the connection, and lose the reason."""
SHUTDOWN_SECONDS = 0.5
_RESULT_ORDER = Order(parts={"results": ITEMS_AS_GIVEN}, rest=SORTED)


class ActionSockets:
    """The open sockets of one server, and the order in which they read and write."""

    def __init__(self, submitter: Submitter):
        self.submitter = submitter
        self.open: set[ActionSocket] = set()
        self.handled_frames = 0
        self._arriving_bytes = 0
        self._due: dict[ActionSocket, None] = {}
        self._waiting_for_room = OrderedDict["ActionSocket", None]()
        self._is_scheduled = False

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Accept a handshake, and return when the connection is closed."""
        check_origin(request)
        wait_seconds = parse_wait(request, default="committed")
        response, connection = build_handshake_response(request), connection_of(request)
        if self.submitter.node.stopping.is_set():
            raise stopping_error()
        with self.submitter.limits.socket(request):
            await response.prepare(request)
            connection_of(request)  # raises if the client has disconnected
            socket = ActionSocket(self, connection, wait_seconds=wait_seconds)
            self.open.add(socket)
            try:
                connection.upgrade(socket)
                await asyncio.shield(socket.lost)
            finally:
                self.open.discard(socket)
                self._waiting_for_room.pop(socket, None)
                connection.abort()
        return response

    async def check_deadlines(self) -> None:
        """End the overdue waits of all sockets, until canceled."""
        while True:
            await sleep_aligned(CHECK_INTERVAL_SECONDS)
            self._check_each(time.monotonic())

    def _check_each(self, now: float) -> None:
        for socket in list(self.open):
            socket.check_deadlines(now)

    async def close_all(self) -> None:
        """Send the current results and a close frame to every client, because the node is stopping."""
        sockets = list(self.open)
        for socket in sockets:
            socket.shut_down()
        if sockets:
            await asyncio.wait([socket.lost for socket in sockets], timeout=SHUTDOWN_SECONDS)
        for socket in sockets:
            socket.abort()

    def schedule(self, socket: ActionSocket) -> None:
        """Let a socket write and read in the next iteration of the event loop."""
        self._due[socket] = None
        self._schedule_turn()

    def must_wait(self) -> bool:
        """Return whether a socket must call ``wait_for_room`` instead of reading."""
        return bool(self._waiting_for_room) or not self._has_room()

    def wait_for_room(self, socket: ActionSocket) -> None:
        """Let a socket read when the node can take more actions, after the sockets that are waiting already."""
        self._waiting_for_room[socket] = None
        self._schedule_turn()

    def count_arriving(self, size: int) -> None:
        """Add a positive or negative number to the bytes in the gateway's queue."""
        self._arriving_bytes += size
        if self._waiting_for_room:
            self._schedule_turn()

    def _has_room(self) -> bool:
        return self._arriving_bytes < MAX_ARRIVING_BYTES and self.handled_frames < MAX_FRAMES_PER_ITERATION

    def _schedule_turn(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_turn)

    def _run_turn(self) -> None:
        self._is_scheduled, self.handled_frames = False, 0
        due, self._due = self._due, {}
        for socket in due:
            socket.take_turn()
        while self._waiting_for_room and self._has_room():
            socket, _ = self._waiting_for_room.popitem(last=False)
            socket.take_turn(is_next=True)
        if self._waiting_for_room and self._arriving_bytes < MAX_ARRIVING_BYTES:
            self._schedule_turn()


ACTION_SOCKETS: web.AppKey[ActionSockets] = web.AppKey("action_sockets", ActionSockets)


async def action_socket(request: web.Request) -> web.StreamResponse:
    """Open a WebSocket that takes one CBOR action in each binary message, and returns one CBOR result for each."""
    return await request.app[ACTION_SOCKETS].serve(request)


class ActionSocket(asyncio.Protocol):
    """One connection after its handshake."""

    _transport: asyncio.Transport

    def __init__(self, sockets: ActionSockets, connection: Connection, *, wait_seconds: int):
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sockets, self._connection, self._guard = sockets, connection, sockets.submitter.guard
        self._stream = ActionStream(sockets.submitter, connection, owner=self, wait_seconds=wait_seconds)
        self._reader = FrameReader(MAX_MESSAGE_BYTES)
        self._active_at = time.monotonic()
        self._extra_frames = 0
        self._is_read_paused = self._is_write_paused = False
        self._is_closing = self._is_unreadable = self._has_answered = False
        # Once this is set, it also refuses the actions that are still in the gateway's queue.
        self._final_error: AgentWorldError | None = None
        self._delayed_close: tuple[int, str] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._connection.on_revoked = self.check_permit
        self._connection.on_displaced = self._announce_displacement

    def connection_lost(self, _exc: Exception | None) -> None:
        self._stop()
        self._reader.clear()
        self.lost.set_result(None)
        # The stream refers to this object, and nodes collect reference cycles rarely.
        del self._stream

    def data_received(self, data: bytes) -> None:
        if not self._is_unreadable:
            self._reader.feed(data)
            self.take_turn()

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self.schedule()

    def schedule(self) -> None:
        """Arrange a turn in the next iteration of the event loop."""
        self._sockets.schedule(self)

    def count_arriving(self, size: int) -> None:
        """Add a positive or negative number to the bytes in the gateway's queue."""
        self._sockets.count_arriving(size)

    def check_permit(self) -> AgentWorldError | None:
        """Return the reason why the client may no longer submit, and close the socket if there is one."""
        if self._final_error is None and (error := self._guard.recheck(self._connection)):
            self._final_error = error
            self._close(CloseCode.POLICY_VIOLATION, str(error))
        return self._final_error

    def fail(self) -> None:
        """Close the socket after an unexpected error, which the caller has logged."""
        self._final_error = AgentWorldError("internal server error; see the node's log for details")
        self._close(CloseCode.INTERNAL_ERROR, str(self._final_error))

    def abort(self) -> None:
        """Close the connection at once."""
        self._connection.abort()

    def take_turn(self, *, is_next: bool = False) -> None:
        """Write the results that are ready, and read some frames. ``is_next`` ends its ``wait_for_room``."""
        if self._transport.is_closing():
            return
        try:
            if self._is_closing:
                self._await_confirmation()
            else:
                if self._stream.has_results and not self._is_write_paused:
                    self._write_results()
                self._read(is_next=is_next)
        except FrameError as error:
            self._is_unreadable = True
            self._reader.clear()
            self._reject(error.code, str(error))
        except Exception:  # it would otherwise end the turns of the other sockets
            log.exception("failed to serve a WebSocket")
            self.fail()
        self._connection.account.charge("handler", self._reader.buffered_bytes + self._stream.held_bytes)

    def check_deadlines(self, now: float) -> None:
        """End the overdue waits for a commit, and close the socket if it is idle or its client does not confirm."""
        self._extra_frames = 0
        if self._is_closing:
            if now - self._active_at >= CLOSE_SECONDS:
                self.abort()
            return
        self._stream.expire(now)
        if 0 < self._stream.rest_until <= now:
            self._stream.rest_until = 0.0
            self.schedule()
            if self._delayed_close is not None:
                self._close(*self._delayed_close)
        if now - self._active_at >= IDLE_SECONDS:
            self._close(CloseCode.GOING_AWAY, f"the socket was idle for {IDLE_SECONDS:g} s; open a new one")

    def shut_down(self) -> None:
        """Send the current result of every action in the mempool, and close the socket."""
        if not self._is_closing and not self._transport.is_closing():
            self._stream.end_waits()
            while self._stream.has_results and not self._is_write_paused:
                self._write_results()
            self._close(CloseCode.GOING_AWAY, str(stopping_error()))

    def _announce_displacement(self) -> None:
        reason = "this agent has too many connections that have sent no new action; open a new one to act"
        self._close(CloseCode.TRY_AGAIN_LATER, reason)

    def _write_results(self) -> None:
        """Send the results that are ready with one write. If they exceed PIECE_BYTES, leave the rest for later."""
        messages, size = [], 0
        with closing(self._stream.take_results()) as results:
            for fields in results:
                messages.append(message := build_frame(Opcode.BINARY, encode_nested(fields, _RESULT_ORDER)))
                size += len(message)
                if size >= PIECE_BYTES:
                    self.schedule()
                    break
        self._connection.confirm_write()
        if not self._transport.is_closing():
            self._transport.write(b"".join(messages))
        self._active_at, self._has_answered = time.monotonic(), True

    def _read(self, *, is_next: bool) -> None:
        """Handle the frames that have arrived. Stop receiving if many of them have to wait."""
        if self._stream.refused.has_overflowed:
            reason = "too many refused actions were not sent again; wait for results before sending more"
            self._close(CloseCode.TRY_AGAIN_LATER, reason)
            return
        is_drained = not self._is_write_paused and self._read_frames(is_next=is_next)
        if self._is_closing:
            return
        has_backlog = self._reader.buffered_bytes > FREE_BYTES
        if self._has_answered and not (has_backlog or self._is_write_paused or self._stream.refused.count):
            self._has_answered = False
            self._connection.note_exchange()
        must_pause = has_backlog and not is_drained
        if must_pause and not self._is_read_paused:
            self._transport.pause_reading()
        elif self._is_read_paused and not must_pause:
            self._transport.resume_reading()
        self._is_read_paused = must_pause

    def _read_frames(self, *, is_next: bool) -> bool:
        """Return True if no complete frame is left. Otherwise a later event gives the socket another turn."""
        if not self._reader.buffered_bytes:
            return True
        if self.check_permit() is not None:
            return False
        if not is_next and self._sockets.must_wait():
            self._sockets.wait_for_room(self)
            return False
        for _ in range(FRAMES_PER_TURN):
            if self._stream.rest_until or (self._stream.unanswered_bytes and not self._may_hold_more()):
                return False
            frame = self._reader.next_frame()
            if frame is None:
                return True
            self._handle_frame(*frame)
            if self._is_closing or self._is_write_paused:
                return False
            if not self._reader.buffered_bytes:
                return True
        self.schedule()
        return False

    def _may_hold_more(self) -> bool:
        limit = MAX_UNPROVEN_BYTES if self._connection.share.is_unproven else MAX_UNANSWERED_BYTES
        return self._stream.unanswered_bytes < limit and self._connection.budget.has_spare_room()

    def _handle_frame(self, opcode: Opcode, payload: bytes) -> None:
        self._active_at = time.monotonic()
        self._sockets.handled_frames += 1
        if opcode is Opcode.BINARY:
            try:
                action = decode(ActionEnvelope, payload, limit=MAX_MESSAGE_BYTES)
            except AgentWorldError as error:
                self._reject(CloseCode.INVALID_DATA, f"a message is not one CBOR action: {error}")
            else:
                self._stream.add(action, len(payload))
        elif opcode is Opcode.CLOSE:
            self._close(*answer_close(payload))
            self._transport.close()
        elif self._extra_frames >= MAX_EXTRA_FRAMES:
            raise FrameError(CloseCode.TRY_AGAIN_LATER, "too many pings, pongs or fragments; send fewer")
        else:
            self._extra_frames += 1
            if opcode is Opcode.PING:
                self._transport.write(build_frame(Opcode.PONG, payload))

    def _reject(self, code: int, reason: str) -> None:
        """Close the socket because of invalid data. Do it late for a client that keeps reconnecting to send more."""
        if seconds := self._sockets.submitter.limits.refusals.charge_socket(self._connection.share):
            self._stream.rest_until, self._delayed_close = time.monotonic() + seconds, (code, reason)
        else:
            self._close(code, reason)

    def _close(self, code: int, reason: str) -> None:
        """Send a close frame. The client will send its unanswered actions again."""
        if self._is_closing:
            return
        self._stop()
        if not self._transport.is_closing():
            self._transport.write(build_close_frame(code, reason))
            self._transport.resume_reading()
            self.schedule()

    def _stop(self) -> None:
        self._is_closing, self._active_at = True, time.monotonic()
        self._stream.stop()

    def _await_confirmation(self) -> None:
        """Discard the client's frames up to its close frame. A client that keeps sending is left to the deadline."""
        for _ in range(MAX_EXTRA_FRAMES):
            frame = self._reader.next_frame()
            if frame is None:
                return
            if frame[0] is Opcode.CLOSE:
                self._transport.close()
                return
        self._is_unreadable = True
        self._reader.clear()
