"""Tests for quorums of one to seven validators, with weights and in both fault models.

The quorum follows membership changes in both directions. Nil votes end a round but not the height.
"""

import itertools

import pytest

from agentworld_core.consensus.certificates import check_certificate
from agentworld_core.consensus.events import BroadcastVote, Commit, RecordEvidence
from agentworld_core.membership.directory import (
    BYZANTINE,
    CRASH,
    DirectoryChanges,
    check_next_directory,
    f_plus_1_weight,
    next_directory,
    quorum_weight,
    total_weight,
)
from agentworld_core.membership.rotation import RefusedChange
from agentworld_core.messages import PRECOMMIT, PREVOTE, Directory
from agentworld_core.planning.member_changes import WantedMember, plan_members
from tests.unit.core.consensus.bench import Bench, R, only, proposal, vote
from tests.unit.core.membership.worlds import first_directory, member, signed, successor, with_member, without_member

ROUND = R(1, 0)


def directory_of(count: int, fault_model: str) -> Directory:
    """Return a membership directory of ``count`` validators of weight 1, named a, b, and so on."""
    return first_directory(dict.fromkeys("abcdefg"[:count], 1), fault_model=fault_model)


def is_committed(directory: Directory, refusing: int) -> bool:
    """Return whether a block is committed when ``refusing`` validators vote nil and all others vote for it."""
    names = [item.member_id for item in directory.members]
    body = proposal(names[-1], ROUND)
    bench = Bench(directory=directory, holder=names[-1])
    bench.propose(body)
    against = names[len(names) - refusing :]
    for phase in (PREVOTE, PRECOMMIT):
        # Deliver the nil votes first, so that the block cannot be committed before all of them have arrived.
        for name in (*against, *(name for name in names[1:] if name not in against)):
            bench.hear(vote(name, ROUND, phase, None if name in against else body))
    commits = only(bench.effects, Commit)
    for commit in commits:
        check_certificate(commit.certificate, directory)
    return bool(commits)


@pytest.mark.parametrize("fault_model", [BYZANTINE, CRASH])
@pytest.mark.parametrize(
    ("count", "byzantine", "crash"), [(1, 1, 1), (2, 2, 2), (3, 3, 2), (4, 3, 3), (5, 4, 3), (7, 5, 4)]
)
def test_quorum_size_and_tolerated_nil_votes_for_one_to_seven_validators(count, byzantine, crash, fault_model):
    directory, needed = directory_of(count, fault_model), byzantine if fault_model == BYZANTINE else crash
    assert quorum_weight(directory) == needed
    borne = count - needed
    # A single validator is the engine itself, so no other validator can vote nil.
    refusals = range(count) if count > 1 else [0]
    assert [refusing for refusing in refusals if is_committed(directory, refusing)] == list(range(borne + 1))


@pytest.mark.parametrize(
    ("weights", "fault_model", "needed"),
    [
        ((5, 1, 1, 1), BYZANTINE, 6),
        ((5, 1, 1, 1), CRASH, 5),
        ((2, 2, 2, 3), BYZANTINE, 7),
        ((1, 1, 1, 10), BYZANTINE, 9),
        ((10**18, 10**18, 10**18), BYZANTINE, 2 * 10**18 + 1),
    ],
)
def test_weighted_quorums_are_exact_integers_and_always_intersect(weights, fault_model, needed):
    directory = first_directory(dict(zip("abcd", weights, strict=False)), fault_model=fault_model)
    assert quorum_weight(directory) == needed
    for size in range(len(weights) + 1):
        for chosen in itertools.combinations(directory.members, size):
            weight = sum(item.weight for item in chosen)
            rest = total_weight(directory) - weight
            assert not (weight >= needed and rest >= needed), "two quorums always share a validator"
            if fault_model == BYZANTINE and weight >= needed:
                assert rest < f_plus_1_weight(directory)


def after_joining(current: Directory, name: str) -> Directory:
    return successor(current, DirectoryChanges(members=with_member(current, member(name))))


def after_leaving(current: Directory, name: str) -> Directory:
    return successor(current, DirectoryChanges(members=without_member(current, name)))


