"""Give each call of a resident script the objects that its top level has created, as a module does.

Executing the script again would take a hundred times as long as a rule. ``Memory`` instead keeps a shallow copy of each
object that a rule may change (``escapes``), and writes it back before the next call. Most scripts have no such object.
Of a large table that rules reach only by key, just the items that a call has taken are restored.
"""

from __future__ import annotations

import contextlib
import functools
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any

from agentworld.emulation.sets import Set
from agentworld.fast.escapes import Uses

Undo = Callable[[], object]
SCALARS = frozenset({int, float, complex, str, bytes, bool, range, type(None)})
_CONTAINERS = (list, dict, set, deque, bytearray)
_WRAPPED: dict[type, tuple[str, ...]] = {
    BuiltinMethodType: ("__self__",),
    MethodType: ("__self__", "__func__"),
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    property: ("fget", "fset"),
    functools.partial: ("func", "args", "keywords"),
    functools.cached_property: ("func",),
    type({0: 0}.values()): ("mapping",),
}
_FEW_OBJECTS = 16
_MAX_DEPTH = 16
_MANY_ITEMS = 5000
_ITEMS_PER_OBJECT = 20  # restoring an empty object takes about as long as restoring this many items


class Memory:
    """The objects of one execution of a script. ``namespaces`` has the global variables of its files, by module."""

    def __init__(self, namespaces: dict[str, dict[str, Any]], uses: Uses):
        self.namespaces, self.uses = namespaces, uses
        self.pending: list[Undo] = []
        """The steps that ``reset`` will take. The list is never replaced, so that a loop can test it cheaply."""
        self.changeable: dict[int, Any] = {}
        """The objects that rules may change, by id."""
        self.costly: list[tuple[str, str]] = []
        """The module and the name of each variable that takes much longer to restore than a usual rule runs."""
        self._permanent: list[Undo] = []

    def record(self, rules: Iterable[Any]) -> bool:
        """Copy the objects that rules may change. Return False if one cannot be restored, such as an iterator."""
        variables = [pair for namespace in self.namespaces.values() for pair in _without_special(namespace)]
        reachable = self.walk([*rules, *(value for name, value in variables if self._is_used(name))])
        if any(issubclass(kind, Iterator) for kind in set(map(type, reachable))):
            return False
        for value in reachable:
            if isinstance(value, defaultdict):  # reading a missing key appends it
                self.repeat([functools.partial(_truncate, value, len(value))])
            if type(value) not in (list, tuple, dict):
                self._mark(self._find_hidden_changes(value))
        tables = []
        for namespace in self.namespaces.values():
            for name, value in _without_special(namespace):
                objects = self._find_changeable(name, value)
                if len(objects) > _FEW_OBJECTS and self._is_reached_by_key(name, value):
                    tables.append((namespace, name, objects))
                else:
                    self._mark(objects)
                    if _count_items(objects) > _MANY_ITEMS:
                        self.costly.append((namespace["__name__"], name))
        lending = [table for table in tables if id(table[0][table[1]]) not in self.changeable]
        self._mark(
            item for namespace, name, objects in tables if id(namespace[name]) in self.changeable for item in objects
        )
        self.repeat(self._save(self.changeable.values()))
        for namespace, name, objects in lending:
            self._mark(objects)
            namespace[name] = self._create_lending_table(namespace[name])
        return True

    def repeat(self, steps: list[Undo]) -> None:
        """Take these steps at every reset."""
        self._permanent += steps
        self.pending[:0] = steps

    def reset(self) -> None:
        """Undo the changes of the last call. The oldest copy of an object is written last."""
        for undo in reversed(self.pending):
            undo()
        self.pending[:] = self._permanent

    def lend(self, value: Any) -> Any:
        """Return a value, and restore it with all its parts at the next reset."""
        if type(value) is list and SCALARS.issuperset(map(type, value)):
            self.pending.append(_save_items(value))
        elif type(value) not in SCALARS:
            self.pending += self._save(self.walk([value]))
        return value

    def walk(self, values: Iterable[Any]) -> list[Any]:
        """Return the objects that some values consist of, without scalars and the globals of functions."""
        found: dict[int, Any] = {}
        pending = [*values]
        for value in pending:
            if type(value) not in SCALARS and id(value) not in found:
                found[id(value)] = value
                pending += self._items_of(value)
                if type(value) not in (list, tuple, dict):
                    pending += self._hidden_parts_of(value)
        return [*found.values()]

    def select(self, value: Any, may_change: Callable[[int], bool]) -> list[Any]:
        """Return the mutable objects within a value at the depths for which ``may_change`` is true."""
        found, level = [], [value]
        for depth in range(_MAX_DEPTH):
            mutable = [item for item in level if isinstance(item, _CONTAINERS) or self._has_attributes(item)]
            if mutable and may_change(depth):
                found += mutable
            level = [
                *{
                    id(part): part for item in level for part in self._items_of(item) if type(part) not in SCALARS
                }.values()
            ]
            if not level:
                return found
        return found + self.walk(level)

    def is_own(self, value: Any) -> bool:
        """Return whether a value is a function, a class or a module of the script."""
        if isinstance(value, FunctionType):
            return value.__globals__.get("__name__") in self.namespaces
        if isinstance(value, ModuleType):
            return value.__name__ in self.namespaces
        return isinstance(value, type) and value.__module__ in self.namespaces

    def _has_attributes(self, value: Any) -> bool:
        return type(value).__module__ in self.namespaces

    def _is_used(self, name: str) -> bool:
        return self.uses.is_reflective or bool(self.uses.of(name))

    def _mark(self, objects: Iterable[Any]) -> None:
        self.changeable |= {id(item): item for item in objects}

    def _find_changeable(self, name: str, value: Any) -> list[Any]:
        return self.select(value, functools.partial(self.uses.may_change, self.uses.of(name)))

    def _is_reached_by_key(self, name: str, value: Any) -> bool:
        uses = self.uses
        if type(value) not in (list, dict, tuple) or uses.may_change(uses.of(name), 0):
            return False
        others = [use for use in uses.of(name) if not uses.is_indexed(use)]
        return not self.select(value, functools.partial(uses.may_change, others))

    def _create_lending_table(self, table: Any) -> Any:
        methods = {
            "__getitem__": lambda _, key: self.lend(table[key]),
            "get": lambda _, *key: self.lend(table.get(*key)),
        }
        return type(type(table).__name__, (type(table),), methods)(table)

    def _find_hidden_changes(self, value: Any) -> Iterator[Any]:
        """Yield the objects that may change through a value, even if the script only reads or calls that value."""
        if type(value) in _WRAPPED:
            for part in self._hidden_parts_of(value):
                yield from self.select(part, lambda _: True)
        elif self._has_attributes(value):
            yield from self._find_changes_by_methods(value)
        elif self.is_own(value):
            if isinstance(value, FunctionType):
                yield from (cell for name, cell in _cells_of(value) if name in self.uses.nonlocals)
            elif self.uses.sets_attributes:
                yield value
            for name, part in _variables_of(value):
                yield from self.walk([part]) if self.uses.is_reflective else self._find_changeable(name, part)

    def _find_changes_by_methods(self, value: Any) -> Iterator[Any]:
        for kind in filter(self.is_own, type(value).__mro__):
            for name, member in vars(kind).items():
                is_method = self.is_own(member) and name not in ("__init__", "__post_init__")
                if isinstance(member, functools.cached_property) or (is_method and "super" in _names_in(member)):
                    yield from self.select(value, lambda _: True)
                elif is_method or isinstance(member, property) or hasattr(member, "__wrapped__"):
                    yield from self.select(value, functools.partial(self.uses.may_change, self.uses.of_self(name)))

    def _items_of(self, value: Any) -> Iterable[Any]:
        if type(value) in (list, tuple):
            return value  # type: ignore[no-any-return]
        items = [*_attributes_of(value).values()] if self._has_attributes(value) else []
        if isinstance(value, dict):
            return [*items, *dict.keys(value), *dict.values(value)]
        kind: Any
        for kind in (list, tuple, set, frozenset, deque):
            if isinstance(value, kind):
                items += kind.__iter__(value)
        return items

    def _hidden_parts_of(self, value: Any) -> list[Any]:
        if type(value) in _WRAPPED:
            return [
                dict(value.mapping) if name == "mapping" else getattr(value, name) for name in _WRAPPED[type(value)]
            ]
        if self.is_own(value):
            return [*(part for _, part in _variables_of(value)), *getattr(value, "__bases__", ())]
        if self._has_attributes(value):
            return [type(value)]
        return [getattr(value, name, None) for name in ("__wrapped__", "default_factory")]

    def _save(self, objects: Iterable[Any]) -> list[Undo]:
        steps: list[Undo] = []
        for value in objects:
            if isinstance(value, _CONTAINERS):
                steps.append(_save_items(value))
            if isinstance(value, CellType):
                steps.append(functools.partial(setattr, value, "cell_contents", value.cell_contents))
            elif self._has_attributes(value) or (self.is_own(value) and not isinstance(value, FunctionType)):
                steps.append(_save_attributes(value))
        return steps


