"""Express the progress of a resource in the conditions that kstatus reads, the library behind Helm's and Flux's waits.

kstatus first compares ``observedGeneration``, then looks for Reconciling or Stalled with the status True. If it finds
neither, a Ready condition that is not True still means "in progress". A resource that is stopped on purpose therefore
has no Ready condition: False would make the tools wait forever, and True would tell clients that it can be used.

Helm fails as soon as it sees Stalled, so a fault must first outlast a grace period. Many faults are temporary:
a Secret is applied a moment after its World, or a failing pod belongs to the manifest that has just been corrected.
Stalled is Unknown during the grace period, and its ``lastTransitionTime`` records the start across operator restarts.

A warning never sets Stalled, because a tool would then roll back an unrelated change.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE, UNKNOWN, Condition, false, kstatus_conditions, true, unknown
from agentworld_control.health_checks import STALLED_MS
from agentworld_core.dataclass import dataclass
from agentworld_operator.resources.status import base_status, conditions_of, milliseconds_of
from agentworld_util.clock import timestamp

GRACE_MS = 30_000

OUTAGE_REASONS = (
    reasons.UNSCHEDULABLE,
    reasons.BLOCKS_LOST,
    reasons.QUORUM_LOST,
    reasons.NODES_NOT_READY,
    reasons.NODES_UNREACHABLE,
    reasons.CERTIFICATE_UNUSABLE,
)
"""The faults with a longer grace period, because an autoscaler, a reboot or an issuer needs minutes to end them."""


@dataclass(frozen=True, kw_only=True)
class Progress:
    """The differences between a resource and its manifest. Only the reasons and messages of the conditions are used."""

    faults: Sequence[Condition] = ()
    """The problems that keep the manifest from taking effect."""
    work: Sequence[Condition] = ()
    """The unfinished changes, the most informative one first."""
    idle_reason: str = reasons.AS_EXPECTED
    """The reason of Reconciling if there are no faults and no work, such as Hibernated."""
    is_stopped: bool = False
    """Whether the manifests ask for a state in which the resource cannot be ready."""
    needs_edit: bool = False
    """Whether only an edit of the resource or its source can end the faults, so that they get no grace period."""


def status_with_progress(
    stored: Mapping[str, Any], conditions: Sequence[Condition], progress: Progress, *, now_ms: int
) -> dict[str, Any]:
    """Build ``observedGeneration`` and ``conditions`` of a resource, with Reconciling and Stalled added."""
    if progress.faults:
        fault = min(progress.faults, key=lambda item: _grace_ms(item.reason))
        if progress.needs_edit:
            return base_status(stored, [*conditions, *kstatus_conditions(stalled=fault)], now_ms=now_ms)
        return _status_with_fault(stored, conditions, fault, now_ms=now_ms)
    unready = [item for item in conditions if item.type == reasons.READY and item.status != TRUE]
    work = progress.work if progress.is_stopped else [*progress.work, *unready]
    if work:
        return base_status(stored, [*conditions, *kstatus_conditions(reconciling=work[0])], now_ms=now_ms)
    remaining = [item for item in conditions if item not in unready]
    idle = false(reasons.RECONCILING, progress.idle_reason, unready[0].message if unready else "")
    return base_status(stored, [*remaining, idle, false(reasons.STALLED)], now_ms=now_ms)


def grace_end_ms(status: Mapping[str, Any]) -> int | None:
    """Return when the grace period of the fault in a status ends, in Unix milliseconds, or None if none is running."""
    conditions = conditions_of({"status": status})
    stalled = conditions.get(reasons.STALLED, {})
    if stalled.get("status") != UNKNOWN or conditions.get(reasons.RECONCILING, {}).get("status") != TRUE:
        return None
    return milliseconds_of(stalled.get("lastTransitionTime")) + _grace_ms(stalled.get("reason"))


def _grace_ms(reason: object) -> int:
    # A build pod that was evicted is retried only after minutes.
    return STALLED_MS if reason in (*OUTAGE_REASONS, reasons.BUILD_FAILED) else GRACE_MS


def _status_with_fault(
    stored: Mapping[str, Any], conditions: Sequence[Condition], fault: Condition, *, now_ms: int
) -> dict[str, Any]:
    grace_ms = _grace_ms(fault.reason)
    since_ms = _fault_since_ms(stored, grace_ms, now_ms=now_ms)
    if now_ms >= since_ms + grace_ms:
        return base_status(stored, [*conditions, *kstatus_conditions(stalled=fault)], now_ms=now_ms)
    reconciling = true(reasons.RECONCILING, fault.reason, fault.message)
    stalled = unknown(reasons.STALLED, fault.reason, f"becomes True if the problem lasts {grace_ms // 1000} seconds")
    status = base_status(stored, [*conditions, reconciling, stalled], now_ms=now_ms)
    status["conditions"][-1]["lastTransitionTime"] = timestamp(since_ms)
    return status


def _fault_since_ms(stored: Mapping[str, Any], grace_ms: int, *, now_ms: int) -> int:
    """Return the start of the current fault's grace period. An edit of the spec starts a new one."""
    stalled = conditions_of(stored).get(reasons.STALLED, {})
    if stalled.get("observedGeneration") != stored["metadata"].get("generation"):
        return now_ms
    stored_grace_ms = _grace_ms(stalled.get("reason"))
    if stalled.get("status") == TRUE and stored_grace_ms >= grace_ms:
        return now_ms - grace_ms
    end_ms = grace_end_ms(stored.get("status") or {})
    if end_ms is None or stored_grace_ms != grace_ms:
        return now_ms
    return min(end_ms - grace_ms, now_ms)  # the clock may have been set back
