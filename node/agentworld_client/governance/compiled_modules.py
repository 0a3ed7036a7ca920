"""Read a WebAssembly module with the files next to it, for commands and for in-process worlds.

The manifest of ``lake.wasm`` is ``lake.json``, or else ``manifest.json``. If ``lake.description.json`` exists, it is
embedded in the code.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from agentworld_client.governance.client import manifest_for
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.description import SUFFIX, embed_description
from agentworld_core.world.modules.parsing import read_json
from agentworld_util.input_files import read_file

MANIFEST = "manifest.json"


def is_script(path: Path) -> bool:
    """Return whether a path names a Python rule script, as opposed to a compiled module."""
    return path.suffix.lower() == ".py"


def manifest_files(file: Path) -> list[Path]:
    """Return the paths at which a compiled module's manifest may be, in order of precedence."""
    return [file.with_suffix(".json"), file.with_name(MANIFEST)]


def find_manifest(file: Path) -> Path | None:
    """Return the manifest next to a compiled module, or None if there is none."""
    return next((path for path in manifest_files(file) if path.exists()), None)


def read_compiled(
    file: Path, manifest_file: Path | None = None, *, field: str, manifest_field: str | None = None
) -> tuple[bytes, dict[str, Any]]:
    """Return a compiled module's code and its validated manifest. The code itself is not validated.

    Raises InvalidField. It names ``field`` for the code, and ``manifest_field`` or else the path for the manifest.
    """
    code = read_file(file, field=field)
    manifest_file = manifest_file or find_manifest(file)
    if manifest_file is None:
        own_manifest = file.with_suffix(".json").name
        message = f"there is no {own_manifest} or {MANIFEST} next to {file}"
        raise InvalidField(message, field=manifest_field or field, remedy=f"write the manifest to {own_manifest}")
    declared = read_object(manifest_file, manifest_field or manifest_file.name)
    try:
        manifest = manifest_for(code, declared)
    except InvalidField as error:
        if manifest_field is None:
            error.field = f"{file}.{str(error.field).removeprefix('manifest.')}"
        raise
    if (description_file := file.with_suffix(SUFFIX)).exists():
        return embed_description(code, manifest, read_file(description_file, field=field), file=description_file.name)
    return code, manifest


def read_object(path: Path, field: str) -> dict[str, Any]:
    """Read a file that must contain a JSON object, or raise InvalidField."""
    document = read_json(read_file(path, field=field), field)
    if not isinstance(document, dict):
        raise InvalidField("must be a JSON object", field=field, value=path)
    return document
