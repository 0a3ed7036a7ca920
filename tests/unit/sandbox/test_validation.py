"""Validation of WebAssembly code. Invalid modules are rejected before they run, and no input crashes the process."""

import contextlib
import platform
import random
import resource
from pathlib import Path

import pytest
import wasmtime

from agentworld_core.hashing import content_id
from agentworld_core.messages import MAX_CODE_BYTES
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, InvalidModule, ModuleCall
from agentworld_sandbox import WasmSandbox
from agentworld_sandbox.binary import encode_section
from agentworld_sandbox.engine import Engine
from tests.effort import seeds
from tests.prerequisites import needs_linux
from tests.unit.sandbox.wat import ECHO, module, wasm

ENTRIES = ("reduce",)
MEMORY = '(memory (export "memory") 1)'
ALLOC = '(func (export "alloc") (param i32) (result i32) (i32.const 0))'
REDUCE = '(func (export "reduce") (param i32 i32) (result i64) (i64.const 0))'


def refuse(sandbox: WasmSandbox, code: bytes, words: str | None = None) -> None:
    with pytest.raises(InvalidModule, match=words):
        sandbox.check(code, ENTRIES)


def whole(*parts: str) -> bytes:
    return wasm(f"(module {' '.join(parts)})")


@pytest.mark.parametrize(
    ("parts", "words"),
    [
        ((ALLOC, REDUCE), "memory"),
        (("(memory 1)", ALLOC, REDUCE), "memory"),
        (('(global (export "memory") i32 (i32.const 0))', ALLOC, REDUCE), "memory"),
        ((MEMORY, REDUCE), "alloc"),
        ((MEMORY, ALLOC.replace("(param i32)", "(param i64)"), REDUCE), "alloc"),
        ((MEMORY, ALLOC.replace("(param i32)", ""), REDUCE), "alloc"),
        ((MEMORY, ALLOC), "reduce"),
        ((MEMORY, ALLOC, REDUCE.replace("i64", "i32")), "reduce"),
        ((MEMORY, ALLOC, '(func (export "reduce") (param i32 i32) (result i32 i32) (unreachable))'), "reduce"),
        ((MEMORY, ALLOC, '(func (export "reduce") (param i32 i32 i32) (result i64) (i64.const 0))'), "reduce"),
        ((MEMORY, ALLOC, '(global (export "reduce") i32 (i32.const 0))'), "reduce"),
    ],
)
def test_a_missing_or_mistyped_export_is_named_in_the_error(sandbox, parts, words):
    refuse(sandbox, whole(*parts), words)


@pytest.mark.parametrize(
    "thing",
    ['(func)', "(memory 1)", "(global i32)", "(table 1 funcref)"],
)  # fmt: skip
def test_an_unknown_import_is_refused(sandbox, thing):
    name = "wasi_snapshot_preview1" if thing == "(func)" else "env"
    refuse(sandbox, wasm(f'(module (import "{name}" "x" {thing}) {ALLOC} {REDUCE})'), "import")


def test_the_error_for_the_assemblyscript_abort_import_names_the_compiler_flag(sandbox):
    code = whole('(import "env" "abort" (func (param i32 i32 i32 i32)))', MEMORY, ALLOC, REDUCE)
    with pytest.raises(InvalidModule, match=r"imports env\.abort") as caught:
        sandbox.check(code, ENTRIES)
    assert "--use abort=" in str(caught.value)


FEATURES = {
    "threads": ('(memory (export "memory") 1 1 shared)', "(func (drop (i32.atomic.load (i32.const 0))))"),
    "simd": (MEMORY, "(func (drop (i8x16.splat (i32.const 1))))"),
    "simd type": (MEMORY, "(func (param v128))"),
    "relaxed simd": (MEMORY, "(func (param v128) (drop (i8x16.relaxed_swizzle (local.get 0) (local.get 0))))"),
    "two memories": (MEMORY, "(memory 1)"),
    "two tables": (MEMORY, "(table 1 funcref) (table 1 funcref)"),
    "a large table": (MEMORY, "(table 20001 funcref)"),
    "externref": (MEMORY, "(table 1 externref)"),
    "tail calls": (MEMORY, "(func $f (return_call $f))"),
    "memory64": ('(memory (export "memory") i64 1)', ""),
    "page sizes": ('(memory (export "memory") 1 (pagesize 1))', ""),
    "exceptions": (MEMORY, "(tag)"),
    "gc": (MEMORY, "(type (struct (field i32)))"),
    "function references": (MEMORY, "(type $t (func)) (func (param (ref $t)) (call_ref $t (local.get 0)))"),
    "wide arithmetic": (MEMORY, "(func (result i64 i64) (i64.mul_wide_u (i64.const 1) (i64.const 1)))"),
}


