"""The Network implementation over TLS.

Each pair of peers shares one TLS stream, which multiplexes requests, gossip and discovery lookups. Everything runs on
the node's event loop.

Gossip has a fast path. If this node has a TLS stream with every known peer and every connected peer, it sends each
message directly and unsigned, and no peer relays it. Otherwise it sends a signed envelope, which receivers relay to the
peers that the author cannot reach. To avoid duplicates, peers tell each other to which *neighbors* they are connected.

The same TCP port can also serve libp2p, for peers that support nothing else. The first byte of an inbound connection
selects the transport. Both transports share this network's bans, limits and queues.

In a closed network, a stream carries only the peers' proofs until each side has admitted the other. A listener tells a
dialer that it is refused, so that the dialer can name the remedy. libp2p has no proofs: a peer that is not admitted by
its id may use libp2p only while it has a TLS stream.

After the admission, both sides state their instance, and ``instance_guard`` may hold or refuse the stream. libp2p has
no such statement, so a node asks an address for its instance over TLS before it dials that address with libp2p.

A peer that sends a malformed frame is disconnected, but may dial again. A message with an invalid signature is dropped
and counted, and the peer that relayed it stays connected.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Container, Hashable, Mapping, Sequence
from typing import TYPE_CHECKING

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, TimedOut, TooLarge
from agentworld_core.ids import check_peer_id, peer_id_of
from agentworld_core.instances import Claim
from agentworld_core.peer_admission import PeerAdmission
from agentworld_core.planning.node_config import host_port
from agentworld_core.signing import Ed25519Signer
from agentworld_core.slow_links import Link
from agentworld_node.network.dialer import (
    CONNECT_TIMEOUT_SECONDS,
    SETUP_TIMEOUT_SECONDS,
    Dial,
    Dialer,
    is_local,
    keeps_first_connection,
    start_background_task,
)
from agentworld_node.network.envelopes import EnvelopeCodec
from agentworld_node.network.frames import FrameError, Kind, encode_request
from agentworld_node.network.gate import Gate
from agentworld_node.network.handlers import Counters, Inbox, Server
from agentworld_node.network.handshake import (
    TLS_FIRST_BYTE,
    client_context,
    create_server_context,
)
from agentworld_node.network.interface import (
    GossipHandler,
    Limits,
    Peer,
    PeerRefused,
    PeerUnavailable,
    RequestHandler,
    hosts_to_listen_on,
    listens_on_all,
)
from agentworld_node.network.lookup import Lookup
from agentworld_node.network.stream import CHECK_INTERVAL_SECONDS, Stream
from agentworld_node.network.tls_stream import ClaimQuery, StreamGuard, TlsStream
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.extras import libp2p_notice
from agentworld_util.os_errors import reason_of, remedy_of

if TYPE_CHECKING:
    from agentworld_node.network.libp2p import Libp2pAdapter

logger = logging.getLogger(__name__)

_HANDSHAKE_TIMEOUT_SECONDS = SETUP_TIMEOUT_SECONDS
# Limit on inbound connections that are still in their handshake. A further connection evicts the oldest one.
_MAX_HANDSHAKES = 256
_MAX_HANDSHAKES_PER_HOST = 32  # keeps one host that opens idle connections from locking out all others
_MAX_NEIGHBORS = 250


@dataclass(frozen=True)
class NetworkConfig:
    """A node's network identity and listen address.

    ``seed`` is the 32-byte Ed25519 seed of the identity. A ``listen_port`` of 0 selects any free port. ``announce``
    lists the ``host:port`` addresses for peers to dial, and is needed when the node listens on all interfaces.
    If ``listen_host`` is None, the node has no peer port, and only dials.
    """

    seed: bytes
    listen_host: str | None = "127.0.0.1"
    listen_port: int = 0
    announce: tuple[str, ...] = ()


class TlsNetwork:
    """Implements Network and Host over TLS streams.

    The ``libp2p`` callback is polled, and the libp2p adapter runs for as long as it returns True (by default, never).
    """

    def __init__(self, config: NetworkConfig, *, limits: Limits | None = None, libp2p: Callable[[], bool] = bool):
        if len(config.seed) != 32:
            raise InvalidField("the seed of a network identity must be 32 bytes", field="seed")
        self.config = config
        self.identity = Ed25519Signer(config.seed)
        self.peer_id = peer_id_of(self.identity.public_key)
        self.port = config.listen_port
        self.limits = limits or Limits()
        self.counts = Counters()
        self.gate = Gate(self.peer_id, self.counts)
        self.inbox = Inbox(limits=self.limits, counters=self.counts)
        self.server = Server(limits=self.limits, counters=self.counts)
        self.envelopes = EnvelopeCodec(self.identity, payload_bytes=self.limits.publish_bytes)
        self.streams: dict[str, TlsStream] = {}
        self.libp2p: Libp2pAdapter | None = None
        self.guard: StreamGuard | None = None
        self.known_peers: frozenset[str] = frozenset()
        self.discovery = Lookup(self, lambda: self.libp2p)
        self._context, self.certificate = create_server_context()
        self._libp2p_enabled = libp2p
        self._libp2p_missing = False
        self._peers: tuple[Peer, ...] = ()
        self._banned: frozenset[str] = frozenset()
        self._connected: tuple[str, ...] = ()
        self._neighbors: list[str] = []
        self._dialer = self.create_dialer(self._dial, self.streams)
        self._is_running = False
        self._listeners: list[socket.socket] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._handshakes: dict[asyncio.Task[None], str] = {}  # the remote host of each handshake task, oldest first

    # Network interface

    async def start(self) -> None:
        if self._is_running:
            return
        self._is_running = True
        try:
            for host in () if self.config.listen_host is None else hosts_to_listen_on(self.config.listen_host):
                self._listeners.append(_listen(host, self.port))
                self.port = self._listeners[0].getsockname()[1]
            self.server.open()
            self.inbox.attach(asyncio.get_running_loop().call_soon)
            await self._sync_libp2p()
        except BaseException:
            await self.stop()
            raise
        self._tasks = [
            start_background_task(self._accept_forever(listener), name="accept") for listener in self._listeners
        ]
        self._tasks.append(start_background_task(self._check_liveness_forever(), name="check-streams"))
        self._tasks.append(start_background_task(self._sync_libp2p_forever(), name="follow-libp2p"))
        self._update_dialers()

    async def stop(self) -> None:
        listeners, tasks = self._listeners, [*self._tasks, *self._handshakes]
        self._is_running, self._listeners, self._tasks = False, [], []
        for task in tasks:
            task.cancel()
        await asyncio.gather(self._dialer.stop(), *tasks, return_exceptions=True)
        for listener in listeners:
            listener.close()
        for stream in [*self.streams.values()]:
            stream.close()
        self.inbox.detach()
        await self._stop_libp2p()
        await self.server.close()
        await asyncio.sleep(0)  # let the event loop close the sockets

    async def publish(self, topic: str, payload: bytes) -> None:
        if len(payload) > self.limits.publish_bytes:
            raise TooLarge(
                f"the message is {len(payload)} bytes, which exceeds the limit of {self.limits.publish_bytes}"
            )
        if not self._is_running:
            self.counts.add("dropped_outbound")
            return
        if self._reaches_all_directly():
            # All peers get the message directly from this node, so it is not relayed and needs no signature.
            self._broadcast(Kind.GOSSIP, topic, encode_request(topic, payload), self.streams.values(), hash(payload))
        else:
            message = self.envelopes.seal(topic, payload)
            self._broadcast(Kind.SIGNED, topic, message, self.streams.values(), (self.peer_id, hash(payload)))
            if self.libp2p is not None and not self.libp2p.forward(message, sender=self.peer_id):
                self.counts.add("dropped_outbound")
                return
        self.counts.add("published")
        if self.streams and len(self.streams) == len(self._connected):
            self.counts.add("published_directly")

    def _reaches_all_directly(self) -> bool:
        """Return whether this node has a TLS stream with every known peer and every connected peer."""
        reaches_known_peers = bool(self.known_peers) and self.streams.keys() >= self.known_peers
        return reaches_known_peers and len(self.streams) == len(self._connected) and not self.gate.admission.needs_relay

    def send(self, peer_id: str, topic: str, payload: bytes) -> bool:
        # The receiver queues signed messages but not direct ones, so mixing the two kinds could change their order.
        stream = self.streams.get(peer_id) if self._reaches_all_directly() else None
        if stream is None or topic not in stream.topics or len(payload) > self.limits.publish_bytes:
            return False
        if not stream.send_to_topic(Kind.GOSSIP, topic, encode_request(topic, payload), identity=hash(payload)):
            return False
        self.counts.add("published")
        self.counts.add("published_directly")
        return True

    def subscribe(self, topic: str, handler: GossipHandler) -> None:
        self.inbox.subscribe(topic, handler)
        for stream in [*self.streams.values()]:
            stream.send_names(Kind.TOPICS, self.inbox.topics())
        if self.libp2p is not None:
            self.libp2p.subscribe(self.inbox.topics())

    def serve(self, protocol: str, handler: RequestHandler) -> None:
        self.server.serve(protocol, handler)

    async def request(self, peer_id: str, protocol: str, payload: bytes, *, timeout: float) -> bytes:  # noqa: ASYNC109
        if len(payload) > self.limits.request_bytes:
            raise TooLarge(
                f"the request is {len(payload)} bytes, which exceeds the limit of {self.limits.request_bytes}"
            )
        stream: Stream | None = self.streams.get(peer_id)
        if stream is None and self.libp2p is not None:
            stream = self.libp2p.streams.get(peer_id)
        self.counts.add("requests_sent")
        try:
            if stream is None:
                raise PeerUnavailable(f"{check_peer_id(peer_id)} is not connected")
            return (await stream.request(protocol, payload, timeout=timeout)).value()
        except TimeoutError:
            self.counts.add("requests_timed_out")
            raise TimedOut(f"{peer_id} did not respond within {timeout:g} s") from None
        except AgentWorldError:
            self.counts.add("requests_failed")
            raise

    def set_peers(self, peers: Sequence[Peer]) -> None:
        for peer in peers:
            if peer.peer_id or not peer.addresses:
                check_peer_id(peer.peer_id)
        self._peers = tuple(peer for peer in peers if peer.peer_id != self.peer_id)
        self._update_dialers()

    def admit(self, known: Collection[str], *, banned: Collection[str]) -> None:
        previous = self.known_peers, self._banned
        self.known_peers, self._banned = frozenset(known) - {self.peer_id}, frozenset(banned)
        if (self.known_peers, self._banned) != previous:
            for peer_id in self._banned.intersection(self._connected):
                if peer_id in self.streams:
                    self.streams[peer_id].close()
                if self.libp2p is not None:
                    self.libp2p.disconnect(peer_id)
            self._update_dialers()

    def restrict(self, admission: PeerAdmission) -> None:
        if admission == self.gate.admission:
            return
        previous_proofs = self.gate.proofs
        self.gate.update(admission)
        for peer_id in {*self.streams, *(self.libp2p.hosts_by_peer if self.libp2p else ())}:
            self.disconnect_unless_admitted(peer_id)
        if self.gate.proofs != previous_proofs:
            for stream in [*self.streams.values()]:
                stream.send_proofs()
        self._update_dialers()

    def refusals(self) -> tuple[PeerRefused, ...]:
        return self._dialer.refusals()

    def connected(self) -> tuple[str, ...]:
        return self._connected

    def link(self, peer_id: str) -> Link | None:
        stream = self.streams.get(peer_id) or (self.libp2p.streams.get(peer_id) if self.libp2p else None)
        return None if stream is None else stream.link()

    def links(self) -> Mapping[str, Link]:
        streams: dict[str, Stream] = {**(self.libp2p.streams if self.libp2p else {}), **self.streams}
        return {peer_id: stream.link() for peer_id, stream in streams.items()}

    def unresolved(self) -> tuple[str, ...]:
        return self._dialer.unresolved()

    def counters(self) -> Mapping[str, int]:
        return self.counts.snapshot()

    # Gossip

    def receive_signed(self, data: bytes, *, sender: str, trust_sender: bool) -> None:
        try:
            envelope = self.envelopes.open(data, sender=sender if trust_sender else "")
        except FrameError:
            self.counts.add("malformed")  # keep the connection: the author may be at fault, not the sender
            return
        if envelope is None:
            self.counts.add("duplicates")
            return

        def relay() -> None:
            # Skip the peers that already have the message. A known author has sent it to its own neighbors. For an
            # unknown author, we assume instead that the sender has relayed it to the sender's neighbors. The sender
            # could suppress a message by lying about them, so we never rely on this for a known author.
            source = envelope.author if envelope.author in self.known_peers else sender
            reached = {envelope.author, sender}
            if source in self.streams:
                reached.update(self.streams[source].neighbors)
            targets = [
                stream
                for stream in self.streams.values()
                if stream.peer_id not in reached and source not in stream.neighbors
            ]
            if targets:
                self._broadcast(Kind.SIGNED, envelope.topic, data, targets, (envelope.author, hash(envelope.payload)))
            if self.libp2p is not None and not self.libp2p.forward(data, sender=sender):
                self.counts.add("dropped_gossip")

        self.inbox.offer(envelope.topic, envelope.author, envelope.payload, relay)

    def _broadcast(
        self, kind: Kind, topic: str, body: bytes, streams: Collection[TlsStream], identity: Hashable
    ) -> None:
        """Queue a gossip message on each of the streams whose peer subscribes to the topic.

        ``identity`` is equal for the repetitions of a message, although each has an envelope of its own.
        """
        for stream in streams:
            if topic in stream.topics and not stream.send_to_topic(kind, topic, body, identity=identity):
                self.counts.add("dropped_gossip")

    # Connection management for both transports

    def addresses(self) -> tuple[str, ...]:
        if self.config.announce:
            return self.config.announce
        if self.config.listen_host is None or listens_on_all(self.config.listen_host):
            return ()
        return (host_port(self.config.listen_host, self.port),)

    def has_remote_peers(self) -> bool:
        hosts = [stream.host for stream in self.streams.values()] + (self.libp2p.hosts() if self.libp2p else [])
        return not all(host and is_local(host) for host in hosts)

    @property
    def claim(self) -> Claim:
        return Claim() if self.guard is None else self.guard.claim

    def claim_changed(self) -> None:
        """Tell the peers this node's new claim, and close the libp2p connections if it has become isolated."""
        for stream in [*self.streams.values()]:
            stream.send_claim()
        if self.libp2p is not None and self.claim.is_isolated:
            for peer_id in [*self.libp2p.hosts_by_peer]:
                self.libp2p.disconnect(peer_id)
        self._update_dialers()

    def disconnect(self, stream: TlsStream) -> None:
        """Close a stream because of its peer's instance, together with the libp2p connection of that peer."""
        if self.libp2p is not None and not stream.is_closed:
            self.libp2p.disconnect(stream.peer_id)
        stream.abort("the peer belongs to another instance")

    async def may_dial_libp2p(self, ip: str, port: int, *, peer_id: str, host_name: str) -> bool:
        query, connection = ClaimQuery(self, expected_peer_id=peer_id), await _connect(ip, port)
        try:
            async with asyncio.timeout(_HANDSHAKE_TIMEOUT_SECONDS / 2):
                await _set_up_outbound(query, connection, host_name)
        except (AgentWorldError, OSError) as error:
            logger.debug("the query for the instance at %s has ended: %r", host_port(ip, port), error)
        if self.guard is None:  # an observer has none until it has fetched the genesis
            return not query.claim.id
        if not query.host:  # the address does not speak TLS
            return not self.claim.is_isolated
        stream = self.streams.get(query.peer_id)
        is_accepted = not query.claim.id or (stream is not None and stream.claim == query.claim)
        return query.has_claimed and is_accepted and not self.claim.is_isolated and self.guard.accepts(query)

    def admits_libp2p(self, peer_id: str) -> bool:
        return self.admits(peer_id) and not self.claim.is_isolated

    def admits(self, peer_id: str) -> bool:
        stream = self.streams.get(peer_id)
        return self.gate.admission.admits(peer_id, () if stream is None else stream.proofs)

    def record_refusal(self, peer_id: str, host: str) -> None:
        if not self.claim.is_isolated:  # such a node refuses all libp2p peers, for another reason than the log states
            self.gate.record_refusal(peer_id, host, now=time.monotonic())

    def disconnect_unless_admitted(self, peer_id: str) -> None:
        """Close the connections with a peer that is no longer admitted. It learns the reason when it dials again."""
        if self.admits(peer_id):
            return
        if (stream := self.streams.get(peer_id)) is not None:
            self.record_refusal(peer_id, stream.host)
            stream.close()
        elif self.libp2p is not None and peer_id in self.libp2p.hosts_by_peer:
            self.record_refusal(peer_id, self.libp2p.hosts_by_peer[peer_id])
            self.libp2p.disconnect(peer_id)

    def rejects_peer(self, peer_id: str, *, is_outbound: bool) -> bool:
        unknown_peers = {*self._connected} - self.known_peers - {peer_id}
        is_over_limit = (
            not is_outbound and peer_id not in self.known_peers and len(unknown_peers) >= self.limits.unknown_peers
        )
        return peer_id in self._banned or is_over_limit or not self._is_running

    def create_dialer(self, dial: Dial, connected: Container[str]) -> Dialer:
        return Dialer(self.peer_id, dial, connected=connected, reachable=self.connected, counters=self.counts)

    def connection_changed(self, peer_id: str, dialer: Dialer) -> None:
        self._connected = tuple(sorted({*self.streams, *(self.libp2p.streams if self.libp2p else ())}))
        dialer.connection_changed(peer_id)
        self._announce_neighbors()

    def _update_dialers(self) -> None:
        """Tell the TLS and libp2p dialers to stay connected to the peers from ``set_peers``, except banned ones.

        A peer that is not admitted by its id is not dialed either. If only its address is known, it is dialed and then
        checked. The dialers are updated only while the network is running.
        """
        if self._is_running:
            peers = [
                peer
                for peer in self._peers
                if peer.peer_id not in self._banned and (not peer.peer_id or self.gate.admission.admits(peer.peer_id))
            ]
            self._dialer.set_peers([*peers, *(self.guard.own_addresses() if self.guard else ())])
            if self.libp2p is not None:
                self.libp2p.dialer.set_peers(peers)
        self._announce_neighbors()

    def _announce_neighbors(self) -> None:
        """Tell all TLS peers to which peers this node is connected, if that has changed.

        They use the list to avoid relaying this node's gossip to peers that get it directly. Only peers that were
        passed to ``set_peers``, or to ``admit`` as known, are included.
        """
        # Omit unknown peers. Otherwise each one that connects or disconnects would cause an update to all peers.
        known_or_listed = self.known_peers.union(peer.peer_id for peer in self._peers)
        neighbors = [peer_id for peer_id in self._connected if peer_id in known_or_listed][:_MAX_NEIGHBORS]
        if neighbors != self._neighbors:
            self._neighbors = neighbors
            for stream in [*self.streams.values()]:
                stream.send_names(Kind.NEIGHBORS, self._neighbors)

    async def _check_liveness_forever(self) -> None:
        while True:
            await sleep_aligned(CHECK_INTERVAL_SECONDS)
            for stream in [*self.streams.values()]:
                stream.check_liveness()
            if self.libp2p is not None:
                self.libp2p.check_liveness()

    async def _sync_libp2p_forever(self) -> None:
        while True:
            await sleep_aligned(CHECK_INTERVAL_SECONDS)
            try:
                await self._sync_libp2p()
            except AgentWorldError as error:
                logger.warning("%s; retrying", error)

    async def _sync_libp2p(self) -> None:
        """Start or stop the libp2p adapter to match the current setting.

        Raise NotAvailable if it fails to start. If libp2p cannot be imported, log one warning and continue without it.
        """
        if not self._libp2p_enabled():
            await self._stop_libp2p()
        elif self.libp2p is None and not self._libp2p_missing:
            try:
                from agentworld_node.network.libp2p import Libp2pAdapter
            except ImportError as error:
                self._libp2p_missing = True
                reason = libp2p_notice() or f"libp2p cannot be imported: {error}"
                logger.warning("libp2p clients cannot reach this node: %s", reason)
                return
            self.libp2p = Libp2pAdapter(self, self.discovery.validators)
            try:
                await self.libp2p.start()
            except AgentWorldError:
                await self._stop_libp2p()
                raise
            self._update_dialers()

    async def _stop_libp2p(self) -> None:
        adapter, self.libp2p = self.libp2p, None
        if adapter is not None:
            await adapter.stop()

    # TLS streams

    def stream_opened(self, stream: TlsStream) -> None:
        """Register a stream that has completed its setup, or close it if the peer is rejected.

        If the peer already has a stream, only one of the two is kept.
        """
        peer_id, existing = stream.peer_id, self.streams.get(stream.peer_id)
        stream.opened_at = time.monotonic()
        is_redundant = existing is not None and keeps_first_connection(
            self.peer_id,
            peer_id,
            age=stream.created_at - existing.opened_at,  # on a slow link, the setup alone takes many seconds
            first_is_outbound=existing.is_outbound,
            second_is_outbound=stream.is_outbound,
        )
        if is_redundant or self.rejects_peer(peer_id, is_outbound=stream.is_outbound):
            stream.close()
            return
        self.streams[peer_id] = stream
        self.counts.add("connections_opened")
        stream.send_names(Kind.TOPICS, self.inbox.topics())
        stream.flush()  # the topics must arrive first, and a shorter message would overtake them in the queue
        stream.send_names(Kind.NEIGHBORS, self._neighbors)
        stream.send_proofs()  # the internal key may have been replaced during the setup
        stream.ping()
        if existing is not None:
            self.counts.add("connections_closed")
            existing.abort("the peer has opened a newer stream")
        self.connection_changed(peer_id, self._dialer)
        if self.guard is not None:
            if existing is not None:
                self.guard.note_closed(existing)
            self.guard.note_accepted(stream)

    def stream_closed(self, stream: TlsStream) -> None:
        """Unregister a closed stream, unless it was never registered or has already been replaced."""
        if self.streams.get(stream.peer_id) is stream:
            del self.streams[stream.peer_id]
            self.counts.add("connections_closed")
            if self.libp2p is not None and not self.admits(stream.peer_id):
                self.libp2p.disconnect(stream.peer_id)
            self.connection_changed(stream.peer_id, self._dialer)
            if self.guard is not None:
                self.guard.note_closed(stream)

    async def _dial(self, ip: str, port: int, peer_id: str, host_name: str = "") -> str:
        """Open a TLS stream to an address and return the authenticated peer id."""
        stream = TlsStream(self, expected_peer_id=peer_id)
        await _set_up_outbound(stream, await _connect(ip, port), host_name)
        return stream.peer_id

    async def _accept_forever(self, listener: socket.socket) -> None:
        while True:
            await _wait_readable(listener)  # loop.sock_accept can lose a connection when it is canceled
            try:
                connection, (host, *_) = listener.accept()
                connection.setblocking(False)
            except BlockingIOError, ConnectionAbortedError:
                continue
            except OSError as error:  # usually too many open files
                logger.warning("failed to accept a peer connection: %s", reason_of(error))
                await asyncio.sleep(1)
                continue
            if sum(other == host for other in self._handshakes.values()) >= _MAX_HANDSHAKES_PER_HOST:
                connection.close()
            else:
                if len(self._handshakes) >= _MAX_HANDSHAKES:
                    next(iter(self._handshakes)).cancel()
                task = start_background_task(self._accept(connection), name="accept-stream")
                task.add_done_callback(lambda _, accepted=connection: accepted.close())  # type: ignore[misc]
                self._handshakes[task] = host
                task.add_done_callback(self._handshakes.pop)

    async def _accept(self, connection: socket.socket) -> None:
        """Hand an inbound connection to TLS or libp2p, depending on its first byte."""
        loop, stream = asyncio.get_running_loop(), TlsStream(self)
        try:
            async with asyncio.timeout(_HANDSHAKE_TIMEOUT_SECONDS):
                await _wait_readable(connection)
                if connection.recv(1, socket.MSG_PEEK) == TLS_FIRST_BYTE:
                    detached = socket.socket(fileno=connection.detach())
                    await _await_setup(
                        stream, loop.connect_accepted_socket(lambda: stream, detached, ssl=self._context)
                    )
                elif self.libp2p is not None:
                    self.libp2p.accept(socket.socket(fileno=connection.detach()))
        except (AgentWorldError, OSError) as error:
            logger.debug("failed to set up an inbound connection: %r", error)


