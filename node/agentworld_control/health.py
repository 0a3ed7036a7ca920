"""Evaluate a world's health as status conditions, in the same way for the operator and the supervisor.

A finding is a candidate condition: it reports one fault or one change in progress, with its cause and remedy. The
backend describes the world as an ``ObservedWorld``, and adds the findings that only it can make, about processes or
pods. ``evaluate_health`` runs the checks in ``health_checks``, which may yield several findings per condition type.
``merge_findings`` then reduces them to one condition per type.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control import health_checks
from agentworld_control.conditions import FALSE, TRUE, Condition, StoredConditions, true, unknown
from agentworld_control.last_known import is_last_known
from agentworld_control.modules.observed import MODULE_CONDITIONS, check_modules
from agentworld_control.observed import ObservedWorld
from agentworld_core.consensus.status import CLOCKS_DIFFER

_HEALTHY_STATUS = {
    reasons.READY: TRUE,
    reasons.INITIALIZED: TRUE,
    reasons.PROGRESSING: FALSE,
    reasons.DEGRADED: FALSE,
    reasons.QUORUM_AVAILABLE: TRUE,
    reasons.MOVING: TRUE,
    reasons.DIRECTORY_CONVERGED: TRUE,
    reasons.REVOCATIONS_CONVERGED: TRUE,
    reasons.ALERTS_DELIVERED: TRUE,
    reasons.PAUSED: FALSE,
    reasons.FAULT_TOLERANT: TRUE,
    reasons.FIELDS_EFFECTIVE: TRUE,
}
"""The condition types of a World, each with the status that it has when the world is healthy."""

_OPTIONAL_HEALTHY_STATUS = {
    reasons.ACCESS_APPLIED: TRUE,
    reasons.LIMITS_APPLIED: TRUE,
    reasons.CERTIFICATE_VALID: TRUE,
    reasons.EXPOSED_UNPROTECTED: FALSE,
    reasons.RULES_FAILING: FALSE,
    reasons.SECRETS_EXPOSED: FALSE,
}
"""The healthy status of the condition types that a status may lack, such as the warnings."""


_WARNING_REASONS = (
    reasons.ROLLOUT_PENDING,
    reasons.PROPOSAL_OPEN,
    reasons.DRAFT_OUTDATED,
    reasons.SIGNATURES_MISSING,
    reasons.SHARED_NODE,
    reasons.SHARED_ZONE,
    reasons.PLACEMENT_UNKNOWN,
)
"""The reasons with which Progressing or FaultTolerant has its healthy status, although the user has to act."""


def is_expected(condition: Mapping[str, Any]) -> bool:
    """Return whether a stored condition of a World is healthy and needs no attention from the user."""
    status = str(condition["status"])
    needs_user = condition.get("reason") in _WARNING_REASONS
    return (_HEALTHY_STATUS | _OPTIONAL_HEALTHY_STATUS).get(str(condition["type"]), status) == status and not needs_user


NODE_DEPENDENT_TYPES = (
    reasons.READY,
    reasons.QUORUM_AVAILABLE,
    reasons.MOVING,
    reasons.DIRECTORY_CONVERGED,
    reasons.REVOCATIONS_CONVERGED,
    reasons.ALERTS_DELIVERED,
    reasons.FAULT_TOLERANT,
    reasons.ACCESS_APPLIED,
    reasons.CERTIFICATE_VALID,
)
"""The condition types that depend on the nodes' status reports."""


def mark_unobserved(
    before: StoredConditions,
    reason: str,
    *,
    message: str = "the nodes are not checked until the cause in the Degraded condition is fixed",
) -> list[Condition]:
    """Return an Unknown condition for each previously True condition that depends on the nodes' status.

    This is for a reconcile that cannot poll the nodes. Conditions that report a fault are not returned, so the fault
    stays visible.
    """
    healthy = [kind for kind in NODE_DEPENDENT_TYPES if before.get(kind, {}).get("status") == TRUE]
    return [unknown(kind, reason, message) for kind in healthy]


_ESCALATED_REASONS = (
    reasons.INVALID_SPEC,
    reasons.REVOCATION_REFUSED,
    reasons.KEY_REFUSED,
    reasons.DIRECTORY_REFUSED,
    reasons.DRAFT_OUTDATED,
    reasons.SIGNATURES_MISSING,
)
"""The reasons of other conditions that also make a world Degraded because the user has to act, most urgent first."""


_DEGRADED_ORDER = (
    reasons.INVALID_KEY,
    reasons.REMOVAL_REFUSED,
    reasons.CHANGE_REFUSED,
    reasons.REVOCATION_REFUSED,
    reasons.DIRECTORY_REFUSED,
    reasons.DRAFT_OUTDATED,
    reasons.SIGNATURES_MISSING,
    reasons.UNKNOWN_LEADER,
    reasons.LEASE_EDITED,
    reasons.KEY_REFUSED,
    reasons.EQUIVOCATION,
    reasons.NODES_NOT_READY,
    reasons.QUORUM_LOST,
    CLOCKS_DIFFER,
    reasons.VOLUME_NEARLY_FULL,
    reasons.STATE_NEARLY_FULL,
    reasons.NOT_BACKED_UP,
    reasons.BUCKET_UNCHECKED,
    reasons.PROGRESS_DEADLINE_EXCEEDED,
)
"""The order of reasons within Degraded, most urgent first. Unlisted reasons rank before all of these."""


