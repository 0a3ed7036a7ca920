"""Commands ``follow`` and ``events``: what happens in plain words, and what has happened as a table."""

from __future__ import annotations

import csv
import math
import sys
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Annotated, Any

import typer
from rich.text import Text

from agentworld_client.event_text import UNTOLD, in_words
from agentworld_client.events import EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField
from agentworld_core.ids import check_id
from agentworld_core.terminal import visible
from agentworld_node.cli.app import DEFAULT_GATEWAY, OutputOption, app, command
from agentworld_node.cli.output import Output, console, errors, print_json, value_text

MAX_VALUE = 100
_WHOLE = ("detail", "reason", "report")
"""Fields that say at their end what to do."""

_COLOURS = {"action.rejected": "yellow", "module.call_failed": "red", "effect.expired": "yellow"}

_COLUMNS = ("height", "time_ms", "event")
"""What a table has of every event."""
_FORMULA = ("=", "+", "-", "@", "＝", "＋", "－", "＠")
"""How a text begins that a spreadsheet would compute, which may pass over blanks and line breaks before."""


GatewaysOption = Annotated[
    list[str],
    typer.Option(
        "--gateway",
        "-g",
        envvar="AGENTWORLD_GATEWAY",
        metavar="URL",
        help="Address of a gateway, or of several, with commas between: when one is gone, the next is followed.",
    ),
]


@command(app)
async def follow(
    start: Annotated[int | None, typer.Option("--from", min=1, help="First height; default: the newest block.")] = None,
    count: Annotated[int | None, typer.Option("--count", "-n", min=1, help="Stop after this many blocks.")] = None,
    *,
    to: Annotated[int | None, typer.Option("--to", min=1, help="Last height; default: there is none.")] = None,
    no_follow: Annotated[bool, typer.Option("--no-follow", help="Stop after the newest block.")] = False,
    agent: Annotated[
        str | None, typer.Option("--agent", "-a", help="Only what this agent caused, or what names it.")
    ] = None,
    kinds: Annotated[
        list[str] | None, typer.Option("--kind", help="Only events of this kind, such as agent.moved or module.*.")
    ] = None,
    gateways: GatewaysOption = [DEFAULT_GATEWAY],  # noqa: B006 - typer copies it
    output: OutputOption = Output.table,
) -> None:
    """Print blocks and their events, from the newest one on, as they are committed, until interrupted.

    A block is made when an agent acts, or time passes for a module. When the gateway restarts or goes away, it goes on
    where it was, there or at the next gateway, and says so on standard error. With --agent or --kind, blocks without
    such events are left out, and are not counted. With --no-follow or --to it ends, as scripts need it.
    """
    if to is not None and to < (start or 1):
        raise InvalidField("is before --from", field="--to", value=to)
    wanted = EventFilter(tuple(kinds or ()), agent and check_id(agent, field="--agent"))
    async with GatewayClient(",".join(gateways)) as client:
        newest = (await client.status())["head"]["height"]
        first = start or max(newest, 1)
        last = min(newest, to or newest) if no_follow else to
        if first > newest:
            what = "no block has been committed yet" if newest == 0 else f"the newest height is {newest}"
            errors.print(f"[dim]{what}{'' if no_follow else f'; waiting for {first}'}[/]")
        seen = 0
        async for block in client.events(first, to=last, patience=math.inf, wanted=wanted):
            if output is Output.json:
                print_json(block)
            else:
                _print_block(block, untold=() if kinds else UNTOLD)
            seen += 1
            if seen == count:
                return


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
    rows = [row for row in found if kinds or row.get("world_event", row["event"]) not in UNTOLD]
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


def _print_block(document: Mapping[str, Any], *, untold: Sequence[str]) -> None:
    says = f" {document['block_hash']} by {document['proposer_id']} term {document['term']}"
    console.print(Text.assemble((str(document["height"]), "bold"), (says, "dim")))
    for event in document["events"]:
        if event["kind"] not in untold:
            console.print(Text.assemble("  ", told(event)))


def told(event: Mapping[str, Any]) -> Text:
    """Returns what an event says as it is printed; what rules did wrong is red."""
    return Text(sentence(event), style="red" if is_failure(event) else _COLOURS.get(event["kind"], ""))


def is_failure(event: Mapping[str, Any]) -> bool:
    """True for what rules did wrong; that they refuse something is their work."""
    code = event["payload"]["code"] if event["kind"] == "action.rejected" else ""
    return event["kind"] == "module.call_failed" or code == "rule_failed"


def trouble_of(event: Mapping[str, Any]) -> str | None:
    """Returns what went wrong, the same for all who met with it; None for an event that tells of no trouble."""
    if event["kind"] not in _COLOURS:
        return None
    text = sentence({**event, "payload": {**event["payload"], "actor_id": ""}})
    # Each agent usually has a row of its own, so one mistake would otherwise be shown once for every agent.
    return text.partition("last row read: ")[0]


def sentence(event: Mapping[str, Any]) -> str:
    """Returns what an event says on one line, in words where there are some for its kind, else kind and payload."""
    told = in_words(event["kind"], event["payload"], _field_text)
    # A module need not say why. A line break in a message must not look like the next event.
    return told.replace(":  (", " (").removesuffix(": ").replace("\n", r"\n")


def _field_text(name: str, value: Any) -> str:
    return value_text(value, limit=None if name in _WHOLE else MAX_VALUE) if name else value_text(value)
