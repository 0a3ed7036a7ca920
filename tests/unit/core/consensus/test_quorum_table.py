"""Tests for quorums of one to seven validators, with weights and in both fault models.

The quorum follows membership changes in both directions. Nil votes end a round but not the height.
"""

from __future__ import annotations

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


def members(count: int, fault_model: str) -> Directory:
    """Return a membership directory of ``count`` validators of weight 1, named a, b, and so on."""
    return first_directory(dict.fromkeys("abcdefg"[:count], 1), fault_model=fault_model)


def decided(directory: Directory, refusing: int) -> bool:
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


@pytest.mark.parametrize(
    ("count", "fault_model", "needed"),
    [
        pytest.param(1, BYZANTINE, 1),
        pytest.param(1, CRASH, 1),
        pytest.param(2, BYZANTINE, 2),
        pytest.param(2, CRASH, 2),
        pytest.param(3, BYZANTINE, 3),
        pytest.param(3, CRASH, 2),
        pytest.param(4, BYZANTINE, 3),
        pytest.param(4, CRASH, 3),
        pytest.param(5, BYZANTINE, 4),
        pytest.param(5, CRASH, 3),
        pytest.param(7, BYZANTINE, 5),
        pytest.param(7, CRASH, 4),
    ],
)
def test_of_one_to_seven_validators_so_many_decide_and_so_many_refusals_are_borne(
    count: int, fault_model: str, needed: int
) -> None:
    directory = members(count, fault_model)
    assert quorum_weight(directory) == needed
    borne = count - needed
    # A single validator is the engine itself, so no other validator can vote nil.
    refusals = range(count) if count > 1 else [0]
    assert [refusing for refusing in refusals if decided(directory, refusing)] == list(range(borne + 1))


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
def test_it_is_weight_that_counts_in_integers(weights: tuple[int, ...], fault_model: str, needed: int) -> None:
    directory = first_directory(dict(zip("abcd", weights, strict=False)), fault_model=fault_model)
    assert quorum_weight(directory) == needed
    for size in range(len(weights) + 1):
        for chosen in itertools.combinations(directory.members, size):
            weight = sum(item.weight for item in chosen)
            rest = total_weight(directory) - weight
            assert not (weight >= needed and rest >= needed), "two quorums always share a validator"
            if fault_model == BYZANTINE and weight >= needed:
                assert rest < f_plus_1_weight(directory)


def joined(current: Directory, name: str) -> Directory:
    return successor(current, DirectoryChanges(members=with_member(current, member(name))))


def left(current: Directory, name: str) -> Directory:
    return successor(current, DirectoryChanges(members=without_member(current, name)))


@pytest.mark.parametrize(("fault_model", "thresholds"), [(CRASH, [2, 3, 2, 2, 2, 1]), (BYZANTINE, [3, 3, 3, 3, 2, 1])])
def test_the_threshold_follows_the_members_up_and_down(fault_model: str, thresholds: list[int]) -> None:
    chain = [members(3, fault_model)]
    chain.append(joined(chain[-1], "d"))
    chain.append(left(chain[-1], "d"))
    chain.append(successor(chain[-1], DirectoryChanges(members=tuple(member(name) for name in "xyz"))))
    chain.append(left(chain[-1], "z"))
    chain.append(left(chain[-1], "y"))
    for before, after in itertools.pairwise(chain):
        check_next_directory(before, after)
    assert [quorum_weight(item) for item in chain] == thresholds
    assert [len(item.members) for item in chain] == [3, 4, 3, 3, 2, 1]


def test_the_last_one_stays_whoever_asks() -> None:
    step = plan_members([], members(1, CRASH), None, force=True)
    assert isinstance(step, RefusedChange)
    assert step.reason == "LastMember"


def test_all_validators_are_replaced_at_once_by_force_alone() -> None:
    current = members(3, BYZANTINE)
    wanted = [WantedMember(member(name), synced=True) for name in "xyz"]
    assert isinstance(plan_members(wanted, current, None), RefusedChange)
    step = plan_members(wanted, current, None, force=True)
    assert isinstance(step, DirectoryChanges)
    proposed = signed(next_directory(current, step, now_ms=2000), "gov")
    check_next_directory(current, proposed)
    assert [item.member_id for item in proposed.members] == ["x", "y", "z"]
    assert quorum_weight(proposed) == 3


def three() -> Bench:
    """Return a bench of three validators in the crash fault model, where the quorum is two."""
    return Bench(directory=members(3, CRASH), holder="b")


def test_of_three_the_first_vote_decides_nothing_and_the_second_does() -> None:
    bench, body = three(), proposal("b", ROUND)
    bench.propose(body)
    assert not only(bench.effects, Commit), "its own vote alone"
    bench.hear(vote("b", ROUND, PREVOTE, body))
    assert not only(bench.effects, Commit), "nor with one precommit"
    (commit,) = only(bench.hear(vote("b", ROUND, PRECOMMIT, body)), Commit)
    assert [item.validator_id for item in commit.certificate.votes] == ["a", "b"]


def test_two_refusals_of_three_end_the_round_and_the_height_goes_on() -> None:
    bench, body = three(), proposal("b", ROUND)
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


def test_another_block_of_the_same_round_gets_no_vote_and_the_same_one_no_second() -> None:
    bench, body = three(), proposal("b", ROUND)
    assert only(bench.propose(body), BroadcastVote)
    assert not only(bench.propose(body), BroadcastVote)
    assert not only(bench.propose(proposal("b", ROUND, mark="another")), BroadcastVote)


def test_what_is_said_of_a_decided_height_changes_nothing() -> None:
    bench, body = three(), proposal("b", ROUND)
    bench.propose(body)
    bench.hear(*(vote("b", ROUND, phase, body) for phase in (PREVOTE, PRECOMMIT)))
    bench.start_height(2)
    for late in (proposal("b", ROUND, mark="another"), body):
        assert all(isinstance(effect, RecordEvidence) for effect in bench.propose(late)), "that it cheats is noted"
    assert bench.hear(vote("c", ROUND, PRECOMMIT, "e" * 64), vote("c", ROUND, PREVOTE, body)) == []
    assert bench.engine.height == 2


def test_a_vote_counts_once_however_often_it_comes() -> None:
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
