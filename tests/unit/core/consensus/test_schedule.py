"""Tests for round-robin proposing when the leader makes no progress, and for catching up with a higher term.

The leader holds the lease of the current term.
"""

import pytest

from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.events import BroadcastProposal, BroadcastVote, BuildBlock, LeaseObserved
from agentworld_core.consensus.height import MAX_TERM_JUMP, TermCatchUp
from agentworld_core.consensus.schedule import LEADER_ATTEMPTS, rotation_for_f_plus_1
from agentworld_core.consensus.votes import VoteBook
from agentworld_core.messages import PRECOMMIT, PREVOTE, Round, Vote
from tests.unit.core.consensus.bench import FOUR, Bench, R, only, proposal, vote
from tests.unit.core.consensus.test_engine import sent_votes
from tests.unit.core.membership.worlds import first_directory

TURNS = rotation_for_f_plus_1(FOUR)


def fail_attempt(bench: Bench) -> None:
    """Fail the current round: deliver nil votes from all other validators, and fire the precommit timer."""
    round_ = current_round(bench.engine)
    bench.hear(*nil_votes("bcd", round_))
    bench.fire("precommit")


def nil_votes(names: str, round_: Round) -> list[Vote]:
    return [vote(name, round_, phase, None) for phase in (PREVOTE, PRECOMMIT) for name in names]


def current_round(engine: ConsensusEngine) -> Round:
    assert engine.round is not None
    return engine.round


def voted_phases(bench: Bench, round_: Round) -> list[int]:
    """Return the phases in which the bench's validator has voted in the round."""
    return [item.phase for item, _ in bench.disk_votes if (item.term, item.attempt) == round_]


def bench_after_failures(attempts: int, **given: object) -> Bench:
    """Return a bench at height 1 after this many failed attempts. ``a`` proposes in the fourth, ``b`` in the fifth."""
    bench = Bench(**given)  # type: ignore[arg-type]
    for _ in range(attempts):
        fail_attempt(bench)
    assert current_round(bench.engine).attempt == attempts
    return bench


def test_validators_propose_in_turn_when_the_leader_proposes_nothing():
    bench = bench_after_failures(LEADER_ATTEMPTS - 1, holder="b")
    assert only(bench.effects, BuildBlock) == []
    fail_attempt(bench)
    assert [item.round for item in only(bench.effects, BuildBlock)] == [R(1, LEADER_ATTEMPTS)]
    sent = only(bench.effects, BroadcastProposal)
    assert [(item.body.proposal.proposer_id, item.body.proposal.attempt) for item in sent] == [("a", 3)]
    fail_attempt(bench)
    body = proposal("b", R(1, 4))
    assert sent_votes(bench.propose(body)) == [(PREVOTE, body.proposal.block_hash)]


def test_leader_cannot_propose_out_of_turn_after_its_attempts():
    bench = bench_after_failures(LEADER_ATTEMPTS + 1, holder="c")
    assert sent_votes(bench.propose(proposal("c", R(1, 4)))) == []
    assert sent_votes(bench.propose(proposal("b", R(1, 4))))


def test_round_robin_proposer_is_known_without_observing_the_lease():
    bench = bench_after_failures(LEADER_ATTEMPTS + 1, holder=None)
    assert sent_votes(bench.propose(proposal("b", Round(0, 4))))


@pytest.mark.parametrize(
    ("made_in", "first"),
    [(R(1, 0), R(1, 0)), (R(1, 2), R(1, 0)), (R(1, 3), R(1, 3)), (R(1, 9), R(1, 3))],
    ids=["at-once", "by-the-holder", "in-turn", "in-turn-later"],
)
def test_bypassed_leader_gets_no_attempts_at_later_heights_of_the_term(made_in, first):
    assert current_round(Bench(parent_round=made_in, holder="b").engine) == first


def test_new_term_starts_with_its_leader():
    bench = Bench(parent_round=R(1, 3), holder="b")
    bench.give(LeaseObserved(2, "c"))
    assert current_round(bench.engine) == R(2, 0)
    assert sent_votes(bench.propose(proposal("c", R(2, 0))))


def test_every_height_starts_at_attempt_zero_in_leaseless_mode():
    assert current_round(Bench(parent_round=R(0, 5), leaseless=True).engine) == R(0, 0)


def test_timeouts_reset_at_a_height_that_starts_in_round_robin():
    turns, plain = Bench(parent_round=R(1, 3), holder="b"), Bench(holder="b")
    assert turns.timers["propose:1:1.3"] == plain.timers["propose:1:1.0"]


# Releasing the lease of a bypassed leader


def test_bypassed_leader_yields_the_lease_even_when_idle():
    bench = Bench(parent_round=R(1, 3), holder="a", work=False)
    assert bench.engine.should_yield
    bench.give(LeaseObserved(1, None))
    assert not bench.engine.should_yield
    bench.give(LeaseObserved(2, "a"))
    assert not bench.engine.should_yield


def test_leader_yields_the_lease_only_after_f_plus_1_other_proposers_failed():
    bench = Bench(holder="a", auto=False)
    for attempt in range(LEADER_ATTEMPTS + TURNS):
        assert not bench.engine.should_yield
        bench.hear(*(vote(name, R(1, attempt + 1), PREVOTE, None) for name in "cd"))
    assert bench.engine.should_yield


