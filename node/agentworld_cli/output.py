"""Text output of commands with rich: consoles, tables, errors and the formatting of values.

People compare and paste the keys, hashes, links, paths and commands in this output, so the two consoles print a string
as it is. They interpret no markup and no emoji codes, such as the ``:CD:`` in a fingerprint, and they leave the
wrapping to the terminal. Styles are passed as ``Text``. Values may come from untrusted agents and nodes, so control
characters are escaped, and so are the line breaks in a cell.
"""

from __future__ import annotations

import json
import logging
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import rich.text
from rich.console import Console
from rich.text import Text

from agentworld_cli.formats import Output
from agentworld_client.scripts.fuel_advice import with_remedy
from agentworld_core.errors import AgentWorldError
from agentworld_core.terminal import printable, visible
from agentworld_core.text_pairs import cut_after
from agentworld_node.util.logs import PlainFormatter
from agentworld_util.clock import format_utc
from agentworld_util.redaction import redact_urls

PIPE_WIDTH = 160
"""The line width if standard output is not a terminal. It fits a hash and its label on one line."""

MAX_ALIGNED_WIDTH = 64
"""Cells wider than this do not widen their column, because that would pad all other rows with blanks."""

# All text that rich prints passes through this function. The original drops only a few control characters, and a
# terminal would execute the others.
rich.text.strip_control_codes = visible  # type: ignore[attr-defined, assignment]
if logging.lastResort is not None:  # This handler prints the warnings of commands that do not configure logging.
    logging.lastResort.setFormatter(PlainFormatter())

_create_console = partial(Console, markup=False, emoji=False, highlight=False, soft_wrap=True)
console = _create_console(width=None if sys.stdout.isatty() else PIPE_WIDTH)
errors = _create_console(stderr=True)

_SEPARATORS = re.compile(r"[\t\n\r\u2028\u2029]")


def labeled(label: str, style: str, text: str) -> Text:
    """Return a line that starts with a label in a style, such as a yellow "note"."""
    return Text.assemble((label, style), " ", text)


def print_pairs(title: str, pairs: Iterable[tuple[str, object]]) -> None:
    """Print a title and one line for each label and value.

    Lines are neither wrapped nor truncated, so values can be copied intact from a narrow terminal.
    """
    console.print(_cell(title, "italic"))
    console.print(_align([[_cell(name, "bold"), _cell(value)] for name, value in pairs]))


def print_rows(columns: Sequence[str], rows: Sequence[Sequence[object]], *, empty: str = "") -> None:
    """Print a table with a header and one line per row.

    If there are no rows and ``empty`` is set, print that instead.
    """
    console.print(rows_text(columns, rows) if rows or not empty else empty)


def rows_text(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Text:
    """Format a table with a header as rich text. A cell that is already a Text keeps its style."""
    return _align([[_cell(column, "bold") for column in columns], *(list(map(_cell, row)) for row in rows)])


def _align(rows: Sequence[Sequence[Text]]) -> Text:
    """Join rows into lines with aligned columns. Cells wider than a hash are ignored when sizing a column."""
    widths = [
        max((cell.cell_len for cell in column if cell.cell_len <= MAX_ALIGNED_WIDTH), default=0)
        for column in zip(*rows, strict=True)
    ]
    lines = []
    for row in rows:
        cells = [Text.assemble(cell, " " * (width - cell.cell_len)) for cell, width in zip(row, widths, strict=True)]
        line = Text("  ").join(cells)
        line.rstrip()
        lines.append(line)
    return Text("\n").join(lines)


def print_error(error: AgentWorldError, output: Output) -> None:
    """Print an error on standard error as one sentence or as JSON, without the secrets that URLs may contain."""
    if output == Output.json:  # Not ``is``, because a command may pass a member of its own format enum.
        document = {
            name: redact_urls(part) if isinstance(part, str) else part for name, part in error.as_dict().items()
        }
        sys.stderr.write(json.dumps({"error": document}, separators=(",", ":")) + "\n")
    else:
        errors.print(
            Text.assemble(("error", "bold red"), " ", (f"({error.code})", "dim"), f" {redact_urls(str(error))}")
        )


def print_warning(message: str) -> None:
    """Print a warning on standard error."""
    errors.print(labeled("warning", "yellow", message))


def roles_text(roles: Iterable[str]) -> str:
    """Format the roles of a member, without the long ``name=value`` entries that hold a party's address and key."""
    return ", ".join(role for role in roles if "=" not in role)


def value_text(value: Any, *, limit: int | None = 400) -> str:
    """Format a value as one line of JSON, or a string as it is, truncated to about ``limit`` characters."""
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    return text if limit is None or len(text) <= limit else cut_after(text, limit - 1)


def outcome_text(receipt: Mapping[str, Any]) -> str:
    """Describe the result of a committed action: "ok" with the modules' results, or the reason for its refusal."""
    results = [f"{module} returned {json.dumps(value)}" for module, value in receipt.get("results", {}).items()]
    refusal = f"{receipt['code']}: {receipt['message']}".removesuffix(": ")
    return "; ".join(["ok", *results]) if receipt["ok"] else with_remedy(refusal)


def _cell(value: object, style: str = "") -> Text:
    """Convert a value to a table cell. None becomes a dash. A line break is escaped, because it would forge a row."""
    cell = value if isinstance(value, Text) else Text("-" if value is None else str(value), style)
    escaped = _SEPARATORS.sub(lambda found: printable(found[0]), cell.plain)
    return cell if escaped == cell.plain else Text(escaped, cell.style)


def format_time(milliseconds: int) -> str:
    """Format a Unix time in milliseconds for display. Returns a dash for 0, which means never."""
    return format_utc(milliseconds) if milliseconds else "-"
