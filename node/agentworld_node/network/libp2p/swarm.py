"""A libp2p swarm that keeps at most one connection per peer.

It works around these problems of unmodified libp2p 0.8.1:

- An inbound connection holds its slot until the swarm stops, so a node accepts only 250 connections in its lifetime.
- An exception in a stream handler terminates the swarm.
- When a peer opens a second connection, gossip stays on the first one, even if that is dead.
- Closing the connection to a frozen peer blocks on the last write.
"""

from __future__ import annotations

import contextlib
import ipaddress
import logging
import socket
import time
import weakref
from collections.abc import Callable
from typing import Any, cast

import trio
from libp2p.abc import IMuxedConn, IMuxedStream, INetConn, INetStream, IRawConnection, ISecureConn
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_new_x25519_key_pair
from libp2p.custom_types import StreamHandlerFn, TProtocol
from libp2p.io.trio import TrioTCPStream
from libp2p.network.auto_connector import AutoConnector
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.exceptions import SwarmException
from libp2p.network.swarm import Swarm
from libp2p.peer.envelope import Envelope
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore
from libp2p.rcmgr import Direction
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE_ID
from libp2p.security.noise.transport import Transport as NoiseTransport
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX_ID
from libp2p.stream_muxer.yamux.yamux import Yamux
from libp2p.transport.exceptions import MuxerUpgradeFailure
from libp2p.transport.tcp.tcp import TCP
from libp2p.transport.upgrader import TransportUpgrader
from multiaddr import Multiaddr  # type: ignore[import-untyped]

from agentworld_core.ids import PEER_PREFIX
from agentworld_node.network.dialer import SETUP_TIMEOUT_SECONDS, is_local, keeps_first_connection
from agentworld_node.network.handlers import Counters

logger = logging.getLogger(__name__)

# libp2p logs the misbehavior of peers as errors of this node. Our counters record the relevant cases instead.
logging.getLogger("libp2p").setLevel(logging.CRITICAL)

_CLOSE_TIMEOUT_SECONDS = 4.0
# Yamux accepts any number of streams, and each can buffer a whole window of unread data. A node needs about ten.
_MAX_STREAMS_PER_CONNECTION = 256
# A gateway dials over TLS and libp2p at the same time, and is admitted only once its TLS stream has carried its proof.
_PROOF_WAIT_SECONDS = 2.0
_PROOF_POLL_SECONDS = 0.1

ANY_PEER = ID(PEER_PREFIX + bytes(32))
"""A placeholder id for dialing an address without knowing which peer is there. No node's key has this id."""

ConnectionCallback = Callable[[INetConn, bool], None]
"""A callback for each connection that opens (True) or closes (False)."""


