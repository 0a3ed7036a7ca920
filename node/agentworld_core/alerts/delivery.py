"""Delivery of alerts: what may become of one, and the pauses between attempts."""

from __future__ import annotations

from agentworld_core.backoff import backoff_delay
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.delivery_spec import DeliverySpec

RETRY_LIMIT, CAPACITY = "retry_limit_exceeded", "capacity_evicted"
"""Why an alert became a dead letter: every attempt failed, or too many alerts were waiting."""


@dataclass(frozen=True, kw_only=True)
class Counters:
    """What became of all letters, one for each alert and sink: accepted = delivered + waiting + dead + dropped.

    ``suppressed`` counts what was found again and not told.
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
        """The dead letters of now."""
        return self.retry_limit_exceeded + self.capacity_evicted

    @property
    def dropped(self) -> int:
        """All letters that were deleted undelivered."""
        return self.dropped_by_request + self.dropped_for_room

    @property
    def outcomes(self) -> dict[str, int]:
        """What only grows."""
        names = ("accepted", "delivered", "failed", "replayed", "dropped_by_request", "dropped_for_room")
        return {name: getattr(self, name) for name in names}

    @property
    def died(self) -> int:
        """How often a letter died: each was replayed or dropped since, or is still there."""
        return self.dead + self.replayed + self.dropped

    @property
    def attempted(self) -> int:
        """All attempts."""
        return self.delivered + self.failed


def pause_ms(failures: int, spec: DeliverySpec, *, chance: float) -> int:
    """Returns how long to wait after so many failures in a row, by exponential backoff with full jitter.

    ``chance`` lies between 0 and 1: receivers that come back are not met by all senders at once.
    """
    return round(chance * backoff_delay(failures, initial=spec.backoff_ms, maximum=spec.max_backoff_ms))
