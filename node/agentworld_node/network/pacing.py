"""Keep the unsent data in a TCP socket to what the link carries in a moment.

Bytes in a socket cannot be overtaken, so a vote waits for all of them. A fixed limit is either seconds long on a slow
link, or wastes CPU time on a fast one. The limit therefore follows the kernel's own estimate of the rate: the
congestion window for each round trip. Data that is on its way does not count, so a long link is still filled.

The event loop's TLS transport hides a further buffer of 64 kB, and reports only when that is full. To leave it empty,
a stream asks the socket itself whether it may write.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
import select
import socket
import struct
import sys
import termios
from collections.abc import Callable

from agentworld_node.network.frames import MAX_FRAGMENT_BYTES, MIN_FRAGMENT_BYTES
from agentworld_node.util.tcp_options import TCP_NOTSENT_LOWAT, TCP_USER_TIMEOUT

logger = logging.getLogger(__name__)

_UNSENT_SECONDS = 0.05
_MAX_UNSENT_BYTES = 256 * 1024
# Linux's struct tcp_info, up to the fields snd_mss, rtt (in microseconds) and snd_cwnd (in segments).
_TCP_INFO = struct.Struct("=16xI48xI8xI")


def unsent_limit(bytes_per_second: float) -> int:
    """Return the unsent bytes below which a socket takes more data: a power of two, so that it rarely changes."""
    wanted = min(int(bytes_per_second * _UNSENT_SECONDS), _MAX_UNSENT_BYTES)
    return max(1 << wanted.bit_length() >> 1, MIN_FRAGMENT_BYTES)


class PacedSocket:
    """Decides how much a stream may write to its socket. ``on_writable`` is called when a full socket has drained.

    The socket's transport owns it. Call ``close`` before the transport closes.
    """

    def __init__(self, tcp_socket: socket.socket, *, on_writable: Callable[[], None]):
        self._socket = tcp_socket
        self._descriptor = tcp_socket.fileno()
        self._on_writable = on_writable
        self._poll = select.poll()
        self._poll.register(self._descriptor, select.POLLOUT)
        self._options: dict[int, int] = {}
        # The event loop refuses to watch the descriptor of a transport, so it gets a duplicate while the stream waits.
        self._watched: int | None = None

    def writable_bytes(self, *, default: int) -> int:
        """Return the size of the next write, or 0 to wait. It is ``default`` if the platform tells no rate."""
        if self._watched is not None or self._is_closed():
            return 0
        rate = self._bytes_per_second()
        limit = 2 * default if rate is None else unsent_limit(rate)
        self._set_option(TCP_NOTSENT_LOWAT, 2 * limit)  # Linux reports a socket as writable below half of this
        if not self._poll.poll(0) and self._wait_until_writable():
            return 0
        return min(max(limit // 2, MIN_FRAGMENT_BYTES), MAX_FRAGMENT_BYTES)

    def unacknowledged_bytes(self) -> int:
        """Return the bytes that are unsent or on their way, or 0 if the platform does not tell."""
        if self._is_closed():
            return 0
        try:
            return int.from_bytes(fcntl.ioctl(self._descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
        except OSError:
            return 0

    def set_silence_limit(self, seconds: float) -> None:
        """Have the kernel close the connection if the peer acknowledges nothing for this long."""
        if not self._is_closed():
            self._set_option(TCP_USER_TIMEOUT, int(1000 * seconds))

    def close(self) -> None:
        """Stop waiting for the socket."""
        if self._watched is not None:
            asyncio.get_running_loop().remove_writer(self._watched)
            os.close(self._watched)
            self._watched = None

    def _is_closed(self) -> bool:
        # After a reset, a TLS transport closes its socket one iteration of the event loop before it tells the stream.
        # The descriptor may belong to another file by then.
        return self._socket.fileno() < 0

    def _bytes_per_second(self) -> float | None:
        if sys.platform == "linux":
            # A sandbox such as gVisor may lack the fields, and a build of Python the option.
            with contextlib.suppress(AttributeError, OSError, struct.error):
                info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
                segment_bytes, round_trip_us, window_segments = _TCP_INFO.unpack(info)
                if segment_bytes and round_trip_us and window_segments:
                    return float(segment_bytes * window_segments * 1_000_000 / round_trip_us)
        return None

    def _set_option(self, option: int | None, value: int) -> None:
        if option is not None and self._options.get(option) != value:
            self._options[option] = value
            # These options are only optimizations, and not every platform has them.
            with contextlib.suppress(OSError):
                self._socket.setsockopt(socket.IPPROTO_TCP, option, value)

    def _wait_until_writable(self) -> bool:
        """Start waiting. Return False if that is impossible, which leaves the flow control to the transport."""

        def resume() -> None:
            self.close()
            self._on_writable()

        try:
            self._watched = os.dup(self._descriptor)
        except OSError as error:  # usually too many open files
            logger.debug("failed to watch a socket: %r", error)
            return False
        asyncio.get_running_loop().add_writer(self._watched, resume)
        return True
