"""Tables for data analysis: no value is lost, earlier heights can be read, and a typo is reported."""

import pickle

import numpy as np
import pytest
from typer.testing import CliRunner

from agentworld.experiments import batch_run
from agentworld.world import BEGINNING_MS, World
from agentworld_cli.app import app
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField, NotFound
from agentworld_util.columns import merge_columns
from tests.unit.agentworld.scripts import create_script_fixture

pytestmark = pytest.mark.quick


GARDEN = """from agentworld import emit, on, rows

plants = rows("plants")
ages = rows("ages")


@on("garden.grow")
def grow(state, action):
    state["count"] = state.get("count", 0) + 1
    plants[action.actor] = {"height": 100 * state["count"]}
    ages[action.actor] = state["count"]
    emit("garden.grown", height=180, event="birth")
    emit("garden.watered", litres=2)


@on("garden.burn")
def burn(state, action):
    del ages[action.actor]
    emit("garden.burnt")
"""


garden = create_script_fixture("garden.py", GARDEN)


@pytest.fixture
def world(garden):
    world = World([garden], native=True)
    ada, bob = world.agents(["ada", "bob"])
    world.step([ada.action("garden.grow")], ms=10)
    world.step([bob.action("garden.grow")], ms=10)
    return world


def test_event_field_keeps_its_name_and_the_colliding_column_gets_a_prefix(world):
    grown, watered = world.table("garden.*")[:2]
    origin = {
        "action_id": world.events("garden.*")[0].caused_by,
        "action_agent": "ada",
        "time_utc": "2026-01-01T00:00:00.010Z",
    }
    block = {"time_ms": BEGINNING_MS + 10, "world_height": 2, **origin}
    assert grown == {**block, "world_event": "garden.grown", "height": 180, "event": "birth"}
    assert watered == {**block, "world_event": "garden.watered", "height": 2, "event": "garden.watered", "litres": 2}
    assert list(world.table("garden.watered")[0]) == ["height", "time_ms", "event", "litres", *origin]
    assert list(world.table("step.started")[0]) == ["height", "time_ms", "event", *origin]


def test_prefixed_column_does_not_overwrite_a_field():
    rows = merge_columns([({"key": "a"}, {"key": 1, "world_key": 2})], prefix="world_")
    assert rows == [{"key": 1, "world_key": 2, "world_world_key": "a"}]


def test_run_result_does_not_overwrite_a_parameter_column():
    def model(seed, height, tax, grid):
        return {"height": 7, "tax": tax, "grid": grid.copy()}

    (row,) = batch_run(model, {"height": 50, "tax": 10, "grid": np.zeros(2)})
    assert row.pop("grid").tolist() == [0, 0]
    assert row == {"seed": 0, "height": 7, "tax": 10, "run_height": 50}


async def test_the_state_of_any_height_can_be_read_in_any_order(world):
    world.agent("ada").act("garden.burn")
    expected = {0: {}, 1: {}, 2: {"ada": 1}, 3: {"ada": 1, "bob": 2}, 4: {"bob": 2}}
    for height in (3, 2, 0, 4, 1, 3):
        assert world.rows("garden", "ages", height=height) == expected[height]
    assert pickle.loads(pickle.dumps(world)).module_state("garden", height=2) == {"count": 1}
    assert world.value("agent/ada", height=0) is None
    assert world.fork("later").rows("garden", "ages", height=0) == expected[4]
    async with world.connect(agent="ada") as ada:
        assert await ada.client.rows("garden", "ages", height=2) == expected[2]
    for height in (-1, 5):
        with pytest.raises(InvalidField, match=r"^height: .* 0 to 4"):
            world.rows("garden", "ages", height=height)


