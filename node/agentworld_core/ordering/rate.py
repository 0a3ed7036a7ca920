"""A token-bucket rate limiter for the actions of each source.

All arithmetic uses integers. The limiter has an internal clock that advances by ``per_second`` units per millisecond,
and an action costs 1000 units. A bucket is stored as the internal time at which it will be full again, so a full bucket
needs no memory. The caller's times are milliseconds of any clock. Buckets do not refill while that clock stands still
or goes backward.
"""

from __future__ import annotations

import heapq

from agentworld_core.dataclass import dataclass

MAX_SOURCES = 65_536
_ACTION_COST = 1000
"""The cost of one action in units of the internal clock. A bucket refills by ``per_second`` units per millisecond."""


@dataclass(frozen=True, kw_only=True)
class RateLimit:
    """A token-bucket limit: the sustained rate in actions per second, and the bucket size. Both must be at least 1."""

    per_second: int
    burst: int


class RateLimiter:
    """A token bucket for each source, which allows ``burst`` actions at once plus ``per_second`` actions per second.

    The limiter tracks at most ``max_sources`` buckets that are not full. At this limit a new source must wait, because
    evicting another source's bucket would let that source start again with a full one.
    """

    def __init__(self, limit: RateLimit, *, max_sources: int = MAX_SOURCES):
        self.limit = limit
        self._max_sources = max_sources
        self._full_at: dict[str, int] = {}
        # A min-heap with one entry per source, keyed by a lower bound of the time at which its bucket is full.
        self._queue: list[tuple[int, str]] = []
        self._clock = 0
        self._last_ms: int | None = None

    def __len__(self) -> int:
        return len(self._full_at)

    def take(self, source: str, *, now_ms: int, max_count: int = 1) -> int:
        """Take tokens for up to ``max_count`` actions from the source's bucket, and return how many are allowed."""
        deficit = self._deficit(source, self._advance(now_ms))
        taken = min(max_count, (self.limit.burst * _ACTION_COST - deficit) // _ACTION_COST)
        return taken if taken > 0 and self.borrow(source, now_ms=now_ms, count=taken) else 0

    def borrow(self, source: str, *, now_ms: int, count: int) -> bool:
        """Take ``count`` tokens even if the bucket has fewer. Return False if no more sources can be tracked.

        The source must then wait for the missing tokens too. ``wait_ms`` with a count of 0 returns that time.
        """
        now = self._advance(now_ms)
        is_new = source not in self._full_at
        if is_new and not self._has_room(now):
            return False
        self._full_at[source] = now + self._deficit(source, now) + count * _ACTION_COST
        if is_new:
            heapq.heappush(self._queue, (self._full_at[source], source))
        return True

    def wait_ms(self, source: str, *, now_ms: int, count: int = 1) -> int:
        """Return the milliseconds until the source may send ``count`` actions, or a full burst if that is fewer.

        If the limiter is tracking its maximum number of sources, a new source may have to wait longer than this.
        """
        now = self._advance(now_ms)
        if source not in self._full_at and not self._has_room(now):
            wait = self._queue[0][0] - now
        else:
            wait = self._deficit(source, now) - max(0, self.limit.burst - count) * _ACTION_COST
        return -(-max(0, wait) // self.limit.per_second)  # rounded up

    def _advance(self, now_ms: int) -> int:
        """Advance the internal clock to ``now_ms`` and return its value. A backward step of ``now_ms`` is ignored."""
        if self._last_ms is not None:
            self._clock += max(0, now_ms - self._last_ms) * self.limit.per_second
        self._last_ms = now_ms
        return self._clock

    def _deficit(self, source: str, now: int) -> int:
        """Return how many internal clock units the source's bucket is below full."""
        return max(0, self._full_at.get(source, now) - now)

    def _has_room(self, now: int) -> bool:
        """Return whether one more source can be tracked, evicting a source whose bucket has refilled if necessary."""
        if len(self._full_at) < self._max_sources:
            return True
        while self._queue[0][0] <= now:
            _, source = heapq.heappop(self._queue)
            if self._full_at[source] <= now:
                del self._full_at[source]
                return True
            heapq.heappush(self._queue, (self._full_at[source], source))
        return False
