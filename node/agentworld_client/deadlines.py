"""Decide when a wait for a time on the world's clock ends. Nodes and in-process worlds share these functions."""

from __future__ import annotations

import math

from agentworld_client.errors import EndlessWait
from agentworld_core.errors import InvalidField, Unsupported
from agentworld_core.world.state import RUNNING_CLOCK
from agentworld_util.numpy_values import to_builtin

_FIRST_TIMESTAMP_MS = 10**12
"""The year 2001 as a timestamp. A world's clock needs more than 31 years to get there."""


def parse_clock_time(clock_ms: object) -> int:
    """Return a time on the world's clock as an integer. Raises InvalidField for anything else, such as a timestamp."""
    number = to_builtin(clock_ms)
    if isinstance(number, bool) or not isinstance(number, int | float) or not -math.inf < number < math.inf:
        raise InvalidField("must be a number of milliseconds on the world's clock", field="clock_ms", value=clock_ms)
    if number >= _FIRST_TIMESTAMP_MS:
        message, remedy = "is a timestamp, but the world's clock starts at 0", "compute it from clock_ms, not time_ms"
        raise InvalidField(message, field="clock_ms", value=clock_ms, remedy=remedy)
    return math.ceil(number)


def is_reached(clock_ms: int, *, now_ms: int | None, has_beats: bool) -> bool:
    """Return whether the clock of the latest block, ``now_ms``, has reached a time. Raise an error if it never will."""
    if now_ms is None:
        message = f"the world has no clock, because its protocol version is below {RUNNING_CLOCK}"
        raise Unsupported(message, remedy=f"set spec.governance.rules to {RUNNING_CLOCK} in the World")
    if now_ms < clock_ms and not has_beats:
        raise EndlessWait(
            f"the wait for clock_ms {clock_ms} cannot end, because the world has no beats",
            remedy="add a rule for beats, such as @every_beat, and keep the interval between beats above 0",
        )
    return now_ms >= clock_ms
