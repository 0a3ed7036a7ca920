"""A load generator that writes prepared bytes to open HTTP or WebSocket connections.

It shares the cores with the nodes under test, so any CPU time that it uses lowers their result. An HTTP library would
need several hundred microseconds for each request. This module only finds the end of each answer while the clock runs,
and the caller decodes the answers afterwards.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import ssl
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from collections.abc import Generator as Parser
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from websockets.frames import BINARY, CLOSE, PING, PONG, TEXT, Frame, Opcode
from websockets.streams import StreamReader

TIMEOUT_SECONDS = 300
_CONTENT_LENGTH = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
_UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}


@dataclass(frozen=True, kw_only=True)
class Target:
    """A server. With a ``socket_path``, its connections are WebSockets, and otherwise they use HTTP."""

    url: str
    socket_path: str = ""
    token: str = field(default="", repr=False)
    tls: ssl.SSLContext | None = None

    def build_request(self, method: str, path: str, headers: dict[str, str], body: bytes = b"") -> bytes:
        # The server parses the headers that common clients send, and that work belongs to a request.
        usual = {"Host": urlsplit(self.url).netloc, "Accept": "*/*", "Accept-Encoding": "gzip", "User-Agent": "bench"}
        if self.token:
            usual["Authorization"] = f"Bearer {self.token}"
        if body:
            usual["Content-Length"] = str(len(body))
        lines = "".join(f"{name}: {value}\r\n" for name, value in (usual | headers).items())
        return f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body


def build_frame(payload: bytes, kind: Opcode = BINARY) -> bytes:
    """Return a client's WebSocket frame."""
    return Frame(kind, payload).serialize(mask=True)


