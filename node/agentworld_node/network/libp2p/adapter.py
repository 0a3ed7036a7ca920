"""What the network sees of libp2p, on the node's loop, and the life of its host in trio."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any, TypeVar, cast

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
from agentworld_node.network.frames import Kind
from agentworld_node.network.host import Host
from agentworld_node.network.interface import Peer, PeerUnavailable, ValueValidator, split_address
from agentworld_node.network.libp2p import patches
from agentworld_node.network.libp2p.channels import PROTOCOL, Channels, Pipe
from agentworld_node.network.libp2p.gossip import GuardedPubsub, LeanGossip
from agentworld_node.network.libp2p.kademlia import Kademlia
from agentworld_node.network.libp2p.swarm import ANYBODY, make_swarm, tcp
from agentworld_node.network.libp2p.trio_bridge import Loops
from agentworld_node.network.stream import PING_AFTER_SECONDS, REQUEST_KINDS, RESPONSE_KINDS, Stream

logger = logging.getLogger(__name__)

_START_SECONDS = 20.0
_STOP_SECONDS = 8.0
_RESTART_SECONDS = 1.0
_HOST_STOP_SECONDS = 5.0
_RECONCILE_SECONDS = 2.0
_DIAL_SECONDS = 8.0
_DISCOVERY_SECONDS = 30.0
_CALM_SECONDS = 60.0  # between pings while the peer has a TLS stream, and no request waits here

T = TypeVar("T")


class Guest:
    """libp2p on a network's port. Its methods are called on the node's loop, which alone decides about peers."""

    def __init__(self, network: Host, kept: Mapping[str, ValueValidator]):
        self.network = network
        self.kept = kept
        self.loops = Loops(network.counts)
        self.topics = network.inbox.topics()
        self.streams: dict[str, Stream] = {}
        """Of each connected peer, the one on which this node asks."""
        self.dialer = network.create_dialer(self._dial, self.streams)
        self._connections: dict[str, IMuxedConn] = {}
        self._hosts: dict[str, str] = {}
        self._waiting = self._waiting_bytes = 0  # messages on their way to gossipsub
        self._session: Session | None = None
        self._thread = threading.Thread(target=self._run_thread, name="libp2p", daemon=True)
        self._ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._ended = asyncio.Event()
        self._stopping = threading.Event()

    async def start(self) -> None:
        """Returns when peers can connect; raises NotAvailable."""
        self._thread.start()
        try:
            async with asyncio.timeout(_START_SECONDS):
                await self._ready
        except Exception as error:
            raise NotAvailable(f"libp2p did not start: {error!r}") from error

    async def stop(self) -> None:
        """Ends within seconds, leaving no thread or socket."""
        self._stopping.set()
        self._post(Session.stop)
        await self.dialer.stop()
        self._lose_all()
        try:
            async with asyncio.timeout(_STOP_SECONDS):
                await self._ended.wait()
        except TimeoutError:
            self.network.counts.add("host_failures")
            logger.error("the thread of libp2p did not end within %g s and is left behind", _STOP_SECONDS)  # noqa: TRY400
        else:
            self._thread.join()

    def accept(self, connection: socket.socket) -> None:
        """Takes a connection to the port that does not begin as TLS."""
        if not self._post(lambda session: session.accept(connection)):
            connection.close()

    def subscribe(self, topics: frozenset[str]) -> None:
        """Takes over the topics that have a subscriber."""
        self.topics = topics
        self._post(Session.sync_topics)

    def pass_on(self, message: bytes, *, giver: str) -> bool:
        """Gossips an envelope to the peers that have no TLS stream; False when too many wait for that."""
        reached, limits = frozenset(self.network.streams), self.network.limits
        if reached.issuperset(self.streams):
            return True
        if self._waiting >= limits.queue_messages or self._waiting_bytes + len(message) > limits.queue_bytes:
            return False

        def count(sign: int) -> None:
            self._waiting += sign
            self._waiting_bytes += sign * len(message)

        def send(session: Session) -> None:
            self.loops.to_node(count, -1)
            session.send_on(giver, message, reached)

        if not self._post(send):
            return False
        count(1)
        return True

    def check(self) -> None:
        """Asks for signs of life, seldom where a TLS stream gives them."""
        for peer_id, stream in [*self.streams.items()]:
            is_calm = peer_id in self.network.streams and not stream.pending_requests
            stream.check(ping_after_seconds=_CALM_SECONDS if is_calm else PING_AFTER_SECONDS)

    def hosts(self) -> list[str]:
        """Returns the IP addresses of the peers, empty where one is not known."""
        return [*self._hosts.values()]

    # The DHT.

    async def provide(self, key: str) -> int:
        return await self._run(lambda session: session.kademlia.provide(key), 0, _DISCOVERY_SECONDS)

    async def providers(self, key: str) -> Sequence[Peer]:
        return await self._run(lambda session: session.kademlia.providers(key), [], _DISCOVERY_SECONDS)

    async def put(self, key: str, value: bytes) -> int:
        return await self._run(lambda session: session.kademlia.put(key, value), 0, _DISCOVERY_SECONDS)

    async def get(self, key: str) -> Sequence[bytes]:
        return await self._run(lambda session: session.kademlia.get(key), [], _DISCOVERY_SECONDS)

    async def _dial(self, ip: str, port: int, peer_id: str, _host_name: str) -> str:
        answered = await self._run(lambda session: session.dial(ip, port, peer_id), "", _DIAL_SECONDS)
        if not answered:
            raise PeerUnavailable("it does not answer, or not as libp2p")
        return answered

    # What the session tells.

    def opened(self, muxed_conn: IMuxedConn, host: str, is_ours: bool) -> None:
        """A connection has come; its request stream follows."""
        peer_id = str(muxed_conn.peer_id)
        if self._stopping.is_set() or self.network.rejects_peer(peer_id, is_outbound=is_ours):
            self._post(lambda session: session.abort(muxed_conn))
        else:
            self._connections[peer_id], self._hosts[peer_id] = muxed_conn, host

    def begin(self, pipe: Pipe, muxed_conn: IMuxedConn) -> None:
        """Takes a request stream, unless its connection was refused."""
        stream = pipe.stream
        stream.connection_made(pipe)
        if self._connections.get(stream.peer_id) is not muxed_conn:
            stream.close()
        elif Kind.VALUE in stream.accepted_kinds:
            self.streams[stream.peer_id] = stream
            self.network.changed(stream.peer_id, self.dialer)

    def closed(self, peer_id: str) -> None:
        """Forgets the connection with a peer, and ends it if it is still there."""
        self._hosts.pop(peer_id, None)
        if (muxed_conn := self._connections.pop(peer_id, None)) is not None:
            self._post(lambda session: session.abort(muxed_conn))
        if (stream := self.streams.pop(peer_id, None)) is not None:
            stream.close()
            self.network.changed(peer_id, self.dialer)

    def take(self, message: bytes, giver: str) -> None:
        """Takes an envelope that gossipsub has brought."""
        if giver in self._connections:
            self.network.receive_signed(message, sender=giver, trust_sender=False)

    def _lose_all(self) -> None:
        for peer_id in [*self._connections]:
            self.closed(peer_id)

    # The thread.

    def _post(self, function: Callable[[Session], object]) -> bool:
        session = self._session
        return session is not None and self.loops.to_trio(function, session)

    async def _run(self, work: Callable[[Session], Awaitable[T]], otherwise: T, seconds: float) -> T:
        """Returns what the session makes of some work in time, or else ``otherwise``."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def run(session: Session) -> None:
            outcome = otherwise
            try:
                with trio.move_on_after(seconds):
                    outcome = await work(session)
            except Exception as error:  # Whatever it is, it must not end the session.
                logger.debug("libp2p failed: %r", error, exc_info=True)
            finally:
                self.loops.to_node(_settle, future, outcome)

        if not self._post(lambda session: session.start_soon(run, session)):
            return otherwise
        await asyncio.wait([future], timeout=seconds + _HOST_STOP_SECONDS)  # the session may end before it begins
        return future.result() if future.done() else otherwise

    def _run_thread(self) -> None:
        try:
            while not self._stopping.is_set():
                try:
                    trio.run(self._run_session)
                except Exception as error:
                    if not self._ready.done():
                        self.loops.to_node(_settle, self._ready, error)
                        return
                    self.loops.add("host_failures")
                    logger.exception("the libp2p host broke down and is started again")
                    self._stopping.wait(_RESTART_SECONDS)
        finally:
            self.loops.to_node(self._ended.set)

    async def _run_session(self) -> None:
        session = Session(self)

        def started() -> None:
            self.loops.token, self._session = trio.lowlevel.current_trio_token(), session
            self.loops.to_node(_settle, self._ready, None)
            if self._stopping.is_set():
                session.stop()

        try:
            await session.run(started)
        finally:
            self._session = self.loops.token = None
            self.loops.to_node(self._lose_all)


