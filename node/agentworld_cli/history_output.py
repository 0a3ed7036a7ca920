"""Print the table of a history as CSV or JSON Lines."""

from __future__ import annotations

import csv
import json
import sys
from enum import StrEnum
from typing import Any

from agentworld_client.formats.pending_table import PendingTable
from agentworld_core.terminal import visible

_FORMULA_PREFIXES = ("=", "+", "-", "@", "＝", "＋", "－", "＠")
"""Characters that make a spreadsheet evaluate a cell as a formula, even after leading whitespace."""
_encode_line = json.JSONEncoder(separators=(",", ":"), default=str).encode
_encode_cell = json.JSONEncoder(ensure_ascii=False, default=str).encode


class TableFormat(StrEnum):
    """The output formats of ``agentworld events``."""

    csv = "csv"
    excel = "excel"
    json = "json"


def print_table(table: PendingTable, output: TableFormat) -> None:
    """Print all rows on standard output."""
    if output is TableFormat.json:
        for rows in table.read_batches():
            sys.stdout.write("".join([_encode_line(row) + "\n" for row in rows]))  # ASCII, so it needs no escaping
        return
    if output is TableFormat.excel:
        sys.stdout.write("\ufeff")  # Excel needs the byte order mark to recognize UTF-8.
    names, writer = table.layout.header(), csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(map(_csv_cell, names))
    empty_row = dict.fromkeys(names, "")
    for rows in table.read_batches(no_origin=""):
        writer.writerows((empty_row | _csv_cells(row)).values() for row in rows)


def _csv_cells(row: dict[str, Any]) -> dict[str, Any]:
    # Most values need no formatting, and a call for each of them would take a fifth of the command's time.
    return {
        name: value
        if (kind := type(value)) is int or (kind is str and value[:1].isalnum() and value.isprintable())
        else _csv_cell(value)
        for name, value in row.items()
    }


def _csv_cell(value: Any) -> str:
    """Format a value as a CSV cell, escaping text that a spreadsheet would evaluate (CSV injection)."""
    if isinstance(value, str):
        return f"'{visible(value)}" if value.lstrip().startswith(_FORMULA_PREFIXES) else visible(value)
    if type(value) is list and {*map(type, value)} == {int}:  # a position; the encoder takes five times as long
        return str(value)
    return visible(_encode_cell(value))
