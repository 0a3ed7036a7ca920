"""A world of protocol version 6 replays on another CPU architecture and on other builds of the engine."""

import json
import struct
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from agentworld.world import RuleFailedWarning, World
from agentworld_core.codec import encode_value
from agentworld_core.hashing import content_id
from agentworld_sandbox.instrumentation import FRAME_SLOTS, STACK_LIMIT
from tests.compat.engine_vectors import VECTORS
from tests.unit.sandbox.wat import module

ROOT = Path(__file__).resolve().parents[2]
ENGINES = {"arm64": "on aarch64", "older": "wasmtime 45.", "musl": "on x86_64"}
"""The directories that hack/other-engines creates, each with a part of its engine's name."""

RULES = """
import json
import math

from agentworld import emit, every_beat, on, refuse, rows, start

start({"beats": 0})
items = rows("items")


def nest(wrap, depth):
    value = 1.5
    for _ in range(depth):
        value = wrap(value)
    return value


def descend(depth):
    return 0 if depth == 0 else 1 + descend(depth - 1)


def spin(_):
    while True:
        pass


def store_rows(count):
    for number in range(count):
        items[str(number)] = number


def emit_many(count):
    for number in range(count):
        emit("test.counted", number=number)


def print_cycle(_):
    cycle = []
    cycle.append(cycle)
    return repr(cycle)


CASES = {
    "exception": lambda size: {}[size],
    "refusal": lambda size: refuse(f"not {size}"),
    "endless loop": spin,
    "memory": lambda size: len(bytes(size)),
    "recursion": descend,
    "chain of errors": lambda size: len(str(nest(lambda cause: ValueError(1, cause), size))),
    "cycle": print_cycle,
    "deep JSON": lambda size: len(json.dumps(nest(lambda value: [value], size))),
    "deep key": lambda size: len({nest(lambda value: (value,), size)}),
    "deep result": lambda size: nest(lambda value: [value], size),
    "large result": lambda size: "x" * size,
    "rows": store_rows,
    "events": emit_many,
    "floats": lambda size: [math.sin(size), math.exp(size / 7), size**0.3, round(size / 3, 2), 5e-324 * size],
    "invalid event": lambda size: emit("Not a Kind" * size),
    "NaN": lambda size: math.inf * size - math.inf,
}


@on("test.run")
def run(state, action, case: str, size: int):
    return CASES[case](size)


@every_beat()
def count(state):
    state["beats"] += 1


@every_beat()
def fail(state):
    descend(-1)
"""
PYTHON_CASES = {
    "exception": [1],
    "refusal": [1],
    "endless loop": [0],
    "memory": [1000, 20_000_000],
    "recursion": [20, 5000],
    "chain of errors": [10, 1900, 2000, 2200],
    "cycle": [0],
    "deep JSON": [5, 3000],
    "deep key": [5, 3000],
    "deep result": [5, 30],
    "large result": [10, 5000, 300_000],
    "rows": [3, 1100],
    "events": [3, 70],
    "floats": [3, 1000],
    "invalid event": [1],
    "NaN": [1],
}

MARKER = b"~~~~"
_DEEPER = "(i32.sub (local.get $depth) (i32.const 1))"
_NEXT = f"(call $descend {_DEEPER})"
_FLOAT = "(f64.convert_i32_u (local.get $depth))"
RECURSIONS = {
    "plain": (2, f"(f64.add {_NEXT} (f64.const 1))"),
    "floor": (3, f"(f64.add (f64.floor (f64.mul {_FLOAT} (f64.const 0.3))) {_NEXT})"),
    "floats": (5, f"{' '.join(f'(f64.load (i32.const {8 * at}))' for at in range(3))} {_NEXT} f64.add f64.mul f64.add"),
    "indirect": (2, f"(call_indirect (param i32) (result f64) {_DEEPER} (i32.const 0))"),
}  # fmt: skip
"""The body of a recursive function in several styles, whose machine code has other frames on each architecture. The
number is the greatest height of the function's operand stack.
"""


