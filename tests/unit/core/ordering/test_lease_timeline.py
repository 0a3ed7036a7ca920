"""A step-by-step example of a 50 ms lease with two candidates.

Other candidates wait 50 ms from when they saw the last write. The holder stops 45 ms after it sent that write, unless
it renews the lease. A write that is based on an outdated record fails.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from agentworld_core.ordering.lease import LeaseKeeper, LeaseTimings, LeaseWrite
from tests.unit.core.ordering.test_lease import Store, poll

TIMINGS = LeaseTimings(duration_ms=50, renew_deadline_ms=45, retry_period_ms=10)


class Timeline:
    """Candidates ``a`` and ``b`` with a shared store. Each step method performs a row of ``STEPS``."""

    def __init__(self) -> None:
        self.store = Store()
        self.a, self.b = LeaseKeeper("a", TIMINGS), LeaseKeeper("b", TIMINGS)

    def record(self) -> tuple[str | None, int]:
        """Return the holder and the term of the stored record."""
        return (None, 0) if self.store.record is None else (self.store.record.holder, self.store.record.term)

    def a_acquires_at_100(self) -> object:
        decision = poll(self.a, self.store, 100)
        assert self.a.is_held(144)
        assert not self.a.is_held(145), "the holder stops before others may begin"
        return decision

    def b_tries_at_120(self) -> object:
        # ``b`` saw the record as soon as it was written, so it waits until 150.
        self.b.observe(100, self.store.record)
        decision = poll(self.b, self.store, 120)
        assert self.b.view(120) == (1, "a"), "it knows who holds it"
        return decision

    def a_renews_at_140(self) -> object:
        decision = poll(self.a, self.store, 140)
        self.b.observe(140, self.store.record)
        assert self.a.is_held(184)
        return decision

    def nobody_holds_it_at_190(self) -> object:
        return self.a.is_held(190), self.b.view(189), self.b.view(190)

    def b_acquires_at_190(self) -> object:
        return poll(self.b, self.store, 190)

    def a_renews_stale_record_at_190(self) -> object:
        decision = self.a.decide(190, wanted=True)
        assert isinstance(decision, LeaseWrite)
        return self.store.write(decision)

    def a_releases_stale_record_at_195(self) -> object:
        decision = self.a.decide(195, wanted=False)
        assert isinstance(decision, LeaseWrite)
        return self.store.write(decision)


STEPS: tuple[tuple[Callable[[Timeline], object], object, tuple[str | None, int]], ...] = (
    (Timeline.a_acquires_at_100, "acquire", ("a", 1)),
    (Timeline.b_tries_at_120, 150, ("a", 1)),
    (Timeline.a_renews_at_140, "renew", ("a", 1)),
    (Timeline.nobody_holds_it_at_190, (False, (1, "a"), (1, None)), ("a", 1)),
    (Timeline.b_acquires_at_190, "acquire", ("b", 2)),
    (Timeline.a_renews_stale_record_at_190, None, ("b", 2)),
    (Timeline.a_releases_stale_record_at_195, None, ("b", 2)),
)


@pytest.mark.parametrize(
    "row",
    [
        pytest.param(0, id="a acquires"),
        pytest.param(1, id="b is refused"),
        pytest.param(2, id="a renews"),
        pytest.param(3, id="it is over"),
        pytest.param(4, id="b acquires"),
        pytest.param(5, id="a renews too late"),
        pytest.param(6, id="a releases what is gone"),
    ],
)
def test_lease_passes_to_another_candidate_only_after_it_expires(row: int) -> None:
    timeline = Timeline()
    for step, result, record in STEPS[: row + 1]:
        assert (step(timeline), timeline.record()) == (result, record)


def test_expired_holder_renews_in_the_same_term_if_the_lease_is_not_taken() -> None:
    timeline = Timeline()
    for step, *_ in STEPS[:4]:
        step(timeline)
    assert poll(timeline.a, timeline.store, 190) == "renew"
    assert (timeline.record(), timeline.a.is_held(190)) == (("a", 1), True)
    assert isinstance(poll(timeline.b, timeline.store, 190), int)


def test_candidate_counts_the_duration_from_its_first_observation() -> None:
    timeline = Timeline()
    timeline.a_acquires_at_100()
    assert poll(timeline.b, timeline.store, 120) == 170
    assert isinstance(poll(timeline.b, timeline.store, 169), int)
    assert poll(timeline.b, timeline.store, 170) == "acquire"


def test_renewal_extends_the_lease_beyond_its_first_expiry() -> None:
    timings = LeaseTimings(duration_ms=20, renew_deadline_ms=15, retry_period_ms=5)
    store, a, b = Store(), LeaseKeeper("a", timings), LeaseKeeper("b", timings)
    poll(a, store, 100)
    b.observe(100, store.record)
    assert poll(a, store, 105) == "renew"
    b.observe(105, store.record)
    assert a.is_held(119), "the first write gave it until 115"
    assert isinstance(poll(b, store, 121), int), "and others until 120"
    assert poll(a, store, 121, wanted=False) == "release"
    assert poll(b, store, 122) == "acquire"
