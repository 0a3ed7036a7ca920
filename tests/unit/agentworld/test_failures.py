"""An in-process world reports every rule that fails: with an error, or with a warning unless it is strict."""

import asyncio
import copy
import multiprocessing
import pickle
import warnings
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial

import pytest

from agentworld.experiments import batch_run
from agentworld.world import RuleFailed, RuleFailedWarning, World
from agentworld_client.errors import ActionNotTaken
from tests.unit.agentworld.scripts import create_script_fixture

POND = """from agentworld import emit, every_beat, on, on_event, remove, rows, start

start({"n": 0})
fish = rows("fish")


def share(state):
    return state["missing"]


@every_beat(2)
def grow(state):
    state["n"] = share(state)


@on("pond.divide")
def divide(state, action):
    return 1 // 0


@on("pond.banish")
def banish(state, action):
    remove(action.actor)


@on_event("agent.left")
def mourn(state, event):
    state["graves"] += 1


@on("pond.spin")
def spin(state, action):
    while True:
        pass


@on("pond.chatter")
def chatter(state, action):
    for _ in range(65):
        emit("pond.said")


@on("pond.hoard")
def hoard(state, action):
    state["all"] = "x" * 70_000


@on("pond.fatten")
def fatten(state, action):
    fish["carp"] = "x" * 5_000


@on("pond.rest")
def rest(state, action):
    return "ok"
"""


def place_of(text):
    return f"line {POND[: POND.index(text)].count(chr(10)) + 1}"


pond = create_script_fixture("pond.py", POND)


@pytest.mark.parametrize("native", [True, False])
def test_failed_beat_warns_with_its_rule_and_line_and_the_world_continues(pond, native):
    world = World([pond], native=native, strict=False)
    with pytest.warns(RuleFailedWarning, match="module pond failed at a beat") as caught:
        world.step(ms=3_000)
    assert f"{place_of('return state[')}, in share" in str(caught[0].message)
    assert "KeyError: 'missing'" in str(caught[0].message)
    assert "in grow" in str(caught[0].message), "the call stack ends with the rule"
    assert caught[0].filename == __file__
    assert len(world.events("step.beat")) == 3


def test_a_repeated_failure_is_shown_once_for_each_world(pond):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        for _ in range(2):
            World([pond], native=True, strict=False).step(ms=10_000)
    assert len(caught) == 2


def test_a_strict_world_stops_at_the_first_failure(pond):
    world = World([pond], native=True)
    with pytest.raises(RuleFailed, match="at height 2, module pond failed at a beat") as failed:
        world.step(ms=10_000)
    assert world.height == 2
    (failure,) = pickle.loads(pickle.dumps(failed.value)).failures
    assert (failure.module_id, failure.code, failure.trigger, failure.height) == ("pond", "trap", "step.beat", 2)


@pytest.mark.parametrize(
    ("kind", "trigger", "rule"),
    [
        ("pond.divide", "pond.divide", "divide"),
        ("pond.banish", "agent.left", "mourn"),
        ("pond.spin", "pond.spin", "spin"),
        ("pond.chatter", "pond.chatter", "chatter"),
        ("pond.hoard", "pond.hoard", "hoard"),
        ("pond.fatten", "pond.fatten", "fatten"),
    ],
)
def test_each_kind_of_rule_and_each_limit_is_reported_with_its_rule(pond, kind, trigger, rule):
    expected = rf'(?s)failed on {trigger} .*"pond.py", line \d+, in {rule}\b'
    world = World([pond], fuel_limit=10_000_000, strict=False)
    with pytest.warns(RuleFailedWarning, match=expected):
        world.step([world.agent("ada").action(kind)])
    with pytest.raises(RuleFailed, match=expected):
        World([pond], fuel_limit=10_000_000).agent("ada").act(kind)


