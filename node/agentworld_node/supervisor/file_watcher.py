"""Detect by polling when the user has finished saving a file or one of its dependencies."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

GONE_LOOKS = 20
"""The number of consecutive polls after which a missing file counts as deleted, and not as being replaced by an
editor.
"""

# The modification time, size and inode of each watched file, or None for a file that is missing or empty.
_Seen = list[tuple[int, int, int] | None]


class Saves:
    """Reports each completed save of a file or of its dependencies once. Call ``poll`` a few times per second.

    Editors write a file in several steps, or replace it with another one. A change is therefore reported only when
    nothing has changed between two polls, and never while the main file is missing or empty. ``dependencies`` returns
    the other files to watch. They may be missing, and the creation of one counts as a change.
    """

    def __init__(self, file: Path, needs: Callable[[Path], Sequence[Path]]):
        self._file = file
        self._needs = needs
        self._paths: Sequence[Path] = [file]
        self._last: _Seen = []
        self._taken: _Seen = []
        self._missing = 0

    def look(self) -> bool:
        """Check the files, and return whether a save has completed since this method last returned True.

        The initial content also counts as a save.
        """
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
        """Forget the last reported save, so that ``poll`` reports the current content again."""
        self._taken = []

    @property
    def has_gone(self) -> bool:
        """Whether the latest poll concluded that the main file has been deleted. It is true for that one poll only."""
        return self._missing == GONE_LOOKS


def _seen(path: Path) -> tuple[int, int, int] | None:
    """Return the modification time, size and inode of a file, or None if it is missing or empty."""
    try:
        found = path.stat()
    except OSError:
        return None
    return (found.st_mtime_ns, found.st_size, found.st_ino) if found.st_size else None
