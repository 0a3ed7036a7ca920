"""The ``agentworld down`` command."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.local_worlds import only_running_world_dir, world_arguments, world_dir_by_name
from agentworld_cli.options import Data, RunningWorld
from agentworld_client.status import BACKUP_DAMAGED
from agentworld_supervisor.processes import last_lines
from agentworld_supervisor.waiting import stop_world
from agentworld_supervisor.world_dir import WorldDir

_MAX_LOG_BYTES = 64 * 1024


@command(app)
async def down(
    world: RunningWorld = None,
    data: Data = None,
) -> Answer:
    """Stop a world that runs on this machine.

    Its data is kept, and `agentworld up` resumes it.

    Examples:
        agentworld down
        agentworld down aurora
    """
    world_dir = world_dir_by_name(world, data, prefer_running=True) if world else data or only_running_world_dir()
    message = f"stopped; start it again with: agentworld up {world_arguments(world_dir)}"
    # The log of a suspended or removed node ends with the result of an earlier run.
    log_sizes = {file: file.stat().st_size for file in sorted(world_dir.glob("nodes/*/log"))}
    if not await stop_world(world_dir):
        message = "stopped; the world's data directory had been deleted, so none of its data remains"
    if bucket_problem := _incomplete_backup_warning(log_sizes):
        message = f"{message}\nkeep the data directory if you need its blocks: {bucket_problem}"
    if needs_bucket := WorldDir(world_dir).restore_source() is not None:
        message = f"{message}\nkeep the bucket of the restore: the data directory does not have the whole history yet"
    result = {"status": "stopped", "data": str(world_dir), "bucket_problem": bucket_problem}
    return Answer({**result, "bucket_needed": needs_bucket}, lambda: print_line(message))


def _incomplete_backup_warning(log_sizes: Mapping[Path, int]) -> str:
    """Return the warning about an incomplete bucket backup that the nodes logged after their logs had these sizes.

    Returns an empty string if no node logged one, or if any node logged that the backup is complete. Damage counts
    regardless, because the other nodes may not have read the same objects.
    """
    lines = [line for file, size in log_sizes.items() for line in last_lines(file, since=size, limit=_MAX_LOG_BYTES)]
    for line in lines:
        if BACKUP_DAMAGED in line:
            return line[line.index(BACKUP_DAMAGED) :]
    texts = [line.partition("the bucket ")[2] for line in lines]
    warnings = [f"the bucket {text}" for text in texts if text.startswith("lacks ")]
    return warnings[0] if warnings and not any(text.startswith("has all ") for text in texts) else ""
