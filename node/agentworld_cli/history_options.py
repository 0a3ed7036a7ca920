"""The options of the commands that read history: filters, and heights that can be given as times."""

from __future__ import annotations

import re
from typing import Annotated

import typer
from rich.text import Text

from agentworld_cli.app import UnreadableOption
from agentworld_cli.output import errors, print_warning
from agentworld_cli.progress import progress_bar
from agentworld_client.history_reader import HistoryReader
from agentworld_client.query.bounds import AMBIGUOUS, Bound, Moment, parse_bound
from agentworld_client.query.ranges import Note, check_order
from agentworld_client.query.short_ids import clean_id, is_id_prefix, parse_height
from agentworld_client.source import WorldSource
from agentworld_core.errors import InvalidField
from agentworld_util.clock import unix_ms

BOUND_NAMES = ("--from", "--to")

AgentFilter = Annotated[
    str | None, typer.Option("--agent", "-a", help="Select only events that this agent caused or that mention it.")
]
TableFilter = Annotated[
    str | None, typer.Option("--table", help="Select the changes of a module's table, given as TABLE or MODULE/TABLE.")
]
RowFilter = Annotated[
    str | None,
    typer.Option(
        "--row", help="Select the changes of one row, given as TABLE/KEY. End it with / for all keys that start so."
    ),
]


def parse_moment(text: str | None, field: str, *, is_end: bool = True) -> Bound | None:
    """Parse a height or a time. Raises InvalidField."""
    if text is not None and re.fullmatch(r"\s*\+[0-9]+\s*", text):  # these options were plain integers
        return int(text)
    try:
        return parse_bound(text, field=field, now_ms=unix_ms(), is_end=is_end)
    except InvalidField as error:
        raise UnreadableOption(error.message, field=error.field, value=error.value, remedy=error.remedy) from None


def is_time(text: str) -> bool:
    """Return whether an argument that can also be a height or an ID is meant as a time, even an ambiguous one."""
    if parse_height(text) is not None or is_id_prefix(clean_id(text)):
        return False
    try:
        return isinstance(parse_bound(text, field="", now_ms=unix_ms()), Moment)
    except InvalidField as error:
        return error.reason == AMBIGUOUS


def is_unix_time(text: str) -> bool:
    """Return whether an argument is a number such as ``time_ms``. The same digits can be the start of an ID."""
    return bool(re.fullmatch(r"[0-9]{10,13}", text)) and isinstance(parse_moment(text, ""), Moment)


def parse_range(start: str | None, to: str | None) -> tuple[Bound | None, Bound | None]:
    """Parse ``--from`` and ``--to``. Raises InvalidField."""
    bounds = parse_moment(start, "--from", is_end=False), parse_moment(to, "--to")
    check_order(*bounds, BOUND_NAMES)
    return bounds


async def find_height(source: WorldSource, moment: Moment, field: str, *, is_start: bool = False) -> int:
    """Return the height of the state at a time. See ``RangeFinder.find_height``."""
    with progress_bar("waiting for the gateway's blocks") as advance:
        reader = HistoryReader(source, progress=advance, bound_names=(field, field), tell=print_note)
        return await reader.find_height(moment, is_start=is_start)


async def find_heights(source: WorldSource, start: Bound | None, to: Bound | None) -> range:
    """Return the heights of the blocks from ``--from`` to ``--to``. See ``RangeFinder.find_heights``."""
    with progress_bar("waiting for the gateway's blocks") as advance:
        reader = HistoryReader(source, progress=advance, bound_names=BOUND_NAMES, tell=print_note)
        heights = await reader.find_heights(start, to)
    return range(max(heights.start, 1), heights.stop)


def print_note(note: Note) -> None:
    """Print a note of the reader on standard error."""
    if note.is_warning:
        print_warning(note.text)
    else:
        errors.print(Text(note.text, "dim"))
