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
from agentworld_core.text_input import parse_finite, parse_json

_KIND_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz0123456789._")
_VERSION_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789.+-")
_NAME_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_")

MAX_VERSION_LENGTH = 32
MAX_PATTERN_LENGTH = 65


def read_json(text: str | bytes, field: str, *, floats: bool = False) -> Value:
    """Parse JSON text into a value that has a deterministic encoding.

    Raises InvalidField for invalid JSON, duplicate keys, and integers beyond 64 bits. Fractions and exponents are
    invalid too, unless ``floats`` is set.
    """
    value: Value = parse_json(text, field=field, parse_float=parse_finite if floats else None)
    try:
        encode_value(value)
    except MalformedEncoding as error:
        raise InvalidField(error.message, field=field) from error
    return value


def check_size(document: Value, field: str, max_bytes: int) -> None:
    """Raise TooLarge if a document's encoding exceeds ``max_bytes``, and InvalidField if it is nested too deeply.

    Callers wrap the document in as many maps as it will have around it in an event or in the state. Otherwise the
    kernel could accept a value that it cannot encode later.
    """
    try:
        size = len(encode_value(document))
    except MalformedEncoding as error:
        raise InvalidField("is nested too deep", field=field) from error
    if size > max_bytes:
        raise TooLarge(f"{size} bytes exceed the limit of {max_bytes}", field=field)


def expect_map(
    value: Value, field: str, *, required: Collection[str], optional: Collection[str] = ()
) -> dict[str, Any]:
    """Return the value if it is a map with all required keys and no unknown keys. Raises InvalidField otherwise."""
    if not isinstance(value, dict):
        raise InvalidField("must be a map", field=field)
    for name in required:
        if name not in value:
            first = min(other for other in required if other not in value)
            raise InvalidField("is missing", field=f"{field}.{first}")
    for name in value:
        if name not in required and name not in optional:
            raise InvalidField("is not a known field", field=f"{field}.{name[:64]}")
    return value


def expect_list(value: Value, field: str, *, maximum: int, minimum: int = 0) -> list[Any]:
    """Return the value if it is a list of ``minimum`` to ``maximum`` items. Raises InvalidField otherwise."""
    if not isinstance(value, list) or not minimum <= len(value) <= maximum:
        raise InvalidField(f"must be a list of {minimum} to {maximum} items", field=field)
    return value


def expect_text(value: Value, field: str, *, maximum: int, minimum: int = 0) -> str:
    """Return the value if it is a string of ``minimum`` to ``maximum`` characters. Raises InvalidField otherwise."""
    if not isinstance(value, str) or not minimum <= len(value) <= maximum:
        raise InvalidField(f"must be text of {minimum} to {maximum} characters", field=field)
    return value


def expect_bytes(value: Value, field: str, *, length: int) -> bytes:
    """Return the value if it is a byte string of this length. Raises InvalidField otherwise."""
    if not isinstance(value, bytes) or len(value) != length:
        raise InvalidField(f"must be {length} bytes", field=field)
    return value


def expect_int(value: Value, field: str, *, maximum: int, minimum: int = 0) -> int:
    """Return the value if it is an integer from ``minimum`` to ``maximum``. Raises InvalidField otherwise."""
    if type(value) is not int or not minimum <= value <= maximum:
        raise InvalidField(f"must be a whole number from {minimum} to {maximum}", field=field)
    return value


def expect_choice(value: Value, field: str, choices: Collection[str]) -> str:
    """Return the value if it is one of the given strings. Raises InvalidField otherwise."""
    if not isinstance(value, str) or value not in choices:
        raise InvalidField(f"must be one of {', '.join(sorted(choices))}", field=field)
    return value


def expect_id(value: Value, field: str) -> str:
    """Return the value if it is a valid id, such as that of an agent or a module. Raises InvalidField otherwise."""
    if not is_id(value):
        raise InvalidField("must be an id (1 to 63 of a-z 0-9 -)", field=field)
    return str(value)


