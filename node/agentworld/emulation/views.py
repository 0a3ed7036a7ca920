"""The results of ``keys()`` and ``items()`` for rules in CPython, whose set operators return the sets of ``sets``."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, NoReturn

from agentworld import _SetView
from agentworld.emulation.sets import Set, unordered

_DICT_VIEWS = (type({0: 0}.keys()), type({0: 0}.items()))


def _comparison(compare: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    def apply(self: _View, other: Any) -> Any:
        return compare(self._view, other._view if isinstance(other, _View) else unordered(other))  # noqa: SLF001

    return apply


class _View:
    """Wraps keys or items. As in a module, an operator first converts both operands to sets."""

    def __init__(self, view: Any):
        self._view = view

    def __iter__(self) -> Any:
        return iter(self._view)

    def __reversed__(self) -> Any:
        return reversed(self._view)

    def __len__(self) -> int:
        return len(self._view)

    def __contains__(self, item: Any) -> bool:
        return item in self._view

    def __repr__(self) -> str:
        return repr(self._view)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a view cannot be copied")

    def isdisjoint(self, other: Any) -> bool:
        return bool(self._view.isdisjoint(unordered(other)))

    def __and__(self, other: Any) -> Any:
        return Set(self) & Set(other)

    def __or__(self, other: Any) -> Any:
        return Set(self) | Set(other)

    def __xor__(self, other: Any) -> Any:
        return Set(self) ^ Set(other)

    def __sub__(self, other: Any) -> Any:
        return Set(self) - Set(other)

    __eq__ = _comparison(operator.eq)
    __lt__ = _comparison(operator.lt)
    __le__ = _comparison(operator.le)
    __gt__ = _comparison(operator.gt)
    __ge__ = _comparison(operator.ge)
    __hash__ = None  # type: ignore[assignment]


class _DictView(_View):
    def isdisjoint(self, other: Any) -> bool:
        return not self & other

    def _reject(self, _other: Any) -> NoReturn:
        raise TypeError("in rules, the keys or items of a dict cannot follow a set operator; wrap them in set(...)")

    __rand__ = __ror__ = __rxor__ = __rsub__ = _reject


class _TableView(_View):
    """Wraps the keys or items of a table. The operators build their sets in the same steps as ``_SetView``."""

    def __and__(self, other: Any) -> Any:
        return Set([item for item in other if item in self._view])

    def __rsub__(self, other: Any) -> Any:
        return Set([item for item in other if item not in self._view])

    __rand__, __ror__, __rxor__ = __and__, _View.__or__, _View.__xor__


_DictView.__name__ = "dict_view"  # error messages name the class


def wrap_view(value: Any) -> Any:
    """Wrap the keys or items of a dict or a table. Return any other value unchanged."""
    if isinstance(value, _DICT_VIEWS):
        return _DictView(value)
    return _TableView(value) if isinstance(value, _SetView) else value


def wrap_view_method(value: Any) -> Any:
    """Make a method ``keys`` or ``items`` wrap its result. Return any other attribute of these names unchanged."""
    if callable(value) and getattr(value, "__name__", None) in ("keys", "items"):
        return lambda *arguments, **keywords: wrap_view(value(*arguments, **keywords))
    return value
