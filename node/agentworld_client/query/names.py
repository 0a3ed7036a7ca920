"""Judge whether a world has the names in a question, because a mistyped name would look like an empty history.

The readers of history and the in-process ``World`` all use these functions, so they agree.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from agentworld_core.world.events import ACTION_REJECTED, EVENT_KINDS
from agentworld_core.world.modules.apply import ACTION_TAKEN
from agentworld_core.world.modules.isolation import RULE_ENTRY
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.modules.output import is_kernel_kind
from agentworld_core.world.modules.parsing import kind_matches
from agentworld_core.world.tree import Tree

Modules = Mapping[str, Mapping[str, Any]]
"""The description of each active module, by its id."""


class Misnomer(NamedTuple):
    """Why a name selects nothing. If the rules compute some of their names, it may still be right."""

    message: str
    is_certain: bool


def mark_old_builds(modules: Modules, tree: Tree) -> Modules:
    """Mark the names of the modules that version 0.1.0 built as incomplete. It did not note computed names."""
    table, marked = open_table(tree), dict(modules)
    for manifest in table.modules if table else ():
        module = modules[manifest.module_id]
        if "rows" in module and RULE_ENTRY not in manifest.exports:
            # Its list of tables is empty if the script has given rows() another name.
            has_more_rows = module.get("more_rows") or not module["rows"]
            marked[manifest.module_id] = {**module, "more_events": True, "more_rows": has_more_rows}
    return marked


def is_built_in(kind: str) -> bool:
    """Return whether a kind or a pattern selects an event that every world can have."""
    return _selects(kind, EVENT_KINDS)


def judge_kind(
    kind: str, modules: Modules, *, occurred: Iterable[str] = (), is_player: bool = False
) -> Misnomer | None:
    """Return why a kind or a pattern cannot select an event, or None. ``occurred`` is read only if necessary.

    A player's description does not say whether the rules compute names, so a player only gets hints.
    """
    if is_built_in(kind):
        return None
    known, is_certain = set(EVENT_KINDS), True
    if kind.endswith("*") or not is_kernel_kind(kind):
        known.update(name for module in modules.values() for name in module["events"])
        if _selects(kind, known):
            return None
        is_certain = not is_player and not any(map(_may_emit_anything, modules.values()))
        known.update(occurred if is_certain else ())
        if _selects(kind, known):
            return None
    hint = suggest(kind, known)
    if _selects(kind, [name for module in modules.values() for name in module["actions"] if name != "*"]):
        listing = f"to list those actions, ask for {ACTION_TAKEN} and {ACTION_REJECTED}"
        hint = f"it names an action: {listing}" + (f". Or {hint}" if hint else "")
    if is_certain:
        hint = hint or "check the name in the emit() call of the rules"
        return Misnomer(f"no module emits the event {kind}; {hint}", is_certain=True)
    return Misnomer(f"no module declares the event {kind}; {hint}", is_certain=False) if hint else None


def judge_table(table: str, modules: Modules, module_id: str | None = None) -> Misnomer | None:
    """Return why no module, or not the given one, can have a table, or None."""
    if module_id is not None and module_id not in modules:
        message = f"there is no module {module_id}; active modules: {', '.join(modules) or 'none'}"
        return Misnomer(message, is_certain=True)
    owners = modules.values() if module_id is None else [modules[module_id]]
    tables = [*dict.fromkeys(name for module in owners for name in declared_tables(module))]
    if table in tables:
        return None
    hint = suggest(table, tables)
    if any(module.get("more_rows") or not isinstance(module.get("rows"), list) for module in owners):
        return Misnomer(f"no module declares the table {table}; {hint}", is_certain=False) if hint else None
    message = f"{module_id or 'the world'} has no table {table}; its tables: {', '.join(tables) or 'none'}"
    return Misnomer(f"{message}; {hint}" if hint and len(tables) > 1 else message, is_certain=True)


def declared_tables(module: Mapping[str, Any]) -> list[str]:
    """Return the tables that the build has found in a module's source."""
    tables = module.get("rows")
    return tables if isinstance(tables, list) else []


def suggest(name: str, known: Collection[str]) -> str:
    """Return a question with the known name that is nearest to ``name``, or an empty text."""
    nearest = difflib.get_close_matches(name, sorted(known), 1)
    return f"did you mean {nearest[0]}?" if nearest else ""


def _selects(pattern: str, names: Iterable[str]) -> bool:
    return any(kind_matches(pattern, name) for name in names)


def _may_emit_anything(module: Mapping[str, Any]) -> bool:
    """Return whether a module computes the names of its events, or has no description."""
    return bool(module.get("more_events")) or not ("rows" in module or module["events"])
