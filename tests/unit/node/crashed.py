"""What is left of a ledger whose disk has failed or lost its power."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

from agentworld_core.errors import AgentWorldError
from agentworld_node.ledger.ledger import Ledger
from tests.unit.node.storage.faults import CrashDisk, PowerCut


def after_power_cut(folder: Path, disk: CrashDisk) -> Path:
    """Returns a new folder with what the disk has kept of this one, and turns it on again."""
    kept = folder.with_name(f"{folder.name}-")
    shutil.copytree(folder, kept, ignore=shutil.ignore_patterns("*-shm"))
    disk.cut_logs(folder, kept)
    disk.crash()
    return kept


async def let_go(ledger: Ledger) -> None:
    """Ends the tasks and threads of a ledger and closes its files, whatever its disk says to that."""
    with contextlib.suppress(PowerCut, AgentWorldError):
        await ledger.wait_until_idle()
    for task in (ledger._snapshot_task, ledger._cleanup_task):
        if task is not None and task.done():
            task.exception()
    for file in (ledger._votes, ledger._world):
        file.close()
