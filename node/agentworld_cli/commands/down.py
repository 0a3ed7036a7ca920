"""The ``agentworld down`` command."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.app import FAILED, Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.local_worlds import only_running_world_dir, world_arguments, world_dir_by_name
from agentworld_cli.options import Data, RunningWorld
from agentworld_cli.output import errors
from agentworld_supervisor.final_backup import describe_kept_data, find_backup_problem, measure_logs
from agentworld_supervisor.lockfile import is_running
from agentworld_supervisor.waiting import stop_world
from agentworld_supervisor.world_dir import WorldDir


@command(app)
async def down(
    world: RunningWorld = None,
    data: Data = None,
    skip_takeover: Annotated[
        bool,
        typer.Option(
            "--skip-takeover", help="After a drill: do not take over the backup, and accept that it lacks blocks."
        ),
    ] = False,
) -> Answer:
    """Stop a world that runs on this machine.

    Its data is kept, and `agentworld up` resumes it. A restored or copied world with new blocks first takes over the
    backup and uploads them, which takes up to three minutes. If the bucket lacks blocks afterwards, the world is
    stopped all the same, and the exit code is 1.

    Examples:
        agentworld down
        agentworld down aurora
    """
    world_dir = world_dir_by_name(world, data, prefer_running=True) if world else data or only_running_world_dir()
    message = f"stopped; start it again with: agentworld up {world_arguments(world_dir)}"
    log_sizes, takeover, skipped = measure_logs(world_dir), asyncio.Event(), asyncio.Event()
    if skip_takeover:
        skipped.set()
    if not await _stop(world_dir, takeover, skipped=skipped):
        message = "stopped; the world's data directory had been deleted, so none of its data remains"
    if bucket_problem := find_backup_problem(world_dir, log_sizes):
        message = f"{message}\n{describe_kept_data(bucket_problem)}"
    elif takeover.is_set():
        message = f"{message}\nthe bucket has all blocks"
    if needs_bucket := WorldDir(world_dir).restore_source() is not None:
        message = f"{message}\nkeep the bucket of the restore: the data directory does not have the whole history yet"
    result = {"status": "stopped", "data": str(world_dir), "bucket_problem": bucket_problem}
    exit_code = FAILED if bucket_problem and not skipped.is_set() else 0
    return Answer({**result, "bucket_needed": needs_bucket}, lambda: print_line(message), exit_code=exit_code)


async def _stop(world_dir: Path, takeover: asyncio.Event, *, skipped: asyncio.Event) -> bool:
    """Run ``stop_world``. Once it announces a takeover, set ``takeover``, and let Ctrl-C set ``skipped``."""
    loop = asyncio.get_running_loop()

    def announce(note: str) -> None:
        loop.add_signal_handler(signal.SIGINT, stopping.cancel)
        takeover.set()
        errors.print(note)

    stopping = asyncio.create_task(stop_world(world_dir, skip_takeover=skipped.is_set(), on_takeover=announce))
    await asyncio.wait([stopping])
    if not stopping.cancelled():
        return stopping.result()
    loop.remove_signal_handler(signal.SIGINT)
    skipped.set()
    return await stop_world(world_dir, skip_takeover=True) if is_running(world_dir) else True
