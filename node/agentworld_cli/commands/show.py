"""The ``agentworld show`` command."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.app import app, command
from agentworld_cli.embedded_node import OPTION_BY_FIELD, prepare_node_process
from agentworld_cli.formats import Output, print_json, print_line
from agentworld_cli.options import ListenPort, OutputOption
from agentworld_cli.output import errors
from agentworld_core.errors import AgentWorldError


@command(app)
async def show(
    file: Annotated[Path, typer.Argument(help="An archive written by `agentworld export` or `World.export`.")],
    *,
    port: ListenPort = 0,
    output: OutputOption = Output.table,
) -> None:
    """Serve an archive in the web UI until Ctrl-C.

    The command prints a link with a random token. Every block is verified and replayed. The web UI is available
    immediately, and updates as the replay proceeds. To get the archive's events, you do not need this command; use
    `agentworld events --source`.

    Examples:
        agentworld show world.tar
    """
    from agentworld_cli import playback

    prepare_node_process()

    def ready(url: str) -> None:
        if output is Output.json:
            print_json({"gateway": url})
        else:
            print_line(f"open the web UI (Ctrl-C to stop): {url}")

    is_pipe = str(file) == "-"

    def report(height: int, last: int) -> None:
        if is_pipe:
            return
        if height == last:
            errors.print(f"all {last} blocks are replayed", style="dim")
        elif height == 0:
            errors.print(f"replaying {last} blocks; until then, the web UI shows only a part of them", style="dim")

    try:
        await playback.show(
            playback.read_stdin() if is_pipe else playback.read_archive(file), port, ready, progress=report
        )
    except asyncio.CancelledError:
        return
    except AgentWorldError as error:
        error.field = OPTION_BY_FIELD.get(error.field or "", error.field)
        raise
