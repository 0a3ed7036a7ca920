"""Progress of the startup work that grows with the history: integrity check, rebuild, migration and replay."""

from __future__ import annotations

import logging
import time

log = logging.getLogger(__name__)

LOG_INTERVAL_SECONDS = 10.0


class StartupProgress:
    """The current task of a node that is opening its data directory. One thread reports, and any thread may read."""

    def __init__(self, *, log_level: int = logging.INFO):
        self.description = "opening the data directory"
        self._log_level = log_level
        self._reported_at = self._logged_at = time.monotonic()

    @property
    def idle_seconds(self) -> float:
        """The time since the last report."""
        return time.monotonic() - self._reported_at

    def report(self, task: str, done: int = 0, total: int = 0) -> None:
        """Record that a task is advancing, and log it at intervals. A ``total`` of 0 means that it is unknown."""
        self.description = f"{task}, {min(100, 100 * done // total)}%" if total > 0 else task
        self._reported_at = time.monotonic()
        if self._reported_at - self._logged_at >= LOG_INTERVAL_SECONDS:
            self._logged_at = self._reported_at
            log.log(self._log_level, "%s", self.description)
