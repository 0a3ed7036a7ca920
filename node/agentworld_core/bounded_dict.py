"""A dict with a maximum number of entries, for caches and for tables that peers could otherwise grow without limit."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Self


class BoundedDict[K, V](OrderedDict[K, V]):
    """An ordered dict that evicts its oldest entries when it has more than ``max_size``.

    Eviction is first in, first out: reading or overwriting an entry does not renew it. For least-recently-used
    eviction, call ``move_to_end`` on each use. The class is not thread-safe.

    Lookups run in C, but each assignment costs a Python call. Tables that are written for every action therefore use a
    plain ``OrderedDict``, and trim it once per batch.
    """

    def __init__(self, *, max_size: int):
        super().__init__()
        self.max_size = max_size

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self._evict()

    def set_all(self, items: Iterable[tuple[K, V]]) -> None:
        """Set all items first, and only then evict the oldest entries."""
        for key, value in items:
            super().__setitem__(key, value)
        self._evict()

    # The inherited copy and pickle support would call the constructor without max_size.

    def copy(self) -> Self:
        duplicate = type(self)(max_size=self.max_size)
        duplicate.set_all(self.items())
        return duplicate

    def __reduce__(self) -> tuple[Any, ...]:
        return _create_empty, (self.max_size,), None, None, iter(self.items())

    def _evict(self) -> None:
        while len(self) > self.max_size:
            self.popitem(last=False)


def _create_empty(max_size: int) -> BoundedDict[Any, Any]:
    return BoundedDict(max_size=max_size)
