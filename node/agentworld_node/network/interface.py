"""The network interface of a node: topic-based gossip, requests to a single peer, and peer discovery.

Everything here runs on the asyncio event loop. Gossip is best effort. A message is never delivered twice, but it may be
lost or reordered, so a caller that needs reliability must request the missing data. A request either returns a response
or raises an error, at the latest when it has made no progress for its timeout.

Unless ``Network.restrict`` closes the network, any peer that is not banned may connect. Even in a closed network, a
connection implies no trust: receivers verify the content of each message, for example by its signatures or its hash.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import field
from typing import Protocol

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import RETRYABLE_WIRE_CODES, AgentWorldError, InvalidField, NotAvailable
from agentworld_core.peer_admission import PeerAdmission
from agentworld_core.slow_links import Link

MIB = 1024 * 1024

GossipHandler = Callable[[str, bytes], bool | None]
"""A subscriber's callback, which receives the author's peer id and the payload. Returning False prevents relaying."""
RequestHandler = Callable[[str, bytes], Awaitable[bytes]]


class PeerUnavailable(NotAvailable):
    """The peer is not connected, or the connection broke before the response arrived.

    The peer may or may not have processed the request.
    """

    code = "peer_unavailable"


class PeerRefused(AgentWorldError):
    """A node does not admit the other end of a connection, because of its closed peer network or its instance."""

    code = "peer_refused"
    wire = "ERR_UNAUTHORIZED"
    http_status = 403

    def __init__(self, message: str, *, remedy: str, refusing_id: str = ""):
        super().__init__(message, remedy=remedy)
        self.refusing_id = refusing_id


def refused_by_peers_error(own_id: str, *, peer_id: str = "", is_party: bool = False) -> PeerRefused:
    """Return the error of a node that its peers do not admit. ``peer_id`` is one of these peers."""
    remedy = f"add peer id {own_id} to spec.network.allowedPeers of their World"
    if is_party:
        remedy = (
            "if this party is not a member, send its card to a member, which signs and submits the file that"
            " `agentworld governance prepare admit` writes"
        )
    return PeerRefused(
        "this node is refused by its peers, because their peer network is closed", remedy=remedy, refusing_id=peer_id
    )


def peer_not_admitted_error(own_id: str, *, peer_id: str) -> PeerRefused:
    """Return the error of a node that has dialed an address, and does not admit the peer that answered."""
    return PeerRefused(
        "this node does not admit the peer at a listed address, because its own peer network is closed",
        remedy=f"add peer id {peer_id} to spec.network.allowedPeers of this World",
        refusing_id=own_id,
    )


def other_instance_error(peer_id: str) -> PeerRefused:
    """Return the error of a dial that either side has refused because of the other's instance."""
    return PeerRefused(
        f"peer {peer_id} takes part in another copy of this world or party",
        remedy="stop the copy that is not wanted; an observer that has followed it needs an empty data directory",
    )


class RequestFailed(AgentWorldError):
    """The peer responded to a request with an error, whose message this exception carries.

    ``remote_code`` is the peer's specific error code. ``remote_wire`` is the error's category, such as
    ``ERR_BAD_REQUEST``.
    """

    code = "request_failed"
    http_status = 502

    def __init__(self, message: str, *, remote_code: str, remote_wire: str):
        super().__init__(message)
        self.remote_code = remote_code
        self.remote_wire = remote_wire

    @property
    def retryable(self) -> bool:
        """Whether a retry may succeed. This node derives it from the error's category, not from a flag of the peer."""
        return self.remote_wire in RETRYABLE_WIRE_CODES

    def as_dict(self) -> dict[str, object]:
        return super().as_dict() | {"remote_code": self.remote_code}


class ProtocolUnavailable(RequestFailed):
    """The peer does not serve this protocol."""

    code = "protocol_unavailable"


