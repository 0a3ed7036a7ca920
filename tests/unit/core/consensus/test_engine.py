"""Tests for the consensus rules within one height.

The engine is validator ``a``, and the test plays the other validators. By default ``b`` holds the lease of term 1,
which makes it the leader.
"""

from dataclasses import replace

import pytest

from agentworld_core.consensus.certificates import check_certificate
from agentworld_core.consensus.equivocation import check_equivocation
from agentworld_core.consensus.events import (
    BlockBuilt,
    BroadcastProposal,
    BroadcastVote,
    BuildBlock,
    Commit,
    LeaseObserved,
    OwnVoteHeard,
    PersistProposal,
    PersistVote,
    RecordEvidence,
    RequestSync,
    ValidateProposal,
    VoteDurable,
    VoteReceived,
    WorkPending,
)
from agentworld_core.consensus.height import MAX_OWN_VOTES
from agentworld_core.messages import PRECOMMIT, PREVOTE
from agentworld_core.signing import sign
from tests.unit.core.consensus.bench import FOUR, Bench, R, make_block, only, proposal, vote
from tests.unit.core.membership.worlds import first_directory, signer


def sent_votes(effects: list) -> list[tuple[int, str | None]]:
    """Return the phase and block hash of each vote that the effects broadcast."""
    return [(item.vote.phase, item.vote.block_hash) for item in only(effects, BroadcastVote)]


def test_valid_proposal_is_prevoted_precommitted_and_committed():
    bench, body = Bench(), proposal("b", R(1, 0))
    block = body.proposal.block_hash
    assert sent_votes(bench.propose(body)) == [(PREVOTE, block)]
    assert sent_votes(bench.hear(vote("b", R(1, 0), PREVOTE, body))) == []
    assert sent_votes(bench.hear(vote("c", R(1, 0), PREVOTE, body))) == [(PRECOMMIT, block)]
    bench.hear(vote("b", R(1, 0), PRECOMMIT, body))
    commit = only(bench.hear(vote("d", R(1, 0), PRECOMMIT, body)), Commit)[0]
    assert (commit.certificate.height, commit.certificate.block_hash, commit.body.block) == (1, block, body.block)
    check_certificate(commit.certificate, FOUR)
    assert [item.validator_id for item in commit.certificate.votes] == ["a", "b", "d"]


def test_block_is_committed_when_the_votes_arrive_before_the_proposal():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.hear(*(vote(name, R(1, 0), phase, body) for phase in (PRECOMMIT, PREVOTE) for name in "bcd"))
    assert not only(bench.effects, Commit)
    assert [item.height for item in only(bench.effects, RequestSync)] == [1]
    assert only(bench.propose(body), Commit)


def test_vote_is_broadcast_only_after_it_is_persisted():
    bench = Bench(auto=False)
    body = proposal("b", R(1, 0))
    assert only(bench.propose(body), ValidateProposal)
    persist = only(bench.give(bench.__class__.answer(bench, ValidateProposal(body))[0]), PersistVote)[0]
    assert not only(bench.effects, BroadcastVote)
    signed = sign(persist.vote, signer("a"))
    assert only(bench.give(VoteDurable(signed)), BroadcastVote) == [BroadcastVote(signed)]


def test_precommit_is_persisted_with_the_locked_block_and_its_prevotes():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.propose(body)
    persist = only(bench.hear(vote("b", R(1, 0), PREVOTE, body), vote("c", R(1, 0), PREVOTE, body)), PersistVote)[-1]
    assert (persist.lock.round, persist.lock.body.block) == (R(1, 0), body.block)
    assert [item.validator_id for item in persist.lock.polka] == ["a", "b", "c"]
    assert bench.disk_votes[0][1] is None


def test_invalid_block_gets_a_nil_prevote():
    bench = Bench(valid=lambda _: False)
    assert sent_votes(bench.propose(proposal("b", R(1, 0)))) == [(PREVOTE, None)]


def test_missing_proposal_leads_to_nil_votes_and_the_next_attempt():
    bench = Bench()
    assert sent_votes(bench.fire("propose")) == [(PREVOTE, None)]
    assert sent_votes(bench.hear(vote("c", R(1, 0), PREVOTE, None))) == []
    assert sent_votes(bench.hear(vote("d", R(1, 0), PREVOTE, None))) == [(PRECOMMIT, None)]
    bench.hear(vote("c", R(1, 0), PRECOMMIT, None), vote("d", R(1, 0), PRECOMMIT, None))
    assert bench.engine.round == R(1, 0)
    bench.fire("precommit")
    assert bench.engine.round == R(1, 1)


def test_split_prevotes_time_out_with_a_nil_precommit():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.propose(body)
    bench.hear(vote("c", R(1, 0), PREVOTE, None), vote("d", R(1, 0), PREVOTE, None))
    assert sent_votes(bench.fire("prevote")) == [(PRECOMMIT, None)]


