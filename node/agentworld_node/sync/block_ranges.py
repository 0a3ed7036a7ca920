"""Download several ranges of blocks ahead of the ledger, so that the links stay busy while earlier blocks execute.

Each range is one hedged request, and concurrent requests go to different peers. A response waits, still encoded, until
the ledger reaches its range. Only then is it verified and committed, so an invalid one is replaced by another peer's
like any other response. A response may end before its range does. The gap then becomes a new range.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import field
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_node.util.aio import start_shared_task

RANGES_AHEAD = 5
# After a short response, the gap is filled with new ranges while the later ones are kept. This limits their total.
MAX_RANGES = 2 * RANGES_AHEAD


@dataclass(eq=False, kw_only=True)
class BlockRange:
    """A request for the blocks from height ``start`` to just below ``end``."""

    start: int
    end: int
    is_next: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the ledger has all blocks before this range."""


class BlockRanges:
    """The ranges that are being downloaded. ``fetch`` downloads one, and commits its blocks once it is next."""

    def __init__(self, fetch: Callable[[BlockRange], Coroutine[Any, Any, None]]):
        self._fetch = fetch
        self._tasks: dict[BlockRange, asyncio.Task[None]] = {}

    async def commit_next(self, height: int, *, count: int) -> None:
        """Wait until the range with the ledger's next ``height`` is committed, and raise the error of its request.

        If no range has this height, up to ``count`` blocks are requested.
        """
        for block_range, task in list(self._tasks.items()):
            # A range that is done before its turn has failed. The peers may have its blocks by now.
            if block_range.end <= height or task.done():
                self._tasks.pop(block_range).cancel()
        current = self._find(height) or self._start(height, height + count)
        current.is_next.set()
        try:
            await self._tasks[current]
        finally:
            del self._tasks[current]

    def request_ahead(self, first: int, last: int, *, count: int) -> None:
        """Start to download the next few ranges of ``count`` blocks between the heights ``first`` and ``last``."""
        for _ in range(RANGES_AHEAD):
            if first > last or len(self._tasks) > MAX_RANGES:
                return
            first = (self._find(first) or self._start(first, first + count)).end

    def cancel(self) -> None:
        """Cancel all downloads, and discard their responses."""
        while self._tasks:
            self._tasks.popitem()[1].cancel()

    def _find(self, height: int) -> BlockRange | None:
        return next((block_range for block_range in self._tasks if block_range.start <= height < block_range.end), None)

    def _start(self, start: int, end: int) -> BlockRange:
        """Start to download a range, which ends early if another one begins before ``end``."""
        later_starts = [block_range.start for block_range in self._tasks if block_range.start > start]
        block_range = BlockRange(start=start, end=min([end, *later_starts]))
        self._tasks[block_range] = start_shared_task(self._fetch(block_range), name="fetch-block-range")
        return block_range
