"""Modules from files, as a world takes them, and the engine that runs them, shared by all worlds of this program."""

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
    """True for rules in Python."""
    return path.suffix.lower() == ".py"


def read_scripts(paths: Iterable[Path]) -> dict[Path, bytes]:
    """Returns the texts of those files that are rules in Python."""
    return {path: _read(path) for path in paths if is_script(path)}


def read_module(path: Path, source: bytes | None = None, *, native: bool = False) -> GenesisModule:
    """Returns the module of a script of rules, or of a .wasm file with its manifest, NAME.json or manifest.json.

    ``source`` is the text of a script, where it is not to be read from the file. ``native`` allows ``breakpoint()``.
    """
    if is_script(path):
        around = tuple(sorted((file.name, file.stat().st_mtime_ns) for file in path.parent.glob("*.py")))
        with alone:
            return _built(path, source or _read(path), around, native=native)
    code = _read(path)
    own = path.with_suffix(".json")
    manifest = own if own.exists() else path.with_name("manifest.json")
    if not manifest.exists():
        raise InvalidField(f"has no manifest beside it: {own.name} or manifest.json", field="modules", value=path)
    document = read_json(_read(manifest), str(manifest))
    if not isinstance(document, dict):
        raise InvalidField("must be a map", field=str(manifest))
    whole = {"wasm_hash": content_id(code), **document}
    module = genesis_module(whole, code)
    check_module(module, str(path))
    if (said := path.with_suffix(SUFFIX)).exists():
        code, whole = embed_description(code, whole, _read(said), file=said.name)
        return genesis_module(whole, code)
    return module


@functools.lru_cache(maxsize=16)
def _built(path: Path, source: bytes, _around: tuple[tuple[str, int], ...], *, native: bool) -> GenesisModule:
    """Returns the module of a script, built once while neither it nor a file beside it changes."""
    engine()  # says what is missing
    from agentworld_sandbox.scripts import build_script

    code, manifest = build_script(path.name, source, beside=path.parent, native=native)
    if len(code) > MAX_GENESIS_MODULE_BYTES:
        says = f"makes a module of {len(code)} bytes; a world begins with at most {MAX_GENESIS_MODULE_BYTES}"
        raise InvalidField(says, field=path.name, remedy="let rules make what is large, not start()")
    return genesis_module(manifest, code)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise InvalidField(f"cannot be read: {error.strerror}", field="modules", value=path) from error


def engine() -> Sandbox:
    """Return the sandbox of this process. It caches compiled modules, also for the user's next program."""
    with alone:  # functools.cache alone would let each of several threads create a sandbox
        return _create_engine()


@functools.cache
def _create_engine() -> Sandbox:
    try:
        from agentworld_sandbox import WasmSandbox
    except ModuleNotFoundError as error:
        remedy = f"install it{how_to_install('world')}"
        raise SandboxMissing("modules need wasmtime, which is not here", remedy=remedy) from error

    class Shared(WasmSandbox):
        def __reduce__(self) -> tuple[Callable[[], Sandbox], tuple[()]]:
            return engine, ()  # the copy of a world has that of its own process

    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Shared(Path(cache) / "agentworld" / "native-modules" if os.path.isabs(cache) else None)


atexit.register(_create_engine.cache_clear)  # while there still is a wasmtime to close it
