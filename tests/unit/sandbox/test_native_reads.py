"""Reads and scans that Rust answers give the same bytes and fuel as those that the Python code answers."""

from __future__ import annotations

import dataclasses
import random
import struct
from collections import Counter
from typing import Any

import pytest

from agentworld_core import native
from agentworld_core.codec import encode_value
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.sandbox import CallFailed, CallResult, ModuleCall, SpeculativeResult
from agentworld_core.world.modules.state_reader import READABLE, StateReader
from agentworld_core.world.modules.state_records import RowRecord
from agentworld_core.world.state import Meta, NearRecord, StateDraft
from agentworld_core.world.tree import MAX_KEY_BYTES, Tree
from agentworld_sandbox import WasmSandbox
from tests.prerequisites import NO_NATIVE
from tests.unit.sandbox.wat import LIMITS, wasm

if native.library is None:
    pytest.skip(NO_NATIVE, allow_module_level=True)

# The input is at address 0: the sizes of two keys, the room, and the keys at 12 and 140. The output is the number that
# the host returned, followed by the first 1,000 bytes of its answer. The entry "echo" returns its input.
MODULE = wasm("""(module
  (import "agentworld" "read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "agentworld" "scan" (func $scan (param i32 i32 i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 2)
  (func (export "alloc") (param i32) (result i32) (i32.const 0))
  (func (export "read") (param i32 i32) (result i64)
    (i32.store (i32.const 1024)
      (call $read (i32.const 12) (i32.load (i32.const 0)) (i32.const 1028) (i32.load (i32.const 8))))
    (i64.const 0x400000003ec))
  (func (export "scan") (param i32 i32) (result i64)
    (i32.store (i32.const 1024)
      (call $scan (i32.const 12) (i32.load (i32.const 0)) (i32.const 140) (i32.load (i32.const 4))
        (i32.const 1028) (i32.load (i32.const 8))))
    (i64.const 0x400000003ec))
  (func (export "echo") (param i32) (param $size i32) (result i64)
    (i64.extend_i32_u (i32.sub (local.get $size) (i32.const 1)))))""")
EMPTY_STATE = encode_value(b"")
NAMES = ["a", "b", "ab", "é"]


def random_key(rng: random.Random) -> bytes:
    """Return a key of a readable or of a private kind, with the right number of names or not."""
    word = rng.choice([*READABLE, "row", "row", "near", "nonce", "meta", "ro", ""])
    return "/".join([word, *rng.choices([*NAMES, ""], k=rng.choice([0, 1, 1, 2, 2, 2, 3]))]).encode()


def random_world(seed: int) -> StateReader:
    """Return a state with uncommitted changes, some of which were reverted."""
    rng = random.Random(seed)
    entries = {random_key(rng): rng.randbytes(rng.choice([1, 20, 300])) for _ in range(600)}
    draft = StateDraft(Tree.of({key: value for key, value in entries.items() if key}))
    draft.put(Meta(1, 2, 3))
    reader = StateReader(draft)
    for _ in range(20):
        draft.mark()
        draft.put(RowRecord(rng.randbytes(9)), *rng.choices(NAMES, k=2))
        draft.put(NearRecord([1, rng.randrange(9)]), *rng.choices(NAMES, k=2))
        draft.remove(RowRecord, *rng.choices(NAMES, k=2))
        if rng.random() < 0.5:
            reader.overlay()
        if rng.random() < 0.3:
            draft.undo()
    return reader


def create_call(sandbox: WasmSandbox, entry: str, world: StateReader | None, **limits: int) -> ModuleCall:
    sandbox.load(content_id(MODULE), MODULE)
    call_limits = dataclasses.replace(LIMITS, **{"memory_bytes": 2**17, **limits})
    return ModuleCall(artifact=content_id(MODULE), entry=entry, input=b"", limits=call_limits, world=world)


def encode_question(start: bytes, end: bytes = b"", room: int = 1000) -> bytes:
    return struct.pack("<3I128s128s", len(start), len(end), room, start, end)


def speculate(sandbox: WasmSandbox, call: ModuleCall, inputs: list[bytes]) -> list[SpeculativeResult]:
    return list(sandbox.call_in_a_row(call, [(data, b"") for data in inputs], rows=b"row/a/", state=b""))


def call_alone(sandbox: WasmSandbox, call: ModuleCall, question: bytes) -> CallResult | str:
    try:
        return sandbox.call(dataclasses.replace(call, input=question + EMPTY_STATE))
    except CallFailed as failed:
        return failed.reason_code


