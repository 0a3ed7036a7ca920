"""Relay the bytes of a guest's WebSocket between the share proxy and the gateway.

The tunnel does not parse frames, so the gateway's limits, deadlines and close codes reach the guest unchanged. It stops
reading from one side as soon as the other side does not accept data. It therefore holds about one read for each
direction, which is charged to the guest's account.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import cast

from agentworld_node.api.connections import PIECE_BYTES, Connection
from agentworld_node.util.tcp_options import TCP_NOTSENT_LOWAT

PAUSED_READ_BYTES = 256 * 1024
"""The input that a connection with TLS still buffers after it was told to stop reading."""


async def relay(connection: Connection, gateway: asyncio.Transport) -> None:
    """Connect a guest to the gateway after both handshakes, and return when the guest's connection is closed."""
    guest_end, gateway_end = _End(connection), _End(connection)
    guest_end.peer, gateway_end.peer = gateway_end, guest_end
    http_protocol = gateway.get_protocol()
    # Without these limits, the transport and the kernel would buffer megabytes that no account pays for.
    gateway.set_write_buffer_limits(high=1, low=0)
    with suppress(OSError):  # not every kernel has these options, and they only save memory
        sock = gateway.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES)
        if TCP_NOTSENT_LOWAT is not None:
            sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, PIECE_BYTES)
    gateway.set_protocol(gateway_end)
    gateway_end.connection_made(gateway)
    try:
        connection.upgrade(guest_end)
        await guest_end.lost.wait()
    finally:
        # If the share ends, this also closes the guest's connection. A TLS transport raises if it is already lost.
        if not gateway_end.lost.is_set():
            gateway.abort()
        http_protocol.connection_lost(None)  # aiohttp would otherwise wait for this when its session is closed


class _End(asyncio.Protocol):
    """One of the two connections of a tunnel. ``guest`` is the connection that pays for the memory of both."""

    peer: _End
    transport: asyncio.Transport

    def __init__(self, guest: Connection):
        self.lost = asyncio.Event()
        self._guest = guest

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def connection_lost(self, _exc: Exception | None) -> None:
        self.lost.set()
        if not self.peer.transport.is_closing():
            self.peer.transport.close()  # unlike an abort, this still delivers a close frame

    def data_received(self, data: bytes) -> None:
        if not self.peer.transport.is_closing():
            self.peer.transport.write(data)
            self._charge()

    def pause_writing(self) -> None:
        if not self.peer.transport.is_closing():
            self.peer.transport.pause_reading()

    def resume_writing(self) -> None:
        if not self.peer.transport.is_closing():
            self.peer.transport.resume_reading()
            self._charge()

    def _charge(self) -> None:
        if self.transport.is_closing() or self.peer.transport.is_closing():
            return
        unsent_bytes = self.transport.get_write_buffer_size() + self.peer.transport.get_write_buffer_size()
        if unsent_bytes:
            self._guest.account.charge("handler", unsent_bytes + PAUSED_READ_BYTES)
        else:
            self._guest.account.charge("handler", 0)
            self._guest.note_exchange()