@pytest.mark.parametrize("feature", FEATURES)
def test_a_disabled_webassembly_feature_is_refused(sandbox, feature):
    memory, extra = FEATURES[feature]
    refuse(sandbox, whole(memory, ALLOC, REDUCE, extra))


@pytest.mark.parametrize(
    "extra",
    [
        "(func (result i64) (i64.extend8_s (i64.const 1)))",
        "(func (result i64) (i64.trunc_sat_f64_s (f64.const 1)))",
        "(func (memory.fill (i32.const 0) (i32.const 0) (i32.const 0)))",
        "(func (result i32 i32) (i32.const 0) (i32.const 0))",
        '(global (export "g") (mut i32) (i32.const 0))',
        "(table 1 funcref) (func (drop (table.get 0 (i32.const 0))))",
    ],
    ids=["sign extension", "saturating", "bulk memory", "several values", "exported variable", "reference types"],
)
def test_webassembly_features_that_compilers_commonly_use_are_enabled(sandbox, extra):
    sandbox.check(whole(MEMORY, ALLOC, REDUCE, extra), ENTRIES)


def test_an_initial_memory_above_the_maximum_of_a_call_is_refused(sandbox):
    sandbox.check(module(memory="1024"), ENTRIES)
    refuse(sandbox, module(memory="1025"))
    sandbox.check(module(memory="1 65536"), ENTRIES)


@pytest.mark.parametrize(
    "code",
    [b"", b"\0", b"\0asm", b"\0asm\x02\0\0\0", b"\0asm\x0d\0\1\0", b"(module)", b"\x7fELF" + bytes(100), bytes(1000)],
)
def test_bytes_that_are_not_a_binary_module_are_refused(sandbox, code):
    refuse(sandbox, code)


def test_code_that_is_not_of_type_bytes_is_refused(sandbox):
    for thing in (bytearray(module()), memoryview(module()), "(module)", None):
        with pytest.raises(InvalidModule):
            sandbox.check(thing, ENTRIES)  # type: ignore[arg-type]


def test_code_is_accepted_at_the_size_limit_and_refused_above_it(sandbox):
    padding = encode_section(0, b"\1x" + bytes(MAX_CODE_BYTES - len(module()) - 7))
    at_limit = module() + padding
    assert len(at_limit) == MAX_CODE_BYTES
    sandbox.check(at_limit, ENTRIES)
    refuse(sandbox, at_limit + encode_section(0, b"\0"), "exceed")


@pytest.mark.parametrize(
    ("parts", "words"),
    [
        ("".join(f"(func (result i32) (i32.const {n}))" for n in range(20_001)), "functions"),
        (f"(func (local {'i64 ' * 2001}))", "locals"),
        ("(global i32 (i32.const 0))" * 1001, "globals"),
        ("".join(f'(export "e{n}" (func 0))' for n in range(1001)), "exports"),
        ('(data "")' * 5001, "data segments"),
        ("(elem funcref)" * 5001, "element segments"),
        (
            "".join(f"(type (func {'(param i32)' * (n % 70)} {'(result i64)' * (n // 70)}))" for n in range(5001)),
            "types",
        ),
        (f"(func {'(nop)' * 65536})", "body"),
        (f"(func {'(nop)' * 60_000})" * 6, "large functions"),
    ],
    ids=["functions", "locals", "globals", "exports", "data", "elements", "types", "function size", "effort"],
)
def test_a_module_that_exceeds_a_structural_limit_is_refused(sandbox, parts, words):
    refuse(sandbox, module(extra=parts), words)


@pytest.mark.parametrize(
    "tail",
    [
        b"\x01",
        b"\x01\x80",
        b"\x01\x80\x80\x80\x80\x80\x01",
        b"\x01\xff\xff\xff\xff\x7f",
        b"\x01\x05\x01",
        encode_section(10, b"\1\x64"),
        encode_section(10, b"\1\2\xff\xff"),
        encode_section(3, b""),
        encode_section(99, b"??"),
        encode_section(13, b"\1\0\0"),
    ],
)
def test_a_malformed_section_is_refused(sandbox, tail):
    refuse(sandbox, b"\0asm\x01\0\0\0" + tail)