@pytest.mark.parametrize("seed", range(4))
def test_random_reads_and_scans_have_the_same_output_and_fuel(sandbox: WasmSandbox, seed: int) -> None:
    rng, in_rust = random.Random(seed), random_world(seed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "library", None)
        in_python = random_world(seed)
    assert in_python.overlay() is None
    outcomes: Counter[str] = Counter()
    for _ in range(300):
        start, end = [random_key(rng) + rng.choice([b""] * 6 + [b"\xff", b"0", b"x" * 110]) for _ in range(2)]
        question = encode_question(start[:128], end[:128], rng.choice([0, 3, 40, 300, 1000, 70_000]))
        fuel = rng.choice([10**6, 10**6, 10**6, 4_999, 5_100, 7_100])
        call = create_call(sandbox, rng.choice(["read", "scan"]), in_rust, fuel=fuel)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(native, "library", None)
            expected = call_alone(sandbox, dataclasses.replace(call, world=in_python), question)
        assert call_alone(sandbox, call, question) == expected
        answers = speculate(sandbox, call, [question])
        results = [CallResult(output=answer.output, fuel_used=answer.fuel_used) for answer in answers]
        if isinstance(expected, str):
            assert results == [], "a failure is left to a call at the action's turn"
            outcomes[expected] += 1
        else:
            assert results == [expected]
            outcomes[call.entry] += struct.unpack_from("<i", expected.output)[0] > 1
    assert min(outcomes["read"], outcomes["scan"], outcomes["out_of_fuel"]) >= 5


def test_a_scan_returns_the_same_page_in_rust_and_python_for_every_buffer_size(monkeypatch: pytest.MonkeyPatch) -> None:
    questions = [(*ends, room) for ends in [(b"row/", b"row0"), (b"row0", b"row/")] for room in range(700)]
    in_rust = random_world(0)
    pages = [in_rust.scan(*question) for question in questions]
    monkeypatch.setattr(native, "library", None)
    in_python = random_world(0)
    assert [in_python.scan(*question) for question in questions] == pages


@pytest.mark.parametrize(
    ("entry", "key", "row", "matches"),
    [
        ("read", "t/1", b"\x02", False),
        ("read", "t/1", None, False),
        ("read", "t/1", b"\x01", True),
        ("read", "t/2", b"\x02", True),
        ("scan", "t/1", b"\x02", False),
        ("scan", "t/1", None, False),
        ("scan", "t/2", b"\x02", False),
        ("scan", "u/1", b"\x02", True),
    ],
)
def test_a_read_set_detects_each_change_that_the_call_would_see(
    sandbox: WasmSandbox, entry: str, key: str, row: bytes | None, matches: bool
) -> None:
    draft = StateDraft(Tree.of({b"row/a/t/1": b"\x01", b"meta": b""}))
    world = StateReader(draft)
    [answer] = speculate(sandbox, create_call(sandbox, entry, world), [encode_question(b"row/a/t/1", b"row/a/t0")])
    if row is None:
        draft.remove(RowRecord, "a", key)
    else:
        draft.put(RowRecord(row), "a", key)
    assert answer.read.matches(world.overlay()) == matches


@pytest.mark.parametrize("seed", range(3))
def test_scans_in_rust_follow_many_deletions_insertions_and_undos(sandbox: WasmSandbox, seed: int) -> None:
    """The overlay moves its changes into its tree when a scan has stepped over many deleted keys."""
    rng, keys = random.Random(seed), [f"t/{number:03}" for number in range(200)]
    draft = StateDraft(Tree.of({RowRecord.key("a", key): b"\x00" for key in keys[::2]}))
    world = StateReader(draft)
    call = create_call(sandbox, "scan", world)
    for _ in range(150):
        draft.mark()
        first, data = rng.randrange(200), rng.choice([None, None, rng.randbytes(3)])
        for key in keys[first : first + rng.choice([1, 3, 40])]:
            draft.put(RowRecord(data), "a", key) if data else draft.remove(RowRecord, "a", key)
        start, end = (RowRecord.key("a", key) for key in rng.sample(keys, 2))
        room = rng.choice([0, 100, 1000])
        question = encode_question(start, end, room)
        for _ in range(rng.choice([1, 2])):
            page = world.scan(start, end, room)[0]
            output = struct.pack("<i", len(page)) + (page if len(page) <= room else b"")
            assert call_alone(sandbox, call, question).output.startswith(output)
            assert speculate(sandbox, call, [question])[0].output.startswith(output)
            if rng.random() < 0.3:
                draft.undo()


@pytest.mark.parametrize("entry", ["read", "scan"])
def test_a_speculative_call_cannot_read_if_the_module_is_given_no_world(sandbox: WasmSandbox, entry: str) -> None:
    assert speculate(sandbox, create_call(sandbox, entry, None), [encode_question(b"row/a/b", b"row/b")]) == []


@pytest.mark.parametrize(
    ("rows", "calls"),
    [
        ({"k" * (MAX_KEY_BYTES - len("row/a/")): 1}, 5),
        ({"k" * MAX_KEY_BYTES: 1}, 1),
        ({"k": bytes(70_000)}, 1),
        ({str(number): 1 for number in range(32)}, 5),
        ({str(number): 1 for number in range(33)}, 1),
    ],
    ids=["longest key", "key too long", "row too large", "most rows", "too many rows"],
)
def test_speculation_stops_at_an_output_whose_rows_exceed_its_limits(
    sandbox: WasmSandbox, rows: dict[str, Any], calls: int
) -> None:
    call = create_call(sandbox, "echo", random_world(0), output_bytes=2**17)
    assert len(speculate(sandbox, call, [encode_value({"rows": rows})] * 5)) == calls
