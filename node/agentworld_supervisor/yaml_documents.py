"""Parse YAML and JSON documents the way Kubernetes does, so that a manifest means the same locally and in a cluster.

There is one difference. Kubernetes uses the last of two duplicate keys, but we reject the document, because one of them
is a mistake.
"""

from __future__ import annotations

import json
import re
from typing import Any

import yaml

from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text, format_position, parse_json_stream
from agentworld_core.values import is_unicode

# The limit on the number of values after aliases are expanded, which guards against "billion laughs" documents.
MAX_VALUES = 1_000_000
_TAG = "tag:yaml.org,2002:"
_TRUE_WORDS = ("y", "yes", "true", "on")
_BOOLEAN_WORDS = (*_TRUE_WORDS, "n", "no", "false", "off")
_IS_JSON = re.compile(r'\s*(//|/\*|\{\s*(["}]|//|/\*|\Z)|\[\s*[\[{])')
_YAML_ONLY_SYNTAX = re.compile(r'("(?:[^"\\\n]|\\.)*")|#[^\n]*|,(?=(?:\s|#[^\n]*)*[}\]])')
"""Matches ``#`` comments and trailing commas, which YAML allows in JSON. Group 1 matches strings, to skip them."""
_SEPARATOR = re.compile(r"^---", re.MULTILINE)
# YAML reads an unquoted secret that starts with *, & or ! as a name, which PyYAML's errors would repeat.
_QUOTED_NAME = re.compile(r"(undefined alias|duplicate anchor|undefined tag handle|for the tag) .*")
_SYNTAX_REMEDY = "check the indentation, the quotes and the brackets there, and replace tabs and no-break spaces"


def read_documents(data: bytes, *, field: str) -> list[Any]:
    """Parse a YAML or JSON file, and return its non-empty documents.

    Raises InvalidField for invalid input, where possible with the line, the column and a remedy. The error quotes
    no part of a file that may contain a Secret.
    """
    try:
        return _parse_documents(data, field=field)
    except InvalidField as error:
        if re.search(rb"\bSecret\b", data.replace(b"\0", b"")):  # UTF-16 has a zero byte beside each letter
            error.value = None
        raise


def _parse_documents(data: bytes, *, field: str) -> list[Any]:
    # Given bytes, PyYAML would refuse UTF-16 without a byte order mark, and take the mark of a second file for a key.
    text = decode_text(data, field=field)
    # PyYAML cannot read all JSON. It refuses a stream of objects, and splits the escape sequence of an emoji.
    if _IS_JSON.match(text) and not _SEPARATOR.search(text):
        json_text = _YAML_ONLY_SYNTAX.sub(lambda match: match[1] or " " * len(match[0]), text)
        return [document for _, document in parse_json_stream(json_text, field=field, parse_float=_parse_float)]
    try:
        # _Loader is a SafeLoader, so it constructs only plain data.
        documents = [document for document in yaml.load_all(text, Loader=_Loader) if document is not None]
    except yaml.reader.ReaderError as error:
        position = format_position(text, error.position)
        message = f"is not valid YAML: {position}: the character U+{error.character:04X} is not allowed"
        raise InvalidField(message, field=field, remedy="remove the character") from None
    except yaml.MarkedYAMLError as error:
        # The text of PyYAML's error quotes the line, which may hold a secret.
        steps = [
            f"{format_position(text, mark.index)}: " + _QUOTED_NAME.sub(r"\1", description)
            for description, mark in ((error.context, error.context_mark), (error.problem, error.problem_mark))
            if description and mark
        ]
        raise InvalidField(f"is not valid YAML: {'; '.join(steps)}", field=field, remedy=_SYNTAX_REMEDY) from None
    except RecursionError:
        raise InvalidField("is nested too deeply", field=field) from None
    except ValueError, OverflowError:
        message = "is not valid YAML: it contains an escape sequence above \\U0010FFFF"
        raise InvalidField(message, field=field, remedy="correct the escape sequence") from None
    except _RejectedNode as error:
        message = f"{format_position(text, error.node.start_mark.index)}: {error.message}"
        excerpt = text[error.node.start_mark.index : error.node.end_mark.index][:40]
        raise InvalidField(message, field=field, value=excerpt, remedy=error.remedy) from None
    if _count_values(documents, {}) >= MAX_VALUES:
        message = "contains recursive aliases, or expands to too many values"
        raise InvalidField(message, field=field, remedy="write it without aliases")
    return documents


def _parse_float(digits: str) -> int | float:
    """Parse a floating-point literal, and return an int if it is whole, because Kubernetes treats 4.0 as 4.

    Raises ValueError if it is outside the range of 64-bit integers.
    """
    number = float(digits)
    if not -(2**63) <= number < 2**64:
        raise ValueError(digits)
    return int(number) if number.is_integer() else number


class _RejectedNode(Exception):
    """A node is valid YAML, but Kubernetes or this parser does not accept it."""

    def __init__(self, node: yaml.Node, message: str, remedy: str):
        self.node, self.message, self.remedy = node, message, remedy


