"""Requests over libp2p: for each peer and direction, one libp2p stream carries the frames of a node's Stream.

Opening a libp2p stream costs several round trips, and a frozen peer can stall its protocol negotiation for ten seconds.
Each connection therefore opens one long-lived request stream instead of one per request. When that stream ends, the
connection is closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import field

import trio
from libp2p.abc import IHost, IMuxedConn, INetStream
from libp2p.custom_types import TProtocol
from libp2p.peer.id import ID

from agentworld_core.dataclass import dataclass
from agentworld_core.ids import PROTOCOL_PREFIX
from agentworld_node.network.libp2p.swarm import bare_stream
from agentworld_node.network.libp2p.trio_bridge import Loops
from agentworld_node.network.stream import Stream

logger = logging.getLogger(__name__)

PROTOCOL = TProtocol(PROTOCOL_PREFIX)
_READ_BYTES = 256 * 1024
_OPEN_SECONDS = 9.0
_REOPEN_SECONDS = 2.0


class Pipe(asyncio.Transport):
    """An asyncio transport that connects a Stream on the node's loop to a libp2p stream in the trio thread.

    Each write pauses the Stream until trio has sent the data, so at most one write is in progress.
    """

    def __init__(self, loops: Loops, stream: Stream, *, abort: Callable[[], object]):
        super().__init__()
        self.stream = stream
        self._loops = loops
        self._abort = abort
        self._put, self._written = trio.open_memory_channel[bytes](1)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.stream.pause_writing()
        self._loops.to_trio(self._put.send_nowait, data)

    def abort(self) -> None:
        self._loops.to_trio(self._abort)

    async def carry(self, carrier: INetStream) -> None:
        """Copy bytes in both directions until the libp2p stream ends or breaks. This runs in trio."""
        bare = bare_stream(carrier)

        async def write() -> None:
            async for data in self._written:
                await bare.write(data)
                self._loops.to_node(self.stream.resume_writing)

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write)
                while data := await bare.read(_READ_BYTES):
                    await self._loops.in_node(self.stream.data_received, data)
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
    loops: Loops
    make: Callable[[str, bool], Stream]
    begin: Callable[[Pipe, IMuxedConn], None]
    abort: Callable[[IMuxedConn], object]
    _asking: dict[ID, trio.CancelScope] = field(default_factory=dict)
    _asked: dict[ID, trio.CancelScope] = field(default_factory=dict)

    def opened(self, muxed_conn: IMuxedConn) -> None:
        """Start opening the outbound request stream on a new connection. Requests are queued until it is open."""
        self.closed(muxed_conn.peer_id)
        scope = self._asking[muxed_conn.peer_id] = trio.CancelScope()
        self.nursery.start_soon(self._keep, self._pipe(muxed_conn, asks=True), muxed_conn, scope)

    def closed(self, peer_id: ID) -> None:
        """Cancel the outbound request stream of a closed connection, which fails all its pending requests."""
        if (scope := self._asking.pop(peer_id, None)) is not None:
            scope.cancel()

    def _pipe(self, muxed_conn: IMuxedConn, *, asks: bool) -> Pipe:
        pipe = Pipe(self.loops, self.make(str(muxed_conn.peer_id), asks), abort=lambda: self.abort(muxed_conn))
        self.loops.to_node(self.begin, pipe, muxed_conn)
        return pipe

    async def _keep(self, pipe: Pipe, muxed_conn: IMuxedConn, scope: trio.CancelScope) -> None:
        """Run a connection's outbound request stream until ``scope`` is canceled, retrying if the peer refuses it."""
        with scope:
            while True:
                try:
                    carrier = await self._open(muxed_conn)
                    if carrier is not None:
                        await pipe.carry(carrier)
                        self.abort(muxed_conn)
                finally:
                    self.loops.to_node(pipe.stream.connection_lost, None)
                await trio.sleep(_REOPEN_SECONDS)  # stay connected: a peer that serves no requests may still gossip
                pipe = self._pipe(muxed_conn, asks=True)

    async def _open(self, muxed_conn: IMuxedConn) -> INetStream | None:
        """Open a request stream, or return None on failure. If opening takes too long, abort the connection."""

        async def watch() -> None:
            await trio.sleep(_OPEN_SECONDS)
            self.abort(muxed_conn)

        # Do not time out by cancellation. libp2p would reset the stream in a shielded scope, which blocks if the peer
        # does not read.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            carrier = None
            try:
                carrier = await self.host.new_stream(muxed_conn.peer_id, [PROTOCOL])
            except Exception as error:  # noqa: BLE001 - libp2p's stream errors have no common base class
                logger.debug("no request stream to %s: %r", muxed_conn.peer_id, error)
            nursery.cancel_scope.cancel()
        return carrier

    async def accept(self, carrier: INetStream) -> None:
        """Serve a peer's requests until its stream ends. A new stream from the same peer replaces the previous one."""
        peer_id = carrier.muxed_conn.peer_id
        # libp2p can deliver a stream before it reports the connection. Wait for that report, because the node rejects
        # streams on connections that it does not know.
        with trio.move_on_after(_OPEN_SECONDS):
            while peer_id not in self._asking:  # noqa: ASYNC110 - the wait is rare and short
                await trio.sleep(0.01)
        if peer_id in self._asked:
            self._asked[peer_id].cancel()
        scope = self._asked[peer_id] = trio.CancelScope()
        pipe = self._pipe(carrier.muxed_conn, asks=False)
        try:
            with scope:
                await pipe.carry(carrier)
        finally:
            self.loops.to_node(pipe.stream.connection_lost, None)
            if self._asked.get(peer_id) is scope:
                del self._asked[peer_id]
                self.abort(carrier.muxed_conn)
