"""Track the most expensive recent call of each module, for the node's status, metrics and alerts."""

from __future__ import annotations

from collections.abc import Mapping

from agentworld_client.nodes.status import FuelUse
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.tree import Tree

SLOT_MS = 300_000
SLOTS = 12
"""A call counts for about an hour, so that the warning about a rule that runs rarely does not keep ending."""


class FuelPeaks:
    """The highest fuel of a call in each slot of time, by module id and version. A new version starts without any."""

    def __init__(self) -> None:
        self._slots: dict[int, dict[str, tuple[str, int]]] = {}

    def record(self, before: Tree, peaks: Mapping[str, int], *, time_ms: int) -> None:
        """Record ``Execution.peak_fuel`` of a block that was executed on the state ``before``."""
        table = open_table(before) if peaks else None
        if table is None:
            return
        slot = self._slots.setdefault(time_ms // SLOT_MS, {})
        if len(self._slots) > SLOTS + 1:
            del self._slots[next(iter(self._slots))]
        for module in table.modules:
            version, highest = slot.get(module.module_id, ("", 0))
            used = peaks.get(module.module_id, 0)
            if version != module.version or used > highest:
                slot[module.module_id] = module.version, used

    def report(self, tree: Tree, *, now_ms: int) -> tuple[FuelUse, ...]:
        """Return the recent peak and the current limit of each active module."""
        table, uses = open_table(tree), []
        recent = [slot for number, slot in self._slots.items() if number >= now_ms // SLOT_MS - SLOTS]
        for module in () if table is None else table.modules:
            entries = [slot[module.module_id] for slot in recent if module.module_id in slot]
            peak = max((used for version, used in entries if version == module.version), default=0)
            uses.append(FuelUse(module_id=module.module_id, peak=peak, limit=module.limits.max_gas))
        return tuple(uses)
