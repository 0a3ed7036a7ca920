"""Read the body of a request, and decompress it up to a limit.

aiohttp can decompress a body, but it does so before any handler has seen the request, and continues after the request
was refused. A client without a token could make a server inflate gigabytes. Every server therefore sets
``auto_decompress=False``, and a handler that has accepted a request reads it through this module.
"""

from __future__ import annotations

import zlib
from collections.abc import AsyncGenerator, Iterator

from aiohttp import web

from agentworld_core.errors import InvalidField, Unsupported
from agentworld_node.api.connections import PIECE_BYTES

MAX_GZIP_MEMBERS = 256
"""A gzip body may consist of several compressed streams. Empty ones cost time, and do not count toward the size."""
_WINDOW_BITS = {"gzip": 16 + zlib.MAX_WBITS, "deflate": zlib.MAX_WBITS}
"""zlib's names for the two formats. In HTTP, ``deflate`` means the zlib format, with its header."""


class UnsupportedMediaType(Unsupported):
    """The Content-Type or Content-Encoding of a request is not supported."""

    http_status = 415


def compression_of(request: web.Request) -> str | None:
    """Return ``gzip``, ``deflate``, or None for a plain body. Raises UnsupportedMediaType for any other encoding."""
    encoding = request.headers.get("Content-Encoding", "").lower()
    if encoding not in ("", "identity", "gzip", "deflate"):
        raise UnsupportedMediaType(
            "is not supported", field="Content-Encoding", value=encoding, remedy="use gzip, deflate or no encoding"
        )
    return None if encoding in ("", "identity") else encoding


async def read_chunks(request: web.Request) -> AsyncGenerator[bytes]:
    """Yield the decompressed body in chunks, none of which is empty. Nothing is decompressed ahead of the caller.

    Raises HTTPRequestEntityTooLarge if the body exceeds the application's ``client_max_size``, before or after
    decompression, and InvalidField if it is damaged.
    """
    compression, limit = compression_of(request), request.client_max_size
    decompressor = None if compression is None else _Decompressor(compression)
    received_bytes = decoded_bytes = 0
    _check_size(request.content_length or 0, limit)
    while data := await request.content.readany():
        received_bytes += len(data)
        _check_size(received_bytes, limit)
        for chunk in [data] if decompressor is None else decompressor.feed(data):
            decoded_bytes += len(chunk)
            _check_size(decoded_bytes, limit)
            yield chunk
    if decompressor is not None:
        decompressor.check_complete()


async def read_body(request: web.Request) -> bytes:
    """Return the whole decompressed body. A server with a memory budget uses ``ApiLimits.body`` instead."""
    return b"".join([chunk async for chunk in read_chunks(request)])


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise web.HTTPRequestEntityTooLarge(limit, size)


class _Decompressor:
    """Decompresses a ``gzip`` or ``deflate`` body as it arrives."""

    def __init__(self, compression: str):
        self._compression = compression
        self._stream = zlib.decompressobj(_WINDOW_BITS[compression])
        self._members = 0

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the content of the next part of the body, in pieces of at most PIECE_BYTES."""
        while data:
            if not self._members or self._stream.eof:
                self._start_member()
            try:
                while piece := self._stream.decompress(data, PIECE_BYTES):
                    yield piece
                    if self._stream.eof:
                        break
                    data = self._stream.unconsumed_tail
            except zlib.error:
                raise self._damaged() from None
            data = self._stream.unused_data

    def check_complete(self) -> None:
        """Raise InvalidField if the body has ended in the middle of a stream."""
        if self._members and not self._stream.eof:
            raise self._damaged()

    def _start_member(self) -> None:
        self._members += 1
        if self._members > MAX_GZIP_MEMBERS:
            raise InvalidField(f"has more than {MAX_GZIP_MEMBERS} members", field="body", remedy="compress it at once")
        self._stream = zlib.decompressobj(_WINDOW_BITS[self._compression])

    def _damaged(self) -> InvalidField:
        message = "is incomplete or does not match the request headers"
        remedy = "send the whole body, in the gzip format for gzip, or in the zlib format for deflate"
        return InvalidField(message, field="body", value=self._compression, remedy=remedy)
