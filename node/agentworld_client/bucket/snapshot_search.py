"""Find the nearest snapshot in a bucket, which has only some of a world's snapshots.

A node writes an entry under ``snapshots/`` after it has uploaded a snapshot. The names sort by descending height, so
one listing finds the nearest entries. Releases up to 0.4.0 wrote no entries, but uploaded every snapshot that they had.
We find those through the headers of a few blocks.
"""

from __future__ import annotations

import bisect
from collections.abc import Awaitable, Callable

from agentworld_client.bucket.layout import parse_snapshot_entry, snapshot_entry_name
from agentworld_client.bucket.object_store import ObjectStore

MAX_TRIED_ENTRIES = 16
# The distances, in snapshot intervals, at which we look for a snapshot without an entry.
_DISTANCES = (0, 1, 2, 4, 8, 32, 256, 4096)


async def list_snapshots(store: ObjectStore, genesis_hash: str, *, up_to: int, interval: int) -> list[int]:
    """Return the heights of the last entries at or below ``up_to`` that one request lists, in descending order."""
    names = await store.sizes_after(f"{genesis_hash}/snapshots", snapshot_entry_name(genesis_hash, up_to + 1))
    return [height for height in map(parse_snapshot_entry, names) if 0 < height <= up_to and height % interval == 0]


async def find_snapshot(heights: range, listed: list[int], *, is_complete: Callable[[int], Awaitable[bool]]) -> int:
    """Return the nearest of the descending ``heights`` with a complete snapshot, or 0. ``listed`` have an entry."""
    for height in dict.fromkeys([heights[0], *listed[:MAX_TRIED_ENTRIES]]):
        if await is_complete(height):
            return height
    missing = 0
    for distance in _DISTANCES[1 : bisect.bisect_left(_DISTANCES, len(heights) - 1) + 1]:
        found = min(distance, len(heights) - 1)
        if await is_complete(heights[found]):
            # An outage of the bucket has left a gap. Find the last snapshot before it.
            while found - missing > 1:
                middle = (missing + found) // 2
                missing, found = (missing, middle) if await is_complete(heights[middle]) else (middle, found)
            return heights[found]
        missing = found
    return 0
