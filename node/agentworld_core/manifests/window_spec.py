"""Maintenance windows: the daily hours in which pod replacements or scheduled key rotations may start."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import Rule, matching

DAY_MS = 24 * 60 * 60 * 1000


def _time_of_day() -> Any:
    """Return a check for a time of day in the form ``HH:MM``."""
    return matching(
        "([01][0-9]|2[0-3]):[0-5][0-9]",
        "is not a time of day",
        "use HH:MM in UTC, such as 01:30",
        maxLength=5,
        pattern="^([01][0-9]|2[0-3]):[0-5][0-9]$",
    )


@dataclass(frozen=True, kw_only=True)
class WindowSpec:
    """A daily maintenance window in UTC. It spans midnight if ``end`` is earlier than ``start``."""

    RULES: ClassVar = (Rule("self.start != self.end", "start and end must differ, or the window would never open"),)

    start: Annotated[str, _time_of_day()]  #: Time of day at which the window opens, as HH:MM in UTC, such as 01:30.
    #: Time of day at which the window closes, as HH:MM in UTC, such as 05:00. If it is earlier than start, the window
    #: spans midnight.
    end: Annotated[str, _time_of_day()]

    def __post_init__(self) -> None:
        if self.start == self.end:
            raise InvalidField(
                "must differ from start", field="end", value=self.end, remedy="choose two different times"
            )

    @property
    def start_ms(self) -> int:
        """The opening time, in milliseconds after midnight UTC."""
        return _ms_after_midnight(self.start)

    @property
    def end_ms(self) -> int:
        """The closing time, in milliseconds after midnight UTC."""
        return _ms_after_midnight(self.end)

    @property
    def length_ms(self) -> int:
        """The time for which the window is open each day."""
        return (self.end_ms - self.start_ms) % DAY_MS

    def next_open_ms(self, now_ms: int) -> int:
        """Return the Unix time in milliseconds at which the window next opens, or ``now_ms`` if it is open now."""
        since_start_ms = (now_ms - self.start_ms) % DAY_MS
        if since_start_ms < self.length_ms:
            return now_ms
        return now_ms + DAY_MS - since_start_ms


def _ms_after_midnight(time_of_day: str) -> int:
    hours, minutes = time_of_day.split(":")
    return (int(hours) * 60 + int(minutes)) * 60_000
