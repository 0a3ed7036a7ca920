"""The keys under which a node's index lists a block, and the keys that a filter looks up in it.

Every block with a matching event has one of the filter's keys in each of the three groups that is not empty. A row is
indexed as ``TABLE/KEY``, and under each prefix that ends with a slash. Its module is left out, because few modules
share the name of a table.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from agentworld_client.events import EventFilter, keys_of
from agentworld_core.world.modules.apply import MODULE_ROLLED_BACK, MODULE_ROWS_CHANGED

ANY_ROW = "*"
"""The key of a rollback, which does not list the rows that it restores."""


class SearchKeys(NamedTuple):
    """Event names with their dotted prefixes, agent ids, and rows."""

    kinds: Collection[str]
    agents: Collection[str]
    rows: Collection[str]


def index_keys(events: Iterable[tuple[str, Any, str | None]]) -> SearchKeys:
    """Return the keys of a block, given the kind, payload and actor of each event."""
    paths, rows = set[str](), set[str]()

    def note_rows() -> Iterator[tuple[str, Any, str | None]]:
        for event in events:
            if event[0] == MODULE_ROWS_CHANGED:
                paths.update(event[1]["rows"])
            elif event[0] == MODULE_ROLLED_BACK:
                rows.add(ANY_ROW)
            yield event

    kinds, agents = keys_of(note_rows())
    while paths:
        rows |= paths
        paths = {path[: path.rfind("/", 0, -1) + 1] for path in paths} - {""}
    return SearchKeys(kinds, agents, rows)


def search_keys(wanted: EventFilter) -> SearchKeys:
    """Return the keys to look up for a filter."""
    return SearchKeys(*wanted.keys, () if wanted.row is None else _row_keys(wanted.row))


def _row_keys(row: str) -> Collection[str]:
    """Return the key for each way in which ``EventFilter.takes_row`` can read a row, with and without a module."""
    first, _, rest = row.partition("/")
    keys = {row, ANY_ROW}
    if "." in first:
        keys.add(row.partition(".")[2])
    if "/" in rest:
        keys.add(rest)
        if first == "row":
            keys.add(rest.partition("/")[2])
    return () if "" in keys else keys  # "row/MODULE/" selects all tables
