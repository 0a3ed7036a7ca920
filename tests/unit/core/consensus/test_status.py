"""Tests for the status messages that explain the progress of consensus, using snapshots of a real engine."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from agentworld_core.consensus import status as words
from agentworld_core.consensus.events import BlockBuilt, HeightStarted, LeaseObserved
from agentworld_core.consensus.schedule import SEQUENCER_ATTEMPTS
from agentworld_core.consensus.status import (
    STALLED_MS,
    ConsensusSnapshot,
    LeaseObservation,
    ProgressVerdict,
    verdict,
    world_verdict,
)
from agentworld_core.messages import PRECOMMIT, PREVOTE
from tests.unit.core.consensus.bench import Bench, R, make_block, proposal, vote
from tests.unit.core.membership.worlds import first_directory

ALL = ("a", "b", "c", "d")
HELD = LeaseObservation(holder="b", term=1, expires_in_ms=9000)
FIRST = R(1, 0)


def verdict_of(bench: Bench, **changes: Any) -> ProgressVerdict:
    """Return the verdict of a node that is connected to all validators; ``changes`` override snapshot fields."""
    given: dict[str, Any] = {"connected": ALL, "lease": HELD, **changes}
    return verdict(ConsensusSnapshot(view=bench.engine.view(), **given))


def state_and_message(bench: Bench, **changes: Any) -> tuple[str, str]:
    found = verdict_of(bench, **changes)
    return found.state, found.message


def test_local_problems_take_precedence_over_the_consensus_state() -> None:
    bench = Bench()
    assert state_and_message(bench, failure="the log is damaged") == (
        words.NODE_FAILED,
        "this node cannot go on until it is started again: the log is damaged",
    )
    full = words.WriteProblem(state=words.STORAGE_FULL, cause="the disk is full", remedy="free space")
    assert state_and_message(bench, write_problem=full) == (
        words.STORAGE_FULL,
        "this node writes no blocks: the disk is full; free space",
    )
    assert state_and_message(bench, behind="12 blocks behind") == (
        words.CATCHING_UP,
        "this node is not at the head (12 blocks behind); ask another one",
    )
    assert verdict(ConsensusSnapshot(view=None)).state == words.STARTING
    assert verdict_of(bench, write_problem=full).stalled, "a full disk is no matter of time"


def test_clock_skew_is_reported_instead_of_missing_votes() -> None:
    state, message = state_and_message(Bench(), ahead="c", waited_ms=10 * STALLED_MS)
    assert state == words.CLOCKS_DIFFER
    assert message.startswith("the block of c is ahead of this node's clock")


def test_node_without_work_is_idle_and_never_stalled() -> None:
    found = verdict_of(Bench(work=False), waited_ms=10 * STALLED_MS)
    assert found == ProgressVerdict(state=words.IDLE, message="idle: no actions wait")


def test_too_few_connected_validators_are_reported_as_no_quorum() -> None:
    assert state_and_message(Bench(), connected=("a", "b")) == (
        words.NO_QUORUM,
        "2 of 4 validators are in touch and 3 are needed: no c, d",
    )


def test_missing_quorum_is_reported_by_weight_if_weights_differ() -> None:
    bench = Bench(directory=first_directory({"a": 1, "b": 1, "c": 1, "d": 10}))
    assert state_and_message(bench, connected=("a", "b", "c")) == (
        words.NO_QUORUM,
        "weight 3 of 13 is in touch and 9 is needed: no d",
    )


def test_validator_that_has_voted_is_considered_reachable() -> None:
    bench = Bench()
    body = proposal("b", FIRST)
    bench.propose(body)
    bench.hear(vote("b", FIRST, PREVOTE, body), vote("c", FIRST, PREVOTE, body))
    assert verdict_of(bench, connected=("a",)).state != words.NO_QUORUM


def test_free_lease_and_unreachable_lease_store_are_reported() -> None:
    bench = Bench(holder=None)
    free = LeaseObservation(holder=None, term=0)
    assert state_and_message(bench, lease=free) == (words.NO_WRITER, "no validator holds the writer lease")
    silent = dataclasses.replace(free, answers=False)
    assert state_and_message(bench, lease=silent) == (
        words.LEASE_UNREACHABLE,
        "the store of the writer lease does not answer this node",
    )


def test_unreachable_or_unresponsive_sequencer_is_reported() -> None:
    bench = Bench()
    assert state_and_message(bench, connected=("a", "c", "d")) == (
        words.WRITER_AWAY,
        "b has the turn to propose and is not in touch with this node",
    )
    assert state_and_message(bench) == (words.NO_PROPOSAL, "waits for the proposal of b")
    bench.fire("propose")
    assert state_and_message(bench) == (words.NO_PROPOSAL, "waits for the proposal of b"), (
        "the step is no reason of its own"
    )
    bench.hear(*(vote(name, FIRST, PREVOTE, None) for name in "cd"))
    bench.hear(*(vote(name, FIRST, PRECOMMIT, None) for name in "cd"))
    bench.fire("precommit")
    assert state_and_message(bench) == (words.NO_PROPOSAL, "waits for the proposal of b"), "neither is the attempt"


def test_round_robin_is_reported_after_the_attempts_of_the_sequencer() -> None:
    bench = Bench()
    for attempt in range(SEQUENCER_ATTEMPTS + 2):
        bench.hear(*(vote(name, R(1, attempt), phase, None) for phase in (PREVOTE, PRECOMMIT) for name in "bcd"))
        bench.fire("precommit")
    held = LeaseObservation(holder="b", term=1, expires_in_ms=9000)
    free = dataclasses.replace(held, holder=None, expires_in_ms=None)
    for lease, state, cause in (
        (held, words.NO_PROPOSAL, "nothing came of the writer's attempts"),
        (free, words.NO_WRITER, "no validator holds the writer lease"),
        (
            dataclasses.replace(free, answers=False),
            words.LEASE_UNREACHABLE,
            "the store of the writer lease does not answer this node",
        ),
    ):
        assert state_and_message(bench, lease=lease) == (state, f"{cause}; the validators propose in turn")


def test_lease_held_by_a_non_member_is_reported() -> None:
    stranger = LeaseObservation(holder="somebody", term=7, expires_in_ms=9000)
    assert state_and_message(Bench(holder="somebody"), lease=stranger) == (
        words.UNKNOWN_WRITER,
        "the writer lease names somebody, which is no validator; one takes it once it has expired",
    )


def test_node_that_cannot_read_the_lease_waits_for_the_sequencer() -> None:
    bench = Bench(own=None, holder=None)
    assert state_and_message(bench, lease=None) == (words.NO_PROPOSAL, "waits for the proposal of the writer")


def test_leaseless_node_waits_for_the_current_proposer() -> None:
    bench = Bench(leaseless=True, holder=None)
    turn = bench.engine.view()
    assert turn is not None
    assert state_and_message(bench, lease=None, leaseless=True) == (
        words.NO_PROPOSAL,
        f"waits for the proposal of {turn.proposer}",
    )


def test_proposer_reports_building_and_then_its_own_timeout() -> None:
    bench = Bench(holder="a", auto=False)
    assert state_and_message(bench, lease=dataclasses.replace(HELD, holder="a")) == (
        words.BUILDING,
        "this node builds the next block",
    )
    bench.fire("propose")
    assert state_and_message(bench, lease=dataclasses.replace(HELD, holder="a")) == (
        words.NO_PROPOSAL,
        "this node had no block in time; the next attempt follows",
    )


def test_waiting_for_the_block_interval_is_reported() -> None:
    bench = Bench(block_interval_ms=5000)
    bench.now_ms = 1
    bench.start_height(2)
    assert state_and_message(bench) == (words.PACING, "the next block waits for the block interval to pass")


def test_executing_and_rejecting_a_block_are_reported() -> None:
    bench = Bench(auto=False)
    body = proposal("b", FIRST)
    bench.propose(body)
    assert state_and_message(bench) == (words.JUDGING, "this node executes the block of b")
    wrong = Bench(valid=lambda _: False)
    wrong.propose(body)
    assert state_and_message(wrong) == (words.BLOCK_REFUSED, "this node found the block of b wrong and votes for none")


def test_validators_with_missing_votes_are_listed() -> None:
    bench = Bench()
    body = proposal("b", FIRST)
    bench.propose(body)
    assert state_and_message(bench) == (
        words.PREVOTES,
        "waits for 2 more of 3 votes of the first phase (prevotes): b, c, d missing",
    )
    bench.hear(vote("b", FIRST, PREVOTE, body), vote("c", FIRST, PREVOTE, body))
    assert state_and_message(bench) == (
        words.PRECOMMITS,
        "waits for 2 more of 3 votes of the second phase (precommits): b, c, d missing",
    )
    bench.hear(vote("b", FIRST, PRECOMMIT, body))
    assert state_and_message(bench) == (
        words.PRECOMMITS,
        "waits for 1 more of 3 votes of the second phase (precommits): c, d missing",
    )
    bench.hear(vote("c", FIRST, PRECOMMIT, body))
    assert state_and_message(bench) == (words.COMMITTING, "height 1 is decided and is being written")


def test_missing_votes_are_reported_by_weight_if_weights_differ() -> None:
    bench = Bench(directory=first_directory({"a": 2, "b": 2, "c": 2, "d": 3}))
    bench.propose(proposal("b", FIRST))
    assert state_and_message(bench) == (
        words.PREVOTES,
        "waits for weight 5 more of 7 votes of the first phase (prevotes): b, c, d missing",
    )


def test_split_votes_are_reported() -> None:
    bench = Bench()
    body = proposal("b", FIRST)
    bench.propose(body)
    bench.hear(vote("b", FIRST, PREVOTE, None), vote("c", FIRST, PREVOTE, None))
    assert state_and_message(bench) == (
        words.SPLIT_VOTES,
        "the validators have voted for different blocks (prevotes); the next attempt follows",
    )
    other = Bench()
    other.propose(body)
    other.hear(*(vote(name, FIRST, PREVOTE, body) for name in "bc"))
    other.hear(*(vote(name, FIRST, PRECOMMIT, None) for name in "bc"))
    assert state_and_message(other) == (
        words.SPLIT_VOTES,
        "the validators have voted for different blocks (precommits); the next attempt follows",
    )


def test_fetching_a_decided_block_is_reported() -> None:
    bench = Bench()
    body = proposal("b", FIRST)
    bench.hear(*(vote(name, FIRST, PRECOMMIT, body) for name in "bcd"))
    assert state_and_message(bench) == (words.FETCHING_BLOCK, "height 1 is decided; this node fetches its block")


def test_observer_reports_the_votes_of_the_validators() -> None:
    bench = Bench(own=None)
    body = proposal("b", FIRST)
    bench.propose(body)
    bench.hear(vote("b", FIRST, PREVOTE, body), vote("c", FIRST, PREVOTE, body))
    view = bench.engine.view()
    assert view is not None
    assert (view.own_id, view.step, view.active) == (None, "", True)
    assert state_and_message(bench) == (
        words.PREVOTES,
        "waits for 1 more of 3 votes of the first phase (prevotes): a, d missing",
    )


def test_view_shows_the_round_lock_proposer_and_ballots() -> None:
    bench = Bench()
    body = proposal("b", FIRST)
    bench.propose(body)
    bench.hear(vote("b", FIRST, PREVOTE, body), vote("c", FIRST, PREVOTE, body))
    bench.give(LeaseObserved(4, "c"))
    view = bench.engine.view()
    assert view is not None
    assert view.round == R(4, 0)
    assert view.locked is not None
    assert view.locked == view.valid
    assert (view.locked.round, view.locked.block_hash) == (FIRST, body.proposal.block_hash)
    assert view.proposer == view.may_propose == "c"
    assert view.proposal is None
    assert view.missing(PREVOTE) == list(ALL)
    assert [ballot.heard for ballot in view.ballots] == [True, True, True, False]


def test_view_allows_no_proposer_after_the_lease_is_released() -> None:
    bench = Bench()
    bench.give(LeaseObserved(1, None))
    view = bench.engine.view()
    assert view is not None
    assert (view.proposer, view.may_propose) == ("b", None)


def test_long_wait_with_pending_work_is_a_stall() -> None:
    assert not verdict_of(Bench(), waited_ms=STALLED_MS - 1).stalled
    assert verdict_of(Bench(), waited_ms=STALLED_MS).stalled


def test_view_does_not_change_when_the_engine_advances() -> None:
    bench = Bench(holder="a", auto=False)
    before = bench.engine.view()
    bench.give(BlockBuilt(1, FIRST, make_block("a", FIRST)))
    bench.give(HeightStarted(2, bench.directory, R(1, 0)))
    assert before is not None
    assert before.height == 1


class TestWorldVerdict:
    IDLE = ProgressVerdict(state=words.IDLE, message="idle: no actions wait")
    BUSY = ProgressVerdict(state=words.PREVOTES, message="waits")
    STUCK = ProgressVerdict(state=words.NO_WRITER, message="no validator holds the writer lease", stalled=True)
    CUT_OFF = ProgressVerdict(state=words.NO_QUORUM, message="1 of 4", stalled=True)

    def test_no_reports_give_no_verdict(self) -> None:
        assert world_verdict([]) is None

    @pytest.mark.parametrize("turned", [False, True])
    def test_one_isolated_node_does_not_determine_the_verdict(self, turned: bool) -> None:
        reports = [(5, "a", self.IDLE), (5, "b", self.IDLE), (5, "c", self.CUT_OFF)]
        assert world_verdict(reversed(reports) if turned else reports) == self.IDLE

    def test_only_nodes_at_the_greatest_height_are_considered(self) -> None:
        reports = [(6, "a", self.BUSY), (5, "b", self.STUCK), (5, "c", self.STUCK)]
        assert world_verdict(reports) == ProgressVerdict(state=words.MOVING, message="blocks are being decided")

    def test_most_frequent_stall_reason_is_reported(self) -> None:
        other = dataclasses.replace(self.CUT_OFF, message="2 of 4")
        reports = [(5, "d", self.STUCK), (5, "c", other), (5, "b", self.CUT_OFF), (5, "a", self.IDLE)]
        assert world_verdict(reports) == self.CUT_OFF

    def test_world_is_not_stalled_if_only_half_of_the_nodes_are(self) -> None:
        assert world_verdict([(5, "a", self.STUCK), (5, "b", self.IDLE)]) == self.IDLE

    @pytest.mark.slow
    def test_world_is_catching_up_only_if_all_nodes_are(self) -> None:
        behind = verdict(ConsensusSnapshot(view=None, behind="it has no block"))
        assert (behind.state, "it has no block" in behind.message) == (words.CATCHING_UP, True)
        assert world_verdict([(0, "a", behind), (0, "b", behind)]) == behind
        assert world_verdict([(0, "a", behind), (0, "b", self.IDLE)]) == self.IDLE
