"""Turn the events of a block into records, and records into flat rows for pandas or a CSV file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from agentworld_util.clock import format_iso
from agentworld_util.columns import ColumnNames, merge_row

ALIAS_PREFIX = "world_"
STANDARD_COLUMNS = ("height", "time_ms", "event")
ORIGIN_COLUMNS = ("action_id", "action_agent", "time_utc")


class Record(NamedTuple):
    """One event or one changed row: the built-in ``columns``, the user's ``fields``, and the values of its origin."""

    columns: Mapping[str, Any]
    fields: Mapping[str, Any]
    origin: tuple[str | None, str | None, str | None]


class BlockRecords:
    """Creates the records of one block document."""

    def __init__(self, block: Mapping[str, Any]):
        self._columns = {"height": block["height"], "time_ms": block["timestamp_ms"]}
        self._time = format_iso(block["timestamp_ms"])
        self._actors = {outcome["id"]: outcome["actor"] for outcome in block.get("outcomes", ())}

    def create(self, name: str, fields: Mapping[str, Any], *, cause: str, **columns: Any) -> Record:
        """Create a record. ``cause`` is the id of its action, or empty if no action has caused it."""
        origin = (cause or None, self._actors.get(cause), self._time)
        return Record({**self._columns, "event": name, **columns}, fields, origin)


class TableLayout:
    """Names the columns of a table, from the records that it has been shown with ``add``.

    A field always keeps its name. The columns of the origin come last. One of them gets a prefix if a field has its
    name and another value.
    """

    def __init__(self) -> None:
        self._names = ColumnNames(ALIAS_PREFIX)
        self._shadowed = set[str]()
        self._aliases: dict[str, str] = {}
        self._origin_names: tuple[str, ...] = ORIGIN_COLUMNS

    def add(self, records: Iterable[Record]) -> None:
        """Take the columns and fields of more records into account."""
        for columns, fields, origin in records:
            self._names.add(columns, fields)
            for name, value in zip(ORIGIN_COLUMNS, origin, strict=True):
                if name in fields and fields[name] != value:
                    self._shadowed.add(name)
        self._aliases = self._names.aliases()
        self._origin_names = tuple(
            self._names.unused_alias(name) if name in self._shadowed else name for name in ORIGIN_COLUMNS
        )

    def header(self) -> list[str]:
        """Return the names of all columns, in order."""
        names = self._names
        return list(
            dict.fromkeys([*STANDARD_COLUMNS, *names.columns, *self._aliases, *names.fields, *self._origin_names])
        )

    def row(self, record: Record) -> dict[str, Any]:
        """Return a record as one flat row."""
        columns, fields, origin = record
        row = merge_row(columns, fields, aliases=self._aliases)
        row.update(zip(self._origin_names, origin, strict=True))
        return row


def build_table(records: Iterable[Record]) -> list[dict[str, Any]]:
    """Return one flat row for each record."""
    layout, kept = TableLayout(), list(records)
    layout.add(kept)
    return [*map(layout.row, kept)]
