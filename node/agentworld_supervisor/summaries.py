"""Shorten output that would repeat the same message for many resources. JSON output lists them all."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable

MAX_REPEATS = 10
"""The number of alike items that are shown one by one."""


def group_alike[T](items: Iterable[T], key: Callable[[T], Hashable]) -> list[list[T]]:
    """Return a list for each line of output, in order. Items with the same key share a line if they are too many."""
    groups: dict[Hashable, list[T]] = {}
    keyed = [(groups.setdefault(key(item), []), item) for item in items]
    for group, item in keyed:
        group.append(item)
    lines = []
    for group, item in keyed:
        if len(group) <= MAX_REPEATS:
            lines.append([item])
        elif item is group[0]:
            lines.append(group)
    return lines
