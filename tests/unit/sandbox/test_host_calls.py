"""The host functions serve any arguments, from any thread, and a call that uses them leaves nothing behind."""

import contextlib
import dataclasses
import gc
import random
import struct
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.hashing import content_id
from agentworld_core.world.modules.sandbox import READ_FUEL, CallFailed, CallResult, ModuleCall
from agentworld_core.world.tree import MAX_KEY_BYTES
from agentworld_sandbox import WasmSandbox
from tests.prerequisites import needs_linux
from tests.unit.sandbox.wat import BUMP, LIMITS, wasm

PAGE = 65536


def _host_call_entry(name: str, count: int) -> str:
    numbers = " ".join(f"(i32.load offset={4 * number} (local.get $at))" for number in range(count))
    return f"""(func (export "{name}") (param $at i32) (param i32) (result i64)
      (drop (memory.grow (i32.load offset=24 (local.get $at))))
      (i32.store (i32.const 1020) (call ${name} {numbers}))
      (i64.load32_u offset=28 (local.get $at)))"""


HOST_CALLER = wasm(f"""(module
  (import "agentworld" "read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "agentworld" "scan" (func $scan (param i32 i32 i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1 3) (data (i32.const 0) "row/a/3row/a/7")
  {BUMP} {_host_call_entry("read", 4)} {_host_call_entry("scan", 6)})""")
"""A module whose entries ``read`` and ``scan`` call the host function of the same name.

The input is eight 32-bit numbers: six for the arguments of the host function, the pages by which to grow the memory
first, and the length of the output. The output starts at address 0, and the host's return value is stored at 1020.
"""


class RecordingState:
    """A fake world state that records each read and scan."""

    def __init__(self, error: BaseException | None = None) -> None:
        self.asked: list[Any] = []
        self.error = error

    def read(self, key: bytes) -> bytes | None:
        self.asked.append(key)
        if self.error:
            raise self.error
        return {b"row/a/3": b"three", b"": b"", b"row/a/7": bytes(5000)}.get(key)

    def scan(self, start: bytes, end: bytes, room: int) -> tuple[bytes, int]:
        self.asked.append((start, end, room))
        return b"page" * min(room // 4, 30), min(room // 4, 30)


def outcome(sandbox: WasmSandbox, call: ModuleCall) -> Any:
    try:
        return sandbox.call(call)
    except CallFailed as failed:
        return failed.reason_code, failed.text, failed.fuel_used, str(failed)


def create_call(
    sandbox: WasmSandbox, entry: str, *numbers: int, grown: int = 0, size: int = 1024, **more
) -> ModuleCall:
    sandbox.load(content_id(HOST_CALLER), HOST_CALLER)
    data = struct.pack("<8I", *numbers, *[0] * (6 - len(numbers)), grown, size)
    return ModuleCall(artifact=content_id(HOST_CALLER), entry=entry, input=data, **{"limits": LIMITS, **more})


def test_a_read_and_a_scan_copy_their_answer_and_cost_fuel(sandbox):
    world = RecordingState()
    result = sandbox.call(create_call(sandbox, "read", 0, 7, 100, 9, world=world))
    assert (result.output[100:105], result.output[1020:], world.asked) == (b"three", b"\5\0\0\0", [b"row/a/3"])
    result = sandbox.call(create_call(sandbox, "scan", 7, 7, 0, 7, 100, 8, world=world))
    assert (result.output[100:109], world.asked[1:]) == (b"pagepage\0", [(b"row/a/7", b"row/a/3", 8)])
    assert result.fuel_used > READ_FUEL * 7 // 5


def test_random_host_calls_fail_cleanly_or_need_exactly_their_fuel(sandbox):
    choose = random.Random(5)
    kinds = set()
    for _ in range(1500):
        near = (0, 7, 14, 100, 4000, 5000)
        far = (PAGE - 5, PAGE - 1, PAGE, PAGE + 1, 2 * PAGE, 2 * PAGE - 7, 2**31, 2**32 - 7, 2**32 - 1)
        numbers = [choose.choice(far if choose.random() < 0.1 else near) for _ in range(6)]
        call = create_call(
            sandbox,
            choose.choice(("read", "scan")),
            *numbers,
            grown=choose.choice((0, 0, 1, 2, 3)),
            size=choose.choice((1024, 1024, 0, 1025, 4 * PAGE)),
            limits=dataclasses.replace(LIMITS, fuel=choose.choice((10**6, 10**6, 6000, 5000, 20_000))),
            world=choose.choice((RecordingState(), RecordingState(), RecordingState(), None)),
        )
        found = outcome(sandbox, call)
        kinds.add(found[0] if isinstance(found, tuple) else "output")
        if isinstance(found, CallResult):
            for fuel, is_enough in ((found.fuel_used, True), (found.fuel_used - 1, False)):
                again = dataclasses.replace(call, limits=dataclasses.replace(LIMITS, fuel=fuel))
                assert isinstance(outcome(sandbox, again), CallResult) == is_enough
    assert kinds == {"output", "out_of_fuel", "trap", "invalid_output", "output_too_large"}


@pytest.mark.parametrize("error", [ValueError("no"), KeyboardInterrupt(), CallFailed("trap", "no"), TimeoutError()])
def test_an_exception_in_a_read_propagates_to_the_caller(sandbox, error):
    with pytest.raises(type(error)) as caught:
        sandbox.call(create_call(sandbox, "read", 0, 7, 100, 9, world=RecordingState(error)))
    assert caught.value is error


def test_concurrent_calls_each_read_their_own_world(sandbox):
    class Own(RecordingState):
        def read(self, key: bytes) -> bytes:
            return b"%d" % threading.get_ident()

    def reads_own_world(_: int) -> bool:
        output = sandbox.call(create_call(sandbox, "read", 0, 7, 100, 99, world=Own())).output
        return output[100:].startswith(b"%d" % threading.get_ident())

    with ThreadPoolExecutor(6) as threads:
        assert all(threads.map(reads_own_world, range(1800)))


@needs_linux("/proc")
def test_calls_leak_no_references_or_memory(sandbox):
    """A leaked store would also occupy one of the few instance slots."""
    world, failing = RecordingState(), RecordingState(RuntimeError())
    calls = [
        create_call(sandbox, "read", 0, 7, 100, 9, world=world),
        create_call(sandbox, "scan", 0, 7, 7, 7, 100, 400, world=world),
        create_call(sandbox, "read", PAGE, 7, 100, 9, world=world),
        create_call(sandbox, "read", 0, 7, 100, 9, world=failing),
    ]

    def left_by(count: int) -> list[int]:
        for _ in range(count):
            for call in calls:
                with contextlib.suppress(RuntimeError, CallFailed):
                    sandbox.call(call)
            for table in (world, failing):
                table.asked.clear()
            failing.error.__traceback__ = None  # it would keep the frames of every call, 80 kB for each
        gc.collect()
        return [sys.getrefcount(one) for one in (world, failing, failing.error, *calls, calls[0].input)]

    def pages() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1])

    before, size = left_by(500), pages()
    assert left_by(2000) == before
    assert pages() - size < 1000
    assert sandbox.call(calls[0]).output


def test_an_overlong_key_is_copied_only_up_to_one_byte_beyond_the_limit(sandbox):
    world, some = RecordingState(), bytes(MAX_KEY_BYTES + 1)
    outcome(sandbox, create_call(sandbox, "read", 30_000, 30_000, 100, 9, world=world))
    outcome(sandbox, create_call(sandbox, "scan", 30_000, 30_000, 30_000, 20_000, 100, 8, world=world))
    assert world.asked == [some, (some, some, 8)]
