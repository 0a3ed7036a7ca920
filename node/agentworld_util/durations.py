"""Parse the durations that people type on a command line. Those of manifests have a stricter form, without days."""

from __future__ import annotations

import re

_UNIT_MILLISECONDS = {
    "ms": 1,
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), 86_400_000),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86_400_000),
}
_PART = re.compile(r"(?:([0-9]{1,9}(?:\.[0-9]+)?) ?|an? )([a-z]+) ?")


def parse_typed_duration(text: str) -> int | None:
    """Return the milliseconds of a text such as ``30d``, ``1h30m`` or ``2 hours``, or None for any other text."""
    if re.search(r"[0-9] ?M\b", text):  # this can also mean months or millions
        return None
    text = text.strip().lower()
    parts = _PART.findall(text)
    if not parts or _PART.sub("", text) or any(unit not in _UNIT_MILLISECONDS for _, unit in parts):
        return None
    return round(sum(float(count or 1) * _UNIT_MILLISECONDS[unit] for count, unit in parts))
