"""Test modules written in the WebAssembly text format (WAT)."""

from __future__ import annotations

import wasmtime

from agentworld_core.hashing import content_id
from agentworld_core.world.modules.sandbox import CallLimits, CallResult, ModuleCall
from agentworld_sandbox import WasmSandbox

LIMITS = CallLimits(fuel=1_000_000, memory_bytes=4 * 1024 * 1024, output_bytes=1024)

BUMP = """(global $top (mut i32) (i32.const 1024))
  (func (export "alloc") (param $len i32) (result i32) (local $at i32)
    (local.set $at (global.get $top))
    (global.set $top (i32.add (global.get $top) (local.get $len)))
    (local.get $at))"""
ECHO = "(call $pack (local.get $at) (local.get $len))"


def wasm(text: str) -> bytes:
    """Compile WAT to a binary module."""
    return bytes(wasmtime.wat2wasm(text))


def module(reduce: str = ECHO, *, memory: str = "1", alloc: str = BUMP, extra: str = "") -> bytes:
    """Return a module whose entry ``reduce`` has this body.

    In the body, ``$at`` and ``$len`` are the address and length of the input.
    """
    return wasm(f"""(module
  (memory (export "memory") {memory})
  {alloc}
  (func $pack (param $at i32) (param $len i32) (result i64)
    (i64.or (i64.shl (i64.extend_i32_u (local.get $at)) (i64.const 32)) (i64.extend_i32_u (local.get $len))))
  (func $reduce (export "reduce") (param $at i32) (param $len i32) (result i64) {reduce})
  {extra})""")


def run(
    sandbox: WasmSandbox,
    code: bytes,
    data: bytes = b"",
    *,
    limits: CallLimits = LIMITS,
    entry: str = "reduce",
    instrumented: bool = True,
) -> CallResult:
    """Load a module and call it once."""
    artifact = content_id(code)
    sandbox.load(artifact, code, instrumented=instrumented)
    return sandbox.call(
        ModuleCall(artifact=artifact, entry=entry, input=data, limits=limits, instrumented=instrumented)
    )