def _degraded_rank(finding: Condition) -> int:
    """Return the sort key of one cause of the Degraded condition. The most urgent cause has the lowest key.

    An invalid spec comes first, because it may be the cause of all other faults. A last known state comes last.
    """
    if is_last_known(finding.message):
        return len(_DEGRADED_ORDER) + 1
    if finding.reason == reasons.INVALID_SPEC:
        return -1
    if finding.reason in _DEGRADED_ORDER:
        return _DEGRADED_ORDER.index(finding.reason) + 1
    return 0


def evaluate_health(
    now: ObservedWorld, before: StoredConditions, *, found: Iterable[Condition] = ()
) -> list[Condition]:
    """Run all health checks on a world and return their findings, which ``merge_findings`` turns into conditions.

    ``before`` are the conditions that were last written. ``found`` are additional findings from the backend, for
    example about pods. The order matters: for most condition types, the first finding wins.
    """
    quorum = list(health_checks.check_quorum(now, before))
    findings = [
        *found,
        *health_checks.check_manifests(now.topology, now.genesis),
        *health_checks.check_progressing(now),
        *health_checks.check_directory(now),
        *health_checks.check_revocations(now, before),
        *health_checks.check_remote_members(now),
    ]
    findings += _escalate_to_degraded(now, findings)
    unavailable = list(health_checks.find_unavailable_validators(now, before))
    if not unavailable:
        # If only other parties or suspended validators are missing, no node of this World is to blame for a lost
        # quorum. Degraded then reports the lost quorum itself.
        unavailable = [(item.reason, item.message) for item in quorum if item.reason == reasons.QUORUM_LOST]
    for reason, message in (*health_checks.find_faults(now, before), *unavailable):
        findings.append(true(reasons.DEGRADED, reason, message))
    findings += health_checks.check_fault_tolerance(now, quorum)
    findings += health_checks.check_clocks(now)
    findings += health_checks.check_proposals(now)
    return [
        *health_checks.check_genesis(now, findings),
        *quorum,
        *findings,
        *health_checks.check_ready(now, quorum),
        *health_checks.check_moving(now),
        *health_checks.check_alerts(now),
        *health_checks.check_reachability(now),
        *check_modules(now.topology.world.spec, now.statuses, before),
    ]


def _escalate_to_degraded(world: ObservedWorld, findings: Sequence[Condition]) -> list[Condition]:
    """Repeat the problems that only the user can resolve as causes of the Degraded condition.

    ``findings`` are the candidate conditions from the health checks. The result has one Degraded condition for each
    such problem among them, for example an invalid spec.
    """
    first_messages = {item.reason: item.message for item in reversed(findings)}
    if world.topology.party and world.genesis is not None:
        # In a shared world any party may propose a change and no other party has to sign it, so this is not a fault.
        first_messages.pop(reasons.SIGNATURES_MISSING, "")
    escalated = [reason for reason in _ESCALATED_REASONS if reason in first_messages]
    return [true(reasons.DEGRADED, reason, first_messages[reason]) for reason in escalated]


_NEVER_HIDDEN = (reasons.NODES_DIVERGED, reasons.DEAD_LETTERS_GROWING)


def merge_findings(found: Sequence[Condition]) -> list[Condition]:
    """Reduce findings to exactly one condition per type, using the healthy status for a type without findings.

    The first finding of a type wins. Degraded is the exception: it takes the most urgent reason and joins the messages,
    so that no fault hides another. The other types join the problems that outlast their nodes. Unhealthy conditions are
    sorted first, with Degraded at the top, so that the user sees them first in ``kubectl describe``.
    """
    result = []
    for kind, status in _HEALTHY_STATUS.items():
        candidates = [item for item in found if item.type == kind]
        if kind == reasons.DEGRADED:
            candidates.sort(key=_degraded_rank)
        else:
            candidates.sort(key=lambda item: item.reason == reasons.PROPOSAL_OPEN)  # it must not hide a blocked rollout
        first, *others = candidates or [Condition(type=kind, status=status, reason=reasons.AS_EXPECTED)]
        if kind == reasons.DEGRADED:
            # Omit NodesNotReady, which is only a consequence of the other faults.
            joined = [item for item in others if item.reason != reasons.NODES_NOT_READY]
        else:
            joined = [item for item in others if item.reason in _NEVER_HIDDEN or is_last_known(item.message)]
        if joined:
            other_messages = [f"{item.reason}: {item.message}" for item in joined]
            first = dataclasses.replace(first, message=". Also ".join([first.message, *other_messages]))
        result.append(first)
    result += [item for item in found if item.type in MODULE_CONDITIONS]
    return sorted(
        result, key=lambda item: (item.status == _HEALTHY_STATUS.get(item.type), item.type != reasons.DEGRADED)
    )
