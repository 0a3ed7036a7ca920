"""Tests for the redelivery of dead letters: the schedule, fair selection, and automatic tuning of the policy."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.alerts.delivery import Counters, retry_delay_ms
from agentworld_core.alerts.redelivery import (
    COOLDOWN_MS,
    Advice,
    RedeliveryPolicy,
    RedeliveryRecord,
    advise,
    choose_letters,
    latest_record,
    next_run_ms,
)
from agentworld_core.manifests.delivery_spec import DeliverySpec, RedeliverySpec

pytestmark = pytest.mark.quick


SPEC = RedeliverySpec(interval_ms=1000)
POLICY = RedeliveryPolicy(max_per_run=64, max_streak=3)


@pytest.mark.parametrize(
    ("quota", "streak", "flag", "taken", "flag_after"),
    [
        (6, 2, False, "RRCRRC", False),
        (6, 2, True, "CRRCRR", False),
        (3, 3, False, "RRR", True),
        (3, 8, False, "RRR", True),
        (8, 3, False, "RRRCRRCC", False),
        (8, 1, False, "RCRCRCRR", False),
        (1, 8, False, "R", True),
        (1, 8, True, "C", False),
    ],
)
def test_selection_alternates_between_dead_letter_reasons_after_the_streak_limit(
    quota, streak, flag, taken, flag_after
):
    policy, found = RedeliveryPolicy(max_per_run=quota, max_streak=streak), (["R"] * 5, ["C"] * 3)
    letters, prefer = choose_letters(policy, *(items[: quota + 1] for items in found), prefer_capacity_evicted=flag)
    assert ("".join(letters), prefer) == (taken, flag_after)


def test_empty_run_keeps_the_preferred_reason():
    assert choose_letters(POLICY, [], [], prefer_capacity_evicted=True) == ([], True)


@pytest.mark.slow
@given(st.integers(1, 20), st.integers(1, 5), st.integers(0, 30), st.integers(0, 30))
def test_every_dead_letter_is_selected_in_the_minimum_number_of_runs(count, streak, retry_limit, capacity):
    left, prefer, runs = [("R", n) for n in range(retry_limit)] + [("C", n) for n in range(capacity)], False, 0
    while left:
        policy = RedeliveryPolicy(max_per_run=count, max_streak=streak)
        by_reason = ([item for item in left if item[0] == reason][: count + 1] for reason in "RC")
        taken, prefer = choose_letters(policy, *by_reason, prefer_capacity_evicted=prefer)
        assert len(taken) == min(count, len(left))
        left = [item for item in left if item not in taken]
        runs += 1
    assert runs == -(-(retry_limit + capacity) // count)


def test_next_run_is_due_one_interval_after_the_last():
    assert next_run_ms(RedeliveryRecord(last_ms=10_000), SPEC, dead=1) == 11_000


def test_no_run_is_due_without_dead_letters_or_while_suspended():
    assert next_run_ms(RedeliveryRecord(), SPEC, dead=0) is None
    assert next_run_ms(RedeliveryRecord(), RedeliverySpec(suspend=True), dead=5) is None


def test_latest_record_wins_unless_it_is_dated_in_the_future():
    old, new = RedeliveryRecord(last_ms=10), RedeliveryRecord(last_ms=20, prefer_capacity_evicted=True)
    assert latest_record(old, new, now_ms=20) == latest_record(new, old, now_ms=20) == new
    assert latest_record(old, new, now_ms=15) == old
    assert latest_record(new, new, now_ms=15) == RedeliveryRecord()


def test_retry_delay_doubles_with_full_jitter_up_to_the_maximum():
    spec = DeliverySpec(backoff_ms=100, max_backoff_ms=300)
    assert [retry_delay_ms(n, spec, jitter=1.0) for n in (1, 2, 3, 99)] == [100, 200, 300, 300]
    assert retry_delay_ms(1, spec, jitter=0.0) == 0


def test_large_backlog_raises_the_run_size_gradually_up_to_the_limit():
    advice = Advice(active=POLICY, stable=POLICY)
    grown = advise(advice, Counters(retry_limit_exceeded=1000), limit=256, now_ms=10**6)
    assert grown.active.max_per_run == 80
    assert "1000" in grown.decision
    assert advise(grown, Counters(retry_limit_exceeded=1000), limit=256, now_ms=10**6 + COOLDOWN_MS - 1) == grown
    for n in range(1, 30):
        grown = advise(grown, Counters(retry_limit_exceeded=1000), limit=256, now_ms=10**6 + n * COOLDOWN_MS)
    assert grown.active.max_per_run == 256


def test_failed_deliveries_restore_the_last_stable_policy():
    grown = Advice(active=RedeliveryPolicy(max_per_run=80, max_streak=3), stable=POLICY)
    back = advise(grown, Counters(retry_limit_exceeded=1000, delivered=5, failed=5), limit=256, now_ms=10**6)
    assert back.active == POLICY
    assert "5 of 10" in back.decision


def test_policy_becomes_stable_after_successful_deliveries():
    small = RedeliveryPolicy(max_per_run=10, max_streak=3)
    advice = advise(Advice(active=small, stable=POLICY), Counters(delivered=4), limit=256, now_ms=10**6)
    assert advice.stable == small
    assert advice.active.max_per_run == 9
