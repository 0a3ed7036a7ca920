"""The ``agentworld time`` command, which pauses, steps and speeds up a local world."""

from __future__ import annotations

from typing import Annotated

import typer

from agentworld_cli.app import Answer, app, command
from agentworld_cli.dev.time_keys import describe_time, supervisor_client
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway
from agentworld_cli.output import console


@command(app, "time")
async def time_(
    do: Annotated[
        str | None,
        typer.Argument(
            metavar="pause|step|run", help="The operation. If omitted, show the current pause state and speed."
        ),
    ] = None,
    speed: Annotated[
        int | None, typer.Option("--speed", metavar="1|2|5|10", help="Run beats this many times faster than normal.")
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Pause, step, resume or speed up a world on this machine.

    While the world is paused, no beats (periodic timer events) occur, and the actions of agents wait. A step admits the
    waiting actions and then runs one beat. After a restart, the world runs at normal speed.

    Examples:
        agentworld time pause
        agentworld time step
        agentworld time run --speed 5
    """
    request = {name: value for name, value in (("do", do), ("speed", speed)) if value is not None}
    time_state = await supervisor_client(gateway).time(request)
    return Answer(time_state, lambda: console.print(describe_time(time_state)))
