"""The offline ``agentworld module`` commands: ``check``, ``run``, ``compare`` and ``build``."""

import errno
import json
import os
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli import json_values
from agentworld_cli.app import FAILED, USAGE, app
from agentworld_cli.commands import module as modules
from agentworld_core.codec import encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from tests.unit.sandbox.wat import module

pytestmark = pytest.mark.quick


COMMANDS = modules
"""Importing the module registers its commands."""
EXAMPLE = Path(__file__).parents[4] / "examples" / "modules" / "counter"


def invoke(*words: object) -> Result:
    return CliRunner().invoke(app, ["module", *(str(word) for word in words)])


def test_check_prints_the_hash_size_and_entry_points():
    result = invoke("check", EXAMPLE / "counter.wasm", "-o", "json")
    manifest = json.loads((EXAMPLE / "manifest.json").read_text())
    assert json.loads(result.stdout) == {
        "wasm_hash": manifest["wasm_hash"],
        "bytes": (EXAMPLE / "counter.wasm").stat().st_size,
        "entry": "reduce",
        "batch_entry": "reduce_batch",
    }
    assert content_id((EXAMPLE / "counter.wasm").read_bytes()) in invoke("check", EXAMPLE / "counter.wasm").stdout


def test_check_reports_an_invalid_module(tmp_path):
    for name, content, words in (("text", b"(module)", "binary"), ("other", module(), "call")):
        (tmp_path / name).write_bytes(content)
        result = invoke("check", tmp_path / name, "--entry", "call")
        assert result.exit_code == FAILED
        assert "invalid_module" in result.stderr
        assert words in result.stderr
    missing = invoke("check", tmp_path / "missing")
    assert (missing.exit_code, os.strerror(errno.ENOENT) in missing.stderr) == (FAILED, True)


def test_run_keeps_the_state_between_calls(tmp_path):
    words = ("run", EXAMPLE / "counter.wasm", "-i", EXAMPLE / "input.json", "--state", tmp_path / "state", "-o", "json")
    totals = []
    for _ in range(3):
        result = invoke(*words)
        assert result.exit_code == 0, result.stderr
        totals.append(json.loads(result.stdout)["output"]["emits"][0]["payload"]["total"])
    assert totals == [5, 10, 15]
    assert (tmp_path / "state").read_bytes() == encode_value([15, 3])


def test_run_prints_the_output_and_the_fuel():
    result = invoke("run", EXAMPLE / "counter.wasm", "-i", EXAMPLE / "input.json")
    assert "fuel used" in result.stdout
    assert '"total": 5' in result.stdout
    assert '"$cbor": [' in result.stdout


TOWN = """from agentworld import near, on, rows

players = rows("players")


@on("town.pay")
def pay(state, action):
    players[action.actor]["gold"] -= 1
    players["bob"] = {"gold": 1}
    return [len(players), [one.id for one in near(0, 0, 5)]]
"""


@pytest.mark.slow
def test_run_reads_a_world_file_and_writes_changed_rows_back(tmp_path):
    (rules := tmp_path / "town.py").write_text(TOWN)
    action = {"action_id": "a1", "actor_id": "ada", "kind": "town.pay", "payload": {}}
    call = {"ctx": {"module_id": "town"}, "action": {"$cbor": action}}
    (given := tmp_path / "input.json").write_text(json.dumps(call))
    places = {"agent/ada": {"position": [-3, 4]}, "agent/eve": {"position": [-4, 4]}}
    (world := tmp_path / "world.json").write_text(json.dumps({**places, "row/town/players/ada": {"gold": 5}}))
    words = ("run", rules, "-i", given, "--world", world, "-o", "json")
    outputs = [json.loads(invoke(*words).stdout)["output"] for _ in range(2)]
    assert [output["result"] for output in outputs] == [[2, ["ada"]], [2, ["ada"]]]
    assert outputs[0]["rows"] == {"players/ada": {"gold": 4}, "players/bob": {"gold": 1}}
    rows = {"row/town/players/ada": {"gold": 3}, "row/town/players/bob": {"gold": 1}}
    assert json.loads(world.read_text()) == {**places, **rows}
    for wrong in ("[]", '{"agent/ada": [1, 2]}', '{"players/ada": 1}', '{"row/town/ada": 1}'):
        world.write_text(wrong)
        result = invoke(*words)
        assert (result.exit_code, "--world" in result.stderr) == (FAILED, True), wrong