class _Upgrader(TransportUpgrader):
    """A connection upgrader that refuses the peers that are not admitted, and can also dial ``ANY_PEER``.

    A peer is refused after it has proved its id and before the connection has a multiplexer. It can therefore open no
    stream for any protocol, including the built-in protocols of libp2p, such as identify and Kademlia.

    libp2p refuses to dial without a peer id, although the Noise handshake does not need one.
    """

    def __init__(self, noise: NoiseTransport, *, admits: Callable[[str], bool], on_refused: Callable[[str, str], None]):
        super().__init__(
            secure_transports_by_protocol={NOISE_ID: noise}, muxer_transports_by_protocol={TProtocol(YAMUX_ID): Yamux}
        )
        self.admits = admits
        self._on_refused = on_refused

    async def upgrade_security(
        self, raw_conn: IRawConnection, is_initiator: bool, peer_id: ID | None = None
    ) -> ISecureConn:
        if peer_id == ANY_PEER:
            return await self.security_multistream.secure_outbound(raw_conn, cast("ID", None))
        return await super().upgrade_security(raw_conn, is_initiator, peer_id)

    async def upgrade_connection(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:  # noqa: ARG002
        remote_id = str(conn.get_remote_peer())
        host, *_ = conn.get_remote_address() or ("",)
        deadline = trio.current_time() + _PROOF_WAIT_SECONDS
        while not self.admits(remote_id):
            if trio.current_time() >= deadline:
                self._on_refused(remote_id, host)
                raise MuxerUpgradeFailure(f"peer {remote_id} is not admitted")
            await trio.sleep(_PROOF_POLL_SECONDS)
        return await super().upgrade_connection(conn, conn.get_remote_peer())


class _NoAutoConnector(AutoConnector):
    """Disables automatic dialing.

    libp2p would otherwise dial every peer it learns of until it has 150 connections, regardless of the low watermarks.
    """

    async def maybe_connect(self) -> None:
        """Do nothing."""


class _Peerstore(PeerStore):
    """A peer store that discards a peer's signed address record if it is dated in the future.

    Records are numbered by the wall clock, and libp2p rejects all messages that carry an older record than the stored
    one. After a peer's fast clock was corrected, the peer would be ignored until its clock caught up.
    """

    def consume_peer_record(self, envelope: Envelope, ttl: int) -> bool:
        peer_id = envelope.record().peer_id
        stored = self.peer_record_map.get(peer_id)
        if stored is not None and stored.seq > time.time_ns():
            del self.peer_record_map[peer_id]
        return super().consume_peer_record(envelope, ttl)


class SingleConnectionSwarm(Swarm):
    """A swarm that keeps at most one connection per peer, and never dials on its own."""

    def __init__(
        self,
        peer_id: ID,
        *,
        peerstore: PeerStore,
        upgrader: _Upgrader,
        counters: Counters,
        changed: ConnectionCallback,
    ):
        config = ConnectionConfig(
            min_connections=0,
            low_watermark=0,
            inbound_upgrade_timeout=SETUP_TIMEOUT_SECONDS,
            outbound_upgrade_timeout=SETUP_TIMEOUT_SECONDS,
        )
        retry = RetryConfig(max_retries=0)
        super().__init__(peer_id, peerstore, upgrader, [TCP()], retry_config=retry, connection_config=config)
        self.auto_connector = _NoAutoConnector(self)
        self.admits = upgrader.admits
        self._counters = counters
        self._on_connection_change = changed
        self._add_conn_locks: dict[ID, trio.Lock] = {}
        self._opened_at: dict[ID, float] = {}
        self._aborting: dict[INetConn, trio.Event] = {}
        self._all_muxed_conns: weakref.WeakSet[IMuxedConn] = weakref.WeakSet()

    async def add_conn(self, muxed_conn: IMuxedConn, direction: str = "unknown") -> SwarmConn:
        peer_id = muxed_conn.peer_id
        self._all_muxed_conns.add(muxed_conn)
        lock = self._add_conn_locks.setdefault(peer_id, trio.Lock())
        try:
            async with lock:
                for existing in self.get_connections(peer_id):
                    if self._keeps_existing(existing, peer_id, new_direction=direction):
                        await _close_socket(muxed_conn)
                        raise SwarmException(f"peer {peer_id} is already connected")
                    with trio.move_on_after(_CLOSE_TIMEOUT_SECONDS):
                        await self.abort(existing).wait()
                self._opened_at[peer_id] = trio.current_time()
                return await super().add_conn(muxed_conn, direction)
        finally:
            if not lock.statistics().tasks_waiting and not lock.locked():
                self._add_conn_locks.pop(peer_id, None)

    def _keeps_existing(self, existing: INetConn, peer_id: ID, *, new_direction: str) -> bool:
        """Return whether to keep a peer's existing connection instead of a new one with the given direction."""
        return not existing.is_closed and keeps_first_connection(
            str(self.self_id),
            str(peer_id),
            age=trio.current_time() - self._opened_at.get(peer_id, 0.0),
            first_is_outbound=getattr(existing, "direction", None) == Direction.OUTBOUND,
            second_is_outbound=new_direction == "outbound",
        )

    def abort(self, connection: INetConn) -> trio.Event:
        """Start closing a connection, and return an event that is set once all listeners have been notified.

        The socket is closed first, so that nothing blocks on a peer that does not read. The work runs in a background
        task of the swarm, because closing a connection cancels the tasks that use it, which may include the caller.
        """
        closed = self._aborting.get(connection)
        if closed is None:
            closed = self._aborting[connection] = trio.Event()
            if self.background_nursery is not None:
                self.background_nursery.start_soon(self._close, connection)
        return closed

    def abort_muxed(self, muxed_conn: IMuxedConn) -> None:
        """Abort the swarm connection that wraps a muxed connection, unless it is already closing."""
        for connection in self.get_connections(muxed_conn.peer_id):
            if connection.muxed_conn is muxed_conn and not connection.is_closed and connection not in self._aborting:
                self._counters.add("connections_aborted")
                self.abort(connection)

    def has_remote_peers(self) -> bool:
        """Return whether any connected peer has an unknown address, or one that is not loopback or link-local."""
        addresses = [cast("Yamux", connection.muxed_conn).get_remote_address() for connection in self.get_connections()]
        return any(address is None or not is_local(address[0]) for address in addresses)

    async def abort_all(self) -> None:
        """Abort all connections, and wait a few seconds at most for them to close."""
        with trio.move_on_after(_CLOSE_TIMEOUT_SECONDS):
            for closed in [self.abort(connection) for connection in self.get_connections()]:
                await closed.wait()

    async def close_all_sockets(self) -> None:
        """Close the socket of every connection that was ever added. This works even after the swarm has crashed."""
        with trio.CancelScope(shield=True):
            for muxed_conn in list(self._all_muxed_conns):
                await _close_socket(muxed_conn)

    async def _close(self, connection: INetConn) -> None:
        # No timeout here: if the close were canceled midway, it would never report the disconnection.
        try:
            await _close_socket(connection.muxed_conn)
            await connection.close()
        except Exception as error:  # noqa: BLE001 - the connection is being discarded anyway
            logger.debug("failed to close a connection: %r", error)
        with trio.move_on_after(_CLOSE_TIMEOUT_SECONDS):  # another task may have started closing it first
            await self._aborting[connection].wait()
        self._aborting.pop(connection).set()

    async def dial_peer(self, peer_id: ID) -> list[INetConn]:
        """Return the open connections with a peer, or raise SwarmException if there is none.

        Unlike libp2p's method, this never dials: opening a stream to a disconnected peer must fail, not reconnect it.
        """
        connections = [connection for connection in self.get_connections(peer_id) if not connection.is_closed]
        if not connections:
            raise SwarmException(f"peer {peer_id} is not connected")
        return connections

    async def notify_connected(self, conn: INetConn) -> None:
        self._counters.add("connections_opened")
        self._on_connection_change(conn, True)
        await super().notify_connected(conn)

    async def notify_disconnected(self, conn: INetConn) -> None:
        self._counters.add("connections_closed")
        self._on_connection_change(conn, False)
        await super().notify_disconnected(conn)
        if conn in self._aborting:
            self._aborting[conn].set()

    async def accept(self, connection: socket.socket) -> None:
        """Serve a connection that was accepted outside of libp2p, until it closes."""
        with connection, contextlib.suppress(OSError):  # an OSError means that the peer has already disconnected
            stream = TrioTCPStream(trio.SocketStream(trio.socket.from_stdlib_socket(connection)))
            await self._handle_inbound_connection(stream, tcp_multiaddr(*connection.getsockname()[:2]))

    async def upgrade_inbound_raw_conn(self, raw_conn: IRawConnection, maddr: Any) -> IMuxedConn:
        muxed_conn = await super().upgrade_inbound_raw_conn(raw_conn, maddr)
        if isinstance(muxed_conn, Yamux):
            # If we returned, the caller would hold the inbound slot until the swarm stops. Raising once the connection
            # has closed releases the slot.
            await muxed_conn.event_closed.wait()
            raise SwarmException("the connection is closed")
        return muxed_conn

    def set_stream_handler(self, stream_handler: StreamHandlerFn) -> None:
        async def guarded(stream: INetStream) -> None:
            # Count only open streams. Yamux retains a closed one for a minute or more if it has unread data.
            if (
                sum(not other.closed for other in cast("Yamux", stream.muxed_conn).streams.values())
                > _MAX_STREAMS_PER_CONNECTION
            ):
                self.abort_muxed(stream.muxed_conn)
                return
            try:
                await stream_handler(stream)
            except Exception as error:  # An unhandled exception would terminate the swarm.
                self._counters.add("malformed")
                logger.debug("a stream from %s ended: %r", stream.muxed_conn.peer_id, error, exc_info=True)
                await stream.reset()

        super().set_stream_handler(guarded)


def create_swarm(
    seed: bytes,
    *,
    counters: Counters,
    changed: ConnectionCallback,
    admits: Callable[[str], bool],
    on_refused: Callable[[str, str], None],
) -> SingleConnectionSwarm:
    """Create a swarm that supports only TCP, Noise and yamux, with the Ed25519 identity derived from ``seed``.

    ``admits`` decides which peer ids may connect. ``on_refused`` is called with the id and the IP address of any other.
    """
    key_pair = create_new_key_pair(seed)
    peer_id = ID.from_pubkey(key_pair.public_key)
    peerstore = _Peerstore()
    peerstore.add_key_pair(peer_id, key_pair)
    noise = NoiseTransport(key_pair, noise_privkey=create_new_x25519_key_pair().private_key)
    upgrader = _Upgrader(noise, admits=admits, on_refused=on_refused)
    return SingleConnectionSwarm(peer_id, peerstore=peerstore, upgrader=upgrader, counters=counters, changed=changed)


def tcp_multiaddr(host: str, port: int) -> Multiaddr:
    """Return the multiaddress of a TCP port. The host is an IP address or, in announced addresses, a DNS name."""
    try:
        family = f"ip{ipaddress.ip_address(host).version}"
    except ValueError:
        family = "dns"
    return Multiaddr(f"/{family}/{host}/tcp/{port}")


def unwrap_stream(stream: INetStream) -> INetStream | IMuxedStream:
    """Return the underlying muxed stream, bypassing libp2p's wrapper, which takes a lock for every read and write."""
    return getattr(stream, "muxed_stream", stream)


async def _close_socket(muxed_conn: IMuxedConn) -> None:
    """Close a muxed connection's encrypted socket directly, without a graceful yamux shutdown."""
    secured = getattr(muxed_conn, "secured_conn", None)
    if secured is not None:
        await secured.close()
