"""The cost of instantiating a module that the engine does not charge as fuel: its element segments.

Each call may need a new instance, which copies all passive element segments. With 200,000 elements, a call of 11 fuel
takes 20 ms. The engine also compiles code for each element.
"""

from __future__ import annotations

from functools import lru_cache

from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.module_table import ModuleTable
from agentworld_core.world.modules.sandbox import sections_of
from agentworld_core.world.state import StateDraft
from agentworld_core.world.tree import Tree

MAX_ELEMENT_BYTES = 64 * 1024  # enough to fill the largest table
FREE_ELEMENT_BYTES = 4 * 1024  # rules in Python have less than 1 KiB
ELEMENT_BYTE_FUEL = 100
_ELEMENT_SECTION = 9


def element_bytes(code: bytes) -> int:
    """Return the size of a module's element section; each element takes at least one byte of it."""
    sections = sections_of(code) if code.startswith(b"\0asm") else ()
    return sum([len(body.rest()) for section, body in sections if section == _ELEMENT_SECTION])


def instantiation_fuel(table: ModuleTable, tree: Tree, artifact: str) -> int:
    """Return the extra fuel that is charged to the block for each call of the module with the code hash ``artifact``.

    Each call instantiates the module and copies its WebAssembly element segments (table initializers), which the engine
    does not meter. Small element sections are free.
    """
    fuel_by_artifact = _cache_of(table)
    if artifact not in fuel_by_artifact:
        code = read_artifact(StateDraft(tree), artifact)
        if code is None:  # the call fails with a SandboxFault
            return 0
        fuel_by_artifact[artifact] = ELEMENT_BYTE_FUEL * max(0, element_bytes(code) - FREE_ELEMENT_BYTES)
    return fuel_by_artifact[artifact]


@lru_cache(maxsize=16)
def _cache_of(_table: ModuleTable) -> dict[str, int]:
    """Return the fuel cache of a module table, by artifact. It is reused while the same modules are active."""
    return {}
