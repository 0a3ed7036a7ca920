"""Report the edits that the operator refuses, beside the true state of the World that runs without them."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE, Condition, false, true
from agentworld_operator.plan.active_manifests import RefusedEdit, key_of
from agentworld_operator.resources.objects import Object
from agentworld_operator.status.kstatus import Progress, status_with_progress

_MAX_LISTED = 5

_VOUCHED_FIELDS = {
    reasons.ACCESS_APPLIED: ("spec.gateway.access", "spec.gateway.tls", "spec.network.peers", "spec.network.allowed"),
    reasons.LIMITS_APPLIED: ("spec.governance.fuelLimit", "spec.governance.maxStateBytes"),
    reasons.REVOCATIONS_CONVERGED: ("spec.revoked",),
}
"""The conditions which say that a part of the spec is in effect, each with the beginnings of its paths."""


def select_edits(edits: Sequence[RefusedEdit], resource: Mapping[str, Any]) -> list[RefusedEdit]:
    """Return the refused edits of one resource."""
    return [edit for edit in edits if edit.key == key_of(resource)]


def build_refusal(kind: str, edits: Sequence[RefusedEdit]) -> Condition:
    """Build a condition of this type that is True and reports refused edits."""
    is_invalid = any(edit.reason == reasons.INVALID_SPEC for edit in edits)
    return true(kind, reasons.INVALID_SPEC if is_invalid else edits[0].reason, _describe(edits))


def with_refusals(
    conditions: Sequence[Condition], progress: Progress, edits: Sequence[RefusedEdit]
) -> tuple[list[Condition], Progress]:
    """Return a resource's conditions and progress, changed so that they claim nothing for the refused edits."""
    if not edits:
        return [*conditions], progress
    held = [path for edit in edits for path in edit.held_fields]
    unapplied = [kind for kind, starts in _VOUCHED_FIELDS.items() if any(path.startswith(starts) for path in held)]
    fault = build_refusal(reasons.STALLED, edits)
    conditions = [
        false(item.type, fault.reason, fault.message) if item.type in unapplied and item.status == TRUE else item
        for item in conditions
    ]
    degraded = build_refusal(reasons.DEGRADED, edits)
    conditions = [degraded if item.type == degraded.type and item.status != TRUE else item for item in conditions]
    # A contradiction gets a grace period, because a deployment tool applies its manifests one after the other.
    needs_edit = progress.needs_edit or not all(edit.is_contradiction for edit in edits)
    return conditions, dataclasses.replace(progress, faults=[fault, *progress.faults], needs_edit=needs_edit)


def never_valid_status(stored: Object, edit: RefusedEdit, *, now_ms: int) -> dict[str, Any]:
    """Return the status of a Validator or MembershipKey that has been refused since its creation."""
    errors = "; ".join(map(str, edit.errors))
    conditions, progress = with_refusals([false(reasons.READY, edit.reason, errors)], Progress(), [edit])
    return status_with_progress(stored, conditions, progress, now_ms=now_ms)


def _describe(edits: Sequence[RefusedEdit]) -> str:
    messages = [edit.message for edit in edits[:_MAX_LISTED]]
    if len(edits) > _MAX_LISTED:
        messages.append(f"the edits of {len(edits) - _MAX_LISTED} more resources are refused")
    return ". Also, ".join(messages)