def write_recursive_module(directory: Path, name: str, body: str) -> Path:
    """Write a module that recurses as deep as the four bytes after the marker in its input say."""
    output = encode_value({"result": "done"})
    escaped = "".join(f"\\{byte:02x}" for byte in output)
    code = module(
        f"""(loop (local.set $at (i32.add (local.get $at) (i32.const 1)))
          (br_if 0 (i32.ne (i32.load (local.get $at)) (i32.const 0x{MARKER.hex()}))))
        (drop (call $descend (i32.load offset=4 (local.get $at))))
        (call $pack (i32.const 512) (i32.const {len(output)}))""",
        extra=f"""(data (i32.const 512) "{escaped}")
        (table funcref (elem $descend))
        (func $descend (param $depth i32) (result f64)
          (if (i32.eqz (local.get $depth)) (then (return (f64.const 0)))) {body})""",
    )
    manifest = {
        "module_id": name,
        "name": name,
        "version": "1.0.0",
        "kind": "reducer",
        "role": "domain",
        "interface_version": "wasm-1",
        "wasm_hash": content_id(code),
        "exports": ["reduce"],
        "subscriptions": [{"action_kinds": [f"recurse.{name}"], "stage": "post_action"}],
        "limits": {"max_mem_bytes": 65536, "max_gas": 5_000_000, "max_call_rate": 100, "max_output_bytes": 1024},
    }
    (directory / f"{name}.json").write_text(json.dumps(manifest))
    (directory / f"{name}.wasm").write_bytes(code)
    return directory / f"{name}.wasm"


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """Record a world with every kind of failure and with recursions at their limit. Return its archive and root."""
    directory = tmp_path_factory.mktemp("recorded")
    (directory / "test.py").write_text(RULES)
    modules = [write_recursive_module(directory, name, body) for name, (_, body) in RECURSIONS.items()]
    world = World([directory / "test.py", *modules], seed=1, fuel_limit=10_000_000, strict=False)
    ada = world.agent("ada")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", RuleFailedWarning)
        for case, sizes in PYTHON_CASES.items():
            world.step([ada.action("test.run", case=case, size=size) for size in sizes])
        world.step(ms=1000)
        for name, (height, _) in RECURSIONS.items():
            levels = (STACK_LIMIT - (FRAME_SLOTS + 2 + 2)) // (FRAME_SLOTS + 1 + height)
            kind = f"recurse.{name}"
            actions = [ada.action(kind, depth=MARKER + struct.pack("<I", depth)) for depth in (levels - 1, levels)]
            assert [receipt.ok for receipt in world.step(actions)] == [True, False], name
    codes = {event.payload["code"] for event in world.events("module.call_failed")}
    assert codes == {"trap", "out_of_fuel", "output_too_large", "invalid_output", "emit_limit_exceeded"}
    world.export(directory / "world.tar")
    return directory / "world.tar", world.state_root


def run_python(python: Path | str, *arguments: object) -> str:
    done = subprocess.run(
        [python, *map(str, arguments)], cwd=ROOT, capture_output=True, text=True, timeout=3000, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module", params=ENGINES)
def python(request: pytest.FixtureRequest) -> Path:
    """A Python that has another engine."""
    path = ROOT / "build/engines" / request.param / "python"
    if not path.exists():
        pytest.skip("needs Debian on x86-64, and the engines that `make other-engines` installs")
    program = "from agentworld_util.engine import engine_name; print(engine_name())"
    assert ENGINES[request.param] in run_python(path, "-c", program)
    return path


def test_a_world_with_failing_rules_and_recursions_replays_to_the_same_root(python, recorded):
    archive, state_root = recorded
    report = json.loads(run_python(python, "-m", "agentworld_node", "verify", "--replay", archive, "-o", "json"))
    assert (report["replayed"], report["state_root"]) == (True, state_root)


def test_the_vectors_of_version_6_have_the_same_results_and_fuel(python):
    program = """
import json
from agentworld_sandbox import WasmSandbox
from tests.compat.engine_vectors import VERSION_6_CASES
sandbox = WasmSandbox()
print(json.dumps({name: case(sandbox) for name, case in VERSION_6_CASES.items()}))
"""
    expected = {name: text for name, text in json.loads(VECTORS.read_text()).items() if name.startswith("version 6")}
    assert json.loads(run_python(python, "-c", program)) == expected


@pytest.mark.long
@pytest.mark.parametrize("python", ["arm64"], indirect=True)
def test_random_scripts_build_to_the_same_memory_and_give_the_same_outputs_and_fuel(python):
    program = """
import pathlib, tempfile
from tests.unit.sandbox.random_scripts import outcomes
with tempfile.TemporaryDirectory() as directory:
    for seed in range(20):
        print(outcomes(seed, pathlib.Path(directory)))
"""
    assert run_python(python, "-c", program) == run_python(sys.executable, "-c", program)
