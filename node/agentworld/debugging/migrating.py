"""Convert recorded states to the shape that the local files expect.

A world finishes new migrations soon after a deployment. Without this step, each action would only be refused because a
migration is in progress. The state before an action is converted for the local rules to run on, and the recorded state
after it is converted to compare the result with. Migrations that the deployed code has too proceed as they did.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from agentworld.debugging.local_rules import LocalRules, Replacement
from agentworld.debugging.outcomes import decode_or_keep
from agentworld.debugging.results import Caveat, is_progress
from agentworld.migration_runs import MAX_CALLS, ModuleMigrations, Watcher, find_migrations, list_finished
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.sandbox import CallFailed, Sandbox
from agentworld_core.world.modules.state_records import ModuleStateRecord, RowRecord
from agentworld_core.world.state import read_meta
from agentworld_core.world.tree import Tree

Changes = Mapping[str, tuple[Any, Any]]


class Conversion(NamedTuple):
    """A migration that a state needs. If it ``is_deleted`` from the file, its code is that of a deployed module."""

    module_id: str
    name: str
    code: ModuleMigrations
    is_deleted: bool

    @property
    def note(self) -> str:
        if self.is_deleted:
            return f"the migration {self.name}, which was deployed later, has converted the recorded state first"
        return f"the new migration {self.name} has converted the recorded state first"


def list_conversions(tree: Tree, item: Replacement, rules: LocalRules) -> list[Conversion]:
    """Return the migrations that an edited file needs and a state has not had, in order."""
    if item.file.status in ("deployed", "new"):
        return []
    module_id, local = item.file.module_id, find_migrations(item.module)
    deleted = rules.deleted_migrations.get(module_id, {})
    if not local.declared and not deleted:
        return []
    finished = list_finished(tree, module_id)
    return [
        Conversion(module_id, name, code, code is not local)
        for name, code in (deleted | dict.fromkeys(local.declared, local)).items()
        if name not in finished
    ]


def list_unfinished(tree: Tree, item: Replacement) -> list[str]:
    """Return the migrations of the deployed code that are under way."""
    declared = find_migrations(item.deployed).declared if item.deployed else {}
    finished = list_finished(tree, item.file.module_id)
    return [name for name in declared if name not in finished]


def plan_conversions(tree: Tree, items: Iterable[Replacement], rules: LocalRules) -> list[Conversion]:
    """Return the conversions of all files, except where the file can just continue as the deployed code did."""
    planned = []
    for item in items:
        conversions = list_conversions(tree, item, rules)
        if any(each.is_deleted or each.name not in list_unfinished(tree, item) for each in conversions):
            planned += conversions
    return planned


def migrate(
    tree: Tree, conversions: Iterable[Conversion], *, watch: Watcher | None = None, sandbox: Sandbox | None = None
) -> list[Tree]:
    """Return a state as it is, and after each of some migrations. Raises InvalidField if one of them fails."""
    stages = [tree]
    for module_id, name, code, is_deleted in conversions:
        try:
            if (converted := code.run(stages[-1], name, watch=watch, sandbox=sandbox)) is not None:
                stages.append(converted)
                continue
            problem = f"did not finish in {MAX_CALLS} calls"
        except CallFailed as failure:
            problem = f"failed with {failure.reason_code}: {failure.text}"
        remedy = "correct the migration, or choose later blocks"
        if is_deleted:
            remedy = "choose later blocks, or use the rules of that time, which `agentworld debug --save-rules` writes"
        message = f"on the state of height {read_meta(tree).tick}, the migration {name} {problem}"
        raise InvalidField(message, field=module_id, remedy=remedy)
    return stages


def read_changes(before: Tree, after: Tree, module_id: str) -> dict[str, tuple[Any, Any]]:
    """Return the decoded differences in a module's state and rows by state key, without the migrations' progress."""
    changes = {}
    old, new = (ModuleStateRecord.read(tree, module_id) or ModuleStateRecord(b"") for tree in (before, after))
    if old != new:
        changes[ModuleStateRecord.key(module_id).decode()] = decode_or_keep(old.state), decode_or_keep(new.state)
    for key, old_row, new_row in after.changes(before, RowRecord.key(module_id)):
        if not is_progress(key.decode()):
            changes[key.decode()] = decode_or_keep(old_row), decode_or_keep(new_row)
    return changes


def convert_changes(
    recorded: Changes, new: Changes, *, before: Tree, stages: Sequence[Tree], conversions: Sequence[Conversion]
) -> tuple[Changes, list[Caveat]]:
    """Return the recorded changes in the new shape, and caveats.

    ``before`` is the converted state before the action. ``stages`` is the result of ``migrate`` for the state after it.

    A migration may also correct data once, for example reset the scores. Later actions then rightly write the same
    values as before. Such a value is accepted with a caveat, unless the migration gives it another shape.
    """
    modules = dict.fromkeys(each.module_id for each in conversions)
    changes = {key: pair for key, pair in recorded.items() if key.split("/")[1] not in modules}
    for module_id in modules:
        changes |= read_changes(before, stages[-1], module_id)
    caveats = []
    for key, (_, written) in new.items():
        kind, module_id, *place = key.split("/", 3)
        if module_id not in modules or is_progress(key):
            continue
        values = [_read_value(stage, key) for stage in stages]
        is_unconverted = repr(written) != repr(values[-1]) and repr(written) in map(repr, values)
        if is_unconverted and key in recorded and _has_shape(values[-1], written):
            changes[key] = new[key]
            names = " or ".join(each.name for each in conversions if each.module_id == module_id)
            data = f"rows of {place[0]}" if kind == "row" else "a state"
            advice = "check that they write the new form"
            caveats.append(Caveat(f"the rules of {module_id} still write {data} that {names} would change; {advice}"))
    return dict(sorted(changes.items())), caveats


def _read_value(tree: Tree, key: str) -> Any:
    data = tree.get(key.encode())
    return decode_or_keep(data if data is None or key.startswith("row/") else ModuleStateRecord.decode(data).state)


def _has_shape(converted: Any, written: Any) -> bool:
    """Return whether a migration has deleted a value, or has kept all its fields and their types."""
    if isinstance(converted, dict) and isinstance(written, dict):
        return all(name in converted and _has_shape(converted[name], value) for name, value in written.items())
    return converted is None or type(converted) is type(written)
