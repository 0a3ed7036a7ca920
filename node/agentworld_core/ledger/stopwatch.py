"""Measure for how long a world has run since its latest block, so that its clock can leave out the rest.

As long as a node sees no interruption, all the time between two blocks counts. The clock then keeps pace with the
timestamps, whichever validator proposes and however long a block takes. After an interruption, only the time between
two samples of a running world counts. A proposer that is unsure therefore states too little, and no agent loses time.

A countdown must err in the other direction, so the time that may have counted elsewhere is kept too. A node that was
restarted or cut off cannot tell whether the world has run without it.
"""

from __future__ import annotations

import enum

from agentworld_core.dataclass import dataclass

MAX_SAMPLE_GAP_MS = 3000
"""A longer time between two samples means that the process or the machine was suspended."""


class Activity(enum.Enum):
    """The state of the world, as one node sees it."""

    RUNNING = enum.auto()
    PAUSED = enum.auto()
    UNAVAILABLE = enum.auto()
    """The node has no sign that a block could be committed."""


@dataclass(frozen=True, kw_only=True)
class Sample:
    """An observation of the world.

    ``speed`` is the rate of the world's time, and ``waited_ms`` is for how long a block has been needed.
    """

    activity: Activity
    monotonic_ms: int
    unix_ms: int
    speed: int = 1
    waited_ms: int = 0


class Stopwatch:
    """Adds up the running time since the latest block. The caller must call ``record`` about once a second."""

    def __init__(self, first: Sample, head_ms: int, *, started_ms: int = 0):
        """Start after a block with the timestamp ``head_ms``.

        The time since that block is unknown, except that all nodes were down until the Unix time ``started_ms``.
        """
        self._started_ms = started_ms
        self.last = first
        self._head_ms = head_ms
        self._ran_ms = 0
        self._unsure_ms = self._age_of_head_ms()
        self._is_interrupted = True
        self._interrupted_until_ms = first.unix_ms

    def record(self, sample: Sample) -> None:
        """Account for the time since the previous sample."""
        last, self.last = self.last, sample
        passed_ms = sample.monotonic_ms - last.monotonic_ms
        gap_ms = max(passed_ms, sample.unix_ms - last.unix_ms)  # the monotonic clock stops while a machine sleeps
        if last.activity is sample.activity is Activity.RUNNING and gap_ms <= MAX_SAMPLE_GAP_MS:
            self._ran_ms += passed_ms * last.speed
            return
        self._is_interrupted, self._interrupted_until_ms = True, sample.unix_ms
        if last.activity is sample.activity is Activity.PAUSED:
            return
        self._unsure_ms += gap_ms * last.speed
        if last.activity is Activity.RUNNING and sample.activity is Activity.UNAVAILABLE:
            # An outage is noticed late. It had begun when the block that is still missing was first needed.
            doubtful_ms = min(self._ran_ms, max(sample.waited_ms - passed_ms, 0) * last.speed)
            self._ran_ms -= doubtful_ms
            self._unsure_ms += doubtful_ms

    def committed(self, head_ms: int) -> None:
        """Start again from a block with the timestamp ``head_ms``, which was committed at the last sample."""
        if head_ms == self._head_ms:
            return  # a block that keeps the time cannot state any, so the measurement continues
        self._head_ms, self._ran_ms = head_ms, 0
        self._unsure_ms = 0 if self.last.activity is Activity.PAUSED else self._age_of_head_ms()
        # A block that was built before an outage may be committed after it. The next block then spans the outage.
        self._is_interrupted = self.last.activity is not Activity.RUNNING or head_ms < self._interrupted_until_ms

    def _age_of_head_ms(self) -> int:
        return max(self.last.unix_ms - max(self._head_ms, self._started_ms), 0)

    def ran_ms(self) -> int | None:
        """Return the running time that a block may state now, or None if all time since the latest block counts.

        The time of a paused world advances only when the user steps to the next beat. The whole step is running time.
        """
        return self._ran_ms if self._is_interrupted and self.last.activity is not Activity.PAUSED else None

    def estimate_ms(self, *, is_proposer: bool) -> int:
        """Return the most by which the next block could advance the clock now."""
        return self._ran_ms if is_proposer and self._is_interrupted else self._ran_ms + self._unsure_ms