@needs_linux("/proc")
def test_machine_code_does_not_use_the_features_of_the_host_cpu():
    """Otherwise stack frames, and thus the maximum recursion depth, would differ between CPUs of one architecture."""
    popcnt = bytes.fromhex("f3480fb8")
    code = module("(i64.popcnt (i64.extend_i32_u (local.get $len)))")
    _, plain = Engine(parallel_calls=1, instrumented=False).compile(code)
    assert popcnt not in plain
    if platform.machine() == "x86_64" and " popcnt " in Path("/proc/cpuinfo").read_text(encoding="utf-8"):
        assert popcnt in wasmtime.Module(wasmtime.Engine(), code).serialize()


def mutant(generator: random.Random, code: bytes) -> bytes:
    """Return the code with a few bytes changed, deleted, repeated or swapped."""
    data = bytearray(code)
    for _ in range(generator.choice((1, 1, 1, 2, 4, 8))):
        place, other = generator.randrange(len(data)), generator.randrange(len(data))
        match generator.randrange(6):
            case 0:
                data[place] ^= 1 << generator.randrange(8)
            case 1:
                data[place] = generator.choice((0, 1, 0x7F, 0x80, 0xFF, 0x40, 0x10, 0x0B, generator.randrange(256)))
            case 2:
                del data[place : place + generator.randrange(1, 9)]
            case 3:
                data[place:place] = data[other : other + generator.randrange(1, 17)]
            case 4:
                data[place : place + 4] = generator.randbytes(4)
            case 5:
                data[place], data[other] = data[other], data[place]
        if not data:
            return b""
    return bytes(data)


@pytest.mark.parametrize("seed", seeds("MUTANT_SEEDS", 4, few=0, some=1))
@needs_linux("/proc")
def test_mutated_modules_fail_cleanly_and_leak_no_memory(seed):
    """Set ``MUTANT_SEEDS=200`` to try more seeds."""
    count = 500
    generator = random.Random(seed)
    sandbox = WasmSandbox()
    indirect = "(call_indirect (param i32 i32) (result i64) (local.get $at) (local.get $len) (i32.const 1))"
    start = "(func $s (memory.fill (i32.const 9) (i32.const 1) (i32.const 99))) (start $s)"
    table = '(table 2 funcref) (elem (i32.const 0) $pack $pack) (data (i32.const 8) "some data")'
    originals = [
        module(f"(drop {indirect}) {ECHO}", extra=table),
        module(f"(loop $l (br_if $l (i32.lt_u (memory.grow (i32.const 1)) (i32.const 9)))) {ECHO}"),
        module(f"(memory.copy (i32.const 0) (local.get $at) (local.get $len)) {ECHO}", extra=start),
        (Path(__file__).parents[3] / "examples" / "modules" / "counter" / "counter.wasm").read_bytes(),
    ]
    limits = CallLimits(fuel=100_000, memory_bytes=2**20, output_bytes=1000)
    ran = 0
    resident = 0
    for number in range(count):
        code = mutant(generator, generator.choice(originals))
        artifact = content_id(code)
        with contextlib.suppress(InvalidModule, CallFailed):
            sandbox.check(code, ENTRIES)
            ran += 1
            result = sandbox.call(ModuleCall(artifact=artifact, entry="reduce", input=b"0123456789", limits=limits))
            assert len(result.output) <= limits.output_bytes
            assert result.fuel_used <= limits.fuel
        if number == count // 2:
            resident = resident_bytes()
    assert count // 100 < ran < count
    assert resident_bytes() - resident < 64 * 2**20


def resident_bytes() -> int:
    with open("/proc/self/statm", encoding="ascii") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


@needs_linux("/proc")
def test_repeated_calls_leak_no_memory():
    sandbox = WasmSandbox()
    fill = "(memory.fill (i32.const 0) (i32.const 1) (i32.const 9000000))"
    code = module(f"(drop (memory.grow (i32.const 200))) {fill} {ECHO}")
    sandbox.load(artifact := content_id(code), code)
    limits = CallLimits(fuel=10_000_000, memory_bytes=2**24, output_bytes=1000)

    def after(calls: int) -> int:
        for _ in range(calls):
            sandbox.call(ModuleCall(artifact=artifact, entry="reduce", input=bytes(100), limits=limits))
        return resident_bytes()

    assert after(5) + 16 * 2**20 > after(30)
