"""Modules as people have them: a script of rules in Python, or WebAssembly with its manifest beside it."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path
from typing import Any

from agentworld_client.governor import manifest_for
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.text import decode_text
from agentworld_core.world.modules.description import SUFFIX, described
from agentworld_core.world.modules.documents import read_json
from agentworld_core.world.modules.manifest import ENTRIES
from agentworld_node.input_files import read_file

MANIFEST = "manifest.json"

_IMPORTS = re.compile(rb"^\s*(?:from\s+(\w+)|import\s+([\w ,]+))", re.MULTILINE)


@dataclass(frozen=True)
class ModuleFile:
    """A module with its manifest, and the text of the script that it was built from, if it was."""

    code: bytes
    manifest: dict[str, Any]
    script: str = ""


def is_script(file: Path) -> bool:
    """True for rules in Python, which are built when they are needed."""
    return file.suffix.lower() == ".py"


def read_code(file: Path) -> bytes:
    """Returns the code of a module, for a script that of the module which it becomes."""
    return build(file).code if is_script(file) else read_file(file, field="FILE")


def read_module(file: Path, manifest: Path | None = None) -> ModuleFile:
    """Returns a module; raises InvalidField for what no world would take.

    The manifest of ``lake.wasm`` is ``lake.json``, or else ``manifest.json``, unless another one is named. What
    ``lake.description.json`` says becomes a part of the code.
    """
    if is_script(file):
        built = build(file)
        given = built.manifest if manifest is None else read_object(manifest, "--manifest")
        return dataclasses.replace(built, manifest=manifest_for(built.code, given))
    code = read_file(file, field="FILE")
    whole = manifest_for(code, read_object(manifest or _manifest_beside(file), "--manifest"))
    # What is on the ledger stays there, so a file that is no module must not come so far.
    from agentworld_sandbox import WasmSandbox

    WasmSandbox().check(code, (ENTRIES[str(whole["kind"])],))
    if (said := file.with_suffix(SUFFIX)).exists():
        code, whole = described(code, whole, read_file(said, field="FILE"), file=said.name)
    return ModuleFile(code, whole)


def build(script: Path) -> ModuleFile:
    """Returns the module that a script becomes; InvalidField names the line that is wrong."""
    from agentworld_sandbox.scripts import build_script

    source = read_file(script, field="FILE")
    code, manifest = build_script(script.name, source, beside=script.parent)
    return ModuleFile(code, manifest, decode_text(source, field=script.name))


def needed_files(file: Path) -> list[Path]:
    """Returns the files that a module is made of besides this one, those too that are not there yet."""
    if not is_script(file):
        return [file.with_suffix(".json"), file.with_name(MANIFEST), file.with_suffix(SUFFIX)]
    found = [file]
    for path in found:  # which grows
        try:
            source = path.read_bytes()
        except OSError:
            continue
        names = [name for words in _IMPORTS.findall(source) for part in words for name in part.decode().split(",")]
        beside = dict.fromkeys(file.with_name(f"{name.split()[0]}.py") for name in names if name.strip())
        found += [path for path in beside if path not in found]
    return found[1:]


def _manifest_beside(file: Path) -> Path:
    """Returns the manifest that lies beside the code of a module; InvalidField when there is none."""
    found = next((path for path in (file.with_suffix(".json"), file.with_name(MANIFEST)) if path.exists()), None)
    if found is None:
        own = file.with_suffix(".json")
        remedy = f"write {own.name}, or name another file"
        raise InvalidField(f"is required: there is no {own.name} beside {file}", field="--manifest", remedy=remedy)
    return found


def read_object(path: Path, field: str) -> dict[str, Any]:
    """Returns the JSON object in a file; raises InvalidField."""
    found = read_json(read_file(path, field=field), field)
    if not isinstance(found, dict):
        raise InvalidField("must be a JSON object", field=field, value=path)
    return found