def test_leader_that_sees_no_work_votes_for_the_round_robin_proposal():
    """If its clock is an hour behind, it rejects as future-dated the actions that all other validators accept."""
    bench = bench_after_failures(LEADER_ATTEMPTS + 1, holder="a", work=False)
    assert sent_votes(bench.propose(proposal("b", R(1, 4))))


def test_node_without_the_lease_does_not_yield():
    assert not Bench(parent_round=R(1, 3), holder="b").engine.should_yield
    assert not Bench(parent_round=R(1, 3), holder="a", own=None).engine.should_yield


@pytest.mark.parametrize(
    ("weights", "turns"),
    [((1,), 1), ((1, 1, 1), 1), ((1, 1, 1, 1), 2), ((1,) * 7, 3), ((1, 1, 1, 10), 4), ((3, 3, 1, 1), 3)],
    ids=str,
)
def test_rotation_is_long_enough_to_include_an_honest_proposer(weights, turns):
    directory = first_directory({f"v{number}": weight for number, weight in enumerate(weights)})
    assert rotation_for_f_plus_1(directory) == turns


# Catching up with validators in a higher term


def test_stalled_validator_without_a_quorum_moves_to_the_higher_term_of_a_peer():
    """With one peer in a higher term and another voting nil, no block can reach a quorum in the current term."""
    bench = Bench(holder="b")
    bench.hear(vote("d", R(7, 2), PREVOTE, None), vote("c", R(1, 0), PREVOTE, None))
    assert current_round(bench.engine) == R(1, 0)
    bench.fire("stall")
    assert current_round(bench.engine) == R(7, 0)
    assert bench.engine.highest_term == 7


def test_one_faulty_validator_cannot_pull_a_validator_out_of_an_active_round():
    bench = Bench(holder="b")
    bench.fire("propose")
    bench.hear(vote("d", R(7, 2), PREVOTE, None), *nil_votes("bc", R(1, 0)))
    bench.fire("stall")
    assert current_round(bench.engine) == R(1, 0)


def test_stalled_validator_stays_in_its_term_until_a_peer_is_ahead():
    bench = Bench(holder="b")
    bench.fire("stall")
    assert current_round(bench.engine) == R(1, 0)
    bench.hear(vote("d", R(2, 0), PREVOTE, None))
    bench.fire("stall")
    assert current_round(bench.engine) == R(2, 0)


def test_distant_term_is_approached_in_bounded_jumps():
    bench = Bench(holder="b")
    bench.hear(vote("d", R(2**31 - 2, 0), PREVOTE, None))
    bench.fire("stall")
    assert current_round(bench.engine) == R(1 + MAX_TERM_JUMP, 0)
    bench.fire("stall")
    assert current_round(bench.engine) == R(1 + MAX_TERM_JUMP, 0), "nobody else has come along"
    bench.hear(vote("c", R(1 + MAX_TERM_JUMP, 0), PREVOTE, None))
    bench.fire("stall")
    assert current_round(bench.engine) == R(1 + 2 * MAX_TERM_JUMP, 0)


def test_leader_that_moved_to_a_higher_term_yields_its_lease():
    """It may reach only a faulty peer. If it reacquired the lease, each new term would abort the others' rounds."""
    bench = Bench(holder="a")
    bench.hear(vote("d", R(700, 0), PREVOTE, None))
    assert not bench.engine.should_yield
    bench.fire("stall")
    assert current_round(bench.engine) == R(700, 0)
    assert bench.engine.should_yield
    bench.give(LeaseObserved(701, "a"))
    assert not bench.engine.should_yield


def test_peers_in_higher_terms_are_followed_in_turn():
    """One of them may be faulty, and would otherwise lure the validator to a wrong term every time."""
    book = VoteBook(first_directory(dict.fromkeys("abcdefg", 1)), own_id="a")
    for name, term in (("c", 900), ("d", 7), ("e", 1)):
        book.add(vote(name, R(term, 0), PREVOTE, None), current=R(1, 0))
    following = TermCatchUp(book, 1)
    assert sorted(following.next_term(1) for _ in range(2)) == [7, 900]  # type: ignore[type-var]


def test_validator_moves_to_a_higher_term_after_f_plus_1_proposers_failed():
    """A quorum votes in the current term, but never for a block, because one of its members may be faulty."""
    bench = Bench(holder="b")
    bench.hear(vote("d", R(7, 0), PREVOTE, None))
    for _ in range(LEADER_ATTEMPTS + TURNS):
        round_ = current_round(bench.engine)
        assert round_.term == 1
        if not voted_phases(bench, round_):
            bench.fire("propose")
        bench.hear(*(vote(name, round_, PREVOTE, None) for name in "bc"))
        if PRECOMMIT not in voted_phases(bench, round_):
            bench.fire("prevote")
        bench.hear(*(vote(name, round_, PRECOMMIT, None) for name in "bc"))
        bench.fire("precommit")
    assert current_round(bench.engine) == R(7, 0)


def test_validator_rebroadcasts_its_vote_in_the_new_term_after_catching_up():
    bench = Bench(holder="b")
    bench.hear(vote("d", R(7, 0), PREVOTE, None))
    bench.fire("stall")
    bench.fire("propose")
    repeated = only(bench.fire("rebroadcast"), BroadcastVote)
    assert {(item.vote.term, item.vote.phase) for item in repeated} == {(7, PREVOTE)}