def test_the_history_has_a_row_for_each_key_after_each_block(world):
    ages = [
        (row["height"], row["time_ms"] - BEGINNING_MS, row["key"], row["value"])
        for row in world.history("garden", "ages")
    ]
    assert ages == [(2, 10, "ada", 1), (3, 20, "ada", 1), (3, 20, "bob", 2)]
    assert world.history("garden", "plants", heights=[2]) == [
        {"world_height": 2, "time_ms": BEGINNING_MS + 10, "key": "ada", "height": 100}
    ]
    with pytest.raises(NotFound, match="no table plant"):
        world.history("garden", "plant")


@pytest.mark.parametrize("method", ["table", "events"])
def test_a_mistyped_event_kind_is_reported(world, method, text_snapshot, monkeypatch):
    monkeypatch.setattr(world._chain.reporter, "strict", False)
    with pytest.warns(UserWarning, match=r"garden\.grwon.*garden\.grown"):
        assert len(getattr(world, method)(["garden.grwon", "garden.watered"])) == 2
    for kind in ("gardn.*", "agent.move"):
        with pytest.raises(NotFound) as caught:
            getattr(world.fork("strict", strict=True), method)(kind)
        assert str(caught.value) == text_snapshot
    for kind in ("garden.burnt", "garden.b*", "agent.moved"):
        assert getattr(world, method)(kind) == []


async def test_reprs_are_readable_and_hide_credentials(world):
    assert repr(world) == "<World 'world': height=3, seed='', modules=['garden']>"
    assert repr(world.agent("ada")) == "<WorldAgent 'ada' in 'world'>"
    async with world.connect(agent="ada") as ada:
        assert repr(ada) == "<ConnectedAgent 'ada' in 'world'>"
        assert not any(" at 0x" in repr(part) for part in (ada.agent, ada.client))
    assert "secret" not in repr(GatewayClient("http://ada:secret@127.0.0.1:1"))


def test_compare_distinguishes_two_runs_with_the_same_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    past = World()
    past.agent("ada")
    for name, place in (("a.tar", 1), ("b.tar", 2)):
        run = past.fork("run-0")
        run.agent("ada").act("agent.move", to=[place, 0])
        run.export(name)
    output = " ".join(CliRunner().invoke(app, ["compare", "b.tar", "--source", "a.tar"]).stdout.split())
    assert "run-0 (a.tar) height 1" in output
    assert "run-0 (a.tar) run-0 (b.tar)" in output


def test_a_mistyped_module_is_reported(world):
    with pytest.raises(NotFound, match=r" gardn;.*: garden$"):
        world.module_state("gardn")
    with pytest.warns(UserWarning, match=r" gardn;.*: garden$"):
        assert world.fork("lenient", strict=False).module_state("gardn") is None
    assert world.module_state("garden", height=0) is None


def test_a_fork_refuses_a_renamed_script_that_would_run_beside_the_old_one(world, tmp_path, text_snapshot):
    (tmp_path / "garden2.py").write_text(GARDEN)
    with pytest.raises(InvalidField, match=r"garden2 .* garden\b") as caught:
        world.fork("renamed", [tmp_path / "garden2.py"])
    assert str(caught.value) == text_snapshot


def test_a_parameter_named_seed_chooses_the_seeds_of_batch_run():
    def model(seed):
        return {"twice": 2 * seed}

    assert [row["twice"] for row in batch_run(model, {"seed": [3, 4]})] == [6, 8]


@pytest.mark.parametrize("ms", [1000, 1000.0, np.int64(1000), np.float64(1000)], ids=repr)
def test_a_step_takes_any_whole_number_of_milliseconds(ms):
    world = World()
    world.step(ms=ms)
    assert world.time_ms == BEGINNING_MS + 1000


@pytest.mark.parametrize("ms", [-5, 0.5, float("nan"), float("inf"), "5", None], ids=repr)
def test_step_rejects_a_duration_that_is_not_a_whole_number_of_milliseconds(ms):
    with pytest.raises(InvalidField, match=r"^ms: "):
        World().step(ms=ms)
