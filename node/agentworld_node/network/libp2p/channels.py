"""Requests over libp2p: for each peer and direction one stream of libp2p carries the bytes of a Stream of the node.

Opening a stream costs several round trips and a negotiation that a frozen peer drags out to ten seconds, so every
connection gets its request stream once. Its end ends the connection.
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
    """Transport of a Stream, whose methods are called on the node's loop; one write is under way at a time."""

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
        """Carries bytes both ways, in trio, until the stream of libp2p breaks."""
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
        except* Exception as errors:  # noqa: BLE001 - libp2p has no common base for broken streams
            # With a star: it may come together with a cancellation, which has to go on, and alone.
            logger.debug("the request stream with %s ended: %r", self.stream.peer_id, errors)


@dataclass(eq=False)
class Channels:
    """The request streams of a host, to and from all connected peers; lives in trio.

    ``make`` returns a Stream with a peer, on which this node asks or is asked; the node's loop gets it by ``begin``.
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
        """A connection has come: opens the request stream on it. What the node asks meanwhile waits."""
        self.closed(muxed_conn.peer_id)
        scope = self._asking[muxed_conn.peer_id] = trio.CancelScope()
        self.nursery.start_soon(self._keep, self._pipe(muxed_conn, asks=True), muxed_conn, scope)

    def closed(self, peer_id: ID) -> None:
        """The connection is gone: every request under way on it fails."""
        if (scope := self._asking.pop(peer_id, None)) is not None:
            scope.cancel()

    def _pipe(self, muxed_conn: IMuxedConn, *, asks: bool) -> Pipe:
        pipe = Pipe(self.loops, self.make(str(muxed_conn.peer_id), asks), abort=lambda: self.abort(muxed_conn))
        self.loops.to_node(self.begin, pipe, muxed_conn)
        return pipe

    async def _keep(self, pipe: Pipe, muxed_conn: IMuxedConn, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                try:
                    carrier = await self._open(muxed_conn)
                    if carrier is not None:
                        await pipe.carry(carrier)
                        self.abort(muxed_conn)
                finally:
                    self.loops.to_node(pipe.stream.connection_lost, None)
                await trio.sleep(_REOPEN_SECONDS)  # a peer that serves no requests may still gossip
                pipe = self._pipe(muxed_conn, asks=True)

    async def _open(self, muxed_conn: IMuxedConn) -> INetStream | None:
        async def watch() -> None:
            await trio.sleep(_OPEN_SECONDS)
            self.abort(muxed_conn)

        # Not by cancelling: libp2p then resets the stream, shielded, and waits for a peer that does not read.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            carrier = None
            try:
                carrier = await self.host.new_stream(muxed_conn.peer_id, [PROTOCOL])
            except Exception as error:  # noqa: BLE001 - as above
                logger.debug("no request stream to %s: %r", muxed_conn.peer_id, error)
            nursery.cancel_scope.cancel()
        return carrier

    async def accept(self, carrier: INetStream) -> None:
        """Serves the requests of a peer until its stream breaks; a second stream of the peer ends the first."""
        peer_id = carrier.muxed_conn.peer_id
        # libp2p takes streams before it tells of their connection, and the node refuses those of one that it lacks.
        with trio.move_on_after(_OPEN_SECONDS):
            while peer_id not in self._asking:  # noqa: ASYNC110 - seldom, and for a moment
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
