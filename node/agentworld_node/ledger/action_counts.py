"""Cached counts of the actions and refused actions in ranges of blocks, for summaries of a world's activity."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

SPAN_BLOCKS = 1024
MAX_CACHED_SPANS = 65_536

Counts = tuple[int, int]
"""The number of actions, and the number of them that were refused."""


class _PrunedError(Exception):
    """Blocks were deleted while their actions were being counted, so the incomplete count must not be cached."""

    def __init__(self, counts: Counts):
        super().__init__()
        self.counts = counts


class ActionCounts:
    """Counts the actions in a range of blocks, and caches the sum of each complete, aligned span of 1,024 blocks.

    Without the cache, every request would read a row for each block in the history, and other readers of the database
    would wait until it had finished.
    """

    def __init__(self, read: Callable[[int, int], Counts], first_height: Callable[[], int]):
        self._read, self._first_height = read, first_height
        self._cached_span = lru_cache(maxsize=MAX_CACHED_SPANS)(self._read_span)

    def between(self, start: int, end: int) -> Counts:
        """Return the numbers of actions and of refused actions from height ``start`` up to ``end``, exclusive.

        All of these blocks must be committed.
        """
        actions = refusals = 0
        while start < end:
            stop = min(end, start - start % SPAN_BLOCKS + SPAN_BLOCKS)
            try:
                counts = self._cached_span(start) if stop - start == SPAN_BLOCKS else self._read(start, stop)
            except _PrunedError as pruned:
                counts = pruned.counts
            actions, refusals, start = actions + counts[0], refusals + counts[1], stop
        return actions, refusals

    def _read_span(self, start: int) -> Counts:
        counts = self._read(start, start + SPAN_BLOCKS)
        # Pruning may have deleted blocks during the read. Raising keeps the incomplete count out of the cache.
        if start < self._first_height():
            raise _PrunedError(counts)
        return counts
