"""Heights and times, as people type them."""

import datetime
import time

import pytest

from agentworld_client.query.bounds import Moment, parse_bound
from agentworld_core.errors import InvalidField
from agentworld_util.clock import format_iso

pytestmark = pytest.mark.quick


NOW_MS = int(datetime.datetime(2027, 3, 29, 12, tzinfo=datetime.UTC).timestamp() * 1000)
"""A Monday. In Berlin, the day before it had 23 hours."""


@pytest.fixture(autouse=True)
def in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def parse(value, *, is_end=False):
    return parse_bound(value, field="--from", now_ms=NOW_MS, is_end=is_end)


@pytest.mark.parametrize(
    ("text", "height"), [("0", 0), (" 12\n", 12), ("100,000", 100_000), (7, 7), ("9" * 13, 10**13 - 1)]
)
def test_a_number_is_a_height(text, height):
    assert parse(text) == height


@pytest.mark.parametrize(
    "text",
    [
        "2027-01-31T13:30Z",
        "2027-01-31T13:30:00.000Z",
        "2027-01-31 13:30:00 UTC",
        "'2027-01-31 14:30+01:00'",
        "2027-01-31 08:30 -0500",
        "2027-01-31 19:00 +05:30",
        "2027-01-31 14:30:00+01",
        "2027-01-31 14:30 Europe/Berlin",
        "2027-01-31t13:30:00.0009999z",
        datetime.datetime(2027, 1, 31, 13, 30, tzinfo=datetime.UTC),
    ],
)
def test_a_time_with_a_zone_needs_no_note(text):
    moment = parse(text)
    assert (format_iso(moment.time_ms), moment.note) == ("2027-01-31T13:30:00.000Z", "")


@pytest.mark.parametrize(
    ("text", "start", "end"),
    [
        ("yesterday", "2027-03-27T23:00:00.000Z", "2027-03-28T21:59:59.999Z"),
        ("Today", "2027-03-28T22:00:00.000Z", "2027-03-29T21:59:59.999Z"),
        ("15:00", "2027-03-29T13:00:00.000Z", "2027-03-29T13:00:00.999Z"),
        ("yesterday 9:05", "2027-03-28T07:05:00.000Z", "2027-03-28T07:05:00.999Z"),
        ("2026-12-24", "2026-12-23T23:00:00.000Z", "2026-12-24T22:59:59.999Z"),
        ("2027-01-31T14:30:00.5", "2027-01-31T13:30:00.500Z", "2027-01-31T13:30:00.500Z"),
        (datetime.date(2027, 1, 31), "2027-01-30T23:00:00.000Z", "2027-01-31T22:59:59.999Z"),
    ],
)
def test_a_time_without_a_zone_is_local_and_says_so(text, start, end):
    first, last = parse(text), parse(text, is_end=True)
    assert (format_iso(first.time_ms), format_iso(last.time_ms)) == (start, end)
    assert "this machine's time zone, CE" in first.note


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("now", 0), ("2h", 7200), ("-90m", 5400), ("1h30m", 5400), ("an hour ago", 3600), ("2 days ago", 172_800)],
)
def test_a_duration_counts_back_from_now(text, seconds):
    assert parse(text) == Moment(NOW_MS - 1000 * seconds)


def test_a_pasted_unix_time_is_not_taken_for_a_height():
    assert parse(str(NOW_MS)).time_ms == parse(NOW_MS // 1000).time_ms == NOW_MS
    assert "Unix time" in parse(NOW_MS).note


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("01/02/2027", "YYYY-MM-DD"),
        ("2:30 PM", "24-hour clock"),
        ("2027-03-28 02:30", "daylight saving"),
        ("2026-10-25 02:30 Europe/Berlin", "daylight saving"),
        ("2027-01-31 14:30 IST", "ambiguous time zone IST"),
        ("2027-01-31 14:30 Europe/Atlantis", "time zone Europe/Atlantis"),
        *(
            (text, "neither a height nor a time")
            for text in ("", "-5", "1.5", "UTC", "HEAD", "25:00", "14.30", "2 months", "1M", "2 M ago")
        ),
        *(
            (text, "neither")
            for text in ("2027-02-30", "2027-01-31+01:00", "14:30Z CET", "14:30 15:30", "9" * 30, "9" * 400 + "h")
        ),
    ],
)
def test_an_unclear_text_is_refused(text, message):
    with pytest.raises(InvalidField, match=message):
        parse(text)


def test_a_timedelta_is_a_time_in_the_past_and_not_a_time_of_day():
    assert parse(datetime.timedelta(hours=2)) == parse(-datetime.timedelta(hours=2)) == parse("2 hours ago")


def test_a_day_can_have_a_zone():
    assert format_iso(parse("2027-01-31 -05:00").time_ms) == "2027-01-31T05:00:00.000Z"
    assert format_iso(parse("yesterday UTC", is_end=True).time_ms) == "2027-03-28T23:59:59.999Z"
