"""The ``agentworld follow`` command."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import typer
from rich.text import Text

from agentworld_cli.app import app, command
from agentworld_cli.dev.event_lines import styled_event
from agentworld_cli.formats import Output, print_json
from agentworld_cli.options import DEFAULT_GATEWAY, GatewaysOption, OutputOption, PlayerKey
from agentworld_cli.output import console, errors
from agentworld_cli.own_agent import connect_as_player
from agentworld_client.errors import GatewayError
from agentworld_client.event_text import HIDDEN_KINDS
from agentworld_client.events import EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_client.player import visible_blocks
from agentworld_core.errors import InvalidField
from agentworld_core.ids import check_id


@command(app)
async def follow(
    start: Annotated[int | None, typer.Option("--from", min=1, help="First height. Default: the latest block.")] = None,
    count: Annotated[int | None, typer.Option("--count", "-n", min=1, help="Stop after this many blocks.")] = None,
    *,
    to: Annotated[int | None, typer.Option("--to", min=1, help="Last height. Default: no limit.")] = None,
    no_follow: Annotated[bool, typer.Option("--no-follow", help="Stop after the latest block.")] = False,
    agent: Annotated[
        str | None, typer.Option("--agent", "-a", help="Show only events that this agent caused or that mention it.")
    ] = None,
    kinds: Annotated[
        list[str] | None,
        typer.Option("--kind", help="Show only events of this kind, such as agent.moved or module.*. Can be repeated."),
    ] = None,
    key: PlayerKey = None,
    gateways: GatewaysOption = [DEFAULT_GATEWAY],  # noqa: B006 - typer copies it
    output: OutputOption = Output.table,
) -> None:
    """Print blocks and their events as they are committed, starting at the latest block, until interrupted.

    A block is created when an agent acts or a module's timer fires. If the gateway restarts or becomes unreachable, the
    command resumes where it left off, at the same or the next gateway, and reports that on standard error.

    With --agent or --kind, blocks without matching events are skipped and do not count toward --count. In scripts, use
    --no-follow or --to so that the command exits.

    With a player token, the command prints only the events that the agent may see.

    Examples:
        agentworld follow
        agentworld follow --from 1 --no-follow --agent ada
    """
    if to is not None and to < (start or 1):
        raise InvalidField("must not be less than --from", field="--to", value=to)
    event_filter = EventFilter(tuple(kinds or ()), agent and check_id(agent, field="--agent"))
    async with GatewayClient(",".join(gateways)) as client:
        me = None
        try:
            head_height = (await client.status())["head"]["height"]
        except GatewayError as denial:
            me = await connect_as_player(client, denial, key=key)
            head_height = (await me.player.record())["height"]
        first = start or max(head_height, 1)
        last = min(head_height, to or head_height) if no_follow else to
        if first > head_height:
            notice = "no block has been committed yet" if head_height == 0 else f"the latest height is {head_height}"
            waiting = "" if no_follow else f"; waiting for block {first}"
            errors.print(f"[dim]{notice}{waiting}[/]")
        printed = 0
        if me is None:
            blocks = client.events(first, to=last, patience=math.inf, wanted=event_filter)
        else:
            client.patience = math.inf
            blocks = visible_blocks(me.player, first, to=last, wanted=event_filter)
        async for block in blocks:
            if output is Output.json:
                print_json(block)
            else:
                _print_block(block, hidden_kinds=() if kinds else HIDDEN_KINDS)
            printed += 1
            if printed == count:
                return


def _print_block(block: Mapping[str, Any], *, hidden_kinds: Sequence[str]) -> None:
    details = ""
    if "block_hash" in block:  # a player gets only the height and the events
        details = f" {block['block_hash']} by {block['proposer_id']} term {block['term']}"
    console.print(Text.assemble((str(block["height"]), "bold"), (details, "dim")))
    for event in block["events"]:
        if event["kind"] not in hidden_kinds:
            console.print(Text.assemble("  ", styled_event(event)))