def _count_items(objects: list[Any]) -> int:
    return _ITEMS_PER_OBJECT * len(objects) + sum(len(item) for item in objects if isinstance(item, _CONTAINERS))


def _truncate(items: dict[Any, Any], size: int) -> None:
    while len(items) > size:
        items.popitem()


def _names_in(member: Any) -> tuple[str, ...]:
    return member.__code__.co_names if isinstance(member, FunctionType) else ()


def _without_special(variables: Any) -> list[tuple[str, Any]]:
    return [(name, value) for name, value in variables.items() if not name.endswith("__") or callable(value)]


def _cells_of(function: FunctionType) -> Iterator[tuple[str, CellType]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        if cell != CellType():  # the cell of a variable that was never assigned is empty
            yield name, cell


def _variables_of(owner: Any) -> list[tuple[str, Any]]:
    """Return the attributes of a class or a module, or the defaults and the closure of a function, with their names."""
    if not isinstance(owner, FunctionType):
        mangled = f"_{owner.__name__.lstrip('_')}__"
        return [(name.replace(mangled, "__"), value) for name, value in _without_special(vars(owner))]
    parameters = owner.__code__.co_varnames[: owner.__code__.co_argcount]
    return [
        *zip(reversed(parameters), reversed(owner.__defaults__ or ()), strict=False),
        *(owner.__kwdefaults__ or {}).items(),
        *((name, cell.cell_contents) for name, cell in _cells_of(owner)),
    ]


def _attributes_of(value: Any) -> dict[str, Any]:
    attributes = dict(getattr(value, "__dict__", ()))
    for name in getattr(type(value), "__slots__", ()):
        with contextlib.suppress(AttributeError):  # the slot is empty
            attributes[name] = getattr(value, name)
    return attributes


def _save_attributes(value: Any) -> Undo:
    saved = _attributes_of(value)
    base: Any = type if isinstance(value, type) else object  # this bypasses the methods of a frozen dataclass

    def restore() -> None:
        current = _attributes_of(value)
        for name in current.keys() - saved.keys():
            base.__delattr__(value, name)
        for name, old in saved.items():
            if current.get(name, ...) is not old:
                base.__setattr__(value, name, old)

    return restore


def _save_items(value: Any) -> Undo:
    """Return a function that restores the items of a container, without calling the methods of a script's subclass."""
    if isinstance(value, list):
        return functools.partial(list.__init__, value, list.copy(value))
    kind: Any = next(kind for kind in (OrderedDict, *_CONTAINERS) if isinstance(value, kind))
    saved = dict(kind.items(value)) if isinstance(value, dict) else kind(value)
    fill = kind.update if isinstance(value, dict | set) else kind.extend
    history = value._snapshot() if isinstance(value, Set) else None  # noqa: SLF001

    def restore() -> None:
        kind.clear(value)
        fill(value, saved)
        if history is not None:
            value._history, value._steps = history, []  # noqa: SLF001 - they determine the order of a set

    return restore
