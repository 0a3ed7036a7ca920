"""Tests for vote recovery: a starting validator signs nothing that could contradict votes that it has lost."""

from dataclasses import replace

import pytest

from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.events import (
    BroadcastVote,
    DurableVotes,
    LeaseObserved,
    MarkVoteRecord,
    MissingReportsWaived,
    PeersAsked,
    PersistVote,
    VoteRecord,
    VoteReportReceived,
    WorkPending,
)
from agentworld_core.consensus.recovery import RecoveryState, VoteRecovery
from agentworld_core.consensus.vote_reports import VoteReport, verify_report
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import PRECOMMIT, PREVOTE, Proposal, Vote
from tests.unit.core.consensus.bench import FOUR, Bench, R, only, proposal, vote

pytestmark = pytest.mark.quick


HEIGHT = 5
EMPTY = VoteRecord()
INTACT = VoteRecord(is_complete=True, first_height=3, last_height=4)


def start(record: VoteRecord, *, holder: str = "b") -> Bench:
    bench = Bench(work=False, holder=None)
    bench.engine = ConsensusEngine(bench.engine.settings, DurableVotes(), record)
    bench.give(LeaseObserved(1, holder))
    bench.give(WorkPending(pending=True))
    bench.start_height(HEIGHT)
    bench.give(PeersAsked())
    return bench


def deliver_reports(
    bench: Bench, names: str, *messages: Vote | Proposal, height: int = HEIGHT, is_new: bool = False
) -> None:
    """Deliver a vote report that lists ``messages`` from each peer in ``names``."""
    votes = tuple(signed for signed in messages if isinstance(signed, Vote))
    proposals = tuple(signed for signed in messages if isinstance(signed, Proposal))
    for name in names:
        bench.give(VoteReportReceived(peer_id=f"peer-{name}", report=VoteReport(height, not is_new, votes, proposals)))


def signed_values(bench: Bench) -> list[str | None]:
    return [stored.block_hash for stored, _ in bench.disk_votes]


@pytest.mark.parametrize(
    ("record", "enough"), [(INTACT, "bc"), (EMPTY, "bcd"), (replace(INTACT, is_complete=False), "bcd")]
)
def test_complete_record_needs_reports_from_a_quorum_and_others_from_all_members(record, enough):
    bench, body = start(record), proposal("b", R(1, 0), height=HEIGHT)
    deliver_reports(bench, enough[:-1])
    bench.propose(body)
    bench.fire("propose")
    assert signed_values(bench) == []
    deliver_reports(bench, enough[-1])
    assert signed_values(bench) == [body.proposal.block_hash]


def test_reported_vote_newer_than_the_record_requires_reports_from_all_members():
    bench = start(replace(INTACT, last_height=3))
    deliver_reports(bench, "bc", vote("a", R(1, 0), PREVOTE, None, height=4))
    assert (bench.engine.recovery_state, bench.engine.recovery.missing) == (RecoveryState.WAITING, ("d",))
    bench.give(MissingReportsWaived())
    assert bench.engine.recovery_state is RecoveryState.DONE


def test_running_validator_does_not_contradict_a_copy_that_has_voted_in_its_absence():
    bench = start(INTACT)
    deliver_reports(bench, "bcd")
    bench.engine.restart_recovery()
    bench.propose(proposal("b", R(1, 0), height=HEIGHT))
    bench.give(PeersAsked())
    deliver_reports(bench, "bcd", vote("a", R(1, 0), PREVOTE, None, height=HEIGHT))
    assert (bench.engine.recovery_state, signed_values(bench)) == (RecoveryState.STANDBY, [])


def test_repeated_recovery_needs_only_a_quorum_if_it_finds_nothing_new():
    bench, lost = start(EMPTY), vote("a", R(1, 0), PREVOTE, None, height=HEIGHT - 1)
    deliver_reports(bench, "bcd", lost)
    bench.engine.restart_recovery()
    bench.give(PeersAsked())
    deliver_reports(bench, "bc", lost)
    assert bench.engine.recovery_state is RecoveryState.DONE


def test_report_from_a_peer_that_is_ahead_is_valid_only_from_its_height():
    bench = start(INTACT)
    deliver_reports(bench, "bcd", height=HEIGHT + 1)
    assert bench.engine.recovery_state is RecoveryState.WAITING
    bench.start_height(HEIGHT + 1)
    assert bench.engine.recovery_state is RecoveryState.DONE


def test_validator_abstains_for_two_heights_if_one_report_is_missing():
    bench = start(EMPTY)
    deliver_reports(bench, "bc")
    bench.start_height(HEIGHT + 1)
    assert bench.engine.recovery_state is RecoveryState.WAITING
    bench.start_height(HEIGHT + 2)
    assert bench.engine.recovery_state is RecoveryState.DONE


