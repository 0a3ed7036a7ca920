"""Tests for the state machine that acquires, renews and releases the leader lease."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Any

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.ordering.lease import (
    MAX_DURATION_FACTOR,
    LeaseKeeper,
    LeaseRecord,
    LeaseTimings,
    LeaseWrite,
)
from tests.effort import few_of

TIMINGS = LeaseTimings(duration_ms=50, renew_deadline_ms=30, retry_period_ms=10)


@dataclass
class Store:
    """An in-memory lease store: one record with compare-and-swap writes."""

    record: LeaseRecord | None = None
    writes: int = 0

    def write(self, wish: LeaseWrite) -> LeaseRecord | None:
        if wish.expected_version != (self.record.version if self.record is not None else None):
            return None
        self.writes += 1
        self.record = LeaseRecord(
            holder=wish.holder, term=wish.term, duration_ms=wish.duration_ms, version=f"v{self.writes}"
        )
        return self.record


def poll(keeper: LeaseKeeper, store: Store, now: int, *, wanted: bool = True, floor: int = 0) -> str | int:
    """Read the lease, let the keeper decide, and write its decision, as a lease backend does in each iteration.

    Returns "acquire", "renew" or "release" for an attempted write, and otherwise the time until which the keeper waits.
    """
    before = store.record
    keeper.observe(now, before)
    decision = keeper.decide(now, wanted=wanted, term_floor=floor)
    if isinstance(decision, LeaseWrite):
        stored = store.write(decision)
        if stored is not None:
            keeper.note_written(now, stored)
        if decision.holder is None:
            return "release"
        return "renew" if before is not None and decision.term == before.term else "acquire"
    return decision


def test_second_candidate_acquires_after_expiry_with_a_higher_term():
    store, a, b = Store(), LeaseKeeper("a", TIMINGS), LeaseKeeper("b", TIMINGS)
    assert poll(a, store, 100) == "acquire"
    assert a.view(100) == (1, "a")
    assert poll(b, store, 105) == 155
    assert poll(a, store, 120) == "renew"
    assert a.view(120) == (1, "a")
    assert poll(b, store, 130) == 180
    assert a.is_held(149)
    assert not a.is_held(150)
    assert a.view(150) == (1, None)
    assert poll(b, store, 179) == 180
    assert b.view(179) == (1, "a")
    assert b.view(180) == (1, None)
    assert poll(b, store, 180) == "acquire"
    assert b.view(180) == (2, "b")
    assert a.decide(181, wanted=False) == LeaseWrite(holder=None, term=1, duration_ms=50, expected_version="v2")
    assert store.write(LeaseWrite(holder=None, term=1, duration_ms=50, expected_version="v2")) is None
    a.observe(181, store.record)
    assert a.view(181) == (2, "b")


def test_holder_and_other_candidates_compute_their_own_expiry():
    store, a, b = Store(), LeaseKeeper("a", TIMINGS), LeaseKeeper("b", TIMINGS)
    assert a.expires_in(99) is None
    poll(a, store, 100)
    poll(b, store, 105)
    assert (a.expires_in(110), b.expires_in(110)) == (20, 45)
    assert (a.expires_in(130), b.expires_in(155)) == (None, None)


def test_holder_renews_at_most_once_per_retry_period():
    store, a = Store(), LeaseKeeper("a", TIMINGS)
    poll(a, store, 100)
    assert poll(a, store, 109) == 110
    assert poll(a, store, 110) == "renew"
    assert poll(a, store, 190) == "renew", "nobody has taken the expired lease"
    assert (store.record.term, a.is_held(190)) == (1, True)


def test_a_restarted_holder_keeps_its_lease_and_term():
    store = Store()
    poll(LeaseKeeper("a", TIMINGS), store, 100)
    again = LeaseKeeper("a", TIMINGS)
    again.observe(110, store.record)
    assert again.view(110) == (1, None)
    assert poll(again, store, 110) == "renew"
    assert again.view(110) == (1, "a")


def test_released_lease_is_acquired_immediately_with_a_higher_term():
    store, a, b = Store(), LeaseKeeper("a", TIMINGS), LeaseKeeper("b", TIMINGS)
    poll(a, store, 100)
    poll(b, store, 101)
    assert poll(a, store, 102, wanted=False) == "release"
    assert not a.is_held(102)
    assert poll(b, store, 103) == "acquire"
    assert b.view(103) == (2, "b")


def test_holder_waits_one_duration_after_releasing_the_lease():
    store, a = Store(), LeaseKeeper("a", TIMINGS)
    poll(a, store, 100)
    assert poll(a, store, 110, wanted=False) == "release"
    assert poll(a, store, 111) == 160
    assert poll(a, store, 160) == "acquire"
    assert a.view(160) == (2, "a")


def test_holder_stops_as_soon_as_it_decides_to_release():
    store, a = Store(), LeaseKeeper("a", TIMINGS)
    poll(a, store, 100)
    decision = a.decide(101, wanted=False)
    assert isinstance(decision, LeaseWrite)
    assert not a.is_held(101)


def test_candidate_that_does_not_want_the_lease_does_not_acquire_it():
    store, a = Store(), LeaseKeeper("a", TIMINGS)
    assert isinstance(poll(a, store, 100, wanted=False), int)
    assert store.record is None


def test_term_stays_above_the_chain_term_when_the_record_is_lost():
    store, a = Store(), LeaseKeeper("a", TIMINGS)
    assert poll(a, store, 100, floor=7) == "acquire"
    assert a.view(100) == (8, "a")
    store.record = None
    assert poll(a, store, 110) == "acquire"
    assert a.view(110) == (9, "a")


def test_holder_below_the_term_floor_reacquires_in_a_higher_term():
    store, a = Store(), LeaseKeeper("a", TIMINGS)
    poll(a, store, 100)
    assert poll(a, store, 111, floor=5) == "acquire"
    assert a.view(111) == (6, "a")


def test_holder_of_a_record_with_a_lower_term_is_ignored():
    keeper = LeaseKeeper("a", TIMINGS)
    keeper.observe(10, LeaseRecord(holder="b", term=5, duration_ms=50, version="1"))
    keeper.observe(20, LeaseRecord(holder="c", term=2, duration_ms=50, version="2"))
    assert keeper.view(20) == (5, None)


def test_write_with_a_lost_response_is_confirmed_by_a_renewal():
    store, a = Store(), LeaseKeeper("a", TIMINGS)
    a.observe(100, None)
    decision = a.decide(100, wanted=True)
    assert isinstance(decision, LeaseWrite)
    store.write(decision)
    assert not a.is_held(105)
    assert poll(a, store, 105) == "renew"
    assert a.is_held(105)


def test_lease_expires_when_unchanged_for_its_duration_on_the_local_clock():
    record = LeaseRecord(holder="a", term=3, duration_ms=150, version="1")
    b = LeaseKeeper("b", TIMINGS)
    b.observe(1_000_000, record)
    b.observe(1_000_149, record)
    assert b.decide(1_000_149, wanted=True) == 1_000_150
    b.observe(1_000_149, replace(record, version="2"))
    assert b.decide(1_000_250, wanted=True) == 1_000_299
    assert isinstance(b.decide(1_000_299, wanted=True), LeaseWrite)


@pytest.mark.parametrize(
    ("timings", "field"),
    [
        ({"duration_ms": 30}, "duration_ms"),
        ({"retry_period_ms": 25}, "renew_deadline_ms"),
        ({"retry_period_ms": 0}, "retry_period_ms"),
    ],
)
def test_timings_that_allow_two_holders_are_rejected(timings, field):
    with pytest.raises(InvalidField) as caught:
        LeaseTimings(**{"duration_ms": 50, "renew_deadline_ms": 30, "retry_period_ms": 10, **timings})
    assert caught.value.field == field


@pytest.mark.parametrize("seed", few_of(range(60), 5, 20))
def test_random_delays_never_cause_two_holders_or_a_reused_term(seed):
    """The candidates have offset clocks, stall at random, and lose or delay writes."""
    rng = random.Random(seed)
    store = Store()
    keepers = {name: LeaseKeeper(name, TIMINGS) for name in ("a", "b", "c")}
    offsets = {name: rng.randrange(10_000) for name in keepers}
    owners: dict[int, str] = {}
    now = 0
    for _ in range(400):
        now += rng.choice((1, 3, 5, 20, 60) if rng.random() < 0.2 else (1, 2, 3))
        name = rng.choice(list(keepers))
        keeper, mine = keepers[name], now + offsets[name]
        keeper.observe(mine, store.record)
        decision = keeper.decide(mine, wanted=rng.random() < 0.95)
        if isinstance(decision, LeaseWrite) and rng.random() < 0.8:
            late = rng.choice((0, 0, 2, 15))
            stored = store.write(decision)
            now += late
            if stored is not None and rng.random() < 0.9:
                keeper.note_written(mine, stored)
        if store.record is not None and store.record.holder is not None:
            assert owners.setdefault(store.record.term, store.record.holder) == store.record.holder
        holders = [item for item, keeper in keepers.items() if keeper.is_held(now + offsets[item])]
        assert len(holders) <= 1, holders
    assert len(owners) > 2


def edit_record(store: Store, **changes: Any) -> None:
    """Simulate a manual edit of the lease record."""
    assert store.record is not None
    store.writes += 1
    store.record = replace(store.record, version=f"v{store.writes}", **changes)


def test_excessive_duration_in_the_record_is_capped():
    store, a = Store(), LeaseKeeper("a", TIMINGS)
    poll(a, store, 100)
    edit_record(store, holder="somebody", duration_ms=86_400_000)
    assert poll(a, store, 110) == 110 + MAX_DURATION_FACTOR * 50
    assert not a.is_held(110)
    assert a.expires_in(110) == MAX_DURATION_FACTOR * 50
    assert poll(a, store, 110 + MAX_DURATION_FACTOR * 50) == "acquire"
    assert a.view(310) == (2, "a")


def test_holder_reacquires_in_a_higher_term_if_its_term_was_lowered():
    store, a, b = Store(), LeaseKeeper("a", TIMINGS), LeaseKeeper("b", TIMINGS)
    poll(a, store, 100, floor=6)
    poll(b, store, 101)
    assert a.view(101) == (7, "a")
    edit_record(store, term=1)
    poll(b, store, 102)
    assert b.view(102) == (7, None), "a lower term is nobody's"
    assert poll(a, store, 103) == "acquire"
    assert a.view(103) == (8, "a")


def test_manually_assigned_holder_starts_a_new_term():
    store, a, b = Store(), LeaseKeeper("a", TIMINGS), LeaseKeeper("b", TIMINGS)
    poll(a, store, 100)
    poll(b, store, 101)
    edit_record(store, holder="b")
    assert poll(b, store, 102) == "acquire", "in term 1 another one has proposed"
    assert b.view(102) == (2, "b")
    poll(a, store, 103)
    assert (a.view(103), a.is_held(103)) == ((2, "b"), False)


def test_manually_cleared_lease_is_acquired_in_a_higher_term():
    store, a, b = Store(), LeaseKeeper("a", TIMINGS), LeaseKeeper("b", TIMINGS)
    poll(a, store, 100)
    edit_record(store, holder=None)
    assert poll(b, store, 101) == "acquire"
    poll(a, store, 102)
    assert (a.view(102), a.is_held(102)) == ((2, "b"), False)
