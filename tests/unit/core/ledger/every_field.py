"""Generate mutations of every field of a message.

The mutations are derived from the message's type annotations, so a new field is covered automatically.
"""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Iterator
from typing import Annotated, Any, Union, get_args, get_origin

from agentworld_core.codec import Value
from agentworld_core.codec_plans import Rule

_SAMPLES: tuple[Any, ...] = ("x", "ada", "a.b", "1" * 32, "2" * 64, 7, b"\x07" * 32, b"\x07" * 64, b"x", True)


def hints(kind: type[Any]) -> dict[str, Any]:
    """Return the type annotations of a message class by field name, in declaration order."""
    known = typing.get_type_hints(kind, include_extras=True)
    return {field.name: known[field.name] for field in dataclasses.fields(kind)}


def kinds_within(kind: type[Any]) -> set[type[Any]]:
    """Return the message class and all message classes that can be nested in it."""
    found = {kind}
    waiting = list(hints(kind).values())
    while waiting:
        hint = waiting.pop()
        if hasattr(hint, "SCHEMA_NUMBER"):
            if hint not in found:
                found.add(hint)
                waiting += hints(hint).values()
        elif hint != Value:
            waiting += [item for item in get_args(hint) if not isinstance(item, Rule)]
    return found


def sample(hint: Any) -> Any:
    """Return a sample value that is valid for the type annotation."""
    rules: list[Rule] = []
    if get_origin(hint) is Annotated:
        hint, *extras = get_args(hint)
        rules = [item for item in extras if isinstance(item, Rule)]
    if get_origin(hint) in (Union, types.UnionType):
        return sample(next(item for item in get_args(hint) if item is not type(None)))
    if get_origin(hint) is tuple:
        return (sample(get_args(hint)[0]),)
    if hasattr(hint, "SCHEMA_NUMBER"):
        return hint(**{name: sample(inner) for name, inner in hints(hint).items()})
    return next(item for item in _SAMPLES if type(item) is hint and all(rule.check(item) for rule in rules))


def changes(message: Any, path: str = "") -> Iterator[tuple[str, type[Any], str, Any]]:
    """Yield copies of the message with one field changed, for every field at every depth.

    Each item holds the field's path, the message class that declares the field, the field's name, and the changed copy.
    A sequence is extended by one item, loses its last item, and has each of its items changed.
    """
    kind = type(message)
    for name, hint in hints(kind).items():
        value = getattr(message, name)
        for step, inner_kind, inner_name, other in _mutations(value, hint):
            yield (
                f"{path}{name}{step}",
                inner_kind or kind,
                inner_name or name,
                dataclasses.replace(message, **{name: other}),
            )


def _mutations(value: Any, hint: Any) -> Iterator[tuple[str, type[Any] | None, str, Any]]:
    if hasattr(type(value), "SCHEMA_NUMBER"):
        yield from changes(value, ".")
        if _is_optional(hint):
            yield "", None, "", None
    elif isinstance(value, tuple):
        inner = get_args(get_args(hint)[0] if get_origin(hint) is Annotated else hint)[0]
        yield "", None, "", (*value, sample(inner))
        if value:
            yield "", None, "", value[:-1]
        for index, item in enumerate(value):
            for path, item_kind, name, other in _mutations(item, inner):
                yield f"[{index}]{path}", item_kind, name, (*value[:index], other, *value[index + 1 :])
    elif value is None:
        yield "", None, "", sample(hint)
    else:
        yield "", None, "", _different_value(value, hint)


def _is_optional(hint: Any) -> bool:
    return get_origin(hint) in (Union, types.UnionType) and type(None) in get_args(hint)


def _different_value(value: Any, hint: Any) -> Any:
    """Return a different value that is valid for the annotation, preferably one that is close to ``value``."""
    rules = [item for item in get_args(hint) if isinstance(item, Rule)] if get_origin(hint) is Annotated else []
    candidates = (nearby_value(value), *(item for item in _SAMPLES if type(item) is type(value)))
    return next(item for item in candidates if item != value and all(rule.check(item) for rule in rules))


def nearby_value(value: Any) -> Any:
    match value:
        case bool():
            return not value
        case int():
            return value + 1
        case bytes():
            return bytes([value[0] ^ 1]) + value[1:] if value else b"\x01" * 64
        case str():
            return ("1" if value[:1] != "1" else "2") + value[1:]
        case dict():
            return {**value, "x": 1}
        case list():
            return [*value, 1]
    raise TypeError(type(value))
