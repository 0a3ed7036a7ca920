"""Tests for the status messages that explain the progress of consensus, using snapshots of a real engine."""

import dataclasses
from typing import Any

import pytest

from agentworld_core.consensus import status as words
from agentworld_core.consensus.events import BlockBuilt, HeightStarted, LeaseObserved
from agentworld_core.consensus.schedule import LEADER_ATTEMPTS
from agentworld_core.consensus.status import (
    STALLED_MS,
    ConsensusSnapshot,
    LeaseObservation,
    ProgressVerdict,
    link_problem,
    verdict,
    world_verdict,
)
from agentworld_core.messages import PRECOMMIT, PREVOTE
from agentworld_core.slow_links import SlowLink
from tests.unit.core.consensus.bench import Bench, R, make_block, proposal, vote
from tests.unit.core.membership.worlds import first_directory

pytestmark = pytest.mark.quick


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


def test_local_problems_take_precedence_over_the_consensus_state(text_snapshot):
    bench = Bench()
    assert state_and_message(bench, failure="the log is damaged") == (words.NODE_FAILED, text_snapshot)
    full = words.WriteProblem(state=words.STORAGE_FULL, cause="the disk is full", remedy="free space")
    assert state_and_message(bench, write_problem=full) == (words.STORAGE_FULL, text_snapshot)
    assert state_and_message(bench, behind="12 blocks behind") == (words.CATCHING_UP, text_snapshot)
    assert verdict(ConsensusSnapshot(view=None)).state == words.STARTING
    assert verdict_of(bench, write_problem=full).stalled, "a full disk is no matter of time"


def test_clock_skew_is_reported_instead_of_missing_votes(text_snapshot):
    state, message = state_and_message(Bench(), ahead="c", waited_ms=10 * STALLED_MS)
    assert state == words.CLOCKS_DIFFER
    assert message == text_snapshot


def test_a_dispute_is_reported_instead_of_split_votes():
    dispute = "the validators disagree about the beat"
    assert state_and_message(Bench(), dispute=dispute) == (words.RESULTS_DIFFER, dispute)


def test_node_without_work_is_idle_and_never_stalled(text_snapshot):
    found = verdict_of(Bench(work=False), waited_ms=10 * STALLED_MS)
    assert found == ProgressVerdict(state=words.IDLE, message=found.message)
    assert found.message == text_snapshot


def test_too_few_connected_validators_are_reported_as_no_quorum(text_snapshot):
    assert state_and_message(Bench(), connected=("a", "b")) == (words.NO_QUORUM, text_snapshot)


def test_missing_quorum_is_reported_by_weight_if_weights_differ(text_snapshot):
    bench = Bench(directory=first_directory({"a": 1, "b": 1, "c": 1, "d": 10}))
    assert state_and_message(bench, connected=("a", "b", "c")) == (words.NO_QUORUM, text_snapshot)


def test_validator_that_has_voted_is_considered_reachable():
    bench = Bench()
    bench.lock()
    assert verdict_of(bench, connected=("a",)).state != words.NO_QUORUM


def test_free_lease_and_unreachable_lease_store_are_reported(text_snapshot):
    bench = Bench(holder=None)
    free = LeaseObservation(holder=None, term=0)
    assert state_and_message(bench, lease=free) == (words.NO_LEADER, text_snapshot)
    silent = dataclasses.replace(free, answers=False)
    assert state_and_message(bench, lease=silent) == (words.LEASE_UNREACHABLE, text_snapshot)


def test_unreachable_or_unresponsive_leader_is_reported(text_snapshot):
    bench = Bench()
    assert state_and_message(bench, connected=("a", "c", "d")) == (words.LEADER_AWAY, text_snapshot)
    waiting = state_and_message(bench)
    assert waiting == (words.NO_PROPOSAL, text_snapshot)
    bench.fire("propose")
    assert state_and_message(bench) == waiting, "the step is no reason of its own"
    bench.hear(*(vote(name, FIRST, PREVOTE, None) for name in "cd"))
    bench.hear(*(vote(name, FIRST, PRECOMMIT, None) for name in "cd"))
    bench.fire("precommit")
    assert state_and_message(bench) == waiting, "neither is the attempt"


