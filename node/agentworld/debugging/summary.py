"""Sum up the results of a range of blocks, for the command and for ``find_changes``."""

from __future__ import annotations

from agentworld.debugging.results import LocalFile, Rerun


class RangeSummary:
    """Counts the runs that involve the local files, and keeps the first ``limit`` of those whose outcome changes.

    ``files`` has each file with the height from which its status holds, and again after a deployment has changed that.
    """

    def __init__(self, limit: int | None = None):
        self.checked = 0
        self.changed = 0
        self.changes: list[Rerun] = []
        self.files: list[tuple[int, LocalFile]] = []
        self._latest_files: tuple[LocalFile, ...] = ()
        self._limit = limit

    def add(self, run: Rerun) -> None:
        """Count the next action or beat."""
        self.files += [(run.height, file) for file in run.files if file not in self._latest_files]
        self._latest_files, is_same = run.files, run.same
        if run.exercised or not is_same:
            self.checked += 1
        if not is_same:
            self.changed += 1
            if self._limit is None or len(self.changes) < self._limit:
                self.changes.append(run)
