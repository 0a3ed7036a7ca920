"""Command ``time``, and the keys of ``dev`` that do the same: pause, step and faster."""

from __future__ import annotations

from typing import Annotated

import typer

from agentworld_node.cli.app import Answer, app, command
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway
from agentworld_node.cli.output import console
from agentworld_node.cli.time_keys import describe_time, supervisor_client


@command(app, "time")
async def time_(
    do: Annotated[
        str | None, typer.Argument(metavar="pause|step|run", help="Without it, only say how time goes.")
    ] = None,
    speed: Annotated[
        int | None, typer.Option("--speed", metavar="1|2|5|10", help="Let beats come so many times as fast.")
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Pause a world of this machine, let it make one step, or let it run, also faster.

    In a pause no beat comes, and agents wait with their actions. A step lets in what waits, and then one beat comes.
    A world that is started again runs at its usual speed.
    """
    wish = {name: value for name, value in (("do", do), ("speed", speed)) if value is not None}
    now = await supervisor_client(gateway).time(wish)
    return Answer(now, lambda: console.print(describe_time(now)))
