"""From protocol version 6 on, a module counts its own fuel and stack, as docs/reference/modules.md specifies."""

import bisect
import contextlib
import random
import struct
from collections import Counter
from dataclasses import replace

import pytest
import wasmtime

from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, InvalidModule
from agentworld_sandbox import WasmSandbox, binary, instrumentation
from agentworld_sandbox.instrumentation import FRAME_SLOTS, FUEL_EXPORT, STACK_EXPORT, STACK_LIMIT, instrument
from tests.unit.sandbox.random_modules import LOCAL_COUNT, assemble, random_functions
from tests.unit.sandbox.wat import LIMITS, module, run, wasm

AMPLE = CallLimits(fuel=100_000_000, memory_bytes=4 * 65536, output_bytes=1024)
SEEDS = [pytest.param(range(90), id="short"), pytest.param(range(90, 2000), id="long", marks=pytest.mark.long)]


def outcome(sandbox, code, data=b"", *, limits=AMPLE, **options):
    """Return the output or the failure code of a call, and its fuel if that is known."""
    try:
        result = run(sandbox, code, data, limits=limits, **options)
    except CallFailed as failure:
        return failure.reason_code, failure.fuel_used
    return result.output, result.fuel_used


@pytest.mark.parametrize("seeds", SEEDS)
def test_random_modules_have_the_results_and_the_fuel_of_the_engines_own_meter(sandbox, seeds):
    successes = 0
    for seed in seeds:
        functions, rng = random_functions(seed), random.Random(seed)
        code = assemble(functions)
        # Only wasmtime charges for the instantiation.
        surcharge = (
            outcome(sandbox, code, entry="idle", instrumented=False)[1] - outcome(sandbox, code, entry="idle")[1]
        )
        for entry in map(str, range(len(functions))):
            for data in (rng.randbytes(400), bytes(rng.choices(range(3), k=400))):
                result, fuel = outcome(sandbox, code, data, entry=entry)
                expected = outcome(sandbox, code, data, entry=entry, instrumented=False)
                assert (result, fuel and fuel + surcharge) == expected, (seed, entry)
                if fuel is not None:
                    exact, short = replace(AMPLE, fuel=fuel), replace(AMPLE, fuel=rng.choice((fuel - 1, fuel // 2)))
                    assert outcome(sandbox, code, data, entry=entry, limits=exact) == (result, fuel), (seed, entry)
                    assert outcome(sandbox, code, data, entry=entry, limits=short)[0] == "out_of_fuel", (seed, entry)
                successes += isinstance(result, bytes)
    assert successes > 3 * len(seeds)


@pytest.mark.parametrize("seeds", SEEDS)
def test_a_frame_counts_parameters_locals_and_operands_and_is_released_on_every_way_out(seeds):
    engine = wasmtime.Engine()
    for seed in seeds:
        functions = random_functions(seed)
        code = assemble(
            functions, imports='(import "agentworld" "read" (func $probe))', first_instructions="call $probe"
        )
        compiled = wasmtime.Module(engine, instrument(code))
        for index, function in enumerate(functions):
            store, seen = wasmtime.Store(engine), []
            probe = wasmtime.Func(
                store,
                wasmtime.FuncType([], []),
                lambda caller, seen=seen: seen.append(caller[STACK_EXPORT].value(caller)),
                access_caller=True,
            )
            exports = wasmtime.Instance(store, compiled, [probe]).exports(store)
            exports[FUEL_EXPORT].set_value(store, 10**9)
            with contextlib.suppress(wasmtime.Trap):
                exports[str(index)](store, 0, 0)
                assert exports[STACK_EXPORT].value(store) == 0, (seed, index)
            entry_slots = FRAME_SLOTS + 2 + max(2, len(function.parameters), len(function.results))
            slots = FRAME_SLOTS + len(function.parameters) + LOCAL_COUNT + function.body.height
            assert seen[0] == entry_slots + slots, (seed, index)


@pytest.mark.parametrize("seeds", SEEDS)
def test_mutated_modules_get_the_same_verdict_and_result_with_and_without_the_counters(sandbox, seeds):
    def try_out(code, *, instrumented):
        try:
            result, _ = outcome(sandbox, code, b"input", entry="1", limits=LIMITS, instrumented=instrumented)
        except InvalidModule:
            return "invalid"
        return "failed" if result in ("trap", "out_of_fuel") else result  # the two meters check at different places

    verdicts = Counter()
    for seed in seeds:
        original, rng = assemble(random_functions(seed, count=2)), random.Random(seed)
        for _ in range(6):
            code = bytearray(original)
            code[rng.randrange(8, len(code))] = rng.choice((rng.randrange(256), rng.randrange(0x14)))
            result = try_out(bytes(code), instrumented=True)
            assert result == try_out(bytes(code), instrumented=False), code.hex()
            verdicts[result == "invalid"] += 1
    assert len(verdicts) == 2


def test_the_random_modules_use_every_allowed_instruction(monkeypatch):
    seen, read = set(), instrumentation._FunctionRewriter._read_instruction

    def record(rewriter):
        opcode, operand = read(rewriter)
        seen.add(opcode)
        return opcode, operand

    monkeypatch.setattr(instrumentation._FunctionRewriter, "_read_instruction", record)
    for seed in range(90):
        instrument(assemble(random_functions(seed)))
    assert sorted(map(hex, instrumentation._INSTRUCTIONS.keys() - seen)) == []


@pytest.mark.parametrize(
    "body",
    [
        "(global.set 1 (i64.const 1000000))",
        "(global.set 2 (i64.const 0))",
        "(local.set 2 (i64.const 1000000))",
        "(br 1)",
        "(block (br_table 0 2 (local.get $len)))",
    ],
)
def test_a_module_cannot_refer_to_the_counters_or_to_the_labels_around_its_code(sandbox, body):
    with pytest.raises(InvalidModule, match="not valid WebAssembly"):
        sandbox.check(module(f"{body} (i64.const 0)"), ("reduce",))


def test_exports_with_the_names_of_the_counters_have_no_effect(sandbox):
    names = (FUEL_EXPORT, STACK_EXPORT, instrumentation.REFUSED_PAGES_EXPORT, f"agentworld:{FUEL_EXPORT}")
    exports = " ".join(f'(export "{name}")' for name in names)
    body = "(global.set $own (i64.const 1000000)) (drop (ref.func $trap)) (i64.const 0)"
    extra = '(global $own {} (mut i64) (i64.const 0)) (func $trap (export "{}") unreachable)'
    disguised = module(body, extra=extra.format(exports, instrumentation.START_EXPORT))
    assert outcome(sandbox, disguised) == outcome(sandbox, module(body, extra=extra.format("", "trap"))) == (b"", 13)


@pytest.mark.parametrize("results", ["funcref", "funcref i32"])
def test_the_long_form_of_a_reference_type_is_a_valid_result(sandbox, results):
    code = module("(i64.const 0)", extra=f"(func (result {results}) unreachable)")
    end = 10 + code[9]  # the type section comes first
    longer = code[:8] + binary.encode_section(binary.TYPE, code[10:end].replace(b"\x70", b"\x63\x70")) + code[end:]
    assert len(longer) == len(code) + 1
    assert outcome(sandbox, longer) == outcome(sandbox, code)


def test_a_module_stays_valid_if_its_exports_are_at_the_limits_of_the_validator(sandbox):
    def with_large_types(last_parameter_count):
        names = " ".join(f'(export "{index}")' for index in range(996))
        large = f"(func {names} (param {'i32 ' * 1000}) (result i32) unreachable)"
        return module(extra=f'{large} (func (export "last") (param {"i32 " * last_parameter_count}))')

    def is_invalid(count):
        with pytest.raises(InvalidModule) as caught:
            sandbox.check(with_large_types(count), ("missing",), instrumented=False)
        return "type size" in str(caught.value)

    def fails_validation(count):  # unlike the sandbox, this does not compile the valid modules of the search
        try:
            wasmtime.Module.validate(wasmtime.Engine(), with_large_types(count))
        except wasmtime.WasmtimeError:
            return True
        return False

    largest = bisect.bisect_left(range(1001), True, key=fails_validation) - 1
    assert 0 < largest < 1000
    assert (is_invalid(largest), is_invalid(largest + 1)) == (False, True)
    for code in (with_large_types(largest), module(extra=f'(func (export "{FUEL_EXPORT.ljust(100_000, "x")}"))')):
        assert outcome(sandbox, code, b"echo")[0] == b"echo"


def test_an_instruction_that_only_a_newer_engine_knows_is_rejected():
    with pytest.raises(InvalidModule, match="instruction that modules may not use"):
        instrument(module("(return_call $pack (local.get $at) (local.get $len))"))
    with pytest.raises(InvalidModule, match="section that modules may not have"):
        instrument(module(extra="(tag)"))


def test_work_after_the_return_from_a_recursion_is_checked_too(sandbox):
    """Without a check at each return, the call would reach the division after thousands of unpaid bodies."""
    work = "(global.set $top (i32.const 1))" * 1000
    recurse = "(if (local.get 0) (then (call $descend (i32.sub (local.get 0) (i32.const 1)))))"
    descend = f"(func $descend (param i32) {recurse} {work})"
    code = module("(call $descend (i32.const 5000)) (i64.div_u (i64.const 1) (i64.const 0))", extra=descend)
    assert outcome(sandbox, code)[0] == "trap"
    assert outcome(sandbox, code, limits=replace(AMPLE, fuel=50_000))[0] == "out_of_fuel"


def recursion(kind: str, live_values: int) -> bytes:
    """Return a module that recurses as deep as its input says, with values on the operand stack of each level."""
    loads = " ".join(f"({kind}.load (i32.const {8 * index}))" for index in range(live_values))
    return module(
        "(drop (call $descend (i32.load (local.get $at)))) (i64.const 0)",
        extra=f"""(func $descend (param $depth i32) (result {kind})
          (if (i32.eqz (local.get $depth)) (then (return ({kind}.const 0))))
          {loads} (call $descend (i32.sub (local.get $depth) (i32.const 1))) {f"({kind}.add)" * live_values})""",
    )


@pytest.mark.parametrize(("kind", "live_values"), [("i64", 0), ("i64", 20), ("f64", 3), ("f64", 20), ("f32", 500)])
def test_a_recursion_ends_at_the_specified_depth_before_the_engines_stack_is_full(sandbox, kind, live_values):
    levels = (STACK_LIMIT - (FRAME_SLOTS + 2 + 1)) // (FRAME_SLOTS + 1 + live_values + 2)
    code = recursion(kind, live_values)
    assert run(sandbox, code, struct.pack("<I", levels - 1), limits=AMPLE).output == b""
    with pytest.raises(CallFailed, match="stack overflow") as caught:
        run(sandbox, code, struct.pack("<I", levels), limits=AMPLE)
    assert (caught.value.reason_code, caught.value.overflowed_engine_stack) == ("trap", False)
    assert caught.value.text.startswith("the calls are nested too deeply")


def test_a_recursion_reaches_the_specified_depth_although_the_compiler_keeps_many_values_in_each_frame():
    store = "(i32.store (i32.const {}) (i32.mul (local.get 0) (i32.const {})))"
    stores = " ".join(store.format(4 * index, 1_000_003 + 2 * index) for index in range(300))
    recurse = "(if (local.get 0) (then (call $descend (i32.sub (local.get 0) (i32.const 1)))))"
    code = module(
        "(call $descend (i32.load (local.get $at))) (i64.const 0)",
        extra=f"(func $descend (param i32) {stores} {recurse} {stores})",
    )
    sandbox, levels = WasmSandbox(), (STACK_LIMIT - (FRAME_SLOTS + 2 + 1)) // (FRAME_SLOTS + 1 + 3)
    assert [outcome(sandbox, code, struct.pack("<I", depth))[0] for depth in (levels - 1, levels)] == [b"", "trap"]
    assert sandbox._deep_engine is not None


def test_an_overflow_of_the_engines_stack_is_marked_in_earlier_versions(sandbox):
    with pytest.raises(CallFailed) as caught:
        run(sandbox, recursion("i64", 0), struct.pack("<I", 100_000), limits=AMPLE, instrumented=False)
    assert (caught.value.reason_code, caught.value.text, caught.value.fuel_used) == ("trap", "", None)
    assert caught.value.overflowed_engine_stack is True


def test_a_module_without_globals_or_calls_gets_its_counters(sandbox):
    code = wasm("""(module (memory (export "memory") 1) (func (export "alloc") (param i32) (result i32) (i32.const 0))
      (func (export "reduce") (param i32 i32) (result i64) (i64.const 0)))""")
    assert outcome(sandbox, code) == (b"", 4)
