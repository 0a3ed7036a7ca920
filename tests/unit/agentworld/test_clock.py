"""The world's clock, as rules see it."""

from contextvars import ContextVar

import pytest

from agentworld import world as worlds
from agentworld.debugging import rerun
from agentworld.testing import call
from agentworld.world import RuleFailed, World
from tests.unit.agentworld.pausing import pause
from tests.unit.agentworld.scripts import create_script_fixture, import_script

RULES = """
from agentworld import on, on_event, start

start({})


@on("agent.register")
def admit(state, action):
    state["joined"] = action.clock_ms


@on("timer.read")
def read(state, action):
    return action.clock_ms


@on_event("step.beat")
def tick(state, event):
    state["beat"] = event.clock_ms
"""
MODES = [{}, {"fast": True}, {"native": True}]


rules = create_script_fixture("timer.py", RULES)


def read(world: World, ms: int = 0) -> int:
    (receipt,) = world.step([world.agent("ada").action("timer.read")], ms=ms)
    return receipt.results["timer"]


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_the_clock_starts_at_zero_and_a_fork_continues_it(rules, mode):
    world = World(rules, **mode)
    assert read(world, 2500) == world.clock_ms == world.view("ada")["clock_ms"] == 2500
    world.agent("bob")
    assert world.module_state("timer") == {"joined": 2500, "beat": 2000}
    world.verify()
    assert read(world.fork("later"), 100) == 2600


def test_a_pause_moves_the_time_but_not_the_clock_also_in_a_replay(rules):
    world = World(rules)
    action, start_ms = world.agent("ada").action("timer.read"), world.time_ms
    pause(world, 60_000, [action], ran_ms=300)
    assert (world.time_ms - start_ms, world.clock_ms, world.module_state("timer")["beat"]) == (60_300, 300, 300)
    height = world.height
    for again in (rerun(world, action.action_id, rules), rerun(world, height, rules)):
        assert again.same
    assert read(world, 50) == 350
    assert read(world.fork("later")) == 350


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_an_older_world_names_the_upgrade_that_gives_it_a_clock(save_script, mode, monkeypatch):
    monkeypatch.setattr(worlds, "PROTOCOL_VERSION", ContextVar("version", default=7))
    older = save_script("timer.py", RULES.replace('"joined"] = action.clock_ms', '"joined"] = 0'))
    world = World(older, strict=True, **mode)
    with pytest.raises(RuleFailed, match=r"line 14.*clock_ms needs protocol version 8; set .*spec.governance.rules"):
        read(world)
    assert world.view("ada")["clock_ms"] is None


def test_a_test_of_one_rule_sets_the_clock(rules, monkeypatch):
    rule = import_script(rules, monkeypatch)["read"]
    assert (call(rule, {}).result, call(rule, {}, clock_ms=7).result) == (0, 7)