def test_round_robin_is_reported_after_the_attempts_of_the_leader(text_snapshot):
    bench = Bench()
    for attempt in range(LEADER_ATTEMPTS + 2):
        bench.hear(*(vote(name, R(1, attempt), phase, None) for phase in (PREVOTE, PRECOMMIT) for name in "bcd"))
        bench.fire("precommit")
    held = LeaseObservation(holder="b", term=1, expires_in_ms=9000)
    free = dataclasses.replace(held, holder=None, expires_in_ms=None)
    for lease, state in (
        (held, words.NO_PROPOSAL),
        (free, words.NO_LEADER),
        (dataclasses.replace(free, answers=False), words.LEASE_UNREACHABLE),
    ):
        assert state_and_message(bench, lease=lease) == (state, text_snapshot)


def test_lease_held_by_a_non_member_is_reported(text_snapshot):
    stranger = LeaseObservation(holder="somebody", term=7, expires_in_ms=9000)
    assert state_and_message(Bench(holder="somebody"), lease=stranger) == (words.UNKNOWN_LEADER, text_snapshot)


def test_node_that_cannot_read_the_lease_waits_for_the_leader(text_snapshot):
    bench = Bench(own=None, holder=None)
    assert state_and_message(bench, lease=None) == (words.NO_PROPOSAL, text_snapshot)


def test_leaseless_node_waits_for_the_current_proposer(text_snapshot):
    bench = Bench(leaseless=True, holder=None)
    turn = bench.engine.view()
    assert turn is not None
    state, message = state_and_message(bench, lease=None, leaseless=True)
    assert (state, message.split()[-1]) == (words.NO_PROPOSAL, turn.proposer)
    assert message == text_snapshot


def test_proposer_reports_building_and_then_its_own_timeout(text_snapshot):
    bench = Bench(holder="a", auto=False)
    assert state_and_message(bench, lease=dataclasses.replace(HELD, holder="a")) == (words.BUILDING, text_snapshot)
    bench.fire("propose")
    assert state_and_message(bench, lease=dataclasses.replace(HELD, holder="a")) == (words.NO_PROPOSAL, text_snapshot)


def test_waiting_for_the_block_interval_is_reported(text_snapshot):
    bench = Bench(block_interval_ms=5000)
    bench.now_ms = 1
    bench.start_height(2)
    assert state_and_message(bench) == (words.PACING, text_snapshot)


def test_executing_and_rejecting_a_block_are_reported(text_snapshot):
    bench = Bench(auto=False)
    body = proposal("b", FIRST)
    bench.propose(body)
    assert state_and_message(bench) == (words.JUDGING, text_snapshot)
    wrong = Bench(valid=lambda _: False)
    wrong.propose(body)
    assert state_and_message(wrong) == (words.BLOCK_REFUSED, text_snapshot)


def test_validators_with_missing_votes_are_listed(text_snapshot):
    bench = Bench()
    body = proposal("b", FIRST)
    bench.propose(body)
    assert state_and_message(bench) == (words.PREVOTES, text_snapshot)
    bench.hear(vote("b", FIRST, PREVOTE, body), vote("c", FIRST, PREVOTE, body))
    assert state_and_message(bench) == (words.PRECOMMITS, text_snapshot)
    bench.hear(vote("b", FIRST, PRECOMMIT, body))
    assert state_and_message(bench) == (words.PRECOMMITS, text_snapshot)
    bench.hear(vote("c", FIRST, PRECOMMIT, body))
    assert state_and_message(bench) == (words.COMMITTING, text_snapshot)


def test_missing_votes_are_reported_by_weight_if_weights_differ(text_snapshot):
    bench = Bench(directory=first_directory({"a": 2, "b": 2, "c": 2, "d": 3}))
    bench.propose(proposal("b", FIRST))
    assert state_and_message(bench) == (words.PREVOTES, text_snapshot)


