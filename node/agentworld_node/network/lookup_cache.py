"""A cache of discovery results, so that a node that polls for a key rarely queries its peers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence

from agentworld_node.network.interface import Discovery, Peer

PROVIDER_TTL_SECONDS = 600.0
VALUE_TTL_SECONDS = 300.0

# The time and the result of the last successful lookup, by key.
type _Cache[T] = dict[str, tuple[float, Sequence[T]]]


class CachedLookups:
    """Wraps a Discovery, caching providers for ten minutes and values for five. Empty results are not cached."""

    def __init__(self, discovery: Discovery):
        self._discovery = discovery
        self._providers: _Cache[Peer] = {}
        self._values: _Cache[bytes] = {}

    async def providers(self, key: str, *, useless: Collection[str] = ()) -> Sequence[Peer]:
        """Return the peers that provide the data for a key, from the cache if possible.

        ``useless`` holds the ids of the peers that the caller has already tried in vain. If it includes all cached
        providers, the key is looked up again.
        """
        if key in self._providers:
            _, cached_peers = self._providers[key]
            if all(peer.peer_id in useless for peer in cached_peers):
                del self._providers[key]
        return await _cached(self._providers, key, PROVIDER_TTL_SECONDS, self._discovery.providers)

    async def get(self, key: str) -> Sequence[bytes]:
        """Return the values of a key, from the cache if possible. The caller must verify them."""
        return await _cached(self._values, key, VALUE_TTL_SECONDS, self._discovery.get)


async def _cached[T](
    cache: _Cache[T], key: str, ttl_seconds: float, look_up: Callable[[str], Awaitable[Sequence[T]]]
) -> Sequence[T]:
    """Evict the expired entries, then return the cached result for a key, or look it up and cache it if not empty."""
    now = asyncio.get_running_loop().time()
    for expired in [cached_key for cached_key, (cached_at, _) in cache.items() if now - cached_at > ttl_seconds]:
        del cache[expired]
    if key not in cache:
        result = await look_up(key)
        if not result:
            return ()
        cache[key] = (now, result)
    return cache[key][1]