@dataclass(frozen=True)
class Peer:
    """A peer and the addresses at which to dial it.

    - ``peer_id``: the expected identity. If it is empty, any peer at the addresses is accepted, and it may be a
      different one each time.
    - ``addresses``: ``host:port`` strings, where the host is a DNS name, an IPv4 address or a bracketed IPv6 address.
    - ``node_id``: the peer's name in the configured peer list, or empty if it has none.
    - ``stores``: the peer has the storage role, so it keeps all blocks.
    - ``from_afar``: the addresses were reported by remote nodes, so loopback and link-local ones are not dialed.

    An observer writes these field names to its peers file.
    """

    peer_id: str
    addresses: tuple[str, ...] = ()
    node_id: str = field(default="", compare=False)
    stores: bool = False
    from_afar: bool = False

    def __post_init__(self) -> None:
        for address in self.addresses:
            split_address(address)


@dataclass(frozen=True)
class Limits:
    """Resource limits of a network. A message or request that exceeds a limit is rejected or dropped, and counted.

    Sizes are in bytes and times in seconds. A queue is full when it reaches either its message limit or its byte limit.
    The ``serve_`` limits apply to incoming requests, and ``requests_per_peer`` to concurrent outgoing ones.
    ``unknown_peers`` limits the inbound connections of peers that were not passed to ``Network.admit`` as known.
    """

    publish_bytes: int = MIB - 8 * 1024
    request_bytes: int = 8 * MIB
    queue_messages: int = 1024
    queue_bytes: int = 16 * MIB
    serve_total: int = 256
    serve_per_peer: int = 64
    serve_seconds: float = 60.0
    requests_per_peer: int = 256
    unknown_peers: int = 200


class Network(Protocol):
    """A node's connection to its peers.

    All methods must be called on one asyncio loop, which also runs all handlers.
    """

    peer_id: str

    @property
    def discovery(self) -> Discovery:
        """The service through which this node announces its data and finds the data of other nodes."""

    async def start(self) -> None:
        """Start listening and dialing peers. Raise NotAvailable if the listen address cannot be used."""

    async def stop(self) -> None:
        """Stop the network within seconds, releasing all threads and sockets.

        Requests in progress raise PeerUnavailable. Calling this again has no effect.
        """

    async def publish(self, topic: str, payload: bytes) -> None:
        """Gossip a message to the subscribers of a topic.

        Raise TooLarge if the payload exceeds the limit. A dropped message only increments a counter. A peer does not
        get the message if an identical one is still on its way to that peer.
        """

    def send(self, peer_id: str, topic: str, payload: bytes) -> bool:
        """Send a gossip message to one peer, which does not relay it. It keeps its order with published messages.

        Return False if that is not possible now, for example because some peers are reachable only through others.
        """

    def subscribe(self, topic: str, handler: GossipHandler) -> None:
        """Call ``handler(author, payload)`` for each future message that another node publishes on the topic.

        A message is relayed only after all local subscribers have accepted it, so a node never spreads a message that
        it rejects. Relayable messages wait in a bounded queue per subscription, which drops its oldest message when
        full.
        """

    async def request(self, peer_id: str, protocol: str, payload: bytes, *, timeout: float) -> bytes:  # noqa: ASYNC109
        """Send a request to a connected peer and return its response.

        ``timeout`` limits silence, not the whole transfer: it is the time in seconds, on top of the link's round trip,
        for which the request may make no progress. A peer that sends 1 kB a second can therefore take hours for the
        largest response. A caller that waits for several peers, or knows a better one, must also set its own limit.

        Raise PeerUnavailable, TimedOut, TooLarge, Busy or RequestFailed on failure.
        """

    def serve(self, protocol: str, handler: RequestHandler) -> None:
        """Serve requests for a protocol with ``await handler(peer_id, payload)``, replacing any previous handler.

        If the handler raises an AgentWorldError, the requester gets a RequestFailed with that code as ``remote_code``.
        """

    def set_peers(self, peers: Sequence[Peer]) -> None:
        """Replace the list of peers to stay connected to. Peers that are removed from the list are not redialed."""

    def admit(self, known: Collection[str], *, banned: Collection[str]) -> None:
        """Replace the sets of known and banned peer ids.

        Banned peers are disconnected and cannot reconnect. Only a limited number of unknown peers may connect.
        """

    def restrict(self, admission: PeerAdmission) -> None:
        """Replace the rule that decides which peers are accepted and dialed, and disconnect the peers that it excludes.

        Call this before ``start`` too, so that a closed network is never open. Until the first call, all are admitted.
        """

    def refusals(self) -> tuple[PeerRefused, ...]:
        """Return an error for each disconnected peer of ``set_peers`` whose last dial was refused by either side."""

    def connected(self) -> tuple[str, ...]:
        """Return the sorted ids of the peers that have an open connection."""

    def link(self, peer_id: str) -> Link | None:
        """Return the state of the connection to one peer, or None if there is none. It may cost a system call."""

    def links(self) -> Mapping[str, Link]:
        """Return the state of each open connection, by peer id."""

    def unresolved(self) -> tuple[str, ...]:
        """Return the sorted host names of disconnected peers whose DNS lookup timed out or failed temporarily."""

    def counters(self) -> Mapping[str, int]:
        """Return the cumulative event counts by name. ``handlers.COUNTERS`` lists the names."""


