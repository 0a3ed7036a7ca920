"""Run a libp2p host in a trio thread, and connect it to the node's network.

``Libp2pAdapter`` lives on the node's asyncio loop. It owns the thread, and restarts the host if it crashes. ``Session``
is one run of the host, and lives in the trio thread. libp2p only transports bytes: admission of peers, request handling
and the decision to relay a message all stay on the asyncio loop, shared with the TLS transport.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import socket
import threading
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any, cast

import trio
from libp2p.abc import IMuxedConn, INetConn
from libp2p.host.basic_host import BasicHost
from libp2p.peer.id import ID
from libp2p.pubsub.pb import rpc_pb2
from libp2p.rcmgr import Direction
from libp2p.stream_muxer.yamux.yamux import Yamux
from libp2p.tools.anyio_service import background_trio_service
from libp2p.tools.anyio_service.api import ManagerAPI

from agentworld_core.errors import NotAvailable
from agentworld_node.network.dialer import SETUP_TIMEOUT_SECONDS
from agentworld_node.network.frames import Kind
from agentworld_node.network.host import Host
from agentworld_node.network.interface import Peer, PeerUnavailable, ValueValidator, split_address
from agentworld_node.network.libp2p import patches
from agentworld_node.network.libp2p.channels import PROTOCOL, Channels, Pipe
from agentworld_node.network.libp2p.gossip import BoundedGossipSub, GuardedPubsub
from agentworld_node.network.libp2p.kademlia import Kademlia
from agentworld_node.network.libp2p.swarm import ANY_PEER, create_swarm, tcp_multiaddr
from agentworld_node.network.libp2p.trio_bridge import TrioBridge
from agentworld_node.network.stream import PING_AFTER_SECONDS, REQUEST_KINDS, RESPONSE_KINDS, Stream
from agentworld_node.util.aio import complete_future

logger = logging.getLogger(__name__)

_START_TIMEOUT_SECONDS = 20.0
_STOP_TIMEOUT_SECONDS = 8.0
_RESTART_DELAY_SECONDS = 1.0
_HOST_STOP_TIMEOUT_SECONDS = 5.0
_CLEANUP_INTERVAL_SECONDS = 2.0
_DISCOVERY_TIMEOUT_SECONDS = 30.0
# The idle time before a ping if the peer also has a TLS stream and no libp2p request is pending.
_STANDBY_PING_AFTER_SECONDS = 60.0


class Libp2pAdapter:
    """The asyncio side of the libp2p transport, which shares the TCP port of the TLS network.

    Its public methods must be called on the node's event loop, which makes all decisions about admitting peers.
    """

    def __init__(self, network: Host, validators: Mapping[str, ValueValidator]):
        self.network = network
        self.validators = validators
        self.bridge = TrioBridge(network.counts)
        self.topics = network.inbox.topics()
        self.streams: dict[str, Stream] = {}
        """The stream for outgoing requests to each connected peer, by peer id."""
        self.dialer = network.create_dialer(self._dial, self.streams)
        self.hosts_by_peer: dict[str, str] = {}
        """The IP address of each connected peer, or an empty string if it is unknown."""
        self._connections: dict[str, IMuxedConn] = {}
        self._queued_messages = self._queued_bytes = 0  # messages that the trio thread has not picked up yet
        self._session: Session | None = None
        self._thread = threading.Thread(target=self._run_thread, name="libp2p", daemon=True)
        self._ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._thread_exited = asyncio.Event()
        self._stopping = threading.Event()

    async def start(self) -> None:
        """Start the trio thread, and return once peers can connect. Raise NotAvailable if the host does not start."""
        self._thread.start()
        try:
            async with asyncio.timeout(_START_TIMEOUT_SECONDS):
                await self._ready
        except Exception as error:
            raise NotAvailable(f"failed to start libp2p: {error!r}") from error

    async def stop(self) -> None:
        """Stop the host within seconds, releasing its thread and sockets.

        If the thread does not exit in time, log an error and abandon it.
        """
        self._stopping.set()
        self._post(Session.stop)
        await self.dialer.stop()
        self._disconnect_all()
        try:
            async with asyncio.timeout(_STOP_TIMEOUT_SECONDS):
                await self._thread_exited.wait()
        except TimeoutError:
            self.network.counts.add("host_failures")
            logger.error(("the libp2p thread did not stop within %g s; abandoning it"), _STOP_TIMEOUT_SECONDS)  # noqa: TRY400
        else:
            self._thread.join()

    def accept(self, connection: socket.socket) -> None:
        """Hand an accepted non-TLS connection to libp2p, or close it if the host is not running."""
        if not self._post(lambda session: session.accept(connection)):
            connection.close()

    def subscribe(self, topics: frozenset[str]) -> None:
        """Set the topics that have a local subscriber, and subscribe to the new ones in gossipsub."""
        self.topics = topics
        self._post(Session.sync_topics)

    def forward(self, message: bytes, *, sender: str) -> bool:
        """Forward a gossip envelope through gossipsub to the peers that have no TLS stream.

        ``sender`` is the peer that delivered it, or this node. Return False if the message was dropped because the
        queue to the trio thread is full or the host is not running.
        """
        reached, limits = frozenset(self.network.streams), self.network.limits
        if reached.issuperset(self.streams):
            return True
        if self._queued_messages >= limits.queue_messages or self._queued_bytes + len(message) > limits.queue_bytes:
            return False

        def adjust_queue_size(sign: int) -> None:
            self._queued_messages += sign
            self._queued_bytes += sign * len(message)

        def send(session: Session) -> None:
            self.bridge.to_asyncio(adjust_queue_size, -1)
            session.forward_message(sender, message, reached)

        if not self._post(send):
            return False
        adjust_queue_size(1)
        return True

    def check_liveness(self) -> None:
        """Ping idle peers and disconnect unresponsive ones. A peer that also has a TLS stream is pinged less often."""
        for peer_id, stream in [*self.streams.items()]:
            is_standby = peer_id in self.network.streams and not stream.pending_requests
            stream.check_liveness(ping_after_seconds=_STANDBY_PING_AFTER_SECONDS if is_standby else PING_AFTER_SECONDS)

    def hosts(self) -> list[str]:
        """Return the IP address of each connected peer, with an empty string for an unknown address."""
        return [*self.hosts_by_peer.values()]

    # DHT operations

    async def provide(self, key: str) -> int:
        return await self._run_in_session(lambda session: session.kademlia.provide(key), 0, _DISCOVERY_TIMEOUT_SECONDS)

    async def providers(self, key: str) -> Sequence[Peer]:
        return await self._run_in_session(
            lambda session: session.kademlia.providers(key), [], _DISCOVERY_TIMEOUT_SECONDS
        )

    async def put(self, key: str, value: bytes) -> int:
        return await self._run_in_session(
            lambda session: session.kademlia.put(key, value), 0, _DISCOVERY_TIMEOUT_SECONDS
        )

    async def get(self, key: str) -> Sequence[bytes]:
        return await self._run_in_session(lambda session: session.kademlia.get(key), [], _DISCOVERY_TIMEOUT_SECONDS)

    async def _dial(self, ip: str, port: int, peer_id: str, host_name: str) -> str:
        if not await self.network.may_dial_libp2p(ip, port, peer_id=peer_id, host_name=host_name):
            raise PeerUnavailable("the peer's instance has not been accepted")
        remote_id = await self._run_in_session(
            lambda session: session.dial(ip, port, peer_id), "", SETUP_TIMEOUT_SECONDS
        )
        if not remote_id:
            raise PeerUnavailable("the peer did not respond, or does not support libp2p")
        return remote_id

    # Callbacks from the session

    def connection_opened(self, muxed_conn: IMuxedConn, host: str, is_outbound: bool) -> None:
        """Register a new connection, or abort it if the peer is rejected. Its request stream is attached later."""
        peer_id = str(muxed_conn.peer_id)
        if self._stopping.is_set() or self.network.rejects_peer(peer_id, is_outbound=is_outbound):
            self._post(lambda session: session.abort(muxed_conn))
        else:
            self._connections[peer_id], self.hosts_by_peer[peer_id] = muxed_conn, host
            self.network.disconnect_unless_admitted(peer_id)  # the rule may have changed since the swarm checked it

    def attach_stream(self, pipe: Pipe, muxed_conn: IMuxedConn) -> None:
        """Connect a peer's request Stream to ``pipe``, the transport that carries its bytes over libp2p.

        The Stream is closed if its connection (``muxed_conn``) was rejected or has been replaced. The peer counts as
        connected once its stream for outgoing requests is attached.
        """
        stream = pipe.stream
        stream.connection_made(pipe)
        if self._connections.get(stream.peer_id) is not muxed_conn:
            stream.close()
        elif Kind.VALUE in stream.accepted_kinds:
            self.streams[stream.peer_id] = stream
            stream.ping()
            self.network.connection_changed(stream.peer_id, self.dialer)
        elif stream.peer_id in self.streams:
            stream.use_round_trip_of(self.streams[stream.peer_id])

    def disconnect(self, peer_id: str) -> None:
        """Unregister the libp2p connection with a peer, and abort it if it is still open."""
        self.hosts_by_peer.pop(peer_id, None)
        if (muxed_conn := self._connections.pop(peer_id, None)) is not None:
            self._post(lambda session: session.abort(muxed_conn))
        if (stream := self.streams.pop(peer_id, None)) is not None:
            stream.close()
            self.network.connection_changed(peer_id, self.dialer)

    def receive_gossip(self, message: bytes, sender: str) -> None:
        """Pass an envelope from gossipsub to the network for verification, if its sender is an admitted peer."""
        if sender in self._connections:
            self.network.receive_signed(message, sender=sender, trust_sender=False)

    def _disconnect_all(self) -> None:
        for peer_id in [*self._connections]:
            self.disconnect(peer_id)

    # The trio thread

    def _post(self, function: Callable[[Session], object]) -> bool:
        """Schedule ``function(session)`` in libp2p's trio thread. Return False if the libp2p host is not running."""
        session = self._session
        return session is not None and self.bridge.to_trio(function, session)

    async def _run_in_session[T](self, operation: Callable[[Session], Awaitable[T]], default: T, seconds: float) -> T:
        """Run ``operation(session)`` in the trio thread and return its result.

        Return ``default`` if it fails, if it takes longer than ``seconds``, or if no session is running.
        """
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def run(session: Session) -> None:
            outcome = default
            try:
                with trio.move_on_after(seconds):
                    outcome = await operation(session)
            except Exception as error:  # A failed operation must not crash the session.
                logger.debug("a libp2p operation failed: %r", error, exc_info=True)
            finally:
                self.bridge.to_asyncio(complete_future, future, outcome)

        if not self._post(lambda session: session.start_soon(run, session)):
            return default
        # Use a timeout here too, because the session may stop before it starts the operation.
        await asyncio.wait([future], timeout=seconds + _HOST_STOP_TIMEOUT_SECONDS)
        return future.result() if future.done() else default

    def _run_thread(self) -> None:
        """Run the libp2p host in this thread until the adapter stops, and restart the host after a crash.

        If the host fails to start, the error is passed to the caller of ``start``.
        """
        try:
            while not self._stopping.is_set():
                try:
                    trio.run(self._run_session)
                except Exception as error:
                    if not self._ready.done():
                        self.bridge.to_asyncio(complete_future, self._ready, error)
                        return
                    self.bridge.add("host_failures")
                    logger.exception("the libp2p host crashed; restarting it")
                    self._stopping.wait(_RESTART_DELAY_SECONDS)
        finally:
            self.bridge.to_asyncio(self._thread_exited.set)

    async def _run_session(self) -> None:
        session = Session(self)

        def on_started() -> None:
            self.bridge.token, self._session = trio.lowlevel.current_trio_token(), session
            self.bridge.to_asyncio(complete_future, self._ready, None)
            if self._stopping.is_set():
                session.stop()

        try:
            await session.run(on_started)
        finally:
            self._session = self.bridge.token = None
            self.bridge.to_asyncio(self._disconnect_all)


