"""The clock by which an action waits for a missing lower nonce of its agent.

On a busy node, a received action can take longer to reach the mempool than a later action waits for it. The node cannot
tell whether it has the missing action before it has decoded and verified its input. The clock therefore stops during
that work, and a wait is used up only while the node has nothing to admit. A busy node thus also waits longer for other
gateways, which are probably busy too.

The missing action may also be on a slow link, or in the backlog of a gateway behind one. ``Transit`` describes that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

MAX_DELAY_MS = 6000
"""A longer delay counts as this one, because a peer can delay its answers at will."""
SLOW_ROUND_TRIP_MS = 50
TRANSFER_MS = 2000
"""The time that a slow link gets for one portion of a backlog, in addition to its round trip."""


class Transit:
    """What the links show about actions that are still on their way to this node."""

    def __init__(self) -> None:
        self.delay_ms = 0
        """How much longer than on a local network an action may take to arrive."""
        self.backlog_until_ms = 0
        """Until this time, a peer's backlog is still arriving."""
        self.committed_at_ms = 0
        """The time of the last commit."""

    def note_links(self, links: Iterable[tuple[int, bool]]) -> None:
        """Record for each link its round trip in ms, and whether a message has arrived in part."""
        delays = [ms + TRANSFER_MS if is_receiving and ms >= SLOW_ROUND_TRIP_MS else ms for ms, is_receiving in links]
        self.delay_ms = min(max(delays, default=0), MAX_DELAY_MS)

    def note_backlog(self, now_ms: int) -> None:
        """Record that more actions are queued for this node's mempool."""
        self.backlog_until_ms = now_ms + TRANSFER_MS + self.delay_ms


class GapClock:
    """Counts the milliseconds of a monotonic clock during which no action was on its way into the mempool."""

    def __init__(self) -> None:
        self._stop_count = 0
        self._stopped_at_ms = 0
        self._skipped_ms = 0

    def read(self, now_ms: int) -> int:
        """Return this clock's time when the monotonic clock shows ``now_ms``."""
        return (self._stopped_at_ms if self._stop_count else now_ms) - self._skipped_ms

    @contextmanager
    def stopped(self, monotonic_ms: Callable[[], int]) -> Iterator[None]:
        """Stop the clock inside a ``with`` block. Such blocks may overlap."""
        if not self._stop_count:
            self._stopped_at_ms = monotonic_ms()
        self._stop_count += 1
        try:
            yield
        finally:
            self._stop_count -= 1
            if not self._stop_count:
                self._skipped_ms += monotonic_ms() - self._stopped_at_ms
