"""A group of networks for each test, and longer timeouts, so that the tests pass on a busy machine."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from agentworld_node.network import lookup, stream, tls
from agentworld_node.network.libp2p import kademlia
from tests.integration.network.support import PATIENCE, Group, group


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend lookup and handshake timeouts. A lookup skips peers that time out, and would return too few results."""
    for name in ("_QUERY_TIMEOUT_SECONDS", "_DIAL_TIMEOUT_SECONDS", "_ACK_TIMEOUT_SECONDS"):
        monkeypatch.setattr(kademlia, name, PATIENCE)
    monkeypatch.setattr(lookup, "_QUERY_TIMEOUT_SECONDS", PATIENCE)
    monkeypatch.setattr(tls, "_HANDSHAKE_TIMEOUT_SECONDS", PATIENCE)


@pytest.fixture
async def nets(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Group]:
    """Networks with TLS streams, or of the kinds that the test selects with ``on``."""
    monkeypatch.setattr(stream, "PING_TIMEOUT_SECONDS", PATIENCE)  # a slow peer must not be considered dead
    async with group(getattr(request, "param", "tls")) as networks:
        yield networks
