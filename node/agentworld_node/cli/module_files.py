"""Modules as people have them: a script of rules in Python, or WebAssembly with its manifest beside it."""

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


def parameters_of(files: Sequence[Path], settings: Sequence[str] | None) -> dict[Path, dict[str, object]]:
    """Returns what ``--set`` means for each of the files that it means something for; raises InvalidField."""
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
    found = share(sources, values)
    for file, source in sources.items():
        with_parameters(file, source, found[file])  # so that a wrong value is said before anything is begun
    return found


def read_module(
    file: Path, manifest: Path | None = None, *, parameters: Mapping[str, object] | None = None
) -> ModuleFile:
    """Returns a module; raises InvalidField for what no world would take.

    The manifest of ``lake.wasm`` is ``lake.json``, or else ``manifest.json``, unless another one is named. What
    ``lake.description.json`` says becomes a part of the code.
    """
    if is_script(file):
        built = build(file, parameters)
        given = built.manifest if manifest is None else read_object(manifest, "--manifest")
        return dataclasses.replace(built, manifest=manifest_for(built.code, given))
    code = read_file(file, field="FILE")
    whole = manifest_for(code, read_object(manifest or _manifest_beside(file), "--manifest"))
    # What is on the ledger stays there, so a file that is no module must not come so far.
    from agentworld_sandbox import WasmSandbox

    WasmSandbox().check(code, (ENTRIES[str(whole["kind"])],))
    if (said := file.with_suffix(SUFFIX)).exists():
        code, whole = embed_description(code, whole, read_file(said, field="FILE"), file=said.name)
    return ModuleFile(code, whole)


def build(script: Path, parameters: Mapping[str, object] | None = None) -> ModuleFile:
    """Returns the module that a script becomes; InvalidField names the line that is wrong."""
    from agentworld.parameters import with_parameters
    from agentworld_sandbox.scripts import build_script

    source = with_parameters(script, read_file(script, field="FILE"), parameters or {})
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
