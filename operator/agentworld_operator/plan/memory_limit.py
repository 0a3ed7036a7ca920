"""Decide whether a validator fits into a lowered memory limit. A canary passes anyway, because it loads no world."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from agentworld_core.manifests.fields import parse_quantity

_MIB = 1024 * 1024
_ASSUMED_PEAK_BYTES = 128 * _MIB
"""The memory of a node that does not report its own. It is enough for a new world."""


def explain_low_memory_limit(running: Mapping[str, Any], wanted: Mapping[str, Any], *, peak_bytes: int) -> str:
    """Return why a node would not fit into the ``wanted`` container resources, or an empty string if it would.

    ``peak_bytes`` is the most memory that the node has used with the ``running`` resources, or 0 if that is unknown.
    """
    before, after = ((resources.get("limits") or {}).get("memory") for resources in (running, wanted))
    if after is None or after == before:
        return ""
    limit = parse_quantity(str(after)) or math.inf
    is_lowered = limit < (parse_quantity(str(before)) or math.inf)
    needed_bytes = peak_bytes or _ASSUMED_PEAK_BYTES
    if not is_lowered or needed_bytes <= limit:
        return ""
    # The rounding keeps the message, and with it the status, from changing whenever the peak grows.
    advised_mib = 2 ** math.ceil(math.log2(needed_bytes / _MIB))
    return (
        f"it needs more memory than the new limit of {after}. Raise resources.limits.memory, for example to"
        f" {advised_mib}Mi"
    )
