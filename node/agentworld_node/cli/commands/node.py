"""Command ``node``: one node in the foreground."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from agentworld_node.cli.app import app
from agentworld_node.cli.foreground import DRAIN_VARIABLE, run_node


@app.command()
def node(
    config: Annotated[Path, typer.Option("--config", "-c", help="The node's configuration, a JSON or YAML file.")],
    roles: Annotated[
        str | None, typer.Option("--roles", help="Roles instead of those in the file, such as validator,storage.")
    ] = None,
    log_level: Annotated[str, typer.Option("--log-level", help="debug, info, warning or error.")] = "info",
    drain_seconds: Annotated[
        float,
        typer.Option(
            "--drain-seconds",
            min=0,
            envvar=DRAIN_VARIABLE,  # which an older node lets be, where it would refuse the option
            help="After SIGTERM, go on serving for so long, with /readyz at 503, until load balancers know.",
        ),
    ] = 0,
) -> None:
    """Run one node of a world: vote, order, store, serve, as its roles say.

    SIGTERM or Ctrl-C stops it cleanly: it hands the writer lease over and closes its files. Exit code 1 when it cannot
    start or go on; the last line says why, and what to do.
    """
    raise typer.Exit(run_node(config, roles=roles, log_level=log_level, drain_seconds=drain_seconds))
