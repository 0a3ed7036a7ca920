"""Decide when a node writes its new blocks to the bucket as a segment.

Nodes take turns without talking to each other. The node that wrote the last segment writes the next one just before
the recovery point. The others look a little later, usually find the blocks in the bucket, and otherwise take over.
"""

from __future__ import annotations

import math
from collections import deque

from agentworld_client.bucket.block_segment import MAX_SEGMENT_BYTES
from agentworld_client.bucket.layout import last_on_page
from agentworld_core.dataclass import dataclass

MAX_ARRIVALS = 4096
MAX_TAKEOVER_SECONDS = 5.0
_CHECKED_TURNS = 0.1
_SETTLED_STREAK = 3


@dataclass(frozen=True, kw_only=True)
class Arrival:
    """A committed block, with the monotonic time of its commit on this node and its approximate size."""

    height: int
    at: float
    size: int = 0
    is_urgent: bool = False


@dataclass(frozen=True, kw_only=True)
class Turn:
    """A node's role for the next segment.

    ``streak`` is the number of times in a row that it has written. ``draw`` is a random number from 0 to 1.
    """

    streak: int
    draw: float

    @property
    def looks_first(self) -> bool:
        """Whether the node checks that no other one has written the blocks.

        A settled writer mostly saves that request. If it always did, two nodes that write together would never notice.
        """
        return self.streak < _SETTLED_STREAK or self.draw < _CHECKED_TURNS


class Backlog:
    """The blocks that are not known to be in the bucket."""

    def __init__(self, now: float):
        self._arrivals = deque[Arrival]()
        self._started_at = now

    def add(self, arrival: Arrival) -> None:
        """Record a commit. In a long outage, every second record is dropped, and some blocks then seem older."""
        if len(self._arrivals) >= MAX_ARRIVALS:
            self._arrivals = deque(list(self._arrivals)[::2])
        self._arrivals.append(arrival)

    def confirm(self, height: int) -> None:
        """Forget the blocks up to a height, which are in the bucket."""
        while len(self._arrivals) > 1 and self._arrivals[1].height <= height + 1:
            self._arrivals.popleft()

    def waiting_since(self, height: int) -> float:
        """Return the time of a block's commit, or the closest earlier time that is known."""
        return max((item.at for item in self._arrivals if item.height <= height), default=self._started_at)

    def due_at(self, first: int, turn: Turn, *, recovery_point: float, urgent_at: float = math.inf) -> float:
        """Return the time at which to write the blocks from height ``first`` on.

        ``urgent_at`` is the time of an event outside the blocks that requires a write, such as a new key backup.
        """
        takeover = min(MAX_TAKEOVER_SECONDS, recovery_point / 6)
        jitter = turn.draw * takeover / 5
        waiting = [item for item in self._arrivals if item.height >= first]
        if first == 1 or not waiting or waiting[0].height > first:  # the age of the block is unknown
            return self.waiting_since(first) + jitter
        ready_at, size = waiting[0].at + recovery_point, 0
        for item in waiting:
            size += item.size
            if size >= MAX_SEGMENT_BYTES or item.height >= last_on_page(first):
                ready_at = min(ready_at, item.at)
            if item.is_urgent:
                urgent_at = min(urgent_at, item.at)
        if turn.streak == 0:
            return min(urgent_at + jitter, ready_at + takeover * (0.4 + 0.6 * turn.draw))
        # Several nodes may have taken over at once. A wide spread lets one of them finish before the others look.
        return min(urgent_at, ready_at - (turn.draw * takeover if turn.streak == 1 else jitter))
