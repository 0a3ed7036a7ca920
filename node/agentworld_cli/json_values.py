"""Conversion between JSON and the CBOR values that modules and the state use.

JSON has no byte strings, so two special objects stand for them: ``{"$hex": "00ff"}`` gives the bytes in hexadecimal,
and ``{"$cbor": VALUE}`` stands for the CBOR encoding of VALUE.
"""

from __future__ import annotations

import re
from typing import Any

from agentworld_core.codec import Value, decode_value, encode_value
from agentworld_core.errors import InvalidField, MalformedEncoding
from agentworld_core.text_input import parse_finite, parse_json

HEX = "$hex"
CBOR = "$cbor"
_PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}
_TOKEN = re.compile(r""""(?:\\.|[^"\\])*"|'(?P<text>(?:\\.|[^'\\])*)'|\w+""", re.DOTALL)
_ESCAPE_OR_QUOTE = re.compile(r'\\.|"', re.DOTALL)
_REQUOTED = {"\\'": "'", '"': '\\"'}


def parse(text: str | bytes, *, field: str) -> Value:
    """Parse JSON text into a CBOR value. Raises InvalidField if the value has no deterministic encoding."""
    document = parse_json(text, field=field, parse_float=parse_finite)
    try:
        value = _from_json(document)
        encode_value(value)
    except (ValueError, RecursionError, MalformedEncoding) as error:
        raise InvalidField(f"is not valid JSON, or contains an unsupported value: {error}", field=field) from None
    return value


def respell_as_json(text: str) -> str:
    """Replace Python's ``True``, ``False``, ``None`` and single quotes with their JSON spellings, outside strings."""

    def respell(token: re.Match[str]) -> str:
        if token["text"] is None:
            return _PYTHON_WORDS.get(token[0], token[0])
        return '"' + _ESCAPE_OR_QUOTE.sub(lambda part: _REQUOTED.get(part[0], part[0]), token["text"]) + '"'

    return _TOKEN.sub(respell, text)


def render(value: Value) -> Any:
    """Return the JSON form of a CBOR value.

    A byte string that itself encodes a list or map becomes ``$cbor``; any other byte string becomes ``$hex``.
    """
    if isinstance(value, bytes):
        try:
            inner = decode_value(value)
        except MalformedEncoding:
            inner = None
        return {CBOR: render(inner)} if isinstance(inner, list | dict) else {HEX: value.hex()}
    if isinstance(value, list):
        return [render(item) for item in value]
    if isinstance(value, dict):
        return {key: render(item) for key, item in value.items()}
    return value


def _from_json(value: Any) -> Value:
    if isinstance(value, list):
        return [_from_json(item) for item in value]
    if isinstance(value, dict):
        if value.keys() == {HEX}:
            if not isinstance(value[HEX], str):
                raise ValueError(f"{HEX} must be a string")
            return bytes.fromhex(value[HEX])
        if value.keys() == {CBOR}:
            return encode_value(_from_json(value[CBOR]))
        return {key: _from_json(item) for key, item in value.items()}
    return value  # type: ignore[no-any-return]
