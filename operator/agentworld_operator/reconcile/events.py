"""Derive and post Kubernetes Events.

Most events are found by comparing a resource's stored status with its new one. Each transition is therefore reported
once, without any state in the operator.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterator, Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.access_status import FAULT_REASONS
from agentworld_control.conditions import FALSE, TRUE
from agentworld_control.limits.status import STALLED_REASONS
from agentworld_control.modules.observed import MODULE_CONDITIONS, describe_undeclared
from agentworld_core.dataclass import dataclass
from agentworld_operator.errors import AlreadyExists, KubernetesError
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import MANAGER, Object, digest_of, name_of, uid_of
from agentworld_util.clock import timestamp

log = logging.getLogger(__name__)

NORMAL, WARNING = "Normal", "Warning"
_STALLED_REASONS = (reasons.KEY_REFUSED, reasons.REVOCATION_REFUSED, reasons.REVOCATION_STALLED)


@dataclass(frozen=True)
class EventRecord:
    """A Kubernetes Event that has yet to be posted."""

    reason: str
    message: str
    type: str = dataclasses.field(default=NORMAL, kw_only=True)


def world_events(stored: Object, status: Mapping[str, Any]) -> Iterator[EventRecord]:
    """Yield the events for the transition of a World from its stored status to a new one."""
    before = stored.get("status") or {}
    yield from _invalid_events(before, status)
    initialized = condition_of(status, reasons.INITIALIZED)
    if initialized.get("status") == TRUE and condition_of(before, reasons.INITIALIZED).get("status") != TRUE:
        yield EventRecord(reasons.WORLD_INITIALIZED, str(initialized.get("message")))
    quorum, old_quorum = condition_of(status, reasons.QUORUM_AVAILABLE), condition_of(before, reasons.QUORUM_AVAILABLE)
    if quorum.get("reason") == reasons.QUORUM_LOST and old_quorum.get("reason") != reasons.QUORUM_LOST:
        yield EventRecord(reasons.QUORUM_LOST, str(quorum.get("message")), type=WARNING)
    degraded, old_degraded = condition_of(status, reasons.DEGRADED), condition_of(before, reasons.DEGRADED)
    # An invalid spec and a lost quorum have their events above, and a double vote has one on the Validator. A validator
    # that is merely not ready gets no event, and neither does a reason that has not changed.
    quiet_reasons = (
        reasons.INVALID_SPEC,
        reasons.NODES_NOT_READY,
        reasons.QUORUM_LOST,
        reasons.EQUIVOCATION,
        *FAULT_REASONS,  # see _access_events
        old_degraded.get("reason"),
    )
    if degraded.get("status") == TRUE and degraded.get("reason") not in quiet_reasons:
        yield EventRecord(str(degraded.get("reason")), str(degraded.get("message")), type=WARNING)
    yield from _leader_events(before, status)
    yield from _party_events(before, status, own_party=name_of(stored))
    yield from _revocation_events(before, status)
    yield from _alert_events(before, status)
    yield from _access_events(before, status)
    yield from _limit_events(before, status)
    yield from _module_events(before, status)


def _module_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    """Yield the events for rules that start to fail or to expose secrets, and for modules without a manifest."""
    for kind in MODULE_CONDITIONS:
        if (condition := condition_of(status, kind)) and not condition_of(before, kind):
            yield EventRecord(kind, str(condition.get("message")), type=WARNING)
    if found := {*(status.get("undeclaredModules") or ())} - {*(before.get("undeclaredModules") or ())}:
        yield EventRecord(reasons.MODULE_UNDECLARED, describe_undeclared(found))


def validator_events(
    stored: Object, status: Mapping[str, Any], *, epoch: int, is_first_start: bool = False
) -> Iterator[EventRecord]:
    """Yield the events for the transition of a Validator to a new status.

    ``epoch`` is that of the active membership directory, and appears in the message if the validator has joined.
    A membership that was merely unknown, as during hibernation, counts as new only at the world's first start.
    """
    name, before = name_of(stored), stored.get("status") or {}
    yield from _invalid_events(before, status)
    old_member, new_member = (condition_of(item, reasons.MEMBER).get("status") for item in (before, status))
    if new_member == TRUE and (old_member == FALSE or (is_first_start and old_member != TRUE)):
        yield EventRecord(reasons.VALIDATOR_JOINED, f"{name} is now in the membership directory (epoch {epoch})")
    if new_member == FALSE and old_member == TRUE:
        yield EventRecord(reasons.VALIDATOR_LEFT, f"{name} has left the membership directory")
    known_hashes = [row.get("hash") for row in before.get("evidence") or []]
    for row in status.get("evidence") or []:
        if row["hash"] not in known_hashes:
            message = (
                f"{name} signed conflicting votes at height {row['height']} (evidence {row['hash']}). Revoke its key"
                " in spec.revoked of its MembershipKey, and find out who else has access to the key"
            )
            yield EventRecord(reasons.EQUIVOCATION, message, type=WARNING)


def key_events(stored: Object, status: Mapping[str, Any]) -> Iterator[EventRecord]:
    """Yield the events for the transition of a MembershipKey from its stored status to a new one."""
    before = stored.get("status") or {}
    yield from _invalid_events(before, status)
    old_key_id, new_key_id = before.get("activeKeyId"), status.get("activeKeyId")
    if old_key_id and new_key_id and old_key_id != new_key_id:
        yield EventRecord(
            reasons.KEY_ROTATED, f"{name_of(stored)} now signs with key {new_key_id} instead of {old_key_id}"
        )
    revocations, old_revocations = (condition_of(item, reasons.REVOCATIONS_CONVERGED) for item in (status, before))
    if revocations.get("reason") == reasons.UNKNOWN_KEY and revocations.get("message") != old_revocations.get(
        "message"
    ):
        yield EventRecord(reasons.UNKNOWN_KEY, str(revocations.get("message")), type=WARNING)


def _invalid_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    """Yield a warning for a refused edit, or an invalid manifest, key or genesis, unless it is already reported."""
    old_ready, ready = condition_of(before, reasons.READY), condition_of(status, reasons.READY)
    reason, message = ready.get("reason"), ready.get("message")
    has_changed = (reason, message) != (old_ready.get("reason"), old_ready.get("message"))
    if has_changed and reason in (reasons.INVALID_SPEC, reasons.INVALID_KEY, reasons.INVALID_GENESIS):
        yield EventRecord(str(reason), str(message), type=WARNING)
    elif (refusal := _refusal_of(status)) and refusal != _refusal_of(before) and reason != reasons.INVALID_SPEC:
        yield EventRecord(reasons.INVALID_SPEC, refusal, type=WARNING)


def _refusal_of(status: Mapping[str, Any]) -> str:
    """Return the message about a refused edit. The Degraded condition of a World also changes with other faults."""
    condition = condition_of(status, reasons.FIELDS_EFFECTIVE) or condition_of(status, reasons.DEGRADED)
    return str(condition["message"]) if condition.get("reason") == reasons.INVALID_SPEC else ""


def _leader_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    old, new = before.get("sequencer") or {}, status.get("sequencer") or {}
    if int(new.get("term") or 0) < int(old.get("term") or 0):
        return  # the Lease was edited by hand, which the condition Degraded reports
    # A status that could not be checked has no holder, but keeps the term.
    old_holder = old.get("holder") or new.get("holder")
    if new.get("holder") and (new.get("holder"), new.get("term")) != (old_holder, old.get("term")):
        yield EventRecord(reasons.LEADER_CHANGED, f"{new['holder']} is the leader (term {new.get('term')})")


def _party_events(before: Mapping[str, Any], status: Mapping[str, Any], *, own_party: str) -> Iterator[EventRecord]:
    """Yield an event for each member of another party that has joined, left or voted twice.

    The events of this party's members are derived from their Validators.
    """
    old_members, new_members = _other_members(before, own_party), _other_members(status, own_party)
    for name in new_members:
        # The members in the first status have not joined just now.
        if old_members and name not in old_members:
            yield EventRecord(
                reasons.VALIDATOR_JOINED, f"{name}, a validator of another party, has joined the membership directory"
            )
    for name in old_members:
        if name not in new_members:
            yield EventRecord(
                reasons.VALIDATOR_LEFT, f"{name}, a validator of another party, has left the membership directory"
            )
    known_hashes = [row.get("hash") for row in before.get("evidence") or []]
    for row in status.get("evidence") or []:
        if row["hash"] not in known_hashes and row["validator"] in new_members:
            offense = f"signed conflicting votes at height {row['height']} (evidence {row['hash']})"
            yield EventRecord(
                reasons.EQUIVOCATION, f"{row['validator']}, a validator of another party, {offense}", type=WARNING
            )


def _other_members(status: Mapping[str, Any], own_party: str) -> list[str]:
    return [name for row in status.get("parties") or [] if row["name"] != own_party for name in row["members"]]


def _revocation_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    old_rows = {row.get("keyId"): row for row in before.get("revocations") or []}
    for row in status.get("revocations") or []:
        old_row = old_rows.get(row["keyId"])
        if old_row is None:
            message = f"key {row['keyId']} was revoked (reason: {row.get('reason', 'unspecified')})"
            yield EventRecord(reasons.KEY_REVOKED, message)
        has_converged = row.get("appliedBy") and not row.get("pendingNodes")
        if has_converged and (old_row is None or old_row.get("pendingNodes")):
            message = f"all {row.get('appliedBy', 0)} nodes now reject key {row['keyId']}"
            yield EventRecord(reasons.REVOCATION_CONVERGED, message)
    condition, old_condition = (condition_of(item, reasons.REVOCATIONS_CONVERGED) for item in (status, before))
    if condition.get("reason") in _STALLED_REASONS and condition.get("reason") != old_condition.get("reason"):
        yield EventRecord(reasons.REVOCATION_STALLED, str(condition.get("message")), type=WARNING)


def _alert_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    condition, old_condition = (condition_of(item, reasons.ALERTS_DELIVERED) for item in (status, before))
    if condition.get("status") == FALSE and condition.get("reason") != old_condition.get("reason"):
        yield EventRecord(str(condition.get("reason")), str(condition.get("message")), type=WARNING)
    if condition.get("status") == TRUE and old_condition.get("reason") == reasons.DEAD_LETTERS_GROWING:
        yield EventRecord(reasons.DEAD_LETTERS_REPLAYED, "all dead letters have been delivered or dropped")


def _limit_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    condition, old_condition = (condition_of(item, reasons.LIMITS_APPLIED) for item in (status, before))
    if condition.get("reason") in STALLED_REASONS and condition["reason"] != old_condition.get("reason"):
        yield EventRecord(str(condition["reason"]), str(condition.get("message")), type=WARNING)


def _access_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    warnings = (*FAULT_REASONS, reasons.CERTIFICATE_EXPIRING_SOON, reasons.NO_ACCESS_CONTROL, reasons.NO_TLS)
    for kind in (reasons.ACCESS_APPLIED, reasons.CERTIFICATE_VALID, reasons.EXPOSED_UNPROTECTED):
        condition = condition_of(status, kind)
        if condition.get("reason") in warnings and condition["reason"] != condition_of(before, kind).get("reason"):
            yield EventRecord(str(condition["reason"]), str(condition.get("message")), type=WARNING)
    applied, old_applied = (condition_of(item, reasons.ACCESS_APPLIED) for item in (status, before))
    if applied.get("status") == TRUE and old_applied.get("status") == FALSE:
        yield EventRecord(reasons.ACCESS_UPDATED, "all nodes enforce the current certificate, tokens and peer settings")


def proposal_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> list[EventRecord]:
    """Return the Event for a new state of a WorldModule or an AgentKey. Intermediate steps have none."""
    event = _announcement(status)
    return [event] if event is not None and event != _announcement(before) else []


def _announcement(status: Mapping[str, Any]) -> EventRecord | None:
    ready = condition_of(status, reasons.READY)
    is_stalled = condition_of(status, reasons.STALLED).get("status") == TRUE
    is_waiting = ready.get("reason") in (reasons.APPROVAL_PENDING, reasons.SIGNATURES_MISSING)
    if not (is_stalled or is_waiting or ready.get("status") == TRUE):
        return None
    return EventRecord(str(ready.get("reason")), str(ready.get("message")), type=WARNING if is_stalled else NORMAL)


def condition_of(status: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    """Return the condition of a type from a status, or an empty mapping if there is none."""
    return next((item for item in status.get("conditions") or [] if item.get("type") == kind), {})


async def post_event(context: Context, subject: Object, record: EventRecord, *, key: str = "") -> None:
    """Create an Event about an object. A failure is only logged, because the status has the same information.

    An Event with a ``key`` is not created if the object already has one with that key.
    """
    metadata, now_ms = subject["metadata"], context.now_ms()
    event_time = timestamp(now_ms)
    name = f"{name_of(subject)[:200]}.{key or digest_of([uid_of(subject), record.reason, record.message, now_ms])}"
    event: Object = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": metadata["namespace"]},
        "involvedObject": {
            "apiVersion": subject["apiVersion"],
            "kind": subject["kind"],
            "name": name_of(subject),
            "namespace": metadata["namespace"],
            "uid": uid_of(subject),
            "resourceVersion": metadata.get("resourceVersion", ""),
        },
        "type": record.type,
        "reason": record.reason,
        "message": record.message[:1000],
        "count": 1,
        "firstTimestamp": event_time,
        "lastTimestamp": event_time,
        "source": {"component": MANAGER},
        "reportingComponent": MANAGER,
        "reportingInstance": MANAGER,
    }
    try:
        await context.kube.create(event)
    except AlreadyExists:
        return
    except KubernetesError as error:
        log.warning("failed to create the %s event for %s: %s", record.reason, name_of(subject), error)
    # The events of Validators and MembershipKeys are also posted on their World, and must be counted only once.
    if subject["kind"] == "World":
        context.event_counts[record.reason] += 1


async def post_world_event(scope: WorldScope, reason: str, message: str, *, kind: str = NORMAL) -> None:
    """Create an Event about the World that is being reconciled. ``kind`` is Normal or Warning."""
    await post_event(scope.context, scope.snapshot.raw_world, EventRecord(reason, message, type=kind))
