"""Make the responses to one node of a memory network arrive bit by bit, over a link that they share."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from collections import Counter
from collections.abc import Callable
from typing import Any

from agentworld_core.slow_links import Link
from tests.memory_network import MemoryNetwork

STEP_SECONDS = 0.05


class SlowDownloads:
    """Slows down the responses that ``network`` receives. A canceled request stops its response.

    ``link_rate`` is shared by all responses, and ``peer_rates`` limit single peers, in bytes per second. ``padding`` is
    the number of bytes that a peer sends for each useful one.
    """

    def __init__(self, network: MemoryNetwork, *, link_rate: float = math.inf):
        self.link_rate = link_rate
        self.peer_rates: dict[str, float] = {}
        self.padding: dict[str, int] = {}
        self.received = Counter[str]()
        self._responses = Counter[str]()
        self._request: Callable[..., Any] = network.request
        self._links = network.links
        vars(network).update(request=self.request, links=self.links)

    async def request(self, peer_id: str, protocol: str, payload: bytes, **options: float) -> bytes:
        response: bytes = await self._request(peer_id, protocol, payload, **options)
        left = len(response)
        self._responses[peer_id] += 1
        try:
            while left:
                await asyncio.sleep(STEP_SECONDS)
                peer_share = self.peer_rates.get(peer_id, math.inf) / self._responses[peer_id]
                size = math.ceil(min(left, STEP_SECONDS * min(peer_share, self.link_rate / self._responses.total())))
                self.received[peer_id] += size * self.padding.get(peer_id, 1)
                left -= size
        finally:
            self._responses[peer_id] -= 1
        return response

    def links(self) -> dict[str, Link]:
        return {
            peer_id: dataclasses.replace(
                link, received_bytes=self.received[peer_id], is_receiving=self._responses[peer_id] > 0
            )
            for peer_id, link in self._links().items()
        }
