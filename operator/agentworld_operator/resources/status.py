"""Statuses of resources: their conditions as stored, and patches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_client.util.clock import parse_time
from agentworld_control.conditions import Condition, serialize_conditions
from agentworld_core.manifests.fields import fitted


def milliseconds_of(text: object) -> int:
    """Returns the milliseconds of a time as Kubernetes writes it, 0 when it is none."""
    return (parse_time(text) or 0) if isinstance(text, str) else 0


def conditions_of(obj: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Returns the stored conditions of an object by type."""
    stored = (obj.get("status") or {}).get("conditions") or []
    return {str(item.get("type")): item for item in stored if isinstance(item, Mapping)}


def base_status(obj: Mapping[str, Any], wanted: Iterable[Condition], *, now_ms: int) -> dict[str, Any]:
    """Returns what every status begins with: the generation that it speaks of, and the conditions."""
    generation = int(obj["metadata"].get("generation") or 0)
    rows = [
        {**row, "observedGeneration": generation}
        for row in serialize_conditions(wanted, conditions_of(obj), now_ms=now_ms)
    ]
    return {"observedGeneration": generation, "conditions": rows}


def merge_patch(stored: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the JSON merge patch that turns the stored status into the wanted one; empty when they are equal."""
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
    """Returns the mapping without fields that say nothing; zero and false say something."""
    return {key: value for key, value in values.items() if value is not None and value not in ("", [], {})}


def fit_to_schema(kind: type[Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a status without fields that say nothing, and each list cut to what its definition takes.

    For one row too many the API server would refuse the whole status.
    """
    status: dict[str, Any] = fitted(kind, without_empty(values))
    return status
