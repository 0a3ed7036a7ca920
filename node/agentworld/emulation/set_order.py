"""Compute the order in which a set of ``python.wasm`` yields its items.

Such a set is a hash table with linear probing that grows as it fills, so its order depends on every operation that has
built it. Most sets are only used for membership tests. A set therefore just records its operations in a ``History``,
and they are replayed on a ``Table`` when a rule needs the order.
"""

# ruff: noqa: SLF001 - histories read each other

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from agentworld.emulation.hashing import hash_of

_CAPACITIES = (
    2, 4, 6, 8, 10, 12, 17, 23, 29, 37, 47, 59, 73, 97, 127, 167, 223, 293, 389, 521, 691, 919, 1223, 1627, 2161, 3229,
    4831, 7243, 10861, 16273, 24407, 36607, 54907,
)  # fmt: skip
_LARGE = 1300
"""A table with this many slots scatters its hashes, and grows when three quarters are taken."""


class Table:
    """The slots of a set's items. Each method that takes items is an operation of a ``History``."""

    def __init__(self) -> None:
        self.slots: dict[Any, int] = {}
        self._hashes: dict[Any, int] = {}
        self._taken = bytearray()

    def copy(self) -> Table:
        table = Table()
        table.slots, table._hashes, table._taken = self.slots.copy(), self._hashes.copy(), self._taken.copy()
        return table

    def order(self) -> list[Any]:
        return sorted(self.slots, key=self.slots.__getitem__)

    def fill(self, items: Sequence[Any]) -> None:
        """Start with the items of a literal such as ``{1, 2}``, which gets one slot for each of them."""
        self._reset(len(items))
        self.add(items)

    def add(self, items: Iterable[Any]) -> None:
        for item in items:
            if item not in self.slots:
                capacity = len(self._taken)
                if len(self.slots) >= (capacity if capacity < _LARGE else capacity // 4 * 3):
                    self._grow()
                self._hashes[item] = hash_of(item) & 0xFFFF_FFFF
                self._place((item,))

    def remove(self, items: Iterable[Any]) -> None:
        for item in items:
            if item in self.slots:
                self._taken[self.slots.pop(item)] = 0
                del self._hashes[item]

    def toggle(self, items: Iterable[Any]) -> None:
        for item in items:
            (self.remove if item in self.slots else self.add)((item,))

    def intersect(self, items: Iterable[Any]) -> None:
        common = [item for item in items if item in self.slots]
        self._reset(0)
        self._hashes = {}
        self.add(common)

    def intersect_larger(self, items: Iterable[Any]) -> None:
        """Intersect with a larger set. Of two equal items, such as 1 and 1.0, this table keeps its own."""
        own = {item: item for item in self.slots}
        self.intersect([own[item] for item in items if item in own])

    def _reset(self, capacity: int) -> None:
        self.slots, self._taken = {}, bytearray(capacity)

    def _grow(self) -> None:
        items, needed = self.order(), len(self._taken) + 1
        self._reset(next((capacity for capacity in _CAPACITIES if capacity >= needed), (needed + needed // 2) | 1))
        self._place(items)

    def _place(self, items: Iterable[Any]) -> None:
        """Put each item into the first free slot from its hash on."""
        slots, hashes, taken, capacity = self.slots, self._hashes, self._taken, len(self._taken)
        for item in items:
            slot = hashes[item]
            if slot >= capacity >= _LARGE:
                slot = (slot * 2654435761 & 0xFFFF_FFFF) >> 4
            slot %= capacity
            if taken[slot] and (slot := taken.find(0, slot)) < 0:
                slot = taken.find(0)
            slots[item] = slot
            taken[slot] = 1


Step = tuple[Callable[[Table, Any], None], "Sequence[Any] | History"]
"""A method of ``Table`` and its items. A ``History`` stands for the items of another set."""


class History:
    """A set at one moment: an earlier history, or None for an empty set, and the steps since then."""

    __slots__ = ("_earlier", "_steps", "_table")

    def __init__(self, earlier: History | None, steps: Sequence[Step]):
        self._earlier, self._steps = earlier, steps
        self._table: Table | None = None

    def table(self) -> Table:
        """Return the table, which must not be changed. Raises NotReproducible if the hash of an item is unknown."""
        pending = [self]  # a loop that joins sets builds a longer chain than recursion could follow
        while self._table is None:
            history = pending[-1]
            inputs = (history._earlier, *(items for _, items in history._steps))
            missing = [other for other in inputs if isinstance(other, History) and other._table is None]
            if missing:
                pending += missing
            else:
                pending.pop()._replay()
        return self._table

    def _replay(self) -> None:
        if self._table is None:
            table = Table() if self._earlier is None else self._earlier.table().copy()
            for operation, items in self._steps:
                operation(table, items.table().order() if isinstance(items, History) else items)
            self._table, self._earlier, self._steps = table, None, ()
