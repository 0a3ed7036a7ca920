"""The ``agentworld down`` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from agentworld_node.cli.app import Answer, app, command
from agentworld_node.cli.formats import print_line
from agentworld_node.cli.local_worlds import named_folder, only_running, words_for
from agentworld_node.cli.options import Data
from agentworld_node.supervisor.client import stop_world
from agentworld_node.supervisor.processes import last_line


@command(app)
async def down(
    world: Annotated[str | None, typer.Argument(help="The World's name; not needed when one runs here.")] = None,
    data: Data = None,
) -> Answer:
    """Stop a world that runs on this machine.

    Its data is kept, and `agentworld up` resumes it.
    """
    folder = named_folder(world, data) if world else data or only_running()
    says = f"stopped; start it again with: agentworld up {words_for(folder)}"
    if not await stop_world(folder):
        says = "stopped; its folder had been deleted, so nothing is left of that world"
    if lacks := _lacks_in_bucket(folder):
        says = f"{says}\nkeep its folder: {lacks}"
    return Answer({"status": "stopped", "data": str(folder), "bucket_problem": lacks}, lambda: print_line(says))


def _lacks_in_bucket(folder: Path) -> str:
    """Return the warning about an incomplete bucket backup that a stopped world's nodes logged last.

    Returns an empty string if no node logged one, or if any node logged that the backup is complete.
    """
    said = [last_line(file).partition("the bucket ") for file in sorted(folder.glob("nodes/*/log"))]
    lacks = [f"the bucket {words}" for _, _, words in said if words.startswith("lacks ")]
    return lacks[0] if lacks and not any(words.startswith("has all ") for _, _, words in said) else ""
