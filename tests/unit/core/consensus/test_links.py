"""Consensus adapts to its links: absent proposers, long round trips and congestion."""

import pytest

from agentworld_core.consensus.events import BuildBlock, CancelTimer, Commit, LinksObserved, WorkPending
from agentworld_core.consensus.links import (
    LIMIT_LIFETIME_MS,
    MAX_ROUND_TRIP_MS,
    MIN_BLOCK_BYTES,
    SHORTEST_LIFETIME_MS,
    TARGET_MS,
    PreviewGate,
    TransferSizer,
    value_of_quorum,
)
from agentworld_core.messages import PRECOMMIT, PREVOTE
from tests.unit.core.consensus.bench import FOUR, Bench, R, only, proposal, vote
from tests.unit.core.consensus.test_engine import sent_votes
from tests.unit.core.membership.worlds import first_directory

FULL = 960 * 1024


def without(*absent: str, own: str = "a", leaseless: bool = True) -> Bench:
    """Return an engine with pending work. Without a lease, b, c, d and a propose in turn at height 1."""
    bench = Bench(own=own, leaseless=leaseless, work=False)
    bench.give(LinksObserved(absent=frozenset(absent)))
    bench.give(WorkPending(True))
    return bench


def delays(bench: Bench, kind: str) -> list[int]:
    return [delay for name, delay in bench.timers.items() if name.startswith(f"{kind}:")]


class TestAbsentProposer:
    def test_its_round_ends_without_a_timeout(self):
        bench = without("b", own="c")
        assert sent_votes(bench.fire("absent")) == [(PREVOTE, None), (PRECOMMIT, None)]
        bench.hear(vote("a", R(0, 0), PRECOMMIT, None), vote("d", R(0, 0), PRECOMMIT, None))
        assert delays(bench, "precommit") == [0]
        assert only(bench.fire("precommit"), BuildBlock) == [BuildBlock(1, R(0, 1))]

    def test_its_block_is_still_decided_if_only_this_validator_took_it_for_absent(self):
        bench, body = without("b"), proposal("b", R(0, 0))
        bench.fire("absent")
        bench.hear(vote("b", R(0, 0), PRECOMMIT, body), vote("c", R(0, 0), PRECOMMIT, body))
        assert delays(bench, "precommit") == [1000]
        bench.propose(body)
        assert only(bench.hear(vote("d", R(0, 0), PRECOMMIT, body)), Commit)

    def test_work_that_the_last_block_has_finished_starts_no_round(self):
        assert CancelTimer("absent:1:0.0") in without("b").give(WorkPending(False))

    def test_a_message_of_the_proposer_restores_its_turn(self):
        assert CancelTimer("absent:1:0.0") in without("b").hear(vote("b", R(0, 0), PREVOTE, "a" * 64))

    def test_a_present_proposer_and_the_leader_are_awaited(self):
        assert not delays(without("c"), "absent")
        assert not delays(without("b", leaseless=False), "absent")

    def test_every_proposer_is_awaited_after_one_rotation(self):
        bench = without("b", "c", "d")
        bench.timers.clear()
        bench.hear(vote("c", R(0, 4), PREVOTE, None), vote("d", R(0, 4), PREVOTE, None))
        assert bench.engine.proposer == "b"
        assert delays(bench, "propose")
        assert not delays(bench, "absent")


