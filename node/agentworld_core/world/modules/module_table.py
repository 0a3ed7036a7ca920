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
from agentworld_core.world.modules.fuel import fuel_limit_of, with_fuel_limit
from agentworld_core.world.modules.manifest import ACTION_STAGES, POST_EVENT, Filter, ModuleManifest, parse_manifest
from agentworld_core.world.modules.patterns import KindIndex
from agentworld_core.world.modules.state_records import ActiveRecord, RegistryRecord
from agentworld_core.world.state import BeatRecord, read_rules
from agentworld_core.world.tree import Tree

CATCH_ALL = "*"
_TABLE_CACHE_SIZE = 16
_EXCLUDED_FROM_CATCH_ALL = (
    STEP_BEAT,
    MODULE_STATE_UPDATED,
    MODULE_ROWS_CHANGED,
    MODULE_CALL_FAILED,
    POLICY_DECIDED,
    RULE_DECIDED,
)
"""Event kinds that a subscription to ``*`` does not match.

A subscription to beats (periodic timer events) makes an idle world produce blocks, which the author of a catch-all does
not expect. The other kinds report on module calls, so two catch-all modules would keep triggering each other.
"""

# Modules, each with the filters of its matching subscriptions.
Subscribers = tuple[tuple[ModuleManifest, tuple[Filter, ...]], ...]


@dataclass(frozen=True, slots=True, eq=False)
class ModuleTable:
    """The active modules in order of their ids, and the patterns of the action kinds that they subscribe to."""

    modules: tuple[ModuleManifest, ...]
    action_kinds: tuple[str, ...]
    #: for each stage, an index from kind patterns to (module index, subscription index)
    subscriptions: Mapping[str, KindIndex[tuple[int, int]]]
    #: the world's fuel limit, which the limits of ``modules`` already reflect
    fuel_limit: int

    def subscribers_of(self, stage: str, kinds: Sequence[str]) -> Subscribers:
        """Return the modules that subscribe to any of these kinds at a stage, each with its filters.

        A module is called if any of its filters matches. Its filters are empty if it has a subscription without a
        filter.
        """
        index, catch_all = self.subscriptions[stage], kinds[0] not in _EXCLUDED_FROM_CATCH_ALL
        positions = {position for kind in kinds for position in index.find(kind, include_catch_all=catch_all)}
        subscribers = []
        for module_position, group in groupby(sorted(positions), key=itemgetter(0)):
            module = self.modules[module_position]
            filters = tuple([module.subscriptions[position].filter for _, position in group])
            subscribers.append((module, filters if all(item.every or item.some for item in filters) else ()))
        return tuple(subscribers)

    def handles(self, action_kind: str) -> bool:
        """Return whether a module subscribes to this action kind by name or by prefix; ``*`` does not count.

        The kind may be built in or custom.
        """
        return _handles(self, action_kind)


@lru_cache(maxsize=1024)  # called for every action
def _handles(table: ModuleTable, kind: str) -> bool:
    return any(table.subscriptions[stage].find(kind, include_catch_all=False) for stage in ACTION_STAGES)


@lru_cache(maxsize=2)  # called several times in each step
def open_table(tree: Tree) -> ModuleTable | None:
    """Return the table of the active modules of a state, or None if no module is active."""
    records = []
    for key, data in tree.items(ActiveRecord.key("")):
        module_id = key.decode().partition("/")[2]
        record = tree.get(RegistryRecord.key(module_id, ActiveRecord.decode(data).version))
        if record is None:
            raise MalformedEncoding("an active module is not registered", field="state", value=key.decode())
        records.append(record)
    return _build_table(tuple(records), fuel_limit_of(tree), read_rules(tree)) if records else None


def last_beat(tree: Tree) -> BeatRecord | None:
    """Return the record of the last beat (periodic timer event), which tells when the next one is due.

    Returns None if the world has no beats, or if no active module subscribes to them.
    """
    table = open_table(tree)
    return BeatRecord.read(tree) if table is not None and table.subscribers_of(POST_EVENT, (STEP_BEAT,)) else None


@lru_cache(maxsize=_TABLE_CACHE_SIZE)
def _build_table(records: tuple[bytes, ...], fuel_limit: int, rules: int) -> ModuleTable:
    """Build the table from encoded registry records. The cache reuses it while the same modules are active."""
    manifests = [parse_manifest(RegistryRecord.decode(data).manifest) for data in records]
    modules = [with_fuel_limit(manifest, fuel_limit, rules) for manifest in manifests]
    subscriptions = [item for module in modules for item in module.subscriptions if item.stage in ACTION_STAGES]
    # A subscription to ``*`` matches the existing action kinds, but does not introduce custom ones.
    patterns = {pattern for item in subscriptions for pattern in item.kinds if pattern != CATCH_ALL}
    indexes = {stage: _index_subscriptions(modules, stage) for stage in (*ACTION_STAGES, POST_EVENT)}
    return ModuleTable(tuple(modules), tuple(sorted(patterns)), indexes, fuel_limit)


def _index_subscriptions(modules: Sequence[ModuleManifest], stage: str) -> KindIndex[tuple[int, int]]:
    return KindIndex(
        (pattern, (module_position, position))
        for module_position, module in enumerate(modules)
        for position, subscription in enumerate(module.subscriptions)
        if subscription.stage == stage
        for pattern in subscription.kinds
    )
