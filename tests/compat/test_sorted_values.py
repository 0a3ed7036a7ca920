"""A module of 0.6.0 keeps its sorted dicts and its lists in every protocol version, until it is built again."""

import dataclasses
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest

from agentworld.debugging import find_changes, rerun
from agentworld.world import World
from agentworld_core.codec import decode_value
from agentworld_core.world.kernel import step
from agentworld_core.world.modules.state_records import RowRecord
from agentworld_core.world.state import ORDERED_VALUES
from agentworld_sandbox import WasmSandbox
from agentworld_sandbox.scripts import build_script
from tests.compat.conftest import RELEASE_7
from tests.unit.agentworld.test_parameters import invoke
from tests.unit.core.world.modules.governed import GovernedWorld

SHELF = b"""
from agentworld import emit, on, rows, start

start({"zoe": (1,), "al": 2})

@on("shelf.fill")
def fill(state, action):
    rows("boxes")["a"] = {"zoe": (1,), "al": 2}
    emit("shelf.filled", zoe=(1,), al=2)

@on("shelf.grow")
def grow(state, action):
    seen = repr(state)
    state.pop("b", None)
    state["b"] = (3,)
    return seen
"""
SORTED, GIVEN = "{'al': 2, 'zoe': [1]}", "{'zoe': (1,), 'al': 2}"


@pytest.fixture
def recorded(tmp_path) -> Path:
    with tarfile.open(RELEASE_7 / "sorted.tar.xz") as archive:
        for item in archive:
            (tmp_path / item.name).write_bytes(archive.extractfile(item).read())
    return tmp_path


def test_the_world_replays_to_its_root(recorded):
    result = invoke("verify", recorded / "export.tar", "--replay")
    assert result.exit_code == 0, result.output
    assert "768e1cec8dc3c75bc15b8375711fc9bc8f8f2479927f50cc9a8309d4b97ff671" in result.output


def test_debug_lists_the_calls_that_depend_on_order_or_tuples_and_no_others(recorded):
    changes = find_changes(recorded / "export.tar", recorded / "line.py")
    assert [(run.height, run.recorded.results["line"], run.outcome.results["line"]) for run in changes] == [
        (6, "al", "charlotte"),
        (7, "zoe", "charlotte"),
        (8, "tea", "water"),
        (11, False, True),
        (16, ["lantern"], ["axe"]),
    ]
    result = invoke("debug", "--from", 1, recorded / "line.py", "--source", recorded / "export.tar")
    assert result.exit_code == 5
    assert "5 of 15 actions and beats in blocks 1 to 16 would change" in result.output
    assert "has protocol version 7" in result.output


def test_debug_does_the_same_for_an_old_module_in_a_new_world(recorded):
    world = World(recorded / "line.wasm")
    receipts = [world.agent(name).act("line.ask") for name in ("charlotte", "al")]
    served = world.agent("al").act("line.serve")
    script = recorded / "line.py"
    assert [run.action_id for run in find_changes(world, script)] == [served.action_id]
    script.write_text(
        script.read_text().replace("import emit,", "import migration, emit,")
        + '@migration("add", in_new_worlds=True)\ndef add(state):\n    state["a"] = (1,)\n'
    )
    assert [run.action_id for run in find_changes(world, script)] == [served.action_id]
    run = rerun(world, receipts[1], script)
    assert run.same
    assert not any("another result" in note for note in run.notes)


def activate(world: GovernedWorld, code: bytes, manifest: dict[str, Any], version: str = "1.0.0") -> None:
    world.put(code)
    activation = {"module_id": manifest["module_id"], "version": version}
    world.decide({"register": [{**manifest, "version": version}], "activate": [activation]})


def result_of(world: GovernedWorld, kind: str, actor: str = "al", **payload: Any) -> Any:
    receipt = world.do(actor, kind, payload)
    assert receipt.ok, receipt.message
    return (receipt.results or {}).get(kind.partition(".")[0])


def test_a_running_world_upgrades_and_an_old_module_sees_no_difference(recorded):
    world = GovernedWorld(rules=ORDERED_VALUES - 1, sandbox=WasmSandbox.with_user_cache())
    world.enter("al", "charlotte")
    activate(world, (recorded / "line.wasm").read_bytes(), json.loads((recorded / "line.json").read_text()))
    activate(world, *build_script("shelf.py", SHELF))

    def read_box() -> str:
        return repr(decode_value(world.tree.get(RowRecord.key("shelf", "boxes/a"))))

    assert result_of(world, "shelf.grow")
    assert result_of(world, "shelf.grow") == "{'b': [3], 'al': 2, 'zoe': [1]}"
    result_of(world, "shelf.fill")
    assert read_box() == SORTED
    before = result_of(world, "line.look")
    assert before.endswith(f"{SORTED}, [{SORTED}]]")
    assert f'"{SORTED}"' in before

    upgrade = dataclasses.replace(world.next_input([]), rules=ORDERED_VALUES)
    world.tree = step(world.tree, upgrade, world.sandbox).tree
    result_of(world, "shelf.fill")
    assert read_box() == GIVEN
    assert result_of(world, "line.look") == before
    result_of(world, "shelf.grow")
    assert result_of(world, "shelf.grow") == "{'al': 2, 'zoe': [1], 'b': (3,)}"

    activate(world, *build_script("line.py", (recorded / "line.py").read_bytes()), "1.0.1")
    for name in ("charlotte", "al"):
        result_of(world, "line.ask", name)
    result_of(world, "line.build", x=3, y=4)
    for item in ("lantern", "axe"):
        result_of(world, "line.pack", item=item)
    result_of(world, "shelf.fill")
    seen = result_of(world, "line.look")
    assert seen.endswith(f"{{'al': {{'lantern': (1, 2), 'axe': (1, 2)}}}}, {GIVEN}, [{GIVEN}]]")
    assert "{'zoe': [1], 'al': 2}" in seen

    # The old code gets the data that the new code has stored, in the only form that it can decode.
    activate(world, (recorded / "line.wasm").read_bytes(), json.loads((recorded / "line.json").read_text()), "1.0.2")
    seen = result_of(world, "line.look")
    assert seen.endswith(f"{{'al': {{'axe': [1, 2], 'lantern': [1, 2]}}}}, {SORTED}, [{SORTED}]]")
    assert "'walls': [[3, 4]]" in seen
    assert result_of(world, "line.serve") == "al"


def test_a_rollback_returns_to_an_old_module_with_its_data(recorded):
    world = GovernedWorld(rules=ORDERED_VALUES, sandbox=WasmSandbox.with_user_cache())
    world.enter("al", "charlotte")
    activate(world, (recorded / "line.wasm").read_bytes(), json.loads((recorded / "line.json").read_text()))
    result_of(world, "line.pack", item="lantern")
    before = result_of(world, "line.look")
    activate(world, *build_script("line.py", (recorded / "line.py").read_bytes()), "1.0.1")
    result_of(world, "line.pack", item="axe")
    result_of(world, "line.build", x=3, y=4)
    world.decide({"rollback": [{"module_id": "line", "reason": "test"}]})
    assert result_of(world, "line.look") == before
