"""How many bytes of actions a gateway may have under way on one connection.

Bytes in a send queue can no longer be reordered or withdrawn. A new client's action would wait behind them, and actions
that are committed in the meantime would still be sent. The window is therefore the amount that the connection has
recently delivered in two round trips plus ``QUEUE_MS``. On a link with spare capacity, it doubles in that time.
"""

from __future__ import annotations

from agentworld_core.slow_links import Link

MIN_WINDOW_BYTES = 64 * 1024
MAX_WINDOW_BYTES = 4 * 1024 * 1024
QUEUE_MS = 250


class SendWindow:
    """The window of one connection. ``link`` is the state of the connection at the last update."""

    def __init__(self, link: Link, now_ms: int):
        self.link = link
        self._size = MIN_WINDOW_BYTES
        self._used = 0
        self._round_trip_ms = link.round_trip_ms or 0
        self._period_start_ms = now_ms
        self._period_bytes = self._previous_period_bytes = 0

    @property
    def room(self) -> int:
        """The bytes that may be sent now. It is negative if the window is exceeded."""
        return self._size - self._used

    def use(self, size: int) -> None:
        """Count bytes of actions that were queued on the connection."""
        self._used += size

    def update(self, link: Link, now_ms: int) -> None:
        """Take a new state of the same connection into account."""
        delivered = max(0, link.delivered_bytes - self.link.delivered_bytes)
        self.link = link
        # A long response to a request must not block actions. The transport gives gossip a fifth of a full link.
        self._used = max(0, min(self._used - delivered // 5, link.undelivered_bytes))
        # The round trip of a full link includes its queue, so a window that followed it would grow without end.
        if link.round_trip_ms is not None and (
            link.round_trip_ms < self._round_trip_ms or not self._round_trip_ms or not link.undelivered_bytes
        ):
            self._round_trip_ms = link.round_trip_ms
        self._period_bytes += delivered
        period_ms, passed_ms = QUEUE_MS + 2 * self._round_trip_ms, now_ms - self._period_start_ms
        if passed_ms >= period_ms:
            self._previous_period_bytes = self._period_bytes * period_ms // passed_ms
            self._period_start_ms, self._period_bytes = now_ms, 0
        self._size = min(max(MIN_WINDOW_BYTES, self._period_bytes, self._previous_period_bytes), MAX_WINDOW_BYTES)
