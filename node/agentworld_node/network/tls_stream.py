"""One TLS stream to a peer, and its setup: the handshake, the admission, the instances and the topics."""

from __future__ import annotations

import asyncio
import functools
import logging
import secrets
import time
from collections.abc import Collection, Hashable
from typing import Protocol

from agentworld_core.errors import InvalidField
from agentworld_core.instances import NONCE_BYTES, Claim, encode_claim, parse_claim
from agentworld_node.network.dialer import (
    start_background_task,
)
from agentworld_node.network.frames import FrameError, Kind, Message, parse_request
from agentworld_node.network.gate import Gate, parse_proofs
from agentworld_node.network.handshake import ALPN, Handshake, HandshakeError
from agentworld_node.network.host import Host
from agentworld_node.network.interface import (
    Peer,
    PeerRefused,
    other_instance_error,
    peer_not_admitted_error,
    refused_by_peers_error,
)
from agentworld_node.network.pacing import PacedSocket
from agentworld_node.network.stream import PING_AFTER_SECONDS, Stream

logger = logging.getLogger(__name__)

_MAX_NAME_LIST_BYTES = 16 * 1024
# A stream stays open for this long after an objection, because closing it could discard the objections of both sides.
_LINGER_SECONDS = 1.0
_OPENING_KINDS = (Kind.PROOFS, Kind.CLAIM, Kind.OBJECTION, Kind.ALL_CLEAR, Kind.TOPICS)
_SETUP_KINDS = frozenset((Kind.REFUSED, Kind.OBJECTION, Kind.ALL_CLEAR))


class StreamGuard(Protocol):
    """Decides which streams may finish their setup. ``InstanceGuard`` implements and documents the methods."""

    claim: Claim

    def own_addresses(self) -> list[Peer]: ...
    def accepts(self, stream: TlsStream) -> bool: ...
    async def vet(self, stream: TlsStream) -> bytes | None: ...
    def note_accepted(self, stream: TlsStream) -> None: ...
    def note_closed(self, stream: TlsStream) -> None: ...
    def note_all_clear(self, stream: TlsStream) -> None: ...
    def note_objection(self, stream: TlsStream, sign: bytes) -> None: ...


class StreamHost(Host, Protocol):
    """The network of a stream. ``TlsNetwork`` implements and documents the methods."""

    certificate: bytes
    gate: Gate
    guard: StreamGuard | None

    def disconnect(self, stream: TlsStream) -> None: ...
    def stream_opened(self, stream: TlsStream) -> None: ...
    def stream_closed(self, stream: TlsStream) -> None: ...


