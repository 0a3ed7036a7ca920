"""The results of DHT lookups are cached for a limited time."""

import asyncio
from collections.abc import Sequence

from agentworld_node.network.interface import Peer
from agentworld_node.network.lookup_cache import PROVIDER_TTL_SECONDS, VALUE_TTL_SECONDS, CachedLookups
from tests.memory_network import MemoryDiscovery, MemoryHub


class Answers(MemoryDiscovery):
    """A fake DHT that returns the peers and the value that the test sets."""

    def __init__(self, *peers: str, value: bytes | None = None):
        super().__init__(MemoryHub().network("me"))
        self.peers = peers
        self.value = value

    async def providers(self, key: str) -> Sequence[Peer]:
        return [Peer(peer) for peer in self.peers]

    async def get(self, key: str) -> Sequence[bytes]:
        return [] if self.value is None else [self.value]


async def test_providers_are_cached_for_ten_minutes_unless_all_are_useless():
    answers = Answers("a")
    lookups = CachedLookups(answers)
    assert await lookups.providers("key") == [Peer("a")]
    answers.peers = tuple("bcdefghijkl")
    await asyncio.sleep(PROVIDER_TTL_SECONDS - 1)
    assert await lookups.providers("key") == [Peer("a")]
    await asyncio.sleep(2)
    assert await lookups.providers("key") == [Peer(peer) for peer in "bcdefghijkl"]
    answers.peers = ("m",)
    assert len(await lookups.providers("key", useless="bcdefghijk")) == 11
    assert await lookups.providers("key", useless="bcdefghijkl") == [Peer("m")]


async def test_values_are_cached_for_five_minutes_and_empty_results_are_not():
    answers = Answers()
    lookups = CachedLookups(answers)
    assert list(await lookups.get("key")) == []
    answers.value = b"1"
    assert await lookups.get("key") == [b"1"]
    answers.value = b"2"
    await asyncio.sleep(VALUE_TTL_SECONDS - 1)
    assert await lookups.get("key") == [b"1"]
    await asyncio.sleep(2)
    assert await lookups.get("key") == [b"2"]
