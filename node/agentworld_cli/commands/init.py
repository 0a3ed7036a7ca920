"""The ``agentworld init`` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.local.world_choice import DEFAULT_NAME, MANIFEST_FILE, TEMPLATE
from agentworld_core.errors import InvalidField
from agentworld_core.ids import check_id
from agentworld_util.files import write_atomically


@command(app)
def init(world: Annotated[str, typer.Argument(help="The name of the World.")] = DEFAULT_NAME) -> Answer:
    """Write world.yaml, the manifests of a minimal world, to the current directory.

    Edit the file as needed, and start the world with `agentworld up`.

    Examples:
        agentworld init aurora
    """
    path = Path(MANIFEST_FILE).absolute()
    text = TEMPLATE.format(name=check_id(world, field="WORLD"))
    try:
        write_atomically(path, text.encode(), replace=False)
    except FileExistsError as error:
        raise InvalidField(
            "already exists", field=MANIFEST_FILE, value=path, remedy="edit the existing file, or move it elsewhere"
        ) from error
    except OSError as error:
        raise InvalidField(f"cannot be written: {error.strerror}", field=MANIFEST_FILE, value=path) from error
    return Answer({"file": str(path)}, lambda: print_line(f"wrote {path}\nrun it: agentworld up"))
