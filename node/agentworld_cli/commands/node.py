"""The ``agentworld node`` command, which runs one node in the foreground."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.access_options import AccessFileOption, InternalPortOption
from agentworld_cli.app import app
from agentworld_cli.foreground import DRAIN_VARIABLE, run_node
from agentworld_core.manifests.access_spec import INTERNAL_PORT


@app.command()
def node(
    config: Annotated[
        Path, typer.Option("--config", "-c", metavar="FILE", help="The node's configuration, a JSON or YAML file.")
    ],
    roles: Annotated[
        str | None,
        typer.Option(
            "--roles", metavar="ROLES", help="Override the roles in the configuration, such as validator,storage."
        ),
    ] = None,
    log_level: Annotated[
        str, typer.Option("--log-level", metavar="LEVEL", help="The log level: debug, info, warning or error.")
    ] = "info",
    drain_seconds: Annotated[
        float,
        typer.Option(
            "--drain-seconds",
            min=0,
            metavar="SECONDS",
            envvar=DRAIN_VARIABLE,
            help="Seconds to keep serving after SIGTERM while /readyz returns 503, so that load balancers can"
            " remove the node.",
        ),
    ] = 0,
    access_file: AccessFileOption = None,
    internal_port: InternalPortOption = INTERNAL_PORT,
) -> None:
    """Run one node of a world, which votes, orders actions, stores blocks or serves clients according to its roles.

    SIGTERM or Ctrl-C stops the node cleanly: it hands over the leader lease and closes its files. Exits with code 1 if
    the node cannot start or continue; the last line of output gives the reason and a fix.
    """
    raise typer.Exit(
        run_node(
            config,
            roles=roles,
            log_level=log_level,
            drain_seconds=drain_seconds,
            access_file=access_file,
            internal_port=internal_port,
        )
    )
