"""Describe the wire messages by introspection: their fields, the fields' types, and their constraints."""

from __future__ import annotations

import dataclasses
import functools
import importlib
import inspect
import json
import re
import types
import typing
from pathlib import Path
from typing import Annotated, Any, Union

from agentworld_core.codec import APPENDED, Value, schema_table
from agentworld_core.codec_plans import Rule

_FIELD_DECLARATION = re.compile(r"(\w+): ")
_MAX_LENGTH_CONDITION = re.compile(r"len\(\{v\}\) <= (\d+)")
_TYPE_ABBREVIATIONS = {"an unsigned 64-bit integer": "u64", "a signed 64-bit integer": "i64"}
_ARTICLE_OR_PARENTHESIS = re.compile(r"^an? | \(.*\)$")
NODE = Path(__file__).resolve().parents[2] / "node"


@dataclasses.dataclass(frozen=True)
class FieldType:
    """The type and constraints of a message field.

    ``kind`` is int, bool, text, bytes, value, message or list. ``of`` is the name of the message, or the item type of
    the list. ``alternatives`` are other messages that are allowed instead of ``of``. An ``appended`` field is omitted
    from the encoding if it and all later fields have their ``default``.
    """

    kind: str
    rules: tuple[Rule, ...] = ()
    optional: bool = False
    of: FieldType | str | None = None
    alternatives: tuple[str, ...] = ()
    appended: bool = False
    default: Any = None

    @property
    def constraints(self) -> tuple[str, ...]:
        """The descriptions of the constraints on the value, such as "an unsigned 64-bit integer"."""
        return tuple(rule.says for rule in self.rules)

    @property
    def max_length(self) -> int | None:
        """The tightest limit among the rules that only bound the value's length, or None if there is no such rule."""
        limits = [
            int(match.group(1)) for rule in self.rules if (match := _MAX_LENGTH_CONDITION.fullmatch(rule.condition))
        ]
        return min(limits, default=None)

    @property
    def message_names(self) -> tuple[str, ...]:
        """The names of the messages that the field, or each item of a list, can be."""
        if isinstance(self.of, FieldType):
            return self.of.message_names
        return () if self.of is None else (self.of, *self.alternatives)

    def allows(self, value: Any) -> bool:
        """Return whether a value of the correct type satisfies all constraints."""
        return all(rule.check(value) for rule in self.rules)

    def as_json(self) -> dict[str, Any]:
        """Return this type as it appears in the ``schema`` section of wire-vectors.json."""
        result: dict[str, Any] = {"type": self.kind}
        if self.of is not None:
            result["of"] = self.of.as_json() if isinstance(self.of, FieldType) else self.of
        if self.alternatives:
            result["or"] = list(self.alternatives)
        if self.constraints:
            result["must"] = list(self.constraints)
        if self.max_length is not None:
            result["most"] = self.max_length
        if self.optional:
            result["optional"] = True
        if self.appended:
            result["absent"] = self.default
        return result

    def as_markdown(self) -> str:
        """Return this type as Markdown for the message reference, with any maximum length in parentheses."""
        length_suffix = f" ({self.max_length})" if self.max_length is not None else ""
        if isinstance(self.of, FieldType):
            kind = f"list{length_suffix} of {self.of.as_markdown()}"
        elif self.of is not None:
            kind = " or ".join(f"[{name}](#{name})" for name in (self.of, *self.alternatives))
        elif length_suffix or not self.constraints:
            kind = f"{self.kind}{length_suffix}"
        else:
            kind = ", ".join(
                _TYPE_ABBREVIATIONS.get(constraint) or _ARTICLE_OR_PARENTHESIS.sub("", constraint)
                for constraint in self.constraints
            )
        if self.appended:
            kind += f"; omitted if {json.dumps(self.default)}"
        return f"{kind}, or null" if self.optional else kind


@dataclasses.dataclass(frozen=True)
class Message:
    """The description of a wire message type. ``meaning`` is the docstring of its class ``cls``."""

    cls: type[Any]
    number: int
    name: str
    meaning: str
    fields: tuple[tuple[str, FieldType], ...]

    @functools.cached_property
    def meanings(self) -> dict[str, str]:
        """The ``#:`` comments of the fields by name.

        They are loaded lazily, because reading the source takes a second.
        """
        return field_comments(self.cls)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the fields, in wire order."""
        return tuple(name for name, _ in self.fields)

    @property
    def is_signed(self) -> bool:
        """Whether the message is signed as a whole, which means that it has a world id and a signature field."""
        return "world_id" in self.names and not {"signature", "signatures"}.isdisjoint(self.names)


@functools.cache
def all_messages() -> dict[int, Message]:
    """Import every module under node/ that declares a wire message, and return all messages by schema number."""
    for path in sorted(NODE.rglob("*.py")):
        if re.search(r"^@message\(", path.read_text(encoding="utf-8"), re.MULTILINE):
            importlib.import_module(".".join(path.relative_to(NODE).with_suffix("").parts))
    return {number: _describe_message(number, cls) for number, cls in schema_table().items()}


def _describe_message(number: int, cls: type[Any]) -> Message:
    hints = typing.get_type_hints(cls, include_extras=True)
    fields = tuple((field.name, _describe_field(hints[field.name], field.default)) for field in dataclasses.fields(cls))
    return Message(cls, number, cls.SCHEMA_NAME, inspect.cleandoc(cls.__doc__ or ""), fields)


def _describe_field(hint: Any, default: Any) -> FieldType:
    """Return the type of a dataclass field, including its default if the field is marked as appended."""
    field_type = _field_type(hint)
    if APPENDED not in getattr(hint, "__metadata__", ()):
        return field_type
    return dataclasses.replace(field_type, appended=True, default=default)


def field_comments(cls: type[Any]) -> dict[str, str]:
    """Return the ``#:`` comments of a dataclass's fields by field name, including inherited fields.

    A comment is either on the field's line or on the lines directly above it.
    """
    comments: dict[str, str] = {}
    for declared in reversed([base for base in cls.__mro__ if dataclasses.is_dataclass(base)]):
        preceding_comment = ""
        for line in inspect.getsource(declared).splitlines():
            code, _, comment = (part.strip() for part in line.partition("#: "))
            if field := _FIELD_DECLARATION.match(code):
                comments[field[1]] = comment or preceding_comment
            preceding_comment = "" if code else f"{preceding_comment} {comment}".strip()
    return {name: comment for name, comment in comments.items() if comment}


_KINDS = {int: "int", bool: "bool", str: "text", bytes: "bytes"}


def _field_type(hint: Any) -> FieldType:
    """Translate a type annotation into a ``FieldType``."""
    rules: tuple[Rule, ...] = ()
    if typing.get_origin(hint) is Annotated:
        hint, *extras = typing.get_args(hint)
        rules = tuple(extra for extra in extras if isinstance(extra, Rule))
    if hint == Value:
        return FieldType("value", rules)
    origin = typing.get_origin(hint)
    if origin in (Union, types.UnionType):
        inner = [argument for argument in typing.get_args(hint) if argument is not type(None)]
        if len(inner) == len(typing.get_args(hint)):
            others = tuple(str(other.SCHEMA_NAME) for other in inner[1:])
            return dataclasses.replace(_field_type(inner[0]), alternatives=others)
        return dataclasses.replace(_field_type(inner[0]), optional=True)
    if origin is tuple:
        return FieldType("list", rules, of=_field_type(typing.get_args(hint)[0]))
    if hasattr(hint, "SCHEMA_NUMBER"):
        return FieldType("message", rules, of=str(hint.SCHEMA_NAME))
    return FieldType(_KINDS[hint], rules)
