"""Keep the status of a Validator or MembershipKey from acknowledging an edit whose record is not stored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE, Condition, true
from agentworld_operator.resources.objects import name_of
from agentworld_operator.status.facts import WorldFacts


def report_unstored(facts: WorldFacts, stored: Mapping[str, Any], degraded: Condition) -> Condition:
    """Return the condition Degraded of a resource, which is True if the API server has rejected its record."""
    refusal = facts.unstored_edits.get((stored["kind"], name_of(stored)))
    if not refusal or degraded.status == TRUE:
        return degraded
    message = (
        f"the latest edit would be lost with this resource, because the API server rejected {refusal}. Change the"
        " policy or quota that rejects it. The operator retries automatically"
    )
    return true(reasons.DEGRADED, reasons.OBJECTS_REFUSED, message)


def withhold_generation(facts: WorldFacts, stored: Mapping[str, Any]) -> dict[str, int]:
    """Return an earlier ``observedGeneration`` for a resource whose edits are not stored, and else no field."""
    if (stored["kind"], name_of(stored)) not in facts.unstored_edits:
        return {}
    observed = (stored.get("status") or {}).get("observedGeneration") or 0
    return {"observedGeneration": min(observed, stored["metadata"]["generation"] - 1)}
