"""Load the modules of an in-process world from files, and provide the sandbox that all such worlds share."""

from __future__ import annotations

import atexit
import functools
import os
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple

from agentworld.file_tracking import Origin, RuleFile, load_tracked
from agentworld.native import read_local_imports
from agentworld.values import alone
from agentworld_client.governance.compiled_modules import is_script, read_compiled
from agentworld_client.scripts.build_warnings import BuildWarning, issue_warnings
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.messages import MAX_GENESIS_MODULES, GenesisModule, genesis_module, manifest_of
from agentworld_core.world.modules.genesis_modules import check_module
from agentworld_core.world.modules.manifest import ORDER_EXPORT
from agentworld_core.world.modules.provenance import have_same_source
from agentworld_core.world.modules.sandbox import InvalidModule, Sandbox, SandboxMissing, has_export
from agentworld_core.world.modules.script_names import file_of
from agentworld_util.extras import how_to_install
from agentworld_util.input_files import read_file

RECORDED_BUILDS = ContextVar[tuple[bytes, ...]]("recorded_builds", default=())
"""Code that replaces a new build of the same source. A recorded study sets it while its world is created."""
ACCEPTS_MISTAKES = ContextVar("accepts_mistakes", default=False)
"""Whether builds accept mistakes such as a lost write. Rules that have already run must be able to run again."""


class ScriptSource(NamedTuple):
    """All code of a script. ``imports`` has the source of each local file that it imports, by key."""

    path: Path
    source: bytes
    imports: Mapping[str, bytes]
    origin: Origin | None = None

    @property
    def sources(self) -> tuple[bytes, ...]:
        """The source of the script, and then that of each file that it imports."""
        return self.source, *self.imports.values()


LoadedModule = ScriptSource | GenesisModule


def load_modules(modules: Path | str | Iterable[Path | str | LoadedModule]) -> list[LoadedModule]:
    """Read scripts with their imports, and .wasm files, into memory. Later edits of the files then have no effect."""
    items = [modules] if isinstance(modules, str | Path) else modules
    return [item if isinstance(item, LoadedModule) else load_tracked(os.fspath(item), read_rule_file) for item in items]


def read_rule_file(path: str) -> RuleFile:
    """Load a script or a .wasm file from the disk, with the hash of its code. An error is returned, not raised."""
    names = (Path(path).name,)
    try:
        module = _load_file(Path(path).resolve())
    except InvalidField as error:
        return RuleFile(Origin(path, "invalid" if os.path.exists(path) else None), error, names)
    if not isinstance(module, ScriptSource):
        return RuleFile(Origin(path, content_id(module.manifest_cbor + module.code)), module, names)
    origin = Origin(path, content_id(repr((module.path.name, module.source, sorted(module.imports.items()))).encode()))
    return RuleFile(origin, module._replace(origin=origin), (*names, *map(file_of, module.imports)))


def _load_file(path: Path) -> LoadedModule:
    source = read_scripts([path]).get(path)
    return read_module(path) if source is None else ScriptSource(path, source, read_local_imports(path, source))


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
        source = source or read_file(path, field="modules")
        return build_module(ScriptSource(path, source, read_local_imports(path, source)), native=native)
    try:
        code, manifest = read_compiled(path, field="modules")
    except InvalidModule as error:  # embedding a description has found the code to be malformed
        raise InvalidField(f"is not a valid module: {error}", field=str(path)) from error
    module = genesis_module(manifest, code)
    check_module(module, str(path))
    return module


def build_module(module: LoadedModule, *, native: bool) -> GenesisModule:
    """Build a script without reading its files. A compiled module is returned unchanged."""
    if not isinstance(module, ScriptSource):
        return module
    built, found = build_quietly(module, native=native)
    issue_warnings(found)
    for code in RECORDED_BUILDS.get():
        if have_same_source(code, built.code):
            return _with_recorded_code(built, code)
    return built


def _with_recorded_code(built: GenesisModule, code: bytes) -> GenesisModule:
    """Return the module as the release of a recorded build had it. The state root of a study covers its manifest."""
    manifest: dict[str, Any] = {**manifest_of(built, "modules"), "wasm_hash": content_id(code)}
    if not has_export(code, ORDER_EXPORT):
        manifest["exports"] = [name for name in manifest["exports"] if name != ORDER_EXPORT]
    return genesis_module(manifest, code)


def build_quietly(module: ScriptSource, *, native: bool) -> tuple[GenesisModule, tuple[BuildWarning, ...]]:
    """Build a script, and return its warnings instead of issuing them."""
    with alone:
        name, imports = module.path.name, tuple(sorted(module.imports.items()))
        return _build_cached(name, module.source, imports, native=native, checks=not ACCEPTS_MISTAKES.get())


def build_deployed(module: ScriptSource) -> GenesisModule:
    """Build a script that a world may already have run, in spite of mistakes such as a lost write."""
    with ACCEPTS_MISTAKES.set(True):
        return build_quietly(module, native=True)[0]


@functools.lru_cache(maxsize=MAX_GENESIS_MODULES)  # or each run of a sweep would build all scripts again
def _build_cached(
    name: str, source: bytes, imports: tuple[tuple[str, bytes], ...], *, native: bool, checks: bool
) -> tuple[GenesisModule, tuple[BuildWarning, ...]]:
    engine()  # raises a helpful error if wasmtime is missing
    from agentworld_sandbox.scripts import build_script

    found: list[BuildWarning] = []
    report = found.extend if checks else None
    code, manifest = build_script(name, source, beside=dict(imports), native=native, report=report)
    return genesis_module(manifest, code), tuple(found)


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
