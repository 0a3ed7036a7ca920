"""Loading of modules from files: either a Python rules script, or WebAssembly with a manifest next to it."""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from agentworld_client.governance.client import manifest_for
from agentworld_client.governance.compiled_modules import is_script, manifest_files, read_compiled, read_object
from agentworld_client.scripts.build_warnings import BuildWarning, Report, issue_warnings, limit_warnings
from agentworld_client.scripts.local_imports import find_import_paths, read_local_imports
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text
from agentworld_core.world.modules.description import SUFFIX
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_util.input_files import read_file

if TYPE_CHECKING:
    from agentworld.modules import ScriptSource


@dataclass(frozen=True)
class ModuleFile:
    """A module's WebAssembly code and manifest. A script also has its source, and its local imports by key."""

    code: bytes
    manifest: dict[str, Any]
    script: str = ""
    imports: Mapping[str, bytes] = dataclasses.field(default_factory=dict)

    @property
    def sources(self) -> list[bytes]:
        """The source of the script, followed by that of its local imports."""
        return [self.script.encode(), *self.imports.values()]


def read_code(file: Path) -> bytes:
    """Return the WebAssembly code of a module file, compiling it first if it is a Python script."""
    return build(file).code if is_script(file) else read_file(file, field="FILE")


def parse_parameters(files: Sequence[Path], settings: Sequence[str] | None) -> dict[Path, dict[str, object]]:
    """Parse the ``--set NAME=VALUE`` options, and return the parameter values that apply to each script.

    Raises InvalidField for a malformed option or an invalid value.
    """
    if not settings:
        return {}
    from agentworld.parameters import Typed, set_parameters, share_among

    values = {}
    for setting in settings:
        name, equals, value = setting.partition("=")
        if not name or not equals:
            raise InvalidField("must be NAME=VALUE", field="--set", value=setting)
        values[name] = Typed(value)
    codes = [_read_script(file) for file in files if is_script(file)]
    parameters = share_among(codes, values)
    for code in codes:  # Report an invalid value before the command starts any work. The build reports the warnings.
        set_parameters(code, parameters[code.path], report=lambda _: None)
    return parameters


def _read_script(script: Path) -> ScriptSource:
    from agentworld.modules import ScriptSource

    source = read_file(script, field="FILE")
    return ScriptSource(script, source, read_local_imports(script, source))


def read_module(
    file: Path,
    manifest: Path | None = None,
    *,
    parameters: Mapping[str, object] | None = None,
    report: Report = issue_warnings,
) -> ModuleFile:
    """Load and validate a module and its manifest. Raises InvalidField if no world would accept it.

    ``manifest`` replaces the manifest of a script, or the one next to a compiled module.
    """
    if is_script(file):
        built = build(file, parameters, report=report)
        declared = built.manifest if manifest is None else read_object(manifest, "--manifest")
        return dataclasses.replace(built, manifest=manifest_for(built.code, declared))
    code, full_manifest = read_compiled(file, manifest, field="FILE", manifest_field="--manifest")
    # Uploaded code stays in the ledger forever, so we reject an invalid module here.
    from agentworld_sandbox import WasmSandbox

    WasmSandbox.with_user_cache().check(code, parse_manifest(full_manifest).called_exports)
    return ModuleFile(code, full_manifest)


def build(
    script: Path, parameters: Mapping[str, object] | None = None, *, report: Report = issue_warnings
) -> ModuleFile:
    """Compile a Python rules script into a module. Raises InvalidField, naming the line, if the script has an error."""
    from agentworld.parameters import set_parameters
    from agentworld_sandbox.scripts import build_script

    found: list[BuildWarning] = []
    _, source, imports, _ = set_parameters(_read_script(script), parameters or {}, report=found.extend)
    code, manifest = build_script(script.name, source, beside=imports, report=found.extend)
    report(limit_warnings(found))
    return ModuleFile(code, manifest, decode_text(source, field=script.name), imports)


def dependency_files(file: Path) -> list[Path]:
    """Return the other files that a module depends on, including ones that do not exist yet.

    For a script, these are the local files that it may import, directly or indirectly. For WebAssembly, they are the
    manifest and description files.
    """
    if not is_script(file):
        return [*manifest_files(file), file.with_suffix(SUFFIX)]
    try:
        source = file.read_bytes()
    except OSError:
        return []  # the file is being saved, or the build reports the error
    with warnings.catch_warnings(action="ignore"):  # the build reports the parser's warnings
        return find_import_paths(file, source)
