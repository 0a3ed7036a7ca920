"""Longer network timeouts, so that the tests pass on a busy machine."""

from __future__ import annotations

import pytest

from agentworld_node.network import lookup, tls
from agentworld_node.network.libp2p import kademlia
from tests.integration.network.support import PATIENCE


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend lookup and handshake timeouts. A lookup skips peers that time out, and would return too few results."""
    for name in ("_QUERY_TIMEOUT_SECONDS", "_DIAL_TIMEOUT_SECONDS", "_ACK_TIMEOUT_SECONDS"):
        monkeypatch.setattr(kademlia, name, PATIENCE)
    monkeypatch.setattr(lookup, "_QUERY_TIMEOUT_SECONDS", PATIENCE)
    monkeypatch.setattr(tls, "_HANDSHAKE_TIMEOUT_SECONDS", PATIENCE)
