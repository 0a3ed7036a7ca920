"""Text output of commands with rich: consoles, tables, errors and the formatting of values.

Values may come from untrusted agents and nodes, so cells are never interpreted as markup, and control characters are
escaped.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import rich.text
from rich.console import Console
from rich.text import Text

from agentworld_cli.formats import Output
from agentworld_client.scripts.fuel_advice import with_remedy
from agentworld_core.errors import AgentWorldError
from agentworld_core.terminal import visible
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

console = Console(highlight=False, soft_wrap=True, width=None if sys.stdout.isatty() else PIPE_WIDTH)
errors = Console(stderr=True, highlight=False, soft_wrap=True)


def print_pairs(title: str, pairs: Iterable[tuple[str, object]]) -> None:
    """Print a title and one line for each label and value.

    Lines are neither wrapped nor truncated, so values can be copied intact from a narrow terminal.
    """
    console.print(Text(title, "italic"))
    console.print(_align([[Text(name, "bold"), _cell(value)] for name, value in pairs]))


def print_rows(columns: Sequence[str], rows: Sequence[Sequence[object]], *, empty: str = "") -> None:
    """Print a table with a header and one line per row.

    If there are no rows and ``empty`` is set, print that instead.
    """
    console.print(rows_text(columns, rows) if rows or not empty else empty)


def rows_text(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Text:
    """Format a table with a header as rich text. A cell that is already a Text keeps its style."""
    return _align([[Text(column, "bold") for column in columns], *(list(map(_cell, row)) for row in rows)])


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
    errors.print(Text.assemble(("warning", "yellow"), f" {message}"))


def roles_text(roles: Iterable[str]) -> str:
    """Format the roles of a member, without the long ``name=value`` entries that hold a party's address and key."""
    return ", ".join(role for role in roles if "=" not in role)


def value_text(value: Any, *, limit: int | None = 400) -> str:
    """Format a value as one line of JSON, or a string as it is, truncated to ``limit`` characters."""
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    return text if limit is None or len(text) <= limit else text[: limit - 1] + "…"


def outcome_text(receipt: Mapping[str, Any]) -> str:
    """Describe the result of a committed action: "ok" with the modules' results, or the reason for its refusal."""
    results = [f"{module} returned {json.dumps(value)}" for module, value in receipt.get("results", {}).items()]
    refusal = f"{receipt['code']}: {receipt['message']}".removesuffix(": ")
    return "; ".join(["ok", *results]) if receipt["ok"] else with_remedy(refusal)


def _cell(value: object) -> Text:
    """Convert a value to a table cell without interpreting markup. None becomes a dash."""
    return value if isinstance(value, Text) else Text("-" if value is None else str(value))


def format_time(milliseconds: int) -> str:
    """Format a Unix time in milliseconds for display. Returns a dash for 0, which means never."""
    return format_utc(milliseconds) if milliseconds else "-"


def brief_text(value: Any, limit: int = 66) -> str:
    """Format a value for a narrow table cell: truncated to ``limit`` characters, with line breaks escaped."""
    return value_text(value, limit=limit).replace("\n", r"\n")
