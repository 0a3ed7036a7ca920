"""An in-process world has high limits, and names the line and the remedy when a rule exceeds one."""

import pytest
from typer.testing import CliRunner

from agentworld.testing import call
from agentworld.world import RuleFailed, RuleFailedWarning, World
from agentworld_cli.app import app
from agentworld_client.errors import ActionNotTaken, VerificationFailed
from tests.unit.agentworld.scripts import create_script_fixture, import_script

CROWD = """from agentworld import chance, emit, every_beat, on, rows

people = rows("people")

@on("crowd.count")
def count(state, action, up_to: int):
    total = 0
    while total < up_to: total += 1
    return total

@every_beat()
def live(state):
    for number in range(10_000):
        person = people.setdefault(str(number), {"x": 0, "y": 0, "age": 0})
        person["x"], person["y"] = chance(100), chance(100)
        person["age"] += 1
    for key, person in people.items():
        emit("crowd.aged", key=key, age=person["age"])

@on("crowd.spin")
def spin(state, action):
    while True: pass

@on("crowd.exceed")
def exceed(state, action, limit: str):
    if limit == "rows":
        people.update({str(number): 1 for number in range(1025)})
    elif limit == "events":
        for _ in range(65): emit("crowd.said")
    elif limit == "output":
        emit("crowd.said", text="x" * 300_000)
    elif limit == "row":
        people["ada"] = "x" * 5_000
    else:
        state["grass"] = [1] * 250 * 250
"""
CENSUS = """from agentworld import on_event

@on_event("crowd.aged")
def count(state, event):
    state["heard"] = state.get("heard", 0) + 1
"""
ON_NODES = 10_000_000


crowd = create_script_fixture("crowd.py", CROWD)


def test_one_rule_steps_ten_thousand_rows_and_emits_an_event_for_each(crowd, tmp_path):
    signed, fast = World(crowd, strict=True), World(crowd, strict=True, fast=True)
    for world in (signed, fast):
        world.step(ms=1_000)
        assert [person["age"] for person in world.rows("crowd", "people").values()] == [1] * 10_000
        assert len(world.events("crowd.aged")) == 10_000
    assert fast.verify(tmp_path / "run.tar").state_root == signed.state_root
    result = CliRunner().invoke(app, ["verify", "--replay", str(tmp_path / "run.tar")])
    assert result.exit_code == 0, result.output


def test_another_module_receives_all_of_these_events(crowd, tmp_path):
    (tmp_path / "census.py").write_text(CENSUS)
    world = World([crowd, tmp_path / "census.py"], strict=True, fast=True)
    world.step(ms=1_000)
    assert world.module_state("census") == {"heard": 10_000}


def test_an_endless_loop_ends_with_its_line(crowd):
    with pytest.raises(RuleFailed, match=r'(?s)endless loop.*stopped at: File "crowd.py", line 22, in spin'):
        World(crowd, strict=True).agent("ada").act("crowd.spin")


def test_a_copy_keeps_the_limits_of_its_source_and_names_the_setting(crowd, tmp_path):
    World(crowd, fuel_limit=ON_NODES).export(tmp_path / "run.tar")
    copy = World.from_source(tmp_path / "run.tar", strict=True)
    for limit in ("rows", "events", "output"):
        with pytest.raises(RuleFailed, match="raise fuel_limit"):
            copy.agent("ada").act("crowd.exceed", limit=limit)
        assert copy.fork("generous", fuel_limit=10**9).agent("ada").act("crowd.exceed", limit=limit).ok


@pytest.mark.parametrize(("limit", "remedy"), [("state", "keep large data in rows"), ("row", "split it")])
def test_a_limit_that_no_setting_raises_names_its_remedy(crowd, limit, remedy):
    with pytest.raises(RuleFailed, match=remedy):
        World(crowd, strict=True, fast=True).agent("ada").act("crowd.exceed", limit=limit)


def test_a_failure_names_the_line_and_the_setting_and_a_fork_can_raise_the_limit(crowd):
    world = World(crowd, strict=True, fuel_limit=ON_NODES)
    with pytest.raises(RuleFailed, match=r'(?s)raise fuel_limit.*stopped at: File "crowd.py", line 8, in count'):
        world.agent("ada").act("crowd.count", up_to=200_000)
    assert "line 8" not in str(world.events("module.call_failed"))
    generous = world.fork("generous", fuel_limit=1_000_000_000)
    for fork in (generous, generous.fork("inherits")):
        assert fork.agent("ada").act("crowd.count", up_to=200_000).results == {"crowd": 200_000}


def test_a_lenient_world_names_the_line_at_a_beat_and_the_setting_in_a_refusal(crowd):
    world = World(crowd, fuel_limit=ON_NODES, strict=False)
    with pytest.warns(RuleFailedWarning, match=r'(?s)at a beat.*stopped at: File "crowd.py", line 1[3-6], in live'):
        world.step(ms=1_000)
    with pytest.raises(ActionNotTaken, match=r"crowd failed: it needs more than the world's fuel limit of .*: raise"):
        world.agent("ada").act("crowd.spin")


def test_export_explains_that_a_native_run_has_exceeded_the_fuel(crowd, tmp_path):
    world = World(crowd, native=True, strict=True, fuel_limit=ON_NODES)
    world.agent("ada").act("crowd.count", up_to=200_000)
    with pytest.raises(VerificationFailed, match=r"(?s)height 2.*CPython.*crowd.count.*fuel_limit above 10_000_000"):
        world.export(tmp_path / "run.tar")
    assert not (tmp_path / "run.tar").exists()


def test_a_unit_test_shows_the_fuel_and_can_have_the_limit_of_its_world(crowd, monkeypatch):
    rules = import_script(crowd, monkeypatch)
    with pytest.raises(AssertionError, match="pass it as fuel_limit"):
        call(rules["count"], {}, {"up_to": 50_000})
    assert 10**7 < (call(rules["count"], {}, {"up_to": 50_000}, fuel_limit=10**8).fuel_used or 0) < 10**8
    assert len(call(rules["exceed"], {}, {"limit": "events"}, fuel_limit=10**8).events) == 65
