"""Validators for the fields of module and governance documents, and patches of the world's manifest.

Each ``expect_*`` function returns its value if it is valid, and otherwise raises InvalidField for the path ``field``.
The error messages are hashed into blocks, so they never come from a library and must not change.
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
    """Parse JSON text into a value that has a deterministic encoding.

    Raises InvalidField for invalid JSON, fractions, exponents, duplicate keys, and integers beyond 64 bits.
    """
    value: Value = parse_json(text, field=field)
    try:
        encode_value(value)
    except MalformedEncoding as error:
        raise InvalidField(error.message, field=field) from error
    return value


def check_size(document: Value, field: str, most: int) -> None:
    """Raise TooLarge if a document's encoding exceeds ``max_bytes``, and InvalidField if it is nested too deeply.

    Callers wrap the document in as many maps as it will have around it in an event or in the state. Otherwise the
    kernel could accept a value that it cannot encode later.
    """
    try:
        size = len(encode_value(document))
    except MalformedEncoding as error:
        raise InvalidField("is nested too deep", field=field) from error
    if size > most:
        raise TooLarge(f"{size} bytes exceed the limit of {most}", field=field)


def take_map(value: Value, field: str, *, needed: Collection[str], optional: Collection[str] = ()) -> dict[str, Any]:
    """Return the value if it is a map with all required keys and no unknown keys. Raises InvalidField otherwise."""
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
    """Return the value if it is a list of ``minimum`` to ``maximum`` items. Raises InvalidField otherwise."""
    if not isinstance(value, list) or not least <= len(value) <= most:
        raise InvalidField(f"must be a list of {least} to {most} items", field=field)
    return value


def take_text(value: Value, field: str, *, most: int, least: int = 0) -> str:
    """Return the value if it is a string of ``minimum`` to ``maximum`` characters. Raises InvalidField otherwise."""
    if not isinstance(value, str) or not least <= len(value) <= most:
        raise InvalidField(f"must be text of {least} to {most} characters", field=field)
    return value


def take_number(value: Value, field: str, *, most: int, least: int = 0) -> int:
    """Return the value if it is an integer from ``minimum`` to ``maximum``. Raises InvalidField otherwise."""
    if type(value) is not int or not least <= value <= most:
        raise InvalidField(f"must be a whole number from {least} to {most}", field=field)
    return value


def take_choice(value: Value, field: str, choices: Collection[str]) -> str:
    """Return the value if it is one of the given strings. Raises InvalidField otherwise."""
    if not isinstance(value, str) or value not in choices:
        raise InvalidField(f"must be one of {', '.join(sorted(choices))}", field=field)
    return value


def take_id(value: Value, field: str) -> str:
    """Return the value if it is a valid id, such as that of an agent or a module. Raises InvalidField otherwise."""
    if not is_id(value):
        raise InvalidField("must be an id (1 to 63 of a-z 0-9 -)", field=field)
    return str(value)


def take_hash(value: Value, field: str) -> str:
    """Return the value if it is a content id (64 lowercase hex digits). Raises InvalidField otherwise."""
    if not is_hash(value):
        raise InvalidField("must be a content id (64 lower-case hex digits)", field=field)
    return str(value)


def take_version(value: Value, field: str) -> str:
    """Return the value if it is a module version: 1 to 32 letters, digits or ``.

    + -``. Raises InvalidField otherwise.
    """
    version = take_text(value, field, most=MAX_VERSION_LENGTH, least=1)
    if not _VERSION_CHARACTERS.issuperset(version):
        raise InvalidField("must be letters, digits and . + -", field=field)
    return version


def take_export(value: Value, field: str) -> str:
    """Return the value if it is an export name: 1 to 64 letters, digits or ``_``. Raises InvalidField otherwise."""
    name = take_text(value, field, most=64, least=1)
    if not _NAME_CHARACTERS.issuperset(name):
        raise InvalidField("must be letters, digits and _", field=field)
    return name


def take_pattern(value: Value, field: str) -> str:
    """Return the value if it is a kind pattern: a kind, a prefix followed by ``*``, or ``*`` alone.

    Raises InvalidField otherwise.
    """
    pattern = take_text(value, field, most=MAX_PATTERN_LENGTH, least=1)
    if not _KIND_CHARACTERS.issuperset(pattern.removesuffix("*")):
        raise InvalidField("must be a kind, the beginning of kinds followed by *, or *", field=field)
    return pattern


def kind_matches(pattern: str, kind: str) -> bool:
    """Return whether an action or event kind matches a pattern, which is an exact kind or a prefix followed by
    ``*``.
    """
    return kind.startswith(pattern[:-1]) if pattern.endswith("*") else kind == pattern


# A patch of the world's manifest is a list of ``set`` and ``remove`` operations.
#
# A path is a list of keys into nested maps. ``set`` creates missing maps along its path, and replaces the whole content
# if the path is empty. ``remove`` fails if the path does not exist.

MAX_OPERATIONS = 64
MAX_PATH = 8
MAX_KEY = 64
MAX_CONTENT_BYTES = 32 * 1024
RESERVED_KEY = "module_changes"

Content = dict[str, Value]


@dataclass(frozen=True, slots=True)
class Operation:
    """One patch operation: set the value at a path, or delete the path if ``remove`` is true."""

    path: tuple[str, ...]
    value: Value = None
    remove: bool = False


def parse_patch(value: Value, field: str) -> tuple[Operation, ...]:
    """Parse a manifest patch into its operations. Raises InvalidField with the path of the invalid field."""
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
    """Return a patched copy of the content of a world's manifest.

    Raises InvalidField if an operation cannot be applied, or if the result is too large, is nested too deeply, or uses
    the reserved key.
    """
    for index, operation in enumerate(operations):
        changed = _changed(content, operation, f"{field}[{index}]")
        if not isinstance(changed, dict):
            raise InvalidField("the content of a manifest must be a map", field=f"{field}[{index}]")
        content = changed
    if RESERVED_KEY in content:
        raise InvalidField(f"{RESERVED_KEY} is reserved for the changes of modules", field=field)
    try:
        # The event that carries the content wraps it in two maps. We must not accept content whose event cannot be
        # encoded.
        size = len(encode_value({"payload": {"content": content}}))
    except MalformedEncoding as error:
        raise InvalidField("the content would be nested too deep", field=field) from error
    if size > MAX_CONTENT_BYTES:
        raise InvalidField(f"the content would have more than {MAX_CONTENT_BYTES} bytes", field=field)
    return content


def _changed(found: Any, operation: Operation, field: str, depth: int = 0) -> Any:
    """Return a copy of ``node`` with the operation applied, where ``node`` is ``depth`` keys down the operation's
    path.
    """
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
