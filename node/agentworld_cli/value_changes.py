"""Describe the difference between two values as text, for ``debug``, ``diff`` and ``compare``."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

from agentworld_client.formats.json_format import document
from agentworld_client.formats.key_order import ORDER_FIELD, find_reordering
from agentworld_core.text_pairs import count_common, shorten_pair

ABSENT: Any = object()
"""Stands for a key or a field that does not exist, because None is a value."""

_SHORT_LIST_LENGTH = 60
"""A list with at most this many characters, such as a position, is easier to read as a whole than item by item."""
_encode = json.JSONEncoder(ensure_ascii=False).encode


def describe_change(path: str, before: Any, after: Any, *, limit: int | None = None) -> Iterator[str]:
    """Yield a line for each field that differs, so that one number is not lost in a large state.

    With ``limit``, each value is shortened to about that many characters.
    """
    if isinstance(before, dict) and isinstance(after, dict):
        for name in before | after:
            field = field_path(path, name)
            yield from describe_change(field, before.get(name, ABSENT), after.get(name, ABSENT), limit=limit)
        if orders := find_reordering(before, after):
            yield _format_line(f"{path} {ORDER_FIELD}".lstrip(), *map(format_json, orders), limit=limit)
        return
    old, new = format_json(before), format_json(after)
    if old == new:
        return
    if (
        type(before) is type(after)
        and isinstance(before, list | tuple)
        and max(len(old), len(new)) > _SHORT_LIST_LENGTH
    ):
        yield from _describe_items(path, before, after, limit=limit)
    else:
        yield _format_line(path, old, new, limit=limit)


def field_path(path: str, name: str) -> str:
    """Return the path of a field in the value at ``path``. A plain name needs no brackets at the start of a path."""
    return name if not path and name.isidentifier() else f"{path}[{format_json(name)}]"


def _describe_items(path: str, before: Sequence[Any], after: Sequence[Any], *, limit: int | None) -> Iterator[str]:
    """Yield the changed items of a list, or the replaced slice if its length has changed."""
    if len(before) == len(after):
        for index, (old, new) in enumerate(zip(before, after, strict=True)):
            yield from describe_change(f"{path}[{index}]", old, new, limit=limit)
        return
    old_items, new_items = list(map(format_json, before)), list(map(format_json, after))
    start = count_common(old_items, new_items)
    kept = count_common(old_items[start:][::-1], new_items[start:][::-1])
    removed, added = before[start : len(before) - kept], after[start : len(after) - kept]
    yield _format_line(f"{path}[{start}:{start + len(removed)}]", format_json(removed), format_json(added), limit=limit)


def _format_line(path: str, old: str, new: str, *, limit: int | None) -> str:
    change = " → ".join((old, new) if limit is None else shorten_pair(old, new, limit=limit))
    return f"{path}: {change}" if path else change


def format_json(value: Any) -> str:
    """Format a value as one line of JSON, in which a string cannot imitate a number or another line.

    A tuple is in parentheses, because a rule can tell it from a list.
    """
    if isinstance(value, dict):
        return "{" + ", ".join(f"{format_json(key)}: {format_json(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(format_json, value))}]"
    if isinstance(value, tuple):
        return f"({', '.join(map(format_json, value))}{',' if len(value) == 1 else ''})"
    return "(absent)" if value is ABSENT else _encode(document(value))
