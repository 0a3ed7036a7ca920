"""The fuel limit of a world, and the limits that follow from it, from protocol version 4 on.

A module cannot declare more than ``SYSTEM_LIMITS``. A world that sets a fuel limit gives that amount to each module
that declares the maximum, as every Python script does. A module that declares less keeps its own limit.

A call with more fuel can change more data, so the memory, the output and the changed rows of a call grow in proportion,
each up to a fixed bound. The budgets of a block grow in proportion too. No limit except the fuel of a call ever falls
below its default.

From version 5 on, the numbers of events, calls and removed agents grow as well, so that one rule can step a whole
population.

From version 6 on, an in-process world can have a *large* fuel limit, which is any above the highest on nodes. The
output and the numbers of items then have fixed bounds that only keep a block within the size of an archive's entry. A
run without fuel therefore has the same results under every large limit that is high enough.

From version 7 on, a proposal can replace the limit. Like a change of modules, this applies from the next block.

Touched memory pages cost no fuel. The engine does not count them, and a charge for the memory size would make every
Python rule pay for memory that it does not use.
"""

from __future__ import annotations

from dataclasses import replace

from agentworld_core.world.modules.manifest import SYSTEM_LIMITS, ModuleLimits, ModuleManifest
from agentworld_core.world.state import GOVERNED_FUEL, LARGE_RUNS, SCALED_COUNTS, FuelRecord
from agentworld_core.world.tree import Tree

DEFAULT_FUEL_LIMIT = SYSTEM_LIMITS.max_gas
MIN_FUEL_LIMIT = 1_000_000
MAX_FUEL_LIMIT = 10_000_000_000
"""The highest fuel limit on nodes, which is a few seconds of CPU time for one call."""
MAX_SCALED_OUTPUT_BYTES = 2 * 1024 * 1024
"""The most output of one call in protocol version 4."""
MAX_POPULATION_OUTPUT_BYTES = 4 * 1024 * 1024
"""The most output of one call from protocol version 5 on, which is enough to step a whole population."""
MAX_SCALED_COUNT = 65_536
"""The most changed rows, events or removed agents of one call, and the most calls of one module in a block."""
MAX_BLOCK_FACTOR = 2
"""A call starts only if the block has room for its largest output, which can be almost the whole default budget.

Twice the budget leaves room for the subscribers of its events. More would make blocks that clients cannot read.
"""

IN_PROCESS_FUEL_LIMIT = 12_000_000_000
"""The default of an in-process world. It is a large limit, but low enough to end an endless loop within seconds."""
MAX_LARGE_FUEL_LIMIT = 10**13
LARGE_MEMORY_BYTES = 512 * 1024**2
"""The memory of a call at ``IN_PROCESS_FUEL_LIMIT``. It grows in proportion, up to ``MAX_LARGE_MEMORY_BYTES``."""
MAX_LARGE_MEMORY_BYTES = 2 * 1024**3
MAX_LARGE_OUTPUT_BYTES = 128 * 1024**2
MAX_LARGE_COUNT = 1_000_000
LARGE_BLOCK_FACTOR = 30
"""This allows 240 MiB of output in a block. A journal segment and an entry of an archive can have 256 MiB."""
_SCRIPT_ROWS = 1_000_000
"""The ``max_rows`` of a Python script."""


def fuel_limit_of(tree: Tree) -> int:
    """Return the fuel limit of a state, or the default if the world has not set one."""
    record = FuelRecord.read(tree)
    return DEFAULT_FUEL_LIMIT if record is None else record.limit


def scaled(default: int, fuel_limit: int) -> int:
    """Return a limit that grows in proportion to the fuel limit, and is never below ``default``."""
    return max(default, default * fuel_limit // DEFAULT_FUEL_LIMIT)


def is_large(fuel_limit: int, rules: int) -> bool:
    """Return whether a fuel limit lifts the bounds that worlds on nodes have."""
    return rules >= LARGE_RUNS and fuel_limit > MAX_FUEL_LIMIT


def scaled_count(default: int, fuel_limit: int, *, rules: int) -> int:
    """Return a limit on a number of items, which grows with the fuel limit up to a fixed bound."""
    return MAX_LARGE_COUNT if is_large(fuel_limit, rules) else min(scaled(default, fuel_limit), MAX_SCALED_COUNT)


def block_factor(fuel_limit: int, rules: int) -> int:
    """Return the factor by which a block may have more calls, events and output than by default."""
    if is_large(fuel_limit, rules):
        return LARGE_BLOCK_FACTOR
    return min(scaled(1, fuel_limit), MAX_BLOCK_FACTOR) if rules >= SCALED_COUNTS else 1


def with_fuel_limit(module: ModuleManifest, fuel_limit: int, rules: int) -> ModuleManifest:
    """Return a module's manifest with the limits that apply to it under this fuel limit and protocol version."""
    limits = module.limits
    if fuel_limit == DEFAULT_FUEL_LIMIT or limits.max_gas != DEFAULT_FUEL_LIMIT:
        return module
    max_output_bytes = MAX_SCALED_OUTPUT_BYTES
    if rules >= SCALED_COUNTS:
        max_output_bytes = MAX_POPULATION_OUTPUT_BYTES
        # A module that declares less than the maximum may rely on that limit, for example to be called once per block.
        if limits.max_emits == SYSTEM_LIMITS.max_emits:
            limits = replace(limits, max_emits=scaled_count(limits.max_emits, fuel_limit, rules=rules))
        if limits.max_call_rate == SYSTEM_LIMITS.max_call_rate:
            limits = replace(limits, max_call_rate=scaled_count(limits.max_call_rate, fuel_limit, rules=rules))
    if is_large(fuel_limit, rules):
        return replace(module, limits=_with_large_limit(limits, fuel_limit))
    limits = replace(
        limits,
        max_gas=fuel_limit,
        max_mem_bytes=min(scaled(limits.max_mem_bytes, fuel_limit), SYSTEM_LIMITS.max_mem_bytes),
        max_output_bytes=min(scaled(limits.max_output_bytes, fuel_limit), max_output_bytes),
    )
    return replace(module, limits=limits)


def _with_large_limit(limits: ModuleLimits, fuel_limit: int) -> ModuleLimits:
    return replace(
        limits,
        max_gas=fuel_limit,
        max_mem_bytes=min(LARGE_MEMORY_BYTES * fuel_limit // IN_PROCESS_FUEL_LIMIT, MAX_LARGE_MEMORY_BYTES),
        max_output_bytes=MAX_LARGE_OUTPUT_BYTES,
        max_rows=SYSTEM_LIMITS.max_rows if limits.max_rows >= _SCRIPT_ROWS else limits.max_rows,
    )


def describe_remedy(rules: int) -> str:
    """Return the remedy for exceeding the fuel limit, or a limit that grows with it. The text is hashed into blocks."""
    if rules < GOVERNED_FUEL:
        return "raise fuel_limit (spec.genesis.fuelLimit), or do less at once"
    return "raise fuel_limit (spec.governance.fuelLimit), or do less at once"


def describe_large_remedy(remedy_on_nodes: str) -> str:
    """Return the remedy, from protocol version 6 on, for reaching a bound of nodes. The text is hashed into blocks."""
    return f"in an in-process world, raise fuel_limit above {MAX_FUEL_LIMIT}; on nodes, {remedy_on_nodes}"
