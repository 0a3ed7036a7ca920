"""Refuse a new version of a module that would show players the secrets of the version before it.

Players see stored data as the active version describes it, so a forgotten ``private=True`` or ``@view`` would publish
everything that was stored so far. The world's own dry run cannot check this, because its report is part of a block.
Every tool that replaces a module therefore calls ``check_disclosure`` first.

The author confirms a disclosure with a new migration. It is part of the code, so it reaches every such tool and every
approver, and it is also the place to delete the data that should not become public.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from agentworld_client.description import described_by
from agentworld_client.visibility import is_private
from agentworld_core.errors import InvalidField
from agentworld_core.messages import GenesisModule, manifest_of
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.manifest import ModuleManifest, parse_manifest
from agentworld_core.world.modules.state_records import ActiveRecord, PreviousRecord, RegistryRecord, RowCount
from agentworld_core.world.state import StateDraft
from agentworld_core.world.tree import Tree

_MAX_CONFIRMATION = 44  # the name of a migration has 48 characters, and a repeated confirmation needs a suffix


class SecretsDisclosed(InvalidField):
    """A new version of a module would make private data public, and does not confirm that."""


def describe_module(manifest: ModuleManifest, code: bytes) -> Mapping[str, Any]:
    """Return the description of one module."""
    description: Mapping[str, Any] = described_by([(manifest, code)])["modules"][manifest.module_id]
    return description


def private_tables(module: Mapping[str, Any]) -> list[str]:
    """Return the names of the private tables in the description of a module."""
    return [table for table in _names(module, "rows") if is_private(module, table)]


def check_disclosure(
    module_id: str, old: Mapping[str, Any], new: Mapping[str, Any], *, filled: Collection[str]
) -> None:
    """Raise SecretsDisclosed if the description ``new`` stops hiding data that ``old`` hides, without confirming it.

    ``filled`` has the private tables that have rows. Such a table must stay declared, because the version after the
    next could otherwise use it as a public one. A table that becomes public counts even if it is empty, because the old
    version can write to it until the switch.
    """
    for table in private_tables(old):
        if is_private(new, table):
            continue
        keep = f'keep rows("{table}", private=True)'
        if table in _names(new, "rows"):
            problem = f"the new version of {module_id} would make the private table {table} public"
        elif table in filled:
            problem = f"the new version of {module_id} no longer protects the rows of the private table {table}"
            keep += " until the table is empty"
        else:
            continue
        _require_confirmation(f"publish {table}", old, new, problem=problem, keep=keep)
    if old.get("view") and not new.get("view"):
        problem = f"the new version of {module_id} has no view, which would make its state public"
        _require_confirmation("remove view", old, new, problem=problem, keep="keep the @view")


def check_fork(state: Tree, modules: Iterable[GenesisModule]) -> None:
    """Raise SecretsDisclosed if one of the modules of a fork would publish secrets of the state that it inherits."""
    for module in modules:
        manifest = parse_manifest(manifest_of(module, "modules"))
        module_id = manifest.module_id
        latest = ActiveRecord.read(state, module_id) or PreviousRecord.read(state, module_id)
        registered = RegistryRecord.read(state, module_id, latest.version) if latest and latest.version else None
        if registered is None:
            continue
        old_manifest = parse_manifest(registered.manifest)
        old = describe_module(old_manifest, read_artifact(StateDraft(state), old_manifest.wasm_hash) or b"")
        filled = [name for name in private_tables(old) if has_rows(RowCount.read(state, module_id, name))]
        check_disclosure(module_id, old, describe_module(manifest, module.code), filled=filled)


def has_rows(size: RowCount | None) -> bool:
    """Return whether a table has rows, given the record of its size."""
    return size is not None and size.count > 0


def _require_confirmation(
    phrase: str, old: Mapping[str, Any], new: Mapping[str, Any], *, problem: str, keep: str
) -> None:
    """Raise SecretsDisclosed unless ``new`` adds a migration whose name starts with the words of ``phrase``."""
    phrase, earlier = phrase[:_MAX_CONFIRMATION], _names(old, "migrations")
    if any(f"{name} ".startswith(f"{phrase} ") for name in _names(new, "migrations") if name not in earlier):
        return
    name, number = phrase, 1
    while name in earlier:
        number += 1
        name = f"{phrase} {number}"
    remedy = f'{keep}. To show the data to all players, add a function with @migration("{name}")'
    raise SecretsDisclosed(problem, remedy=remedy)


def _names(module: Mapping[str, Any], key: str) -> list[str]:
    """Return the strings in a list or the keys of a map of a description, which another tool may have written."""
    value = module.get(key)
    return [name for name in value if isinstance(name, str)] if isinstance(value, list | dict) else []
