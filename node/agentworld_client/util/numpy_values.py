"""Convert NumPy's scalars and arrays, which programs often pass in a payload, to Python's types."""

from __future__ import annotations

from typing import Any


def to_builtin(value: Any) -> Any:
    """Return a value with its NumPy scalars and arrays replaced by Python's types, without importing NumPy."""
    try:
        return _convert_numpy(value)
    except RecursionError:
        return value  # the encoder reports a value that is nested too deeply or contains itself


def _convert_numpy(value: Any) -> Any:
    if type(value) is dict:
        return {_convert_numpy(key): _convert_numpy(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return [_convert_numpy(item) for item in value]
    return value.tolist() if type(value).__module__ == "numpy" and hasattr(value, "tolist") else value