@pytest.mark.parametrize(("fault_model", "thresholds"), [(CRASH, [2, 3, 2, 2, 2, 1]), (BYZANTINE, [3, 3, 3, 3, 2, 1])])
def test_quorum_follows_members_joining_and_leaving(fault_model, thresholds):
    chain = [directory_of(3, fault_model)]
    chain.append(after_joining(chain[-1], "d"))
    chain.append(after_leaving(chain[-1], "d"))
    chain.append(successor(chain[-1], DirectoryChanges(members=tuple(member(name) for name in "xyz"))))
    chain.append(after_leaving(chain[-1], "z"))
    chain.append(after_leaving(chain[-1], "y"))
    for before, after in itertools.pairwise(chain):
        check_next_directory(before, after)
    assert [quorum_weight(item) for item in chain] == thresholds
    assert [len(item.members) for item in chain] == [3, 4, 3, 3, 2, 1]


def test_replacing_all_validators_in_one_change_requires_force():
    current = directory_of(3, BYZANTINE)
    wanted = [WantedMember(member(name), synced=True) for name in "xyz"]
    assert isinstance(plan_members(wanted, current, None), RefusedChange)
    step = plan_members(wanted, current, None, force=True)
    assert isinstance(step, DirectoryChanges)
    proposed = signed(next_directory(current, step, now_ms=2000), "gov")
    check_next_directory(current, proposed)
    assert [item.member_id for item in proposed.members] == ["x", "y", "z"]
    assert quorum_weight(proposed) == 3


def crash_bench() -> Bench:
    """Return a bench of three validators in the crash fault model, where the quorum is two."""
    return Bench(directory=directory_of(3, CRASH), holder="b")


def test_two_nil_votes_of_three_end_the_round_and_the_next_round_commits():
    bench, body = crash_bench(), proposal("b", ROUND)
    bench.propose(body)
    bench.hear(*(vote(name, ROUND, phase, None) for phase in (PREVOTE, PRECOMMIT) for name in "bc"))
    bench.fire("precommit")
    assert not only(bench.effects, Commit)
    assert bench.engine.round == R(1, 1)
    again = proposal("b", R(1, 1), mark="another")
    bench.propose(again)
    bench.hear(vote("c", R(1, 1), PREVOTE, again))
    (commit,) = only(bench.hear(vote("c", R(1, 1), PRECOMMIT, again)), Commit)
    assert commit.certificate.block_hash == again.proposal.block_hash


def test_repeated_or_conflicting_proposal_gets_no_second_vote():
    bench, body = crash_bench(), proposal("b", ROUND)
    assert only(bench.propose(body), BroadcastVote)
    assert not only(bench.propose(body), BroadcastVote)
    assert not only(bench.propose(proposal("b", ROUND, mark="another")), BroadcastVote)


def test_messages_for_a_decided_height_produce_at_most_evidence():
    bench, body = crash_bench(), proposal("b", ROUND)
    bench.propose(body)
    bench.hear(*(vote("b", ROUND, phase, body) for phase in (PREVOTE, PRECOMMIT)))
    bench.start_height(2)
    for late in (proposal("b", ROUND, mark="another"), body):
        assert all(isinstance(effect, RecordEvidence) for effect in bench.propose(late)), "that it cheats is noted"
    assert bench.hear(vote("c", ROUND, PRECOMMIT, "e" * 64), vote("c", ROUND, PREVOTE, body)) == []
    assert bench.engine.height == 2


def test_duplicate_vote_is_counted_once():
    bench, body = Bench(), proposal("b", ROUND)
    bench.propose(body)
    for _ in range(3):
        bench.hear(vote("b", ROUND, PREVOTE, body))
    assert [item.vote.phase for item in only(bench.effects, BroadcastVote)] == [PREVOTE]
    bench.hear(vote("c", ROUND, PREVOTE, body))
    for _ in range(3):
        bench.hear(vote("b", ROUND, PRECOMMIT, body))
    assert not only(bench.effects, Commit)
    assert only(bench.hear(vote("c", ROUND, PRECOMMIT, body)), Commit)
