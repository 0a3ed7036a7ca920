"""Formatting of values for messages."""

from __future__ import annotations

from collections.abc import Sequence


def listing(items: Sequence[str], *, limit: int = 5) -> str:
    """Join the first ``limit`` items with commas, and count the others, as in "a, b and 3 more"."""
    text = ", ".join(items[:limit])
    return f"{text} and {len(items) - limit} more" if len(items) > limit else text
