"""The examples, limits and fuel costs in docs/reference/modules.md match the implementation."""

import json
import re
from pathlib import Path

import pytest

from agentworld_cli import json_values
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.hashing import content_id
from agentworld_core.messages import MAX_CODE_BYTES
from agentworld_core.world.modules import sandbox as structure
from agentworld_core.world.modules.manifest import SYSTEM_LIMITS
from agentworld_core.world.modules.sandbox import FAILURE_CODES, CallLimits, ModuleCall
from tests.unit.sandbox.wat import module, run

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs/reference/modules.md").read_text(encoding="utf-8")
COUNTER = ROOT / "examples" / "modules" / "counter"


def shown(what: str) -> str:
    found = re.search(rf"<!-- {what} of the counter -->\n```json\n(.*?)```", GUIDE, re.DOTALL)
    assert found is not None
    return found[1]


def test_the_counter_gives_the_output_that_the_guide_shows(sandbox):
    assert shown("input") == (COUNTER / "input.json").read_text(encoding="utf-8")
    code = (COUNTER / "counter.wasm").read_bytes()
    sandbox.load(content_id(code), code)
    call = ModuleCall(
        artifact=content_id(code),
        entry="reduce",
        input=encode_value(json_values.parse(shown("input"), field="input")),
        limits=CallLimits(fuel=1_000_000, memory_bytes=2**20, output_bytes=4096),
    )
    result = sandbox.call(call)
    assert json_values.render(decode_value(result.output)) == json.loads(shown("output"))
    assert result.fuel_used == 19_144


def test_the_guide_states_the_actual_limits():
    for words in (
        f"at most {SYSTEM_LIMITS.max_gas:,}",
        f"at most {structure.MAX_MEMORY_BYTES >> 20} MiB",
        f"larger than {MAX_CODE_BYTES >> 20} MiB",
        f"{structure.MAX_FUNCTIONS:,} functions",
        f"{structure.MAX_FUNCTION_BYTES >> 10} KiB",
        f"{structure.MAX_LOCALS:,} locals",
        f"{structure.MAX_TYPES:,} types",
        f"{structure.MAX_GLOBALS:,} globals",
        f"{structure.MAX_EXPORTS:,} exports",
        f"{structure.MAX_SEGMENTS:,}",
        f"{structure.MAX_TABLE_ELEMENTS:,} elements",
        f"2^{structure.MAX_COMPILE_EFFORT.bit_length() - 1}",
        *(f"`{code}`" for code in FAILURE_CODES),
    ):
        assert re.search(re.escape(words).replace(r"\ ", r"\s+"), GUIDE), words


COSTS = {
    "": 0,
    "(nop)": 0,
    "(block (nop))": 0,
    "(drop (i32.const 1))": 1,
    "(drop (i64.div_u (i64.const 9) (i64.const 3)))": 3,
    "(drop (f64.sqrt (f64.const 2)))": 2,
    "(drop (i32.load (i32.const 0)))": 2,
    "(memory.fill (i32.const 0) (i32.const 0) (i32.const 1000))": 1004,
    "(memory.copy (i32.const 0) (i32.const 8) (i32.const 1000))": 1004,
    "(drop (memory.grow (i32.const 3)))": 5,
    "(if (i32.const 0) (then (nop)))": 2,
    "(drop (call $nothing (i32.const 1)))": 4,
}


@pytest.mark.parametrize("instructions", COSTS)
def test_the_fuel_costs_of_instructions_are_unchanged(sandbox, instructions):
    """Fuel costs are part of consensus, so do not just update the numbers.

    Nodes with different costs compute different blocks, which splits a world during a rolling upgrade.
    """
    extra = "(func $nothing (param i32) (result i32) (local.get 0))"
    empty = run(sandbox, module("(i64.const 0)", extra=extra)).fuel_used
    assert run(sandbox, module(f"{instructions} (i64.const 0)", extra=extra)).fuel_used - empty == COSTS[instructions]
