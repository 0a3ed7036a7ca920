"""Apply new scripts and parameters to a new world or a fork, and report each change that would not take effect."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from agentworld.deployed_scripts import find_inherited, is_copy, restore_script
from agentworld.embedded_source import read_entry
from agentworld.modules import ScriptSource
from agentworld.parameter_reach import can_reach
from agentworld.parameters import raise_error, set_parameters, share_among
from agentworld_core.errors import InvalidField
from agentworld_core.ids import script_id
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_core.world.tree import Tree


def apply_parameters(
    given: Sequence[ScriptSource],
    values: Mapping[str, object],
    *,
    kept: Sequence[ScriptSource],
    deployed: Mapping[str, bytes],
    tree: Tree,
    report: Callable[[InvalidField], None] = raise_error,
) -> list[tuple[ScriptSource, ScriptSource]]:
    """Return each script to build before and after the change: the ``given`` ones, and ``kept`` ones that get values.

    A given script inherits the parameters of the module that it replaces. ``deployed`` has the code of the active
    modules by id, and ``tree`` is the state from which the world starts. ``report`` gets the error for a value that
    would be ignored. Raises InvalidField for an unknown parameter or an invalid value.
    """
    shares = share_among([*kept, *given], values)
    scripts = [*given, *(code for code in kept if shares[code.path])]
    for name in values:
        defining = [code for code in scripts if name in shares[code.path]]
        if (error := _find_lack_of_effect(name, defining, tree)) and not _is_unchanged(
            name, values[name], defining, deployed
        ):
            report(error)
    inherited = {code.path: find_inherited(code, deployed.get(script_id(code.path.stem), b"")) for code in given}
    return [
        (code, set_parameters(code, inherited.get(code.path, {}) | shares[code.path], report=report))
        for code in scripts
    ]


def _is_unchanged(name: str, value: object, scripts: Sequence[ScriptSource], deployed: Mapping[str, bytes]) -> bool:
    """Return whether the scripts have this value already, as when a fork repeats all settings of its parent."""
    for code in scripts:
        module_id = script_id(code.path.stem)
        old = restore_script(deployed[module_id], module_id) if module_id in deployed else code
        if old is None or set_parameters(old, {name: value}) != old:
            return False
    return True


def _find_lack_of_effect(name: str, scripts: Sequence[ScriptSource], tree: Tree) -> InvalidField | None:
    """Return an error if a parameter can influence none of the scripts that define it."""
    is_in_start = False
    for code in scripts:
        record = ModuleStateRecord.read(tree, script_id(code.path.stem))
        if can_reach(code.sources, name, with_start=record is None or not record.state):
            return None
        is_in_start = is_in_start or can_reach(code.sources, name, with_start=True)
    files = " or ".join(code.path.name for code in scripts)
    if is_in_start:
        message = f"would have no effect, because {files} uses it only in start(...), and a fork keeps the state"
        return InvalidField(message, field=name, remedy="set it in a new world, or change the state with a migration")
    message = f"would have no effect, because no rule of {files} uses it"
    return InvalidField(message, field=name, remedy="use it in a rule, or do not set it")


def find_renamed(
    new: Mapping[str, bytes], deployed: Mapping[str, bytes], *, given: Collection[str]
) -> InvalidField | None:
    """Return an error if a new module seems to be a deployed one under another name, so that both would run.

    Both arguments have code by module id. ``given`` has the ids of the files that the user has named.
    """
    for new_id in sorted(new.keys() - deployed.keys()):
        kinds = read_entry(new[new_id], "actions").keys()
        for old_id in sorted(deployed.keys() - given):
            has_same_kinds = kinds and kinds == read_entry(deployed[old_id], "actions").keys()
            if has_same_kinds or is_copy(new[new_id], new_id, deployed=deployed[old_id], deployed_id=old_id):
                return InvalidField(
                    f"the module {new_id} looks like {old_id}, but a file replaces only the module with its name",
                    remedy=f"name the file {old_id}.py, in any directory; to run both modules, pass both files",
                )
    return None
