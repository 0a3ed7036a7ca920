"""Modules that differ only in their initial memory share their machine code. That changes no result and no verdict."""

import random
import struct

import pytest

from agentworld_core.world.modules.sandbox import DESCRIPTION, PAGE_BYTES, CallFailed, InvalidModule, sections_of
from agentworld_sandbox import WasmSandbox, binary
from agentworld_sandbox import engine as engine_module
from agentworld_sandbox.images import split_memory, with_memory
from tests.unit.sandbox.test_validation import mutant
from tests.unit.sandbox.wat import module, run
from tests.work import count_lines

SHOW = "(call $pack (i32.const 0) (i32.const 64))"
OVERWRITE = "(i64.store (i32.const 0) (i64.const -1)) (i64.store (i32.const 56) (i64.const -1))"


def starting_with(text, code=None, *, pages=1, description=b""):
    memory = text.ljust(pages * PAGE_BYTES, b"\0")
    custom = {DESCRIPTION: description}
    return with_memory(code or module(SHOW), memory, without=frozenset(), aliases={}, imports=True, custom=custom)


def with_segment(address, text, *, before=""):
    """Return a module that ends with its data section."""
    code = module(f"{before} {SHOW}", extra=f'(data (i32.const {address}) "{text}")')
    sections = (binary.encode_section(kind, body.rest()) for kind, body in sections_of(code) if kind != binary.CUSTOM)
    return code[: binary.HEADER_BYTES] + b"".join(sections)


def shown(sandbox, code, data=b"", **options):
    return run(sandbox, code, data, **options).output.rstrip(b"\0")


@pytest.mark.parametrize("place", ["memory", "disk"])
def test_each_module_has_its_own_memory_after_one_compilation(tmp_path, compiled, place):
    texts, sandbox = [b"a long first text", b"second", b""], WasmSandbox()
    for text in texts * 2:
        for _ in range(3):  # a new instance, one that is saved, and one that is reset
            code = starting_with(text, description=text)
            assert shown(sandbox if place == "memory" else WasmSandbox(tmp_path), code) == text
    assert len(compiled) == 1


def test_a_failed_call_leaves_nothing_for_another_module(sandbox):
    code = module(f"(if (local.get $len) (then {OVERWRITE} (unreachable))) {SHOW}")
    for text in (b"secret of the first", b"x", b"secret of the first"):
        assert shown(sandbox, starting_with(text, code)) == text
        with pytest.raises(CallFailed):
            run(sandbox, starting_with(text, code), b"fail")


@pytest.mark.parametrize("instrumented", [True, False])
def test_a_start_function_sees_the_memory(sandbox, instrumented):
    code = module(SHOW, extra="(func $copy (i32.store8 (i32.const 1) (i32.load8_u (i32.const 0)))) (start $copy)")
    assert shown(sandbox, starting_with(b"a", code), instrumented=instrumented) == b"aa"


def test_a_call_that_is_repeated_with_a_deep_stack_has_the_memory(monkeypatch):
    monkeypatch.setattr(engine_module, "MAX_ENGINE_STACK_BYTES", 16 * 1024)
    descend = "(func $down (param i32) (if (local.get 0) (then (call $down (i32.sub (local.get 0) (i32.const 1))))))"
    sandbox, code = WasmSandbox(), module(f"(call $down (i32.load (local.get $at))) {SHOW}", extra=descend)
    assert shown(sandbox, starting_with(b"deep", code), struct.pack("<I", 10_000)) == b"deep"
    assert sandbox._deep_engine is not None


@pytest.mark.parametrize(
    "code",
    [
        starting_with(b"a", pages=17),
        starting_with(b"a") + binary.encode_section(binary.CUSTOM, binary.with_size(b"\xff")),
        starting_with(b"a") + binary.encode_section(binary.DATA, b"\0"),
        with_segment(65535, "ab"),
        with_segment(-1, "a"),
        with_segment(0, "a", before="(data.drop 0)"),
    ],
    ids=["large", "other section", "second data section", "past the end", "negative address", "used by the code"],
)
def test_other_modules_are_not_split(code):
    assert split_memory(with_segment(0, "a"))[1] == b"a"
    assert split_memory(code) == (code, b"")


def test_a_damaged_module_has_the_same_outcome_as_without_sharing(monkeypatch):
    def find_outcome(sandbox, code):
        try:
            return run(sandbox, code)
        except (InvalidModule, CallFailed) as error:
            return type(error), str(error)

    generator, sharing, whole = random.Random(1), WasmSandbox(), WasmSandbox()
    monkeypatch.setattr(whole._open_engine(instrumented=True)[0], "split", lambda code: (code, b""))
    original = starting_with(b"first" + bytes(20) + b"second" + bytes(9) + b"third", description=b"{}")
    tail, split_count = len(split_memory(original)[0]), 0
    for number in range(600):
        run(sharing, original)  # its machine code is then at hand
        start = 0 if number % 4 == 0 else tail
        code = original[:start] + mutant(generator, original[start:])
        outcome = find_outcome(sharing, code)
        assert outcome == find_outcome(whole, code), code.hex()
        split_count += not isinstance(outcome, tuple) and split_memory(code)[0] != code
    assert split_count > 20


@pytest.mark.parametrize("item", [b"\0\0", b"\0\x41\0\x0b\0"], ids=["sections", "segments"])
def test_a_malformed_module_is_not_read_to_its_end_for_a_split(item):
    program, items = split_memory(starting_with(b"a"))[0], item * 200_000
    code = program + (items if len(item) == 2 else binary.encode_section(binary.DATA, b"\1" + items))
    assert count_lines(lambda: split_memory(code)) < 200_000
