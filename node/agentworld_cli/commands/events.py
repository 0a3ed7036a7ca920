"""The ``agentworld events`` command."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Annotated

import typer

from agentworld_cli.app import app, command
from agentworld_cli.history_options import BOUND_NAMES, AgentFilter, RowFilter, TableFilter, parse_range, print_note
from agentworld_cli.history_output import TableFormat, print_table
from agentworld_cli.options import (
    DEFAULT_GATEWAY,
    BucketOption,
    CredentialFiles,
    GatewaysOption,
    GenesisHash,
    PlayerKey,
    Region,
    SourceOption,
)
from agentworld_cli.progress import progress_bar
from agentworld_cli.sources import open_source
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.formats.pending_table import open_table
from agentworld_client.gateway_source import GatewaySource
from agentworld_client.history_reader import HistoryReader
from agentworld_client.query.selection import build_filter
from agentworld_client.source import WorldSource


@command(app, skips_gateway=lambda options: options["source"] or options["bucket"] or options["filename"])
async def events(
    kinds: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KIND", help="Event kinds, such as lake.caught or agent.*. Default: all except bookkeeping events."
        ),
    ] = None,
    *,
    start: Annotated[
        str | None, typer.Option("--from", metavar="HEIGHT|TIME", help="First height or time. Default: the beginning.")
    ] = None,
    to: Annotated[
        str, typer.Option("--to", metavar="HEIGHT|TIME", help="Last height or time; HEAD is the latest block.")
    ] = "HEAD",
    agent: AgentFilter = None,
    table: TableFilter = None,
    row: RowFilter = None,
    key: PlayerKey = None,
    gateways: GatewaysOption = [DEFAULT_GATEWAY],  # noqa: B006 - typer copies it
    source: SourceOption = None,
    bucket: BucketOption = None,
    filename: CredentialFiles = None,
    region: Region = "",
    genesis_hash: GenesisHash = None,
    output: Annotated[
        TableFormat,
        typer.Option("--output", "-o", help="Output format: CSV, CSV for Excel, or JSON Lines."),
    ] = TableFormat.csv,
) -> None:
    """Print past events, or the changes of rows, as a table for a spreadsheet, pandas or DuckDB, and exit.

    Each event is one row with its height, time and name, one column for each of its fields, and the action and the
    agent that caused it. If a field has the name of a standard column, that column gets the prefix world_. If a KIND
    selects action.rejected, those rows also have the kind and the payload of the action. With --table or --row, each
    change of a module's row is one row with the new value.

    A TIME is a date, a time of day or both, such as '2027-01-31 14:30', yesterday or '2 hours ago'. Without a zone such
    as UTC, +01:00 or Europe/Berlin, it is in this machine's zone, which the command reports. --to includes a whole day.

    The table is printed only when it is complete. If the source lacks some of the blocks, the command names them and
    fails. It warns if the range goes beyond the source, or if the world does not have one of the names. It does not
    check signatures; `agentworld verify` does that.

    In CSV, control characters are escaped, and text that a spreadsheet would evaluate as a formula is prefixed with an
    apostrophe. JSON output contains all text unchanged.

    With a player token, the table has the events that the agent may see, without their times. If all players
    share the token, name your agent with --agent.

    Examples:
        agentworld events > events.csv
        agentworld events 'agent.*' --from 100 -o json
        agentworld events --agent ada --from yesterday --to yesterday
        agentworld events --row accounts/ada --source world.tar
    """
    bounds = parse_range(start, to)
    wanted = build_filter(kinds or None, agent=agent, table=table, row=row, prefix="--")
    if source and (bucket or (filename and not source.startswith("s3://"))):
        raise typer.BadParameter("specify either --source, or a bucket with --bucket or --file", param_hint="--source")
    opening: AbstractAsyncContextManager[WorldSource]
    if source or bucket or filename:
        opening = open_source(source or "", bucket=bucket, files=filename, region=region, genesis_hash=genesis_hash)
    else:
        opening = GatewaySource(",".join(gateways))
    with open_table() as pending:
        async with opening as world_source:
            if genesis_hash is not None:
                await check_trusted(world_source, genesis_hash)
            with progress_bar("reading blocks") as advance:
                reader = HistoryReader(
                    world_source,
                    key=key,
                    agent=wanted.agent,
                    progress=advance,
                    bound_names=BOUND_NAMES,
                    tell=print_note,
                )
                heights = await reader.find_heights(*bounds)
                async for records in reader.read_records(wanted, heights):
                    pending.add(records)
        print_table(pending, output)
