"""Print the CPU time for each unit of fuel of the slowest known work, for docs/reference/limits.md.

Run ``python -m tests.unit.sandbox.slowest_work``.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from agentworld_core.world.modules.manifest import MAX_GLOB_TEXT, Rule, glob_fuel
from agentworld_core.world.modules.patterns import glob_matches
from agentworld_core.world.modules.sandbox import MAX_MEMORY_BYTES, READ_FUEL, CallLimits
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_core.world.state import StateDraft
from agentworld_core.world.tree import Tree
from agentworld_sandbox import WasmSandbox
from tests.unit.sandbox.wat import module, run

Work = Callable[[], int]
"""Does the work once and returns the fuel that it is charged."""


def call_of(sandbox: WasmSandbox, body: str, *, rounds: int, extra: str = "") -> Work:
    """Return a call of a module with 64 MiB of memory that repeats a body; ``$len`` counts the rounds."""
    count = "(local.tee $len (i32.add (local.get $len) (i32.const 1)))"
    loop = f"(loop $next {body} (br_if $next (i32.lt_u {count} (i32.const {rounds})))) (i64.const 0)"
    code = module(loop, memory="1024", extra=extra)
    limits = CallLimits(fuel=10_000_000, memory_bytes=MAX_MEMORY_BYTES, output_bytes=0)
    return lambda: run(sandbox, code, limits=limits).fuel_used


def deepest_scan() -> Work:
    """Return a scan at the bottom of a tree whose row keys make it branch at every half-byte."""
    keys = [b"row/m/" + b"a" * length + bytes([last]) for length in range(104) for last in b"0@Pp!`bcdefghijklmno"]
    reader = StateReader(StateDraft(Tree.of(dict.fromkeys(keys, bytes(300)))))
    start = b"row/m/" + b"a" * 103
    return lambda: READ_FUEL + READ_FUEL // 5 * reader.scan(start, start + b"z", 1)[1]


def slowest_glob() -> int:
    """Match a pattern that fails at its last character wherever it is tried."""
    pattern, text = "*" + "a?" * 126 + "b*", "a" * MAX_GLOB_TEXT
    glob_matches(pattern, text)
    return glob_fuel(Rule((), "glob", pattern), text)


def main() -> None:
    """Print the table."""
    sandbox = WasmSandbox()
    touch = "(i32.store (i32.mul (local.get $len) (i32.const 4096)) (i32.const 1))"
    segments = "".join(f'(data (i32.const {number * 12288 + 4095}) "ab")' for number in range(5000))
    cases = {
        "an empty loop, for comparison": call_of(sandbox, "", rounds=1_000_000),
        "the slowest `glob`": slowest_glob,
        "a `scan` in the deepest tree": deepest_scan(),
        "touching each page of 64 MiB": call_of(sandbox, touch, rounds=16_384),
        "5,000 data segments spread over 64 MiB": call_of(sandbox, "", rounds=1, extra=segments),
    }
    print("| work | fuel | ms | ns for each fuel |\n|---|--:|--:|--:|")
    for name, work in cases.items():
        fuel = work()  # also compiles
        start_ns = time.process_time_ns()
        for _ in range(5):
            work()
        ns = (time.process_time_ns() - start_ns) / 5
        print(f"| {name} | {fuel:,} | {ns / 1e6:.1f} | {ns / fuel:,.1f} |")


if __name__ == "__main__":
    main()
