"""Apply the limits that the World of a local world declares, in a background task."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import json
import logging
import time
from collections.abc import Callable
from typing import Any

from agentworld_control.conditions import LIMITS_APPLIED, SUPERVISOR_FAILED, false, serialize_conditions
from agentworld_control.limits.apply import apply_limits
from agentworld_control.limits.status import LimitsStatus, parse_status
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.ledger_step import run_on_ledger
from agentworld_supervisor.status import WorldState
from agentworld_supervisor.world_dir import DEPLOYMENTS_DIR, WorldDir
from agentworld_util.clock import unix_ms
from agentworld_util.os_errors import as_agentworld_error

log = logging.getLogger(__name__)

RECHECK_SECONDS = 10.0
"""How often settled limits are compared with the ledger, if it has new blocks."""


class LimitKeeper:
    """Sets the limits of the World in the state that ``declared`` returns."""

    def __init__(self, world_dir: WorldDir, declared: Callable[[], DesiredState]):
        self._world_dir = world_dir
        self._file = world_dir.folder / DEPLOYMENTS_DIR / "limits.json"
        self._declared = declared
        self._task: asyncio.Task[None] | None = None
        self._last = LimitsStatus()
        self._is_loaded = False
        self._rows: list[dict[str, Any]] = []
        self._checked_height = 0
        self._next_check_at = 0.0

    def start_pass(self, world: WorldState) -> None:
        """Start a pass in the background if it is due and not already running."""
        status = self._last.for_spec(self._declared().world)
        is_stale = status.is_in_use and world.height != self._checked_height and time.monotonic() >= self._next_check_at
        is_due = is_stale or not status.is_settled or not self._is_loaded
        if is_due and (self._task is None or self._task.done()):
            self._checked_height, self._next_check_at = world.height, time.monotonic() + RECHECK_SECONDS
            self._task = asyncio.create_task(self._run_pass(world))

    async def close(self) -> None:
        """Cancel the running pass. The next supervisor resumes its work."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def with_limits(self, world: WorldState) -> WorldState:
        """Add the condition LimitsApplied to the status of the world, which is settled only if the limits are too."""
        found = filter(None, [self._last.for_spec(self._declared().world).condition])
        self._rows = serialize_conditions(found, {row["type"]: row for row in self._rows}, now_ms=unix_ms())
        others = [row for row in world.conditions if row["type"] != LIMITS_APPLIED]
        world = dataclasses.replace(world, conditions=(*others, *self._rows))
        return dataclasses.replace(world, settled=world.settled and not world.describe_limits("Progressing", "Stalled"))

    async def _run_pass(self, world: WorldState) -> None:
        declared, before = self._declared(), self._last.condition
        try:
            if not self._is_loaded:
                self._last = parse_status(self._world_dir.read(self._file, lambda data: dict(json.loads(data))) or {})
                self._is_loaded = True
            last = self._last.for_spec(declared.world)
            if last.is_in_use:
                step = functools.partial(apply_limits, last=last, world=declared.world)
                self._last = last.after(await run_on_ledger(step, world, world_dir=self._world_dir, declared=declared))
                self._world_dir.write(self._file, json.dumps({"limitsCheckpoint": self._last.checkpoint}).encode())
        except Exception as error:
            message = str(as_agentworld_error(error, "failed to apply the limits", path=self._world_dir.folder))
            failure = false(LIMITS_APPLIED, SUPERVISOR_FAILED, message)
            if failure != before:
                log.exception("failed to apply the limits")
            self._last = dataclasses.replace(self._last.for_spec(declared.world), condition=failure)
