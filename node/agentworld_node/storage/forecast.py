"""Forecast when a node runs out of space, from samples of its size. This module reads no clock and no file.

Only the time in which a node follows the world counts. While it catches up or fetches old history, it grows much
faster than the world does, but only temporarily. The rate is the higher one of the last hour and the last day, so a
new load shows quickly, and a quiet night does not hide the load of the day.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from agentworld_client.nodes.disk_time import DAY, HOUR, MAX_SECONDS, MINUTE, WARNING_SECONDS

MAX_PERIODS = DAY // MINUTE


class Sample(NamedTuple):
    """A node's sizes at one moment. ``room`` is the number of bytes that its volume can still take, if known."""

    at: float
    height: int
    first_height: int
    used: int
    room: int | None


class Period(NamedTuple):
    """The blocks and bytes that a node has added in some time, and the bytes that all users of its volume have."""

    seconds: float
    blocks: int
    own_bytes: int
    volume_bytes: int


class Forecast(NamedTuple):
    """The time until the node stops, and the time for which its rate was measured."""

    seconds_left: int
    measured_seconds: float
    is_size_limit: bool

    def needs_alert(self, *, is_open: bool) -> bool:
        """Return whether to alert, or to keep an open alert. A few busy minutes say little about the next week."""
        if is_open:
            return self.seconds_left < WARNING_SECONDS + DAY
        horizon = WARNING_SECONDS if self.measured_seconds >= HOUR else 24 * self.measured_seconds
        return self.seconds_left < horizon


def add_period(periods: Sequence[Period], before: Sample, after: Sample) -> Sequence[Period]:
    """Return the periods with the growth between two samples. Each period has about a minute, and all have a day."""
    if after.first_height < before.first_height:  # backfill
        return periods
    own_bytes = after.used - before.used
    volume_bytes = 0 if before.room is None or after.room is None else before.room - after.room
    if after.first_height > before.first_height:  # pruning a long history must not hide the growth after it
        freed = max(0, -own_bytes)
        own_bytes, volume_bytes = own_bytes + freed, volume_bytes + freed
    period = Period(after.at - before.at, after.height - before.height, own_bytes, volume_bytes)
    if periods and periods[-1].seconds < MINUTE:
        return (*periods[:-1], _total([periods[-1], period]))
    return (*periods[1 - MAX_PERIODS :], period)


def forecast(
    periods: Sequence[Period], now: Sample, *, max_bytes: int = 0, retained_blocks: int | None = None, nodes: int = 1
) -> Forecast | None:
    """Return the forecast, or None during the first minute, or if the node has neither a known volume nor a limit.

    ``max_bytes`` is the limit of the database. ``retained_blocks`` is the most blocks that a node keeps if it deletes
    older ones. Up to ``nodes`` nodes of the world may share the volume, as they do on one machine.
    """
    if not periods or (day := _total(periods)).seconds < MINUTE:
        return None
    recent = max(day, _total(periods[-HOUR // MINUTE :]), key=lambda period: period.own_bytes / period.seconds)

    def rate_of(added_bytes: int, room: int) -> float:
        if retained_blocks is not None and added_bytes * retained_blocks < room * max(1, recent.blocks):
            return 0.0  # the node deletes as much as it adds before the room is used up
        return added_bytes / recent.seconds

    forecasts = []
    if now.room is not None:
        world_bytes = max(recent.own_bytes, min(recent.volume_bytes, nodes * recent.own_bytes))
        rate = rate_of(world_bytes, now.room)
        if day.seconds >= HOUR:
            rate = max(rate, rate_of(recent.own_bytes, now.room) + _sustained_rate(periods))
        forecasts.append(Forecast(_seconds_left(now.room, rate), day.seconds, is_size_limit=False))
    if max_bytes:
        room = max_bytes - now.used
        seconds = _seconds_left(room, rate_of(recent.own_bytes, room))
        forecasts.append(Forecast(seconds, day.seconds, is_size_limit=True))
    return min(forecasts, default=None)


def _sustained_rate(periods: Sequence[Period]) -> float:
    """Return the rate at which other programs keep filling the volume. A single download does not count."""
    bounds = [len(periods) * number // 4 for number in range(5)]
    quarters = [_total(periods[start:end]) for start, end in itertools.pairwise(bounds) if start < end]
    return min((quarter.volume_bytes - quarter.own_bytes) / quarter.seconds for quarter in quarters)


def _seconds_left(room: int, rate: float) -> int:
    """Return at least 1, because 0 means that the node has stopped."""
    if room <= 0:
        return 1
    return MAX_SECONDS if rate <= 0 else max(1, min(MAX_SECONDS, int(room / rate)))


def _total(periods: Sequence[Period]) -> Period:
    return Period(*map(sum, zip(*periods, strict=True)))
