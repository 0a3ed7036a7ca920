"""A proxy in front of an S3 server, which records each request, and can delay it or hand it to a test."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from urllib.parse import unquote

END_OF_HEAD = b"\r\n\r\n"


@dataclass(frozen=True)
class Request:
    """An HTTP request as the client has sent it, so that its signature stays valid."""

    head: bytes
    body: bytes

    @property
    def target(self) -> str:
        return unquote(self.head.split(b" ", 2)[1].decode())

    @property
    def kind(self) -> str:
        """The HTTP method, or LIST for a listing."""
        return "LIST" if "list-type=" in self.target else self.head.partition(b" ")[0].decode()


@dataclass(kw_only=True)
class BucketProxy:
    """Forwards each request to the server on ``server_port`` after ``delay_seconds``.

    If ``intercept`` returns bytes for a request, the client gets them instead, and its connection is closed.
    """

    server_port: int
    delay_seconds: float = 0.0
    intercept: Callable[[Request], Awaitable[bytes | None]] | None = None
    port: int = 0
    requests: list[Request] = field(default_factory=list)

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[BucketProxy]:
        tasks: list[asyncio.Task[None]] = []

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            tasks.append(asyncio.create_task(self._serve(reader, writer)))
            tasks[-1].add_done_callback(lambda _: writer.close())

        server = await asyncio.start_server(accept, "127.0.0.1", 0, backlog=1024)
        self.port = server.sockets[0].getsockname()[1]
        try:
            yield self
        finally:
            server.close()
            for task in tasks:
                task.cancel()
            for outcome in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(outcome, Exception):
                    raise outcome

    async def deliver(self, request: Request, *, is_cut: bool = False) -> bytes:
        """Send the server a request, and return its answer. With ``is_cut``, only half of the body arrives."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.server_port)
        with closing(writer):
            writer.write(request.head.replace(END_OF_HEAD, b"\r\nconnection: close" + END_OF_HEAD))
            writer.write(request.body[: len(request.body) // 2] if is_cut else request.body)
            if is_cut:
                writer.write_eof()
            return await asyncio.wait_for(reader.read(), 120)

    async def _serve(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection("127.0.0.1", self.server_port)
        answers = asyncio.create_task(_copy(from_server, to_client))
        try:
            while request := await _read_request(from_client):
                self.requests.append(request)
                if self.intercept and (answer := await self.intercept(request)) is not None:
                    to_client.write(answer)
                    return
                await asyncio.sleep(self.delay_seconds)
                to_server.write(request.head + request.body)
        finally:
            answers.cancel()
            to_server.close()


async def _read_request(reader: asyncio.StreamReader) -> Request | None:
    """Return the next request, or None if the client has disconnected."""
    try:
        head = await reader.readuntil(END_OF_HEAD)
        length = re.search(rb"(?im)^content-length: *(\d+)", head)
        return Request(head, await reader.readexactly(int(length[1]) if length else 0))
    except asyncio.IncompleteReadError, ConnectionError:
        return None


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(256 * 1024):
            writer.write(data)
            await writer.drain()
