"""The failure text of a module. It is read from the export ``failure``, and only after a deliberate abort."""

import struct

import pytest

from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_sandbox import WasmSandbox
from tests.unit.sandbox.wat import module, run

AT = 64
END = 65536
GLOBAL = f'(global (export "failure") i32 (i32.const {AT}))'


def failure(code: bytes, *, names_functions: bool = False) -> CallFailed:
    with pytest.raises(CallFailed) as caught:
        run(WasmSandbox(names_functions=names_functions), code, b"")
    assert caught.value.reason_code == "trap"
    return caught.value


def data(place: int, content: bytes) -> str:
    escaped = "".join(rf"\{byte:02x}" for byte in content)
    return f'(data (i32.const {place}) "{escaped}")'


def module_with_failure_text(
    text: bytes, *, at: int = 1000, length: int | None = None, body: str = "(unreachable)"
) -> bytes:
    """Return a module that has this failure text in its initial memory."""
    where = data(AT, struct.pack("<II", at, len(text) if length is None else length))
    return module(body, extra=GLOBAL + where + (data(at, text) if text else ""))


@pytest.mark.parametrize(
    ("text", "read"),
    [
        (b"", ""),
        (b"there is no such shop", "there is no such shop"),
        ("ä".encode() * 256, "ä" * 256),
        (b"x" * 600 + b"end", "x" * 509 + "end"),
        (b"x" + "ä".encode() * 256 + b"end", "ä" * 254 + "end"),
        (b"\xff", ""),
        (b"caf\xc3", ""),
        (b"\xed\xa0\x80", ""),
    ],
)
def test_the_failure_text_must_be_utf_8_and_is_cut_to_its_last_512_bytes(text, read):
    assert failure(module_with_failure_text(text)).text == read


def test_a_failure_text_outside_the_memory_is_ignored():
    assert failure(module_with_failure_text(b"end", at=END - 3)).text == "end"
    for place, length in ((END - 3, 4), (2**32 - 1, 2**32 - 1), (0, 2**32 - 1)):
        assert failure(module_with_failure_text(b"", at=place, length=length)).text == ""
    for place in (END - 7, -1):
        assert failure(module("(unreachable)", extra=GLOBAL.replace(str(AT), str(place)))).text == ""


@pytest.mark.parametrize("kind", ["(mut i32) (i32.const 64)", "i64 (i64.const 64)"])
def test_a_failure_export_of_the_wrong_type_is_ignored(kind):
    assert failure(module("(unreachable)", extra=f'(global (export "failure") {kind})')).text == ""
    assert failure(module("(unreachable)", extra='(func (export "failure"))')).text == ""


def test_only_an_explicit_unreachable_trap_has_a_failure_text_and_the_fuel_used():
    used = [failure(module(f"{'(drop (i32.const 1))' * count} (unreachable)")).fuel_used or 0 for count in (1, 8)]
    assert 0 < used[0] == used[1] - 7
    for body in ("(i64.load (i32.const -1))", "(i64.div_s (i64.const 1) (i64.const 0))"):
        trap = failure(module_with_failure_text(b"left over", body=body))
        assert (trap.text, trap.fuel_used) == ("", None)


def test_the_message_names_the_functions_on_the_stack_if_requested():
    code = module("(call $inner) (i64.const 0)", extra="(func $inner (unreachable))")
    assert failure(code).message == "unreachable"
    assert failure(code, names_functions=True).message == "unreachable in inner, called by reduce"
