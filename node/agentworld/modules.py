"""Load the modules of an in-process world from files, and provide the sandbox that all such worlds share."""

from __future__ import annotations

import atexit
import functools
from collections.abc import Callable, Iterable
from pathlib import Path

from agentworld.values import alone
from agentworld_client._moved import keep_old_names
from agentworld_client.compiled_modules import is_script, read_compiled
from agentworld_client.util.extras import how_to_install
from agentworld_client.util.input_files import read_file
from agentworld_core.errors import InvalidField
from agentworld_core.messages import MAX_GENESIS_MODULE_BYTES, GenesisModule, genesis_module
from agentworld_core.world.modules.genesis_modules import check_module
from agentworld_core.world.modules.sandbox import InvalidModule, Sandbox, SandboxMissing


def read_scripts(paths: Iterable[Path]) -> dict[Path, bytes]:
    """Return the source of each Python script among the paths. Other files are skipped."""
    return {path: read_file(path, field="modules") for path in paths if is_script(path)}


def read_module(path: Path, source: bytes | None = None, *, native: bool = False) -> GenesisModule:
    """Build a Python script, or load a .wasm file, and return the module for a genesis.

    A .wasm file needs its manifest beside it, as NAME.json or manifest.json. ``source`` replaces the content of a
    script's file. ``native`` allows ``breakpoint()`` in a script. Raises InvalidField if the module is unreadable or
    invalid.
    """
    if is_script(path):
        sibling_mtimes = tuple(sorted((file.name, file.stat().st_mtime_ns) for file in path.parent.glob("*.py")))
        with alone:
            return _build_cached(path, source or read_file(path, field="modules"), sibling_mtimes, native=native)
    try:
        code, manifest = read_compiled(path, field="modules")
    except InvalidModule as error:  # embedding a description has found the code to be malformed
        raise InvalidField(f"is not a valid module: {error}", field=str(path)) from error
    module = genesis_module(manifest, code)
    check_module(module, str(path))
    return module


@functools.lru_cache(maxsize=16)
def _build_cached(
    path: Path, source: bytes, _sibling_mtimes: tuple[tuple[str, int], ...], *, native: bool
) -> GenesisModule:
    """Build a script into a module, and cache the result.

    ``_sibling_mtimes`` only extends the cache key, so that a change to an imported file causes a rebuild.
    """
    engine()  # raises a helpful error if wasmtime is missing
    from agentworld_sandbox.scripts import build_script

    code, manifest = build_script(path.name, source, beside=path.parent, native=native)
    if len(code) > MAX_GENESIS_MODULE_BYTES:
        message = f"builds to a module of {len(code)} bytes, but the limit for a genesis is {MAX_GENESIS_MODULE_BYTES}"
        raise InvalidField(message, field=path.name, remedy="create large data in a rule instead of in start()")
    return genesis_module(manifest, code)


def engine() -> Sandbox:
    """Return this process's WebAssembly sandbox. Raises SandboxMissing if wasmtime is not installed."""
    with alone:  # functools.cache alone would let each of several threads create a sandbox
        return _create_engine()


@functools.cache
def _create_engine() -> Sandbox:
    try:
        from agentworld_sandbox import WasmSandbox
    except ModuleNotFoundError as error:
        remedy = f"install it{how_to_install('world')}"
        raise SandboxMissing("modules need wasmtime, which is not installed", remedy=remedy) from error

    class Shared(WasmSandbox):
        def __reduce__(self) -> tuple[Callable[[], Sandbox], tuple[()]]:
            return engine, ()  # an unpickled world uses the sandbox of its own process

    return Shared.with_user_cache()


atexit.register(_create_engine.cache_clear)  # release the sandbox before wasmtime is torn down
keep_old_names(__name__)
