"""Judge whether a peer's response is arriving well enough, or whether another peer should be asked too.

The size of a response is unknown, so its duration says nothing. Until it begins to arrive, we compare the wait with the
peer's usual latency. After that, we measure the rate of the connection in windows of a few seconds, and compare it with
the rate at which another peer has recently delivered. If this node's own link is slow, all peers are slow, and none is
replaced. A peer that trickles bytes on purpose is much slower than the others.

The caller passes the time, in milliseconds of any monotonic clock. Rates are in bytes per second.
"""

from __future__ import annotations

from agentworld_core.dataclass import dataclass

WINDOW_MS = 3_000
"""The period over which a rate is measured. It spans the pauses in which TCP repeats lost packets."""
MIN_RATE = 2_000
"""A response that arrives more slowly than this counts as stalled."""
SLOWNESS_FACTOR = 8
"""A peer is too slow if another is this many times faster. Honest peers differ less, even if they share one link."""
TRIAL_AFTER_MS = 10_000
"""After this time, a peer whose rate is unknown gets a chance to show that it is faster."""
MAX_COUNTED_BYTES = 16 * 1024 * 1024
"""Further bytes are no progress. Otherwise a peer could hold back the response forever while it sends other data."""


@dataclass(eq=False, kw_only=True)
class PeerTransfer:
    """The progress of one request to one peer, as seen from the bytes that arrive on the peer's connection."""

    peer_id: str
    started_ms: int
    latency_ms: int | None = None
    """The time until the response began to arrive, or None if it has not."""
    rate: int | None = None
    """The rate in the last complete window, or None before the first one."""

    def __post_init__(self) -> None:
        self._first_bytes = self._window_bytes = 0
        self._window_ms = self.started_ms

    def observe(self, now_ms: int, *, received_bytes: int, is_receiving: bool) -> int | None:
        """Record the state of the connection. Return the new rate if this completes a window, and otherwise None."""
        if self.latency_ms is None:
            if is_receiving:
                self.latency_ms = now_ms - self.started_ms
                self._first_bytes = self._window_bytes = received_bytes
                self._window_ms = now_ms
            return None
        if now_ms - self._window_ms < WINDOW_MS:
            return None
        counted_bytes = min(received_bytes, self._first_bytes + MAX_COUNTED_BYTES)
        self.rate = max(0, counted_bytes - self._window_bytes) * 1000 // (now_ms - self._window_ms)
        self._window_ms, self._window_bytes = now_ms, counted_bytes
        return self.rate

    def is_overdue(self, now_ms: int, *, patience_ms: int, rival_rate: int | None) -> bool:
        """Return whether another peer should be asked too.

        ``patience_ms`` is the time within which the response should begin. ``rival_rate`` is the recent rate of the
        other peer, or None if it is unknown.
        """
        waited_ms = now_ms - self.started_ms
        if self.latency_ms is None:
            return waited_ms >= patience_ms
        if self.rate is None:
            return False
        if self.rate < MIN_RATE:
            return True
        if rival_rate is None:
            return waited_ms >= TRIAL_AFTER_MS
        return self.rate * SLOWNESS_FACTOR < rival_rate

    def is_redundant(self, earlier: PeerTransfer) -> bool:
        """Return whether this transfer should be canceled, because it is not clearly faster than an earlier one."""
        if self.rate is None or earlier.rate is None:
            return False
        return earlier.rate >= MIN_RATE and self.rate <= 2 * earlier.rate