class TestRoundTrips:
    @pytest.mark.parametrize(
        ("round_trips", "propose_ms", "vote_ms"),
        [
            ({}, 3000, 1000),
            ({"b": 2000, "c": 2000, "d": 2000}, 5000, 3000),
            ({"b": 3000, "c": 10, "d": 10}, 6000, 1010),
            ({"b": 10, "c": 10, "d": 60_000}, 3010, 1010),
            ({"b": 60_000, "c": 10, "d": 10}, 3000 + MAX_ROUND_TRIP_MS, 1010),
        ],
        ids=["unknown or recovered", "all distant", "slow proposer", "one other lies", "the proposer lies"],
    )
    def test_timeouts_follow_the_proposer_and_a_quorum(self, round_trips, propose_ms, vote_ms):
        bench = Bench(work=False)
        bench.give(LinksObserved(round_trips_ms=dict.fromkeys("abcd", 4000)))
        bench.give(LinksObserved(round_trips_ms={"a": 0, **round_trips}))
        bench.give(WorkPending(True))
        bench.hear(*(vote(name, R(1, 0), PRECOMMIT, None) for name in "bcd"))
        assert (delays(bench, "propose"), delays(bench, "precommit")) == ([propose_ms], [vote_ms])

    def test_the_value_of_a_quorum_counts_weights(self):
        values = {"a": 0, "b": 10, "c": 20, "d": 30, "stranger": 1}
        assert value_of_quorum(FOUR, values) == 20
        assert value_of_quorum(first_directory({"a": 1, "b": 1, "c": 1, "d": 5}), values) == 30
        assert value_of_quorum(FOUR, {"a": 0, "b": 10}) == 10


def test_a_large_preview_is_sent_only_if_the_execution_outlasts_the_shortest_recent_round_trip():
    gate = PreviewGate()
    gate.note_round_trip(0, 1)
    gate.note_round_trip(SHORTEST_LIFETIME_MS - 1, 250)  # a busy CPU
    assert gate.pays_off(3000, execution_ms=100)
    gate.note_round_trip(SHORTEST_LIFETIME_MS, 250)
    assert not gate.pays_off(3000, execution_ms=100)
    assert gate.pays_off(3000, execution_ms=500)
    assert gate.pays_off(50, execution_ms=10)
    gate.note_round_trip(SHORTEST_LIFETIME_MS + 1, 1)
    assert gate.pays_off(3000, execution_ms=100)


class TestTransferSizer:
    @staticmethod
    def send(sizer: TransferSizer, size: int, *, took_ms: int, is_congested: bool) -> int:
        """Propose a block that finishes at time 0, and return the new limit."""
        sizer.note_proposed(-took_ms, size)
        if is_congested:
            sizer.note_congestion()
        sizer.note_finished(0)
        return sizer.limit(0)

    def test_blocks_shrink_to_what_congested_links_deliver_in_time(self):
        sizer = TransferSizer(max_bytes=FULL)
        assert self.send(sizer, FULL, took_ms=4 * TARGET_MS, is_congested=True) == FULL // 4
        assert self.send(sizer, FULL // 4, took_ms=TARGET_MS, is_congested=True) == FULL // 4
        assert self.send(sizer, FULL // 4, took_ms=100 * TARGET_MS, is_congested=True) == MIN_BLOCK_BYTES

    def test_a_slow_block_on_free_links_changes_nothing(self):
        sizer = TransferSizer(max_bytes=FULL)
        sizer.note_congestion()  # before the proposal
        assert self.send(sizer, FULL, took_ms=10 * TARGET_MS, is_congested=False) == FULL
        assert not sizer.is_limited(0)

    def test_the_limit_recovers_with_full_blocks_but_not_with_small_ones(self):
        sizer = TransferSizer(max_bytes=FULL)
        limit = self.send(sizer, FULL, took_ms=8 * TARGET_MS, is_congested=True)
        assert self.send(sizer, 1000, took_ms=10, is_congested=False) == limit
        limits = [self.send(sizer, sizer.limit(0), took_ms=100, is_congested=False) for _ in range(4)]
        assert limits == [FULL // 4, FULL // 2, FULL, FULL]

    def test_the_limit_of_an_idle_world_expires(self):
        sizer = TransferSizer(max_bytes=FULL)
        self.send(sizer, FULL, took_ms=8 * TARGET_MS, is_congested=True)
        assert sizer.is_limited(LIMIT_LIFETIME_MS - 1)
        assert sizer.limit(LIMIT_LIFETIME_MS) == FULL
