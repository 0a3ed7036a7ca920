"""The checks around one step of a WorldModule or of AgentKeys on the ledger, for the operator and the supervisor."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar

from agentworld_control import conditions as reasons
from agentworld_control.proposals.status import Blocked
from agentworld_core.manifests.resources import World

STEP_TIMEOUT_SECONDS = 60.0
"""How long a turn on the ledger may go without a commit. The next turn continues where it stopped."""

_timeout: ContextVar[asyncio.Timeout] = ContextVar("timeout of the step")


def find_suspension(world: World) -> Blocked | None:
    """Return the reason why a paused or hibernated World's ledger must be left as it is, or None."""
    if world.spec.paused:
        reason, field = reasons.PAUSED, "paused"
    elif world.spec.hibernated:
        reason, field = reasons.HIBERNATED, "hibernated"
    else:
        return None
    return Blocked(reason, f"changes are not applied while World {world.name} is {field}; set spec.{field} to false")


def waiting_for_quorum(world: World) -> Blocked:
    """Return the state of a change whose World cannot commit blocks at the moment."""
    message = f"waiting for a quorum of World {world.name}; see its conditions"
    if world.spec.join is not None:  # the other parties may have a quorum, so that the World is Ready
        message += ". A party also waits until one of its own validators votes. Start any suspended validator"
    return Blocked(reasons.WORLD_NOT_READY, message)


def report_commit() -> None:
    """Restart the time limit of the running step, if there is one. A step limits the number of its commits."""
    timeout = _timeout.get(None)
    if timeout is not None and not timeout.expired():
        timeout.reschedule(asyncio.get_running_loop().time() + STEP_TIMEOUT_SECONDS)


async def run_step[T](step: Awaitable[T], world: World) -> T | Blocked:
    """Await a step such as ``deploy_module``, and cancel it if the World does not commit in time."""
    try:
        async with asyncio.timeout(STEP_TIMEOUT_SECONDS) as timeout:
            with _timeout.set(timeout):
                return await step
    except TimeoutError:
        message = f"World {world.name} did not commit the change within {STEP_TIMEOUT_SECONDS:g} s; see its conditions"
        return Blocked(reasons.WORLD_NOT_READY, message)