def test_quorum_that_has_never_voted_starts_without_the_last_member():
    bench = start(EMPTY)
    deliver_reports(bench, "bc", is_new=True)
    assert bench.engine.recovery_state is RecoveryState.DONE


def test_validator_does_not_propose_again_in_the_round_of_a_forgotten_proposal():
    bench = start(EMPTY, holder="a")
    deliver_reports(bench, "bcd", proposal("a", R(1, 0), height=HEIGHT, mark="forgotten").proposal)
    bench.fire("standby")
    assert (bench.engine.recovery_state, bench.disk_proposals) == (RecoveryState.REPLAYING, [])
    bench.give(LeaseObserved(2, "a"))
    assert len(bench.disk_proposals) == 1


def test_forgotten_precommit_is_rebroadcast_and_acts_as_a_lock():
    bench = start(EMPTY)
    precommit = vote("a", R(1, 0), PRECOMMIT, "e" * 64, height=HEIGHT)
    deliver_reports(bench, "bcd", precommit)
    bench.fire("standby")
    bench.propose(proposal("b", R(1, 0), height=HEIGHT))
    effects = bench.hear(*(vote(name, R(1, 0), PREVOTE, None, height=HEIGHT) for name in "bc"))
    assert [sent.vote for sent in only(effects, BroadcastVote)] == [precommit]

    other = proposal("c", R(2, 0), height=HEIGHT)
    bench.give(LeaseObserved(2, "c"))
    bench.propose(other)
    bench.hear(vote("c", R(2, 0), PREVOTE, other, height=HEIGHT))
    assert signed_values(bench) == [None], "only the prevote before the precommit, and that one is nil"
    bench.hear(vote("d", R(2, 0), PREVOTE, other, height=HEIGHT))
    assert signed_values(bench)[1] == other.proposal.block_hash


@pytest.mark.parametrize(
    "wrong",
    [
        vote("b", R(1, 0), PREVOTE, None),
        vote("a", R(1, 0), PREVOTE, None, key="b"),
        replace(vote("a", R(1, 0), PREVOTE, None), height=9),
        replace(vote("a", R(1, 0), PREVOTE, None), directory_epoch=9),
    ],
    ids=["of another validator", "under another key", "changed", "of an unknown epoch"],
)
def test_report_of_votes_that_the_validator_never_signed_is_rejected(wrong):
    verify_report(VoteReport(1, True, (vote("a", R(1, 0), PREVOTE, None),), ()), "a", lambda _height: FOUR)
    with pytest.raises(AgentWorldError):
        verify_report(VoteReport(1, True, (wrong,), ()), "a", lambda _height: FOUR)


def test_report_of_a_vote_from_an_ended_epoch_is_rejected(text_snapshot):
    report = VoteReport(HEIGHT, True, (vote("a", R(1, 0), PREVOTE, None, height=HEIGHT),), ())
    with pytest.raises(AgentWorldError, match=r"^key_id: ") as caught:
        verify_report(report, "a", lambda _height: replace(FOUR, epoch=FOUR.epoch + 1))
    assert str(caught.value) == text_snapshot


def test_an_empty_record_is_marked_incomplete_before_the_first_vote_of_a_replay():
    bench = start(EMPTY)
    deliver_reports(bench, "bcd", vote("a", R(1, 0), PRECOMMIT, None, height=HEIGHT))
    bench.propose(proposal("b", R(1, 0), height=HEIGHT))
    bench.fire("standby")
    first, second, *_ = (effect for effect in bench.effects if isinstance(effect, MarkVoteRecord | PersistVote))
    assert (first, type(second)) == (MarkVoteRecord(is_complete=False, height=HEIGHT), PersistVote)
    bench.start_height(HEIGHT + 1)
    assert only(bench.effects, MarkVoteRecord) == [first, MarkVoteRecord(is_complete=True, height=HEIGHT + 1)]


def test_second_restart_recovers_votes_that_were_replayed_but_not_stored():
    repeated = vote("a", R(1, 0), PRECOMMIT, "e" * 64, height=HEIGHT)
    stored = vote("a", R(2, 0), PREVOTE, None, height=HEIGHT)
    record = VoteRecord(is_complete=False, first_height=HEIGHT, last_height=HEIGHT)
    recovery = VoteRecovery("a", record, DurableVotes(votes=(stored,)))
    recovery.note_report(VoteReportReceived(peer_id="peer-b", report=VoteReport(HEIGHT, True, (repeated, stored), ())))
    assert [heard.vote for heard in recovery.forgotten_at(HEIGHT)] == [repeated]