class _Loader(yaml.SafeLoader):
    """A loader for the YAML dialect of Kubernetes.

    ``y`` is true and ``010`` is 8. ``1:30`` and timestamps are strings, and so is every key.
    """

    def scan_to_next_token(self) -> None:
        """Skip whitespace and comments. Unlike PyYAML, also skip tabs, unless they are used for indentation."""
        super().scan_to_next_token()
        while self.peek() == "\t" and (self.flow_level or not self.allow_simple_key):
            self.forward()
            super().scan_to_next_token()

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        """Construct a dict with string keys, as in JSON, and reject duplicate keys."""
        if not isinstance(node, yaml.MappingNode):
            raise _RejectedNode(node, "expected a mapping", "remove its tag")
        seen = set()
        for key_node, _ in node.value:
            if key_node.tag != f"{_TAG}merge":
                key = self._construct_key(key_node)
                if key in seen:
                    raise _RejectedNode(key_node, "duplicate key in a mapping", "keep only one of the entries")
                seen.add(key)
        self.flatten_mapping(node)
        return {self._construct_key(key): self.construct_object(value, deep=deep) for key, value in node.value}

    def construct_boolean(self, node: yaml.ScalarNode) -> bool:
        """Construct a boolean from one of its YAML 1.1 spellings, such as ``yes`` or ``off``."""
        word = str(self.construct_scalar(node)).lower()
        if word not in _BOOLEAN_WORDS:
            raise _RejectedNode(node, "is not a boolean", "write true or false")
        return word in _TRUE_WORDS

    def construct_string(self, node: yaml.ScalarNode) -> str:
        """Construct a string, and reject unpaired surrogates, which UTF-8 cannot encode."""
        value = str(self.construct_scalar(node))
        if not is_unicode(value):
            raise _RejectedNode(
                node,
                "the string contains an unpaired surrogate",
                "write the character itself, or \\U followed by 8 hexadecimal digits",
            )
        return value

    def construct_number(self, node: yaml.ScalarNode) -> int | float:
        """Construct a number of at most 64 bits. Integers may have Go's prefixes: ``0x``, ``0o``, ``0b`` and ``0``."""
        text = str(self.construct_scalar(node)).replace("_", "")
        try:
            octal = re.fullmatch(r"([-+]?)0([0-7]+)", text)
            integer = re.fullmatch(r"[-+]?(0[xob].+|0|[1-9][0-9]*)", text, re.IGNORECASE)
            value: int | float
            if octal:
                value = int("".join(octal.groups()), 8)
            elif integer:
                value = int(text, 0)
            else:
                value = _parse_float(text)
            if not -(2**63) <= value < 2**64:
                raise ValueError(text)
        except ValueError:
            raise _RejectedNode(
                node, "is not a finite number of at most 64 bits", "quote it if it is a string"
            ) from None
        return value

    def _construct_key(self, node: yaml.Node) -> str:
        key = self.construct_object(node, deep=True)
        if not isinstance(key, str | int | float):
            raise yaml.constructor.ConstructorError(problem="a key must be a string", problem_mark=node.start_mark)
        return key if isinstance(key, str) else json.dumps(key)


# Reject all other tags, because their constructors raise errors that read_documents does not handle.
_Loader.yaml_constructors = {
    tag: make
    for tag, make in yaml.SafeLoader.yaml_constructors.items()
    if tag in (None, f"{_TAG}null", f"{_TAG}seq", f"{_TAG}map")
}
_Loader.yaml_implicit_resolvers = {}
for _name, _first_characters, _pattern in (
    ("bool", "yYnNtTfFoO", "|".join(f"{word}|{word.title()}|{word.upper()}" for word in _BOOLEAN_WORDS)),
    ("null", ["~", "n", "N", ""], "~|null|Null|NULL|"),
    ("merge", "<", "<<"),
    ("int", "-+0123456789", "[-+]?(0[xX][0-9a-fA-F_]+|0[bB][01_]+|0[oO]?[0-7_]+|0|[1-9][0-9_]*)"),
    ("float", "-+.0123456789", r"[-+]?(\.[0-9_]+|[0-9][0-9_]*(\.[0-9_]*)?)([eE][-+]?[0-9]+)?"),
    ("float", "-+.", r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)"),
):
    _Loader.add_implicit_resolver(_TAG + _name, re.compile(rf"(?:{_pattern})\Z"), list(_first_characters))
for _name, _constructor in (
    ("str", _Loader.construct_string),
    ("bool", _Loader.construct_boolean),
    ("int", _Loader.construct_number),
    ("float", _Loader.construct_number),
):
    _Loader.add_constructor(_TAG + _name, _constructor)


def _count_values(value: object, sizes: dict[int, int]) -> int:
    """Count the values in a document with its aliases expanded. A cycle counts as at least MAX_VALUES.

    ``sizes`` caches the count of each container by its id.
    """
    if not isinstance(value, dict | list):
        return 1
    if id(value) not in sizes:
        sizes[id(value)] = MAX_VALUES
        children = value.values() if isinstance(value, dict) else value
        sizes[id(value)] = 1 + sum(_count_values(child, sizes) for child in children)
    return sizes[id(value)]