def _settle(future: asyncio.Future[Any], outcome: object) -> None:
    if future.done():
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


class Session:
    """One life of the libp2p host, in trio. Of the network it reads only what never changes in place."""

    def __init__(self, guest: Guest):
        network, loops = guest.network, guest.loops
        self._guest = guest
        self._stop = trio.Event()
        self._topics_changed = trio.Event()
        self._connections: dict[ID, INetConn] = {}
        self._nursery: trio.Nursery
        self._channels: Channels
        patches.apply()
        self._swarm = make_swarm(network.identity.seed, counters=loops, changed=self._connection_changed)
        announced = [tcp(*split_address(address)) for address in network.addresses()]
        self._host = BasicHost(
            self._swarm, announce_addrs=announced, negotiate_timeout=10, disable_identify_address_discovery=True
        )
        self.kademlia = Kademlia(self._host, self._swarm, guest.kept)
        self._router = LeanGossip(counters=loops)
        self._pubsub = GuardedPubsub(
            self._host,
            self._router,
            seen=network.envelopes.seen,
            loops=loops,
            deliver=guest.take,
            abort=self._swarm.abort_muxed,
        )

    async def run(self, started: Callable[[], None]) -> None:
        """Serves until ``stop``; calls ``started`` once peers can connect."""
        try:
            await self._serve(started)
        finally:
            await self._swarm.cut_all()

    async def _serve(self, started: Callable[[], None]) -> None:
        async with AsyncExitStack() as stack:
            # Whatever hangs while the host is taken down is cancelled.
            last = stack.enter_context(trio.CancelScope())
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
                nursery.start_soon(_watch, manager)
            guest = self._guest
            self._channels = Channels(
                self._host, nursery, guest.loops, self._stream, guest.begin, self._swarm.abort_muxed
            )
            self._host.set_stream_handler(PROTOCOL, self._channels.accept)
            for work in (self._reconcile, self._follow_topics, self._router.tell_forever):
                nursery.start_soon(work)
            started()
            await self._stop.wait()
            last.deadline = trio.current_time() + _HOST_STOP_SECONDS
            await self._swarm.abort_all()

    def _stream(self, peer_id: str, asks: bool) -> Stream:
        network = self._guest.network
        takes = RESPONSE_KINDS if asks else REQUEST_KINDS
        return Stream(
            peer_id, accepted_kinds=takes, server=network.server, limits=network.limits, counters=network.counts
        )

    def stop(self) -> None:
        """Lets ``run`` end."""
        self._stop.set()

    def start_soon(self, work: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        """Begins some work, unless the session ends."""
        if not self._stop.is_set():
            self._nursery.start_soon(work, *arguments)

    def accept(self, connection: socket.socket) -> None:
        """Serves a connection that the network has accepted."""
        if self._stop.is_set():
            connection.close()
        else:
            self._nursery.start_soon(self._swarm.accept, connection)

    async def dial(self, ip: str, port: int, peer_id: str) -> str:
        """Connects with a peer, or with anybody; returns who has answered."""
        listed = ID.from_base58(peer_id) if peer_id else ANYBODY
        self._swarm.unblock_peer(listed)  # the swarm refuses for a minute to dial a peer that it could not reach once
        return str((await self._swarm.dial_addr(tcp(ip, port), listed)).muxed_conn.peer_id)

    def abort(self, muxed_conn: IMuxedConn) -> None:
        """Ends a connection."""
        self._swarm.abort_muxed(muxed_conn)

    def sync_topics(self) -> None:
        """Takes over the subscribed topics."""
        self._topics_changed.set()

    def send_on(self, giver: str, message: bytes, reached: Collection[str]) -> None:
        """Gossips a message to those who are not reached."""
        self._router.send_on(ID.from_base58(giver), rpc_pb2.Message.FromString(message), reached=reached)

    async def _follow_topics(self) -> None:
        subscribed: set[str] = set()
        while True:
            self._topics_changed = trio.Event()
            for topic in sorted(self._guest.topics - subscribed):
                await self._pubsub.subscribe(topic)
                subscribed.add(topic)
            await self._topics_changed.wait()

    def _connection_changed(self, connection: INetConn, opened: bool) -> None:
        muxed_conn, guest = connection.muxed_conn, self._guest
        peer_id = muxed_conn.peer_id
        if self._stop.is_set():
            return
        if opened:
            self._connections[peer_id] = connection
            host, *_ = cast("Yamux", muxed_conn).get_remote_address() or ("",)
            guest.loops.to_node(
                guest.opened, muxed_conn, host, getattr(connection, "direction", None) == Direction.OUTBOUND
            )
            self._channels.opened(muxed_conn)
        elif self._connections.get(peer_id) is connection:
            del self._connections[peer_id]
            self._channels.closed(peer_id)
            guest.loops.to_node(guest.closed, str(peer_id))

    async def _reconcile(self) -> None:
        """Finds connections that went without a notification, which libp2p loses when the task that closes is cut."""
        while True:
            await trio.sleep(_RECONCILE_SECONDS)
            live = self._swarm.get_connections()
            for connection in [one for one in self._connections.values() if one not in live]:
                self._connection_changed(connection, False)
            self._pubsub.forget_stale()
            self.kademlia.make_room()


async def _watch(manager: ManagerAPI) -> None:
    """Makes a breakdown of a service that ends without a word."""
    await manager.wait_finished()
    raise RuntimeError("a libp2p service has ended")