class Connection(asyncio.Protocol):
    """Passes the body of each response, or each WebSocket message, to ``on_answer``."""

    def __init__(self, target: Target, on_answer: Callable[[Connection, bytes], None]):
        self._target = target
        self._on_answer = on_answer
        self._buffer = b""
        self._frames = StreamReader()
        self._parser = self._take_frames()
        self._opened = asyncio.get_running_loop().create_future()
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Gets the reason when the connection ends."""
        self._reason = "the server closed it"
        self.due = 0.0
        """The time for which the unanswered message was scheduled."""

    async def open(self) -> None:
        """Connect, and wait for a first response, so that the server has done its work for a new connection."""
        address = urlsplit(self._target.url)
        await asyncio.get_running_loop().create_connection(
            lambda: self, address.hostname, address.port, ssl=self._target.tls
        )
        await asyncio.wait([self._opened, self.lost], return_when=asyncio.FIRST_COMPLETED)
        if self.lost.done():
            raise ConnectionError(self.lost.result())

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        path = self._target.socket_path
        transport.write(self._target.build_request("GET", path or "/livez", _UPGRADE if path else {}))

    def connection_lost(self, error: Exception | None) -> None:
        self.lost.set_result(f"a connection to {self._target.url} has ended: {error or self._reason}")

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while self._buffer and not (self._target.socket_path and self._opened.done()):
            if not self._take_response():
                return
        if self._buffer:
            self._frames.feed_data(self._buffer)
            self._buffer = b""
            next(self._parser)

    def _take_response(self) -> bool:
        head, found, rest = self._buffer.partition(b"\r\n\r\n")
        length = _CONTENT_LENGTH.search(head)
        size = int(length[1]) if length else 0
        if not found or len(rest) < size:
            return False
        body, self._buffer = rest[:size], rest[size:]
        is_expected = head.startswith(b"HTTP/1.1 101") if self._target.socket_path else length is not None
        if not is_expected:
            self._abort(f"unexpected response {head!r} {body!r}")
        elif self._opened.done():
            self._on_answer(self, body)
        else:
            self._opened.set_result(None)
        return True

    def _take_frames(self) -> Parser[None]:
        while True:
            frame = yield from Frame.parse(self._frames.read_exact, mask=False)
            if frame.fin and frame.opcode in (BINARY, TEXT):
                self._on_answer(self, bytes(frame.data))
            elif frame.opcode is PING:
                self.transport.write(build_frame(frame.data, PONG))
            elif frame.opcode is CLOSE:
                self._abort(f"close code {int.from_bytes(frame.data[:2])} {bytes(frame.data[2:])!r}")
            else:
                self._abort(f"unexpected frame {frame}")

    def _abort(self, reason: str) -> None:
        self._reason, self._buffer = reason, b""
        self._frames.discard()
        self.transport.abort()


@asynccontextmanager
async def opened(connections: Sequence[Connection]) -> AsyncIterator[None]:
    """Open the connections, one after the other so that no listen queue overflows, and close them at the end."""
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            for connection in connections:
                await connection.open()
        yield
    finally:
        made = [connection for connection in connections if hasattr(connection, "transport")]
        for connection in made:
            connection.transport.abort()
        if made:
            await asyncio.wait([connection.lost for connection in made], timeout=TIMEOUT_SECONDS)


class _Lane:
    """The messages for one target. ``backlog`` has the times of those that are due but have no free connection."""

    def __init__(self, messages: Iterable[bytes]):
        self._messages = iter(messages)
        self.upcoming = next(self._messages, None)
        self.free: deque[Connection] = deque()
        self.backlog: deque[float] = deque()

    def send(self, connection: Connection, due: float) -> None:
        connection.due = due
        connection.transport.write(self.upcoming)
        self.upcoming = next(self._messages, None)


class Generator:
    """Sends each target its messages over ``connections`` connections, with at most one unanswered on each.

    Without an ``interval``, a connection sends its next message when it gets an answer. Otherwise one message is due
    every ``interval`` seconds, for the targets in turn. Its latency then counts from that time, because a stall would
    otherwise hide the delay of the messages behind it.
    """

    def __init__(self, messages: dict[Target, Iterable[bytes]], *, connections: int, interval: float | None = None):
        self._interval = interval
        self._lanes = [_Lane(own_messages) for own_messages in messages.values()]
        self._lane_of = {
            Connection(target, self._note_answer): lane
            for target, lane in zip(messages, self._lanes, strict=True)
            for _ in range(connections)
        }
        self._unanswered = 0
        self._finished = asyncio.get_running_loop().create_future()
        self.connections = list(self._lane_of)
        self.answers: list[bytes] = []
        self.latencies: list[float] = []
        self.started = self.seconds = self.cpu_seconds = 0.0

    async def run(self) -> None:
        """Send all messages over the ``opened`` connections, and wait for their answers."""
        for connection, lane in self._lane_of.items():
            lane.free.append(connection)
            connection.lost.add_done_callback(self._fail)
        cpu_before, self.started = time.process_time(), time.perf_counter()
        if self._interval is None:
            for connections in zip(*(lane.free for lane in self._lanes), strict=True):
                for connection in connections:
                    self._send(connection, time.perf_counter())
        else:
            await self._send_evenly(self._interval)
        self._finish_if_answered()
        while not self._finished.done():
            self._check_progress()
            await asyncio.wait([self._finished], timeout=10)
        self.cpu_seconds = time.process_time() - cpu_before
        self._finished.result()

    async def _send_evenly(self, interval: float) -> None:
        for number, lane in enumerate(itertools.cycle(self._lanes)):
            if self._finished.done() or not any(each.upcoming for each in self._lanes):
                return
            self._check_progress()
            due = self.started + number * interval
            await asyncio.sleep(due - time.perf_counter())
            if lane.free:
                self._send(lane.free.popleft(), due)
            else:
                lane.backlog.append(due)

    def _check_progress(self) -> None:
        if time.perf_counter() > self.started + self.seconds + TIMEOUT_SECONDS:
            raise TimeoutError(f"{self._unanswered} messages are open, and none was answered for {TIMEOUT_SECONDS} s")

    def _send(self, connection: Connection, due: float) -> None:
        lane = self._lane_of[connection]
        if lane.upcoming and not connection.lost.done():
            self._unanswered += 1
            lane.send(connection, due)

    def _note_answer(self, connection: Connection, answer: bytes) -> None:
        now, lane = time.perf_counter(), self._lane_of[connection]
        self.answers.append(answer)
        self.latencies.append(now - connection.due)
        self.seconds = now - self.started
        self._unanswered -= 1
        if self._interval is None:
            self._send(connection, now)
        elif lane.backlog:
            self._send(connection, lane.backlog.popleft())
        else:
            lane.free.append(connection)
        self._finish_if_answered()

    def _finish_if_answered(self) -> None:
        if not self._unanswered and not self._finished.done() and not any(lane.upcoming for lane in self._lanes):
            self._finished.set_result(None)

    def _fail(self, lost: asyncio.Future[str]) -> None:
        if not self._finished.done():
            self._finished.set_exception(ConnectionError(lost.result()))
