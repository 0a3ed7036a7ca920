"""Judge of a world: what is wrong with it or under way, why, and what to do, the same on one machine and on Kubernetes.

A home of a world describes the ``ObservedWorld`` and adds findings that it alone can make, about processes or pods.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control import health_checks
from agentworld_control.conditions import FALSE, TRUE, Condition, StoredConditions, true, unknown
from agentworld_control.observed import ObservedWorld
from agentworld_core.consensus.status import CLOCKS_DIFFER

_EXPECTED = {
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
"""The conditions of a World, and their statuses while all is well."""


def is_expected(condition: Mapping[str, Any]) -> bool:
    """True for a condition of a World, as it is written, that is as it should be."""
    status = str(condition["status"])
    # With these reasons Progressing is False, as in a healthy World, although something waits for a person.
    waits = condition.get("reason") in (reasons.ROLLOUT_PENDING, reasons.PROPOSAL_OPEN, reasons.SIGNATURES_MISSING)
    return _EXPECTED.get(str(condition["type"]), status) == status and not waits


_OBSERVED = (
    reasons.READY,
    reasons.QUORUM_AVAILABLE,
    reasons.MOVING,
    reasons.DIRECTORY_CONVERGED,
    reasons.REVOCATIONS_CONVERGED,
    reasons.ALERTS_DELIVERED,
    reasons.FAULT_TOLERANT,
)
"""The conditions that depend on the answers of the nodes."""


def mark_unobserved(before: StoredConditions, reason: str) -> list[Condition]:
    """Return the healthy conditions as Unknown, for a pass that cannot poll the nodes. Known faults stay reported."""
    healthy = [kind for kind in _OBSERVED if before.get(kind, {}).get("status") == TRUE]
    return [unknown(kind, reason, "the nodes are not checked until the cause in Degraded is fixed") for kind in healthy]


_NEED_A_PERSON = (
    reasons.INVALID_SPEC,
    reasons.REVOCATION_REFUSED,
    reasons.KEY_REFUSED,
    reasons.DIRECTORY_REFUSED,
    reasons.SIGNATURES_MISSING,
)
"""Reasons of other conditions for which a world is Degraded too, the most pressing first."""


_LATER = (
    reasons.INVALID_KEY,
    reasons.REMOVAL_REFUSED,
    reasons.CHANGE_REFUSED,
    reasons.REVOCATION_REFUSED,
    reasons.DIRECTORY_REFUSED,
    reasons.SIGNATURES_MISSING,
    reasons.UNKNOWN_WRITER,
    reasons.LEASE_EDITED,
    reasons.KEY_REFUSED,
    reasons.EQUIVOCATION,
    reasons.NODES_NOT_READY,
    reasons.QUORUM_LOST,
    CLOCKS_DIFFER,
    reasons.VOLUME_NEARLY_FULL,
    reasons.STATE_NEARLY_FULL,
    reasons.NOT_BACKED_UP,
    reasons.PROGRESS_DEADLINE_EXCEEDED,
)
"""Reasons why a world is Degraded that are less pressing than what else its home finds, the most pressing first."""


def _pressing(found: Condition) -> int:
    """Returns the place of a finding for Degraded; what else is wrong may follow from a wrong spec."""
    if found.reason == reasons.INVALID_SPEC:
        return -1
    if found.reason in _LATER:
        return _LATER.index(found.reason) + 1
    return 0


def evaluate_health(
    now: ObservedWorld, before: StoredConditions, *, found: Iterable[Condition] = ()
) -> list[Condition]:
    """Returns all findings about a world; of each type the first counts (``merge_findings``).

    ``before`` are the conditions that were written last, and ``found`` is what only this home can see.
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
    for reason, message in (*health_checks.find_faults(now), *unavailable):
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
        *health_checks.check_alerts(now, before),
        *health_checks.check_reachability(now),
    ]


def _escalate_to_degraded(world: ObservedWorld, findings: Sequence[Condition]) -> list[Condition]:
    """Return a Degraded finding for each reason among the findings that only the user can resolve."""
    first_messages = {item.reason: item.message for item in reversed(findings)}
    if world.topology.party and world.genesis is not None:
        # In a shared world any party may propose a change and no other party has to sign it, so this is not a fault.
        first_messages.pop(reasons.SIGNATURES_MISSING, "")
    escalated = [reason for reason in _NEED_A_PERSON if reason in first_messages]
    return [true(reasons.DEGRADED, reason, first_messages[reason]) for reason in escalated]


def merge_findings(found: Sequence[Condition]) -> list[Condition]:
    """Returns all conditions of a World: the first finding of each type; Degraded tells of all, so that none hides.

    What is not as it should be stands first, with Degraded at the top: so people read it in ``kubectl describe``.
    """
    result = []
    for kind, status in _EXPECTED.items():
        items = [item for item in found if item.type == kind]
        if kind == reasons.DEGRADED:
            items.sort(key=_pressing)
        else:
            items.sort(key=lambda item: item.reason == reasons.PROPOSAL_OPEN)  # it must not hide a held rollout
        first, *others = items or [Condition(type=kind, status=status, reason=reasons.AS_EXPECTED)]
        if kind == reasons.DEGRADED:
            # Who cannot vote follows from the others.
            also = [f"{item.reason}: {item.message}" for item in others if item.reason != reasons.NODES_NOT_READY]
            first = dataclasses.replace(first, message=". Also ".join([first.message, *also]))
        result.append(first)
    return sorted(result, key=lambda item: (item.status == _EXPECTED[item.type], item.type != reasons.DEGRADED))
