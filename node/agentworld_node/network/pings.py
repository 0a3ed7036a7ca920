"""The pings of one stream, which measure the round trip and confirm delivery.

A stream keeps its order, so the answer to a ping proves that the peer has read everything that was written before the
ping. Unlike TCP's acknowledgments, this also holds through a proxy and over libp2p.
"""

from __future__ import annotations

from collections import deque

from agentworld_core.dataclass import dataclass

# A peer closes the stream if it has to queue thousands of answers.
_MAX_UNANSWERED = 1024


@dataclass(frozen=True, slots=True)
class _Ping:
    number: int
    sent_at: float
    position: int


class Pings:
    """Tracks the unanswered pings of a stream. A *position* is a count of written bytes, and times are in seconds."""

    def __init__(self) -> None:
        self.pinged_position = 0
        """The position at the end of the latest ping."""
        self.confirmed_position = 0
        """The position up to which the peer has read the stream."""
        self.last_round_trip: float | None = None
        self._unanswered: deque[_Ping] = deque()

    @property
    def is_full(self) -> bool:
        return len(self._unanswered) >= _MAX_UNANSWERED

    def record_ping(self, number: int, *, position: int, now: float) -> None:
        """Record a ping that ends at ``position``. Its number must be higher than that of all earlier pings."""
        self._unanswered.append(_Ping(number, now, position))
        self.pinged_position = position

    def record_answer(self, number: int, *, now: float) -> None:
        """Record the answer to a ping, which settles the earlier pings too."""
        while self._unanswered and self._unanswered[0].number <= number:
            ping = self._unanswered.popleft()
            self.confirmed_position = ping.position
            self.last_round_trip = now - ping.sent_at

    def round_trip(self, now: float) -> float | None:
        """Return the last round trip, or the age of an unanswered ping if that is more. None until the first answer."""
        if self.last_round_trip is None or not self._unanswered:
            return self.last_round_trip
        return max(self.last_round_trip, now - self._unanswered[0].sent_at)
