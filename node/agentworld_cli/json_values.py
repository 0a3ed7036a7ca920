"""Conversion between JSON and the CBOR values that modules and the state use.

JSON has no byte strings, so two special objects stand for them: ``{"$hex": "00ff"}`` gives the bytes in hexadecimal,
and ``{"$cbor": VALUE}`` stands for the CBOR encoding of VALUE. A value that a rule stores keeps the order of its
maps, and has ``{"$tuple": [...]}`` for a tuple if it is to be read back.
"""

from __future__ import annotations

import re
from typing import Any

from agentworld_core.codec import Value, decode_value, encode_value
from agentworld_core.errors import InvalidField, MalformedEncoding
from agentworld_core.text_input import parse_finite, parse_json
from agentworld_core.values import SORTED, Order, encode_at

HEX = "$hex"
CBOR = "$cbor"
TUPLE = "$tuple"
_PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}
_TOKEN = re.compile(r""""(?:\\.|[^"\\])*"|'(?P<text>(?:\\.|[^'\\])*)'|\w+""", re.DOTALL)
_ESCAPE_OR_QUOTE = re.compile(r'\\.|"', re.DOTALL)
_REQUOTED = {"\\'": "'", '"': '\\"'}


def parse(text: str | bytes, *, field: str, order: Order = SORTED) -> Value:
    """Parse JSON text into a CBOR value, whose stored parts ``order`` names.

    Raises InvalidField if the value has no deterministic encoding.
    """
    document = parse_json(text, field=field, parse_float=parse_finite)
    try:
        value: Value = _from_json(document, order)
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


def render(value: Any, *, marks_tuples: bool = False) -> Any:
    """Return the JSON form of a CBOR value.

    A byte string that itself encodes a list or map becomes ``$cbor``; any other byte string becomes ``$hex``. A
    tuple becomes an array, or ``$tuple`` with ``marks_tuples``.
    """
    if isinstance(value, bytes):
        try:
            inner = decode_value(value)
        except MalformedEncoding:
            inner = None
        is_container = isinstance(inner, list | tuple | dict)
        return {CBOR: render(inner, marks_tuples=marks_tuples)} if is_container else {HEX: value.hex()}
    if isinstance(value, list | tuple):
        items = [render(item, marks_tuples=marks_tuples) for item in value]
        return {TUPLE: items} if marks_tuples and isinstance(value, tuple) else items
    if isinstance(value, dict):
        return {key: render(item, marks_tuples=marks_tuples) for key, item in value.items()}
    return value


def _from_json(value: Any, order: Order) -> Any:
    if isinstance(value, list):
        return [_from_json(item, order.rest) for item in value]
    if isinstance(value, dict):
        if value.keys() == {HEX}:
            if not isinstance(value[HEX], str):
                raise ValueError(f"{HEX} must be a string")
            return bytes.fromhex(value[HEX])
        if value.keys() == {CBOR}:
            return encode_at(_from_json(value[CBOR], order), 0, order)
        if order.is_given and value.keys() == {TUPLE}:
            if not isinstance(value[TUPLE], list):
                raise ValueError(f"{TUPLE} must be an array")
            return tuple(_from_json(value[TUPLE], order))
        return {key: _from_json(item, order.parts.get(key, order.rest)) for key, item in value.items()}
    return value
