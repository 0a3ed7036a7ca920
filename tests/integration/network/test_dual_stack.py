"""A node that listens on a wildcard address is reachable over both IPv4 and IPv6."""

import socket

import pytest

from agentworld_node.network.interface import Peer
from agentworld_node.network.tls import NetworkConfig
from tests.integration.network.support import ECHO, ask_until, echo, fresh_seed, group, network_of


@pytest.mark.parametrize("kind", ["tls", "libp2p"])
@pytest.mark.parametrize("listens_on", ["0.0.0.0", "::"])
async def test_wildcard_address_accepts_ipv4_and_ipv6(kind, listens_on):
    if not socket.has_dualstack_ipv6():
        pytest.skip("this kernel has no IPv6")
    async with group(kind) as networks:
        open_to_all = network_of(kind, NetworkConfig(seed=fresh_seed(), listen_host=listens_on))
        networks.networks.append(open_to_all)
        open_to_all.serve(ECHO, echo)
        await open_to_all.start()
        for host, other in zip(("127.0.0.1", "[::1]"), await networks.start(2), strict=True):
            other.set_peers([Peer(open_to_all.peer_id, (f"{host}:{open_to_all.port}",))])
            assert await ask_until(other, open_to_all.peer_id, b"hello") == b"hello"
