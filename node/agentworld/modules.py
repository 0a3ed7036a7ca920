"""Load the modules of an in-process world from files, and provide the sandbox that all such worlds share."""

from __future__ import annotations

import atexit
import functools
import os
from collections.abc import Callable, Iterable
from pathlib import Path

from agentworld.values import alone
from agentworld_client.util.extras import how_to_install
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.messages import MAX_GENESIS_MODULE_BYTES, GenesisModule, genesis_module
from agentworld_core.world.modules.description import SUFFIX, embed_description
from agentworld_core.world.modules.genesis_modules import check_module
from agentworld_core.world.modules.parsing import read_json
from agentworld_core.world.modules.sandbox import Sandbox, SandboxMissing


def is_script(path: Path) -> bool:
    """Return whether a path names a Python rule script, as opposed to a compiled module."""
    return path.suffix.lower() == ".py"


def read_scripts(paths: Iterable[Path]) -> dict[Path, bytes]:
    """Return the source of each Python script among the paths. Other files are skipped."""
    return {path: _read(path) for path in paths if is_script(path)}


def read_module(path: Path, source: bytes | None = None, *, native: bool = False) -> GenesisModule:
    """Build a Python script, or load a .wasm file, and return the module for a genesis.

    A .wasm file needs its manifest beside it, as NAME.json or manifest.json. ``source`` replaces the content of a
    script's file. ``native`` allows ``breakpoint()`` in a script. Raises InvalidField if the module is unreadable or
    invalid.
    """
    if is_script(path):
        sibling_mtimes = tuple(sorted((file.name, file.stat().st_mtime_ns) for file in path.parent.glob("*.py")))
        with alone:
            return _build_cached(path, source or _read(path), sibling_mtimes, native=native)
    code = _read(path)
    named_manifest = path.with_suffix(".json")
    manifest = named_manifest if named_manifest.exists() else path.with_name("manifest.json")
    if not manifest.exists():
        raise InvalidField(
            f"has no manifest in the same directory: expected {named_manifest.name} or manifest.json",
            field="modules",
            value=path,
        )
    document = read_json(_read(manifest), str(manifest))
    if not isinstance(document, dict):
        raise InvalidField("must be a map", field=str(manifest))
    full_manifest = {"wasm_hash": content_id(code), **document}
    module = genesis_module(full_manifest, code)
    check_module(module, str(path))
    if (description_file := path.with_suffix(SUFFIX)).exists():
        code, full_manifest = embed_description(
            code, full_manifest, _read(description_file), file=description_file.name
        )
        return genesis_module(full_manifest, code)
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


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise InvalidField(f"cannot be read: {error.strerror}", field="modules", value=path) from error


def engine() -> Sandbox:
    """Return this process's WebAssembly sandbox. Raises SandboxMissing if wasmtime is not installed.

    It caches compiled modules in the user's cache directory, so later programs start faster.
    """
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

    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Shared(Path(cache) / "agentworld" / "native-modules" if os.path.isabs(cache) else None)


atexit.register(_create_engine.cache_clear)  # release the sandbox before wasmtime is torn down
