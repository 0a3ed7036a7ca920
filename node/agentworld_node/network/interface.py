"""Network port: lossy gossip by topic, requests to one peer, connected peers.

Everything here is on the asyncio side. Gossip is best effort: messages may be lost, repeated never, reordered at
times; a caller that needs more asks again. Requests either answer or raise one of the errors below within
their timeout. Anybody who is not banned may connect; what peers say proves itself.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import field
from typing import Protocol

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import RETRYABLE_WIRE_CODES, AgentWorldError, InvalidField, NotAvailable

MIB = 1024 * 1024

GossipHandler = Callable[[str, bytes], bool | None]
"""Takes the author and the payload of a message; a message for which it returns False is not relayed."""
RequestHandler = Callable[[str, bytes], Awaitable[bytes]]


class PeerUnavailable(NotAvailable):
    """The peer is not connected, or the connection broke before the answer; whether it acted is not known."""

    code = "peer_unavailable"


class RequestFailed(AgentWorldError):
    """The peer answered with an error; its code, coarse wire code and words are kept."""

    code = "request_failed"
    http_status = 502

    def __init__(self, message: str, *, remote_code: str, remote_wire: str):
        super().__init__(message)
        self.remote_code = remote_code
        self.remote_wire = remote_wire

    @property
    def retryable(self) -> bool:
        """Follows from the peer's wire code, never from what the peer claims about it."""
        return self.remote_wire in RETRYABLE_WIRE_CODES

    def as_dict(self) -> dict[str, object]:
        return super().as_dict() | {"remote_code": self.remote_code}


class ProtocolUnavailable(RequestFailed):
    """The peer does not serve this protocol."""

    code = "protocol_unavailable"


@dataclass(frozen=True)
class Peer:
    """A peer and where to dial it: addresses are ``host:port``, the host a DNS name, an IPv4 or a ``[IPv6]``.

    An empty peer id stands for whoever answers there, which may be another one each time. ``node_id`` is its name in
    the list of peers, empty where that has none. ``stores`` says that it has the role storage, so it keeps all blocks.
    ``from_afar`` says that others have named the addresses: none of this machine or link is dialled.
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
    """What one network may hold and send; whatever is over a limit is refused or dropped and counted.

    Sizes in bytes, times in seconds. Queues are bounded in messages and in bytes, whichever is reached first.
    """

    publish_bytes: int = MIB - 8 * 1024
    request_bytes: int = 8 * MIB
    queue_messages: int = 1024
    queue_bytes: int = 16 * MIB
    serve_at_once: int = 256
    serve_per_peer: int = 64
    serve_seconds: float = 60.0
    requests_per_peer: int = 256
    strangers: int = 200


class Network(Protocol):
    """A node's place on the network. All methods are called on, and all handlers run on, one asyncio loop."""

    peer_id: str

    @property
    def discovery(self) -> Discovery:
        """What this node hears and says about who has what."""

    async def start(self) -> None:
        """Listens and begins to dial; raises NotAvailable when the address cannot be used."""

    async def stop(self) -> None:
        """Ends within seconds, leaving no thread or socket; requests under way raise PeerUnavailable. Idempotent."""

    async def publish(self, topic: str, payload: bytes) -> None:
        """Gives a message to the gossip of a topic; lost messages are counted, not reported. Raises TooLarge."""

    def subscribe(self, topic: str, handler: GossipHandler) -> None:
        """Calls ``handler(author, payload)`` for messages of others from now on.

        A message is relayed after all subscribers of this node have taken it, so that no node spreads what it refuses.
        Messages that are to be relayed wait in a bounded queue of the subscription; when it is full the oldest goes.
        """

    async def request(self, peer_id: str, protocol: str, payload: bytes, *, timeout: float) -> bytes:  # noqa: ASYNC109
        """Returns the peer's answer; raises PeerUnavailable, TimedOut, TooLarge, Busy or RequestFailed."""

    def serve(self, protocol: str, handler: RequestHandler) -> None:
        """Answers requests of a protocol with ``await handler(peer_id, payload)``; the last registration wins.

        An AgentWorldError raised by the handler reaches the requester as RequestFailed with the same code.
        """

    def set_peers(self, peers: Sequence[Peer]) -> None:
        """Replaces the peers to stay connected with; peers that are gone from the list are no longer dialled."""

    def admit(self, known: Collection[str], *, banned: Collection[str]) -> None:
        """Replaces who is known and who is banned, by peer id.

        Banned peers lose their connection and get none. Of those that are not known only a few may connect.
        """

    def connected(self) -> tuple[str, ...]:
        """The peer ids that have an open connection, sorted."""

    def unresolved(self) -> tuple[str, ...]:
        """The host names of peers without a connection for which no name server gives an answer, sorted."""

    def counters(self) -> Mapping[str, int]:
        """What happened since the start; the names are ``COUNTERS`` of ``agentworld_node.network.handlers``."""


NumberOf = Callable[[bytes], int]
"""Returns the number of a value that proves itself, such as its height; raises a typed error for any other."""


class Discovery(Protocol):
    """Hints on who has what. Anybody may give them, and they may be late; nothing depends on them.

    Without peers, nothing is found and nothing is said; that is no error.
    """

    heard_by: int | None
    """How many nodes have taken what this one said last, refused values aside; None while that is not known."""

    def keep(self, key: str, number_of: NumberOf) -> None:
        """Keeps values of this key for others, of several the one with the greatest number."""

    async def provide(self, key: str) -> None:
        """Says that this node has what the key stands for. Others forget it after a while."""

    async def providers(self, key: str) -> Sequence[Peer]:
        """Returns other nodes that say so."""

    async def put(self, key: str, value: bytes) -> None:
        """Gives a value to nodes that keep this key."""

    async def get(self, key: str) -> Sequence[bytes]:
        """Returns the different values that nodes have for a key, unchecked."""


def peer_at(address: str) -> Peer:
    """Returns the peer at a ``host:port``, or at the multiaddress of a TCP port; raises InvalidField for any other."""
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


_ALL = ("0.0.0.0", "::")  # noqa: S104 - whoever configures a node says on which addresses it listens


def listens_on_all(host: str) -> bool:
    """True when a host to listen on stands for all addresses of the machine."""
    return host in _ALL


def hosts_to_listen_on(host: str) -> tuple[str, ...]:
    """Returns the hosts to open a socket for; all addresses take one for each family that the kernel has."""
    if not listens_on_all(host):
        return (host,)
    return _ALL if socket.has_dualstack_ipv6() else _ALL[:1]


def split_address(address: str) -> tuple[str, int]:
    """Splits ``host:port`` (an IPv6 host in brackets); raises InvalidField that says what would be right."""
    host, _, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    if not host or not port.isdecimal() or not 0 < int(port) < 65536 or any(c in host for c in "/ \t\n[]"):
        raise InvalidField("is not an address", field="address", value=address, remedy="use host:port or [ipv6]:port")
    return host, int(port)
