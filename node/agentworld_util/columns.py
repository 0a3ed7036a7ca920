"""Build flat table rows from built-in columns, such as the height, and user-defined fields."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Any

RowParts = tuple[Mapping[str, Any], Mapping[str, Any]]
"""The built-in columns and the user-defined fields of one row."""


class ColumnNames:
    """Collects the names in a table's rows, in the order of their first appearance, and resolves their conflicts.

    A field may have the name of a built-in column, such as ``height``. The field then keeps that name, because programs
    read it by it. If the two values differ in any row, the built-in value gets the alias ``prefix + "height"``.
    """

    def __init__(self, prefix: str):
        self._prefix = prefix
        self.columns: dict[str, None] = {}
        self.fields: dict[str, None] = {}
        self._hidden: dict[str, None] = {}

    def add(self, columns: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
        """Take one more row into account."""
        for name in columns:
            self.columns[name] = None
            if name in fields and _differ(columns[name], fields[name]):
                self._hidden[name] = None
        for name in fields:
            self.fields[name] = None

    def aliases(self) -> dict[str, str]:
        """Return a map from each alias to the built-in column that a field hides."""
        aliases: dict[str, str] = {}
        for name in self._hidden:
            aliases[self.unused_alias(name, taken=aliases)] = name
        return aliases

    def unused_alias(self, name: str, *, taken: Container[str] = ()) -> str:
        """Return a name with the prefix, repeated as often as needed to differ from all other names."""
        alias = self._prefix + name
        while alias in self.columns or alias in self.fields or alias in taken:
            alias = self._prefix + alias
        return alias


def merge_columns(parts: Iterable[RowParts], *, prefix: str) -> list[dict[str, Any]]:
    """Merge the built-in columns and user-defined fields of each row into one dict, without losing a value.

    An alias of ``ColumnNames`` is added to all rows, so that this column is complete.
    """
    rows, names = list(parts), ColumnNames(prefix)
    for columns, fields in rows:
        names.add(columns, fields)
    aliases = names.aliases()
    return [merge_row(columns, fields, aliases=aliases) for columns, fields in rows]


def merge_row(columns: Mapping[str, Any], fields: Mapping[str, Any], *, aliases: Mapping[str, str]) -> dict[str, Any]:
    """Return one row: its built-in columns, their aliases, and its fields."""
    if not aliases:
        return {**columns, **fields}
    return {**columns, **{alias: columns[name] for alias, name in aliases.items()}, **fields}


def as_fields(value: Any) -> Mapping[str, Any]:
    """Return the fields of a map. Any other value becomes the field ``value``."""
    return value if isinstance(value, Mapping) else {"value": value}


def _differ(first: Any, second: Any) -> bool:
    # == has no truth value for NumPy arrays, and treats True and 1 as equal.
    return first is not second and repr(first) != repr(second)
