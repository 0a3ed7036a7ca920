"""Convert a recorded state with the migrations that an edited script has added.

A world finishes them soon after a deployment. Without this step, each action would only be refused because a migration
is in progress. Migrations that the deployed code has too are left to proceed as they did.
"""

from __future__ import annotations

import re
from typing import Any

from agentworld.debugging.local_rules import Replacement
from agentworld.debugging.observing import load_script
from agentworld.modules import engine
from agentworld_core.codec import decode_value
from agentworld_core.errors import InvalidField
from agentworld_core.messages import WorldEvent
from agentworld_core.world.modules.apply import STEP_BEAT
from agentworld_core.world.modules.isolation import RULE_ENTRY
from agentworld_core.world.modules.loading import load_and_call
from agentworld_core.world.modules.manifest import POST_EVENT, ModuleManifest
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.modules.output import Trigger, encode_input
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, ModuleCall
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_core.world.state import INSTRUMENTED_CODE, Meta, StateDraft
from agentworld_core.world.tree import Tree

_MAX_CALLS = 25_000  # enough for the largest table with the default batch


def find_new_migrations(item: Replacement) -> list[str]:
    """Return the names of the migrations that a local script has, and the deployed code does not."""
    if item.script is None or item.file.status in ("deployed", "new"):
        return []
    if not any(b"migration" in source for source in (item.script.source, *item.script.imports.values())):
        return []
    migrations = load_script(item.script).script.migrations
    old = re.findall(rb"""migration\(\s*(?:name\s*=\s*)?["']([^"']*)""", item.deployed)
    return [] if migrations is None else [each.name for each in migrations.declared if each.name.encode() not in old]


def migrate(tree: Tree, installed: Tree, *, module_id: str, name: str) -> Tree:
    """Return the state after a migration, whose module is active in ``installed``. Raises InvalidField if it fails."""
    from agentworld_sandbox.migration_driver import MigrationDriver  # it needs wasmtime, which is optional

    table, draft = open_table(installed), StateDraft(tree)
    assert table is not None
    module = next(module for module in table.modules if module.module_id == module_id)

    def call(beat: int, state: bytes) -> Any:
        data = load_and_call(installed, engine(), module, _build_call(module, draft, beat, state)).output
        return decode_value(data, limit=len(data))

    try:
        if MigrationDriver(draft, module_id, call=call, beats=range(_MAX_CALLS)).finish(name):
            return draft.tree()
        problem = f"did not finish in {_MAX_CALLS} calls"
    except CallFailed as failure:
        problem = f"failed with {failure.reason_code}: {failure.text}"
    message = f"on the state of height {draft.existing(Meta).tick}, the migration {name} {problem}"
    raise InvalidField(message, field=module_id, remedy="correct the migration, or choose later blocks")


def _build_call(module: ModuleManifest, draft: StateDraft, number: int, state: bytes) -> ModuleCall:
    """Return a call of only the first rule for a beat, which stands for all migrations of a script."""
    meta, limits = draft.existing(Meta), module.limits
    call_input = encode_input(
        module,
        [Trigger.of_event(WorldEvent(number, meta.tick, "", STEP_BEAT, {"beat": number}))],
        stage=POST_EVENT,
        clock=(meta.tick, meta.time_ms),
        manifest_hash="",
        seed=bytes(32),
        floats=module.has_floats(draft.rules),
        state=state,
        rule={"carry": 0, "index": 0},
    )
    return ModuleCall(
        artifact=module.wasm_hash,
        entry=RULE_ENTRY,
        input=call_input,
        limits=CallLimits(fuel=limits.max_gas, memory_bytes=limits.max_mem_bytes, output_bytes=limits.max_output_bytes),
        world=StateReader(draft),
        instrumented=draft.rules >= INSTRUMENTED_CODE,
    )
