"""A cache of discovery results, so that a node that polls for a key rarely queries its peers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import TypeVar

from agentworld_node.network.interface import Discovery, Peer

PROVIDER_SECONDS = 600.0
VALUE_SECONDS = 300.0

T = TypeVar("T")
# The time and the result of the last successful lookup, by key.
_Found = dict[str, tuple[float, Sequence[T]]]


class CachedLookups:
    """Wraps a Discovery, caching providers for ten minutes and values for five. Empty results are not cached."""

    def __init__(self, discovery: Discovery):
        self._discovery = discovery
        self._providers: _Found[Peer] = {}
        self._values: _Found[bytes] = {}

    async def providers(self, key: str, *, useless: Collection[str] = ()) -> Sequence[Peer]:
        """Return the providers of a key, bypassing the cache if the ids of all cached providers are in ``useless``."""
        if all(peer.peer_id in useless for peer in self._providers.get(key, (0, ()))[1]):
            self._providers.pop(key, None)
        return await _cached(self._providers, key, PROVIDER_SECONDS, self._discovery.providers)

    async def get(self, key: str) -> Sequence[bytes]:
        """Return the values of a key, from the cache if possible. The caller must verify them."""
        return await _cached(self._values, key, VALUE_SECONDS, self._discovery.get)


async def _cached(
    known: _Found[T], key: str, seconds: float, look_up: Callable[[str], Awaitable[Sequence[T]]]
) -> Sequence[T]:
    """Evict the expired entries, then return the cached result for a key, or look it up and cache it if not empty."""
    now = asyncio.get_running_loop().time()
    for old in [one for one, (since, _) in known.items() if now - since > seconds]:
        del known[old]
    if key not in known:
        found = await look_up(key)
        if not found:
            return ()
        known[key] = (now, found)
    return known[key][1]
