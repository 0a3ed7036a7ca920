"""Detect by polling when the user has finished saving a file or one of its dependencies.

watchfiles would miss saves. With the system's notifications, it does not see the target of a symbolic link, or a
directory that was deleted and created again. With polling, it misses the second of two saves within one second.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

POLLS_UNTIL_DELETED = 20
"""After this many consecutive polls, a missing file counts as deleted and not as in mid-save."""

# The modification time, size and inode of each watched file, or None for a file that is missing or empty.
_Fingerprints = list[tuple[int, int, int] | None]


class FileWatcher:
    """Reports each completed save of a file or of its dependencies once. Call ``poll`` a few times per second.

    Editors write a file in several steps, or replace it with another one. A change is therefore reported only when
    nothing has changed between two polls, and never while the main file is missing or empty. ``dependencies`` returns
    the other files to watch. They may be missing, and the creation of one counts as a change.
    """

    def __init__(self, file: Path, dependencies: Callable[[Path], Sequence[Path]]):
        self._file = file
        self._dependencies = dependencies
        self._paths: Sequence[Path] = [file]
        self._previous: _Fingerprints = []
        self._reported: _Fingerprints = []
        self._missing_polls = 0

    def poll(self) -> bool:
        """Check the files, and return whether a save has completed since this method last returned True.

        The initial content also counts as a save.
        """
        current = [_fingerprint(path) for path in self._paths]
        if current != self._previous:
            self._paths = [self._file, *self._dependencies(self._file)]
            current = [_fingerprint(path) for path in self._paths]
        is_stable = current == self._previous
        self._previous = current
        exists = current[0] is not None
        self._missing_polls = 0 if exists else self._missing_polls + 1
        if not exists or not is_stable or current == self._reported:
            return False
        self._reported = current
        return True

    def report_again(self) -> None:
        """Forget the last reported save, so that ``poll`` reports the current content again."""
        self._reported = []

    @property
    def was_deleted(self) -> bool:
        """Whether the latest poll concluded that the main file has been deleted. It is true for that one poll only."""
        return self._missing_polls == POLLS_UNTIL_DELETED


def _fingerprint(path: Path) -> tuple[int, int, int] | None:
    """Return the modification time, size and inode of a file, or None if it is missing or empty."""
    try:
        stat = path.stat()
    except OSError:
        return None
    return (stat.st_mtime_ns, stat.st_size, stat.st_ino) if stat.st_size else None
