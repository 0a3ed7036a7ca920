"""The ``agentworld reset`` command."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import typer

from agentworld_core.errors import InvalidField, NotFound
from agentworld_node.cli.app import FAILED, Answer, app, command
from agentworld_node.cli.formats import print_line
from agentworld_node.cli.local_worlds import LocalWorld, local_world, project_of, world_arguments
from agentworld_node.cli.options import DEFAULT_GATEWAY, Data
from agentworld_node.cli.output import errors
from agentworld_node.cli.supervision import clear_world
from agentworld_node.cli.world_choice import choose_world
from agentworld_node.supervisor.lockfile import is_running
from agentworld_node.supervisor.waiting import stop_world
from agentworld_node.supervisor.world_dir import WorldDir


@command(app)
def reset(
    world: Annotated[str | None, typer.Argument(help="The World's name; not needed when there is one.")] = None,
    data: Data = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
) -> Answer:
    """Reset a world: stop it and permanently delete its blocks and keys.

    Its manifests are kept.
    """
    target = _world_to_reset(world, data)
    if WorldDir(target.folder).last_directory() is not None:
        message = "is a party of a shared world, which nobody starts over alone, and whose quorum counts on these keys"
        remedy = f"to leave, have the others sign `agentworld governance prepare remove {target.name}`"
        raise InvalidField(message, field="WORLD", value=target.name, remedy=remedy)
    if not yes:
        _confirm(target)
    if is_running(target.folder):
        asyncio.run(stop_world(target.folder))
    foreign_files = clear_world(target.folder)
    port = "" if target.gateway in ("", DEFAULT_GATEWAY) else f" --port {urlsplit(target.gateway).port}"
    message = f"deleted; start over with: agentworld up {world_arguments(target.folder)}{port}"
    if foreign_files:
        message = f"left alone, because it is not of a world: {', '.join(foreign_files)}\n{message}"
    return Answer({"status": "reset", "data": str(target.folder), "left": foreign_files}, lambda: print_line(message))


def _world_to_reset(name: str | None, data: Path | None) -> LocalWorld:
    """Return the local world that the arguments select, or raise NotFound.

    Raises InvalidField if the manifests in the current directory name a world that was not last run from there.
    """
    choice = choose_world(name, [], data)
    world = local_world(choice.folder)
    if world is None:
        raise NotFound("there is no world", field="--data", value=choice.folder, remedy="see `agentworld list`")
    if data is None and choice.project not in ("", project_of(world.folder)):
        remedy = f"if you mean it: agentworld reset {world_arguments(world.folder)}"
        raise InvalidField("has not been run from this folder", field="WORLD", value=world.name, remedy=remedy)
    return world


def _confirm(world: LocalWorld) -> None:
    """List the data that a reset deletes, and exit with an error unless the user confirms."""
    key_count = len(list(world.folder.glob("keys/*/g*.pem")))
    node_count = len(list(world.folder.glob("nodes/*/data")))
    errors.print(
        f"The world {world.name} in {world.folder}{', which runs,' if world.running else ''} is to start over.\n"
        f"This deletes for good: its genesis, the blocks of its {node_count} nodes, and its {key_count} private keys,"
        " those of its governance too.\nIts manifests stay, and so do the keys of agents, which are yours.",
        markup=False,
    )
    refusal = "nothing was deleted"
    try:
        if typer.confirm("Delete them?", err=True):
            return
    except typer.Abort:
        refusal = "there was no answer, and nothing was deleted; --yes does not ask"
    errors.print(refusal)
    raise typer.Exit(FAILED)
