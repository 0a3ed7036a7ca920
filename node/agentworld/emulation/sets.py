"""The ``set`` and ``frozenset`` of rules in CPython, which yield their items in the same order as in a module.

They are subclasses of the built-in types, which hold the items and answer every question that needs no order.
"""

# ruff: noqa: SLF001 - rules must see no public attribute that the built-in types lack

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Self

import agentworld
from agentworld.emulation.errors import NotReproducible
from agentworld.emulation.set_order import History, Step, Table


def _operator(method: str) -> Callable[[Any, Any], Any]:
    def apply(self: Any, other: Any) -> Any:
        return getattr(_Ordered, method)(self, other) if isinstance(other, (set, frozenset)) else NotImplemented

    return apply


def _in_place_operator(method: str) -> Callable[[Any, Any], Any]:
    def apply(self: Any, other: Any) -> Any:
        if not isinstance(other, (set, frozenset)):
            return NotImplemented
        getattr(Set, method)(self, other)
        return self

    return apply


class _Ordered:
    """The operations that both types have. ``_steps`` are the changes since ``_history``."""

    _built_in: Any
    _history: History | None = None
    _steps: list[Step]

    def _snapshot(self) -> History:
        if self._steps or self._history is None:
            self._history, self._steps = History(self._history, self._steps), []
        return self._history

    def _thaw(self) -> Set:
        """Return a mutable copy that has the same order."""
        result = Set.__new__(Set)
        set.update(result, self)
        result._history = self._snapshot()
        return result

    def _same_type(self, result: Set) -> Any:
        return FrozenSet._adopt(result) if isinstance(self, frozenset) else result

    def __iter__(self) -> Iterator[Any]:
        size = self._built_in.__len__(self)
        items = self._snapshot().table().order() if size > 1 else list(self._built_in.__iter__(self))
        return _while_unchanged(self, items, self._removals) if isinstance(self, Set) else iter(items)

    def __repr__(self) -> str:
        name, items = self._built_in.__name__, ", ".join(map(repr, self))
        if not items:
            return f"{name}()"
        return f"{{{items}}}" if isinstance(self, set) else f"{name}({{{items}}})"

    def copy(self) -> Any:
        return self._same_type(self._thaw())

    def union(self, *others: Iterable[Any]) -> Any:
        result = self._thaw()
        result.update(*others)
        return self._same_type(result)

    def difference(self, *others: Iterable[Any]) -> Any:
        result = self._thaw()
        result.difference_update(*others)
        return self._same_type(result)

    def symmetric_difference(self, other: Iterable[Any]) -> Any:
        result = self._thaw()
        result.symmetric_difference_update(other)
        return self._same_type(result)

    def intersection(self, *others: Iterable[Any]) -> Any:
        if not others or (others[0] is self and len(others) == 1):
            return self.copy()
        result = self._thaw()
        result.intersection_update(*others[others[0] is self :])
        return self._same_type(result)

    def isdisjoint(self, other: Iterable[Any]) -> bool:
        return bool(self._built_in.isdisjoint(self, unordered(other)))

    __or__ = _operator("union")
    __sub__ = _operator("difference")
    __xor__ = _operator("symmetric_difference")
    __and__ = _operator("intersection")


