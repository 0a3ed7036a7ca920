"""Flat rows that combine our columns with the fields that a user has named."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

RowParts = tuple[Mapping[str, Any], Mapping[str, Any]]
"""Our columns of one row, and the user's fields."""


def merge_columns(parts: Iterable[RowParts], *, prefix: str) -> list[dict[str, Any]]:
    """Return flat rows in which no value is lost.

    A field keeps its name, because programs read it by that name. If it hides a different value of one of our columns
    in any row, all rows also get that column with the prefix, so that one column has one meaning in the whole table.
    """
    rows = list(parts)
    hidden = dict.fromkeys(
        name for columns, fields in rows for name in columns if name in fields and _differ(columns[name], fields[name])
    )
    if not hidden:
        return [{**columns, **fields} for columns, fields in rows]
    taken = {name for columns, fields in rows for name in (*columns, *fields)}
    aliases = {}
    for name in hidden:
        alias = prefix + name
        while alias in taken:
            alias = prefix + alias
        taken.add(alias)
        aliases[alias] = name
    return [
        {**columns, **{alias: columns[name] for alias, name in aliases.items()}, **fields} for columns, fields in rows
    ]


def as_fields(value: Any) -> Mapping[str, Any]:
    """Return the fields of a map. Any other value becomes the field ``value``."""
    return value if isinstance(value, Mapping) else {"value": value}


def _differ(first: Any, second: Any) -> bool:
    # A comparison of NumPy arrays has no truth value, and == takes True for 1.
    return first is not second and repr(first) != repr(second)
