"""Module calls have the same results and fuel costs in independent processes, as they must on different nodes."""

import json
import os
import sys
from pathlib import Path

import pytest

from tests import processes

pytestmark = pytest.mark.integration

SCRIPT = """
import json, sys
from pathlib import Path
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, InvalidModule
from agentworld_sandbox import WasmSandbox
from tests.unit.sandbox.test_calls import FOREVER, TRAPS
from tests.unit.sandbox.wat import module, run

sandbox = WasmSandbox(Path(sys.argv[1]))
limits = CallLimits(fuel=10_000_000, memory_bytes=2**22, output_bytes=2**16)
outcomes = {"engine": sandbox.engine}

def record(name, code, data=b"input"):
    try:
        result = run(sandbox, code, data, limits=limits)
        outcomes[name] = [result.output.hex(), result.fuel_used]
    except (CallFailed, InvalidModule) as failed:
        outcomes[name] = [failed.code, getattr(failed, "reason_code", ""), str(failed)]

record("echo", module())
record("forever", module(FOREVER))
nan = "(f64.store (i32.const 0) (f64.div (f64.const 0) (f64.const 0)))"
record("nan", module(nan + "(call $pack (i32.const 0) (i32.const 8))"))
record("not a module", b"nothing")
for name, (body, extra) in TRAPS.items():
    record(name, module(body, extra=extra))

# What the examples answer to a batch, and what it costs.
import random
from tests.unit.sandbox.test_examples import Example, some_actions
for name in ("counter", "gatekeeper"):
    example = Example(sandbox, name)
    inputs = [example.input(*some_actions(name, random.Random(number)), f"agent-{number}") for number in range(200)]
    answers, fuel = example.call_as_batch(inputs)
    outcomes[f"batch for {name}"] = [[answer.hex() for answer in answers], fuel]

from tests.unit.sandbox.test_worlds import history
outcomes["world"] = history(sandbox, 1)

# The deepest recursion that the stack allows is part of the outcome.
down = ("(func $down (param $n i32) (result i32) (if (result i32) (i32.eqz (local.get $n)) (then (i32.const 1))"
        " (else (i32.add (call $down (i32.sub (local.get $n) (i32.const 1))) (i32.const 1)))))")
low, high = 1, 1_000_000
while low + 1 < high:
    middle = (low + high) // 2
    body = f"(i64.extend_i32_u (i32.mul (call $down (i32.const {middle})) (i32.const 0)))"
    try:
        run(sandbox, module(body, extra=down), limits=limits)
        low = middle
    except CallFailed:
        high = middle
outcomes["depth"] = low

from tests.unit.sandbox import random_scripts
folder = Path(sys.argv[1], "scripts")
folder.mkdir(parents=True, exist_ok=True)
outcomes["random rules"] = [random_scripts.outcomes(seed, folder) for seed in range(int(sys.argv[2]))]
json.dump(outcomes, sys.stdout, sort_keys=True)
"""

ROOT = Path(__file__).parents[3]


def run_script(script: str, *arguments: object, **variables: str) -> str:
    """Run a new interpreter that inherits only the PATH and the cache directory, and return its output."""
    inherited = {name: os.environ[name] for name in ("PATH", "XDG_CACHE_HOME")}
    environment = {**inherited, "PYTHONPATH": os.pathsep.join([str(ROOT / "node"), str(ROOT)]), **variables}
    done = processes.run([sys.executable, "-c", script, *arguments], env=environment, cwd="/", timeout=1500)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("count", [30, pytest.param(500, marks=pytest.mark.long)])
def test_outcomes_and_fuel_are_the_same_in_every_process(count, tmp_path):
    """Compare handwritten modules and ``count`` random rules, including rules that fail, recurse or loop forever.

    The third process simulates a restart: it reuses the machine code and the modules that the first one has stored.
    """

    def outcomes(cache: str, **variables: str) -> dict:
        return json.loads(run_script(SCRIPT, tmp_path / cache, count, **variables))

    plain = outcomes("one", PYTHONHASHSEED="0", LC_ALL="C", TZ="UTC")
    other = outcomes("two", PYTHONHASHSEED="4711", LC_ALL="tr_TR.UTF-8", TZ="Asia/Kathmandu", HOME="/nowhere")
    cached = outcomes("one", PYTHONHASHSEED="1", PYTHONDEVMODE="1")
    assert plain == other == cached
    assert len(plain) > 21
    assert 1_000 < plain["depth"] < 999_999
    assert "out_of_fuel" in str(plain["random rules"])


def test_insufficient_address_space_raises_a_fault_instead_of_aborting():
    script = """
import resource
from agentworld_core.world.modules.sandbox import SandboxFault
from agentworld_sandbox import WasmSandbox
resource.setrlimit(resource.RLIMIT_AS, (8 * 1024**3, 8 * 1024**3))
try:
    WasmSandbox().check_engine()
except SandboxFault as fault:
    print(fault)
"""
    assert "ulimit -v" in run_script(script)
