"""Helpers to recover and close a ledger after a simulated disk failure or power cut."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

from agentworld_core.errors import AgentWorldError
from agentworld_node.ledger.ledger import Ledger
from tests.unit.node.storage.faults import CrashDisk, PowerCut


def after_power_cut(folder: Path, disk: CrashDisk) -> Path:
    """Return a copy of the data directory as a power cut would leave it, and turn the simulated disk on again."""
    surviving_dir = folder.with_name(f"{folder.name}-")
    shutil.copytree(folder, surviving_dir, ignore=shutil.ignore_patterns("*-shm"))
    disk.cut_logs(folder, surviving_dir)
    disk.crash()
    return surviving_dir


async def close_crashed_ledger(ledger: Ledger) -> None:
    """Wait for a ledger's background work and close its files, ignoring the errors of a crashed disk."""
    with contextlib.suppress(PowerCut, AgentWorldError):
        await ledger.wait_until_idle()
    for task in (ledger._snapshot_task, ledger._cleanup_task):
        if task is not None and task.done():
            task.exception()
    for file in (ledger._votes, ledger._world):
        file.close()
