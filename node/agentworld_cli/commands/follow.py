"""The ``agentworld follow`` command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import typer
from rich.text import Text

from agentworld_cli.app import app, command
from agentworld_cli.dev.event_lines import styled_event
from agentworld_cli.formats import Output, print_json
from agentworld_cli.history_options import BOUND_NAMES, AgentFilter, RowFilter, TableFilter, parse_range, print_note
from agentworld_cli.options import DEFAULT_GATEWAY, GatewaysOption, OutputOption, PlayerKey, SourceOption
from agentworld_cli.output import console
from agentworld_cli.sources import open_source
from agentworld_client.events import actors_of
from agentworld_client.formats.event_text import HIDDEN_KINDS
from agentworld_client.gateway_source import GatewaySource
from agentworld_client.history_reader import HistoryReader
from agentworld_client.query.selection import build_filter
from agentworld_util.clock import format_utc


@command(app)
async def follow(
    start: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="HEIGHT|TIME",
            help="First height, or a time as for `agentworld events`. Default: the latest block.",
        ),
    ] = None,
    count: Annotated[int | None, typer.Option("--count", "-n", min=1, help="Stop after this many blocks.")] = None,
    *,
    to: Annotated[
        str | None,
        typer.Option("--to", metavar="HEIGHT|TIME", help="Last height, or a time in the past. Default: no limit."),
    ] = None,
    no_follow: Annotated[bool, typer.Option("--no-follow", help="Stop after the latest block.")] = False,
    agent: AgentFilter = None,
    kinds: Annotated[
        list[str] | None,
        typer.Option("--kind", help="Show only events of this kind, such as agent.moved or module.*. Can be repeated."),
    ] = None,
    table: TableFilter = None,
    row: RowFilter = None,
    key: PlayerKey = None,
    gateways: GatewaysOption = [DEFAULT_GATEWAY],  # noqa: B006 - typer copies it
    source: SourceOption = None,
    output: OutputOption = Output.table,
) -> None:
    """Print blocks and their events as they are committed, starting at the latest block, until interrupted.

    A block is created when an agent acts or a module's timer fires. If the gateway restarts or becomes unreachable, the
    command resumes where it left off, at the same or the next gateway, and reports that on standard error.

    With a filter, blocks without matching events are skipped and do not count toward --count. In scripts, use
    --no-follow or --to so that the command exits. It fails if the source lacks some of the blocks. An archive, a data
    directory or a bucket is read from its beginning to its end, unless you give a range.

    With a player token, the command prints only the events that the agent may see.

    Examples:
        agentworld follow
        agentworld follow --from 1 --no-follow --agent ada
    """
    first_bound, last_bound = parse_range(start, to)
    wanted = build_filter(kinds or None, agent=agent, table=table, row=row, prefix="--")
    is_to_head = to is not None and last_bound is None
    async with open_source(source) if source else GatewaySource(",".join(gateways)) as world_source:
        reader = HistoryReader(world_source, key=key, agent=wanted.agent, bound_names=BOUND_NAMES, tell=print_note)
        printed = 0
        async for block in reader.follow(wanted, first_bound, last_bound, waits=not no_follow and not is_to_head):
            if output is Output.json:
                print_json(block)
            else:
                _print_block(block, hidden_kinds=() if wanted.kinds or wanted.row else HIDDEN_KINDS)
            printed += 1
            if printed == count:
                return


def _print_block(block: Mapping[str, Any], *, hidden_kinds: Sequence[str]) -> None:
    details = ""
    if "block_hash" in block:  # a player gets only the height and the events
        details = f" {block['block_hash']} by {block['proposer_id']} term {block['term']}"
        details += f" at {format_utc(block['timestamp_ms'])}"
    console.print(Text.assemble((str(block["height"]), "bold"), (details, "dim")))
    actors, cause = actors_of(block), ""
    for event in block["events"]:
        if event["kind"] in hidden_kinds:
            continue
        line = Text.assemble("  ", styled_event(event))
        if event["caused_by"] not in ("", cause):  # only the first event of an action names it
            actor = f" by {actors[event['caused_by']]}" if event["caused_by"] in actors else ""
            line.append(f"  [action {event['caused_by'][:8]}…{actor}]", "dim")
        cause = event["caused_by"]
        console.print(line)
