"""Loading of modules from files: either a Python rules script, or WebAssembly with a manifest next to it."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from agentworld_client.governance import manifest_for
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text
from agentworld_core.world.modules.description import SUFFIX, embed_description
from agentworld_core.world.modules.manifest import ENTRIES
from agentworld_core.world.modules.parsing import read_json
from agentworld_node.util.input_files import read_file

MANIFEST = "manifest.json"

_IMPORTS = re.compile(rb"^\s*(?:from\s+(\w+)|import\s+([\w ,]+))", re.MULTILINE)


@dataclass(frozen=True)
class ModuleFile:
    """A module's WebAssembly code and manifest. ``script`` is its Python source, if it was built from one."""

    code: bytes
    manifest: dict[str, Any]
    script: str = ""


def is_script(file: Path) -> bool:
    """Return whether a file is a Python rules script, which must be compiled before use."""
    return file.suffix.lower() == ".py"


def read_code(file: Path) -> bytes:
    """Return the WebAssembly code of a module file, compiling it first if it is a Python script."""
    return build(file).code if is_script(file) else read_file(file, field="FILE")


def parse_parameters(files: Sequence[Path], settings: Sequence[str] | None) -> dict[Path, dict[str, object]]:
    """Parse the ``--set NAME=VALUE`` options, and return the parameter values that apply to each script.

    Raises InvalidField for a malformed option or an invalid value.
    """
    if not settings:
        return {}
    from agentworld.parameters import Typed, share, with_parameters

    values = {}
    for setting in settings:
        name, equals, value = setting.partition("=")
        if not name or not equals:
            raise InvalidField("must be NAME=VALUE", field="--set", value=setting)
        values[name] = Typed(value)
    sources = {file: read_file(file, field="FILE") for file in files if is_script(file)}
    parameters = share(sources, values)
    for file, source in sources.items():
        with_parameters(file, source, parameters[file])  # Report an invalid value before the command starts any work.
    return parameters


def read_module(
    file: Path, manifest: Path | None = None, *, parameters: Mapping[str, object] | None = None
) -> ModuleFile:
    """Load and validate a module and its manifest. Raises InvalidField if no world would accept it.

    Unless ``manifest`` is given, the manifest of ``lake.wasm`` is ``lake.json`` or else ``manifest.json``. If
    ``lake.description.json`` exists, it is embedded in the code.
    """
    if is_script(file):
        built = build(file, parameters)
        declared = built.manifest if manifest is None else read_object(manifest, "--manifest")
        return dataclasses.replace(built, manifest=manifest_for(built.code, declared))
    code = read_file(file, field="FILE")
    full_manifest = manifest_for(code, read_object(manifest or _find_manifest(file), "--manifest"))
    # Uploaded code stays in the ledger forever, so we reject an invalid module here.
    from agentworld_sandbox import WasmSandbox

    WasmSandbox().check(code, (ENTRIES[str(full_manifest["kind"])],))
    if (description_file := file.with_suffix(SUFFIX)).exists():
        code, full_manifest = embed_description(
            code, full_manifest, read_file(description_file, field="FILE"), file=description_file.name
        )
    return ModuleFile(code, full_manifest)


def build(script: Path, parameters: Mapping[str, object] | None = None) -> ModuleFile:
    """Compile a Python rules script into a module. Raises InvalidField, naming the line, if the script has an error."""
    from agentworld.parameters import with_parameters
    from agentworld_sandbox.scripts import build_script

    source = with_parameters(script, read_file(script, field="FILE"), parameters or {})
    code, manifest = build_script(script.name, source, beside=script.parent)
    return ModuleFile(code, manifest, decode_text(source, field=script.name))


def dependency_files(file: Path) -> list[Path]:
    """Return the other files that a module depends on, including ones that do not exist yet.

    For a script, these are the sibling files that it may import, directly or indirectly. For WebAssembly, they are the
    manifest and description files.
    """
    if not is_script(file):
        return [file.with_suffix(".json"), file.with_name(MANIFEST), file.with_suffix(SUFFIX)]
    files = [file]
    for path in files:  # The list grows during the loop, so indirect imports are scanned too.
        try:
            source = path.read_bytes()
        except OSError:
            continue
        names = [name for words in _IMPORTS.findall(source) for part in words for name in part.decode().split(",")]
        siblings = dict.fromkeys(file.with_name(f"{name.split()[0]}.py") for name in names if name.strip())
        files += [path for path in siblings if path not in files]
    return files[1:]


def _find_manifest(file: Path) -> Path:
    """Return the path of the manifest next to a WebAssembly file, or raise InvalidField if there is none."""
    manifest_file = next(
        (path for path in (file.with_suffix(".json"), file.with_name(MANIFEST)) if path.exists()), None
    )
    if manifest_file is None:
        expected = file.with_suffix(".json")
        remedy = f"create {expected.name}, or specify another manifest file"
        raise InvalidField(
            f"is required because there is no {expected.name} next to {file}", field="--manifest", remedy=remedy
        )
    return manifest_file


def read_object(path: Path, field: str) -> dict[str, Any]:
    """Read a file that must contain a JSON object, or raise InvalidField."""
    document = read_json(read_file(path, field=field), field)
    if not isinstance(document, dict):
        raise InvalidField("must be a JSON object", field=field, value=path)
    return document
