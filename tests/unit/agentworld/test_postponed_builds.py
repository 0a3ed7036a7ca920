"""A fast world builds a script for new parameter values only when it needs the module, and nothing else changes."""

import copy
import pickle

import pytest

import agentworld_sandbox.scripts
from agentworld.fast.stand_ins import _find_outline
from agentworld.modules import _build_cached
from agentworld.world import World
from agentworld_core.errors import InvalidField
from tests.unit.agentworld.scripts import create_script_fixture

BANK = """
from agentworld import chance, every_beat, on, rows, start, view

RATE = 2
SIZE = 1
CELLS = 1
BEATS = 1
TABLE = "gold"
print("loading")
start({"share": 100 // RATE})
gold, padding = rows(TABLE), [0] * SIZE
while RATE == 13:
    pass


class Grid:
    def __init__(self):
        self.cells = [0] * CELLS


grid = Grid()


@on("bank.earn")
def earn(state, action):
    gold[action.actor] = gold.get(action.actor, 0) + RATE * chance(1_000) + state["share"]


@every_beat(BEATS)
def pay(state):
    state["share"] += RATE


@view
def see(state, agent):
    return gold.get(agent)
"""


bank = create_script_fixture("bank.py", BANK)


@pytest.fixture
def builds(bank, monkeypatch):
    """The scripts that are built after the first fast world of the bank."""
    World(bank, fast=True)
    World(bank, fast=True, RATE=1)
    _find_outline.cache_clear()  # the first trial of a process also measures the memory that tracing needs once
    _build_cached.cache_clear()  # or a build by an earlier test could hide one
    names, build = [], agentworld_sandbox.scripts.build_script

    def note_and_build(name, *args, **kwargs):
        names.append(name)
        return build(name, *args, **kwargs)

    monkeypatch.setattr(agentworld_sandbox.scripts, "build_script", note_and_build)
    return names


def play(world):
    ada = world.agent("ada")
    world.step([ada.action("bank.earn")], ms=2_000)
    return world.history("bank", "gold"), world.module_state("bank", height=0), ada.view(), world.events("*")


def test_run_needs_no_build_and_verifies_as_a_signed_world(bank, builds, capsys):
    capsys.readouterr()
    fast = World(bank, fast=True, RATE=3)
    assert capsys.readouterr().out == "loading\n"
    played = play(fast)
    copies = [copy.copy(fast), pickle.loads(pickle.dumps(fast))]
    assert builds == []

    signed = World(bank, RATE=3)
    assert played == play(signed)
    assert {world.verify().state_root for world in (fast, *copies)} == {signed.state_root}
    assert play(fast) == play(signed)
    assert fast.verify().state_root == signed.state_root


def test_forks_get_the_built_module_and_postpone_their_own(bank, builds):
    fast = World(bank, fast=True, RATE=4)
    play(fast)
    changed = fast.fork("changed", RATE=5)
    assert len(builds) == 1
    assert play(changed) == play(fast.fork("changed", fast=False, RATE=5))
    changed.verify()
    assert play(fast.fork("same", RATE=4)) == play(fast.fork("same", fast=False))


async def test_programs_see_the_genesis_of_a_signed_world(bank, builds):
    async def describe(world):
        async with world.connect(agent="ada") as ada:
            return await ada.client.genesis(), (await ada.client._description())["modules"]

    signed = World(bank, RATE=6)
    assert await describe(World(bank, fast=True, RATE=6)) == await describe(signed)
    for key in ("world", "artifacts", "module/bank@1.0.0"):
        assert World(bank, fast=True, RATE=6).value(key) == signed.value(key) is not None


@pytest.mark.parametrize("values", [{"BEATS": 2}, {"TABLE": "coins"}, {"SIZE": 5_000}])
def test_value_that_changes_the_declarations_or_adds_much_data_is_built_at_once(bank, builds, values):
    World(bank, fast=True, **values)
    assert builds == ["bank.py"]


@pytest.mark.parametrize("values", [{"RATE": 0}, {"RATE": 13}, {"SIZE": 3_000_000}, {"CELLS": 3_000_000}])
def test_value_that_breaks_the_build_raises_the_same_error_as_in_a_signed_world(bank, builds, values):
    errors = []
    for fast in (True, False):
        with pytest.raises(InvalidField) as caught:
            World(bank, fast=fast, **values)
        errors.append(str(caught.value))
    assert errors[0] == errors[1]


def test_world_that_starts_from_rows_postpones_its_build(bank, builds):
    options = {"rows": {"bank.gold": {"ada": 0.5}}, "RATE": 7}
    fast = World(bank, fast=True, **options)
    played = play(fast)
    assert builds == []
    signed = World(bank, **options)
    assert played == play(signed)
    assert fast.verify().state_root == signed.state_root
