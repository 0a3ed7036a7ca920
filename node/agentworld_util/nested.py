"""Read a field of nested JSON objects that nobody has validated."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def value_at(value: Any, *path: str) -> Any:
    """Return the value at a path, or None if there is none."""
    for name in path:
        value = value.get(name) if isinstance(value, Mapping) else None
    return value