def expect_hash(value: Value, field: str) -> str:
    """Return the value if it is a content id (64 lowercase hex digits). Raises InvalidField otherwise."""
    if not is_hash(value):
        raise InvalidField("must be a content id (64 lower-case hex digits)", field=field)
    return str(value)


def expect_version(value: Value, field: str) -> str:
    """Return the value if it is a module version: 1 to 32 letters, digits or ``.

    + -``. Raises InvalidField otherwise.
    """
    version = expect_text(value, field, maximum=MAX_VERSION_LENGTH, minimum=1)
    if not _VERSION_CHARACTERS.issuperset(version):
        raise InvalidField("must be letters, digits and . + -", field=field)
    return version


def expect_export_name(value: Value, field: str) -> str:
    """Return the value if it is an export name: 1 to 64 letters, digits or ``_``. Raises InvalidField otherwise."""
    name = expect_text(value, field, maximum=64, minimum=1)
    if not _NAME_CHARACTERS.issuperset(name):
        raise InvalidField("must be letters, digits and _", field=field)
    return name


def expect_kind_pattern(value: Value, field: str) -> str:
    """Return the value if it is a kind pattern: a kind, a prefix followed by ``*``, or ``*`` alone.

    Raises InvalidField otherwise.
    """
    pattern = expect_text(value, field, maximum=MAX_PATTERN_LENGTH, minimum=1)
    if not _KIND_CHARACTERS.issuperset(pattern.removesuffix("*")):
        raise InvalidField("must be a kind, the beginning of kinds followed by *, or *", field=field)
    return pattern


def kind_matches(pattern: str, kind: str) -> bool:
    """Return whether an action or event kind matches a pattern: an exact kind, or a prefix followed by ``*``."""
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
    items = expect_list(value, field, maximum=MAX_OPERATIONS)
    return tuple(_parse_operation(item, f"{field}[{index}]") for index, item in enumerate(items))


def _parse_operation(value: Value, field: str) -> Operation:
    document = expect_map(value, field, required=(), optional=("set", "remove"))
    if len(document) != 1:
        raise InvalidField("must be either set or remove", field=field)
    if "set" in document:
        body = expect_map(document["set"], f"{field}.set", required=("path", "value"))
        return Operation(_parse_path(body["path"], f"{field}.set.path"), body["value"])
    body = expect_map(document["remove"], f"{field}.remove", required=("path",))
    return Operation(_parse_path(body["path"], f"{field}.remove.path"), remove=True)


def _parse_path(value: Value, field: str) -> tuple[str, ...]:
    keys = expect_list(value, field, maximum=MAX_PATH)
    return tuple(expect_text(key, f"{field}[{index}]", minimum=1, maximum=MAX_KEY) for index, key in enumerate(keys))


def apply_patch(content: Content, operations: Sequence[Operation], field: str = "patch") -> Content:
    """Return a patched copy of the content of a world's manifest.

    Raises InvalidField if an operation cannot be applied, or if the result is too large, is nested too deeply, or uses
    the reserved key.
    """
    for index, operation in enumerate(operations):
        changed = _apply_operation(content, operation, f"{field}[{index}]")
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


def _apply_operation(node: Any, operation: Operation, field: str, depth: int = 0) -> Any:
    """Return a copy of ``node`` with the operation applied. ``node`` is the value at ``path[:depth]``."""
    if depth == len(operation.path):
        if operation.remove:
            raise InvalidField("the empty path cannot be removed", field=field)
        return operation.value
    key = operation.path[depth]
    is_last = depth + 1 == len(operation.path)
    if not isinstance(node, dict) or (operation.remove and key not in node):
        if operation.remove:
            raise InvalidField("there is nothing at this path", field=field)
        node = {}
    if operation.remove and is_last:
        return {name: item for name, item in node.items() if name != key}
    return {**node, key: _apply_operation(node.get(key, {}), operation, field, depth + 1)}