async def test_an_action_that_fails_warns_and_raises_its_own_error_even_if_warnings_are_errors(pond):
    with pytest.warns(RuleFailedWarning, match="ZeroDivisionError"), pytest.raises(ActionNotTaken):
        World([pond], native=True, strict=False).agent("ada").act("pond.divide")
    world = World([pond], native=True, strict=False)
    with pytest.raises(ActionNotTaken, match="ZeroDivisionError"):
        world.agent("ada").act("pond.divide")
    async with world.connect(agent="ada") as ada:
        with pytest.raises(ActionNotTaken, match="ZeroDivisionError"):
            await ada.act("pond.divide")
        with pytest.raises(RuleFailedWarning, match="graves"):
            await ada.act("pond.banish")


async def test_only_the_connected_agent_that_caused_a_failure_gets_the_error(pond):
    world = World([pond], native=True)
    world.agents(["ada", "bob"])
    async with world.connect(agents=["ada", "bob"]) as (ada, bob):
        failed, rested = await asyncio.gather(ada.act("pond.divide"), bob.act("pond.rest"), return_exceptions=True)
    assert isinstance(failed, RuleFailed)
    assert (rested.ok, rested.height) == (True, failed.failures[0].height)


async def test_an_internal_error_reaches_connected_agents_instead_of_blocking_them(monkeypatch):
    def fail(*_arguments):
        raise MemoryError

    async with World().connect(agent="ada") as ada, asyncio.timeout(60):
        monkeypatch.setattr("agentworld.chain.assemble_block", fail)
        with pytest.raises(MemoryError):
            await ada.register()


def test_forks_copies_and_worlds_from_a_source_can_be_strict(pond, tmp_path):
    lenient, strict = World([pond], strict=False), World([pond])
    lenient.step([])
    lenient.export(tmp_path / "pond.tar")
    read = World.from_source(tmp_path / "pond.tar")
    copies = [copy.copy(strict), pickle.loads(pickle.dumps(strict))]
    for world in (strict.fork("a"), lenient.fork("b", strict=True), read.fork("c"), read, *copies):
        with pytest.raises(RuleFailed, match="KeyError"):
            world.step(ms=3_000)
    with pytest.warns(RuleFailedWarning):
        strict.fork("d", strict=False).step(ms=3_000)


def season(path, seed, *, strict=False, reads="n"):
    world = World([path], seed=seed, native=True, strict=strict)
    world.step(ms=5_000)
    return {"n": world.module_state("pond")[reads]}


@pytest.mark.parametrize(
    "executor",
    [
        partial(ThreadPoolExecutor, 2),
        partial(ProcessPoolExecutor, 1, multiprocessing.get_context("spawn")),
    ],
)
def test_batch_run_reports_failures_in_the_calling_process(pond, executor):
    with executor() as pool:
        with pytest.warns(RuleFailedWarning, match=r"\{'seed': 0\}: module pond") as caught:
            assert len(batch_run(partial(season, pond), {}, iterations=3, executor=pool)) == 3
        assert [warning.filename for warning in caught] == [__file__]
        with pytest.raises(RuleFailed, match="KeyError"):
            batch_run(partial(season, pond), {"strict": True}, executor=pool)


def test_error_of_a_run_mentions_an_earlier_rule_failure(pond):
    with pytest.raises(KeyError) as error:
        batch_run(partial(season, pond), {"reads": "harvest"})
    assert "module pond failed at a beat" in error.value.__notes__[1]


@pytest.mark.parametrize("strict", [False, True])
async def test_a_failure_behind_an_mcp_server_reaches_the_program(pond, strict):
    """The model sees the error only as a tool result and would just continue, so the program must be notified too."""
    from mcp import Client  # a worker process imports this file, and needs no MCP

    from agentworld_client.mcp.server import serving

    world = World([pond], native=True, strict=strict)
    with pytest.raises(RuleFailed) if strict else pytest.warns(RuleFailedWarning):
        async with world.connect(agent="ada") as ada, serving([ada]) as server, Client(server) as client:
            result = await client.call_tool("pond_divide")
    assert result.is_error
    assert "a rule failed" in result.content[0].text
    assert "ZeroDivisionError" not in result.content[0].text, "the text of an error can quote secrets"
