"""Check given rows against the schema of their table, and give their values the declared types.

Single values are judged and described by the functions for payloads. A file or a data frame cannot tell 3 from 3.0, a
list from a tuple, or an empty cell from an absent field, so the declared type decides these.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from agentworld.row_schemas import Schema
from agentworld_core.errors import InvalidField
from agentworld_core.world.payloads import fits, meaning
from agentworld_util.numpy_values import fits_float, is_whole_float

_Path = tuple[str | int, ...]
_EITHER = "correct the data or the table's type"


class _Mismatch(Exception):
    """A part of a row that lacks its declared type."""

    def __init__(self, path: _Path, problem: str, *, remedy: str = _EITHER, is_numeral: bool = False):
        super().__init__(f"{'.'.join(map(str, path)) or 'the row'} {problem}")
        self.path, self.remedy, self.is_numeral = path, remedy, is_numeral


def conform_rows(schema: Schema, rows: Mapping[str, Any], field: str) -> dict[str, Any]:
    """Return the rows with their declared types. Raises InvalidField with the key and the column of a wrong value."""
    converted = {}
    blamed: tuple[str, _Mismatch] | None = None
    for key, row in rows.items():
        try:
            converted[key] = _convert(schema, row, ())
        except _Mismatch as mismatch:
            # One word in a column of numbers makes pandas read all its cells as text, so look for that word.
            if blamed is None or (mismatch.path == blamed[1].path and not mismatch.is_numeral):
                blamed = key, mismatch
            if not blamed[1].is_numeral:
                break
    if blamed:
        raise InvalidField(str(blamed[1]), field=f"{field}[{blamed[0]!r}]", remedy=blamed[1].remedy)
    return converted


def _convert(schema: Schema, value: Any, path: _Path) -> Any:
    if "anyOf" in schema:
        return _convert_union(schema, value, path)
    if "bytes" in schema and not isinstance(value, bytes):
        raise _describe_mismatch(schema, value, path)
    if "properties" in schema and isinstance(value, dict):
        return _convert_fields(schema, value, path)
    if schema.get("type") == "array" and isinstance(value, list | tuple):
        return _convert_items(schema, value, path)
    if "additionalProperties" in schema and isinstance(value, dict):
        return {key: _convert(schema["additionalProperties"], item, (*path, key)) for key, item in value.items()}
    reading = _convert_number(schema, value)
    if not fits(schema, reading):
        raise _describe_mismatch(schema, value, path)
    return reading


def _convert_number(schema: Schema, value: Any) -> Any:
    if "enum" in schema and type(value) in (int, float):
        equal = [choice for choice in schema["enum"] if type(choice) in (int, float) and choice == value]
        return equal[0] if equal else value
    if schema.get("type") == "number" and type(value) is int and fits_float(value):
        return float(value)
    return int(value) if schema.get("type") == "integer" and is_whole_float(value) else value


def _convert_items(schema: Schema, items: list[Any] | tuple[Any, ...], path: _Path) -> list[Any] | tuple[Any, ...]:
    if not fits({**schema, "items": {}}, list(items)):
        raise _describe_mismatch(schema, items, path)
    schemas = schema.get("prefixItems") or [schema.get("items", {})] * len(items)
    converted = [_convert(schemas[index], item, (*path, index)) for index, item in enumerate(items)]
    return tuple(converted) if "tuple" in schema else converted


def _convert_union(schema: Schema, value: Any, path: _Path) -> Any:
    readings, within = [], []
    for choice in schema["anyOf"]:
        try:
            readings.append(reading := _convert(choice, value, path))
        except _Mismatch as mismatch:
            if len(mismatch.path) > len(path):
                within.append(mismatch)
        else:
            if type(reading) is type(value):
                return reading
    if readings:
        return readings[0]
    if value == "" and {"enum": [None]} in schema["anyOf"]:  # the module csv reads an empty cell in this way
        return None
    raise within[0] if len(within) == 1 else _describe_mismatch(schema, value, path)


def _convert_fields(schema: Schema, row: dict[str, Any], path: _Path) -> dict[str, Any]:
    """Convert the fields of a ``TypedDict``. Further fields stay, unless they look like a misspelled one."""
    fields, required = schema["properties"], schema["required"]
    unknown = {name.strip().lower(): name for name in row if name not in fields}
    for name in fields:
        if name in row:
            continue
        if close := difflib.get_close_matches(name.lower(), unknown, 1, cutoff=0.8):
            raise _Mismatch((*path, name), f"is missing, but there is {unknown[close[0]]!r}", remedy="rename that one")
        if name in required:
            raise _Mismatch((*path, name), f"is missing among {', '.join(row)[:200] or 'no fields'}")
    converted = {}
    for name, value in row.items():
        try:
            converted[name] = _convert(fields.get(name, {}), value, (*path, name))
        except _Mismatch:
            if name in required or value not in (None, ""):
                raise
    return converted


def _describe_mismatch(schema: Schema, value: Any, path: _Path) -> _Mismatch:
    expected, remedy, is_numeral = _describe(schema), _EITHER, False
    choices = schema.get("anyOf", [schema])
    if isinstance(value, str) and any(choice.get("type") in ("integer", "number") for choice in choices):
        with suppress(ValueError):
            float(value)
            remedy, is_numeral = "convert the text to a number, or read the file with pandas.read_csv", True
    elif value is None:
        remedy = "fill in the value, or add `| None` to its type"
    elif isinstance(value, int | float) and any(choice.get("type") == "string" for choice in choices):
        remedy = "read the column as text, as with dtype={...: str} of pandas.read_csv"
    return _Mismatch(path, f"must be {expected}, not {value!r:.80}", remedy=remedy, is_numeral=is_numeral)


def _describe(schema: Schema) -> str:
    if "anyOf" in schema:
        return " or ".join(map(_describe, schema["anyOf"]))
    if schema == {"enum": [None]}:
        return "None"
    return "bytes" if "bytes" in schema else meaning(schema)
