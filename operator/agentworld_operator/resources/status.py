"""Helpers to read, build and patch the status of the custom resources."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_control.conditions import Condition, serialize_conditions
from agentworld_core.manifests.fields import prune_to_schema
from agentworld_util.clock import parse_time


def milliseconds_of(text: object) -> int:
    """Convert a Kubernetes timestamp to Unix milliseconds. Return 0 if the value is not a valid timestamp."""
    return (parse_time(text) or 0) if isinstance(text, str) else 0


def conditions_of(obj: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Return the conditions in an object's status, keyed by condition type."""
    stored = (obj.get("status") or {}).get("conditions") or []
    return {str(item.get("type")): item for item in stored if isinstance(item, Mapping)}


def base_status(obj: Mapping[str, Any], wanted: Iterable[Condition], *, now_ms: int) -> dict[str, Any]:
    """Build the status fields that all resource kinds share: ``observedGeneration`` and ``conditions``.

    A condition keeps the transition time that is stored in ``obj`` unless its status has changed.
    """
    generation = int(obj["metadata"].get("generation") or 0)
    rows = [
        {**row, "observedGeneration": generation}
        for row in serialize_conditions(wanted, conditions_of(obj), now_ms=now_ms)
    ]
    return {"observedGeneration": generation, "conditions": rows}


def merge_patch(stored: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON merge patch that turns the ``stored`` status into ``wanted``. It is empty if they are equal."""
    patch: dict[str, Any] = {key: None for key in stored if key not in wanted}
    for key, value in wanted.items():
        before = stored.get(key)
        if before == value:
            continue
        if isinstance(before, Mapping) and isinstance(value, Mapping):
            patch[key] = merge_patch(before, value)
        else:
            patch[key] = value
    return patch


def without_empty(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the mapping without values that are None or an empty string, list or dict. Keep 0 and False."""
    return {key: value for key, value in values.items() if value is not None and value not in ("", [], {})}


def fit_to_schema(kind: type[Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the status values without empty or unknown fields, and with each list cut to its schema's ``maxItems``.

    ``kind`` is the class that declares the status schema. A single item too many would make the API server reject the
    whole status.
    """
    status: dict[str, Any] = prune_to_schema(kind, without_empty(values))
    return status