def test_split_votes_are_reported(text_snapshot):
    bench = Bench()
    body = proposal("b", FIRST)
    bench.propose(body)
    rival = proposal("b", FIRST, mark="rival")
    bench.hear(vote("b", FIRST, PREVOTE, rival), vote("c", FIRST, PREVOTE, None))
    assert state_and_message(bench) == (words.SPLIT_VOTES, text_snapshot)
    other = Bench()
    other.lock()
    other.hear(vote("b", FIRST, PRECOMMIT, rival), vote("c", FIRST, PRECOMMIT, None))
    assert state_and_message(other) == (words.SPLIT_VOTES, text_snapshot)


def test_votes_for_no_block_are_not_reported_as_split_votes(text_snapshot):
    bench = Bench()
    body = proposal("b", FIRST)
    bench.propose(body)
    bench.hear(vote("c", FIRST, PREVOTE, None), vote("d", FIRST, PREVOTE, None))
    assert state_and_message(bench) == (words.PREVOTES, text_snapshot)
    other = Bench()
    other.lock()
    other.hear(*(vote(name, FIRST, PRECOMMIT, None) for name in "bc"))
    assert state_and_message(other) == (words.PRECOMMITS, text_snapshot)


def test_fetching_a_decided_block_is_reported(text_snapshot):
    bench = Bench()
    body = proposal("b", FIRST)
    bench.hear(*(vote(name, FIRST, PRECOMMIT, body) for name in "bcd"))
    assert state_and_message(bench) == (words.FETCHING_BLOCK, text_snapshot)


def test_observer_reports_the_votes_of_the_validators(text_snapshot):
    bench = Bench(own=None)
    bench.lock()
    view = bench.engine.view()
    assert (view.own_id, view.step, view.active) == (None, "", True)
    assert state_and_message(bench) == (words.PREVOTES, text_snapshot)


def test_view_shows_the_round_lock_proposer_and_ballots():
    bench = Bench()
    body = bench.lock()
    bench.give(LeaseObserved(4, "c"))
    view = bench.engine.view()
    assert view.round == R(4, 0)
    assert view.locked is not None
    assert view.locked == view.valid
    assert (view.locked.round, view.locked.block_hash) == (FIRST, body.proposal.block_hash)
    assert view.proposer == view.may_propose == "c"
    assert view.proposal is None
    assert view.missing(PREVOTE) == list(ALL)
    assert [ballot.heard for ballot in view.ballots] == [True, True, True, False]


def test_view_allows_no_proposer_after_the_lease_is_released():
    bench = Bench()
    bench.give(LeaseObserved(1, None))
    view = bench.engine.view()
    assert (view.proposer, view.may_propose) == ("b", None)


def test_long_wait_with_pending_work_is_a_stall():
    assert not verdict_of(Bench(), waited_ms=STALLED_MS - 1).stalled
    assert verdict_of(Bench(), waited_ms=STALLED_MS).stalled


def test_view_does_not_change_when_the_engine_advances():
    bench = Bench(holder="a", auto=False)
    before = bench.engine.view()
    bench.give(BlockBuilt(1, FIRST, make_block("a", FIRST)))
    bench.give(HeightStarted(2, bench.directory, R(1, 0)))
    assert before.height == 1


