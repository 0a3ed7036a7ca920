"""The options with which a control plane gives a node or an observer its access policy."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

AccessFileOption = Annotated[
    Path | None,
    typer.Option(
        "--access-file",
        metavar="FILE",
        help="The world's access policy. The operator or `agentworld up` writes this file, and the node reloads it"
        " while it runs.",
    ),
]
InternalPortOption = Annotated[
    int,
    typer.Option(
        "--internal-port",
        min=1,
        max=65_535,
        metavar="PORT",
        help="The HTTPS port for probes, metrics and the control plane. It is opened only with --access-file.",
    ),
]
