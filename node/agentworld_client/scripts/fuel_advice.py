"""Advice on the fuel limit. Unlike the kernel's texts, it is not hashed into blocks, and can follow each release."""

from __future__ import annotations

from agentworld_core.world.modules.fuel import MAX_FUEL_LIMIT
from agentworld_core.world.state import GOVERNED_FUEL

WARNING_PERCENT = 50
RAISE_IN_WORLD = "raise spec.governance.fuelLimit of the World"


def correct_remedy(failure: str) -> str | None:
    """Return the remedy for a failure of protocol versions 4 to 6, whose text names a field that cannot be edited."""
    if "(spec.genesis.fuelLimit)" not in failure:
        return None
    return f"in a running world, set spec.governance.fuelLimit instead, and spec.governance.rules to {GOVERNED_FUEL}"


def with_remedy(failure: str) -> str:
    """Return the text of a failure, followed by ``correct_remedy`` if it needs one."""
    return "; ".join(filter(None, [failure, correct_remedy(failure)]))


def is_near_limit(used: int, limit: int) -> bool:
    """Return whether a call has used enough of its fuel for a warning."""
    return 100 * used > WARNING_PERCENT * limit


def describe_use(used: int, limit: int) -> str:
    """Describe the fuel of a call, as in ``6,100,000 of 10,000,000 (61%)``."""
    return f"{used:,} of {limit:,} ({100 * used // max(limit, 1)}%)"


def describe_high_use(module_id: str, used: int, *, limit: int, world_limit: int, how_to_raise: str) -> str:
    """Return the warning about a call that is close to its module's ``limit``, which can differ from the world's."""
    remedy = "do less at once"
    if limit != world_limit:
        remedy = f"raise max_gas in its manifest, or {remedy}"
    elif limit < MAX_FUEL_LIMIT:
        remedy = f"{how_to_raise}, or {remedy}"
    return f"the fuel of a call of {module_id} has reached {describe_use(used, limit)}: {remedy}"
