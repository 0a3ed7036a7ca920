"""Load ``python.wasm``, the interpreter in which a build runs a script's top-level code."""

from __future__ import annotations

import contextlib
import functools
import platform
from importlib import metadata
from pathlib import Path

import wasmtime

from agentworld_core.hashing import content_id
from agentworld_sandbox.cache import MachineCodeCache, user_cache_folder
from agentworld_sandbox.engine import compiling
from agentworld_sandbox.sandbox import DISK_CACHE_BYTES

_SETTINGS = {
    "consume_fuel": True,
    "cranelift_nan_canonicalization": True,  # the snapshot must be the same on every machine
    "cranelift_opt_level": "none",  # keeps the compilation short, and a build runs little code
}


@functools.cache
def load_interpreter() -> tuple[wasmtime.Engine, wasmtime.Module, bytes]:
    """Return an engine, the interpreter compiled for it, and the interpreter's bytes.

    The machine code is kept in the user's cache, so only the first build on a machine compiles it.
    """
    code = Path(__file__).with_name("python.wasm").read_bytes()
    config = wasmtime.Config()
    for name, value in _SETTINGS.items():
        setattr(config, name, value)
    engine = wasmtime.Engine(config)
    artifact, cache = content_id(code), _open_cache()
    if cache and (machine_code := cache.get(artifact)):
        # Machines with different CPUs may share a home directory. wasmtime then refuses the code, and we replace it.
        with contextlib.suppress(wasmtime.WasmtimeError):
            return engine, wasmtime.Module.deserialize(engine, machine_code), code
    with compiling():
        module = wasmtime.Module(engine, code)
    if cache:
        cache.put(artifact, bytes(module.serialize()))
    return engine, module, code


def _open_cache() -> MachineCodeCache | None:
    folder = user_cache_folder()
    if folder is None:
        return None
    description = f"wasmtime {metadata.version('wasmtime')} {platform.machine()} {_SETTINGS}"
    return MachineCodeCache.open(folder, engine_id=content_id(description.encode()), limit_bytes=DISK_CACHE_BYTES)