class Session:
    """One run of the libp2p host in the trio thread, from its start until it stops or crashes.

    For thread safety, it reads only attributes of the network that are never mutated in place, and calls
    ``admits_libp2p``.
    """

    def __init__(self, adapter: Libp2pAdapter):
        network, bridge = adapter.network, adapter.bridge
        self._adapter = adapter
        self._stop = trio.Event()
        self._topics_changed = trio.Event()
        self._connections: dict[ID, INetConn] = {}
        self._nursery: trio.Nursery
        self._channels: Channels
        patches.apply()
        self._swarm = create_swarm(
            network.identity.seed,
            counters=bridge,
            changed=self._connection_changed,
            admits=network.admits_libp2p,
            on_refused=functools.partial(bridge.to_asyncio, network.record_refusal),
        )
        announced = [tcp_multiaddr(*split_address(address)) for address in network.addresses()]
        self._host = BasicHost(
            self._swarm,
            announce_addrs=announced,
            negotiate_timeout=int(SETUP_TIMEOUT_SECONDS),
            disable_identify_address_discovery=True,
        )
        # The nodes of a copy may announce the original's addresses, and Kademlia cannot ask for an instance.
        self.kademlia = Kademlia(
            self._host, self._swarm, adapter.validators, may_dial=lambda: not network.claim.is_restored
        )
        self._router = BoundedGossipSub(counters=bridge)
        self._pubsub = GuardedPubsub(
            self._host,
            self._router,
            seen=network.envelopes.seen,
            bridge=bridge,
            deliver=adapter.receive_gossip,
            abort=self._swarm.abort_muxed,
        )

    async def run(self, on_started: Callable[[], None]) -> None:
        """Run the host until ``stop`` is called. Call ``on_started`` once peers can connect."""
        try:
            await self._serve(on_started)
        finally:
            await self._swarm.close_all_sockets()

    async def _serve(self, on_started: Callable[[], None]) -> None:
        async with AsyncExitStack() as stack:
            # This scope gets a deadline at shutdown, which cancels any service that hangs while it stops.
            shutdown_scope = stack.enter_context(trio.CancelScope())
            services = [
                await stack.enter_async_context(background_trio_service(service))
                for service in (self._swarm, self._pubsub, self._router)
            ]
            await self._pubsub.wait_until_ready()
            await self._swarm.event_background_nursery_created.wait()
            self._nursery = nursery = await stack.enter_async_context(trio.open_nursery())
            stack.callback(nursery.cancel_scope.cancel)
            stack.callback(self._stop.set)
            for manager in services:
                nursery.start_soon(_raise_on_exit, manager)
            adapter = self._adapter
            self._channels = Channels(
                self._host, nursery, adapter.bridge, self._create_stream, adapter.attach_stream, self._swarm.abort_muxed
            )
            self._host.set_stream_handler(PROTOCOL, self._channels.accept)
            for task in (self._clean_up_forever, self._subscribe_forever, self._router.announce_forever):
                nursery.start_soon(task)
            on_started()
            await self._stop.wait()
            shutdown_scope.deadline = trio.current_time() + _HOST_STOP_TIMEOUT_SECONDS
            await self._swarm.abort_all()

    def _create_stream(self, peer_id: str, is_outbound: bool) -> Stream:
        network = self._adapter.network
        kinds = RESPONSE_KINDS if is_outbound else REQUEST_KINDS
        return Stream(
            peer_id, accepted_kinds=kinds, server=network.server, limits=network.limits, counters=network.counts
        )

    def stop(self) -> None:
        """Ask ``run`` to shut the host down and return."""
        self._stop.set()

    def start_soon(self, function: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        """Start a trio task, unless the session is stopping."""
        if not self._stop.is_set():
            self._nursery.start_soon(function, *arguments)

    def accept(self, connection: socket.socket) -> None:
        """Serve an inbound connection that the TLS network has accepted, or close it if the session is stopping."""
        if self._stop.is_set():
            connection.close()
        else:
            self._nursery.start_soon(self._swarm.accept, connection)

    async def dial(self, ip: str, port: int, peer_id: str) -> str:
        """Connect to an address and return the authenticated peer id. An empty ``peer_id`` accepts any peer."""
        expected_id = ID.from_base58(peer_id) if peer_id else ANY_PEER
        self._swarm.unblock_peer(expected_id)  # after one failed dial, the swarm blocks the peer for a minute
        return str((await self._swarm.dial_addr(tcp_multiaddr(ip, port), expected_id)).muxed_conn.peer_id)

    def abort(self, muxed_conn: IMuxedConn) -> None:
        """Close a connection without waiting for the peer."""
        self._swarm.abort_muxed(muxed_conn)

    def sync_topics(self) -> None:
        """Wake the task that subscribes to the adapter's new topics."""
        self._topics_changed.set()

    def forward_message(self, sender: str, message: bytes, reached: Collection[str]) -> None:
        """Send an encoded envelope through gossipsub, skipping the peer ids in ``reached``."""
        self._router.forward_message(ID.from_base58(sender), rpc_pb2.Message.FromString(message), reached=reached)

    async def _subscribe_forever(self) -> None:
        subscribed: set[str] = set()
        while True:
            self._topics_changed = trio.Event()
            for topic in sorted(self._adapter.topics - subscribed):
                await self._pubsub.subscribe(topic)
                subscribed.add(topic)
            await self._topics_changed.wait()

    def _connection_changed(self, connection: INetConn, is_open: bool) -> None:
        muxed_conn, adapter = connection.muxed_conn, self._adapter
        peer_id = muxed_conn.peer_id
        if self._stop.is_set():
            return
        if is_open:
            self._connections[peer_id] = connection
            host, *_ = cast("Yamux", muxed_conn).get_remote_address() or ("",)
            adapter.bridge.to_asyncio(
                adapter.connection_opened,
                muxed_conn,
                host,
                getattr(connection, "direction", None) == Direction.OUTBOUND,
            )
            self._channels.opened(muxed_conn)
        elif self._connections.get(peer_id) is connection:
            del self._connections[peer_id]
            self._channels.closed(peer_id)
            adapter.bridge.to_asyncio(adapter.disconnect, str(peer_id))

    async def _clean_up_forever(self) -> None:
        """Periodically clean up closed connections, stale gossip streams and oversized DHT tables.

        libp2p loses the notification of a closed connection if the task that closes it is canceled, so we also compare
        our connections with the swarm's.
        """
        while True:
            await trio.sleep(_CLEANUP_INTERVAL_SECONDS)
            live = self._swarm.get_connections()
            for connection in [tracked for tracked in self._connections.values() if tracked not in live]:
                self._connection_changed(connection, False)
            self._pubsub.reset_stale_peers()
            self.kademlia.limit_memory()


async def _raise_on_exit(manager: ManagerAPI) -> None:
    """Raise when a libp2p service exits, so that a silent exit crashes the session and causes a restart."""
    await manager.wait_finished()
    raise RuntimeError("a libp2p service exited unexpectedly")
