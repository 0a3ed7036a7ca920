"""Compare the source and the parameters of a script with its deployed module. Nothing that is read here is executed."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from agentworld.embedded_source import read_entry, read_files
from agentworld.modules import ScriptSource
from agentworld.parameters import literal_values, set_parameters
from agentworld.values import alone
from agentworld_client.scripts.overrides import hash_value, order_sources
from agentworld_core.errors import InvalidField
from agentworld_core.ids import script_id
from agentworld_core.world.modules.generated_names import comparable_source


def has_source(deployed: bytes, code: ScriptSource) -> bool:
    """Return whether a module has exactly these files of the user, each under its own name."""
    from agentworld_sandbox.scripts import collect_files  # it needs wasmtime, which is optional

    with alone:
        files = collect_files(script_id(code.path.stem), code.path.name, code.source, code.imports, native=True)
    recorded = {path: comparable_source(file.text) for path, file in read_files(deployed).items()}
    return recorded == {path: comparable_source(text) for path, name, text in files if not name.startswith("<")}


def is_copy(code: bytes, module_id: str, *, deployed: bytes, deployed_id: str) -> bool:
    """Return whether a built script has all actions of a deployed one, and more than two thirds of its lines."""
    actions = read_entry(deployed, "actions").keys()
    if not actions or not actions <= read_entry(code, "actions").keys():
        return False
    lines, old_lines = (
        set(_read_script(module, name).splitlines()) - {b""}
        for module, name in ((code, module_id), (deployed, deployed_id))
    )
    return 3 * len(lines & old_lines) > 2 * len(old_lines)


def _read_script(code: bytes, module_id: str) -> bytes:
    file = read_files(code).get(f"{module_id}.py")
    return comparable_source(file.text) if file else b""


def _merge_values(path: Path, sources: Iterable[bytes]) -> dict[str, object]:
    """Return the literal parameters of several files. For a name that occurs twice, the later file wins."""
    values: dict[str, object] = {}
    for source in sources:
        with suppress(InvalidField):  # the build reports a syntax error, and a missing value gets a note
            values |= literal_values(path, source)
    return values


def inherit_parameters(
    code: ScriptSource, deployed: bytes, *, keep: Collection[str]
) -> tuple[ScriptSource, tuple[str, ...]]:
    """Apply the overrides of a deployed module to a script, and return it with notes for the user.

    A parameter stays if it is in ``keep``, or if the script no longer has the value that was overridden.
    """
    overridden = read_entry(deployed, "overridden")
    if not overridden:
        return code, ()
    imported = [file.text for file in read_files(deployed).values()][1:]
    recorded = _merge_values(code.path, [*imported, _read_script(deployed, script_id(code.path.stem))])
    defaults = _merge_values(code.path, order_sources(code.source, code.imports))
    inherited, notes = [], []
    for name, value in defaults.items():
        if name not in keep and overridden.get(name) == hash_value(value):
            try:
                code = set_parameters(code, {name: recorded[name]})
            except KeyError, InvalidField:
                notes.append(f"the world overrides {name} with a value that {code.path.name} cannot take")
            else:
                inherited.append(name)
    if inherited:
        notes.append(f"{code.path.name} runs with the world's values of {', '.join(inherited)}")
    return code, tuple(notes)
