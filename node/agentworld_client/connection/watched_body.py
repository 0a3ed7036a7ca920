"""The body of a large HTTP request, whose upload a ``Transfer`` follows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from aiohttp.abc import AbstractStreamWriter
from aiohttp.payload import Payload

from agentworld_client.connection.progress import LinkMeter

_WRITE_BYTES = 256 * 1024  # a larger write would block the event loop


class WatchedBody(Payload):
    """A request body that tells ``watch_upload`` which connection carries it."""

    _autoclose = True  # it holds no file

    def __init__(self, data: bytes, watch_upload: Callable[[asyncio.WriteTransport], LinkMeter]):
        super().__init__(data)
        self._size, self._watch_upload = len(data), watch_upload

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return bytes(self._value).decode(encoding, errors)

    async def write(self, writer: AbstractStreamWriter) -> None:
        transport = writer.transport
        if transport is None:
            raise ConnectionResetError("the connection was closed")
        meter, data = self._watch_upload(transport), memoryview(self._value)
        for start in range(0, len(data), _WRITE_BYTES):
            piece = data[start : start + _WRITE_BYTES]
            meter.written_bytes += len(piece)
            await writer.write(piece)