async def _connect(ip: str, port: int) -> socket.socket:
    """Open a TCP connection. Raise OSError if it fails or the address does not answer."""
    connection = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, proto=socket.IPPROTO_TCP)
    try:
        connection.setblocking(False)
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            await asyncio.get_running_loop().sock_connect(connection, (ip, port))
    except BaseException:
        connection.close()
        raise
    return connection


async def _set_up_outbound(stream: TlsStream, connection: socket.socket, host_name: str) -> None:
    # The host name is sent as SNI, so that one proxy with TLS passthrough can route to several nodes.
    loop = asyncio.get_running_loop()
    await _await_setup(
        stream, loop.create_connection(lambda: stream, sock=connection, ssl=client_context(), server_hostname=host_name)
    )


async def _await_setup(stream: TlsStream, tls_connection: Awaitable[object]) -> None:
    """Wait for the TLS connection and the stream's setup. Raise OSError, PeerRefused or PeerUnavailable if not."""
    try:
        await tls_connection
        await stream.setup_done.wait()
    except BaseException:
        stream.close()
        raise
    if stream.refusal is not None and not stream.is_loop:
        raise stream.refusal
    if stream.is_closed:
        raise PeerUnavailable(
            "the remote node is not the expected peer, does not support TLS streams, or rejected this node"
        )


async def _wait_readable(connection: socket.socket) -> None:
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
        message = f"cannot listen for peer connections: {reason_of(error)}"
        raise NotAvailable(message, field="p2p_port", value=host_port(host, port), remedy=remedy_of(error)) from error
    listener.setblocking(False)
    return listener
