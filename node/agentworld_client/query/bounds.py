"""Parse the start or the end of a range of history: a height, or a time as people type it.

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

AMBIGUOUS = "ambiguous"
"""The reason of the error for a text that can mean several times."""
_EXAMPLES = "give a height, or a time such as '2027-01-31 14:30', '2027-01-31T14:30Z', yesterday or '2 hours ago'"
_MAX_HEIGHT = 2**63 - 1
# No world is older than 2026, or has this many blocks. These numbers were pasted from a clock.
_UNIX_SECONDS = range(1_767_225_600, 4_102_444_800)
_SECONDS_PER_UNIT = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86_400),
}
# Abbreviations with several meanings, such as CST, IST and BST, are left out.
_ZONE_HOURS = {"z": 0, "utc": 0, "gmt": 0, "cet": 1, "cest": 2, "eet": 2, "eest": 3, "jst": 9}
_ZONE_HOURS |= {"edt": -4, "est": -5, "mdt": -6, "mst": -7, "pdt": -7, "pst": -8}
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_DATE_FORMATS = ("%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d-%b-%Y")
_NAMED_MONTH_FORMATS = ("%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y")

_DURATION_PART = r"(\d+(?:\.\d+)?|an? ) ?([a-z]+) ?"
_CLOCK = re.compile(
    r"(?<![\d:.])(?P<hour>\d\d?)(?=:\d\d| ?[ap]m\b)"
    r"(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?"
    r" ?(?P<half>[ap]m\b)? ?(?P<offset>z\b|[+-]\d\d(?::?\d\d)?\b)?"
)
_OFFSET = re.compile(r"(?:utc|gmt)?([+-])(\d\d?)(?::?(\d\d))?")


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
        value = f"{abs(value).total_seconds():f} seconds ago"
    text = " ".join(str(value).strip().strip("\"'`").split())
    if is_end and text.upper() == "HEAD":
        return None
    try:
        if re.fullmatch(r"[0-9]+|[0-9]{1,3}([,_][0-9]{3})+", text):
            return _parse_number(int(re.sub("[,_]", "", text)), field=field, is_end=is_end)
        if (seconds := _parse_duration(text.lower())) is not None:
            if re.search(r"\d ?M\b", text):
                raise _Ambiguous("can mean minutes, months or millions", "write min, a number of days, or all digits")
            return Moment(max(0, now_ms - round(1000 * seconds)))
        return _parse_calendar_time(text, field=field, now_ms=now_ms, is_end=is_end)
    except _Ambiguous as error:
        raise InvalidField(error.args[0], field=field, value=value, remedy=error.args[1], reason=AMBIGUOUS) from None
    except (ValueError, OverflowError):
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


def _parse_duration(text: str) -> float | None:
    """Return how many seconds in the past a text such as ``1h30m`` or ``2 days ago`` is, or None for another text."""
    if text == "now":
        return 0
    text = text.removeprefix("-").removesuffix("ago")
    parts = re.findall(_DURATION_PART, text)
    if not parts or re.sub(_DURATION_PART, "", text) or any(unit not in _SECONDS_PER_UNIT for _, unit in parts):
        return None
    return sum((float(count) if count[0].isdigit() else 1) * _SECONDS_PER_UNIT[unit] for count, unit in parts)


def _parse_calendar_time(text: str, *, field: str, now_ms: int, is_end: bool) -> Moment:
    """Parse a date, a time of day and a zone, in any order. A missing date means today."""
    named_zones = {word: zone for word in text.split() if (zone := _find_zone(word)) is not None}
    rest = " ".join(word for word in text.split() if word not in named_zones).lower()
    zones = [*named_zones.values()]
    if clock := _CLOCK.search(rest):
        rest = f"{re.sub(r'(?<=[0-9])t$', '', rest[: clock.start()])} {rest[clock.end() :]}"
        if clock["offset"] and (zone := _find_zone(clock["offset"])) is not None:
            zones.append(zone)
    if len(set(zones)) > 1 or not (clock or rest):
        raise ValueError(text)
    zone = zones[0] if zones else None
    day = _parse_date(rest, today=datetime.datetime.fromtimestamp(now_ms / 1000, zone).date())
    if clock is None:
        edge = datetime.time(23, 59, 59, 999_000, fold=1) if is_end else datetime.time()
        time_ms = round(1000 * datetime.datetime.combine(day, edge, zone).timestamp())
    else:
        moment = datetime.datetime.combine(day, _parse_clock(clock), zone)
        if moment.timestamp() != moment.replace(fold=1).timestamp():
            cause = "is skipped or repeated by a change of daylight saving time"
            raise _Ambiguous(cause, "add the offset from UTC, such as +01:00")
        time_ms = round(1000 * moment.timestamp()) + (999 if is_end and not clock["fraction"] else 0)
    if zone is not None:
        return Moment(time_ms)
    local = datetime.datetime.fromtimestamp(time_ms // 1000, datetime.UTC).astimezone()
    meaning = f"{local.isoformat(' ')} in this machine's time zone, {local.tzname()}"
    return Moment(time_ms, f"{field} {text} is {meaning}; for another zone, add its name, such as UTC")


def _find_zone(word: str) -> datetime.tzinfo | None:
    """Return the zone that a word such as ``UTC``, ``+02:00`` or ``Europe/Berlin`` names, or None."""
    if word.lower() in _ZONE_HOURS:
        return datetime.timezone(datetime.timedelta(hours=_ZONE_HOURS[word.lower()]))
    if offset := _OFFSET.fullmatch(word.lower()):
        sign, hours, minutes = offset.groups()
        difference = datetime.timedelta(hours=int(hours), minutes=int(minutes or 0))
        return datetime.timezone(difference if sign == "+" else -difference)
    if re.fullmatch(r"[A-Za-z]+(/[A-Za-z_-]+)+", word):
        for name in (word, word.title()):
            with suppress(zoneinfo.ZoneInfoNotFoundError, OSError):
                return zoneinfo.ZoneInfo(name)
    elif not re.fullmatch(r"[A-Z]{1,3}[SDE]T", word):
        return None
    raise _Ambiguous(f"has the unknown or ambiguous time zone {word}", "give an offset from UTC, such as +01:00")


def _parse_clock(clock: re.Match[str]) -> datetime.time:
    hour = int(clock["hour"])
    if clock["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + (12 if clock["half"] == "pm" else 0)
    milliseconds = int((clock["fraction"] or "").ljust(3, "0")[:3])
    return datetime.time(hour, int(clock["minute"] or 0), int(clock["second"] or 0), 1000 * milliseconds)


def _parse_date(text: str, *, today: datetime.date) -> datetime.date:
    """Parse a date. A weekday, or a date without a year, means its latest occurrence."""
    words = [word for word in text.replace(",", " ").split() if word != "at"]
    if words in ([], ["today"]):
        return today
    if words == ["yesterday"]:
        return today - datetime.timedelta(days=1)
    weekday = next((number for number, name in enumerate(_WEEKDAYS) if words[0] in (name, name[:3])), None)
    if weekday is not None and len(words) == 1:
        return today - datetime.timedelta(days=(today.weekday() - weekday) % 7)
    text = re.sub(r"(?<=\d)(st|nd|rd|th)\b", "", " ".join(words if weekday is None else words[1:]))
    readings = _read_dates(text, (*_DATE_FORMATS, *_NAMED_MONTH_FORMATS))
    if len(readings) > 1:
        raise _Ambiguous("can mean two dates", f"write {' or '.join(map(str, sorted(readings)))}")
    for year in () if readings else (today.year - 1, today.year):
        readings |= {day for day in _read_dates(f"{text} {year}", _NAMED_MONTH_FORMATS) if day <= today}
    return max(readings)  # raises ValueError if there is none


def _read_dates(text: str, formats: tuple[str, ...]) -> set[datetime.date]:
    readings = set()
    for date_format in formats:
        with suppress(ValueError):
            readings.add(datetime.datetime.strptime(text, date_format).date())  # noqa: DTZ007 - only the date is used
    return readings
