"""Lines that come again and again: the first ones are shown, the others are counted."""

from __future__ import annotations

import re
from typing import Generic, TypeVar

from agentworld_core.dataclass import dataclass

PAUSE_SECONDS = 10.0
MAX_KINDS = 1000
_NUMBERS = re.compile(r"\d+")

_Line = TypeVar("_Line")


@dataclass
class _Kind(Generic[_Line]):
    """Lines that say the same, since ``since``; ``last`` is the newest one that was not shown."""

    since: float
    total: int = 0
    shown: int = 0
    last: _Line | None = None


class Repeats(Generic[_Line]):
    """Decides which lines are shown: of each kind a few in a pause, and after it the last one with its number."""

    def __init__(self) -> None:
        self._kinds: dict[str, _Kind[_Line]] = {}

    def is_shown(self, what: str, line: _Line, *, now: float, few: int) -> bool:
        """True when a line is to be shown now; what differs in its numbers only counts as the same."""
        if len(self._kinds) >= MAX_KINDS:
            self._kinds.clear()  # nobody reads so many
        kind = self._kinds.setdefault(_NUMBERS.sub("", what), _Kind(now))
        kind.total += 1
        if kind.shown < few:
            kind.shown += 1
            return True
        kind.last = line
        return False

    def due(self, now: float) -> list[tuple[_Line, int]]:
        """Returns the last line of each kind whose pause is over, with how many there were so far."""
        found = []
        for kind in self._kinds.values():
            if now - kind.since >= PAUSE_SECONDS:
                kind.since = now
                kind.shown = 0
                if kind.last is not None:
                    found.append((kind.last, kind.total))
                    kind.shown = 1  # The summary line counts toward the limit of the new interval.
                    kind.last = None
        return found

    def end(self) -> list[tuple[_Line, int]]:
        """Returns what ``due`` would return later, and forgets everything."""
        found = [(kind.last, kind.total) for kind in self._kinds.values() if kind.last is not None]
        self._kinds.clear()
        return found
