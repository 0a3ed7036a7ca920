"""Alert delivery counters, and the backoff between delivery attempts.

A *letter* is one alert queued for one sink. A letter that cannot be delivered becomes a *dead letter*, which is stored
until it is delivered or dropped.
"""

from __future__ import annotations

from agentworld_core.backoff import backoff_delay
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.delivery_spec import DeliverySpec

RETRY_LIMIT, CAPACITY = "retry_limit_exceeded", "capacity_evicted"
"""The reasons for a dead letter: all delivery attempts failed, or too many letters were waiting."""


@dataclass(frozen=True, kw_only=True)
class Counters:
    """Alert delivery statistics, counted in *letters*. A letter is one alert queued for one receiver.

    A letter is *dead* if it ran out of retries or was evicted from a full queue. The invariant is accepted = delivered
    + waiting + dead + dropped. ``failed`` counts failed attempts. ``suppressed`` counts repeated detections of a
    problem that raised no new alert.
    """

    accepted: int = 0
    delivered: int = 0
    waiting: int = 0
    retry_limit_exceeded: int = 0
    capacity_evicted: int = 0
    dropped_by_request: int = 0
    dropped_for_room: int = 0
    failed: int = 0
    replayed: int = 0
    suppressed: int = 0

    @property
    def dead(self) -> int:
        """The current number of dead letters: undelivered alerts that are stored for redelivery."""
        return self.retry_limit_exceeded + self.capacity_evicted

    @property
    def dropped(self) -> int:
        """The number of queued alerts that were deleted undelivered, on request or for lack of room."""
        return self.dropped_by_request + self.dropped_for_room

    @property
    def outcomes(self) -> dict[str, int]:
        """The monotonically increasing counters, by name."""
        names = ("accepted", "delivered", "failed", "replayed", "dropped_by_request", "dropped_for_room")
        return {name: getattr(self, name) for name in names}

    @property
    def died(self) -> int:
        """How often a queued alert has become a dead letter, plus the replays that have not delivered it."""
        return self.dead + self.replayed + self.dropped

    @property
    def attempted(self) -> int:
        """The total number of delivery attempts, successful or not."""
        return self.delivered + self.failed


def retry_delay_ms(failures: int, spec: DeliverySpec, *, jitter: float) -> int:
    """Return the delay before the next delivery attempt, using exponential backoff with full jitter.

    ``failures`` is the number of consecutive failures. ``jitter`` is a random number between 0 and 1, which keeps all
    senders from retrying at the same moment when a receiver recovers.
    """
    return round(jitter * backoff_delay(failures, initial=spec.backoff_ms, maximum=spec.max_backoff_ms))


def is_outage(failures: int, spec: DeliverySpec, *, retry_after_ms: int) -> bool:
    """Return whether to give up on the waiting letters of a sink that was unavailable ``failures`` times in a row.

    This is the case after the last attempt, or if the delays that the sink asks for take longer than all retries would.
    """
    all_retries_ms = sum(retry_delay_ms(attempt, spec, jitter=1) for attempt in range(1, spec.max_attempts))
    return failures >= spec.max_attempts or failures * retry_after_ms > all_retries_ms
