"""Encode and decode values with as few Python calls as possible, because the fast mode does so for every row."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agentworld_core import native
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.errors import MalformedEncoding

NESTING = 4
"""The depth at which values are encoded. An output or an event wraps a value in fewer levels than this."""


def _write_in_python(value: Any, depth: int) -> bytes | None:
    for _ in range(depth):
        value = [value]
    try:
        return encode_value(value)[depth:]  # each of the lists has a header of one byte
    except MalformedEncoding:
        return None


def _read_in_python(data: bytes) -> tuple[Any]:
    return (decode_value(data),)


write: Callable[[Any, int], bytes | None] = _write_in_python if native.library is None else native.library.write_value
"""Encode a value at a depth. The result is None if the value is not plain data, and the kernel must then judge it."""
read: Callable[[bytes], tuple[Any]] = _read_in_python if native.library is None else native.library.read_value
"""Decode a stored value, and return it in a tuple."""