class TestSlowLinks:
    DISTANT = SlowLink(round_trip_ms=1500)
    BACKLOG = SlowLink(backlog_bytes=900_000, send_rate=125_000)
    DOWNLOAD = SlowLink(receive_rate=125_000)

    def test_slow_link_to_the_proposer_explains_a_missing_proposal(self, text_snapshot):
        found = verdict_of(Bench(), leader="b", links={"b": self.DISTANT}, waited_ms=STALLED_MS)
        assert (found.state, found.stalled, found.message) == (words.SLOW_LINK, True, text_snapshot)

    def test_other_links_are_blamed_only_if_a_quorum_needs_them(self, text_snapshot):
        bench = Bench()
        bench.propose(proposal("b", FIRST))
        one, two = {"c": self.BACKLOG}, dict.fromkeys("cd", self.BACKLOG)
        late = {"oldest_action_ms": words.SLOW_BLOCK_MS}
        assert verdict_of(bench, links=one, **late).state == words.PREVOTES
        assert verdict_of(bench, links=one, connected=("a", "b", "c"), **late).state == words.SLOW_LINK
        assert state_and_message(bench, links=two, **late) == (words.SLOW_LINK, text_snapshot)
        assert verdict_of(bench, links=two).state == words.PREVOTES, "a backlog that delays no action is harmless"

    def test_download_is_blamed_only_if_the_block_is_overdue(self):
        bench = Bench()
        bench.hear(*(vote(name, FIRST, PRECOMMIT, proposal("b", FIRST)) for name in "bcd"))
        links = {"c": self.DOWNLOAD}
        assert verdict_of(bench, links=links).state == words.FETCHING_BLOCK
        assert verdict_of(bench, links=links, waited_ms=words.SLOW_BLOCK_MS).state == words.SLOW_LINK

    def test_slow_links_hide_no_other_cause(self):
        links = dict.fromkeys("bcd", self.DISTANT)
        assert verdict_of(Bench(), links=links, connected=("a", "b")).state == words.NO_QUORUM
        assert verdict_of(Bench(), links=links, dispute="they disagree").state == words.RESULTS_DIFFER
        assert verdict_of(Bench(work=False), links=links).state == words.IDLE
        executing = Bench(auto=False)
        executing.propose(proposal("b", FIRST))
        assert verdict_of(executing, links=links).state == words.JUDGING

    @pytest.mark.parametrize(
        ("slow", "leaseless", "subject"), [("b", False, "the leader b"), ("c", False, ""), ("c", True, "c")]
    )
    def test_idle_node_reports_slow_links_to_proposers(self, slow, leaseless, subject):
        view, links = Bench(work=False).engine.view(), {slow: self.DISTANT}
        snapshot = ConsensusSnapshot(view=view, connected=ALL, leader="b", leaseless=leaseless, links=links)
        assert link_problem(snapshot).removeprefix("the link to ").partition(" is slow")[0] == subject


class TestWorldVerdict:
    IDLE = ProgressVerdict(state=words.IDLE, message="idle")
    BUSY = ProgressVerdict(state=words.PREVOTES, message="waits")
    STUCK = ProgressVerdict(state=words.NO_LEADER, message="no leader", stalled=True)
    CUT_OFF = ProgressVerdict(state=words.NO_QUORUM, message="1 of 4", stalled=True)

    def test_no_reports_give_no_verdict(self):
        assert world_verdict([]) is None

    @pytest.mark.parametrize("turned", [False, True])
    def test_one_isolated_node_does_not_determine_the_verdict(self, turned):
        reports = [(5, "a", self.IDLE), (5, "b", self.IDLE), (5, "c", self.CUT_OFF)]
        assert world_verdict(reversed(reports) if turned else reports) == self.IDLE

    def test_only_nodes_at_the_greatest_height_are_considered(self, text_snapshot):
        reports = [(6, "a", self.BUSY), (5, "b", self.STUCK), (5, "c", self.STUCK)]
        found = world_verdict(reports)
        assert found == ProgressVerdict(state=words.MOVING, message=found.message)
        assert found.message == text_snapshot

    def test_most_frequent_stall_reason_is_reported(self):
        other = dataclasses.replace(self.CUT_OFF, message="2 of 4")
        reports = [(5, "d", self.STUCK), (5, "c", other), (5, "b", self.CUT_OFF), (5, "a", self.IDLE)]
        assert world_verdict(reports) == self.CUT_OFF

    def test_world_is_not_stalled_if_only_half_of_the_nodes_are(self):
        assert world_verdict([(5, "a", self.STUCK), (5, "b", self.IDLE)]) == self.IDLE

    @pytest.mark.slow
    def test_world_is_catching_up_only_if_all_nodes_are(self):
        behind = verdict(ConsensusSnapshot(view=None, behind="it has no block"))
        assert (behind.state, "it has no block" in behind.message) == (words.CATCHING_UP, True)
        assert world_verdict([(0, "a", behind), (0, "b", behind)]) == behind
        assert world_verdict([(0, "a", behind), (0, "b", self.IDLE)]) == self.IDLE
