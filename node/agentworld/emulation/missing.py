"""The members of built-in types and of the library's objects that a module lacks. Rules in CPython lack them too."""

from __future__ import annotations

import functools
from typing import Any

_CACHED = type(functools.cache(len))
MISSING_MEMBERS: dict[str, type] = {
    "fromhex": float,
    "hex": float,
    "mapping": type({0: 0}.values()),
    **dict.fromkeys(("cache_clear", "cache_info", "cache_parameters"), _CACHED),
}
"""The type that lacks each name."""


def get_member(owner: Any, name: str) -> Any:
    """Return an attribute, unless a module would not have it."""
    kind = MISSING_MEMBERS[name]
    if owner is kind or type(owner) is kind:
        raise AttributeError(f"rules have no {kind.__name__}.{name}")
    return getattr(owner, name)
