"""A fault of the machine is a SandboxFault in every protocol version, and never a verdict or the result of a call."""

import struct
import subprocess
import sys
import textwrap
from dataclasses import replace
from pathlib import Path

import pytest
import wasmtime

from agentworld_core.world.modules.sandbox import InvalidModule, SandboxFault
from agentworld_sandbox import WasmSandbox, engine
from tests.unit.sandbox.test_instrumentation import recursion
from tests.unit.sandbox.wat import LIMITS, module, run, wasm

pytestmark = pytest.mark.quick


BOTH_METERS = pytest.mark.parametrize("instrumented", [True, False], ids=["version 6", "version 5"])
PRELUDE = """
import ctypes, dataclasses, resource, sys, threading
from agentworld_core.world.modules.sandbox import CallFailed, SandboxFault
from agentworld_sandbox import WasmSandbox
from tests.unit.sandbox.wat import LIMITS, module, run

def attempt(function, *arguments, **options):
    try:
        function(*arguments, **options)
        print("ok")
    except (CallFailed, SandboxFault) as error:
        print(error.code)
"""


def run_program(text: str) -> list[str]:
    """Run a program in a process of its own, because the restrictions that it sets cannot be lifted."""
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(text)]
    return subprocess.check_output(command, cwd=Path(__file__).parents[3], text=True, timeout=120).split()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs the prctl of Linux")
def test_a_process_that_may_not_create_executable_memory_gives_no_verdict():
    output = run_program("""
        PR_SET_MDWE = 65
        if ctypes.CDLL(None).prctl(PR_SET_MDWE, 1, 0, 0, 0):
            sys.exit(print("unsupported"))
        from agentworld_sandbox.scripts import build_script
        attempt(WasmSandbox().check_engine)
        for instrumented in (True, False):
            attempt(WasmSandbox().check, module(), ("reduce",), instrumented=instrumented)
        attempt(build_script, "rules.py", b"")
    """)
    if output == ["unsupported"]:
        pytest.skip("needs Linux 6.3 or newer, which can forbid executable memory")
    assert output == ["sandbox_fault"] * 4


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux applies ulimit -d to mapped memory")
def test_memory_that_the_machine_refuses_is_no_result_whether_the_module_fails_or_carries_on():
    output = run_program("""
        def limit_data(spare_bytes):
            used = next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith("VmData"))
            resource.setrlimit(resource.RLIMIT_DATA, (used * 1024 + spare_bytes, resource.RLIM_INFINITY))

        sandbox, limits = WasmSandbox(), dataclasses.replace(LIMITS, memory_bytes=64 * 2**20)
        grow = "(memory.grow (i32.const 1000))"
        bodies = f"(drop {grow})", f"(if (i32.eq {grow} (i32.const -1)) (then unreachable))"
        codes = [module(f"{body} (i64.const 0)") for body in bodies]
        for code in codes:
            for instrumented in (True, False):
                sandbox.check(code, (), instrumented=instrumented)
        for spare_bytes in (16 * 2**20, 2**32):
            limit_data(spare_bytes)
            for code in codes:
                for instrumented in (True, False):
                    attempt(run, sandbox, code, limits=limits, instrumented=instrumented)
    """)
    assert output == ["sandbox_fault"] * 4 + ["ok"] * 4


@pytest.mark.slow
def test_an_endless_recursion_on_a_thread_with_a_small_stack_fails_as_on_any_other():
    output = run_program("""
        from agentworld_core.errors import InvalidField
        from agentworld_sandbox.scripts import build_script
        code = module("(call $reduce (local.get $at) (local.get $len))")

        def recurse():
            for instrumented in (True, False):
                attempt(run, WasmSandbox(), code, instrumented=instrumented)
            try:
                build_script("rules.py", b"items = []\\nitems.append(items)\\nrepr(items)")
            except InvalidField as error:
                print(error.code)

        threading.stack_size(128 * 1024)
        thread = threading.Thread(target=recurse)
        thread.start()
        thread.join()
        print(threading.stack_size())
    """)
    assert output == ["module_call_failed", "module_call_failed", "invalid_field", str(128 * 1024)]


