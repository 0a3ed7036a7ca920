"""A network that speaks only libp2p: it neither dials nor accepts TLS streams."""

from __future__ import annotations

import socket
from typing import Any

from agentworld_node.network.interface import PeerUnavailable
from agentworld_node.network.tls import NetworkConfig, TlsNetwork


class Libp2pOnlyNetwork(TlsNetwork):
    def __init__(self, config: NetworkConfig, **options: Any):
        super().__init__(config, **options | {"libp2p": lambda: True})

    async def _dial(self, _ip: str, _port: int, _peer_id: str, _host_name: str) -> str:
        raise PeerUnavailable("it has no TLS streams")

    async def may_dial_libp2p(self, _ip: str, _port: int, **_names: str) -> bool:
        return True

    async def _accept(self, connection: socket.socket) -> None:
        self.libp2p.accept(socket.socket(fileno=connection.detach()))
