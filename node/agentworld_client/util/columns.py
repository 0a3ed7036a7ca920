"""Build flat table rows from built-in columns, such as the height, and user-defined fields."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

RowParts = tuple[Mapping[str, Any], Mapping[str, Any]]
"""The built-in columns and the user-defined fields of one row."""


def merge_columns(parts: Iterable[RowParts], *, prefix: str) -> list[dict[str, Any]]:
    """Merge the built-in columns and user-defined fields of each row into one dict, without losing a value.

    A field may have the name of a built-in column, such as ``height``. The field then keeps that name, because programs
    read it by it. If the two values differ in any row, the built-in value is added to all rows as
    ``prefix + "height"``, so that this column is complete.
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
    # == has no truth value for NumPy arrays, and treats True and 1 as equal.
    return first is not second and repr(first) != repr(second)
