"""Apply the limits that a World declares.

The step waits for blocks, so it has its own queue. It leaves its result in ``Context.limits``, and the next reconcile
of the World writes that into the status.
"""

from __future__ import annotations

import functools

from agentworld_control.limits.apply import apply_limits
from agentworld_control.limits.status import LimitsStatus
from agentworld_control.proposals.status import Blocked
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.governed import parse_running_world, run_on_ledger
from agentworld_operator.reconcile.last_valid import read_active_world
from agentworld_operator.reconcile.ledger_access import LedgerAccess


async def reconcile_limits(
    context: Context, namespace: str, *, world_name: str, access: LedgerAccess | None
) -> LimitsStatus | None:
    """Change the limits as far as possible, and return their status, or None if the ledger must stay as it is."""
    raw_world = await read_active_world(context, namespace, world_name)
    world = parse_running_world(raw_world, world_name)
    if raw_world is None or isinstance(world, Blocked):
        return None
    last = context.last_limits(raw_world).for_spec(world)
    step = functools.partial(apply_limits, last=last, world=world)
    status = last.after(await run_on_ledger(context, step, world=world, access=access, subject="limits"))
    context.limits.clear()
    context.limits[world.metadata.uid] = status
    return status
