"""Modules that stay within every documented limit and still cost a lot of fuel or CPU time.

An action and an event of the same kind cause the same work, so actions and beats share these modules.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import wasmtime

from agentworld_core.codec import encode_value
from agentworld_core.hashing import content_id
from agentworld_core.messages import GenesisModule, genesis_module

Module = tuple[bytes, dict[str, Any]]

# An endless loop. Twenty calls use up the fuel of a block.
FUEL = "costly.fuel"
# One write to each page of 64 MiB: little fuel, but tens of milliseconds of page faults.
PAGES = "costly.pages"
# Fills or empties 7,168 rows, then scans them 1,600 times. This took 17 s when scans stepped over deleted rows.
SCAN = "costly.scan"
# Emits PAGES 64 times, so that a single action can take longer than a proposer allows.
STALL = "costly.stall"

# The events that each version of the module "beat" emits at every beat. "slow" stays within the proposer's time
# limit but takes about as long as the interval of the beats, so that a beat is due in every block.
FAILING_BEATS = {"fuel": [FUEL] * 25, "stall": [PAGES] * 64, "scan": [SCAN], "slow": [PAGES] * 16}
CORRECTED_BEAT = "corrected"

TABLES = 7
ROWS_PER_TABLE = 1024
LIMITS = {
    "max_mem_bytes": 2**26,
    "max_gas": 10**7,
    "max_call_rate": 4096,
    "max_output_bytes": 2**16,
    "max_emits": 64,
    "max_rows": ROWS_PER_TABLE,
}

# Every module has the empty output (the CBOR map a0) at address 0, so `(i64.const 1)` means "no changes".
TEMPLATE = """(module
  (import "agentworld" "read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "agentworld" "scan" (func $scan (param i32 i32 i32 i32 i32 i32) (result i32)))
  (memory (export "memory") {pages})
  (data (i32.const 0) "\\a0{data}")
  (func (export "alloc") (param i32) (result i32) (i32.const 65536))
  (func (export "reduce") (param i32 i32) (result i64) (local $n i32) {body}))"""


def genesis_modules() -> list[GenesisModule]:
    """Return the modules that handle FUEL, PAGES, SCAN and STALL."""
    # A genesis lists modules in the order of their ids. They are called in that order, so the scanner runs last.
    modules = [
        _module("costly-fuel", _fuel_burner(), _subscriptions(FUEL)),
        _module("costly-pages", _page_toucher(), _subscriptions(PAGES)),
        _module("costly-stall", _emitter([PAGES] * 64), _subscriptions(STALL)),
        *(_module(f"costly-table-{number}", _table(), _subscriptions(SCAN)) for number in range(TABLES)),
        _module("costly-table-scanner", _scanner(), _subscriptions(SCAN)),
    ]
    return [genesis_module(manifest, code) for code, manifest in modules]


def beat_module(variant: str) -> Module:
    """Return code and manifest of the module "beat" for a key of FAILING_BEATS, or for CORRECTED_BEAT."""
    kinds = [] if variant == CORRECTED_BEAT else FAILING_BEATS[variant]
    return _module("beat", _emitter(kinds), [{"event_kinds": ["step.beat"]}], version=variant)


def _subscriptions(kind: str) -> list[dict[str, Any]]:
    return [{"action_kinds": [kind], "stage": "post_action"}, {"event_kinds": [kind]}]


def _module(module_id: str, code: bytes, subscriptions: list[dict[str, Any]], *, version: str = "1") -> Module:
    return code, {
        "module_id": module_id,
        "name": module_id,
        "version": version,
        "kind": "reducer",
        "interface_version": "wasm-1",
        "wasm_hash": content_id(code),
        "exports": ["reduce"],
        "subscriptions": subscriptions,
        "limits": LIMITS,
    }


def _compile(body: str, *, data: bytes = b"", pages: int = 2) -> bytes:
    """Compile a module whose `reduce` has this body, with `data` at address 1."""
    escaped = "".join(f"\\{byte:02x}" for byte in data)
    return bytes(wasmtime.wat2wasm(TEMPLATE.format(body=body, data=escaped, pages=pages)))


def _output_at(address: int, output: bytes) -> str:
    return f"(i64.const {address << 32 | len(output)})"


def _emitter(kinds: Sequence[str]) -> bytes:
    output = encode_value({"emits": [{"kind": kind, "payload": {}} for kind in kinds]})
    return _compile(_output_at(1, output), data=output)


def _fuel_burner() -> bytes:
    """Compile an endless loop. Each filled byte costs fuel, so it ends in milliseconds; an empty loop takes 50 ms."""
    return _compile("(loop $on (memory.fill (i32.const 64) (i32.const 0) (i32.const 64)) (br $on)) (i64.const 1)")


def _page_toucher() -> bytes:
    body = """
      (loop $next
        (i32.store offset=2048 (local.get $n) (i32.const 1))
        (local.set $n (i32.add (local.get $n) (i32.const 4096)))
        (br_if $next (i32.lt_u (local.get $n) (i32.const 67108864))))
      (i64.const 1)"""
    return _compile(body, pages=1024)


def _table() -> bytes:
    """Compile a module that fills its rows if the last table is empty, and deletes them otherwise."""
    key = f"row/costly-table-{TABLES - 1}/t/0".encode()
    fill = encode_value({"rows": {f"t/{number}": 1 for number in range(ROWS_PER_TABLE)}})
    delete = encode_value({"rows": {f"t/{number}": None for number in range(ROWS_PER_TABLE)}})
    body = f"""
      (select {_output_at(1 + len(key), fill)} {_output_at(1 + len(key) + len(fill), delete)}
        (i32.lt_s (call $read (i32.const 1) (i32.const {len(key)}) (i32.const 60000) (i32.const 9)) (i32.const 0)))"""
    return _compile(body, data=key + fill + delete)


def _scanner() -> bytes:
    """Compile a module that asks 1,600 times for the first row of the tables."""
    body = """
      (loop $again
        (drop (call $scan (i32.const 1) (i32.const 10) (i32.const 11) (i32.const 4) (i32.const 100) (i32.const 30)))
        (local.set $n (i32.add (local.get $n) (i32.const 1)))
        (br_if $again (i32.lt_u (local.get $n) (i32.const 1600))))
      (i64.const 1)"""
    return _compile(body, data=b"row/costly" + b"row0")
