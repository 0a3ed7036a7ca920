"""Rules store floats, and get the same values in the kernel, in a native world and in the fast mode."""

import json
import lzma
from pathlib import Path

import numpy as np
import pytest
from gymnasium import spaces
from typer.testing import CliRunner

from agentworld.modules import engine
from agentworld.native import NativeScript
from agentworld.pettingzoo import WorldEnv
from agentworld.world import RuleFailed, World
from agentworld_cli.app import app
from agentworld_client.description import described_by
from agentworld_client.errors import ActionNotTaken
from agentworld_client.mcp.tool_schemas import PortableSchema
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.state import FLOATS
from agentworld_sandbox.scripts import build_script
from tests.unit.agentworld.scripts import create_script_fixture
from tests.unit.client.mcp.tool_subset import assert_portable
from tests.unit.core.world.modules.governed import GovernedWorld

RULES = """
from typing import Literal
from agentworld import emit, on, rows, start, view

start({"wind": 0.25, "one": 1})
boats = rows("boats")

@on("sea.sail")
def sail(state, action, speed: float, drag: float = 1, nets: int = 1):
    state["wind"] += speed / 3
    boats[action.actor] = {"speed": speed, "zero": -0.0}
    emit("sea.sailed", speed=speed)
    return [speed, drag, nets]

@on("sea.steer")
def steer(state, action, force: list[float], loads: dict[str, float | None] = {}, gear: Literal[0.5, 1.0, 2] = 2):
    return [force, loads, gear]

@on("sea.store")
def store(state, action):
    state["one"] = boats["any"] = action.payload["value"]

@on("sea.spoil")
def spoil(state, action, place: str, text: str):
    value = {"x": [float(text)]}
    if place == "state":
        state["bad"] = value
    elif place == "row":
        boats["bad"] = value
    elif place == "event":
        emit("sea.spoiled", bad=value)
    else:
        return value

@view
def observe(state, agent):
    return state["wind"]
"""


script = create_script_fixture("sea.py", RULES)


@pytest.fixture(params=[{}, {"native": True}, {"fast": True}], ids=["kernel", "native", "fast"])
def world(request, script):
    template = World(script, strict=True, **request.param)
    template.agent("ada")
    return template.fork("run")


def result_of(world, kind, **payload):
    """Return the ``repr`` of an action's result, which unlike ``==`` tells 1.0 from 1 and 0.0 from -0.0."""
    return repr(world.agent("ada").act(kind, **payload).results["sea"])


def test_floats_are_kept_in_the_state_rows_events_results_and_views(world):
    assert result_of(world, "sea.sail", speed=0.1) == "[0.1, 1.0, 1]"
    assert world.module_state("sea")["wind"] == world.view("ada")["views"]["sea"] == 0.25 + 0.1 / 3
    assert repr(world.rows("sea", "boats")) == "{'ada': {'speed': 0.1, 'zero': 0.0}}"
    assert [event.data["speed"] for event in world.events(kind="sea.sailed")] == [0.1]
    assert result_of(world, "sea.sail", speed=np.float32(0.5), drag=np.float64(0.1)) == "[0.5, 0.1, 1]"
    for value in (1.0, 1, 1.0):  # these are different stored values
        world.agent("ada").act("sea.store", value=value)
        assert repr(world.module_state("sea")["one"]) == repr(world.rows("sea", "boats")["any"]) == repr(value)
    world.verify()


def test_a_float_field_takes_an_integer_but_an_int_field_takes_no_float(world):
    for speed in (2, 2, 2**53 - 1, 2**53 + 1, 2**63 + 1025, -(2**62) - 513):
        assert result_of(world, "sea.sail", speed=speed) == repr([float(speed), 1.0, 1])
    assert result_of(world, "sea.steer", force=[1, 0.5], loads={"a": 2, "b": None}, gear=1) == (
        "[[1.0, 0.5], {'a': 2.0, 'b': None}, 1.0]"
    )
    assert result_of(world, "sea.steer", force=[]) == "[[], {}, 2]"
    world = world.fork("lenient", strict=False)
    with pytest.raises(ActionNotTaken, match=r"nets must be a whole number, not 3\.0"):
        result_of(world, "sea.sail", speed=1, nets=3.0)
    with pytest.raises(ActionNotTaken, match="speed must be a number, not True"):
        result_of(world, "sea.sail", speed=True)


