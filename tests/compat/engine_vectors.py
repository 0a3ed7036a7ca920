"""Calls whose results and fuel must not change with the version of wasmtime.

``python -m tests.compat.engine_vectors`` adds the outcomes of new cases to ``engine_vectors.json``. It never replaces a
recorded outcome. The cases whose names start with "version 6" have the same outcome on every platform and engine. The
others are those of protocol versions 0 to 5. See docs/develop/updating-wasmtime.md.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import lzma
import platform
import struct
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.verifier import Verifier
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, CallResult, InvalidModule
from agentworld_sandbox import WasmSandbox
from tests.unit.sandbox.wat import ECHO, LIMITS, module, run

VECTORS = Path(__file__).with_suffix(".json")
RELEASE = Path(__file__).with_name("release-2")
Call = Callable[..., CallResult]
"""``run`` for one sandbox and one kind of meter."""

_FLOATS = ["0", "-0", "1.5", "-2.5", "0x1p-140", "3e9", "-3e38", "inf", "-inf", "nan", "-nan:0x1234"]
OPERANDS = {
    "i32": ["0", "1", "-1", "33", "0x7fffffff", "0x80000000", "0x12345687"],
    "i64": ["0", "1", "-1", "65", "0x7fffffffffffffff", "0x8000000000000000", "0x123456789abcde87"],
    "f32": _FLOATS,
    "f64": [*_FLOATS, "0x1p-1074", "1e300"],
}
BINARY = {
    "i": "add sub mul and or xor shl shr_s shr_u rotl rotr div_s div_u rem_s rem_u",
    "f": "add sub mul div min max copysign",
}
COMPARISONS = {"i": "eq ne lt_s lt_u gt_s gt_u le_s le_u ge_s ge_u", "f": "eq ne lt gt le ge"}
UNARY = {"i": "clz ctz popcnt extend8_s extend16_s", "f": "abs neg sqrt ceil floor trunc nearest"}
TABLE = """(type $unary (func (param i32) (result i32)))
  (table 4 8 funcref) (elem (i32.const 0) $double $reduce) (elem $passive func $double $double)
  (func $double (type $unary) (i32.add (local.get 0) (local.get 0)))"""


def store(expression: str, kind: str = "i32") -> str:
    """Return a body that outputs the first 16 bytes of the memory after storing a value there."""
    return f"({kind}.store (i32.const 0) {expression}) (i64.const 16)"


def loop(body: str, rounds: int) -> str:
    step = f"(br_if 0 (i32.lt_u (local.tee $n (i32.add (local.get $n) (i32.const 1))) (i32.const {rounds})))"
    return f"(local $n i32) (loop {body} {step}) {store('(local.get $n)')}"


PROGRAMS: dict[str, dict[str, str]] = {
    "input and output": {},
    "loop": {"reduce": loop("", 1000)},
    "endless loop": {"reduce": "(loop (br 0)) (i64.const 0)"},
    "branch table": {"reduce": loop("(block (block (block (br_table 0 1 2 (local.get $n))) (drop (i32.const 1))))", 5)},
    "if and select": {
        "reduce": store("(if (result i32) (local.get $len) (then (select (i32.const 1) (i32.const 2) (i32.const 0)))"
                        " (else (i32.const 3)))")
    },
    "early return": {"reduce": "(block (return (i64.const 4))) (drop (i32.const 1)) (i64.const 8)"},
    "multiple values": {
        "reduce": store("(i32.sub (call $two))"),
        "extra": "(func $two (result i32 i32) (i32.const 7) (i32.const 2))",
    },
    "start function": {
        "extra": "(func $start (memory.fill (i32.const 0) (i32.const 1) (i32.const 500))) (start $start)"
    },
    "extended constants": {
        "reduce": store("(global.get $sum)"),
        "extra": "(global $sum i32 (i32.add (i32.const 1) (i32.const 2)))",
    },
    "narrow loads and stores": {
        "reduce": "(i64.store32 (i32.const 9) (i64.const -2)) (i32.store8 (i32.const 15) (i32.const 257))"
        + store("(i64.add (i64.load16_s (i32.const 9)) (i64.load8_u (i32.const 10)))", "i64")
    },
    "dense data": {"reduce": "(i64.const 16)", "extra": f'(data (i32.const 0) "{"x" * 20_000}")'},
    "sparse data": {"memory": "600", "extra": '(data (i32.const 0) "a") (data (i32.const 39000000) "b")'},
    "data out of bounds": {"extra": '(data (i32.const 65535) "ab")'},
    "passive data": {
        "reduce": "(memory.init $text (i32.const 0) (i32.const 1) (i32.const 5)) (data.drop $text) (i64.const 16)",
        "extra": '(data $text "passive")',
    },
    "fill and copy": {
        "reduce": "(memory.fill (i32.const 4) (i32.const 7) (i32.const 5000))"
        "(memory.copy (i32.const 2) (i32.const 0) (i32.const 3000)) (i64.const 16)"
    },
    "small fill and copy": {
        "reduce": "(memory.fill (i32.const 4) (i32.const 7) (i32.const 4))"
        "(memory.copy (i32.const 0) (i32.const 4) (i32.const 8)) (i64.const 16)"
    },
    "fill out of bounds": {"reduce": "(memory.fill (i32.const 9) (i32.const 7) (i32.const -1)) (i64.const 0)"},
    "memory growth": {"reduce": "(drop (memory.grow (i32.const 9))) " + store("(memory.size)")},
    "memory growth beyond the limit": {"reduce": store("(memory.grow (i32.const 2000))")},
    "load out of bounds": {"reduce": store("(i32.load (i32.const 65533))")},
    "indirect call": {"reduce": store("(call_indirect (type $unary) (i32.const 4) (i32.const 0))"), "extra": TABLE},
    "wrong signature": {"reduce": store("(call_indirect (type $unary) (i32.const 4) (i32.const 1))"), "extra": TABLE},
    "null function": {"reduce": store("(call_indirect (type $unary) (i32.const 4) (i32.const 3))"), "extra": TABLE},
    "table operations": {
        "reduce": "(table.init $passive (i32.const 2) (i32.const 0) (i32.const 2)) (elem.drop $passive)"
        "(table.copy (i32.const 0) (i32.const 1) (i32.const 3))"
        "(table.fill (i32.const 2) (ref.null func) (i32.const 2))"
        "(table.set (i32.const 3) (ref.func $double)) (drop (table.grow (ref.null func) (i32.const 3)))"
        + store("(i32.add (table.size) (ref.is_null (table.get (i32.const 2))))"),
        "extra": TABLE,
    },
    "table growth beyond the limit": {"reduce": store("(table.grow (ref.null func) (i32.const 5))"), "extra": TABLE},
    "unreachable": {"reduce": loop("(if (i32.eq (local.get $n) (i32.const 50)) (then unreachable))", 100)},
    "division by zero": {"reduce": store("(i32.div_u (i32.const 1) (i32.eqz (local.get $len)))")},
    "division overflow": {"reduce": store("(i32.div_s (i32.const 0x80000000) (i32.const -1))")},
    "conversion of NaN": {"reduce": store("(i32.trunc_f64_s (f64.const nan))")},
    # A new version may enable a proposal by default. Nodes would then disagree about which modules are valid.
    "refused: SIMD": {"reduce": f"(drop (v128.const i64x2 0 0)) {ECHO}"},
    "refused: tail call": {"reduce": "(return_call $pack (local.get $at) (local.get $len))"},
    "refused: atomics": {"reduce": f"(drop (i32.atomic.load (i32.const 0))) {ECHO}"},
    "refused: exceptions": {"extra": "(tag $error)"},
    "refused: garbage collection": {"extra": "(type (struct (field i32)))"},
    "refused: external references": {"extra": "(func (param externref))"},
    "refused: typed function references": {"extra": "(func (param (ref func)))"},
    "refused: wide arithmetic": {"extra": "(func (result i64 i64) (i64.mul_wide_u (i64.const 1) (i64.const 2)))"},
    "refused: custom page size": {"memory": "1 (pagesize 1)"},
}  # fmt: skip


def outcome_of(code: bytes, call: Call, data: bytes = b"input", fuel: int = LIMITS.fuel) -> str:
    """Return all that a block can depend on: the output or the failure code, and the fuel."""
    limits = CallLimits(fuel=fuel, memory_bytes=64 * 1024 * 1024, output_bytes=65536)
    try:
        result = call(code, data, limits=limits)
    except InvalidModule:
        return "invalid module"
    except CallFailed as failure:
        return f"{failure.reason_code}, fuel {failure.fuel_used}"
    return f"output {content_id(result.output)[:16]}, fuel {result.fuel_used}"


def operations_of(kind: str) -> list[tuple[str, int, str]]:
    """Return the instructions that take operands of a type, each with their number and the type of its result."""
    family = kind[0]
    operations = [(f"{kind}.{name}", 2, kind) for name in BINARY[family].split()]
    operations += [(f"{kind}.{name}", 2, "i32") for name in COMPARISONS[family].split()]
    operations += [(f"{kind}.{name}", 1, kind) for name in UNARY[family].split()]
    targets, verb = (("f32", "f64"), "convert") if family == "i" else (("i32", "i64"), "trunc_sat")
    conversions = [f"{target}.{verb}_{kind}_{sign}" for target in targets for sign in "su"]
    conversions += {
        "i32": ["i64.extend_i32_s", "i64.extend_i32_u", "f32.reinterpret_i32", "i32.eqz"],
        "i64": ["i32.wrap_i64", "i64.extend32_s", "f64.reinterpret_i64"],
        "f32": ["f64.promote_f32", "i32.reinterpret_f32"],
        "f64": ["f32.demote_f64", "i64.reinterpret_f64"],
    }[kind]
    return operations + [(name, 1, name[:3]) for name in conversions]


def run_arithmetic(kind: str, call: Call) -> str:
    """Apply each instruction to all pairs of operands. They come from memory, so the compiler cannot fold them."""
    operands, operations = OPERANDS[kind], operations_of(kind)
    body = ""
    for index, (name, count, result) in enumerate(operations):
        arguments = " ".join(f"({kind}.load (local.get {operand}))" for operand in range(count))
        statement = f"({result}.store offset={8 * index} (local.get 2) ({name} {arguments}))"
        if name[0] == "i" and name[4:7] in ("div", "rem"):  # divisors of 0 and -1 can trap
            divisor_plus_one = f"({kind}.add ({kind}.load (local.get 1)) ({kind}.const 1))"
            statement = f"(if ({kind}.gt_u {divisor_plus_one} ({kind}.const 1)) (then {statement}))"
        body += statement
    program = "".join(f"({kind}.store (i32.const {8 * at}) ({kind}.const {text}))" for at, text in enumerate(operands))
    end = 2048
    for left, right in itertools.product(range(0, 8 * len(operands), 8), repeat=2):
        program += f"(call $apply (i32.const {left}) (i32.const {right}) (i32.const {end}))"
        end += 8 * len(operations)
    code = module(f"{program} (i64.const {end})", extra=f"(func $apply (param i32 i32 i32) {body})")
    return outcome_of(code, call)


def find_least_fuel(call: Call) -> str:
    """Return the outcomes around the smallest limit with which a call succeeds."""
    code = module(loop("", 100))
    used = call(code).fuel_used
    return "; ".join(outcome_of(code, call, fuel=fuel) for fuel in (used - 1, used))


def find_deepest_recursion(live_values: int, call: Call) -> str:
    """Return the depth at which the stack is full. It depends on the frames that the compiler generates."""
    loads = " ".join(f"(i64.load (i32.const {8 * index}))" for index in range(live_values))
    descend = f"""(func $descend (param $depth i32) (result i64)
      (if (i32.eqz (local.get $depth)) (then (return (i64.const 0))))
      {loads} (call $descend (i32.sub (local.get $depth) (i32.const 1))) {"(i64.add) " * live_values})"""
    code = module("(call $descend (i32.load (local.get $at)))", extra=descend)
    low, high = 0, 2**17
    while high - low > 1:
        middle = (low + high) // 2
        try:
            call(code, struct.pack("<I", middle), limits=replace(LIMITS, fuel=10_000_000))
            low = middle
        except CallFailed:
            high = middle
    return f"depth {low}"


class _RecordingSandbox:
    """Records the fuel of each call."""

    def __init__(self, sandbox: WasmSandbox):
        self.check, self.has, self.load, self._call = sandbox.check, sandbox.has, sandbox.load, sandbox.call
        self.fuel: list[int | None] = []

    def call(self, call):
        try:
            result = self._call(call)
        except CallFailed as failure:
            self.fuel.append(failure.fuel_used)
            raise
        self.fuel.append(result.fuel_used)
        return result


def replay(name: str, sandbox: WasmSandbox) -> str:
    """Replay an archive of version 0.1.0. Its state root alone would not show a small change of fuel."""
    recorder, content = _RecordingSandbox(sandbox), (RELEASE / name).read_bytes()

    async def verify(source: ArchiveSource) -> str:
        verifier = Verifier(await source.genesis(), replay=True, sandbox=recorder)
        return (await verifier.verify(source)).state_root

    with tempfile.TemporaryDirectory() as directory:
        archive = Path(directory, "archive.tar")
        archive.write_bytes(lzma.decompress(content) if name.endswith(".xz") else content)
        source = ArchiveSource(archive)
        try:
            root = asyncio.run(verify(source))
        finally:
            source.close()
    total, digest = sum(filter(None, recorder.fuel)), content_id(repr(recorder.fuel).encode())
    return f"root {root[:16]}, {len(recorder.fuel)} calls, fuel {total}, digest of each call's fuel {digest[:16]}"


def run_program(parts: dict[str, str], call: Call) -> str:
    return outcome_of(module(**parts), call)


def run_case(case: Callable[[Call], str], sandbox: WasmSandbox, *, instrumented: bool) -> str:
    return case(partial(run, sandbox, instrumented=instrumented))


_CALLS = {
    **{name: partial(run_program, parts) for name, parts in PROGRAMS.items()},
    **{f"arithmetic of {kind}": partial(run_arithmetic, kind) for kind in OPERANDS},
    "least fuel": find_least_fuel,
}
_RECURSIONS = {f"recursion with {count} live values": partial(find_deepest_recursion, count) for count in (0, 3, 20)}
_PLATFORM = f"{platform.system()} {platform.machine()}"
VERSION_6_CASES: dict[str, Callable[[WasmSandbox], str]] = {
    f"version 6: {name}": partial(run_case, case, instrumented=True) for name, case in (_CALLS | _RECURSIONS).items()
}
CASES: dict[str, Callable[[WasmSandbox], str]] = {
    **{name: partial(run_case, case, instrumented=False) for name, case in _CALLS.items()},
    **{f"replay of {name}": partial(replay, name) for name in ("denied.tar", "rules.tar.xz")},
    **{f"{name} on {_PLATFORM}": partial(run_case, case, instrumented=False) for name, case in _RECURSIONS.items()},
    **VERSION_6_CASES,
}


def record_new_cases() -> None:
    vectors, sandbox = json.loads(VECTORS.read_text(encoding="utf-8")), WasmSandbox()
    vectors |= {name: case(sandbox) for name, case in CASES.items() if name not in vectors}
    VECTORS.write_text(json.dumps(vectors, indent=2, sort_keys=True) + "\n", encoding="utf-8")


if __name__ == "__main__":
    record_new_cases()
