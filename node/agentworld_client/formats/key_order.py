"""Detect a change in the order of a rule's dict, which ``==`` ignores although it can change the rule's results."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

ORDER_FIELD = "(order of keys)"
"""The name under which a list of differences reports the two orders."""


def find_reordering(one: Mapping[str, Any], other: Mapping[str, Any]) -> tuple[list[str], list[str]] | None:
    """Return the keys that two dicts share, in the order of each, or None if both orders are the same."""
    orders = [key for key in one if key in other], [key for key in other if key in one]
    return None if orders[0] == orders[1] else orders
