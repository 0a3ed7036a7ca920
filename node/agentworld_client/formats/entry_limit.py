"""Warn when the default limit has cut a list of state entries."""

from __future__ import annotations

import logging

_log = logging.getLogger(__name__)

DEFAULT_MOST = 10_000


def warn_if_cut(prefix: str, *, count: int, most: int | None, after: str) -> None:
    """Log a warning if a list ends at the default limit, unless ``after`` shows that the caller reads it in pages."""
    if count == most == DEFAULT_MOST and not after:
        _log.warning("only the first %d entries of %r were read; pass most=None to read all", count, prefix)
