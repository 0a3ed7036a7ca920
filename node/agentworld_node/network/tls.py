"""The Network implementation over TLS.

Each pair of peers shares one TLS stream, which multiplexes requests, gossip and discovery lookups. Everything runs on
the node's event loop.

Gossip has a fast path. If this node has a TLS stream with every known peer and every connected peer, it sends each
message directly and unsigned, and no peer relays it. Otherwise it sends a signed envelope, which receivers relay to the
peers that the author cannot reach. To avoid duplicates, peers tell each other to which *neighbors* they are connected.

The same TCP port can also serve libp2p, for peers that support nothing else. The first byte of an inbound connection
selects the transport. Both transports share this network's bans, limits and queues.

A peer that sends a malformed frame is disconnected, but may dial again. A message with an invalid signature is dropped
and counted, and the peer that relayed it stays connected.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Container, Mapping, Sequence
from typing import TYPE_CHECKING

from agentworld_client.util.extras import libp2p_notice
from agentworld_client.util.os_errors import reason_of, remedy_of
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, TimedOut, TooLarge
from agentworld_core.ids import check_peer_id, peer_id_of
from agentworld_core.planning.node_config import host_port
from agentworld_core.signing import Ed25519Signer
from agentworld_node.network.dialer import Dial, Dialer, first_stays, in_background, is_local
from agentworld_node.network.envelopes import Envelopes
from agentworld_node.network.frames import FrameError, Kind, Message, parse_request, request_body
from agentworld_node.network.handlers import Counters, Inbox, Server
from agentworld_node.network.handshake import (
    ALPN,
    FIRST_BYTE,
    Handshake,
    HandshakeError,
    answering_context,
    dialling_context,
)
from agentworld_node.network.interface import (
    GossipHandler,
    Limits,
    Peer,
    PeerUnavailable,
    RequestHandler,
    hosts_to_listen_on,
    listens_on_all,
)
from agentworld_node.network.lookup import Lookup
from agentworld_node.network.stream import CHECK_SECONDS, SILENT_SECONDS, Stream
from agentworld_node.util.aio import sleep_aligned

if TYPE_CHECKING:
    from agentworld_node.network.libp2p import Guest

logger = logging.getLogger(__name__)

_OPEN_SECONDS = 5.0
# Limit on inbound connections that are still in their handshake. A further connection evicts the oldest one.
_OPENING = 256
_OPENING_PER_HOST = 32  # keeps one host that opens idle connections from locking out all others
_LINES_BYTES = 16 * 1024
_MOST_NEIGHBOURS = 250
# Limit on the unsent data in a socket. With a larger buffer, a long response would delay the votes queued behind it.
_UNSENT_BYTES = 128 * 1024


@dataclass(frozen=True)
class NetworkConfig:
    """A node's network identity and listen address.

    ``seed`` is the 32-byte Ed25519 seed of the identity. A ``listen_port`` of 0 selects any free port. ``announce``
    lists the ``host:port`` addresses for peers to dial, and is needed when the node listens on all interfaces.
    """

    seed: bytes
    listen_host: str = "127.0.0.1"
    listen_port: int = 0
    announce: tuple[str, ...] = ()


class TlsStream(Stream):
    """A Stream over TLS, which first authenticates the peer and becomes usable once the peer has sent its topics.

    For an outbound stream, ``expected_peer_id`` is the id that was dialed, or empty to accept any peer. For an inbound
    stream it is None.
    """

    def __init__(self, network: TlsNetwork, *, expects: str | None = None):
        super().__init__(
            "", takes=(Kind.TOPICS,), server=network.server, limits=network.limits, counters=network.counts
        )
        self.is_ours = expects is not None
        self.host = ""
        self.since = 0.0
        self.topics: frozenset[str] = frozenset()
        self.neighbours: frozenset[str] = frozenset()
        self.settled = asyncio.Event()
        """Set once the stream has either become usable or been closed."""
        self._network = network
        self._expects = expects
        self._unsettled = 0
        self._handshake: Handshake

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        tls, own = transport.get_extra_info("ssl_object"), transport.get_extra_info("socket")
        address = transport.get_extra_info("peername")
        if self._transport is None or address is None or tls.selected_alpn_protocol() != ALPN:
            self.close()
            return
        self.host = address[0]
        self._transport.set_write_buffer_limits(_UNSENT_BYTES)
        for name, value in (("TCP_USER_TIMEOUT", int(SILENT_SECONDS * 1000)), ("TCP_NOTSENT_LOWAT", _UNSENT_BYTES)):
            # these optimizations are not available on every platform
            with contextlib.suppress(AttributeError, OSError):
                own.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        certificate = tls.getpeercert(binary_form=True) if self.is_ours else self._network.certificate
        self._handshake = Handshake(self._network.identity, certificate=certificate, expects=self._expects)
        self._transport.write(self._handshake.begin())

    def data_received(self, data: bytes) -> None:
        if self._transport is None:
            return
        if not self.peer_id:
            try:
                self._transport.write(self._handshake.feed(data))
            except HandshakeError as error:
                logger.debug("no stream with %s: %s", self.host, error)
                self.close()
            if not self._handshake.peer_id:
                return
            self.peer_id, data = self._handshake.peer_id, self._handshake.rest
            if self._network.refuses(self.peer_id, is_ours=self.is_ours):
                self.close()
                return
            if self.is_ours:  # the accepting side sends its topics only after it has admitted the stream
                self.tell(Kind.TOPICS, self._network.inbox.topics())
        super().data_received(data)
        # Until setup is done, the peer does not count against the limit on unknown peers, so bound its input here.
        if not self.settled.is_set():
            self._unsettled += len(data)
            if self._unsettled > 2 * _LINES_BYTES:
                self.abort("it sends more than its topics")

    def take(self, message: Message) -> None:
        if message.kind is Kind.TOPICS:
            self.topics = lines_of(message.body)
            if not self.settled.is_set():
                self.settled.set()
                self.takes = frozenset(Kind)
                self._network.opened(self)
        elif message.kind is Kind.NEIGHBOURS:
            self.neighbours = lines_of(message.body)
        elif message.kind is Kind.SIGNED:
            self._network.take_signed(message.body, giver=self.peer_id, is_proven=True)
        elif message.kind is Kind.GOSSIP:
            topic, payload = parse_request(message.body)
            if len(payload) > self._limits.publish_bytes:
                raise FrameError(f"a message of {len(payload)} bytes")
            self._network.inbox.deliver(topic, self.peer_id, payload)
        else:
            super().take(message)

    def tell(self, kind: Kind, names: Collection[str]) -> None:
        """Send the peer this node's current list of topics (Kind.TOPICS) or neighbors (Kind.NEIGHBORS)."""
        # Each list replaces the previous one. The lane keeps the lists in order, and if one cannot be queued we close
        # the stream, because the peer would otherwise keep a stale list.
        if not self.give(kind, "\n".join(sorted(names)).encode(), lane=kind.name):
            self.abort("it does not read")

    def close(self) -> None:
        super().close()
        self.settled.set()
        self._network.closed(self)