WALLS = """from agentworld import on, rows

walls = rows("walls")


@on("maze.build")
def build(state, action):
    found = [list(state), state["z"] == (1,), list(walls.get("x", {})), walls.get("x") == {"to": (3, 4), "a": 0}]
    walls["x"] = {"to": (3, 4), "a": 0}
    return found
"""


@pytest.mark.slow
def test_run_keeps_the_order_and_the_tuples_of_the_state_and_the_world_file(tmp_path):
    (rules := tmp_path / "maze.py").write_text(WALLS)
    action = {"action_id": "a1", "actor_id": "ada", "kind": "maze.build", "payload": {}}
    state = {"z": {"$tuple": [1]}, "a": 0}
    call = {"ctx": {"module_id": "maze"}, "action": {"$cbor": action}, "state": {"$cbor": state}}
    (given := tmp_path / "input.json").write_text(json.dumps(call))
    words = ("run", rules, "-i", given, "--world", tmp_path / "world.json", "-o", "json")
    results = [json.loads(invoke(*words).stdout)["output"]["result"] for _ in range(2)]
    assert results == [[["z", "a"], True, [], False], [["z", "a"], True, ["to", "a"], True]]


def batch_answering(body: str) -> bytes:
    """Return a module that answers each single call with the byte ``a0``, and runs ``body`` for a batch."""
    data = '(data (i32.const 0) "\\a0\\81\\41\\a0\\81\\41\\a1\\83\\41\\a0\\41\\a0\\41\\a0")'
    entry = f'(func (export "reduce_batch") (param $at i32) (param $len i32) (result i64) {body})'
    return module("(call $pack (i32.const 0) (i32.const 1))", extra=data + entry)


@pytest.mark.parametrize(
    ("answer", "exit_code"),
    [
        pytest.param("(call $pack (i32.const 1) (i32.const 3))", 0, id="same"),
        pytest.param("(call $pack (i32.const 4) (i32.const 3))", FAILED, id="different"),
        pytest.param("(call $pack (i32.const 7) (i32.const 7))", FAILED, id="too-many"),
        pytest.param("(call $pack (local.get $at) (local.get $len))", FAILED, id="not-a-list"),
        pytest.param("(unreachable)", FAILED, id="trap"),
    ],
)
def test_compare_checks_batch_outputs_against_single_calls(tmp_path, answer, exit_code, text_snapshot):
    (tmp_path / "m.wasm").write_bytes(batch_answering(answer))
    result = invoke("compare", tmp_path / "m.wasm", "-i", EXAMPLE / "input.json", "--items", 2)
    assert result.exit_code == exit_code
    # The details of a trap come from wasmtime.
    assert "".join(result.output.splitlines()[0].partition(": trap")[:2]).strip() == text_snapshot


def test_compare_passes_the_state_from_one_item_to_the_next(tmp_path):
    words = ("compare", EXAMPLE / "counter.wasm", "-i", EXAMPLE / "input.json", "-o", "json", "--items", 30)
    shown = json.loads(invoke(*words).stdout)
    assert (shown["items"], shown["answers"]) == (30, 30)
    assert shown["fuel_of_batch"] < shown["fuel_of_calls"]
    (tmp_path / "raw").write_bytes(encode_value([1]))
    refused = invoke("compare", EXAMPLE / "counter.wasm", "-i", tmp_path / "raw")
    assert refused.exit_code == FAILED
    assert "--input" in refused.stderr


def test_run_passes_binary_input_and_output_through(tmp_path):
    (tmp_path / "echo.wasm").write_bytes(module())
    (tmp_path / "input.bin").write_bytes(b"\xff\xfe no document")
    result = invoke("run", tmp_path / "echo.wasm", "-i", tmp_path / "input.bin", "-o", "json")
    assert json.loads(result.stdout)["output"] == {"$hex": b"\xff\xfe no document".hex()}


