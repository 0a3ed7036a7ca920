"""A TCP proxy in front of a gateway, which records the submissions on both routes and breaks them on demand."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from websockets.frames import BINARY, CLOSE, PING, PONG, Frame
from websockets.utils import apply_mask

from agentworld_core.codec import decode
from agentworld_core.messages import ActionEnvelope

STAGES = ("handshake", "upgrade", "ping", "pong", "action", "result")
"""The pieces of a WebSocket connection, in the order in which they pass the proxy."""

Fault = Callable[[str, int], str | None]
"""Gets a stage and how often it has occurred, and returns ``cut``, ``half``, ``hang``, ``strip`` or None.

A submission over HTTP has the stages ``post`` and ``response``. There and at ``handshake``, a status such as ``502``
answers with an HTML page. At ``action``, a code such as ``1009`` closes the WebSocket.
"""


class _Answer(ConnectionResetError):
    """The proxy ends a connection with a status or a close code of its own."""

    def __init__(self, code: int):
        page = b"HTTP/1.1 %d No\r\nContent-Type: text/html\r\nContent-Length: 6\r\nConnection: close\r\n\r\n<html>"
        self.data = page % code if code < 1000 else Frame(CLOSE, code.to_bytes(2)).serialize(mask=False)


class SocketProxy:
    """Forwards to a port on this machine. ``sockets`` has the actions that each WebSocket has delivered."""

    def __init__(self, port: int, fault: Fault):
        self.port, self.fault = port, fault
        self.url = ""
        self.seen: Counter[str] = Counter()
        self.handshakes: list[bytes] = []
        self.sockets: list[list[ActionEnvelope]] = []
        self.open_sockets = 0
        self.posts = 0
        self.tasks: list[asyncio.Task] = []
        self.stopped = asyncio.get_running_loop().create_future()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers, pumps, upgrades, posts = [writer], [], [], []
        self.tasks.append(asyncio.current_task())
        try:
            with suppress(ConnectionError):
                from_node, to_node = await asyncio.open_connection("127.0.0.1", self.port)
                writers.append(to_node)
                pumps.append(asyncio.create_task(self._requests(reader, to_node, upgrades, posts)))
                pumps.append(asyncio.create_task(self._responses(from_node, writer, upgrades, posts)))
                await asyncio.wait([*pumps, self.stopped], return_when=asyncio.FIRST_COMPLETED)
                for pump in pumps:
                    if pump.done() and isinstance(answer := pump.exception(), _Answer):
                        writer.write(answer.data)
        finally:
            for each in writers:
                each.transport.abort()
            for pump in pumps:
                pump.cancel()
            outcomes = await asyncio.gather(*pumps, return_exceptions=True)
        expected = (ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError)
        assert all(outcome is None or isinstance(outcome, expected) for outcome in outcomes), outcomes

    async def _requests(self, reader, writer, upgrades, posts) -> None:
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            if b"/v1/socket" in head:
                self.handshakes.append(head)
                upgrades.append(is_upgraded := asyncio.get_running_loop().create_future())
                await self._pass("handshake", head, writer)
                if await is_upgraded:
                    break
            else:
                length = re.search(rb"(?i)content-length: (\d+)", head)
                request = head + await reader.readexactly(int(length[1]) if length else 0)
                if head.startswith(b"POST /v1/actions"):
                    self.posts += 1
                    posts.append(head)
                    await self._pass("post", request, writer)
                else:
                    writer.write(request)
        self.sockets.append(actions := [])
        self.open_sockets += 1
        try:
            while True:
                opcode, frame, payload = await _read_frame(reader)
                await self._pass({BINARY: "action", PING: "ping"}.get(opcode, "other"), frame, writer)
                if opcode == BINARY:
                    actions.append(decode(ActionEnvelope, payload))
        finally:
            self.open_sockets -= 1

    async def _responses(self, reader, writer, upgrades, posts) -> None:
        while data := await reader.read(65_536):
            is_upgraded = data.startswith(b"HTTP/1.1 101")
            if upgrades:
                upgrades.pop().set_result(is_upgraded)
            if posts:
                posts.clear()
                await self._pass("response", data, writer)
                continue
            if not is_upgraded:
                writer.write(data)
                continue
            await self._pass("upgrade", data, writer)
            while True:
                opcode, frame, _ = await _read_frame(reader)
                await self._pass({BINARY: "result", PONG: "pong"}.get(opcode, "other"), frame, writer)

    async def _pass(self, stage: str, data: bytes, writer: asyncio.StreamWriter) -> None:
        self.seen[stage] += 1
        fault = self.fault(stage, self.seen[stage])
        if fault and fault.isdecimal():
            raise _Answer(int(fault))
        if fault == "hang":
            await asyncio.Event().wait()
        if fault == "half":
            writer.write(data[: len(data) // 2])
        if fault in ("cut", "half"):
            raise ConnectionResetError
        writer.write(re.sub(rb"(?im)^(upgrade|connection):.*\n", b"", data) if fault == "strip" else data)


async def _read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes, bytes]:
    """Return the opcode, the bytes and the unmasked payload of the next frame."""
    head = await reader.readexactly(2)
    extension = await reader.readexactly({126: 2, 127: 8}.get(head[1] & 127, 0))
    mask = await reader.readexactly(4 if head[1] & 128 else 0)
    body = await reader.readexactly(int.from_bytes(extension) if extension else head[1] & 127)
    payload = apply_mask(body, mask) if mask else body
    return head[0] & 15, head + extension + mask + body, payload


@asynccontextmanager
async def socket_proxy(port: int, fault: Fault = lambda _stage, _count: None) -> AsyncIterator[SocketProxy]:
    proxy = SocketProxy(port, fault)
    server = await asyncio.start_server(proxy.serve, "127.0.0.1", 0)
    proxy.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield proxy
    finally:
        server.close()
        proxy.stopped.set_result(None)
        await asyncio.gather(*proxy.tasks)
