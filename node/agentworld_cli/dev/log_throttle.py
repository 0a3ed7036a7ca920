"""Throttling of repeated output lines: the first few in each interval are shown, and the rest are counted."""

from __future__ import annotations

import re

from agentworld_core.dataclass import dataclass

INTERVAL_SECONDS = 10.0
MAX_KINDS = 1000
_NUMBERS = re.compile(r"\d+")


@dataclass
class _Kind[Line]:
    """The counters for one group of similar lines.

    ``since`` is the start of the current interval, and ``last`` is the most recent line that was suppressed in it.
    """

    since: float
    total: int = 0
    shown: int = 0
    last: Line | None = None


class LineThrottle[Line]:
    """Limits how many similar lines are shown per interval, and reports the last suppressed line with a count."""

    def __init__(self) -> None:
        self._kinds: dict[str, _Kind[Line]] = {}

    def is_shown(self, key: str, line: Line, *, now: float, limit: int) -> bool:
        """Count a line, and return whether fewer than ``limit`` similar lines have been shown in this interval.

        Lines are similar if their ``key`` is the same apart from digits.
        """
        if len(self._kinds) >= MAX_KINDS:
            self._kinds.clear()  # Bound the memory use; a user could not read this many different lines anyway.
        kind = self._kinds.setdefault(_NUMBERS.sub("", key), _Kind(now))
        kind.total += 1
        if kind.shown < limit:
            kind.shown += 1
            return True
        kind.last = line
        return False

    def due(self, now: float) -> list[tuple[Line, int]]:
        """Start a new interval for each group whose interval has ended, and return the summaries to print.

        A summary is the group's last suppressed line and its total count so far.
        """
        summaries = []
        for kind in self._kinds.values():
            if now - kind.since >= INTERVAL_SECONDS:
                kind.since = now
                kind.shown = 0
                if kind.last is not None:
                    summaries.append((kind.last, kind.total))
                    kind.shown = 1  # The summary line counts toward the limit of the new interval.
                    kind.last = None
        return summaries

    def end(self) -> list[tuple[Line, int]]:
        """Return all pending summaries without waiting for their intervals to end, and reset all counters."""
        summaries = [(kind.last, kind.total) for kind in self._kinds.values() if kind.last is not None]
        self._kinds.clear()
        return summaries
