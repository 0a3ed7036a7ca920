"""The table of active modules, indexed by the kinds of actions and events that they subscribe to."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import groupby
from operator import itemgetter

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import MalformedEncoding
from agentworld_core.world.modules.apply import (
    MODULE_CALL_FAILED,
    MODULE_ROWS_CHANGED,
    MODULE_STATE_UPDATED,
    POLICY_DECIDED,
    RULE_DECIDED,
    STEP_BEAT,
)
from agentworld_core.world.modules.manifest import ACTION_STAGES, POST_EVENT, Filter, ModuleManifest, parse_manifest
from agentworld_core.world.modules.patterns import KindIndex
from agentworld_core.world.modules.state_records import ActiveRecord, RegistryRecord
from agentworld_core.world.state import BeatRecord
from agentworld_core.world.tree import Tree

ANY = "*"
_TABLES_KEPT = 16
_BY_NAME = (STEP_BEAT, MODULE_STATE_UPDATED, MODULE_ROWS_CHANGED, MODULE_CALL_FAILED, POLICY_DECIDED, RULE_DECIDED)
"""What ``*`` does not cover.

Beats make blocks in a world where nobody acts, which a module that listens to everything does not ask for. And two such
modules would answer each other's reports.
"""

Called = tuple[tuple[ModuleManifest, tuple[Filter, ...]], ...]


@dataclass(frozen=True, slots=True, eq=False)
class ModuleTable:
    """The active modules in order of their ids, and the patterns of the kinds of action that they take."""

    modules: tuple[ModuleManifest, ...]
    action_kinds: tuple[str, ...]
    #: for each stage, the positions of a module and of its subscription
    subscriptions: Mapping[str, KindIndex[tuple[int, int]]]

    def called_for(self, stage: str, kinds: Sequence[str]) -> Called:
        """Returns the modules that subscribe to one of these kinds at a stage, with filters of which one must pass.

        There are none where a subscription takes all.
        """
        index, catch_all = self.subscriptions[stage], kinds[0] not in _BY_NAME
        positions = {position for kind in kinds for position in index.find(kind, include_catch_all=catch_all)}
        called = []
        for module_position, group in groupby(sorted(positions), key=itemgetter(0)):
            module = self.modules[module_position]
            filters = tuple([module.subscriptions[position].filter for _, position in group])
            called.append((module, filters if all(one.every or one.some for one in filters) else ()))
        return tuple(called)

    def handles(self, action_kind: str) -> bool:
        """True when modules take actions of this kind, whether the kernel has a rule for them or not."""
        return _handles(self, action_kind)


@lru_cache(maxsize=1024)  # asked for each action
def _handles(table: ModuleTable, kind: str) -> bool:
    return any(table.subscriptions[stage].find(kind, include_catch_all=False) for stage in ACTION_STAGES)


@lru_cache(maxsize=2)  # a step asks several times
def open_table(tree: Tree) -> ModuleTable | None:
    """Returns the modules that are active in a state, or None when there are none."""
    found = []
    for key, data in tree.items(ActiveRecord.key("")):
        module_id = key.decode().partition("/")[2]
        record = tree.get(RegistryRecord.key(module_id, ActiveRecord.decode(data).version))
        if record is None:
            raise MalformedEncoding("an active module is not registered", field="state", value=key.decode())
        found.append(record)
    return _table(tuple(found)) if found else None


def last_beat(tree: Tree) -> BeatRecord | None:
    """Returns the last beat; None where no other follows it, because no active module asks for beats."""
    table = open_table(tree)
    return BeatRecord.read(tree) if table is not None and table.called_for(POST_EVENT, (STEP_BEAT,)) else None


@lru_cache(maxsize=_TABLES_KEPT)
def _table(records: tuple[bytes, ...]) -> ModuleTable:
    """Returns the table of these registry records; read once for as long as the same modules are active."""
    modules = [parse_manifest(RegistryRecord.decode(record).manifest) for record in records]
    subscriptions = [item for module in modules for item in module.subscriptions if item.stage in ACTION_STAGES]
    # A subscription to ``*`` covers the events that there are, and makes no new kinds.
    patterns = {pattern for item in subscriptions for pattern in item.kinds if pattern != ANY}
    indexes = {stage: _index_subscriptions(modules, stage) for stage in (*ACTION_STAGES, POST_EVENT)}
    return ModuleTable(tuple(modules), tuple(sorted(patterns)), indexes)


def _index_subscriptions(modules: Sequence[ModuleManifest], stage: str) -> KindIndex[tuple[int, int]]:
    return KindIndex(
        (pattern, (module_position, position))
        for module_position, module in enumerate(modules)
        for position, subscription in enumerate(module.subscriptions)
        if subscription.stage == stage
        for pattern in subscription.kinds
    )
