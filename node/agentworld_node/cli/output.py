"""Output of commands: tables and progress for people, JSON for programs."""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import rich.text
from rich.console import Console
from rich.text import Text

from agentworld_client.util.clock import format_utc
from agentworld_client.util.redaction import redact_urls
from agentworld_core.errors import AgentWorldError
from agentworld_core.terminal import visible
from agentworld_node.cli.formats import Output
from agentworld_node.util.logs import PlainFormatter

PIPE_WIDTH = 160
"""Columns where the output is not a terminal: enough for a hash and its name on one line."""

WIDEST = 64
"""Columns of a cell that others are aligned with: a longer one would fill all other rows with blanks."""

# All text that rich prints passes here. It would drop a few control characters, and a terminal would obey the others.
rich.text.strip_control_codes = visible  # type: ignore[attr-defined, assignment]
if logging.lastResort is not None:  # what prints the warnings of commands that keep no log
    logging.lastResort.setFormatter(PlainFormatter())

console = Console(highlight=False, soft_wrap=True, width=None if sys.stdout.isatty() else PIPE_WIDTH)
errors = Console(stderr=True, highlight=False, soft_wrap=True)


def print_pairs(title: str, pairs: Iterable[tuple[str, object]]) -> None:
    """Prints a title and a line for each fact, whole, so that what is copied from a narrow terminal is whole too."""
    console.print(Text(title, "italic"))
    console.print(_aligned([[Text(name, "bold"), _cell(value)] for name, value in pairs]))


def print_rows(columns: Sequence[str], rows: Sequence[Sequence[object]], *, empty: str = "") -> None:
    """Prints a table with a header, each row on one line; ``empty`` is what to say instead where there is no row."""
    console.print(rows_text(columns, rows) if rows or not empty else empty)


def rows_text(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Text:
    """Returns a table with a header; a cell that is a Text keeps its style."""
    return _aligned([[Text(column, "bold") for column in columns], *(list(map(_cell, row)) for row in rows)])


def _aligned(rows: Sequence[Sequence[Text]]) -> Text:
    """Returns the rows as lines, each column as wide as its widest cell, of those that are no wider than a hash."""
    widths = [
        max((cell.cell_len for cell in column if cell.cell_len <= WIDEST), default=0)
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
    if output == Output.json:  # or that of a command with forms of its own
        document = {
            name: redact_urls(part) if isinstance(part, str) else part for name, part in error.as_dict().items()
        }
        sys.stderr.write(json.dumps({"error": document}, separators=(",", ":")) + "\n")
    else:
        errors.print(
            Text.assemble(("error", "bold red"), " ", (f"({error.code})", "dim"), f" {redact_urls(str(error))}")
        )


def value_text(value: Any, *, limit: int | None = 400) -> str:
    """Returns data as JSON on one line, cut to a length that a table can bear; text stays as it is."""
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    return text if limit is None or len(text) <= limit else text[: limit - 1] + "…"


def outcome_text(receipt: Mapping[str, Any]) -> str:
    """Returns what came of an action that is committed: what modules answer, or why it was refused."""
    answers = [f"{module} answers {json.dumps(answer)}" for module, answer in receipt.get("results", {}).items()]
    refusal = f"{receipt['code']}: {receipt['message']}".removesuffix(": ")
    return "; ".join(["ok", *answers]) if receipt["ok"] else refusal


def _cell(value: object) -> Text:
    """Returns a cell with the text as it is: what agents and nodes say is no markup."""
    return value if isinstance(value, Text) else Text("-" if value is None else str(value))


def moment(milliseconds: int) -> str:
    """Returns a moment as people read it, ``-`` for never."""
    return format_utc(milliseconds) if milliseconds else "-"


def brief_text(value: Any, limit: int = 66) -> str:
    return value_text(value, limit=limit).replace("\n", r"\n")
