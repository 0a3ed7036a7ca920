"""Read the source and the parameters of a script from its deployed module. Nothing that is read here is executed."""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from contextlib import suppress

from agentworld.modules import ScriptSource
from agentworld.parameters import literal_values, with_parameters
from agentworld.values import alone
from agentworld_client.overrides import hash_value
from agentworld_core.errors import InvalidField
from agentworld_core.ids import script_id
from agentworld_core.world.modules.sandbox import DESCRIPTION, custom_section, sections_of

_MAX_MEMORY_BYTES = 8 * 1024 * 1024
# The build allocates the import path, the name and the text of each file in a row. Each follows a small 8-byte number.
_GAP = rb"\0+[^\0][\0-\xff]{0,2}?\0{5,7}"
_NAME_AND_TEXT = _GAP + rb"[^\0<]+" + _GAP + rb"([^\0]*)"


def has_source(deployed: bytes, code: ScriptSource) -> bool:
    """Return whether a module has exactly these files of the user, each under its own name."""
    from agentworld_sandbox.scripts import collect_files  # it needs wasmtime, which is optional

    with alone:
        files = collect_files(script_id(code.path.stem), code.path.name, code.source, code.imports, native=True)
    recorded = _read_files(deployed, [path for path, _, _ in files])
    return recorded == {path: text for path, name, text in files if not name.startswith("<")}


def is_copy(code: bytes, module_id: str, *, deployed: bytes, deployed_id: str) -> bool:
    """Return whether a built script has all actions of a deployed one, and more than two thirds of its lines."""
    actions = read_entry(deployed, "actions").keys()
    if not actions or not actions <= read_entry(code, "actions").keys():
        return False
    lines, old_lines = (
        set(b"".join(_read_files(module, [f"{name}.py"]).values()).splitlines()) - {b""}
        for module, name in ((code, module_id), (deployed, deployed_id))
    )
    return 3 * len(lines & old_lines) > 2 * len(old_lines)


def _read_files(deployed: bytes, paths: Collection[str]) -> dict[str, bytes]:
    """Return the text for each import path under which a module has a user's file, and not one of our library."""
    from agentworld_sandbox import binary, images

    data = b"".join(body.rest() for section, body in sections_of(deployed) if section == binary.DATA)
    memory = images.read_memory(data, limit=_MAX_MEMORY_BYTES).rstrip(b"\0") + bytes(8)
    matches = {path: re.search(re.escape(bytes(7) + path.encode()) + _NAME_AND_TEXT, memory) for path in paths}
    return {path: match[1] for path, match in matches.items() if match}


def inherit_parameters(
    code: ScriptSource, deployed: bytes, *, keep: Collection[str]
) -> tuple[ScriptSource, tuple[str, ...]]:
    """Apply the overrides of a deployed module to a script, and return it with notes for the user.

    A parameter stays if it is in ``keep``, or if the script no longer has the value that was overridden.
    """
    overridden = read_entry(deployed, "overridden")
    if not overridden:
        return code, ()
    path = f"{script_id(code.path.stem)}.py"
    recorded: dict[str, object] = {}
    with suppress(InvalidField):  # each missing value gets a note below
        recorded = literal_values(code.path, _read_files(deployed, [path]).get(path, b""))
    inherited, notes = [], []
    for name, value in literal_values(code.path, code.source).items():
        if name not in keep and overridden.get(name) == hash_value(value):
            try:
                code = code._replace(source=with_parameters(code.path, code.source, {name: recorded[name]}))
            except (KeyError, InvalidField):
                notes.append(f"the world overrides {name} with a value that {code.path.name} cannot take")
            else:
                inherited.append(name)
    if inherited:
        notes.append(f"{code.path.name} runs with the world's values of {', '.join(inherited)}")
    return code, tuple(notes)


def read_entry(code: bytes, key: str) -> dict[str, object]:
    """Return a map from a module's description, or an empty one."""
    try:
        return dict(json.loads(custom_section(code, DESCRIPTION))[key])
    except (ValueError, LookupError, TypeError, RecursionError):
        return {}  # the description is optional, and the kernel does not validate it
