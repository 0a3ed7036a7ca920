"""Bring the AgentKeys of a local world into effect.

The passes run in a background task of their own, so that a ban never waits for the build of a module. Their statuses
are stored, because they tell a change that was overridden from one that is still to be made.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import json
import logging
import time
from collections.abc import Callable
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_control.agent_keys.plan import KeyChange, Plan
from agentworld_control.agent_keys.requests import build_request
from agentworld_control.agent_keys.status import local_status
from agentworld_control.proposals.serving import wait_for_gateways
from agentworld_control.proposals.status import Blocked
from agentworld_core.manifests.resources import AgentKey
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.ledger_step import gateway_heights, run_on_ledger
from agentworld_supervisor.status import AgentKeyState, WorldState, build_agent_key_state
from agentworld_supervisor.world_dir import DEPLOYMENTS_DIR, WorldDir
from agentworld_util.clock import unix_ms
from agentworld_util.os_errors import as_agentworld_error

log = logging.getLogger(__name__)

RECHECK_SECONDS = 30.0
"""How often AgentKeys that are in effect or stalled are compared with the ledger, if it has new blocks."""


class AgentKeyKeeper:
    """Makes the changes that the AgentKeys request in the state that ``declared`` returns."""

    def __init__(self, world_dir: WorldDir, declared: Callable[[], DesiredState]):
        self._world_dir = world_dir
        self._file = world_dir.folder / DEPLOYMENTS_DIR / "agent-keys.json"
        self._declared = declared
        self._assigner = KeyAssigner()
        self._task: asyncio.Task[None] | None = None
        # The last pass: its manifests, the state of each AgentKey by name, and whether it has left no work to do.
        self._checked = DesiredState(())
        self._states: dict[str, tuple[AgentKey, AgentKeyState]] = {}
        self._is_finished = False
        self._is_waiting = False
        self._checked_height = 0
        self._next_check_at = 0.0

    def start_pass(self, world: WorldState) -> None:
        """Start ``run_pass`` in the background if it is due and not already running."""
        is_current = self._is_finished and self._checked is self._declared()
        is_due = self._is_waiting or time.monotonic() >= self._next_check_at
        if is_current and (world.height == self._checked_height or not is_due):
            return
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self.run_pass(world))

    async def close(self) -> None:
        """Cancel the running pass. The next supervisor resumes its work."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def with_agent_keys(self, world: WorldState) -> WorldState:
        """Add the statuses of the AgentKeys to the status of the world, which is settled only if they are too."""
        declared = self._declared()
        states = tuple(self._current_state(resource) for resource in declared.agent_keys)
        is_checked = self._checked is declared or not (states or self._states)
        are_settled = is_checked and all(state.phase in ("Active", "Waiting") for state in states)
        return dataclasses.replace(world, agent_keys=states, settled=world.settled and are_settled)

    def _current_state(self, resource: AgentKey) -> AgentKeyState:
        if resource.name in self._states:
            computed_for, state = self._states[resource.name]
            # An edit of the World may have ended a fault, which `apply --wait` must not report again.
            if computed_for == resource and (state.phase == "Active" or self._checked is self._declared()):
                return state
        return _build_state(resource, "Progressing", Blocked(reasons.DEPLOYING, "the change is being made"))

    async def run_pass(self, world: WorldState) -> None:
        """Make the changes as far as possible. An error becomes the status of the AgentKeys."""
        declared = self._declared()
        is_complete = self._checked is not declared or time.monotonic() >= self._next_check_at
        # The passes that follow up on other keys must not read thousands of settled ones at every block.
        skipped = set() if is_complete else {name for name, (_, item) in self._states.items() if item.phase == "Active"}
        try:
            self._is_finished = await self._reconcile(declared, world, skipped=skipped)
        except Exception as error:
            message = str(as_agentworld_error(error, "failed to apply the AgentKeys", path=self._world_dir.folder))
            if message not in [state.message for _, state in self._states.values()]:
                log.exception("failed to apply the AgentKeys")
            failure = Blocked(reasons.SUPERVISOR_FAILED, message)
            self._states = {item.name: (item, _build_state(item, "Stalled", failure)) for item in declared.agent_keys}
            self._is_finished = False
        self._checked, self._checked_height = declared, world.height
        self._is_waiting = any(state.phase == "Waiting" for _, state in self._states.values())
        if is_complete:
            self._next_check_at = time.monotonic() + RECHECK_SECONDS

    async def _reconcile(self, declared: DesiredState, world: WorldState, *, skipped: set[str]) -> bool:
        """Run one step, store the statuses, and return whether nothing is left to do until the ledger changes."""
        resources = [resource for resource in declared.agent_keys if resource.name not in skipped]
        stored: dict[str, Any] = self._world_dir.read(self._file, _parse_statuses) or {}
        if not declared.agent_keys and not stored:
            return True
        # A name without a manifest means that a proposal may have to be withdrawn, so the names are stored first.
        if new_names := [resource.name for resource in declared.agent_keys if resource.name not in stored]:
            stored |= {name: {} for name in new_names}
            self._save(stored)
        requests = [build_request(resource, stored[resource.name]) for resource in resources]
        step = functools.partial(self._assigner.assign, requests=requests, world=declared.world)
        result = await run_on_ledger(step, world, world_dir=self._world_dir, declared=declared)
        is_finished = isinstance(result, Plan) and not result.actions
        statuses = {name: stored[name] for name in skipped} if is_finished else dict(stored)
        states, now_ms = {name: self._states[name] for name in skipped}, unix_ms()
        for resource, request in zip(resources, requests, strict=True):
            outcome = result if isinstance(result, Blocked) else result.changes[request.agent_id]
            previous = stored[resource.name]
            height = outcome.done_height if isinstance(outcome, KeyChange) else None
            wait = wait_for_gateways(height, gateway_heights(world), previous=previous, now_ms=now_ms)
            is_finished = is_finished and wait is None
            status = local_status(outcome, request, previous=previous, now_ms=now_ms, wait=wait)
            statuses[resource.name] = status
            states[resource.name] = resource, build_agent_key_state(resource.name, request.agent_id, status=status)
        if statuses != stored:
            self._save(statuses)
        self._states = states
        return is_finished

    def _save(self, statuses: dict[str, Any]) -> None:
        self._world_dir.write(self._file, json.dumps(statuses, sort_keys=True).encode())


def _parse_statuses(data: bytes) -> dict[str, Any]:
    return {name: dict(status) for name, status in json.loads(data).items()}


def _build_state(resource: AgentKey, phase: str, cause: Blocked) -> AgentKeyState:
    agent_id = resource.spec.agent_id
    return AgentKeyState(name=resource.name, agent_id=agent_id, phase=phase, reason=cause.reason, message=cause.message)
