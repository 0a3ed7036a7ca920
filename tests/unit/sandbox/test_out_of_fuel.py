"""A call that runs out of fuel names the line of the script that was running."""

import pytest
import wasmtime

from agentworld.modules import engine
from agentworld_core.codec import encode_value
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, ModuleCall
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_core.world.state import StateDraft
from agentworld_core.world.tree import Tree
from agentworld_sandbox import scripts

FUEL = 2_000_000
SCRIPT = b"""\
import statistics
from agentworld import on, rows

def count():
    yield sum(range(10**9))

def descend(depth):
    return descend(depth - 1) if depth else max(range(10**9))

@on("x.builtin")
def builtin(state, action):
    state["n"] = 1
    sum(range(10**9))

@on("x.generator")
def generator(state, action):
    return list(count())

@on("x.comprehension")
def comprehension(state, action):
    return [0 for _ in range(10**9) if not state is state]

@on("x.library")
def library(state, action):
    statistics.quantiles([1, 2], n=10**9)

@on("x.deep")
def deep(state, action):
    descend(200)

@on("x.caught")
def caught(state, action):
    try:
        descend("x")
    except TypeError:
        sum(range(10**9))

@on("x.reads")
def reads(state, action):
    any(map(rows("t").get, map(str, range(10**9))))

@on("x.output")
def output(state, action):
    return [[0] * 1000] * 1000
"""
PLACES = {
    "builtin": "line 13, in builtin",
    "generator": "line 5, in count (called from x.py:17 in generator)",
    "comprehension": "line 21, in comprehension",
    "library": "line 25, in library",
    "deep": "line 8, in descend (called from x.py:29 in deep)",
    "caught": "line 36, in caught",
    "reads": "line 40, in reads",
    "output": "line 43, in output",
}


def input_for(rule):
    action = {"action_id": "", "actor_id": "ada", "kind": f"x.{rule}", "payload": {}}
    return encode_value({"ctx": {"module_id": "x"}, "state": b"", "action": encode_value(action)})


def empty_world():
    return StateReader(StateDraft(Tree.empty()))


def load(code):
    """Return a function that calls a module with an input and a fuel limit."""
    sandbox, artifact = engine(), content_id(code)
    sandbox.load(artifact, code)

    def call(data, fuel):
        limits = CallLimits(fuel=fuel, memory_bytes=2**23, output_bytes=2**18)
        return sandbox.call(
            ModuleCall(artifact=artifact, entry="reduce", input=data, limits=limits, world=empty_world())
        )

    return call


@pytest.fixture(scope="module", params=["module", "unit test"])
def call(request):
    if request.param == "module":
        return load(scripts.build_script("x.py", SCRIPT)[0])
    memory, _ = scripts.run("x", scripts.collect_files("x", "x.py", SCRIPT, None))
    return lambda data, fuel: scripts.call(memory, data, empty_world(), fuel=fuel)


@pytest.mark.parametrize("rule", PLACES)
def test_the_failure_names_the_running_line(call, rule):
    with pytest.raises(CallFailed) as failed:
        call(input_for(rule), FUEL)
    assert (failed.value.reason_code, failed.value.fuel_used) == ("out_of_fuel", None)
    assert failed.value.text == f'File "x.py", {PLACES[rule]}'


def test_a_call_that_stops_at_any_point_is_reported_as_out_of_fuel(call):
    texts = set()
    for fuel in range(0, 150_000, 997):
        with pytest.raises(CallFailed) as failed:
            call(input_for("generator"), fuel)
        assert failed.value.reason_code == "out_of_fuel"
        texts.add(failed.value.text)
    assert "" in texts  # no rule had started
    assert all(text.startswith('File "x.py", line ') for text in texts - {""})


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ("(i64.const 4)", "here"),
        ("unreachable", ""),
        ("(loop (br 0)) (i64.const 4)", ""),
        ("(i64.const -1)", ""),
        ("(drop (call $read (i32.const 0) (i32.const 4) (i32.const 0) (i32.const 0))) (i64.const 4)", ""),
    ],
)
def test_the_export_that_locates_the_line_cannot_change_the_outcome(body, text):
    module = f"""(module
      (import "agentworld" "read" (func $read (param i32 i32 i32 i32) (result i32)))
      (memory (export "memory") 1) (data (i32.const 0) "here")
      (func (export "alloc") (param i32) (result i32) (i32.const 64))
      (func (export "reduce") (param i32 i32) (result i64) (loop (br 0)) (i64.const 0))
      (func (export "locate_out_of_fuel") (param i32 i32) (result i64) {body}))"""
    with pytest.raises(CallFailed) as failed:
        load(bytes(wasmtime.wat2wasm(module)))(b"", FUEL)
    assert (failed.value.reason_code, failed.value.text, failed.value.fuel_used) == ("out_of_fuel", text, None)
