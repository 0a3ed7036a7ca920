"""Log format: date, time and zone first."""

from __future__ import annotations

import datetime
import logging

from agentworld_core.terminal import visible


class PlainFormatter(logging.Formatter):
    """Writes the message alone, with the control characters of others made visible."""

    def format(self, record: logging.LogRecord) -> str:
        """Returns the lines of a record."""
        return visible(super().format(record))


class LogFormatter(PlainFormatter):
    """Begins each line with the local time, as in ``2026-01-31 12:00:00.123+01:00``."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s")

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: ARG002, N802
        """Returns the time of a record."""
        return local_time(record.created, "milliseconds")


def local_time(seconds: float, timespec: str = "seconds") -> str:
    """Returns a wall time with its zone."""
    return datetime.datetime.fromtimestamp(seconds).astimezone().isoformat(sep=" ", timespec=timespec)
