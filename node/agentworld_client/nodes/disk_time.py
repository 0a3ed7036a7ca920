"""The time until a volume is full, as statuses and alerts show it. None means that the time is unknown."""

from __future__ import annotations

from collections.abc import Sequence

MINUTE, HOUR, DAY = 60, 3600, 86_400
WARNING_SECONDS = 7 * DAY
MAX_SECONDS = 365 * DAY
"""The longest forecast. A volume that does not grow reports it too."""


def shortest_time_left(forecasts: Sequence[int | None]) -> int | None:
    """Return the rounded forecast of several nodes. A node without one hides any result that needs no warning."""
    shortest = min((seconds for seconds in forecasts if seconds is not None), default=None)
    if shortest is None or (None in forecasts and shortest >= WARNING_SECONDS):
        return None
    unit, _ = _unit_for(shortest)
    return shortest // unit * unit


def describe_time_left(seconds: int | None) -> str:
    """Return a phrase such as "full in about 70 days at the recent rate"."""
    if seconds is None:
        return "the time until it is full is unknown"
    if seconds == 0:
        return "full"
    if seconds >= MAX_SECONDS:
        return "lasts more than a year at the recent rate"
    unit, name = _unit_for(seconds)
    return f"full in about {max(2, seconds // unit)} {name} at the recent rate"


def _unit_for(seconds: int) -> tuple[int, str]:
    units = ((DAY, "days"), (HOUR, "hours"), (MINUTE, "minutes"))
    return next(((unit, name) for unit, name in units if seconds >= 2 * unit), (1, "seconds"))
