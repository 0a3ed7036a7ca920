"""Decode the JSON that tenants control, so that one object cannot fail a whole list or watch.

The API server stores values that are nested 10,000 levels deep, and Python's decoder fails at about 1,000. A value just
below that limit would be decoded, and then fail any code that copies, compares or prints it. Everything below
``MAX_DEPTH`` is therefore cut off before decoding. No valid manifest comes near that depth. A spec that was cut is
still too deep for its validation, which reports InvalidSpec on that resource. Of the other fields that can be so
deep, the operator reads only the first levels of ``managedFields``.
"""

from __future__ import annotations

import json
import re
from typing import Any

MAX_DEPTH = 64

_MAX_INTEGER_LENGTH = 20
_AS_SQUARE_BRACKETS = bytes.maketrans(b"{}", b"[]")
_NEITHER_BRACKET_NOR_QUOTE = bytes(byte for byte in range(256) if byte not in b'[]{}"')
_STRING_OR_BRACKET = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|(?P<opening>[\[{])|(?P<closing>[\]}])', re.DOTALL)


def decode_json(document: bytes | str) -> Any:
    """Decode a JSON document, with null in place of each list or map below ``MAX_DEPTH``.

    Bytes that are not UTF-8 become replacement characters. Raise ValueError if the document is not JSON.
    """
    data = document.encode(errors="replace") if isinstance(document, str) else document
    if not _is_shallow(data):
        data = _cut_deep_values(data)
    return _DECODER.decode(data.decode(errors="replace"))


def _parse_integer(digits: str) -> int | float:
    # ``int`` refuses thousands of digits. The API server also reads a number beyond 64 bits as a float.
    return int(digits) if len(digits) <= _MAX_INTEGER_LENGTH else float(digits)


_DECODER = json.JSONDecoder(parse_int=_parse_integer)


def _is_shallow(data: bytes) -> bool:
    """Return True if no bracket is nested deeper than ``MAX_DEPTH`` levels.

    Every response passes through here, so this uses only operations on whole byte strings.
    """
    if data.count(b"{") + data.count(b"[") <= MAX_DEPTH:
        return True
    unescaped = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = unescaped.translate(_AS_SQUARE_BRACKETS, _NEITHER_BRACKET_NOR_QUOTE).replace(b'""', b"")
    brackets = b"".join(marks.split(b'"')[::2])
    for _ in range(MAX_DEPTH):
        brackets = brackets.replace(b"[]", b"")  # removes the innermost level
    return not brackets


def _cut_deep_values(data: bytes) -> bytes:
    parts, depth, kept_from = [], 0, 0
    for token in _STRING_OR_BRACKET.finditer(data):
        if token.lastgroup == "opening":
            depth += 1
            if depth == MAX_DEPTH + 1:
                parts.append(data[kept_from : token.start()])
                kept_from = len(data)
        elif token.lastgroup == "closing":
            if depth == MAX_DEPTH + 1:
                parts.append(b"null")
                kept_from = token.end()
            depth -= 1
    return b"".join([*parts, data[kept_from:]])
