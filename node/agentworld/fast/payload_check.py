"""Check the payloads of one kind of action against a schema, which in full would cost more than most rules.

The verdict on most fields follows from their names, their types and the choices that they hold. These form the
*signature* of a payload. After one payload has passed, others with its signature need only a check of the fields that
have limits or items.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld.fast.encoding import read
from agentworld_core.world.payloads import fits, refusal

MAX_CACHED_PAYLOADS = 4096
"""The limit of each cache. A full one takes no more entries, because the frequent payloads are in it by then."""
_MAX_RECURRING_BYTES = 128
_DISCRETE_TYPES = frozenset({int, str, bool, type(None)})
_IN_SIGNATURE = frozenset({"type", "enum", "description", "default"})


def may_recur(payload: Mapping[str, Any], data: bytes) -> bool:
    """Return whether a payload is worth caching, because it is short and has only discrete fields."""
    for value in payload.values():
        if type(value) not in _DISCRETE_TYPES:
            return False
    return len(data) <= _MAX_RECURRING_BYTES


class PayloadCheck:
    """A schema, with the signatures of the payloads that it has accepted."""

    def __init__(self, kind: str, schema: Mapping[str, Any]):
        self._kind, self._schema = kind, schema
        fields = schema["properties"].items()
        self._choices = [name for name, field in fields if "enum" in field]
        self._constrained = [(name, field) for name, field in fields if field.keys() - _IN_SIGNATURE]
        self._accepted: set[tuple[Any, ...]] = set()

    def refusal(self, payload: Mapping[str, Any], data: bytes) -> str:
        """Return why a payload is invalid, or an empty string. ``data`` is its encoding, which decides."""
        signature = (*payload, *map(type, payload.values()))
        for name in self._choices:
            signature += (payload.get(name),)
        try:
            is_known = signature in self._accepted
        except TypeError:  # a list or an array stands in the place of a choice
            return refusal(self._kind, self._schema, read(data))
        if is_known:
            for name, field in self._constrained:
                if name in payload and not fits(field, payload[name]):
                    break
            else:
                return ""
        reason = refusal(self._kind, self._schema, read(data))
        if not reason and len(self._accepted) < MAX_CACHED_PAYLOADS:
            self._accepted.add(signature)
        return reason
