"""Wait for a supervisor to start its world, to converge on new manifests, or to stop.

Each function returns on success, and raises early if further waiting cannot help. Loading or restoring a long history
can take any amount of time, so the timeouts restart whenever a node makes progress with it.
"""

from __future__ import annotations

import asyncio
import math
import re
import shlex
import time
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

from agentworld_client.nodes.startup import round_progress
from agentworld_core.errors import AgentWorldError, NotAvailable, TimedOut
from agentworld_node.backup.stop_report import MAX_TAKEOVER_STOP_SECONDS
from agentworld_supervisor.client import ControlClient
from agentworld_supervisor.final_backup import find_takeover_note
from agentworld_supervisor.lockfile import (
    find_supervisor,
    is_running,
    lock_holders,
    orphaned_supervisors,
    running_supervisor,
)
from agentworld_supervisor.processes import describe_full_disk, exit_message, terminate_supervisors
from agentworld_supervisor.status import WorldState
from agentworld_util.forks import ForkedProcess

START_TIMEOUT_SECONDS = 90.0
SETTLE_TIMEOUT_SECONDS = 180.0
STOP_TIMEOUT_SECONDS = 60.0
PROBLEM_TIMEOUT_SECONDS = 30.0
"""How long the same problems may persist before an applied change is reported as failed."""

MAX_LOADING_RESTARTS = 2
"""A node that has crashed more often may never finish loading, so its progress no longer extends a deadline."""

SNAPSHOT_TIMEOUT_SECONDS = 900.0
"""How long a node may download a snapshot from the bucket. Its height does not change meanwhile."""

POLL_SECONDS = 0.2
KEYS_PER_POLL = 2000
"""The status lists every AgentKey, so the time between two polls grows by ``POLL_SECONDS`` for this many of them."""


class WorldFailed(AgentWorldError):
    """The world cannot reach the requested state without action by the user, so waiting longer will not help."""

    code: ClassVar[str] = "world_failed"


class _LoadingProgress:
    """Tracks the nodes' progress in loading, restoring or catching up, which extends the caller's timeout."""

    def __init__(self, on_progress: Callable[[str], None] = lambda _line: None):
        self._on_progress = on_progress
        self._shown: dict[str, str] = {}
        self._restored_heights: dict[str, int] = {}
        self._smallest_lags: dict[str, int] = {}
        self._snapshot_deadline = time.monotonic() + SNAPSHOT_TIMEOUT_SECONDS

    def advances(self, state: WorldState) -> bool:
        """Return whether any node has made progress since the last call, and pass new progress to the callback."""
        has_advanced, top = False, max((node.height for node in state.nodes), default=0)
        for node in state.nodes:
            # A node that is loading has a deadline of its own, after which it reports that it is stalled.
            if node.is_loading and node.restarts <= MAX_LOADING_RESTARTS:
                has_advanced = True
                self._show(node.node_id, round_progress(node.message))
            elif node.regaining and node.height > self._restored_heights.get(node.node_id, 0):
                has_advanced = True
                self._restored_heights[node.node_id] = node.height
                passed = f", past height {node.height - node.height % 1000}" if node.height >= 1000 else ""
                self._show(node.node_id, f"restoring blocks from the bucket{passed}")
            elif node.regaining and node.height == 0 and time.monotonic() < self._snapshot_deadline:
                has_advanced = True
                self._show(node.node_id, node.message)
            elif node.phase in ("Syncing", "Lagging") and node.height < top:
                # The node's own lag is unknown until it has reached the epoch of the latest block.
                lag = top - node.height
                if lag < self._smallest_lags.setdefault(node.node_id, lag):
                    has_advanced = True
                    self._smallest_lags[node.node_id] = lag
                    if lag > 1000:
                        self._show(node.node_id, f"catching up, at least {lag - lag % 1000} blocks behind")
        return has_advanced

    def _show(self, node_id: str, description: str) -> None:
        if self._shown.get(node_id) != description:
            self._shown[node_id] = description
            self._on_progress(f"{node_id}: {description}")


class _ResourceProgress:
    """Tracks how many WorldModules and AgentKeys have come into effect, which extends the caller's timeout."""

    def __init__(self) -> None:
        self._fewest_left = math.inf

    def advances(self, state: WorldState) -> bool:
        """Return whether fewer resources are left than at any earlier call."""
        before, self._fewest_left = self._fewest_left, min(self._fewest_left, state.count_progressing())
        return self._fewest_left < before


