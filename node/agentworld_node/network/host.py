"""What lookups and libp2p see of the network that has them."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Protocol

from agentworld_core.signing import Ed25519Signer
from agentworld_node.network.dialer import Dial, Dialer
from agentworld_node.network.envelopes import Envelopes
from agentworld_node.network.handlers import Counters, Inbox, Server
from agentworld_node.network.interface import Limits, Network


class Host(Network, Protocol):
    """The port, and the parts that all kinds of connections share."""

    identity: Ed25519Signer
    limits: Limits
    counts: Counters
    inbox: Inbox
    server: Server
    envelopes: Envelopes
    known: frozenset[str]

    @property
    def streams(self) -> Mapping[str, object]:
        """The TLS streams, by peer id."""

    def addresses(self) -> tuple[str, ...]:
        """Returns the ``host:port`` at which others can dial this node, as far as it knows."""

    def has_far_peers(self) -> bool:
        """True unless all peers are on this machine or link, so that such addresses mean the same to all of them."""

    def refuses(self, peer_id: str, *, is_ours: bool) -> bool:
        """True for a peer that is banned, and for one stranger too many that this node has not dialled."""

    def dialer_for(self, dial: Dial, connected: Container[str]) -> Dialer:
        """Returns a dialer for one kind of connections."""

    def changed(self, peer_id: str, dialer: Dialer) -> None:
        """Notes that a connection with this peer has come or gone, of the kind that a dialer makes."""

    def take_signed(self, data: bytes, *, giver: str, is_proven: bool) -> None:
        """Takes an envelope, and passes it on once its subscribers have taken it."""