def test_timeouts_grow_with_the_attempt():
    bench = Bench()
    delays = []
    for attempt in range(3):
        delays.append(bench.timers[f"propose:1:1.{attempt}"])
        bench.fire("propose")
        votes = [vote(name, R(1, attempt), phase, None) for phase in (PREVOTE, PRECOMMIT) for name in "cd"]
        bench.hear(*votes)
        bench.fire("precommit")
    assert delays == sorted(set(delays))


def test_leader_builds_persists_and_broadcasts_its_proposal():
    bench = Bench(holder="a")
    kinds = [type(effect) for effect in bench.effects]
    assert kinds.index(BuildBlock) < kinds.index(PersistProposal) < kinds.index(BroadcastProposal)
    sent = only(bench.effects, BroadcastProposal)[0].body
    assert sent_votes(bench.effects) == [(PREVOTE, sent.proposal.block_hash)]
    assert not only(bench.effects, ValidateProposal)


def test_block_built_after_a_term_change_is_not_proposed():
    bench = Bench(holder="a", auto=False)
    assert only(bench.effects, BuildBlock)
    bench.give(LeaseObserved(2, "b"))
    assert not only(bench.give(BlockBuilt(1, R(1, 0), make_block("a", R(1, 0)))), PersistProposal)


def test_leader_builds_no_block_while_its_lease_has_lapsed():
    bench = Bench(holder="a", work=False)
    bench.give(LeaseObserved(1, None))
    assert not only(bench.give(WorkPending(True)), BuildBlock)
    assert only(bench.give(LeaseObserved(1, "a")), BuildBlock)


def test_a_build_skipped_during_a_lapse_of_the_lease_is_requested_again():
    bench = Bench(holder="a", auto=False)
    bench.give(LeaseObserved(1, None))
    assert not only(bench.give(BlockBuilt(1, R(1, 0), None)), BuildBlock)
    assert only(bench.give(LeaseObserved(1, "a")), BuildBlock) == [BuildBlock(1, R(1, 0))]


def test_a_block_finished_during_a_lapse_of_the_lease_is_proposed_after_the_renewal():
    bench, made = Bench(holder="a", auto=False), make_block("a", R(1, 0))
    bench.give(LeaseObserved(1, None))
    assert not only(bench.give(BlockBuilt(1, R(1, 0), made)), PersistProposal)
    effects = bench.give(LeaseObserved(1, "a"))
    assert [effect.body.block for effect in only(effects, PersistProposal)] == [made[0]]
    assert not only(effects, BuildBlock)


def test_a_lapse_of_the_lease_does_not_repeat_a_running_build():
    bench = Bench(holder="a", auto=False)
    bench.give(LeaseObserved(1, None))
    assert not only(bench.give(LeaseObserved(1, "a")), BuildBlock)
    assert only(bench.give(BlockBuilt(1, R(1, 0), make_block("a", R(1, 0)))), PersistProposal)


def test_a_block_finished_during_a_lapse_of_the_lease_is_not_proposed_in_the_next_term():
    bench = Bench(holder="a", auto=False)
    bench.give(LeaseObserved(1, None))
    bench.give(BlockBuilt(1, R(1, 0), make_block("a", R(1, 0))))
    effects = bench.give(LeaseObserved(2, "a"))
    assert only(effects, BuildBlock) == [BuildBlock(1, R(2, 0))]
    assert not only(effects, PersistProposal)


def test_proposal_from_a_validator_other_than_the_leader_is_ignored():
    bench = Bench()
    assert sent_votes(bench.propose(proposal("c", R(1, 0)))) == []
    assert sent_votes(bench.propose(proposal("b", R(1, 0)))) != []


def test_latest_lease_observation_determines_the_leader_of_a_term():
    bench = Bench()
    bench.give(LeaseObserved(1, "c"))
    assert sent_votes(bench.propose(proposal("b", R(1, 0)))) == []
    assert sent_votes(bench.propose(proposal("c", R(1, 0)))) != []


def test_proposal_for_an_unknown_term_waits_until_the_lease_is_observed():
    bench, body = Bench(), proposal("c", R(2, 0))
    assert sent_votes(bench.propose(body)) == []
    assert sent_votes(bench.give(LeaseObserved(2, "c"))) == [(PREVOTE, body.proposal.block_hash)]
    assert bench.engine.round == R(2, 0)


def test_f_plus_1_prevotes_validate_a_leader_whose_lease_was_not_observed():
    bench, body = Bench(), proposal("c", R(2, 0))
    bench.propose(body)
    bench.hear(vote("c", R(2, 0), PREVOTE, body))
    assert bench.engine.round == R(1, 0)
    assert sent_votes(bench.hear(vote("d", R(2, 0), PREVOTE, body)))[0] == (PREVOTE, body.proposal.block_hash)