async def _pause(state: WorldState) -> None:
    await asyncio.sleep(POLL_SECONDS * (1 + len(state.agent_keys) // KEYS_PER_POLL))


async def until_running(
    folder: Path,
    process: ForkedProcess,
    output_file: Path,
    *,
    on_progress: Callable[[str], None] = lambda _line: None,
) -> WorldState:
    """Wait until a world that was started in the background has a quorum and serves clients, and return its status.

    ``process`` is the supervisor, and ``output_file`` receives its output. ``on_progress`` is called with a line of
    text from time to time while a node is loading or restoring its data. Raise NotAvailable if the supervisor exits,
    WorldFailed if the world cannot start, and TimedOut after 90 seconds without progress.
    """
    loop = asyncio.get_running_loop()
    waiting_since = loop.time()
    state: WorldState | None = None
    loading = _LoadingProgress(on_progress)
    while loop.time() - waiting_since < START_TIMEOUT_SECONDS:
        if process.poll() is not None:
            raise _exit_error(output_file)
        record, blocker = find_supervisor(folder), ""
        if record is not None:
            state = await ControlClient(record).world()
            if state.is_up:
                return state
            if loading.advances(state):
                waiting_since = loop.time()
            blocker = state.blocker
        elif loop.time() - waiting_since > PROBLEM_TIMEOUT_SECONDS:
            blocker = describe_full_disk(folder)  # the supervisor may be unable to write supervisor.json
        if blocker:
            remedy = f"the supervisor keeps retrying; stop it with `agentworld down --data {shlex.quote(str(folder))}`"
            raise WorldFailed(f"the world failed to start: {blocker}", remedy=remedy)
        await asyncio.sleep(POLL_SECONDS)
    raise TimedOut(
        f"timed out waiting for the world to start; its supervisor keeps running, see {output_file}",
        remedy=None if state is None else _describe_problems(state),
    )


def _exit_error(output_file: Path) -> NotAvailable:
    """Build the error for a supervisor that has exited, from the last line of its output file.

    A missing file means that the world was reset, because a reset deletes it.
    """
    if not output_file.exists():
        return NotAvailable("the world was reset during startup", remedy="start it again")
    cause = re.sub(
        r"^error \([a-z_]+\) ", "", exit_message(output_file)
    )  # Strip the prefix, because the new error gets its own.
    return NotAvailable(f"the supervisor exited: {cause}", remedy=f"see {output_file}")


async def until_settled(client: ControlClient) -> WorldState:
    """Wait until the world has converged on its manifests, and return its status.

    Raise WorldFailed if the world is blocked, has a stalled resource or has the same problems for 30 seconds, and
    TimedOut after 180 seconds without progress in loading data or in bringing resources into effect.
    """
    loop = asyncio.get_running_loop()
    waiting_since = problems_since = loop.time()
    problems: tuple[str, ...] = ()
    loading, resources = _LoadingProgress(), _ResourceProgress()
    while True:
        state = await client.world()
        if state.settled:
            return state
        _check_stalled(state)
        if loading.advances(state):
            waiting_since = problems_since = loop.time()
        if resources.advances(state):
            waiting_since = loop.time()
        if state.problems != problems:
            problems, problems_since = state.problems, loop.time()
        if state.blocker or (problems and loop.time() - problems_since > PROBLEM_TIMEOUT_SECONDS):
            raise WorldFailed(
                "the world cannot reach the state that the manifests describe", remedy=_describe_problems(state)
            )
        if loop.time() - waiting_since > SETTLE_TIMEOUT_SECONDS:
            raise TimedOut("timed out waiting for the world to match the manifests", remedy=_describe_problems(state))
        await _pause(state)


async def until_deployed(client: ControlClient) -> WorldState:
    """Wait until each WorldModule and AgentKey is active or waits for the user, and return the status of the world.

    Raise WorldFailed if one is stalled, and TimedOut after 180 seconds without progress.
    """
    loop = asyncio.get_running_loop()
    waiting_since, resources = loop.time(), _ResourceProgress()
    while True:
        state = await client.world()
        _check_stalled(state)
        # A party cannot control when the other parties start.
        if not state.count_progressing() or (state.party and state.phase != "Running"):
            return state
        if resources.advances(state):
            waiting_since = loop.time()
        if loop.time() - waiting_since > SETTLE_TIMEOUT_SECONDS:
            raise TimedOut("timed out waiting for the WorldModules and AgentKeys", remedy=_describe_problems(state))
        await _pause(state)


def _check_stalled(state: WorldState) -> None:
    """Raise WorldFailed if a WorldModule or an AgentKey cannot take effect without action by the user."""
    if stalled := state.describe_resources("Stalled"):
        raise WorldFailed("\n".join(stalled), remedy="the world keeps running; update it with `agentworld apply`")


async def stop_world(
    folder: Path, *, skip_takeover: bool = False, on_takeover: Callable[[str], None] = lambda _note: None
) -> bool:
    """Stop the supervisor of a world directory, and wait until it has exited.

    ``on_takeover`` is called with the supervisor's note if the world takes over its backup first.

    Return False if the directory had been deleted while the supervisor was running, and True otherwise. Raise
    NotAvailable if no supervisor is running, and TimedOut if it does not exit in time.
    """
    orphan_pids = [] if is_running(folder) else orphaned_supervisors(folder)
    if orphan_pids:
        await terminate_supervisors(orphan_pids)
        return False
    unpublished_pids = [] if find_supervisor(folder) is not None else lock_holders(folder)
    # The supervisor has not published its control endpoint, because it is still starting or the disk is full.
    if unpublished_pids:
        await terminate_supervisors(unpublished_pids)
        return True
    client = ControlClient(running_supervisor(folder))
    await client.stop(skip_takeover=skip_takeover)
    loop = asyncio.get_running_loop()
    deadline, note = loop.time() + STOP_TIMEOUT_SECONDS, ""
    while is_running(folder):
        if loop.time() > deadline:
            raise TimedOut("timed out waiting for the supervisor to exit", remedy=f"see {folder / 'supervisor.log'}")
        if not (note or skip_takeover) and (note := await _find_takeover_note(client)):
            deadline += MAX_TAKEOVER_STOP_SECONDS
            on_takeover(note)
        await asyncio.sleep(POLL_SECONDS)
    return True


async def _find_takeover_note(client: ControlClient) -> str:
    try:
        return find_takeover_note(await client.world())
    except NotAvailable:  # the supervisor closes its endpoint just before it exits
        return ""


def _describe_problems(state: WorldState) -> str:
    """Join the world's problems, node messages and notes into the remedy of an error."""
    nodes = [f"{node.node_id}: {node.phase.lower()}, {node.message}" for node in state.nodes if node.message]
    resources = state.describe_resources("Progressing")
    return "; ".join([*state.problems, *nodes, *resources, *state.notes]) or "run `agentworld status` for details"
