"""Performance monkeypatches for libp2p, applied only to the exact version for which they were written.

Any other version is left unpatched. It is then slower and queues only 32 messages per peer, but works correctly.

Unpatched libp2p spends its time in the trio scheduler. Every lock acquisition yields to the scheduler, even if
uncontended, and each frame takes about six locks that protect nothing, since no other task can run between two awaits.
In addition, every read sends a window update, and every encrypted message takes two socket reads.
"""

from __future__ import annotations

import functools
import importlib.metadata
import logging
import struct

import trio
from libp2p.io.trio import TrioTCPStream
from libp2p.network import swarm
from libp2p.pubsub import pubsub
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.rpc_queue import RpcQueue
from libp2p.stream_muxer.exceptions import MuxedStreamError
from libp2p.stream_muxer.yamux import yamux
from libp2p.stream_muxer.yamux.yamux import Yamux, YamuxStream
from libp2p.transport.tcp import tcp

from agentworld_node.network.silence import MIN_BYTES_PER_SECOND

logger = logging.getLogger(__name__)

_PATCHED_VERSION = "0.8.1"
_MAX_QUEUE_MESSAGES = 1024
_MAX_QUEUE_BYTES = 16 * 1024 * 1024
_READ_BYTES = 64 * 1024
_RECEIVE_WINDOW_BYTES = 1024 * 1024
_MAX_FRAME_BYTES = 65_500  # a yamux frame of this size, plus its header, fits in one Noise message
# A peer opens the window again only after it has read half of it. Pings detect a dead peer much sooner.
_WINDOW_TIMEOUT_SECONDS = _RECEIVE_WINDOW_BYTES / 2 / MIN_BYTES_PER_SECOND

_original_read = YamuxStream.read


class BoundedRpcQueue(RpcQueue):
    """A per-peer send queue that is limited in both messages and bytes. libp2p's own holds 32 RPCs of any size."""

    def __init__(self) -> None:
        super().__init__(max_size=_MAX_QUEUE_MESSAGES)
        self._bytes = 0

    def push(self, rpc: rpc_pb2.RPC, priority: bool = False) -> bool:
        size = rpc.ByteSize()
        if self._bytes + size > _MAX_QUEUE_BYTES or not super().push(rpc, priority):
            return False
        self._bytes += size
        return True

    async def pop(self) -> rpc_pb2.RPC | None:
        rpc = await super().pop()
        if rpc is not None:
            self._bytes -= rpc.ByteSize()
        return rpc


class BufferedTcpStream(TrioTCPStream):
    """A TCP stream that reads from the socket in large chunks, and serves small reads from its buffer."""

    def __init__(self, stream: trio.SocketStream):
        super().__init__(stream)
        self._data = b""
        self._position = 0

    def get_remote_address(self) -> tuple[str, int] | None:
        # libp2p's implementation fails for IPv6, where the socket address has four fields.
        try:
            host, port, *_ = self.stream.socket.getpeername()
        except OSError:
            return super().get_remote_address()
        return str(host), int(port)

    async def read(self, n: int | None = None) -> bytes:
        if n == 0:
            return b""
        if self._position >= len(self._data):
            self._data, self._position = await super().read(_READ_BYTES), 0
        end = len(self._data) if n is None else self._position + n
        chunk = self._data[self._position : end]
        self._position += len(chunk)
        return chunk


async def _write_frame(self: Yamux, data: bytes) -> None:
    """Write one yamux frame, taking only the connection's write lock."""
    async with self._write_lock:
        await self.secured_conn.write(data)


async def _write(self: YamuxStream, data: bytes) -> None:
    """Write data as yamux frames within the send window, without taking the stream's locks."""
    position = 0
    while position < len(data):
        await _wait_for_window(self)
        chunk = data[position : position + min(self.send_window, _MAX_FRAME_BYTES)]
        self.send_window -= len(chunk)
        position += len(chunk)
        header = struct.pack(yamux.YAMUX_HEADER_FORMAT, 0, yamux.TYPE_DATA, 0, self.stream_id, len(chunk))
        await _write_frame(self.conn, header + chunk)


async def _wait_for_window(stream: YamuxStream) -> None:
    """Wait until the peer allows more data. Raise MuxedStreamError on a timeout or if the stream is closed."""
    started_at = trio.current_time()
    while not (stream.send_closed or stream.closed):
        if stream.send_window > 0:
            return
        waited = trio.current_time() - started_at
        if waited > _WINDOW_TIMEOUT_SECONDS:
            raise MuxedStreamError(f"the peer has not read any data for {_WINDOW_TIMEOUT_SECONDS:g} s")
        await trio.sleep(0.005 if waited < 1 else 0.1)
    raise MuxedStreamError("the stream is closed for sending")


async def _read(self: YamuxStream, n: int | None = -1) -> bytes:
    """Return buffered data without taking locks, and fall back to libp2p's read in all other cases."""
    buffer = self.conn.stream_buffers.get(self.stream_id)
    if not buffer or n is None or n <= 0 or self.closed or self.recv_closed:
        return await _original_read(self, n)
    data = bytes(memoryview(buffer)[:n])
    del buffer[:n]
    await _update_window(self, bytes_read=len(data))
    return data


async def _update_window(self: YamuxStream, *, bytes_read: int = 0) -> None:
    """Account for consumed bytes, and send a yamux window update once they add up to half the receive window.

    The first update also enlarges the window to ``_RECEIVE_WINDOW_BYTES``.
    """
    self._pending_recv_release += bytes_read
    credit = self._pending_recv_release
    if credit < self.target_recv_window // 2:
        return
    self._pending_recv_release = 0
    credit += _RECEIVE_WINDOW_BYTES - self.target_recv_window
    self.target_recv_window = _RECEIVE_WINDOW_BYTES
    self.recv_window += credit
    await self.send_window_update(credit)


@functools.cache
def apply() -> bool:
    """Apply the patches once per process. Return False, without patching, if the libp2p version does not match."""
    if importlib.metadata.version("libp2p") != _PATCHED_VERSION:
        logger.warning(
            "the installed libp2p is not version %s, so it runs unpatched, which is slower and has shorter queues",
            _PATCHED_VERSION,
        )
        return False
    for owner, name, replacement in (
        # Creating a resolver would trigger a deferred import, and the node resolves names itself.
        (swarm, "DNSResolver", lambda: None),
        (pubsub, "RpcQueue", BoundedRpcQueue),
        (tcp, "TrioTCPStream", BufferedTcpStream),
        (Yamux, "_write_frame", _write_frame),
        (YamuxStream, "write", _write),
        (YamuxStream, "read", _read),
        (YamuxStream, "_auto_tune_and_send_window_update", _update_window),
    ):
        setattr(owner, name, replacement)
    return True
