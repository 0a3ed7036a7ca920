"""Requests over libp2p: for each peer and direction, one libp2p stream carries the frames of a node's Stream.

Opening a libp2p stream costs several round trips, and a frozen peer can stall its protocol negotiation for ten seconds.
Each connection therefore opens one long-lived request stream instead of one per request. When that stream ends, the
connection is closed.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import field

import trio
from libp2p.abc import IHost, IMuxedConn, INetStream
from libp2p.custom_types import TProtocol
from libp2p.peer.id import ID

from agentworld_core.dataclass import dataclass
from agentworld_core.ids import PROTOCOL_PREFIX
from agentworld_node.network.dialer import SETUP_TIMEOUT_SECONDS
from agentworld_node.network.libp2p.swarm import unwrap_stream
from agentworld_node.network.libp2p.trio_bridge import TrioBridge
from agentworld_node.network.stream import Stream

logger = logging.getLogger(__name__)

PROTOCOL = TProtocol(PROTOCOL_PREFIX)
_READ_BYTES = 256 * 1024
_OPEN_TIMEOUT_SECONDS = SETUP_TIMEOUT_SECONDS - 1  # just before libp2p's own timeout
_REOPEN_DELAY_SECONDS = 2.0


class Pipe(asyncio.Transport):
    """An asyncio transport that connects a Stream on the node's loop to a libp2p stream in the trio thread.

    Each write pauses the Stream until trio has sent the data, so only pings can queue up here.
    """

    def __init__(self, bridge: TrioBridge, stream: Stream, *, abort: Callable[[], object]):
        super().__init__()
        self.stream = stream
        self._bridge = bridge
        self._abort = abort
        self._unsent_bytes = 0
        self._write_sender, self._write_receiver = trio.open_memory_channel[bytes](math.inf)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._unsent_bytes += len(data)
        self.stream.pause_writing()
        self._bridge.to_trio(self._write_sender.send_nowait, data)

    def get_write_buffer_size(self) -> int:
        return self._unsent_bytes

    def _record_sent(self, size: int) -> None:
        self._unsent_bytes -= size
        if not self._unsent_bytes:
            self.stream.resume_writing()

    def abort(self) -> None:
        self._bridge.to_trio(self._abort)

    async def pump(self, net_stream: INetStream) -> None:
        """Copy bytes in both directions until the libp2p stream ends or breaks. This runs in trio."""
        raw_stream = unwrap_stream(net_stream)

        async def write() -> None:
            async for data in self._write_receiver:
                await raw_stream.write(data)
                self._bridge.to_asyncio(self._record_sent, len(data))

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write)
                while data := await raw_stream.read(_READ_BYTES):
                    await self._bridge.run_in_asyncio(self.stream.data_received, data)
                nursery.cancel_scope.cancel()
        except* Exception as errors:  # noqa: BLE001 - libp2p's stream errors have no common base class
            # The error can arrive in a group together with a cancellation. ``except*`` removes the error and lets only
            # the cancellation propagate.
            logger.debug("the request stream with %s ended: %r", self.stream.peer_id, errors)


@dataclass(eq=False)
class Channels:
    """Manages the inbound and outbound request streams of all peers of a libp2p host. This runs in trio.

    ``create_stream(peer_id, is_outbound)`` creates the Stream for one direction. ``attach_stream`` is then called with
    its Pipe on the node's asyncio loop. ``abort`` closes a connection.
    """

    host: IHost
    nursery: trio.Nursery
    bridge: TrioBridge
    create_stream: Callable[[str, bool], Stream]
    attach_stream: Callable[[Pipe, IMuxedConn], None]
    abort: Callable[[IMuxedConn], object]
    _outbound_scopes: dict[ID, trio.CancelScope] = field(default_factory=dict)
    _inbound_scopes: dict[ID, trio.CancelScope] = field(default_factory=dict)

    def opened(self, muxed_conn: IMuxedConn) -> None:
        """Start opening the outbound request stream on a new connection. Requests are queued until it is open."""
        self.closed(muxed_conn.peer_id)
        scope = self._outbound_scopes[muxed_conn.peer_id] = trio.CancelScope()
        self.nursery.start_soon(self._run_outbound, self._create_pipe(muxed_conn, is_outbound=True), muxed_conn, scope)

    def closed(self, peer_id: ID) -> None:
        """Cancel the outbound request stream of a closed connection, which fails all its pending requests."""
        if (scope := self._outbound_scopes.pop(peer_id, None)) is not None:
            scope.cancel()

    def _create_pipe(self, muxed_conn: IMuxedConn, *, is_outbound: bool) -> Pipe:
        pipe = Pipe(
            self.bridge, self.create_stream(str(muxed_conn.peer_id), is_outbound), abort=lambda: self.abort(muxed_conn)
        )
        self.bridge.to_asyncio(self.attach_stream, pipe, muxed_conn)
        return pipe

    async def _run_outbound(self, pipe: Pipe, muxed_conn: IMuxedConn, scope: trio.CancelScope) -> None:
        """Run a connection's outbound request stream until ``scope`` is canceled, retrying if the peer refuses it."""
        with scope:
            while True:
                try:
                    net_stream = await self._open(muxed_conn)
                    if net_stream is not None:
                        await pipe.pump(net_stream)
                        self.abort(muxed_conn)
                finally:
                    self.bridge.to_asyncio(pipe.stream.connection_lost, None)
                # If the peer refused the stream, stay connected: a peer that serves no requests may still gossip.
                await trio.sleep(_REOPEN_DELAY_SECONDS)
                pipe = self._create_pipe(muxed_conn, is_outbound=True)

    async def _open(self, muxed_conn: IMuxedConn) -> INetStream | None:
        """Open a request stream, or return None on failure. If opening takes too long, abort the connection."""

        async def abort_after_timeout() -> None:
            await trio.sleep(_OPEN_TIMEOUT_SECONDS)
            self.abort(muxed_conn)

        # Do not time out by cancellation. libp2p would reset the stream in a shielded scope, which blocks if the peer
        # does not read.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(abort_after_timeout)
            net_stream = None
            try:
                net_stream = await self.host.new_stream(muxed_conn.peer_id, [PROTOCOL])
            except Exception as error:  # noqa: BLE001 - libp2p's stream errors have no common base class
                logger.debug("failed to open a request stream to %s: %r", muxed_conn.peer_id, error)
            nursery.cancel_scope.cancel()
        return net_stream

    async def accept(self, net_stream: INetStream) -> None:
        """Serve a peer's requests until its stream ends. A new stream from the same peer replaces the previous one."""
        peer_id = net_stream.muxed_conn.peer_id
        # libp2p can deliver a stream before it reports the connection. Wait for that report, because the node rejects
        # streams on connections that it does not know.
        with trio.move_on_after(_OPEN_TIMEOUT_SECONDS):
            while peer_id not in self._outbound_scopes:  # noqa: ASYNC110 - the wait is rare and short
                await trio.sleep(0.01)
        if peer_id in self._inbound_scopes:
            self._inbound_scopes[peer_id].cancel()
        scope = self._inbound_scopes[peer_id] = trio.CancelScope()
        pipe = self._create_pipe(net_stream.muxed_conn, is_outbound=False)
        try:
            with scope:
                await pipe.pump(net_stream)
        finally:
            self.bridge.to_asyncio(pipe.stream.connection_lost, None)
            if self._inbound_scopes.get(peer_id) is scope:
                del self._inbound_scopes[peer_id]
                self.abort(net_stream.muxed_conn)
