"""The static check of a module's exports, which needs no engine, agrees with the engine's check."""

import random
from pathlib import Path

import pytest

from agentworld_core.world.modules.sandbox import (
    INITIAL_STATE,
    MAX_STATE_BYTES,
    InvalidModule,
    check_exports,
    initial_state,
)
from tests.unit.sandbox.test_validation import MEMORY, REDUCE
from tests.unit.sandbox.wat import BUMP, module, wasm

EXAMPLES = Path(__file__).parents[3] / "examples" / "modules"


def verdict(check: object, code: bytes, *entries: str) -> tuple[str, str] | None:
    """Return the field and message of the error if the check rejects the module, and otherwise None."""
    assert callable(check)
    try:
        check(code, entries)
    except InvalidModule as error:
        return str(error.field), error.message
    return None


def test_both_checks_accept_another_entry_but_not_alloc(sandbox):
    code = (EXAMPLES / "gatekeeper" / "gatekeeper.wasm").read_bytes()
    assert verdict(check_exports, code, "call") is verdict(sandbox.check, code, "call") is None
    assert verdict(check_exports, module(), "alloc") == verdict(sandbox.check, module(), "alloc") is not None


def test_the_initial_state_is_read_from_a_custom_section_within_the_size_limit(sandbox):
    code = (EXAMPLES / "counter" / "counter.wasm").read_bytes()
    assert initial_state(code) == initial_state(b"no module") == b""
    for state in (b"7", bytes(MAX_STATE_BYTES), bytes(MAX_STATE_BYTES + 1)):
        body = bytes([len(INITIAL_STATE)]) + INITIAL_STATE + state
        size = bytes([len(body) & 127 | 128, len(body) >> 7 & 127 | 128, len(body) >> 14])
        longer = code + b"\0" + size + body
        sandbox.check(longer, ("reduce",))
        assert initial_state(longer) == (state if len(state) <= MAX_STATE_BYTES else b"")


@pytest.mark.parametrize(
    "text",
    [
        f"(module {MEMORY} {BUMP} {REDUCE})",
        f"(module (memory 1) {BUMP} {REDUCE})",
        f"(module {MEMORY} {REDUCE})",
        f"(module {MEMORY} {BUMP})",
        f'(module {MEMORY} {BUMP} (func (export "reduce") (param i32 i32) (result i32) (i32.const 0)))',
        f'(module {MEMORY} {BUMP} (func (export "reduce") (param i32) (result i64) (i64.const 0)))',
        f'(module {MEMORY} {REDUCE} (func (export "alloc") (param i32) (result i64) (i64.const 0)))',
        f'(module {MEMORY} {BUMP} (global (export "reduce") i32 (i32.const 0)))',
        f'(module {REDUCE} {BUMP} (func (export "memory")))',
        f'(module (type (func (param funcref))) {MEMORY} {BUMP} {REDUCE} (func (export "é")))',
    ],
)
def test_the_static_check_and_the_engine_give_the_same_verdict(sandbox, text):
    code = wasm(text)
    assert verdict(check_exports, code, "reduce") == verdict(sandbox.check, code, "reduce")


def test_truncated_or_mutated_code_raises_only_invalid_module(sandbox):
    code, drawn = module(), random.Random(7)
    for size in range(len(code)):
        if verdict(check_exports, code[:size], "reduce") is None:
            assert verdict(sandbox.check, code[:size], "reduce") is None, "only what is whole without its last section"
    for _ in range(2000):
        mutated = bytearray(code)
        for _ in range(drawn.randint(1, 3)):
            mutated[drawn.randrange(len(code))] = drawn.randrange(256)
        verdict(check_exports, bytes(mutated), "reduce")


def test_the_static_check_accepts_every_mutated_module_that_the_engine_accepts(sandbox):
    """Otherwise the static check could keep a world from using a module that its nodes can run."""
    code, drawn = module(), random.Random(11)
    taken = 0
    for _ in range(300):
        mutated = bytearray(code)
        mutated[drawn.randrange(len(code))] = drawn.randrange(256)
        if verdict(sandbox.check, bytes(mutated), "reduce") is None:
            taken += 1
            assert verdict(check_exports, bytes(mutated), "reduce") is None
    assert taken > 10
