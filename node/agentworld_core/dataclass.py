"""A faster drop-in replacement for ``dataclasses.dataclass``. Only frozen classes are treated differently.

Their methods are compiled on first use. The standard library compiles six methods for each class at import time, but a
node imports about three hundred such classes and calls few of their methods. That would cost a fifth or more of its
startup time, and 3 MiB.

The ``__init__`` of a slotted class sets each field through its slot descriptor instead of ``object.__setattr__``, which
takes about half the time. Executing an action creates many small objects, so with the standard library a built-in
action would take about 6 % more CPU time.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

__all__ = ["dataclass"]

if TYPE_CHECKING:
    from dataclasses import dataclass
else:

    def dataclass(cls=None, /, *, frozen=False, eq=True, kw_only=False, slots=False):
        """Declare a dataclass. The options have the same meaning as in the standard library."""

        def declare(cls):
            if not frozen or any(map(dataclasses.is_dataclass, cls.__mro__[1:])):
                return dataclasses.dataclass(frozen=frozen, eq=eq, kw_only=kw_only, slots=slots)(cls)
            return _frozen(cls, eq=eq, kw_only=kw_only, slots=slots)

        return declare if cls is None else declare(cls)


_T = TypeVar("_T")


class _Late:
    """A descriptor that compiles a dataclass method on first access, and then replaces itself with that method."""

    __slots__ = ("_name", "_options", "_owner")

    def __init__(self, owner: type[Any], name: str, options: dict[str, Any]):
        self._owner = owner
        self._name = name
        self._options = options

    def __get__(self, instance: object, owner: type[Any]) -> Callable[..., Any]:
        made = _compiled(self._owner, self._name, self._options)
        setattr(self._owner, self._name, made)
        bound: Callable[..., Any] = made.__get__(instance, owner)
        return bound


_NOTHING = {"init": False, "repr": False, "eq": False}
_METHODS: dict[str, dict[str, Any]] = {
    "__init__": {**_NOTHING, "init": True, "frozen": True},
    "__repr__": {**_NOTHING, "repr": True},
    "__eq__": {**_NOTHING, "eq": True},
}
# The standard library recognizes a frozen dataclass by these parameters.
_IS_FROZEN = vars(dataclasses.dataclass(frozen=True, **_NOTHING)(type("Frozen", (), {})))["__dataclass_params__"]


def _frozen(cls: type[_T], *, eq: bool, kw_only: bool, slots: bool) -> type[_T]:
    """Turn a class into a frozen dataclass whose ``__init__``, ``__repr__`` and ``__eq__`` are compiled lazily."""
    made: Any = dataclasses.dataclass(kw_only=kw_only, slots=slots, **_NOTHING)(cls)
    made.__dataclass_params__ = _IS_FROZEN
    made.__setattr__, made.__delattr__ = _refuse_to_set, _refuse_to_delete
    if slots:
        made.__getstate__, made.__setstate__ = _state, _set_state
    for name, options in _METHODS.items():
        if name == "__init__" or (name not in vars(made) and (eq or name == "__repr__")):
            setattr(made, name, _Late(made, name, options))
    if eq and vars(made).get("__hash__") is None:
        made.__hash__ = _hash  # not lazy: it is looked up whenever an instance is another class's default
    return made  # type: ignore[no-any-return]


def _compiled(cls: type[Any], name: str, options: dict[str, Any]) -> Any:
    """Compile the method ``name`` of a dataclass, by having the standard library build a class with the same fields."""
    # Without a docstring, dataclasses derives one from the signature. In Python 3.15 that looks up this very method.
    body: dict[str, Any] = {"__doc__": name}
    if hasattr(cls, "__post_init__"):
        body["__post_init__"] = cls.__post_init__
    fields = [(field.name, field.type, field) for field in dataclasses.fields(cls)]
    made: Any = vars(dataclasses.make_dataclass(cls.__name__, fields, namespace=body, **options))[name]
    if name == "__init__" and "__slots__" in vars(cls) and "__post_init__" not in body:
        made = _setting_slots(cls, made)
    made.__qualname__, made.__module__ = f"{cls.__qualname__}.{name}", cls.__module__
    return made


def _setting_slots(cls: type[Any], init: Any) -> Any:
    """Return a version of ``init`` that assigns each field through its slot descriptor, which is twice as fast.

    Returns ``init`` itself if a field has a default factory.
    """
    fields = dataclasses.fields(cls)
    if any(field.default_factory is not dataclasses.MISSING for field in fields):
        return init
    names = [*init.__code__.co_varnames]
    if init.__code__.co_kwonlyargcount:
        names.insert(init.__code__.co_argcount, "*")
    sets = [f"set_{field.name}({names[0]}, {field.name})" for field in fields]
    known = {f"set_{field.name}": getattr(cls, field.name).__set__ for field in fields}
    exec(f"def __init__({', '.join(names)}): {'; '.join(sets)}", known)  # noqa: S102 - as dataclasses do
    made: Any = known["__init__"]
    made.__defaults__, made.__kwdefaults__ = init.__defaults__, init.__kwdefaults__
    made.__annotations__, made.__doc__ = init.__annotations__, init.__doc__
    return made


def _refuse_to_set(_: object, name: str, __: object) -> None:
    raise dataclasses.FrozenInstanceError(f"cannot assign to field {name!r}")


def _refuse_to_delete(_: object, name: str) -> None:
    raise dataclasses.FrozenInstanceError(f"cannot delete field {name!r}")


def _hash(self: Any) -> int:
    counted = [
        field.name for field in dataclasses.fields(self) if (field.compare if field.hash is None else field.hash)
    ]
    return hash(tuple([getattr(self, name) for name in counted]))


def _state(self: Any) -> list[Any]:
    return [getattr(self, field.name) for field in dataclasses.fields(self)]


def _set_state(self: Any, state: list[Any]) -> None:
    for field, value in zip(dataclasses.fields(self), state, strict=True):
        object.__setattr__(self, field.name, value)
