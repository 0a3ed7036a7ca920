"""The ``agentworld events`` command."""

from __future__ import annotations

import csv
import sys
from enum import StrEnum
from typing import Annotated, Any

import typer

from agentworld_cli.app import app, command
from agentworld_cli.formats import print_json
from agentworld_cli.options import DEFAULT_GATEWAY, GatewaysOption, PlayerKey
from agentworld_cli.output import errors, value_text
from agentworld_cli.own_agent import connect_as_player
from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import GatewayError
from agentworld_client.event_text import HIDDEN_KINDS
from agentworld_client.events import EventFilter, build_table
from agentworld_client.fetch_ahead import fetch_ahead
from agentworld_client.gateway import GatewayClient
from agentworld_client.json_format import payload_document
from agentworld_client.util.columns import as_fields
from agentworld_core.errors import InvalidField
from agentworld_core.terminal import visible
from agentworld_core.world.events import ACTION_REJECTED

_STANDARD_COLUMNS = ("height", "time_ms", "event")
"""The columns that every event has."""
_ASSUMED_BLOCK_BYTES = 1024 * 1024
"""This limits the number of blocks that are fetched at once."""
_FORMULA_PREFIXES = ("=", "+", "-", "@", "＝", "＋", "－", "＠")
"""Characters that make a spreadsheet evaluate a cell as a formula, even after leading whitespace."""


class TableFormat(StrEnum):
    """The output formats of ``agentworld events``."""

    csv = "csv"
    excel = "excel"
    json = "json"


@command(app)
async def events(
    kinds: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KIND", help="Event kinds, such as lake.caught or agent.*. Default: all except bookkeeping events."
        ),
    ] = None,
    *,
    start: Annotated[int, typer.Option("--from", min=1, help="First height.")] = 1,
    to: Annotated[str, typer.Option("--to", metavar="HEIGHT", help="Last height; HEAD is the latest block.")] = "HEAD",
    key: PlayerKey = None,
    gateways: GatewaysOption = [DEFAULT_GATEWAY],  # noqa: B006 - typer copies it
    output: Annotated[
        TableFormat,
        typer.Option("--output", "-o", help="Output format: CSV, CSV for Excel, or JSON Lines."),
    ] = TableFormat.csv,
) -> None:
    """Print past events as a table for a spreadsheet or notebook, and exit.

    Each event is one row with its height, time and name, and one column for each of its fields. If a field is itself
    named height, time_ms or event, the standard column of that name gets the prefix world_. If a KIND selects
    action.rejected, those rows also have the ID, the kind and the payload of the action.

    In CSV, control characters are escaped, and text that a spreadsheet would evaluate as a formula is prefixed with an
    apostrophe. JSON output contains all text unchanged.

    With a player token, the table has the events that the agent may see, without their times.

    Examples:
        agentworld events > events.csv
        agentworld events 'agent.*' --from 100 -o json
    """
    is_head = to.upper() == "HEAD"
    if not is_head and not (to.isascii() and to.isdecimal() and start <= int(to) < 2**63):
        raise InvalidField("must be HEAD, or a height that is not before --from", field="--to", value=to)
    last = None if is_head else int(to)
    async with GatewayClient(",".join(gateways)) as client:
        try:
            all_rows = await client.table(kinds or "*", start=start, to=last)
        except GatewayError as denial:
            me = await connect_as_player(client, denial, key=key)
            all_rows = await _visible_rows(me, kinds or "*", start=start, last=last)
        else:
            if kinds:  # This fetches blocks, which would slow down the export of all events.
                await _add_rejected_actions(client, all_rows)
    rows = [row for row in all_rows if kinds or _read_column(row, "event") not in HIDDEN_KINDS]
    if not rows:
        errors.print("[dim]no matching events in these blocks[/]")
    if output is TableFormat.json:
        for row in rows:
            print_json(row)
        return
    names = list(dict.fromkeys([*_STANDARD_COLUMNS, *(name for row in rows for name in row)]))
    if output is TableFormat.excel:
        sys.stdout.write("\ufeff")  # Excel needs the byte order mark to recognize UTF-8.
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(map(_csv_cell, names))
    writer.writerows([_csv_cell(row[name]) if name in row else "" for name in names] for row in rows)


def _read_column(row: dict[str, Any], name: str) -> Any:
    """Return the value of a standard column, which has a prefix if an event has a field of that name."""
    return row.get(f"world_{name}", row.get(name))


async def _add_rejected_actions(client: GatewayClient, rows: list[dict[str, Any]]) -> None:
    """Add the action to each row of an ``action.rejected`` event. The event has only the actor and the reason."""
    rejections: dict[int, list[dict[str, Any]]] = {}
    for row in rows:
        if _read_column(row, "event") == ACTION_REJECTED:
            rejections.setdefault(_read_column(row, "height"), []).append(row)
    if not rejections:
        return
    blocks = client.events(min(rejections), to=max(rejections), wanted=EventFilter((ACTION_REJECTED,)))
    causes = {block["height"]: [event["caused_by"] for event in block["events"]] async for block in blocks}
    async for bundle in fetch_ahead(client.block, rejections, size_of=lambda _height: _ASSUMED_BLOCK_BYTES):
        actions = {action.action_id: action for action in bundle.batch.actions}
        for row, cause in zip(rejections[bundle.block.height], causes[bundle.block.height], strict=True):
            if action := actions.get(cause):
                row.update(action_id=cause, action_kind=action.action_kind, payload=payload_document(action))


async def _visible_rows(
    me: ConnectedAgent, kinds: list[str] | str, *, start: int, last: int | None
) -> list[dict[str, Any]]:
    """Return the rows of the events that an agent may see."""
    parts = []
    async for event in me.events(start, kind=kinds, follow=False):
        if last is not None and event.height > last:
            break
        parts.append(({"height": event.height, "event": event.name}, as_fields(event.data)))
    return build_table(parts)


def _csv_cell(value: Any) -> str:
    """Format a value as a CSV cell, escaping text that a spreadsheet would evaluate (CSV injection)."""
    text = visible(value_text(value, limit=None))
    return f"'{text}" if isinstance(value, str) and value.lstrip().startswith(_FORMULA_PREFIXES) else text
