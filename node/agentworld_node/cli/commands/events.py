"""The ``agentworld events`` command."""

from __future__ import annotations

import csv
import sys
from enum import StrEnum
from typing import Annotated, Any

import typer

from agentworld_client.event_text import HIDDEN_KINDS
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField
from agentworld_core.terminal import visible
from agentworld_node.cli.app import app, command
from agentworld_node.cli.formats import print_json
from agentworld_node.cli.options import DEFAULT_GATEWAY, GatewaysOption
from agentworld_node.cli.output import errors, value_text

_COLUMNS = ("height", "time_ms", "event")
"""What a table has of every event."""
_FORMULA = ("=", "+", "-", "@", "＝", "＋", "－", "＠")
"""How a text begins that a spreadsheet would compute, which may pass over blanks and line breaks before."""


class Rows(StrEnum):
    """The forms of a table for other programs."""

    csv = "csv"
    excel = "excel"
    json = "json"


@command(app)
async def events(
    kinds: Annotated[
        list[str] | None,
        typer.Argument(metavar="KIND", help="Such as lake.caught or agent.*; default: all that matter."),
    ] = None,
    *,
    start: Annotated[int, typer.Option("--from", min=1, help="First height.")] = 1,
    to: Annotated[str, typer.Option("--to", metavar="HEIGHT", help="Last height; HEAD is the newest block.")] = "HEAD",
    gateways: GatewaysOption = [DEFAULT_GATEWAY],  # noqa: B006 - typer copies it
    output: Annotated[
        Rows,
        typer.Option("--output", "-o", help="A table, the same for Excel, or a JSON object a line."),
    ] = Rows.csv,
) -> None:
    """Print what has happened as a table, for a spreadsheet or a notebook, and end.

    Each event has a row with its height, time and name, and a column for everything that is said about it. Text that a
    spreadsheet would take for a formula begins with an apostrophe, and control characters are written out; in JSON all
    text is as it was said. If a field is named height, time_ms or event, the hidden column gets the prefix world_.
    """
    is_head = to.upper() == "HEAD"
    if not is_head and not (to.isascii() and to.isdecimal() and start <= int(to) < 2**63):
        raise InvalidField("must be HEAD, or a height that is not before --from", field="--to", value=to)
    async with GatewayClient(",".join(gateways)) as client:
        found = await client.table(kinds or "*", start=start, to=None if is_head else int(to))
    rows = [row for row in found if kinds or row.get("world_event", row["event"]) not in HIDDEN_KINDS]
    if not rows:
        errors.print("[dim]nothing like this has happened in these blocks[/]")
    if output is Rows.json:
        for row in rows:
            print_json(row)
        return
    names = list(dict.fromkeys([*_COLUMNS, *(name for row in rows for name in row)]))
    if output is Rows.excel:
        sys.stdout.write("\ufeff")  # without it, Excel takes UTF-8 for another encoding
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(map(_cell, names))
    writer.writerows([_cell(row[name]) if name in row else "" for name in names] for row in rows)


def _cell(value: Any) -> str:
    """Returns a value as a cell of a table for spreadsheets, in which text of agents stays text."""
    text = visible(value_text(value, limit=None))
    return f"'{text}" if isinstance(value, str) and value.lstrip().startswith(_FORMULA) else text
