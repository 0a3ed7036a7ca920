"""Documents of modules: typed reading, and patches of the world's manifest.

Messages become part of the ledger, so they are this module's own and the same everywhere.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from agentworld_core.codec import Value, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, MalformedEncoding, TooLarge
from agentworld_core.ids import is_hash, is_id
from agentworld_core.text_input import parse_json

_KIND_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz0123456789._")
_VERSION_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789.+-")
_NAME_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_")

MAX_VERSION_LENGTH = 32
MAX_PATTERN_LENGTH = 65


def read_json(text: str | bytes, field: str) -> Value:
    """Returns the document that a JSON text holds; raises InvalidField for anything that has no place in one.

    That is: fractions, exponents, keys that occur twice, numbers beyond 64 bits, and what JSON itself does not allow.
    """
    value: Value = parse_json(text, field=field)
    try:
        encode_value(value)
    except MalformedEncoding as error:
        raise InvalidField(error.message, field=field) from error
    return value


def check_size(document: Value, field: str, most: int) -> None:
    """Raises InvalidField for a document that is nested too deep to be written, TooLarge beyond ``most`` bytes.

    It has the maps around it that it will have in an event or in the state: what cannot be written must not be
    accepted.
    """
    try:
        size = len(encode_value(document))
    except MalformedEncoding as error:
        raise InvalidField("is nested too deep", field=field) from error
    if size > most:
        raise TooLarge(f"{size} bytes exceed the limit of {most}", field=field)


def take_map(value: Value, field: str, *, needed: Collection[str], optional: Collection[str] = ()) -> dict[str, Any]:
    """Returns the map when it has all needed fields and none beside the optional ones; raises InvalidField."""
    if not isinstance(value, dict):
        raise InvalidField("must be a map", field=field)
    for name in needed:
        if name not in value:
            first = min(other for other in needed if other not in value)
            raise InvalidField("is missing", field=f"{field}.{first}")
    for name in value:
        if name not in needed and name not in optional:
            raise InvalidField("is not a known field", field=f"{field}.{name[:64]}")
    return value


def take_list(value: Value, field: str, *, most: int, least: int = 0) -> list[Any]:
    """Returns the list when it has ``least`` to ``most`` items; raises InvalidField."""
    if not isinstance(value, list) or not least <= len(value) <= most:
        raise InvalidField(f"must be a list of {least} to {most} items", field=field)
    return value


def take_text(value: Value, field: str, *, most: int, least: int = 0) -> str:
    """Returns the text when it has ``least`` to ``most`` characters; raises InvalidField."""
    if not isinstance(value, str) or not least <= len(value) <= most:
        raise InvalidField(f"must be text of {least} to {most} characters", field=field)
    return value


def take_number(value: Value, field: str, *, most: int, least: int = 0) -> int:
    """Returns the whole number from ``least`` to ``most``; raises InvalidField."""
    if type(value) is not int or not least <= value <= most:
        raise InvalidField(f"must be a whole number from {least} to {most}", field=field)
    return value


def take_choice(value: Value, field: str, choices: Collection[str]) -> str:
    """Returns the text when it is one of the choices; raises InvalidField."""
    if not isinstance(value, str) or value not in choices:
        raise InvalidField(f"must be one of {', '.join(sorted(choices))}", field=field)
    return value


def take_id(value: Value, field: str) -> str:
    """Returns the id; raises InvalidField."""
    if not is_id(value):
        raise InvalidField("must be an id (1 to 63 of a-z 0-9 -)", field=field)
    return str(value)


def take_hash(value: Value, field: str) -> str:
    """Returns the content id; raises InvalidField."""
    if not is_hash(value):
        raise InvalidField("must be a content id (64 lower-case hex digits)", field=field)
    return str(value)


def take_version(value: Value, field: str) -> str:
    """Returns the version; raises InvalidField unless it is 1 to 32 of letters, digits and ``. + -``."""
    version = take_text(value, field, most=MAX_VERSION_LENGTH, least=1)
    if not _VERSION_CHARACTERS.issuperset(version):
        raise InvalidField("must be letters, digits and . + -", field=field)
    return version


def take_export(value: Value, field: str) -> str:
    """Returns the name of an export; raises InvalidField unless it is 1 to 64 of letters, digits and ``_``."""
    name = take_text(value, field, most=64, least=1)
    if not _NAME_CHARACTERS.issuperset(name):
        raise InvalidField("must be letters, digits and _", field=field)
    return name


def take_pattern(value: Value, field: str) -> str:
    """Returns a pattern for kinds: ``*``, a kind, or the beginning of kinds followed by ``*``; raises InvalidField."""
    pattern = take_text(value, field, most=MAX_PATTERN_LENGTH, least=1)
    if not _KIND_CHARACTERS.issuperset(pattern.removesuffix("*")):
        raise InvalidField("must be a kind, the beginning of kinds followed by *, or *", field=field)
    return pattern


def kind_matches(pattern: str, kind: str) -> bool:
    """True when a pattern of ``take_pattern`` names the kind."""
    return kind.startswith(pattern[:-1]) if pattern.endswith("*") else kind == pattern


# Patches of the world's manifest: set and remove by path.
#
# A path is a list of keys into maps. ``set`` makes the maps on its way; ``set`` on the empty path replaces everything;
# ``remove`` of what is not there is an error.

MAX_OPERATIONS = 64
MAX_PATH = 8
MAX_KEY = 64
MAX_CONTENT_BYTES = 32 * 1024
RESERVED_KEY = "module_changes"

Content = dict[str, Value]


@dataclass(frozen=True, slots=True)
class Operation:
    """Sets the value at a path, or removes it when ``remove`` is true."""

    path: tuple[str, ...]
    value: Value = None
    remove: bool = False


def parse_patch(value: Value, field: str) -> tuple[Operation, ...]:
    """Returns the operations of a patch document; raises InvalidField that names the place."""
    items = take_list(value, field, most=MAX_OPERATIONS)
    return tuple(_operation(item, f"{field}[{index}]") for index, item in enumerate(items))


def _operation(value: Value, field: str) -> Operation:
    given = take_map(value, field, needed=(), optional=("set", "remove"))
    if len(given) != 1:
        raise InvalidField("must be either set or remove", field=field)
    if "set" in given:
        body = take_map(given["set"], f"{field}.set", needed=("path", "value"))
        return Operation(_path(body["path"], f"{field}.set.path"), body["value"])
    body = take_map(given["remove"], f"{field}.remove", needed=("path",))
    return Operation(_path(body["path"], f"{field}.remove.path"), remove=True)


def _path(value: Value, field: str) -> tuple[str, ...]:
    keys = take_list(value, field, most=MAX_PATH)
    return tuple(take_text(key, f"{field}[{index}]", least=1, most=MAX_KEY) for index, key in enumerate(keys))


def apply_patch(content: Content, operations: Sequence[Operation], field: str = "patch") -> Content:
    """Returns the content after the operations; raises InvalidField for a misfit, or a result too large."""
    for index, operation in enumerate(operations):
        changed = _changed(content, operation, f"{field}[{index}]")
        if not isinstance(changed, dict):
            raise InvalidField("the content of a manifest must be a map", field=f"{field}[{index}]")
        content = changed
    if RESERVED_KEY in content:
        raise InvalidField(f"{RESERVED_KEY} is reserved for the changes of modules", field=field)
    try:
        # Two maps around it, as in the event that carries it: what cannot be written must not be accepted.
        size = len(encode_value({"payload": {"content": content}}))
    except MalformedEncoding as error:
        raise InvalidField("the content would be nested too deep", field=field) from error
    if size > MAX_CONTENT_BYTES:
        raise InvalidField(f"the content would have more than {MAX_CONTENT_BYTES} bytes", field=field)
    return content


def _changed(found: Any, operation: Operation, field: str, depth: int = 0) -> Any:
    if depth == len(operation.path):
        if operation.remove:
            raise InvalidField("the empty path cannot be removed", field=field)
        return operation.value
    key = operation.path[depth]
    last = depth + 1 == len(operation.path)
    if not isinstance(found, dict) or (operation.remove and key not in found):
        if operation.remove:
            raise InvalidField("there is nothing at this path", field=field)
        found = {}
    if operation.remove and last:
        return {name: item for name, item in found.items() if name != key}
    return {**found, key: _changed(found.get(key, {}), operation, field, depth + 1)}