def test_blocks_from_terms_below_the_parent_block_get_no_vote():
    bench = Bench(parent_round=R(3, 0), holder="b")
    assert bench.engine.round == R(3, 0)
    assert bench.engine.highest_term == 3
    assert sent_votes(bench.propose(proposal("b", R(1, 0)))) == []
    old = proposal("b", R(2, 0))
    bench.give(LeaseObserved(4, "c"))
    again = proposal("c", R(4, 0), since=R(3, 0), of=old)
    bench.hear(*(vote(name, R(3, 0), PREVOTE, old) for name in "bcd"))
    assert sent_votes(bench.propose(again)) == []


def test_lock_rejects_other_blocks_until_a_later_prevote_quorum():
    bench = Bench()
    first = bench.lock()
    bench.give(LeaseObserved(2, "c"))
    other = proposal("c", R(2, 0), mark="other")
    assert sent_votes(bench.propose(other)) == [(PREVOTE, None)]
    bench.hear(*(vote(name, R(2, 0), PREVOTE, other) for name in "bcd"))
    assert sent_votes(bench.effects)[-1] == (PRECOMMIT, other.proposal.block_hash)
    bench.give(LeaseObserved(3, "d"))
    assert sent_votes(bench.propose(proposal("d", R(3, 0), of=first, since=R(1, 0)))) == [(PREVOTE, None)]


def test_lock_is_released_by_a_reproposal_with_a_later_prevote_quorum():
    bench = Bench()
    bench.lock()
    bench.give(LeaseObserved(2, "c"))
    bench.give(LeaseObserved(3, "d"))
    other = proposal("c", R(2, 0), mark="other")
    again = proposal("d", R(3, 0), of=other, since=R(2, 0))
    assert sent_votes(bench.propose(again)) == []
    votes = [vote(name, R(2, 0), PREVOTE, other) for name in "bcd"]
    assert sent_votes(bench.hear(*votes)) == [(PREVOTE, other.proposal.block_hash)]


def test_leader_reproposes_a_block_that_a_quorum_prevoted():
    bench = Bench()
    first = bench.lock()
    sent = only(bench.give(LeaseObserved(2, "a")), BroadcastProposal)[0].body
    assert sent.block == first.block
    assert (sent.proposal.valid_term, sent.proposal.valid_attempt) == (1, 0)
    assert not only(bench.effects, BuildBlock)


def test_f_plus_1_votes_in_later_rounds_advance_the_round():
    bench = Bench()
    bench.hear(vote("b", R(1, 5), PREVOTE, None))
    assert bench.engine.round == R(1, 0)
    bench.hear(vote("c", R(1, 4), PRECOMMIT, None))
    assert bench.engine.round == R(1, 4)


def test_precommit_quorum_from_an_earlier_round_commits_the_block():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.propose(body)
    bench.give(LeaseObserved(2, "c"))
    commit = only(bench.hear(*(vote(name, R(1, 0), PRECOMMIT, body) for name in "bcd")), Commit)
    assert commit[0].certificate.term == 1


def test_double_vote_is_recorded_as_evidence_once():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.hear(vote("d", R(1, 0), PREVOTE, None))
    found = only(bench.hear(vote("d", R(1, 0), PREVOTE, body)), RecordEvidence)
    assert len(found) == 1
    check_equivocation(found[0].evidence, FOUR)
    assert not only(bench.hear(vote("d", R(1, 0), PREVOTE, "e" * 64)), RecordEvidence)


def test_flood_of_double_votes_records_one_proof_in_bounded_memory():
    bench = Bench()
    found = [
        effect
        for attempt in range(1, 200)
        for block_hash in ("e" * 64, None)
        for effect in only(bench.hear(vote("d", R(1, attempt), PREVOTE, block_hash)), RecordEvidence)
    ]
    assert len(found) == 1
    voting = bench.engine._voting
    assert len(voting.book._reported) == 1


def test_flood_of_votes_under_our_own_key_uses_bounded_memory():
    """Our key was stolen. The engine remembers votes under it so as not to contradict them, but only up to a limit."""
    bench = Bench()
    for attempt in range(1, 1000):
        bench.hear(vote("a", R(1, attempt), PREVOTE, None))
    voting = bench.engine._voting
    assert len(voting.own.votes) <= MAX_OWN_VOTES


def test_double_voting_validator_cannot_hide_a_quorum():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.propose(body)
    bench.hear(vote("d", R(1, 0), PREVOTE, "e" * 64), vote("d", R(1, 0), PREVOTE, None))
    bench.hear(vote("b", R(1, 0), PREVOTE, body))
    assert sent_votes(bench.hear(vote("d", R(1, 0), PREVOTE, body))) == [(PRECOMMIT, body.proposal.block_hash)]


