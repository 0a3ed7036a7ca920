"""Deadlines for transfers between a client and a gateway, which count silence instead of the total time.

Every byte that moves postpones the deadline a little, but never beyond one timeout from now. A transfer of any size
therefore succeeds on a slow link, and fails if the peer falls silent or only trickles.

A sender cannot tell progress from its writes, because the kernel accepts megabytes at once. On Linux, it reads the
kernel's count of acknowledged bytes. Even those may still be queued in a proxy or a tunnel, so the sender also allows
time for that queue to drain.
"""

from __future__ import annotations

import asyncio
import math
import socket
import struct
from typing import NamedTuple

MIN_BYTES_PER_TIMEOUT = 32 * 1024
"""The lowest average rate of a transfer. With a timeout of 30 s, this is about 1 KB/s."""
PROXY_BYTES_PER_SECOND = 32 * 1024
"""The rate that a sender assumes for the part of the path that it cannot observe."""
# Fields of Linux's struct tcp_info: unacknowledged packets, acknowledged and received bytes, and bytes not yet sent.
_TCP_INFO = struct.Struct("=24xI92xQQ8xI")


def extend_deadline(deadline: float, moved_bytes: int, *, now: float, seconds: float) -> float:
    """Return the deadline of a transfer with a timeout of ``seconds``, after further bytes have moved."""
    if math.isinf(seconds):
        return deadline
    return max(deadline, min(now + seconds, deadline + seconds * moved_bytes / MIN_BYTES_PER_TIMEOUT))


class Delivery(NamedTuple):
    """The kernel's counters of a TCP connection. ``is_pending`` tells whether any written data is unacknowledged."""

    is_pending: bool
    acknowledged_bytes: int
    received_bytes: int
    unsent_bytes: int


def read_delivery(transport: asyncio.WriteTransport) -> Delivery | None:
    """Return the counters of a connection, or None if it is closed or the platform lacks them."""
    try:
        tcp_info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        unacknowledged, acknowledged, received, unsent = _TCP_INFO.unpack(tcp_info)
    except OSError, ValueError, AttributeError, struct.error:
        return None
    is_pending = bool(unacknowledged or unsent or transport.get_write_buffer_size())
    return Delivery(is_pending, acknowledged, received, unsent)


class LinkMeter:
    """Measures the traffic of a connection between two samples. The caller adds its writes to ``written_bytes``."""

    def __init__(self, transport: asyncio.WriteTransport):
        self.written_bytes = 0
        self._transport = transport
        self._previous = self._read()

    def sample(self) -> Delivery:
        """Return the bytes acknowledged and received since the previous sample, and the current backlog."""
        if self._transport.is_closing():
            return Delivery(False, 0, 0, 0)
        previous, current = self._previous, self._read()
        self._previous = current
        return Delivery(
            current.is_pending,
            max(0, current.acknowledged_bytes - previous.acknowledged_bytes),
            max(0, current.received_bytes - previous.received_bytes),
            current.unsent_bytes + self._transport.get_write_buffer_size(),
        )

    def _read(self) -> Delivery:
        if (delivery := read_delivery(self._transport)) is not None:
            return delivery
        # Without the kernel's counters, the bytes that the kernel has accepted count as acknowledged.
        buffered_bytes = 0 if self._transport.is_closing() else self._transport.get_write_buffer_size()
        return Delivery(buffered_bytes > 0, self.written_bytes - buffered_bytes, 0, 0)
