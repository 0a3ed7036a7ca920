"""The members of built-in types and of the library's objects that a module lacks. Rules in CPython lack them too."""

from __future__ import annotations

import functools
from typing import Any

_CACHED = type(functools.cache(len))
MISSING_MEMBERS: dict[str, tuple[type, ...]] = {
    "from_number": (float, complex),
    "mapping": (type({0: 0}.values()),),
    **dict.fromkeys(("fromhex", "hex"), (float,)),
    **dict.fromkeys(("resize", "take_bytes"), (bytearray,)),
    **dict.fromkeys(("cache_clear", "cache_info", "cache_parameters"), (_CACHED,)),
}
"""The types that lack each name."""


def get_member(owner: Any, name: str) -> Any:
    """Return an attribute, unless a module would not have it."""
    for kind in MISSING_MEMBERS[name]:
        if owner is kind or type(owner) is kind:
            raise AttributeError(f"rules have no {kind.__name__}.{name}")
    return getattr(owner, name)


def check_sliced(owner: Any) -> Any:
    """Return an object that is about to be sliced. CPython would take the slice for a key of a dict."""
    if isinstance(owner, dict):
        raise TypeError("a dict cannot be sliced")
    return owner