def lines_of(body: bytes) -> frozenset[str]:
    """Parse a newline-separated list of topics or peer ids. Raise FrameError if it is too long."""
    if len(body) > _LINES_BYTES:
        raise FrameError(f"{len(body)} bytes of names")
    return frozenset(body.decode("utf-8", "replace").split("\n")) - {""}


class TlsNetwork:
    """Implements Network and Host over TLS streams.

    The ``libp2p`` callback is polled, and the libp2p adapter runs for as long as it returns True.
    """

    def __init__(self, config: NetworkConfig, *, limits: Limits | None = None, libp2p: Callable[[], bool] = bool):
        if len(config.seed) != 32:
            raise InvalidField("a network identity is a seed of 32 bytes", field="seed")
        self.config = config
        self.identity = Ed25519Signer(config.seed)
        self.peer_id = peer_id_of(self.identity.public_key)
        self.port = config.listen_port
        self.limits = limits or Limits()
        self.counts = Counters()
        self.inbox = Inbox(limits=self.limits, counters=self.counts)
        self.server = Server(limits=self.limits, counters=self.counts)
        self.envelopes = Envelopes(self.identity, payload_bytes=self.limits.publish_bytes)
        self.streams: dict[str, TlsStream] = {}
        self.guest: Guest | None = None
        self.known: frozenset[str] = frozenset()
        self.discovery = Lookup(self, lambda: self.guest)
        self._context, self.certificate = answering_context()
        self._wants_guest, self._lacks_libp2p = libp2p, False
        self._peers: tuple[Peer, ...] = ()
        self._banned: frozenset[str] = frozenset()
        self._connected: tuple[str, ...] = ()
        self._neighbours: list[str] = []
        self._dialer = self.dialer_for(self._dial, self.streams)
        self._listeners: list[socket.socket] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._opening: dict[asyncio.Task[None], str] = {}  # the remote host of each handshake task, oldest first

    # Network interface

    async def start(self) -> None:
        if self._listeners:
            return
        try:
            for host in hosts_to_listen_on(self.config.listen_host):
                self._listeners.append(_listen(host, self.port))
                self.port = self._listeners[0].getsockname()[1]
            self.server.open()
            self.inbox.attach(asyncio.get_running_loop().call_soon)
            await self._follow_wish()
        except BaseException:
            await self.stop()
            raise
        self._tasks = [in_background(self._accept_forever(one), name="accept") for one in self._listeners]
        self._tasks.append(in_background(self._check_forever(), name="check-streams"))
        self._tasks.append(in_background(self._follow_forever(), name="follow-libp2p"))
        self._dial_peers()

    async def stop(self) -> None:
        listeners, tasks = self._listeners, [*self._tasks, *self._opening]
        self._listeners, self._tasks = [], []
        for task in tasks:
            task.cancel()
        await asyncio.gather(self._dialer.stop(), *tasks, return_exceptions=True)
        for listener in listeners:
            listener.close()
        for stream in [*self.streams.values()]:
            stream.close()
        self.inbox.detach()
        await self._send_guest_away()
        await self.server.close()
        await asyncio.sleep(0)  # let the event loop close the sockets

    async def publish(self, topic: str, payload: bytes) -> None:
        if len(payload) > self.limits.publish_bytes:
            raise TooLarge(f"a message has {len(payload)} bytes, more than {self.limits.publish_bytes}")
        if not self._listeners:
            self.counts.add("dropped_outbound")
            return
        is_direct = len(self.streams) == len(self._connected)
        if is_direct and self.known and self.streams.keys() >= self.known:
            # All peers get the message directly from this node, so it is not relayed and needs no signature.
            self._give(Kind.GOSSIP, topic, request_body(topic, payload), self.streams.values())
        else:
            message = self.envelopes.make(topic, payload)
            self._give(Kind.SIGNED, topic, message, self.streams.values())
            if self.guest is not None and not self.guest.pass_on(message, giver=self.peer_id):
                self.counts.add("dropped_outbound")
                return
        self.counts.add("published")
        self.counts.add("published_directly", is_direct and bool(self.streams))

    def subscribe(self, topic: str, handler: GossipHandler) -> None:
        self.inbox.subscribe(topic, handler)
        for stream in [*self.streams.values()]:
            stream.tell(Kind.TOPICS, self.inbox.topics())
        if self.guest is not None:
            self.guest.subscribe(self.inbox.topics())

    def serve(self, protocol: str, handler: RequestHandler) -> None:
        self.server.serve(protocol, handler)

    async def request(self, peer_id: str, protocol: str, payload: bytes, *, timeout: float) -> bytes:  # noqa: ASYNC109
        if len(payload) > self.limits.request_bytes:
            raise TooLarge(f"a request has {len(payload)} bytes, more than {self.limits.request_bytes}")
        stream = self.streams.get(peer_id) or (self.guest.streams.get(peer_id) if self.guest else None)
        self.counts.add("requests_sent")
        try:
            if stream is None:
                raise PeerUnavailable(f"{check_peer_id(peer_id)} is not connected")
            async with asyncio.timeout(timeout):
                return (await stream.ask(protocol, payload)).value()
        except TimeoutError:
            self.counts.add("requests_timed_out")
            raise TimedOut(f"{peer_id} gave no answer in {timeout:g} s") from None
        except AgentWorldError:
            self.counts.add("requests_failed")
            raise

    def set_peers(self, peers: Sequence[Peer]) -> None:
        for peer in peers:
            if peer.peer_id or not peer.addresses:
                check_peer_id(peer.peer_id)
        self._peers = tuple(peer for peer in peers if peer.peer_id != self.peer_id)
        self._dial_peers()

    def admit(self, known: Collection[str], *, banned: Collection[str]) -> None:
        before = self.known, self._banned
        self.known, self._banned = frozenset(known) - {self.peer_id}, frozenset(banned)
        if (self.known, self._banned) != before:
            for peer_id in self._banned.intersection(self._connected):
                if peer_id in self.streams:
                    self.streams[peer_id].close()
                if self.guest is not None:
                    self.guest.closed(peer_id)
            self._dial_peers()

    def connected(self) -> tuple[str, ...]:
        return self._connected

    def unresolved(self) -> tuple[str, ...]:
        return self._dialer.unresolved()

    def counters(self) -> Mapping[str, int]:
        return self.counts.snapshot()

    # Gossip

    def take_signed(self, data: bytes, *, giver: str, is_proven: bool) -> None:
        try:
            envelope = self.envelopes.open(data, giver=giver if is_proven else "")
        except FrameError:
            self.counts.add("malformed")  # keep the connection: the author may be at fault, not the sender
            return
        if envelope is None:
            self.counts.add("duplicates")
            return

        def pass_on() -> None:
            # Skip the peers that already have the message. A known author has sent it to its own neighbors. For an
            # unknown author, we assume instead that the sender has relayed it to the sender's neighbors. The sender
            # could suppress a message by lying about them, so we never rely on this for a known author.
            source = envelope.author if envelope.author in self.known else giver
            told = {envelope.author, giver, *(self.streams[source].neighbours if source in self.streams else ())}
            others = [one for one in self.streams.values() if one.peer_id not in told and source not in one.neighbours]
            self._give(Kind.SIGNED, envelope.topic, data, others)
            if self.guest is not None and not self.guest.pass_on(data, giver=giver):
                self.counts.add("dropped_gossip")

        self.inbox.offer(envelope.topic, envelope.author, envelope.payload, pass_on)

    def _give(self, kind: Kind, topic: str, body: bytes, streams: Collection[TlsStream]) -> None:
        """Queue a gossip message on each of the streams whose peer subscribes to the topic."""
        for stream in streams:
            if topic in stream.topics and not stream.give(kind, body, lane=topic):
                self.counts.add("dropped_gossip")

    # Connection management for both transports

    def addresses(self) -> tuple[str, ...]:
        host = self.config.listen_host
        return self.config.announce or (() if listens_on_all(host) else (host_port(host, self.port),))

    def has_far_peers(self) -> bool:
        hosts = [stream.host for stream in self.streams.values()] + (self.guest.hosts() if self.guest else [])
        return not all(host and is_local(host) for host in hosts)

    def refuses(self, peer_id: str, *, is_ours: bool) -> bool:
        strangers = {*self._connected} - self.known - {peer_id}
        is_too_many = not is_ours and peer_id not in self.known and len(strangers) >= self.limits.strangers
        return peer_id in self._banned or is_too_many or not self._listeners

    def dialer_for(self, dial: Dial, connected: Container[str]) -> Dialer:
        return Dialer(self.peer_id, dial, connected=connected, reached=self.connected, counters=self.counts)

    def changed(self, peer_id: str, dialer: Dialer) -> None:
        self._connected = tuple(sorted({*self.streams, *(self.guest.streams if self.guest else ())}))
        dialer.changed(peer_id)
        self._tell_neighbours()

    def _dial_peers(self) -> None:
        """Pass the listed peers that are not banned to the dialers, if the network is running."""
        for dialer in [self._dialer, *([self.guest.dialer] if self.guest else [])] if self._listeners else []:
            dialer.set_peers([peer for peer in self._peers if peer.peer_id not in self._banned])
        self._tell_neighbours()

    def _tell_neighbours(self) -> None:
        """Send the list of connected known or listed peers on all TLS streams, if it has changed."""
        # Omit unknown peers. Otherwise each one that connects or disconnects would cause an update to all peers.
        named = self.known.union(peer.peer_id for peer in self._peers)
        neighbours = [peer_id for peer_id in self._connected if peer_id in named][:_MOST_NEIGHBOURS]
        if neighbours != self._neighbours:
            self._neighbours = neighbours
            for stream in [*self.streams.values()]:
                stream.tell(Kind.NEIGHBOURS, self._neighbours)

    async def _check_forever(self) -> None:
        while True:
            await sleep_aligned(CHECK_SECONDS)
            for stream in [*self.streams.values()]:
                stream.check()
            if self.guest is not None:
                self.guest.check()

    async def _follow_forever(self) -> None:
        while True:
            await sleep_aligned(CHECK_SECONDS)
            try:
                await self._follow_wish()
            except AgentWorldError as error:
                logger.warning("%s; it is tried again", error)

    async def _follow_wish(self) -> None:
        """Start or stop the libp2p adapter to match the current setting.

        Raise NotAvailable if it fails to start. If libp2p cannot be imported, log one warning and continue without it.
        """
        if not self._wants_guest():
            await self._send_guest_away()
        elif self.guest is None and not self._lacks_libp2p:
            try:
                from agentworld_node.network.libp2p import Guest
            except ImportError as error:
                self._lacks_libp2p = True
                why = libp2p_notice() or f"libp2p cannot be imported: {error}"
                logger.warning("nodes of earlier releases and programs on libp2p cannot reach this node: %s", why)
                return
            self.guest = Guest(self, self.discovery.kept)
            try:
                await self.guest.start()
            except AgentWorldError:
                await self._send_guest_away()
                raise
            self._dial_peers()

    async def _send_guest_away(self) -> None:
        guest, self.guest = self.guest, None
        if guest is not None:
            await guest.stop()

    # TLS streams

    def opened(self, stream: TlsStream) -> None:
        """Register a stream that has completed its setup, or close it if the peer is rejected.

        If the peer already has a stream, only one of the two is kept.
        """
        peer_id, first = stream.peer_id, self.streams.get(stream.peer_id)
        stream.since = time.monotonic()
        is_second = first is not None and first_stays(
            self.peer_id,
            peer_id,
            age=stream.since - first.since,
            first_is_ours=first.is_ours,
            second_is_ours=stream.is_ours,
        )
        if is_second or self.refuses(peer_id, is_ours=stream.is_ours):
            stream.close()
            return
        self.streams[peer_id] = stream
        self.counts.add("connections_opened")
        stream.tell(Kind.TOPICS, self.inbox.topics())
        stream.flush()  # the topics must arrive first, and a shorter message would overtake them in the queue
        stream.tell(Kind.NEIGHBOURS, self._neighbours)
        if first is not None:
            self.counts.add("connections_closed")
            first.abort("the peer has a newer one")
        self.changed(peer_id, self._dialer)

    def closed(self, stream: TlsStream) -> None:
        """Unregister a closed stream, unless it was never registered or has already been replaced."""
        if self.streams.get(stream.peer_id) is stream:
            del self.streams[stream.peer_id]
            self.counts.add("connections_closed")
            self.changed(stream.peer_id, self._dialer)

    async def _dial(self, ip: str, port: int, peer_id: str, host_name: str = "") -> str:
        """Open a TLS stream to an address and return the authenticated peer id."""
        stream, loop = TlsStream(self, expects=peer_id), asyncio.get_running_loop()
        # The host name is sent as SNI, so that one proxy with TLS passthrough can route to several nodes.
        await _open(
            stream, loop.create_connection(lambda: stream, ip, port, ssl=dialling_context(), server_hostname=host_name)
        )
        return stream.peer_id

    async def _accept_forever(self, listener: socket.socket) -> None:
        while True:
            await _readable(listener)  # loop.sock_accept can lose a connection when it is canceled
            try:
                connection, (host, *_) = listener.accept()
                connection.setblocking(False)
            except (BlockingIOError, ConnectionAbortedError):
                continue
            except OSError as error:  # usually too many open files
                logger.warning("a connection of a peer cannot be taken: %s", reason_of(error))
                await asyncio.sleep(1)
                continue
            if sum(other == host for other in self._opening.values()) >= _OPENING_PER_HOST:
                connection.close()
            else:
                if len(self._opening) >= _OPENING:
                    next(iter(self._opening)).cancel()
                task = in_background(self._accept(connection), name="accept-stream")
                task.add_done_callback(lambda _, left=connection: left.close())  # type: ignore[misc]
                self._opening[task] = host
                task.add_done_callback(self._opening.pop)

    async def _accept(self, connection: socket.socket) -> None:
        """Hand an inbound connection to TLS or libp2p, depending on its first byte."""
        loop, stream = asyncio.get_running_loop(), TlsStream(self)
        try:
            async with asyncio.timeout(_OPEN_SECONDS):
                await _readable(connection)
                if connection.recv(1, socket.MSG_PEEK) == FIRST_BYTE:
                    own = socket.socket(fileno=connection.detach())
                    await _open(stream, loop.connect_accepted_socket(lambda: stream, own, ssl=self._context))
                elif self.guest is not None:
                    self.guest.accept(socket.socket(fileno=connection.detach()))
        except (AgentWorldError, OSError) as error:
            logger.debug("a connection did not become a stream: %r", error)


async def _open(stream: TlsStream, securing: Awaitable[object]) -> None:
    """Wait for the TLS connection and the stream's setup. Raise OSError or PeerUnavailable if either fails."""
    try:
        await securing
        await stream.settled.wait()
    except BaseException:
        stream.close()
        raise
    if stream.is_closed:
        raise PeerUnavailable("the other end is not who was dialled, speaks no TLS streams, or refuses this node")


async def _readable(connection: socket.socket) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connection.fileno())


def _listen(host: str, port: int) -> socket.socket:
    """Create a non-blocking listening socket. Raise NotAvailable if the address cannot be bound."""
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        says = f"the network cannot listen: {reason_of(error)}"
        raise NotAvailable(says, field="p2p_port", value=host_port(host, port), remedy=remedy_of(error)) from error
    listener.setblocking(False)
    return listener
