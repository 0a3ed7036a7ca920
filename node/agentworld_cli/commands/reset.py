"""The ``agentworld reset`` command."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import typer

from agentworld_cli.app import FAILED, Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.local.supervision import clear_world
from agentworld_cli.local.world_choice import choose_world
from agentworld_cli.local_worlds import LocalWorld, local_world, project_of, world_arguments
from agentworld_cli.options import DEFAULT_GATEWAY, Data
from agentworld_cli.output import errors
from agentworld_core.errors import InvalidField, NotFound
from agentworld_supervisor import layout
from agentworld_supervisor.instance import is_unclaimed_copy
from agentworld_supervisor.lockfile import is_running
from agentworld_supervisor.waiting import stop_world
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.own_files import list_own


@command(app)
def reset(
    world: Annotated[str | None, typer.Argument(help="The name of the world. Optional if there is only one.")] = None,
    data: Data = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> Answer:
    """Reset a world: stop it and permanently delete its blocks and keys.

    Its manifests are kept.
    """
    target = _world_to_reset(world, data)
    if WorldDir(target.folder).last_directory() is not None:
        message = "is a party of a shared world, which one party cannot reset and whose quorum depends on these keys"
        remedy = f"to leave, have the other parties sign `agentworld governance prepare remove {target.name}`"
        raise InvalidField(message, field="WORLD", value=target.name, remedy=remedy)
    if not yes:
        _confirm(target)
    if is_running(target.folder):
        asyncio.run(stop_world(target.folder, skip_takeover=True))
    port = "" if target.gateway in ("", DEFAULT_GATEWAY) else f" --port {urlsplit(target.gateway).port}"
    if port and is_unclaimed_copy(target.folder):
        port = " --port 0"  # the last port is that of the original
    foreign_files = clear_world(target.folder)
    message = f"deleted; start over with: agentworld up {world_arguments(target.folder)}{port}"
    if foreign_files:
        message = f"kept these files, which do not belong to the world: {', '.join(foreign_files)}\n{message}"
    return Answer({"status": "reset", "data": str(target.folder), "left": foreign_files}, lambda: print_line(message))


def _world_to_reset(name: str | None, data: Path | None) -> LocalWorld:
    """Return the local world that the arguments select, or raise NotFound.

    Raises InvalidField if the manifests in the current directory name a world that was not last run from there.
    """
    choice = choose_world(name, [], data)
    world = local_world(choice.folder)
    if world is None:
        raise NotFound("does not contain a world", field="--data", value=choice.folder, remedy="see `agentworld list`")
    if data is None and choice.project not in ("", project_of(world.folder)):
        remedy = f"to reset it anyway: agentworld reset {world_arguments(world.folder)}"
        raise InvalidField("was not started from the current directory", field="WORLD", value=world.name, remedy=remedy)
    return world


def _confirm(world: LocalWorld) -> None:
    """List the data that a reset deletes, and exit with an error unless the user confirms."""
    key_count = sum(len(list_own(folder, layout.KEY_FILE)) for folder in layout.key_dirs(world.folder))
    node_count = len(layout.data_dirs(world.folder))
    errors.print(
        f"World {world.name} in {world.folder}{', which is running,' if world.running else ''} will be reset.\n"
        f"This permanently deletes its genesis, the blocks of its {node_count} nodes, and its {key_count} private keys,"
        " including the governance keys.\nIts manifests and your agents' keys are kept.",
    )
    refusal = "nothing was deleted"
    try:
        if typer.confirm("Delete this data?", err=True):
            return
    except typer.Abort:
        refusal = "no answer was given, so nothing was deleted; use --yes to skip the confirmation"
    errors.print(refusal)
    raise typer.Exit(FAILED)