@pytest.mark.parametrize("name", ["INPUT.JSON", "input.txt", "input"])
def test_json_input_is_detected_by_content_regardless_of_file_name(tmp_path, name):
    (tmp_path / name).write_bytes((EXAMPLE / "input.json").read_text().encode("utf-16"))
    result = invoke("run", EXAMPLE / "counter.wasm", "-i", tmp_path / name, "-o", "json")
    assert json.loads(result.stdout)["output"]["emits"][0]["payload"]["total"] == 5


def test_run_reports_why_a_call_failed(tmp_path):
    run = ("run", EXAMPLE / "counter.wasm", "-i", EXAMPLE / "input.json")
    for more, reason in ((("--fuel", 5), "out_of_fuel"), (("--entry", "call"), "exports")):
        result = invoke(*run, *more)
        assert result.exit_code == FAILED
        assert reason in result.stderr
        assert not result.stdout
    (tmp_path / "empty.json").write_text("{}")
    assert "the input has no ctx" in invoke("run", EXAMPLE / "counter.wasm", "-i", tmp_path / "empty.json").stderr
    assert invoke(*run, "--fuel", -1).exit_code == USAGE
    assert "max_fuel" in invoke(*run, "--fuel", 2**70).stderr


@pytest.mark.parametrize("text", ["", "{", '{"$hex": "0"}', '{"$hex": 1}', "[1e400]", "[" * 100_000, "[NaN]"])
def test_invalid_json_input_is_refused(tmp_path, text):
    (tmp_path / "input.json").write_text(text)
    result = invoke("run", EXAMPLE / "counter.wasm", "-i", tmp_path / "input.json")
    assert result.exit_code == FAILED
    assert "--input" in result.stderr


def test_state_option_requires_a_map_as_input(tmp_path, text_snapshot):
    for name, content in (("a.json", b"[1]"), ("a.bin", b"\x01"), ("b.bin", b"\xff")):
        (tmp_path / name).write_bytes(content)
        result = invoke("run", EXAMPLE / "counter.wasm", "-i", tmp_path / name, "--state", tmp_path / "state")
        assert result.exit_code == FAILED
        assert "--state" in result.stderr
        assert result.stderr.split(": ")[1].strip() == text_snapshot


@pytest.mark.parametrize(
    "value",
    [
        None,
        True,
        0,
        -(2**63),
        2**64 - 1,
        "text",
        b"",
        b"\xff",
        [1, [b"\x01"]],
        {"a": {"b": b"\x00"}},
        encode_value([1, {"x": b""}]),
    ],
)
def test_values_round_trip_through_their_json_form(value):
    assert json_values.parse(json.dumps(json_values.render(value)), field="x") == value


def test_integer_above_64_bits_is_refused():
    with pytest.raises(InvalidField):
        json_values.parse(str(2**64), field="x")


@pytest.mark.slow
def test_build_lists_the_kinds_of_all_subscriptions(tmp_path):
    kinds = [f"lake.a{number:02}" for number in range(20)]
    (script := tmp_path / "lake.py").write_text(
        f"from agentworld import on\nfor kind in {kinds}: on(kind)(lambda *_: 1)"
    )
    assert json.loads(invoke("build", script, "-o", "json").stdout)["action_kinds"] == kinds


@pytest.mark.slow
def test_build_writes_the_wasm_file_and_manifest_of_a_python_script(tmp_path, text_snapshot):
    script = tmp_path / "My lake.py"
    script.write_text('from agentworld import on\n\n@on("lake.fish")\ndef fish(state, action):\n    return 7\n')
    result = invoke("build", script, "--into", tmp_path / "built")
    assert (result.exit_code, "lake.fish" in result.stdout) == (0, True), result.output
    code = (tmp_path / "built" / "My lake.wasm").read_bytes()
    manifest = json.loads((tmp_path / "built" / "My lake.json").read_text())
    assert (manifest["module_id"], manifest["wasm_hash"]) == ("my-lake", content_id(code))
    assert json.loads(invoke("check", script, "-o", "json").stdout)["wasm_hash"] == content_id(code)

    script.with_suffix(".json").write_text('{"fish": "data of somebody"}')
    refused = invoke("build", script)
    assert (refused.exit_code, refused.stderr) == (FAILED, text_snapshot)
    script.write_text("def fish(:\n")
    assert 'lake.py", line 1' in invoke("build", script).stderr
