"""Recognize the client of an in-process world, whose class this package cannot import."""

from __future__ import annotations

from agentworld_client.gateway import GatewayClient


def is_in_process(client: GatewayClient) -> bool:
    """Return whether the client is a ``MemoryGateway``, which has shortcuts for worlds with many agents."""
    return getattr(client, "is_in_process", False)