def test_nan_and_infinity_are_refused_with_their_place(world):
    for place, text in {"state": "nan", "row": "inf", "event": "-inf", "result": "nan"}.items():
        path = "result" if place == "result" else "bad"
        with pytest.raises(RuleFailed, match=rf"{path}\.x\.0: a float that is kept must be finite, not {text}"):
            world.agent("ada").act("sea.spoil", place=place, text=text)


def test_a_box_action_is_passed_on_as_it_is(script):
    class Sea(WorldEnv):
        def action(self, agent, choice):
            return "sea.steer", {"force": choice}

        def encode_view(self, view):
            return np.array([view["views"]["sea"]], np.float32)

        def rewards(self, events):
            return {}

    box = spaces.Box(-1, 1, (2,), seed=1)
    env = Sea(script, ["ada"], action_space=box, observation_space=spaces.Box(0, 1, (1,)), fast=True)
    env.reset(seed=1)
    choice = box.sample()
    assert env.step({"ada": choice})[4]["ada"]["receipt"].results["sea"][0] == choice.tolist()


def test_the_description_and_the_tool_schema_say_number():
    code, manifest = build_script("sea.py", RULES.encode())
    module = json.loads(json.dumps(described_by([(parse_manifest(manifest), code)], FLOATS)))["modules"]["sea"]
    assert module["start"] == {"wind": 0.25, "one": 1}
    assert module["actions"]["sea.sail"]["properties"]["speed"] == {"type": "number"}
    tool = PortableSchema(module["actions"]["sea.steer"])
    assert_portable(tool.published)
    assert tool.published["properties"]["force"] == {"type": "array", "items": {"type": "number"}}
    assert tool.decode({"force": [0.5], "loads_json": '{"a": 2.5}'}) == {"force": [0.5], "loads": {"a": 2.5}}


def test_a_range_does_not_limit_a_float():
    source = RULES.replace("speed: float", "speed: Annotated[float, range(0, 1)]").replace("Literal\n", "*\n")
    with pytest.raises(InvalidField, match="cannot limit a float"):
        build_script("sea.py", source.encode())


HALVING = 'from agentworld import on\n@on("sea.halve")\ndef halve(state, action):\n    state["a"] = 1 / 2\n'


@pytest.mark.parametrize("rules", [FLOATS - 1, FLOATS])
def test_a_new_module_keeps_no_floats_in_an_old_world(rules):
    code, manifest = build_script("sea.py", HALVING.encode())
    world = GovernedWorld(rules=rules, sandbox=engine())
    world.enter("ada")
    world.put(code)
    world.decide({"register": [manifest], "activate": [{"module_id": "sea", "version": "1.0.0"}]})
    refusal = 'sea failed: File "sea.py", line 3, in halve: TypeError: a: a float cannot be kept; use // or round() to '
    assert world.do("ada", "sea.halve", {}).message == ("" if rules == FLOATS else refusal + "get an int")


def test_module_run_lets_a_script_store_floats(tmp_path):
    (tmp_path / "sea.wasm").write_bytes(build_script("sea.py", HALVING.encode())[0])
    action = {"action_id": "0", "actor_id": "ada", "kind": "sea.halve", "payload": {"by": 1.5}}
    (tmp_path / "in.json").write_text(json.dumps({"ctx": {"module_id": "sea"}, "action": {"$cbor": action}}))
    words = ["module", "run", str(tmp_path / "sea.wasm"), "-i", str(tmp_path / "in.json"), "-o", "json"]
    assert json.loads(CliRunner().invoke(app, words).stdout)["output"]["new_state"] == {"$cbor": {"a": 0.5}}


def test_a_native_script_keeps_no_floats_in_an_old_world(tmp_path):
    (tmp_path / "sea.py").write_text(HALVING, encoding="utf-8")
    action = {"action_id": "0", "actor_id": "ada", "kind": "sea.halve", "payload": {}}
    with pytest.raises(TypeError, match="a: a float cannot be kept"):
        NativeScript(tmp_path / "sea.py").call({"ctx": {}, "action": action})


def test_a_module_of_an_earlier_release_still_works_and_is_shielded_from_floats(tmp_path):
    archive = Path(__file__).parents[2] / "compat/release-3/rules.tar.xz"
    (tmp_path / "rules.tar").write_bytes(lzma.decompress(archive.read_bytes()))
    agent = World.from_source(tmp_path / "rules.tar", strict=False).agent("newcomer")
    assert agent.act("job.add", name="rowing").ok
    with pytest.raises(ActionNotTaken, match=r"payload\.name: is a float, which jobs cannot read"):
        agent.act("job.add", name=0.5)
