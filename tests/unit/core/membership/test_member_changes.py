"""Tests for planning which validators join, leave or change in the next membership directory."""

import dataclasses

import pytest

from agentworld_core.membership.directory import DirectoryChanges, check_next_directory, next_directory
from agentworld_core.membership.rotation import Done, RefusedChange, Step, Wait
from agentworld_core.messages import Directory, Member
from agentworld_core.planning.member_changes import WantedMember, plan_members
from tests.unit.core.membership.worlds import first_directory, member, signed

pytestmark = pytest.mark.quick


FOUR = first_directory({"a": 1, "b": 1, "c": 1, "d": 1})


def wanted(*members: Member, syncing: tuple[str, ...] = ()) -> list[WantedMember]:
    return [WantedMember(item, item.member_id not in syncing) for item in members]


def apply(current: Directory, step: Step) -> list[str]:
    assert isinstance(step, DirectoryChanges), step
    proposed = signed(next_directory(current, step, now_ms=2000), "gov")
    check_next_directory(current, proposed)
    return [item.member_id for item in proposed.members]


def test_a_validator_joins_when_it_has_caught_up():
    new = wanted(*FOUR.members, member("e"), syncing=("e",))
    assert plan_members(new, FOUR, None) == Wait("JoiningToSync", ("e",))
    ready = wanted(*FOUR.members, member("e"))
    step = plan_members(ready, FOUR, None)
    assert apply(FOUR, step) == ["a", "b", "c", "d", "e"]
    assert isinstance(step, DirectoryChanges)
    assert step.reason == "add e"


def test_synced_validator_joins_without_waiting_for_one_that_is_syncing():
    new = wanted(*FOUR.members, member("e"), member("f"), syncing=("f",))
    assert apply(FOUR, plan_members(new, FOUR, None)) == ["a", "b", "c", "d", "e"]


def test_member_that_is_no_longer_desired_is_removed():
    assert apply(FOUR, plan_members(wanted(*FOUR.members[:3]), FOUR, None)) == ["a", "b", "c"]
    three = dataclasses.replace(FOUR, members=FOUR.members[:3])
    assert plan_members(wanted(*three.members), three, None) == Done()


def test_large_removal_proceeds_in_steps_until_it_needs_force(text_snapshot):
    two, three = wanted(*FOUR.members[:2]), dataclasses.replace(FOUR, members=FOUR.members[:3])
    assert apply(FOUR, plan_members(two, FOUR, None, present="abcd")) == ["a", "b", "c"]
    assert apply(FOUR, plan_members(two, FOUR, None, present="abd")) == ["a", "b", "d"], "first who is away"
    step = plan_members(two, three, None, present="abc")
    assert isinstance(step, RefusedChange)
    assert (step.reason, step.names) == ("TooManyLeaving", ("c",))
    assert "keep c," in step.message
    assert step.message == text_snapshot
    assert apply(FOUR, plan_members(two, FOUR, None, force=True)) == ["a", "b"]


def test_stepwise_removal_removes_unreachable_members_first():
    seven = first_directory(dict.fromkeys("abcdefg", 1))
    three = wanted(*seven.members[:3])
    assert apply(seven, plan_members(three, seven, None, present="abcdefg")) == ["a", "b", "c", "d", "e"]
    step = plan_members(three, seven, None, present="abcfg")
    assert isinstance(step, DirectoryChanges)
    assert step.reason == "remove d, remove e"


def test_member_cannot_leave_if_the_remaining_ones_would_have_no_quorum(text_snapshot):
    """With one of four members unreachable, three form a quorum. A directory of three would need all of them."""
    three = wanted(*FOUR.members[:3], syncing=("b",))
    step = plan_members(three, FOUR, None)
    assert isinstance(step, RefusedChange)
    assert (step.reason, step.names) == ("OthersAway", ("d",))
    assert step.is_removal
    assert "3 out of 3" in step.message
    assert [step.what, step.message] == text_snapshot
    assert apply(FOUR, plan_members(three, FOUR, None, force=True)) == ["a", "b", "c"]
    away = wanted(*(member for member in FOUR.members if member.member_id != "b"))
    assert apply(FOUR, plan_members(away, FOUR, None)) == ["a", "c", "d"], "who is away may leave"
    replaced = wanted(*FOUR.members[:3], member("e"), syncing=("b",))
    assert apply(FOUR, plan_members(replaced, FOUR, None)) == ["a", "b", "c", "e"], "or somebody takes its place"
    light = first_directory({"a": 4, "b": 4, "c": 4, "d": 1, "e": 1})
    stays = wanted(*light.members[:4], syncing=("d",))
    assert apply(light, plan_members(stays, light, None)) == ["a", "b", "c", "d"], "it is weight that counts"


def test_weight_change_is_refused_if_the_reachable_members_would_have_no_quorum(text_snapshot):
    heavy = [dataclasses.replace(FOUR.members[1], weight=10), *(item for item in FOUR.members if item.member_id != "b")]
    step = plan_members(wanted(*heavy, syncing=("b",)), FOUR, None)
    assert isinstance(step, RefusedChange)
    assert (step.names, step.is_removal) == (("b",), False)
    assert "9 out of 13" in step.message
    assert [step.what, step.message] == text_snapshot
    assert apply(FOUR, plan_members(wanted(*heavy, syncing=("b",)), FOUR, None, force=True)) == ["a", "b", "c", "d"]
    assert apply(FOUR, plan_members(wanted(*heavy), FOUR, None)) == ["a", "b", "c", "d"]
    other = [dataclasses.replace(FOUR.members[0], weight=10), *FOUR.members[1:]]
    assert apply(FOUR, plan_members(wanted(*other, syncing=("b",)), FOUR, None)) == ["a", "b", "c", "d"]


def test_last_member_is_never_removed():
    one = first_directory({"a": 1})
    step = plan_members([], one, None, force=True)
    assert isinstance(step, RefusedChange)
    assert step.reason == "LastMember"
    replaced = plan_members(wanted(member("b"), syncing=("b",)), one, None, force=True)
    assert replaced == Wait("JoiningToSync", ("b",))


def test_weight_and_peer_id_are_updated_but_keys_are_not():
    heavier = dataclasses.replace(FOUR.members[0], weight=3, peer_id="elsewhere", keys=member("x").keys)
    step = plan_members(wanted(heavier, *FOUR.members[1:]), FOUR, None)
    assert isinstance(step, DirectoryChanges)
    changed = next(iter(step.members or ()))
    assert (changed.weight, changed.peer_id, changed.keys) == (3, "elsewhere", FOUR.members[0].keys)