class TlsStream(Stream):
    """A Stream over TLS. It is usable once the peer is authenticated and admitted, and has sent claim and topics.

    For an outbound stream, ``expected_peer_id`` is the id that was dialed, or empty to accept any peer. For an inbound
    stream it is None.
    """

    def __init__(self, network: StreamHost, *, expected_peer_id: str | None = None):
        super().__init__("", accepted_kinds=(), server=network.server, limits=network.limits, counters=network.counts)
        self.is_outbound = expected_peer_id is not None
        self.host = ""
        self.created_at = time.monotonic()
        self.opened_at = 0.0
        self.topics: frozenset[str] = frozenset()
        self.neighbors: frozenset[str] = frozenset()
        self.proofs: tuple[str, ...] = ()
        """The peer's pass or proofs of an internal key. They are checked again whenever the admission rule changes."""
        self.refusal: PeerRefused | None = None
        """The reason why an outbound stream was closed during its setup, if either side refused the other."""
        self.setup_done = asyncio.Event()
        """Set once the stream has either become usable or been closed."""
        self.claim = Claim()
        """The peer's statement about its instance."""
        self.nonce, self.peer_nonce = secrets.token_bytes(NONCE_BYTES), b""
        self._sent_claim: Claim | None = None
        self._has_topics = self._is_vetted = False
        self._vetting: asyncio.Task[None] | None = None
        self._network = network
        self._expected_peer_id = expected_peer_id
        self._setup_bytes = 0
        self._awaits_proofs = False
        self._handshake: Handshake
        self._socket: PacedSocket | None = None
        self._is_paced = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        ssl_object, address = transport.get_extra_info("ssl_object"), transport.get_extra_info("peername")
        protocol = None if self._transport is None else ssl_object.selected_alpn_protocol()
        if self._transport is None or address is None or protocol != ALPN:
            self.close()
            return
        self.accepted_kinds = (*_OPENING_KINDS, Kind.REFUSED) if self.is_outbound else _OPENING_KINDS
        self.host = address[0]
        self._socket = PacedSocket(transport.get_extra_info("socket"), on_writable=self.flush)
        certificate = ssl_object.getpeercert(binary_form=True) if self.is_outbound else self._network.certificate
        self._handshake = Handshake(
            self._network.identity,
            certificate=certificate,
            expected_peer_id=self._expected_peer_id,
            allows_own_key=bool(self._network.claim.party),
        )
        self._transport.write(self._handshake.begin())

    def data_received(self, data: bytes) -> None:
        if self._transport is None:
            return
        if not self.peer_id:
            try:
                self._transport.write(self._handshake.feed(data))
            except HandshakeError as error:
                logger.debug("the handshake with %s failed: %s", self.host, error)
                self.close()
            if not self._handshake.peer_id:
                return
            self.peer_id, data = self._handshake.peer_id, self._handshake.unconsumed
            if self._network.rejects_peer(self.peer_id, is_outbound=self.is_outbound):
                self.close()
                return
            self.send_proofs()
            if self.is_outbound:  # the listener sends its topics only after it has admitted the stream
                self._awaits_proofs = not self.is_admitted()
                if not self._awaits_proofs:
                    self._request_setup()
        super().data_received(data)
        # Until setup is done, the peer does not count against the limit on unknown peers, so bound its input here.
        if not self.setup_done.is_set():
            self._setup_bytes += len(data)
            if self._setup_bytes > 2 * _MAX_NAME_LIST_BYTES:
                self.abort("the peer sent too much data during setup")

    def handle_message(self, message: Message) -> None:
        if message.kind is Kind.TOPICS:
            self._receive_topics(message.body)
        elif message.kind in (Kind.CLAIM, Kind.OBJECTION, Kind.ALL_CLEAR):
            self._handle_instance_message(message)
        elif message.kind is Kind.PROOFS:
            self.proofs = parse_proofs(message.body)
            if self._awaits_proofs:
                self._awaits_proofs = False
                self._request_setup()
            elif self.setup_done.is_set():
                self._network.disconnect_unless_admitted(self.peer_id)
        elif message.kind is Kind.REFUSED:
            self._network.counts.add("dials_refused")
            is_party = bool(self._network.claim.party)
            self.refusal = refused_by_peers_error(self._network.peer_id, peer_id=self.peer_id, is_party=is_party)
            self.close()
        elif message.kind is Kind.NEIGHBORS:
            self.neighbors = parse_name_list(message.body)
        elif message.kind is Kind.SIGNED:
            self._network.receive_signed(message.body, sender=self.peer_id, trust_sender=True)
        elif message.kind is Kind.GOSSIP:
            topic, payload = parse_request(message.body)
            if len(payload) > self._limits.publish_bytes:
                raise FrameError(f"the message is too large ({len(payload)} bytes)")
            self._network.inbox.deliver(topic, self.peer_id, payload)
        else:
            super().handle_message(message)

    def check_liveness(self, *, ping_after_seconds: float = PING_AFTER_SECONDS) -> None:
        super().check_liveness(ping_after_seconds=ping_after_seconds)
        if self._socket is not None:
            self._socket.set_silence_limit(self._ping_timeout_seconds())

    def _writable_bytes(self) -> int:
        default = self._default_write_bytes()
        if self._socket is None or not self._is_paced:
            return default
        return self._socket.writable_bytes(default=default)

    def _bytes_in_transport(self) -> int:
        return super()._bytes_in_transport() + (0 if self._socket is None else self._socket.unacknowledged_bytes())

    def send_to_topic(self, kind: Kind, topic: str, body: bytes, *, identity: Hashable) -> bool:
        """Queue a gossip message in its topic's lane, and return False if the send queue is full."""
        return self.send_gossip(kind, body, lane=topic, is_urgent=_is_consensus(topic), identity=(topic, identity))

    def is_admitted(self) -> bool:
        """Return whether the network's current rule admits the peer, with the proofs that it has presented so far."""
        return self._network.gate.admission.admits(self.peer_id, self.proofs)

    def send_proofs(self) -> None:
        """Send the peer this node's proofs, of which there may be none."""
        self.send_names(Kind.PROOFS, self._network.gate.proofs)
        self.flush()  # the proofs must arrive before the topics, and a shorter message would overtake them

    def _request_setup(self) -> None:
        """Begin the dialer's setup if it admits the listener. A stranger learns neither the party nor the world."""
        if self.is_admitted():
            self.send_claim()
        else:
            self._advance_setup()

    @property
    def has_claimed(self) -> bool:
        """Whether the peer has sent a claim."""
        return bool(self.peer_nonce)

    @property
    def is_loop(self) -> bool:
        """Whether this node has dialed itself."""
        return self.peer_id == self._network.peer_id and self.claim.id == self._network.claim.id

    def send_claim(self) -> None:
        """Send the peer this node's claim if it has changed."""
        claim = self._network.claim
        if (self.is_outbound or self.has_claimed) and claim != self._sent_claim:
            self._sent_claim = claim
            self.send_names(Kind.CLAIM, [encode_claim(claim, self.nonce).decode()])
            self.flush()  # a shorter message would overtake it

    def send_all_clear(self) -> None:
        """Tell the peer that this node has found no other instance of the peer's party."""
        self._send(Message(Kind.ALL_CLEAR, 0))
        self.flush()

    def _receive_topics(self, body: bytes) -> None:
        if not self.has_claimed:
            raise FrameError("the peer has not stated its instance")
        self.topics, self._has_topics = parse_name_list(body), True
        if not self.setup_done.is_set():
            self._advance_setup()

    def _handle_instance_message(self, message: Message) -> None:
        guard = self._network.guard
        if message.kind is Kind.CLAIM:
            self._receive_claim(message.body)
        elif not self.has_claimed:
            raise FrameError(f"unexpected {message.kind.name} message")
        elif message.kind is Kind.OBJECTION:
            if guard is not None:
                guard.note_objection(self, message.body)
            self._close_after_objection()
        elif guard is not None:
            guard.note_all_clear(self)

    def _receive_claim(self, body: bytes) -> None:
        previous, guard = self.claim, self._network.guard
        try:
            self.claim, self.peer_nonce = parse_claim(body)
        except InvalidField as error:
            raise FrameError(str(error)) from None
        if not self.setup_done.is_set():
            self._advance_setup()
        elif guard is not None and self.claim != previous:
            if guard.accepts(self):
                guard.note_accepted(self)
            else:
                self._network.disconnect(self)

    def _advance_setup(self) -> None:
        """Take the next step of the setup: admit the peer, have its instance vetted, and wait for its topics."""
        guard = self._network.guard
        if self.refusal is not None:
            return
        if not self.is_admitted():
            self._refuse()
            return
        self.send_claim()
        if guard is not None and not guard.accepts(self):
            if self._is_vetted:
                self.close()  # another instance has connected meanwhile; the next dial probes it
            elif self._vetting is None:
                self._vetting = start_background_task(self._vet(guard), name="vet-instance")
            return
        if self._vetting is not None:
            self._vetting.cancel()
        if self.is_outbound and not self._is_vetted:
            self.send_names(Kind.TOPICS, self._network.inbox.topics())
        self._is_vetted = True
        if self._has_topics:
            self._complete_setup()

    async def _vet(self, guard: StreamGuard) -> None:
        sign_of_life = await guard.vet(self)
        if sign_of_life is None:
            self._advance_setup()
            return
        self._send(Message(Kind.OBJECTION, 0, sign_of_life))
        self._close_after_objection()

    def _close_after_objection(self) -> None:
        if self.refusal is None:
            self.refusal = other_instance_error(self.peer_id)
            asyncio.get_running_loop().call_later(_LINGER_SECONDS, self.close)

    def _complete_setup(self) -> None:
        """Register the stream. Only from now on does it accept requests and gossip."""
        self.setup_done.set()
        self.accepted_kinds = frozenset(Kind) - _SETUP_KINDS
        self._network.stream_opened(self)
        # Pace only from now on. If a frame of the setup had to wait, later frames could overtake it.
        self._is_paced = True

    def _refuse(self) -> None:
        """End the setup with a peer that is not admitted, and tell a dialer the reason."""
        self._network.record_refusal(self.peer_id, self.host)
        if self.is_outbound:
            self.refusal = peer_not_admitted_error(self._network.peer_id, peer_id=self.peer_id)
            self.close()
            return
        # Closing now could discard the frame. The dialer closes the stream, or else the handshake's timeout does.
        self.accepted_kinds = ()
        self._send(Message(Kind.REFUSED, 0))

    def send_names(self, kind: Kind, names: Collection[str]) -> None:
        """Send the peer a list of this node's topics, connected peers (Kind.NEIGHBORS) or proofs."""
        # Each list replaces the previous one. The lane keeps the lists in order, and if one cannot be queued we close
        # the stream, because the peer would otherwise keep a stale list.
        if not self.send_gossip(kind, "\n".join(sorted(names)).encode(), lane=kind.name, is_urgent=True):
            self.abort("the peer is not reading from the stream")

    def close(self) -> None:
        if self._vetting is not None:
            self._vetting.cancel()
        paced, self._socket = self._socket, None
        if paced is not None:
            paced.close()
        super().close()
        self.setup_done.set()
        self._network.stream_closed(self)


class ClaimQuery(TlsStream):
    """An outbound stream that closes as soon as it knows the listener's claim."""

    def _advance_setup(self) -> None:
        self.close()


@functools.lru_cache(maxsize=256)
def _is_consensus(topic: str) -> bool:
    return topic.split(".", 2)[-1].startswith("consensus.")


def parse_name_list(body: bytes) -> frozenset[str]:
    """Parse a newline-separated list of topics or peer ids. Raise FrameError if it is too long."""
    if len(body) > _MAX_NAME_LIST_BYTES:
        raise FrameError(f"the name list is too large ({len(body)} bytes)")
    return frozenset(body.decode("utf-8", "replace").split("\n")) - {""}
