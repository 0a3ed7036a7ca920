"""The forecast of the time until a volume is full."""

from collections.abc import Sequence
from typing import Self

import pytest

from agentworld_client.nodes.disk_time import DAY, HOUR, MAX_SECONDS, describe_time_left, shortest_time_left
from agentworld_node.storage.forecast import MAX_PERIODS, Forecast, Period, Sample, add_period, forecast

RATE = 1000


class Growth:
    """A node that commits a block a second, on a volume that lasts ten days at ``RATE``."""

    def __init__(self) -> None:
        self.periods: Sequence[Period] = ()
        self.now = Sample(at=0, height=10**6, first_height=10**5, used=10**9, room=10 * DAY * RATE)

    def run(self, minutes: int, rate: int = RATE, *, others: int = 0, pruned: int = 0) -> Self:
        for _ in range(minutes):
            at, height, first, used, room = before = self.now
            self.now = Sample(at + 60, height + 60, first + pruned, used + 60 * rate, room - 60 * (rate + others))
            self.periods = add_period(self.periods, before, self.now)
        return self

    def days(self, **options: int) -> float:
        return round(forecast(self.periods, self.now, **options).seconds_left / DAY, 1)


def test_the_forecast_is_unknown_without_samples_or_without_a_size():
    growth = Growth()
    assert forecast(growth.periods, growth.now) is None
    assert forecast(growth.run(5).periods, growth.now._replace(room=None)) is None


def test_the_nearer_of_the_volume_and_the_size_limit_counts():
    growth = Growth().run(2)
    assert [growth.days(max_bytes=10**9 + days * DAY * RATE) for days in (3, 30)] == [3, 10]


def test_a_new_load_shows_within_an_hour_and_is_remembered_for_a_day():
    growth = Growth().run(MAX_PERIODS, 0)
    assert [growth.days(), growth.run(60, 24 * RATE).days(), growth.run(600, 0).days()] == [365, 0.4, 9]
    assert len(growth.periods) == MAX_PERIODS


def test_backfill_does_not_count():
    assert Growth().run(2).run(1, 1440 * RATE, pruned=-1000).days() == 9


def test_pruning_ends_the_growth_if_the_retained_blocks_fit():
    growth = Growth().run(2)
    assert (growth.days(retained_blocks=3000), growth.days(retained_blocks=20 * DAY)) == (365, 10)


def test_pruning_a_long_history_does_not_hide_later_growth():
    assert Growth().run(1, -1440 * RATE, pruned=1000).run(1).days() == 22


def test_other_users_of_the_volume_count_unless_they_write_only_once():
    assert Growth().run(2, others=3 * RATE).days(nodes=4) == 2.5
    assert Growth().run(60, 0, others=RATE).days() == 10
    assert Growth().run(60, 0).run(1, 0, others=5000 * RATE).days() == 365


@pytest.mark.parametrize(
    ("left", "measured", "is_open", "alerts"),
    [
        (7 * DAY - 1, HOUR, False, True),
        (7 * DAY, HOUR, False, False),
        (7 * DAY, 60, True, True),
        (8 * DAY, HOUR, True, False),
        (DAY, 600, False, False),
        (HOUR, 600, False, True),
    ],
)
def test_the_alert_looks_a_week_ahead_after_an_hour(left, measured, is_open, alerts):
    assert Forecast(left, measured, is_size_limit=False).needs_alert(is_open=is_open) == alerts


@pytest.mark.parametrize(
    ("forecasts", "text"),
    [
        ([], "unknown"),
        ([MAX_SECONDS, None], "unknown"),
        ([9 * HOUR + 5, None], "9 hours"),
        ([MAX_SECONDS, 70 * DAY], "70 days"),
        ([MAX_SECONDS], "more than a year"),
    ],
)
def test_a_node_without_a_forecast_never_makes_a_world_look_healthy(forecasts, text):
    assert text in describe_time_left(shortest_time_left(forecasts))
