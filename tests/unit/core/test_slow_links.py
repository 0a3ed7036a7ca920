"""A slow link is recognized from the samples of its connection, and a busy or hung process is not mistaken for one."""

import dataclasses
from collections.abc import Callable
from typing import Any

import pytest

from agentworld_core.slow_links import (
    MAX_SILENCE_MS,
    ROUND_TRIP_SAMPLES,
    TRANSFER_SAMPLES,
    Link,
    SlowLink,
    describe_download,
    judge_link,
)

pytestmark = pytest.mark.quick


Fields = Callable[[int], dict[str, Any]]


def sampled(fields: Fields, count: int = ROUND_TRIP_SAMPLES) -> list[Link]:
    """Return one sample a second, with the fields that ``fields`` returns for that second."""
    return [Link(connection=1, at_ms=1000 * second, **fields(second)) for second in range(count)]


def distant(_second: int) -> dict[str, Any]:
    return {"round_trip_ms": 1500}


def draining(second: int) -> dict[str, Any]:
    return {"sent_bytes": 2_000_000, "undelivered_bytes": 2_000_000 - 125_000 * second}


def paced(second: int) -> dict[str, Any]:
    """Return the figures of a full link of 1 Mbit/s, whose sender keeps only a window of data under way."""
    return {"sent_bytes": 125_000 * (second + 1), "undelivered_bytes": 60_000, "round_trip_ms": 230}


def downloading(second: int) -> dict[str, Any]:
    return {"received_bytes": 250_000 * second, "is_receiving": True}


@pytest.mark.parametrize(
    ("fields", "description"),
    [
        (distant, "a round trip takes about 1.5 s"),
        (lambda second: {"round_trip_ms": 5000 + 1000 * second}, "a round trip takes about 20 s"),
        (draining, "about 600 kB are waiting to be sent at 1 Mbit/s"),
        (paced, "about 60 kB are waiting to be sent at 1 Mbit/s"),
        (downloading, "data is arriving at about 2 Mbit/s"),
        (
            lambda second: draining(second) | {"round_trip_ms": 2950 + second},
            "a round trip takes about 3 s, and about 600 kB are waiting to be sent at 1 Mbit/s",
        ),
    ],
)
def test_a_lasting_symptom_is_reported_with_its_figures(fields, description):
    assert judge_link(sampled(fields)).describe() == description


HEALTHY: dict[str, Fields] = {
    "unmeasured": lambda _: {},
    "another continent": lambda _: {"round_trip_ms": 250},
    "one quick ping": lambda second: {"round_trip_ms": 40 if second == 3 else 2000},
    "a peer that hung": lambda second: {"round_trip_ms": 1000 * (second + 1), "silent_ms": 1000 * (second % 9)},
    "a fast link in constant use": lambda second: {"sent_bytes": 10**7 * (second + 1), "undelivered_bytes": 10**6},
    "data in flight on a long link": lambda second: paced(second) | {"round_trip_ms": 480},
    "a backlog with a pause": lambda second: paced(second) | ({"undelivered_bytes": 0} if second == 9 else {}),
    "a few waiting votes": lambda second: {"sent_bytes": 3000, "undelivered_bytes": 3000 - 100 * second},
    "a peer that reads nothing": lambda _: {"sent_bytes": 10**7, "undelivered_bytes": 10**6},
    "a peer that reads in one burst": lambda second: draining(min(second, 7)),
    "a peer that has gone silent": lambda second: draining(second) | {"silent_ms": MAX_SILENCE_MS},
    "many complete messages": lambda second: downloading(second) | {"is_receiving": second % 2 == 0},
    "a message that does not continue": lambda _: downloading(1),
}


@pytest.mark.parametrize("fields", HEALTHY.values(), ids=HEALTHY)
def test_the_link_is_not_blamed(fields):
    assert judge_link(sampled(fields)) is None


@pytest.mark.parametrize("fields", [distant, draining, downloading])
def test_a_node_that_is_too_busy_to_sample_on_time_blames_no_link(fields):
    *earlier, last = sampled(fields)
    assert judge_link([*earlier, dataclasses.replace(last, at_ms=last.at_ms + 100)]) is not None
    assert judge_link([*earlier, dataclasses.replace(last, at_ms=last.at_ms + 500)]) is None


@pytest.mark.parametrize(("fields", "needed"), [(distant, ROUND_TRIP_SAMPLES), (draining, TRANSFER_SAMPLES)])
def test_a_new_connection_is_not_judged_early(fields, needed):
    assert [count for count in range(needed + 1) if judge_link(sampled(fields, count))] == [needed]


def test_the_description_does_not_change_with_every_measurement():
    one = SlowLink(round_trip_ms=1480, backlog_bytes=960_000, send_rate=120_000)
    other = SlowLink(round_trip_ms=1610, backlog_bytes=1_200_000, send_rate=131_000)
    assert one.describe() == other.describe()


def test_a_download_is_described_by_its_rate_and_its_main_source():
    def in_turns(second: int) -> dict[str, Any]:
        return {"received_bytes": 125_000 * second, "is_receiving": second % 2 == 0}

    idle, fast, slow = sampled(distant), sampled(downloading), sampled(in_turns)
    assert describe_download({"a": idle, "b": sampled(downloading, 1)}, str.upper) == ""
    assert describe_download({"a": idle, "b": slow}, str.upper) == "receiving about 1 Mbit/s from B"
    assert describe_download({"a": slow, "b": fast}, str.upper) == "receiving about 3 Mbit/s from B and other peers"
