"""Compile the rule scripts of unit tests in a third of the usual time.

Every script becomes a module that contains the whole interpreter, and most tests call their script only a few times.
We therefore instrument the interpreter's functions only once, and compile without optimization. An instrumented module
counts its own fuel and stack, so its results do not depend on the compiler.

The unoptimized code has a cache of its own. Subprocesses and the tests of other directories never read that cache.

If a test file computes for seconds in a module, add it to ``OPTIMIZED``.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import wasmtime
from wasmtime import _bindings as native

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.world.modules.sandbox import check_structure, sections_of
from agentworld_sandbox import WasmSandbox, binary, instrumentation
from agentworld_sandbox.cache import MachineCodeCache
from agentworld_sandbox.engine import _create_config, _find_target
from agentworld_sandbox.sandbox import DISK_CACHE_BYTES
from agentworld_sandbox.validation import check_declarations

OPTIMIZED = (
    # These check the product's own compilation, or run nodes, which measure the duration of calls.
    "node/",
    "sandbox/test_cache.py",
    "sandbox/test_check_cost.py",
    "sandbox/test_machine_faults.py",
    "sandbox/test_scripts.py",
    "sandbox/test_user_cache.py",
    # These compute for seconds, and unoptimized code takes twice as long.
    "agentworld/test_expensive_beats.py",
    "agentworld/test_fuel_limit.py",
    "agentworld/test_town.py",
    "sandbox/test_collector.py",
    # Their subprocesses would have to compile the same scripts again.
    "agentworld/test_experiments.py",
    "agentworld/test_sweep_",
    "agentworld/test_worker_pool.py",
)
"""The prefixes of the test files whose scripts are compiled as usual."""
UNIT = Path(__file__).parent
CACHE = UNIT.parents[1] / "build/cache/unoptimized-modules"
REWRITTEN_SECTIONS = (binary.TYPE, binary.EXPORT, binary.CODE)
SINGLE_PASS = 1
"""Cranelift's fast register allocator."""


def read_interpreter_functions() -> bytes:
    code = Path(binary.__file__).with_name("python.wasm").read_bytes()
    section = dict(sections_of(code))[binary.CODE]
    section.number()
    return section.rest()


INTERPRETER_FUNCTIONS = read_interpreter_functions()
_rewrite_functions, _read_or_compile = instrumentation._rewrite_functions, WasmSandbox._read_or_compile
_rewritten = BoundedDict(max_size=4)


def install(patch: pytest.MonkeyPatch, test_file: Path) -> None:
    patch.setattr(instrumentation, "_rewrite_functions", rewrite_functions_once)
    if not test_file.relative_to(UNIT).as_posix().startswith(OPTIMIZED):
        patch.setattr(WasmSandbox, "_read_or_compile", read_or_compile_quickly)


def rewrite_functions_once(sections, declared, first_global) -> None:
    if not sections[binary.CODE].endswith(INTERPRETER_FUNCTIONS):
        _rewrite_functions(sections, declared, first_global)
        return
    key = first_global, *map(sections.get, (binary.IMPORT, binary.FUNCTION, *REWRITTEN_SECTIONS))
    if key not in _rewritten:
        _rewrite_functions(sections, declared, first_global)
        _rewritten[key] = {section: sections[section] for section in REWRITTEN_SECTIONS}
    sections.update(_rewritten[key])


def read_or_compile_quickly(sandbox, key, code):
    artifact, instrumented = key
    if not instrumented or INTERPRETER_FUNCTIONS not in code:
        return _read_or_compile(sandbox, key, code)
    engine, usual_cache = sandbox._open_engine(instrumented=True)
    if usual_cache and usual_cache.get(artifact):
        return _read_or_compile(sandbox, key, code)
    check_structure(code)
    try:
        wasmtime.Module.validate(engine.engine, code)
    except wasmtime.WasmtimeError:
        return _read_or_compile(sandbox, key, code)  # raises the sandbox's own error
    check_declarations(code)
    cache = MachineCodeCache.open(CACHE, engine_id=engine.engine_id, limit_bytes=DISK_CACHE_BYTES)
    if cache and (machine_code := cache.get(artifact)):
        return engine.deserialize(machine_code)
    config = _create_config(_find_target())
    config.cranelift_opt_level = "none"
    native.wasmtime_config_cranelift_regalloc_algorithm_set(config.ptr(), SINGLE_PASS)
    machine_code = bytes(wasmtime.Module(wasmtime.Engine(config), instrumentation.instrument(code)).serialize())
    if cache:
        cache.put(artifact, machine_code)
    return engine.deserialize(machine_code)