@pytest.mark.slow
def test_a_read_near_the_recursion_limit_of_python_never_aborts_the_process_or_changes_the_result():
    output = run_program("""
        from types import SimpleNamespace
        from agentworld_core.hashing import content_id
        from agentworld_core.world.modules.sandbox import ModuleCall
        from tests.unit.sandbox.wat import wasm
        code = wasm('''(module (import "agentworld" "read" (func $read (param i32 i32 i32 i32) (result i32)))
          (memory (export "memory") 1) (func (export "alloc") (param i32) (result i32) (i32.const 0))
          (func (export "reduce") (param i32 i32) (result i64)
            (i64.extend_i32_u (call $read (i32.const 0) (i32.const 1) (i32.const 0) (i32.const 8)))))''')
        sandbox, world = WasmSandbox(), SimpleNamespace(read=lambda key: b"row")
        sandbox.load(content_id(code), code)
        call = ModuleCall(artifact=content_id(code), entry="reduce", input=b"", limits=LIMITS, world=world)
        for limit in range(4, 40):
            sys.setrecursionlimit(limit)
            try:
                outcome = sandbox.call(call).output.decode()
            except (RecursionError, SandboxFault):
                outcome = "error"
            sys.setrecursionlimit(1000)
            print(outcome)
    """)
    assert set(output) == {"error", "row"}


def test_an_engine_stack_that_overflows_within_the_protocols_limit_is_a_fault(monkeypatch):
    monkeypatch.setattr(engine, "MAX_ENGINE_STACK_BYTES", 64 * 1024)
    monkeypatch.setattr("agentworld_sandbox.sandbox.DEEP_STACK_BYTES", 128 * 1024)
    with pytest.raises(SandboxFault, match="stack of this machine"):
        run(WasmSandbox(), recursion("i64", 0), struct.pack("<I", 20_000))


@BOTH_METERS
def test_a_failed_compilation_is_a_fault_and_is_not_remembered(monkeypatch, instrumented):
    def fail(_module):
        raise wasmtime.WasmtimeError("out of memory")

    sandbox = WasmSandbox()
    with monkeypatch.context() as patch:
        patch.setattr(wasmtime.Module, "serialize", fail)
        with pytest.raises(SandboxFault, match="out of memory"):
            sandbox.check(module(), ("reduce",), instrumented=instrumented)
    assert run(sandbox, module(), b"echo", instrumented=instrumented).output == b"echo"


def module_with(imports: str = "", memory: str = "1", extra: str = "") -> bytes:
    return wasm(f"""(module {imports} (memory (export "memory") {memory}) {extra}
      (func (export "alloc") (param i32) (result i32) (i32.const 0))
      (func (export "reduce") (param i32 i32) (result i64) (i64.const 0)))""")


READ = '(import "agentworld" "read" (func (param i32 i32 i32 i32) (result i32)))'


@BOTH_METERS
@pytest.mark.parametrize(
    ("parts", "field"),
    [
        ({"memory": "1025"}, "memory"),
        ({"extra": "(table 20001 funcref)"}, "table"),
        ({"imports": READ.replace("read", "scan")}, "imports"),
        ({"imports": READ.replace("result i32", "result i64")}, "imports"),
    ],
)
def test_the_modules_that_only_the_engine_rejected_in_earlier_releases_stay_invalid(
    sandbox, parts, field, instrumented
):
    with pytest.raises(InvalidModule) as caught:
        sandbox.check(module_with(**parts), (), instrumented=instrumented)
    assert caught.value.field == field


@BOTH_METERS
def test_only_the_initial_sizes_of_a_memory_and_a_table_are_limited(sandbox, instrumented):
    code = module_with(memory="1024 60000", extra="(table 20000 900000 funcref)")
    limits = replace(LIMITS, memory_bytes=64 * 2**20)
    assert run(sandbox, code, limits=limits, instrumented=instrumented).output == b""


@pytest.mark.slow
def test_version_6_limits_the_imports_of_new_modules_but_runs_those_of_an_upgraded_world(sandbox):
    code = module_with(READ * 1001)
    sandbox.check(code, (), instrumented=False)
    assert run(sandbox, code).output == b""
    for too_many, instrumented in ((code, True), (module_with(READ * 17_000), False)):
        with pytest.raises(InvalidModule, match="limit of 1000"):
            sandbox.check(too_many, (), instrumented=instrumented)
