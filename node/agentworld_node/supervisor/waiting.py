"""Wait for a supervisor."""

from __future__ import annotations

import asyncio
import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

from agentworld_client.startup import round_progress
from agentworld_core.errors import AgentWorldError, NotAvailable, TimedOut
from agentworld_node.supervisor.client import ControlClient
from agentworld_node.supervisor.lockfile import (
    find_supervisor,
    holders,
    is_running,
    orphans,
    running_supervisor,
)
from agentworld_node.supervisor.processes import end_supervisors, full_disk, last_words
from agentworld_node.supervisor.status import WorldState

START_SECONDS = 90.0
SETTLE_SECONDS = 180.0
STOP_SECONDS = 60.0
PROBLEM_SECONDS = 30.0
"""How long the same problems may last before a change that was applied counts as failed."""

MAX_LOADING_RESTARTS = 2
"""A node that has crashed more often may never finish loading, so its progress no longer extends a deadline."""

POLL_SECONDS = 0.2


class WorldFailed(AgentWorldError):
    """The world does not come to what was asked for, however long one waits."""

    code: ClassVar[str] = "world_failed"


class _LongWork:
    """Detects the work of nodes that grows with the history. Deadlines count from the last time that it advanced."""

    def __init__(self, on_progress: Callable[[str], None] = lambda _line: None):
        self._on_progress = on_progress
        self._shown: dict[str, str] = {}
        self._restored_heights: dict[str, int] = {}

    def advances(self, state: WorldState) -> bool:
        """Return whether any node has made progress since the last call, and report it."""
        has_advanced = False
        for node in state.nodes:
            # A node that is loading has a deadline of its own, after which it reports that it is stalled.
            if node.is_loading and node.restarts <= MAX_LOADING_RESTARTS:
                has_advanced = True
                self._show(node.node_id, round_progress(node.message))
            elif node.regaining and node.height > self._restored_heights.get(node.node_id, 0):
                has_advanced = True
                self._restored_heights[node.node_id] = node.height
                self._show(node.node_id, "restoring blocks from the bucket")
        return has_advanced

    def _show(self, node_id: str, description: str) -> None:
        if self._shown.get(node_id) != description:
            self._shown[node_id] = description
            self._on_progress(f"{node_id}: {description}")


async def until_running(
    folder: Path,
    process: subprocess.Popen[bytes],
    out: Path,
    *,
    on_progress: Callable[[str], None] = lambda _line: None,
) -> WorldState:
    """Returns the state of a world that was started in the background, once it has a quorum and its gateway answers.

    ``out`` is where the supervisor, which is ``process``, writes to. ``on_progress`` gets a line now and then
    while a node is loading or restoring its data.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    state: WorldState | None = None
    long_work = _LongWork(on_progress)
    while loop.time() - began < START_SECONDS:
        if process.poll() is not None:
            raise _ended(out)
        record, obstacle = find_supervisor(folder), ""
        if record is not None:
            state = await ControlClient(record).world()
            if state.runs:
                return state
            if long_work.advances(state):
                began = loop.time()
            obstacle = state.obstacle
        elif loop.time() - began > PROBLEM_SECONDS:
            obstacle = full_disk(folder)  # it cannot even write where it answers
        if obstacle:
            remedy = f"the supervisor goes on trying; `agentworld down --data {shlex.quote(str(folder))}` ends it"
            raise WorldFailed(f"the world does not run: {obstacle}", remedy=remedy)
        await asyncio.sleep(POLL_SECONDS)
    raise TimedOut(f"the world does not run yet; see {out}", remedy=None if state is None else _what_is_wrong(state))


def _ended(out: Path) -> NotAvailable:
    """Returns why a supervisor has ended that wrote to this file; a reset deletes the file."""
    if not out.exists():
        return NotAvailable("the world was reset while it started", remedy="start it again")
    why = re.sub(r"^error \([a-z_]+\) ", "", last_words(out))  # this is an error itself
    return NotAvailable(f"the supervisor ended: {why}", remedy=f"see {out}")


async def until_settled(client: ControlClient) -> WorldState:
    """Returns the state of the world when it is as its manifests say."""
    loop = asyncio.get_running_loop()
    began = since = loop.time()
    problems: tuple[str, ...] = ()
    long_work = _LongWork()
    while True:
        state = await client.world()
        if state.settled:
            return state
        if long_work.advances(state):
            began = since = loop.time()
        if state.problems != problems:
            problems, since = state.problems, loop.time()
        if state.obstacle or (problems and loop.time() - since > PROBLEM_SECONDS):
            raise WorldFailed("the world does not become as the manifests say", remedy=_what_is_wrong(state))
        if loop.time() - began > SETTLE_SECONDS:
            raise TimedOut("the world is not yet as the manifests say", remedy=_what_is_wrong(state))
        await asyncio.sleep(POLL_SECONDS)


async def stop_world(folder: Path) -> bool:
    """Stops the supervisor of a folder, returns when it has ended; False when the folder had been deleted under it."""
    lost = [] if is_running(folder) else orphans(folder)
    if lost:
        await end_supervisors(lost)
        return False
    silent = [] if find_supervisor(folder) is not None else holders(folder)
    if silent:  # it is still starting, or the disk has no room for where it answers
        await end_supervisors(silent)
        return True
    await ControlClient(running_supervisor(folder)).stop()
    loop = asyncio.get_running_loop()
    deadline = loop.time() + STOP_SECONDS
    while is_running(folder):
        if loop.time() > deadline:
            raise TimedOut("the supervisor has not ended yet", remedy=f"see {folder / 'supervisor.log'}")
        await asyncio.sleep(POLL_SECONDS)
    return True


def _what_is_wrong(state: WorldState) -> str:
    nodes = [f"{node.node_id}: {node.phase.lower()}, {node.message}" for node in state.nodes if node.message]
    return "; ".join([*state.problems, *nodes, *state.notes]) or "see `agentworld status`"
