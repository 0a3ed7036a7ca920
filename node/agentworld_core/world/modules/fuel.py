"""The fuel limit of a world, and the limits that follow from it, from protocol version 4 on.

A module cannot declare more than ``SYSTEM_LIMITS``. A world that sets a fuel limit gives that amount to each module
that declares the maximum, as every Python script does. A module that declares less keeps its own limit.

A call with more fuel can change more data, so the memory, the output and the changed rows of a call grow in proportion,
each up to a fixed bound. The budgets of a block grow in proportion too. No limit except the fuel of a call ever falls
below its default.
"""

from __future__ import annotations

from dataclasses import replace

from agentworld_core.world.modules.manifest import SYSTEM_LIMITS, ModuleManifest
from agentworld_core.world.state import FuelRecord
from agentworld_core.world.tree import Tree

DEFAULT_FUEL_LIMIT = SYSTEM_LIMITS.max_gas
MIN_FUEL_LIMIT = 1_000_000
MAX_FUEL_LIMIT = 10_000_000_000
"""The highest fuel limit, which is a few seconds of CPU time for one call."""
MAX_SCALED_OUTPUT_BYTES = 2 * 1024 * 1024


def fuel_limit_of(tree: Tree) -> int:
    """Return the fuel limit of a state, or the default if the world has not set one."""
    record = FuelRecord.read(tree)
    return DEFAULT_FUEL_LIMIT if record is None else record.limit


def scaled(default: int, fuel_limit: int) -> int:
    """Return a limit that grows in proportion to the fuel limit, and is never below ``default``."""
    return max(default, default * fuel_limit // DEFAULT_FUEL_LIMIT)


def with_fuel_limit(module: ModuleManifest, fuel_limit: int) -> ModuleManifest:
    """Return a module's manifest with the limits that apply to it in a world with this fuel limit."""
    limits = module.limits
    if fuel_limit == DEFAULT_FUEL_LIMIT or limits.max_gas != DEFAULT_FUEL_LIMIT:
        return module
    limits = replace(
        limits,
        max_gas=fuel_limit,
        max_mem_bytes=min(scaled(limits.max_mem_bytes, fuel_limit), SYSTEM_LIMITS.max_mem_bytes),
        max_output_bytes=min(scaled(limits.max_output_bytes, fuel_limit), MAX_SCALED_OUTPUT_BYTES),
    )
    return replace(module, limits=limits)
