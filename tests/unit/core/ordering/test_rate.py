"""Tests for the token-bucket rate limiter: allowed rates, reported wait times, and the bound on tracked sources."""

import copy
import dataclasses
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.world_spec import MAX_RATE
from agentworld_core.ordering.rate import MAX_SOURCES, RateLimit, RateLimiter
from agentworld_core.planning.node_config import NodeConfig

RATES = st.builds(RateLimit, per_second=st.integers(1, 3000), burst=st.integers(1, 50))
# Each step holds the elapsed milliseconds, the source, and the number of actions that it sends.
STEPS = st.lists(st.tuples(st.integers(0, 3000), st.sampled_from("abcde"), st.integers(1, 60)), max_size=60)
ROOM = st.integers(1, 6)


@given(RATES, STEPS, ROOM)
def test_limiter_matches_a_reference_token_bucket_with_exact_fractions(limit, steps, room):
    limiter, now = RateLimiter(limit, max_sources=room), -5_000
    levels = dict.fromkeys("abcde", Fraction(limit.burst))
    for passed, source, most in steps:
        now += passed
        refilled = Fraction(passed * limit.per_second, 1000)
        levels = {name: min(Fraction(limit.burst), level + refilled) for name, level in levels.items()}
        partial = [name for name, level in levels.items() if level < limit.burst]
        # A source with a full bucket is not tracked, so it gets nothing while the table is full of other sources.
        may = 0 if source not in partial and len(partial) >= room else min(most, int(levels[source]))
        assert limiter.take(source, now_ms=now, max_count=most) == may
        assert len(limiter) <= room
        levels[source] -= may


@given(RATES, STEPS, st.integers(1, 60), ROOM)
def test_reported_wait_is_exact_to_the_millisecond(limit, steps, count, room):
    limiter, now = RateLimiter(limit, max_sources=room), 0
    for passed, source, most in steps:
        now += passed
        limiter.take(source, now_ms=now, max_count=most)
    for source in "abcdef":
        wait = limiter.wait_ms(source, now_ms=now, count=count)
        wanted = min(count, limit.burst)
        if wait:
            assert copy.deepcopy(limiter).take(source, now_ms=now + wait - 1, max_count=count) < wanted
        if source in limiter._full_at or not wait:
            assert copy.deepcopy(limiter).take(source, now_ms=now + wait, max_count=count) == wanted


@given(RATES, st.integers(1, 50), st.integers(0, 10_000), st.integers(0, 60))
def test_a_steady_rate_at_the_limit_is_never_refused(limit, count, start, spent):
    limiter, count, now = RateLimiter(limit), min(count, limit.burst), start
    limiter.take("a", now_ms=now, max_count=spent)
    now += limiter.wait_ms("a", now_ms=now, count=count)
    for _ in range(50):
        assert limiter.take("a", now_ms=now, max_count=count) == count
        now += -(-count * 1000 // limit.per_second)


@given(RATES, st.lists(st.tuples(st.integers(-(10**9), 3000), st.integers(1, 60)), max_size=40))
def test_clock_that_stops_or_moves_backward_neither_adds_nor_removes_tokens(limit, steps):
    limiter, now, forward, sent = RateLimiter(limit), 0, 0, 0
    limiter.take("a", now_ms=now, max_count=0)
    for passed, most in steps:
        now += passed
        forward += max(0, passed)
        sent += limiter.take("a", now_ms=now, max_count=most)
        assert 1000 * sent <= 1000 * limit.burst + limit.per_second * forward
    wait = limiter.wait_ms("a", now_ms=now)
    assert wait * limit.per_second < 1000 + limit.per_second, "whatever the clock did, one place comes in its time"
    assert limiter.take("a", now_ms=now + wait) == 1


def test_only_full_buckets_are_evicted_and_new_sources_wait_for_an_eviction():
    limiter = RateLimiter(RateLimit(per_second=1, burst=4), max_sources=2)
    assert limiter.take("a", now_ms=0, max_count=9) == 4
    assert limiter.take("b", now_ms=0) == 1
    assert (limiter.take("c", now_ms=999), limiter.wait_ms("c", now_ms=999)) == (0, 1)
    assert limiter.take("b", now_ms=999, max_count=9) == 3, "who is known goes on"
    assert limiter.wait_ms("c", now_ms=999) <= 3001
    assert (limiter.take("c", now_ms=3999), limiter.take("c", now_ms=4000, max_count=9)) == (0, 4)
    assert limiter.take("b", now_ms=4000) == 1
    assert len(limiter) == 2
    assert limiter.take("a", now_ms=4000) == 0, "a, who was forgotten, is a newcomer"


def test_full_table_admits_new_sources_without_growing():
    limiter = RateLimiter(RateLimit(per_second=1, burst=1))
    for number in range(MAX_SOURCES):
        assert limiter.take(f"s{number}", now_ms=number) == 1
    for number in range(1000):
        assert limiter.take(f"t{number}", now_ms=MAX_SOURCES + number) == 1
    assert len(limiter) == len(limiter._queue) == MAX_SOURCES


def test_node_config_parses_the_rate_limit_and_rejects_invalid_values():
    facts = {"world_id": "aurora", "node_id": "g0", "roles": ["gateway"]}
    facts |= {"data_folder": "/d", "genesis_file": "/g", "identity_file": "/i"}
    plain = NodeConfig.from_dict(facts)
    assert plain.rate_limit is None
    said = NodeConfig.from_dict(facts | {"rate_limit_per_second": 5})
    assert said.rate_limit == RateLimit(per_second=5, burst=5)
    assert dataclasses.replace(said, rate_limit_burst=9).rate_limit == RateLimit(per_second=5, burst=9)
    assert NodeConfig.from_dict(said.to_dict()) == said
    for field in ("rate_limit_per_second", "rate_limit_burst"):
        for wrong in (-1, MAX_RATE + 1):
            with pytest.raises(InvalidField, match=f"^{field}: .*0 .* 1000000"):
                NodeConfig.from_dict(facts | {field: wrong})
    with pytest.raises(InvalidField, match=r"^rate_limit_per_second: .*rate_limit_burst"):
        NodeConfig.from_dict(facts | {"rate_limit_burst": 5})
