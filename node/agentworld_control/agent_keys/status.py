"""Build the status of an AgentKey, for the operator and the supervisor."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.agent_keys.plan import CHANGE, CHANGES_FILE, KeyChange
from agentworld_control.agent_keys.requests import Request
from agentworld_control.conditions import READY, Condition, false, serialize_conditions, true
from agentworld_control.proposals.serving import GatewayWait
from agentworld_control.proposals.status import SUSPENDED_REASONS, Blocked, describe_wait, local_conditions
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION

_REAPPLY = f"set the annotation {REAPPLY_ANNOTATION} to a new value"
_STALLED_MESSAGES = {
    reasons.DRIFTED: "a later proposal has {decision}; update or delete this AgentKey. To override it, {reapply}",
    reasons.PROPOSAL_REJECTED: "proposal {proposal} was rejected ({detail}); to propose again, {reapply}",
    reasons.DRY_RUN_FAILED: "the dry run of proposal {proposal} failed: {detail}",
    reasons.DEPLOYMENT_REFUSED: "the world refused the change: {detail}; to retry, {reapply}",
}


def local_status(
    outcome: KeyChange | Blocked,
    request: Request,
    *,
    previous: Mapping[str, Any],
    now_ms: int,
    wait: GatewayWait | None = None,
) -> dict[str, Any]:
    """Return the status of a local AgentKey that replaces ``previous``. They are equal if nothing has changed."""
    is_stalled = outcome.stalled if isinstance(outcome, Blocked) else outcome.reason in _STALLED_MESSAGES
    ready = ready_condition(outcome, wait=wait)
    found = local_conditions(ready, is_stopped=is_stopped(outcome, request), is_stalled=is_stalled)
    found += reuse_conditions(outcome, request, previous)
    before = {row["type"]: row for row in previous.get("conditions") or ()}
    rows = serialize_conditions(found, before, now_ms=now_ms)
    return {**key_fields(outcome, request, previous, wait=wait), "conditions": rows}


def key_fields(
    outcome: KeyChange | Blocked, request: Request, previous: Mapping[str, Any], *, wait: GatewayWait | None = None
) -> dict[str, Any]:
    """Return the fields of a status other than its conditions. A blocked request keeps its progress."""
    fields: dict[str, Any] = {"registered": previous.get("registered")}
    if isinstance(outcome, KeyChange):
        request = outcome.request
        missing = list(outcome.missing_signatures)
        fields = {"registered": outcome.agent.has_registered, "missingSignatures": missing or None}
    fields |= {
        "checkpoint": request.checkpoint,
        "sinceHeight": request.since_height,
        "proposal": request.proposal or None,
        "progressDeadline": None if wait is None else wait.deadline,
    }
    return {name: value for name, value in fields.items() if value is not None}


def is_stopped(outcome: KeyChange | Blocked, request: Request) -> bool:
    """Return whether the World is paused or hibernated, and the change was made before. A pending ban is never idle."""
    return outcome.reason in SUSPENDED_REASONS and request.since_height is not None


def ready_condition(outcome: KeyChange | Blocked, *, wait: GatewayWait | None = None) -> Condition:
    """Return the condition Ready of an AgentKey."""
    if isinstance(outcome, Blocked):
        return false(READY, outcome.reason, outcome.message)
    message = _describe(outcome)
    if wait is not None:
        return wait.hold_back(true(READY, outcome.reason, message))
    if not outcome.agent.has_registered:
        hint = describe_unregistered(outcome.request.agent_id)
        # The message of a pending change may end with a command.
        message = f"{message}; {hint}" if outcome.is_done else f"{hint}; {message}"
    return true(READY, outcome.reason, message) if outcome.is_done else false(READY, outcome.reason, message)


def reuse_conditions(outcome: KeyChange | Blocked, request: Request, previous: Mapping[str, Any]) -> list[Condition]:
    """Return the condition KeyReused if it applies. It lasts until the key is edited or replaced."""
    kind = reasons.KEY_REUSED
    if isinstance(outcome, KeyChange):
        has_own_key = outcome.is_done and outcome.agent.key is not None and outcome.agent.key.changes > 0
        if has_own_key or outcome.reason == reasons.DRIFTED:
            return []
        if outcome.reuse_warning:
            remedy = "Unless you are sure that the key has not leaked, set spec.publicKey to a new one"
            return [true(kind, kind, f"{outcome.reuse_warning}. {remedy}")]
    # The warning comes from a dry run. A request has none if it is blocked, or is reapplied while it is in effect.
    if not request.has_same_key(previous.get("checkpoint", "")):
        return []
    return [true(kind, kind, row["message"]) for row in previous.get("conditions") or () if row["type"] == kind]


def describe_unregistered(agent_id: str) -> str:
    """Return the hint that an ID may be mistyped."""
    return f"no agent has registered as {agent_id} (if that is unexpected, check spec.agentId)"


def _describe(change: KeyChange) -> str:
    request, key = change.request, change.agent.key
    if change.reason in _STALLED_MESSAGES:
        assigned = f"assigned the key {key.assigned.hex()} to" if key is not None and key.assigned else "banned"
        return _STALLED_MESSAGES[change.reason].format(
            decision=f"{assigned} {request.agent_id}", proposal=request.proposal, detail=change.detail, reapply=_REAPPLY
        )
    height = f" at height {request.since_height}" if request.since_height else ""
    if change.reason == reasons.AGENT_BANNED:
        return f"{request.agent_id} was banned{height}"
    if change.reason == reasons.KEY_ASSIGNED:
        replaced = ", and the agent has replaced it since" if key is not None and key.changes else ""
        return f"the key was assigned to {request.agent_id}{height}{replaced}"
    subject = f"proposal {request.proposal}" if request.proposal else "the change"
    if change.reason == reasons.DEPLOYING:
        return f"{subject} is in progress"
    return describe_wait(subject, change, download="" if request.proposal else _write_changes_command(request))


def _write_changes_command(request: Request) -> str:
    public_key = None if request.public_key is None else request.public_key.hex()
    return f"echo '{json.dumps({CHANGE: {request.agent_id: public_key}})}' > {CHANGES_FILE}"
