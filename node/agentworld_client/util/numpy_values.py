"""Convert the values that programs often pass as data, such as NumPy's scalars and arrays, to Python's types."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_SCALAR_TYPES = frozenset({str, int, bool, float, bytes, type(None)})


def to_builtin(value: Any) -> Any:
    """Return a value with its NumPy values, mappings, tuples and ranges converted, without importing NumPy.

    Any other type stays, so that the encoder rejects it.
    """
    try:
        return _convert(value)
    except RecursionError:
        return value  # the encoder reports a value that is nested too deeply or contains itself


def _convert(value: Any) -> Any:
    if type(value) in _SCALAR_TYPES:
        return value
    if isinstance(value, Mapping):
        return {_convert_key(key): _convert(item) for key, item in value.items()}
    if isinstance(value, list | tuple | range):
        return [_convert(item) for item in value]
    return value.tolist() if type(value).__module__ == "numpy" and hasattr(value, "tolist") else value


def _convert_key(key: Any) -> Any:
    return key if isinstance(key, tuple | range) else _convert(key)  # a list cannot be a key
