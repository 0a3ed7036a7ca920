"""Log formatters, which escape control characters and add timestamps with the time zone."""

from __future__ import annotations

import datetime
import logging

from agentworld_core.terminal import visible


class PlainFormatter(logging.Formatter):
    """A formatter that makes control characters visible, because log messages can contain untrusted text."""

    def format(self, record: logging.LogRecord) -> str:
        return visible(super().format(record))


class LogFormatter(PlainFormatter):
    """A formatter that prefixes the level, the logger and the local time, as in ``2026-01-31 12:00:00.123+01:00``."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s")

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: ARG002, N802
        return local_time(record.created, "milliseconds")


def local_time(seconds: float, timespec: str = "seconds") -> str:
    """Format a Unix timestamp as local time with its UTC offset."""
    return datetime.datetime.fromtimestamp(seconds).astimezone().isoformat(sep=" ", timespec=timespec)
