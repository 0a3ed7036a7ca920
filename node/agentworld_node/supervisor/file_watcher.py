"""Files that a person edits: when a new content of them is there, whole."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

GONE_LOOKS = 20
"""After how many looks in a row a file that is not there is gone, and not only between two steps of an editor."""

_Seen = list[tuple[int, int, int] | None]


class Saves:
    """What is saved in a file and in those that it needs, each time once; ``look`` is for a few times a second.

    Editors write a file in several steps, or put another in its place: what changes between two looks is not ready,
    and an empty or missing file is none yet. One that is needed may be missing: that it comes is a change.
    """

    def __init__(self, file: Path, needs: Callable[[Path], Sequence[Path]]):
        self._file = file
        self._needs = needs
        self._paths: Sequence[Path] = [file]
        self._last: _Seen = []
        self._taken: _Seen = []
        self._missing = 0

    def look(self) -> bool:
        """Returns True when something has been saved since it did so last."""
        now = [_seen(path) for path in self._paths]
        if now != self._last:
            self._paths = [self._file, *self._needs(self._file)]
            now = [_seen(path) for path in self._paths]
        rests, self._last = now == self._last, now
        is_there = now[0] is not None
        self._missing = 0 if is_there else self._missing + 1
        if not is_there or not rests or now == self._taken:
            return False
        self._taken = now
        return True

    def again(self) -> None:
        """Lets what was taken last count as saved anew."""
        self._taken = []

    @property
    def has_gone(self) -> bool:
        """True once, when the last look found that the file does not come back."""
        return self._missing == GONE_LOOKS


def _seen(path: Path) -> tuple[int, int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return (found.st_mtime_ns, found.st_size, found.st_ino) if found.st_size else None