class Set(_Ordered, set[Any]):
    """The type that rules know as ``set``."""

    _built_in = set
    _removals = 0
    """Together with the size, this count tells a loop that the set has changed."""

    def __new__(cls, *_arguments: Any, **_keywords: Any) -> Self:  # a subclass need not call __init__
        self = set.__new__(cls)
        self._steps = []
        return self

    def __init__(self, items: Iterable[Any] = (), /):
        if items != ():
            Set.update(self, items)

    def __copy__(self) -> Set:
        return Set(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        result = memo[id(self)] = Set.__new__(type(self))
        Set.update(result, [copy.deepcopy(item, memo) for item in self])
        attributes = {
            name: value for name, value in vars(self).items() if name not in ("_history", "_removals", "_steps")
        }
        vars(result).update(copy.deepcopy(attributes, memo))
        return result

    def add(self, item: Any) -> None:
        if item not in self or isinstance(item, set):  # `in` takes a set for a frozenset, but add() does not
            set.add(self, item)
            self._steps.append((Table.add, (item,)))

    def discard(self, item: Any) -> None:
        if item in self:
            Set.remove(self, item)

    def remove(self, item: Any) -> None:
        set.remove(self, item)
        self._removals += 1
        self._steps.append((Table.remove, (frozenset(item) if isinstance(item, set) else item,)))

    def pop(self) -> Any:
        if not self:
            raise KeyError("pop from an empty set")
        item = next(_Ordered.__iter__(self))
        Set.remove(self, item)
        return item

    def clear(self) -> None:
        self._removals += bool(self)
        set.clear(self)
        self._history, self._steps = None, []

    def update(self, *others: Iterable[Any]) -> None:
        for other in others:
            self._apply(set.update, Table.add, other)

    def intersection_update(self, *others: Iterable[Any]) -> None:
        for other in others:
            if other is not self:
                if isinstance(other, Set | FrozenSet):
                    operation = Table.intersect_larger if len(other) > len(self) else Table.intersect
                    self._apply(set.intersection_update, operation, other)
                else:
                    self._apply(set.intersection_update, Table.intersect, _find_common(self, other))
                self._removals += 1  # a module builds a new table, even if no item is removed

    def difference_update(self, *others: Iterable[Any]) -> None:
        for other in others:
            if other is self:
                Set.clear(self)
            else:
                # Only the common items are recorded, because the other set may be large and may change later.
                common = set.intersection(self, other if isinstance(other, (set, frozenset)) else tuple(other))
                set.difference_update(self, common)
                self._removals += bool(common)
                self._steps.append((Table.remove, tuple(common)))

    def symmetric_difference_update(self, other: Iterable[Any]) -> None:
        if other is self:
            Set.clear(self)
            return
        other = other if isinstance(other, _Ordered) else Set(other)
        self._removals += not set.isdisjoint(self, other)
        self._apply(set.symmetric_difference_update, Table.toggle, other)

    def _apply(self, change: Callable[[Any, Any], None], operation: Callable[[Table, Any], None], other: Any) -> None:
        """Change the items with a method of ``set``, and record the corresponding operation of the table."""
        recorded: Sequence[Any] | History
        if isinstance(other, _Ordered):
            recorded = other._snapshot()
        else:
            recorded = other = tuple(other)
        change(self, other)
        self._steps.append((operation, recorded))

    __ior__ = _in_place_operator("update")
    __isub__ = _in_place_operator("difference_update")
    __ixor__ = _in_place_operator("symmetric_difference_update")
    __iand__ = _in_place_operator("intersection_update")


class FrozenSet(_Ordered, frozenset[Any]):
    """The type that rules know as ``frozenset``."""

    _built_in = frozenset

    def __new__(cls, items: Iterable[Any] = (), /) -> Self:
        return cls._adopt(Set(items))

    @classmethod
    def _adopt(cls, items: Set) -> Self:
        self = frozenset.__new__(cls, items)
        self._history, self._steps = items._snapshot(), []
        return self

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> FrozenSet:
        items = list(self)
        copies = [copy.deepcopy(item, memo) for item in items]
        return self if all(new is old for new, old in zip(copies, items, strict=True)) else FrozenSet(copies)


Set.__name__ = Set.__qualname__ = "set"  # rules and error messages can see the names
FrozenSet.__name__ = FrozenSet.__qualname__ = "frozenset"


def create_literal(items: tuple[Any, ...]) -> Set:
    """Return the set for a literal such as ``{1, 2}``, whose order differs from that of ``set([1, 2])``."""
    result = Set.__new__(Set)
    set.update(result, items)
    result._steps.append((Table.fill, items))
    return result


def unordered(items: Any) -> Any:
    """Return a set of a rule as a built-in set, whose order is arbitrary but costs nothing. Return others unchanged."""
    return set(items) if isinstance(items, _Ordered) else items


def call_by_rank(function: Any, items: Any, /, **options: Any) -> Any:
    """Call a function that a rule names ``sorted``, ``min`` or ``max``."""
    if isinstance(items, _Ordered) and function in (sorted, min, max):
        result = _rank_set(function, items, options)
    else:
        result = function(items, **options)
    if function is sorted and result and isinstance(result[0], _Ordered):
        # The operator < tests for a subset, so the result depends on the sorting algorithm unless the sets are nested.
        ascending = result[::-1] if options.get("reverse") else result
        if options.get("key") is None and not all(low <= high for low, high in itertools.pairwise(ascending)):
            raise NotReproducible("sets have no order among themselves; pass key=sorted")
    return result


def _rank_set(function: Any, items: _Ordered, options: dict[str, Any]) -> Any:
    """Call ``sorted``, ``min`` or ``max`` for a set. They need its order only if items have the same rank."""
    key, plain = options.get("key"), unordered(items)
    if key is None and set(map(type, plain)) in ({str}, {int}):
        return function(plain, **options)
    try:
        ordered = iter(items)
    except NotReproducible:
        draws = agentworld.script.draw
        ranks = sorted(plain if key is None else map(key, plain))
        deciding = {sorted: ranks, min: ranks[:2], max: ranks[-2:]}[function]
        if draws != agentworld.script.draw or not all(low < high for low, high in itertools.pairwise(deciding)):
            raise
        ordered = plain
    return function(ordered, **options)


def _find_common(source: Set, items: Iterable[Any]) -> dict[Any, None]:
    """Return the items that a set has too, in their order. An iterator is read only until all were found."""
    common: dict[Any, None] = {}
    for item in items:
        hash(item)  # `in` would take a set for a frozenset
        if item in source:
            common[item] = None
            if len(common) == len(source):
                break
    return common


def _while_unchanged(source: Set, items: list[Any], removals: int) -> Iterator[Any]:
    for item in items:
        if len(source) != len(items) or source._removals != removals:
            break
        yield item
    if len(source) != len(items) or source._removals != removals:
        raise RuntimeError("Set changed size during iteration")