def check_not_refused(network: Network, *, at_least: int = 1) -> None:
    """Raise PeerRefused if no peer is connected, and ``at_least`` of the dialed peers were refused by either side."""
    refusals = network.refusals()
    if refusals and len(refusals) >= at_least and not network.connected():
        raise refusals[0].with_traceback(
            None
        )  # the same error may be raised many times, which would grow its traceback


ValueValidator = Callable[[bytes], int]
"""Verifies a discovery value and returns its version, such as a block height. Raises AgentWorldError if invalid."""


class Discovery(Protocol):
    """A best-effort directory of which nodes provide which data, and a small key-value store shared among peers.

    Results are only hints: any peer can supply them, and they may be stale, so correctness must not depend on them.
    Without peers, lookups return nothing and announcements reach no other node; neither is an error.
    """

    heard_by: int | None
    """The number of nodes that accepted this node's last ``provide`` or ``put``, or None if it is not known yet.

    It serves to diagnose connectivity. A ``put`` that no node accepts leaves it unchanged, because the value may just
    be outdated.
    """

    def register_key(self, key: str, validator: ValueValidator) -> None:
        """Start storing values of this key for other nodes. Only the valid value with the highest version is kept."""

    async def provide(self, key: str) -> None:
        """Announce that this node provides the data identified by the key. The announcement expires unless repeated."""

    async def providers(self, key: str) -> Sequence[Peer]:
        """Return the other nodes that have announced that they provide the key."""

    async def put(self, key: str, value: bytes) -> None:
        """Send a value to the nodes that store this key."""

    async def get(self, key: str) -> Sequence[bytes]:
        """Return the distinct values that nodes store for a key. The caller must verify them."""


def parse_peer(address: str) -> Peer:
    """Parse ``host:port`` or a TCP multiaddress into a Peer. Raise InvalidField for any other format."""
    parts = address.split("/")
    peer_id = ""
    if parts[-2:-1] == ["p2p"]:
        *parts, _, peer_id = parts
    match parts:
        case ["", "ip4" | "dns" | "dns4" | "dns6", host, "tcp", port]:
            address = f"{host}:{port}"
        case ["", "ip6", host, "tcp", port]:
            address = f"[{host}]:{port}"
    return Peer(peer_id, (address,))


_WILDCARD_HOSTS = ("0.0.0.0", "::")  # noqa: S104 - the node's configuration chooses the listen address


def listens_on_all(host: str) -> bool:
    """Return whether a listen host is a wildcard address, which stands for all addresses of the machine."""
    return host in _WILDCARD_HOSTS


def hosts_to_listen_on(host: str) -> tuple[str, ...]:
    """Return the hosts to bind a socket to. A wildcard expands to one host per supported address family."""
    if not listens_on_all(host):
        return (host,)
    return _WILDCARD_HOSTS if socket.has_dualstack_ipv6() else _WILDCARD_HOSTS[:1]


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[ipv6]:port`` into host and port. Raise InvalidField if it is malformed."""
    host, _, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    if not host or not port.isdecimal() or not 0 < int(port) < 65536 or any(c in host for c in "/ \t\n[]"):
        raise InvalidField(
            "is not a valid address", field="address", value=address, remedy="use host:port or [ipv6]:port"
        )
    return host, int(port)
