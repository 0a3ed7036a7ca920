"""Parse the start or the end of a range of history: a height, a time in ISO 8601, or a relative time.

A text that can mean two times is refused. If a time has no zone, it is in the zone of this machine, and the result
carries a note that says so, which the caller must show.
"""

from __future__ import annotations

import datetime
import re
import zoneinfo
from contextlib import suppress

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_util.clock import format_iso
from agentworld_util.durations import parse_typed_duration

AMBIGUOUS = "ambiguous"
"""The reason of the error for a text that can mean several times."""
_EXAMPLES = "give a height, or a time such as '2027-01-31 14:30', '2027-01-31T14:30Z', yesterday or '2 hours ago'"
_MAX_HEIGHT = 2**63 - 1
# No world is older than 2026, or has this many blocks. These numbers were pasted from a clock.
_UNIX_SECONDS = range(1_767_225_600, 4_102_444_800)
# ``fromisoformat`` alone would misread 14.30 as 14:00:00.30, and 2027-01-31+01:00 as one o'clock.
_CALENDAR_TIME = re.compile(
    r"(?P<day>\d{4}-\d\d-\d\d|today|yesterday)?"
    r"(?:(?(day)[ T])(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?P<fraction>[.,]\d+)?)?))?"
    r"(?:(?(hour) ?| )(?P<zone>[+-][\d:]+|[a-z][\w/+-]*))?",
    re.IGNORECASE,
)
_DAYS_AGO = {"today": 0, "yesterday": 1}


@dataclass(frozen=True)
class Moment:
    """A Unix time in milliseconds. ``note`` tells the user about an assumption, and is otherwise empty."""

    time_ms: int
    note: str = ""


Bound = int | Moment
"""A height or a time. A range includes both of its bounds."""


def parse_bound(value: object, *, field: str, now_ms: int, is_end: bool = False) -> Bound | None:
    """Parse a height, a text, a date or a datetime. Return None for None, and for HEAD as the end of a range.

    As an end, a day stands for its last millisecond, and so does a time in whole seconds. Raises InvalidField.
    """
    if value is None:
        return None
    if isinstance(value, datetime.timedelta):  # its text, such as 2:00:00, would be read as a time of day
        return Moment(max(0, now_ms - round(1000 * abs(value).total_seconds())))
    text = " ".join(str(value).strip().strip("\"'`").split())
    if is_end and text.upper() == "HEAD":
        return None
    try:
        if re.fullmatch(r"[0-9]+|[0-9]{1,3}([,_][0-9]{3})+", text):
            return _parse_number(int(re.sub("[,_]", "", text)), field=field, is_end=is_end)
        ago_ms = 0 if text.lower() == "now" else parse_typed_duration(re.sub(r"(?i)^-|ago$", "", text))
        if ago_ms is not None:
            return Moment(max(0, now_ms - ago_ms))
        return _parse_calendar_time(text, field=field, now_ms=now_ms, is_end=is_end)
    except _Ambiguous as error:
        raise InvalidField(error.args[0], field=field, value=value, remedy=error.args[1], reason=AMBIGUOUS) from None
    except ValueError, OverflowError:
        raise InvalidField("is neither a height nor a time", field=field, value=value, remedy=_EXAMPLES) from None


class _Ambiguous(Exception):
    """A text does not identify one time. The arguments are the cause and the remedy."""


def _parse_number(number: int, *, field: str, is_end: bool) -> Bound:
    if number in _UNIX_SECONDS:
        time_ms = 1000 * number + (999 if is_end else 0)
    elif number // 1000 in _UNIX_SECONDS:
        time_ms = number
    elif number <= _MAX_HEIGHT:
        return number
    else:
        raise ValueError(number)
    return Moment(time_ms, f"{field} {number} is taken as the Unix time {format_iso(time_ms)}")


def _parse_calendar_time(text: str, *, field: str, now_ms: int, is_end: bool) -> Moment:
    """Parse a date, a time of day or both, which a zone may follow. A missing date means today."""
    parts = _CALENDAR_TIME.fullmatch(text)
    if not (parts and text):
        if re.match(r"\d\d?[-/.]\d\d?[-/.]\d", text):
            raise _Ambiguous("has a date that does not start with the year", "write it as YYYY-MM-DD")
        raise ValueError(text)
    zone = _parse_zone(parts["zone"]) if parts["zone"] else None
    day = (parts["day"] or "today").lower()
    if day in _DAYS_AGO:
        day = str(datetime.datetime.fromtimestamp(now_ms / 1000, zone).date() - datetime.timedelta(_DAYS_AGO[day]))
    if parts["hour"] is None:
        edge = datetime.time(23, 59, 59, 999_000, fold=1) if is_end else datetime.time()
        time_ms = round(1000 * datetime.datetime.combine(datetime.date.fromisoformat(day), edge, zone).timestamp())
    else:
        moment = datetime.datetime.fromisoformat(f"{day}T{parts['hour']:0>2}{parts['rest']}").replace(tzinfo=zone)
        if moment.timestamp() != moment.replace(fold=1).timestamp():
            cause = "is skipped or repeated by a change of daylight saving time"
            raise _Ambiguous(cause, "add the offset from UTC, such as +01:00")
        time_ms = 1000 * round(moment.replace(microsecond=0).timestamp())
        time_ms += 999 if is_end and not parts["fraction"] else moment.microsecond // 1000
    if zone is not None:
        return Moment(time_ms)
    local = datetime.datetime.fromtimestamp(time_ms // 1000, datetime.UTC).astimezone()
    meaning = f"{local.isoformat(' ')} in this machine's time zone, {local.tzname()}"
    return Moment(time_ms, f"{field} {text} is {meaning}; for another zone, add its name, such as UTC")


def _parse_zone(word: str) -> datetime.tzinfo | None:
    """Parse a zone such as ``UTC``, ``+02:00`` or ``Europe/Berlin``."""
    if word.upper() in ("Z", "UTC", "GMT"):
        return datetime.UTC
    if word[0] in "+-":
        return datetime.time.fromisoformat(f"00:00{word}").tzinfo
    if "/" in word:  # people use an abbreviation such as CET or EST with and without daylight saving time
        with suppress(zoneinfo.ZoneInfoNotFoundError, OSError):
            return zoneinfo.ZoneInfo(word)
    remedy = "use the 24-hour clock, and a zone such as UTC, +01:00 or Europe/Berlin"
    raise _Ambiguous(f"has the unknown or ambiguous time zone {word}", remedy)