def test_validator_does_not_contradict_its_own_vote_received_from_a_peer():
    bench, body = Bench(), proposal("b", R(1, 0))
    (forgotten,) = only(bench.hear(vote("a", R(1, 0), PREVOTE, "e" * 64)), OwnVoteHeard)
    assert forgotten.vote.block_hash == "e" * 64
    assert only(bench.hear(vote("a", R(1, 0), PREVOTE, "e" * 64)), OwnVoteHeard) == []
    assert sent_votes(bench.propose(body)) == []
    assert not only(bench.fire("propose") if any(n.startswith("propose") for n in bench.timers) else [], PersistVote)


def test_votes_with_a_wrong_validator_world_epoch_key_or_phase_are_ignored():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.propose(body)
    good = vote("c", R(1, 0), PREVOTE, body)
    wrong = [
        replace(good, validator_id="z"),
        replace(good, world_id="borealis"),
        replace(good, directory_epoch=2),
        replace(good, key_id=signer("b").key_id),
        replace(good, phase=3),
    ]
    bench.hear(vote("b", R(1, 0), PREVOTE, body), *wrong)
    assert (PRECOMMIT, body.proposal.block_hash) not in sent_votes(bench.effects)
    assert (PRECOMMIT, body.proposal.block_hash) in sent_votes(bench.hear(good))


def test_messages_for_the_next_height_are_buffered_until_it_starts():
    bench, body = Bench(), proposal("b", R(1, 0), height=2)
    bench.propose(body)
    bench.hear(*(vote(name, R(1, 0), PREVOTE, body, height=2) for name in "bc"))
    assert sent_votes(bench.effects) == []
    bench.start_height(2)
    assert sent_votes(bench.effects) == [(PREVOTE, body.proposal.block_hash), (PRECOMMIT, body.proposal.block_hash)]


def test_sync_is_requested_when_f_plus_1_validators_are_ahead():
    bench = Bench()
    assert not only(bench.hear(vote("b", R(1, 0), PREVOTE, None, height=9)), RequestSync)
    asked = only(bench.hear(vote("c", R(1, 0), PREVOTE, None, height=5)), RequestSync)
    assert [item.height for item in asked] == [4]
    assert not only(bench.hear(vote("c", R(1, 0), PRECOMMIT, None, height=5)), RequestSync)


def test_a_single_validator_decides_alone():
    one = first_directory({"a": 1})
    bench = Bench(directory=one, holder="a")
    commit = only(bench.effects, Commit)
    assert len(commit) == 1
    check_certificate(commit[0].certificate, one)


def test_quorum_is_counted_by_weight():
    heavy = first_directory({"a": 1, "b": 5, "c": 1, "d": 1})
    bench, body = Bench(directory=heavy), proposal("b", R(1, 0))
    bench.propose(body)
    assert sent_votes(bench.hear(vote("b", R(1, 0), PREVOTE, body))) == [(PRECOMMIT, body.proposal.block_hash)]
    assert only(bench.hear(vote("b", R(1, 0), PRECOMMIT, body)), Commit)


@pytest.mark.parametrize("own", [None, "z"])
def test_non_member_commits_the_block_without_voting(own):
    bench, body = Bench(own=own), proposal("b", R(1, 0))
    bench.propose(body)
    bench.hear(*(vote(name, R(1, 0), phase, body) for phase in (PREVOTE, PRECOMMIT) for name in "bcd"))
    assert [type(effect) for effect in bench.effects] == [Commit]


def test_proposer_rotates_in_leaseless_mode():
    bench = Bench(leaseless=True)
    assert bench.engine.round == R(0, 0)
    expected = FOUR.members[1].member_id
    body = proposal(expected, R(0, 0))
    assert sent_votes(bench.propose(proposal("c", R(0, 0)))) == []
    assert sent_votes(bench.propose(body)) == [(PREVOTE, body.proposal.block_hash)]
    assert sent_votes(bench.propose(proposal("b", R(3, 0)))) == []
    first = len(bench.effects)
    bench.start_height(4)
    assert only(bench.effects[first:], BuildBlock) == [BuildBlock(4, R(0, 0))]


def test_stored_votes_stay_bounded_when_one_validator_floods():
    bench = Bench(work=False)
    for attempt in range(1, 400):
        bench.give(VoteReceived(vote("d", R(1, attempt), PREVOTE, None)))
        bench.give(VoteReceived(vote("d", R(1, 0), PREVOTE, f"{attempt:064x}")))
        bench.give(VoteReceived(vote("d", R(1, attempt), PREVOTE, None, height=2)))
    voting = bench.engine._voting
    assert sum(len(list(tally.all_votes())) for tally in voting.book._tallies.values()) < 20
    assert sum(len(kept) for kept in bench.engine._next_height_buffer._votes.values()) < 20
