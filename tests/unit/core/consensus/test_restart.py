"""Tests that a validator's stored votes, proposals and locks remain binding after a crash."""

from dataclasses import replace

import pytest

from agentworld_core.consensus.events import (
    BroadcastProposal,
    BroadcastVote,
    Commit,
    DurableVotes,
    LeaseObserved,
    PersistVote,
)
from agentworld_core.errors import StateMismatch
from agentworld_core.messages import PRECOMMIT, PREVOTE
from tests.unit.core.consensus.bench import Bench, R, only, proposal, vote
from tests.unit.core.consensus.test_engine import sent_votes

pytestmark = pytest.mark.quick


def test_restarted_validator_does_not_vote_twice_in_a_round():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.propose(body)
    again = bench.restarted()
    assert again.engine.round == R(1, 0)
    assert sent_votes(again.propose(proposal("b", R(1, 0), mark="other"))) == []
    assert not any(name.startswith("propose") for name in again.timers)
    assert sent_votes(again.fire("rebroadcast")) == [(PREVOTE, body.proposal.block_hash)]


def test_vote_that_was_stored_but_not_sent_is_binding():
    bench, body = Bench(auto=False), proposal("b", R(1, 0))
    persist = [effect for e in bench.propose(body) for effect in bench.give(bench.answer(e)[0])]
    bench.answer(only(persist, PersistVote)[0])
    again = bench.restarted(auto=True)
    assert sent_votes(again.propose(proposal("b", R(1, 0), mark="other"))) == []


def test_restarted_validator_keeps_its_lock_and_reproposes_the_locked_block():
    bench = Bench()
    body = bench.lock()
    again = bench.restarted()
    again.give(LeaseObserved(2, "c"))
    assert sent_votes(again.propose(proposal("c", R(2, 0), mark="other"))) == [(PREVOTE, None)]
    sent = only(again.give(LeaseObserved(3, "a")), BroadcastProposal)[0].body
    assert (sent.block, sent.proposal.valid_term) == (body.block, 1)
    again.fire("rebroadcast")
    repeated = {item.vote.validator_id for item in only(again.fire("rebroadcast"), BroadcastVote)}
    assert repeated >= {"a", "b", "c"}


def test_restarted_validator_does_not_propose_twice_in_a_round():
    bench = Bench(holder="a")
    assert len(bench.disk_proposals) == 1
    again = bench.restarted()
    assert again.disk_proposals == []
    assert only(again.fire("rebroadcast"), BroadcastProposal)[0].body == bench.disk_proposals[0]


def test_restarted_validator_resumes_in_the_last_round_it_voted_in():
    bench = Bench()
    for attempt in range(2):
        bench.fire("propose")
        bench.hear(*(vote(name, R(1, attempt), phase, None) for phase in (PREVOTE, PRECOMMIT) for name in "cd"))
        bench.fire("precommit")
    bench.fire("propose")
    again = bench.restarted()
    assert again.engine.round == R(1, 2)
    assert sent_votes(again.propose(proposal("b", R(1, 2)))) == []


def test_engine_does_not_start_if_a_stored_precommit_has_no_lock():
    bench = Bench()
    bench.lock()
    votes = tuple(item for item, _ in bench.disk_votes)
    assert votes[-1].phase == PRECOMMIT
    with pytest.raises(StateMismatch):
        replace(bench, durable=DurableVotes(votes=votes))


def test_stored_votes_of_another_height_are_not_binding():
    bench, body = Bench(), proposal("b", R(1, 0), height=2)
    bench.propose(proposal("b", R(1, 0)))
    again = bench.restarted()
    again.start_height(2)
    assert sent_votes(again.propose(body)) == [(PREVOTE, body.proposal.block_hash)]


@pytest.mark.parametrize("name", ["b", "z"])
def test_stored_votes_of_another_validator_are_rejected(name):
    """This happens if the data directory of another validator is copied or mounted by mistake."""
    bench, body = Bench(), proposal("b", R(1, 0))
    votes = (vote("a", R(1, 0), PREVOTE, body), replace(vote("b", R(1, 0), PREVOTE, body), validator_id=name))
    with pytest.raises(StateMismatch, match=name) as refused:
        replace(bench, durable=DurableVotes(votes=votes))
    assert refused.value.field == "validator_id"


def test_stored_proposal_of_another_validator_is_rejected():
    with pytest.raises(StateMismatch, match="b"):
        replace(Bench(), durable=DurableVotes(proposals=(proposal("b", R(1, 0)),)))


def test_uncommitted_decision_is_reached_again_from_received_votes():
    """The decision itself is not stored, so the validator must receive the votes of its peers again."""
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.propose(body)
    votes = [vote(name, R(1, 0), phase, body) for phase in (PREVOTE, PRECOMMIT) for name in "bc"]
    (decided,) = only(bench.hear(*votes), Commit)
    again = bench.restarted()
    assert not only(again.effects, Commit)
    assert not only(again.hear(*votes[:-1]), Commit)
    assert only(again.hear(votes[-1]), Commit) == [decided]
