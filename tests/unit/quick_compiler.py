"""Load the rule scripts of unit tests without compiling the interpreter for each of them.

Every script becomes a module that contains the whole interpreter. Two such modules with the same imports and memory
size differ only in their initial memory, which wasmtime stores verbatim next to the machine code. We therefore compile
a template with a placeholder in its memory, and replace the placeholder with the memory of each script.
``sandbox/test_quick_compiler.py`` compares the result with a usual compilation.

A large script rarely shares its memory size with another one, so it is compiled by itself, without optimization. An
instrumented module counts its own fuel and stack, so its results do not depend on the compiler.

The templates and the unoptimized code have a cache of their own, which only this file reads.
"""

from __future__ import annotations

import hashlib
from functools import partialmethod
from pathlib import Path

import pytest
import wasmtime
from wasmtime import _bindings as native

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.sandbox import PAGE_BYTES, check_structure, sections_of
from agentworld_sandbox import WasmSandbox, binary, instrumentation
from agentworld_sandbox.cache import MachineCodeCache
from agentworld_sandbox.engine import Engine, _create_config, _find_target
from agentworld_sandbox.images import read_memory
from agentworld_sandbox.sandbox import DISK_CACHE_BYTES
from agentworld_sandbox.validation import check_declarations

COMPILED_AS_USUAL = (
    "node/",
    "sandbox/test_cache.py",
    "sandbox/test_check_cost.py",
    "sandbox/test_machine_faults.py",
    "sandbox/test_user_cache.py",
)
"""The prefixes of the test files that check the product's own compilation, or run nodes."""
SHARED_WITH_SUBPROCESSES = (
    "agentworld/test_experiments.py",
    "agentworld/test_sweep_",
    "agentworld/test_town.py",
    "agentworld/test_worker_pool.py",
    "cli/commands/test_debug.py",
)
"""The prefixes of the test files whose modules go into the usual cache, so that their subprocesses find them."""
UNIT = Path(__file__).parent
CACHE = UNIT.parents[1] / "build/cache/test-modules"
MAX_TEMPLATE_BYTES = 9 * PAGE_BYTES
"""The largest memory that has a template. Nearly all scripts have 6 or 7 pages."""
SEGMENT_AT_ZERO = b"\x00\x41\x00\x0b"
"""The header of a data segment that is copied to address 0."""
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
    name = test_file.relative_to(UNIT).as_posix()
    if not name.startswith(COMPILED_AS_USUAL):
        is_shared = name.startswith(SHARED_WITH_SUBPROCESSES)
        patch.setattr(WasmSandbox, "_read_or_compile", partialmethod(read_or_compile_quickly, is_shared=is_shared))


def rewrite_functions_once(sections, declared, first_global) -> None:
    if not sections[binary.CODE].endswith(INTERPRETER_FUNCTIONS):
        _rewrite_functions(sections, declared, first_global)
        return
    key = first_global, *map(sections.get, (binary.IMPORT, binary.FUNCTION, *REWRITTEN_SECTIONS))
    if key not in _rewritten:
        _rewrite_functions(sections, declared, first_global)
        _rewritten[key] = {section: sections[section] for section in REWRITTEN_SECTIONS}
    sections.update(_rewritten[key])


def read_or_compile_quickly(sandbox, key, code, *, is_shared):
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
    if read_memory_size(code) <= MAX_TEMPLATE_BYTES:
        machine_code = fill_template(engine, code)
    else:
        machine_code = compile_once(engine, code, is_optimized=False)
    if usual_cache and is_shared:
        usual_cache.put(artifact, machine_code)
    return engine.deserialize(machine_code)


def read_memory_size(code: bytes) -> int:
    section = dict(sections_of(code))[binary.MEMORY]
    section.take(2)  # the number of memories, and whether a maximum follows
    return section.number() * PAGE_BYTES


def fill_template(engine: Engine, code: bytes) -> bytes:
    """Return the machine code of a script's module, made from the template for its imports and its memory size."""
    size = read_memory_size(code)
    placeholder = hashlib.shake_128().digest(size)
    template, memory = code[: binary.HEADER_BYTES], b""
    for section, reader in sections_of(code):
        body = reader.rest()
        if section == binary.DATA:
            memory = read_memory(body, limit=size)
            body = binary.encode_vector([SEGMENT_AT_ZERO + binary.with_size(placeholder)])
        template += binary.encode_section(section, body)
    before, found, after = compile_once(engine, template, is_optimized=True).partition(placeholder)
    assert found, "wasmtime no longer stores the initial memory verbatim; remove the templates from quick_compiler.py"
    return before + memory + after


def compile_once(engine: Engine, code: bytes, *, is_optimized: bool) -> bytes:
    """Return the machine code of a module. The cache key omits custom sections, which the instrumentation removes."""
    instrumented = instrumentation.instrument(code)
    key = content_id(instrumented)
    cache = MachineCodeCache.open(CACHE, engine_id=engine.engine_id, limit_bytes=DISK_CACHE_BYTES)
    if cache and (machine_code := cache.get(key)):
        return machine_code
    config = _create_config(_find_target())
    if not is_optimized:
        config.cranelift_opt_level = "none"
        native.wasmtime_config_cranelift_regalloc_algorithm_set(config.ptr(), SINGLE_PASS)
    machine_code = bytes(wasmtime.Module(wasmtime.Engine(config), instrumented).serialize())
    if cache:
        cache.put(key, machine_code)
    return machine_code
