"""The internal interface through which peer discovery and the libp2p adapter use the TLS network."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Protocol

from agentworld_core.instances import Claim
from agentworld_core.signing import Ed25519Signer
from agentworld_node.network.dialer import Dial, Dialer
from agentworld_node.network.envelopes import EnvelopeCodec
from agentworld_node.network.handlers import Counters, Inbox, Server
from agentworld_node.network.interface import Limits, Network


class Host(Network, Protocol):
    """A Network, extended with the components that TLS and libp2p connections share."""

    identity: Ed25519Signer
    limits: Limits
    counts: Counters
    inbox: Inbox
    server: Server
    envelopes: EnvelopeCodec
    known_peers: frozenset[str]

    @property
    def streams(self) -> Mapping[str, object]:
        """The open TLS streams, by peer id."""

    def addresses(self) -> tuple[str, ...]:
        """Return the ``host:port`` addresses at which peers can dial this node, or none if they are not known."""

    def has_remote_peers(self) -> bool:
        """Return whether any connected peer may be on another machine or link.

        That is the case if its address is unknown, or is neither loopback nor link-local. If there is no such peer, a
        local address means the same to all peers, so it is safe to dial.
        """

    @property
    def claim(self) -> Claim:
        """This node's statement about its instance. Any thread may read it."""

    async def may_dial_libp2p(self, ip: str, port: int, *, peer_id: str, host_name: str) -> bool:
        """Return whether the node at an address has no instance, or one that is already accepted over TLS.

        Raise OSError if the address is unreachable.
        """

    def admits_libp2p(self, peer_id: str) -> bool:
        """Return whether a peer is admitted, and this node is not isolated. Any thread may call this."""

    def admits(self, peer_id: str) -> bool:
        """Return whether a peer is admitted, by its id or by the proofs on its TLS stream. Any thread may call this."""

    def record_refusal(self, peer_id: str, host: str) -> None:
        """Count and log a connection that is closed because its peer is not admitted."""

    def disconnect_unless_admitted(self, peer_id: str) -> None:
        """Close the connections with a peer if it is not admitted."""

    def rejects_peer(self, peer_id: str, *, is_outbound: bool) -> bool:
        """Return whether a new connection with a peer must be closed.

        This is the case if the peer is banned, if the network is stopped, or if an inbound connection would exceed the
        limit on unknown peers.
        """

    def create_dialer(self, dial: Dial, connected: Container[str]) -> Dialer:
        """Create a dialer for one transport (TLS or libp2p), whose connected peer ids are in ``connected``."""

    def connection_changed(self, peer_id: str, dialer: Dialer) -> None:
        """Update the set of connected peers after a connection opened or closed on the transport of ``dialer``."""

    def receive_signed(self, data: bytes, *, sender: str, trust_sender: bool) -> None:
        """Verify a signed gossip envelope, queue it for the subscribers, and relay it once they have all accepted it.

        ``sender`` is the peer that delivered it. With ``trust_sender``, the signature is not checked if that peer is
        also the author. Invalid and duplicate envelopes are counted and dropped.
        """
