"""The ``agentworld down`` command."""

from __future__ import annotations

from pathlib import Path

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.local_worlds import only_running_world_dir, world_arguments, world_dir_by_name
from agentworld_cli.options import Data, RunningWorld
from agentworld_supervisor.processes import last_line
from agentworld_supervisor.waiting import stop_world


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
    if not await stop_world(world_dir):
        message = "stopped; the world's data directory had been deleted, so none of its data remains"
    if bucket_problem := _incomplete_backup_warning(world_dir):
        message = f"{message}\nkeep the data directory: {bucket_problem}"
    return Answer(
        {"status": "stopped", "data": str(world_dir), "bucket_problem": bucket_problem}, lambda: print_line(message)
    )


def _incomplete_backup_warning(world_dir: Path) -> str:
    """Return the warning about an incomplete bucket backup that a stopped world's nodes logged last.

    Returns an empty string if no node logged one, or if any node logged that the backup is complete.
    """
    last_lines = [last_line(file).partition("the bucket ") for file in sorted(world_dir.glob("nodes/*/log"))]
    warnings = [f"the bucket {text}" for _, _, text in last_lines if text.startswith("lacks ")]
    return warnings[0] if warnings and not any(text.startswith("has all ") for _, _, text in last_lines) else ""
