"""Derive and post Kubernetes Events.

Most events are found by comparing a resource's stored status with its new one. Each transition is therefore reported
once, without any state in the operator.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterator, Mapping
from typing import Any

from agentworld_client.util.clock import timestamp
from agentworld_control import conditions as reasons
from agentworld_control.conditions import FALSE, TRUE
from agentworld_core.dataclass import dataclass
from agentworld_operator.errors import KubernetesError
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import MANAGER, Object, digest_of, name_of, uid_of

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
    quorum, had = condition_of(status, reasons.QUORUM_AVAILABLE), condition_of(before, reasons.QUORUM_AVAILABLE)
    if quorum.get("reason") == reasons.QUORUM_LOST and had.get("reason") != reasons.QUORUM_LOST:
        yield EventRecord(reasons.QUORUM_LOST, str(quorum.get("message")), type=WARNING)
    degraded, was = condition_of(status, reasons.DEGRADED), condition_of(before, reasons.DEGRADED)
    # An invalid spec and a lost quorum have their events above, and a double vote has one on the Validator. A validator
    # that is merely not ready gets no event, and neither does a reason that has not changed.
    quiet = (
        reasons.INVALID_SPEC,
        reasons.NODES_NOT_READY,
        reasons.QUORUM_LOST,
        reasons.EQUIVOCATION,
        was.get("reason"),
    )
    if degraded.get("status") == TRUE and degraded.get("reason") not in quiet:
        yield EventRecord(str(degraded.get("reason")), str(degraded.get("message")), type=WARNING)
    yield from _sequencer_events(before, status)
    yield from _party_events(before, status, own=name_of(stored))
    yield from _revocation_events(before, status)
    yield from _alert_events(before, status)


def validator_events(stored: Object, status: Mapping[str, Any], *, epoch: int) -> Iterator[EventRecord]:
    """Yield the events for the transition of a Validator to a new status.

    ``epoch`` is that of the active membership directory, and appears in the message if the validator has joined.
    """
    name, before = name_of(stored), stored.get("status") or {}
    yield from _invalid_events(before, status)
    was, is_now = (condition_of(item, reasons.MEMBER).get("status") for item in (before, status))
    if is_now == TRUE and was != TRUE:
        yield EventRecord(reasons.VALIDATOR_JOINED, f"{name} is a member of the directory of epoch {epoch}")
    if is_now == FALSE and was == TRUE:
        yield EventRecord(reasons.VALIDATOR_LEFT, f"{name} has left the directory")
    known = [row.get("hash") for row in before.get("evidence") or []]
    for row in status.get("evidence") or []:
        if row["hash"] not in known:
            says = (
                f"{name} signed twice at height {row['height']} (evidence {row['hash']}): revoke its key"
                f" (spec.revoked of its MembershipKey) and find out who else holds it"
            )
            yield EventRecord(reasons.EQUIVOCATION, says, type=WARNING)


def key_events(stored: Object, status: Mapping[str, Any]) -> Iterator[EventRecord]:
    """Yield the events for the transition of a MembershipKey from its stored status to a new one."""
    before = stored.get("status") or {}
    yield from _invalid_events(before, status)
    old, new = before.get("activeKeyId"), status.get("activeKeyId")
    if old and new and old != new:
        yield EventRecord(reasons.KEY_ROTATED, f"{name_of(stored)} signs with key {new} instead of {old}")
    found, was = (condition_of(item, reasons.REVOCATIONS_CONVERGED) for item in (status, before))
    if found.get("reason") == reasons.UNKNOWN_KEY and found.get("message") != was.get("message"):
        yield EventRecord(reasons.UNKNOWN_KEY, str(found.get("message")), type=WARNING)


def _invalid_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    """Yield a warning if Ready reports an invalid manifest, key or genesis with a new reason or message."""
    old, new = (
        (item.get("reason"), item.get("message"))
        for item in (condition_of(before, reasons.READY), condition_of(status, reasons.READY))
    )
    if new != old and new[0] in (reasons.INVALID_SPEC, reasons.INVALID_KEY, reasons.INVALID_GENESIS):
        yield EventRecord(str(new[0]), str(new[1]), type=WARNING)


def _sequencer_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    old, new = before.get("sequencer") or {}, status.get("sequencer") or {}
    if int(new.get("term") or 0) < int(old.get("term") or 0):
        return  # the Lease was edited by hand, which the condition Degraded reports
    if new.get("holder") and (new.get("holder"), new.get("term")) != (old.get("holder"), old.get("term")):
        yield EventRecord(reasons.WRITER_CHANGED, f"{new['holder']} is the writer (term {new.get('term')})")


def _party_events(before: Mapping[str, Any], status: Mapping[str, Any], *, own: str) -> Iterator[EventRecord]:
    """Yield an event for each member of another party that has joined, left or voted twice.

    The events of this party's members are derived from their Validators.
    """
    old, new = (
        [name for row in item.get("parties") or [] if row["name"] != own for name in row["members"]]
        for item in (before, status)
    )
    for name in (name for name in new if old and name not in old):
        yield EventRecord(reasons.VALIDATOR_JOINED, f"{name}, of another party, is a member of the directory")
    for name in (name for name in old if name not in new):
        yield EventRecord(reasons.VALIDATOR_LEFT, f"{name}, of another party, has left the directory")
    known = [row.get("hash") for row in before.get("evidence") or []]
    for row in (row for row in status.get("evidence") or [] if row["hash"] not in known and row["validator"] in new):
        says = f"{row['validator']}, of another party, signed twice at height {row['height']} (evidence {row['hash']})"
        yield EventRecord(reasons.EQUIVOCATION, says, type=WARNING)


def _revocation_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    old = {row.get("keyId"): row for row in before.get("revocations") or []}
    for row in status.get("revocations") or []:
        known = old.get(row["keyId"])
        if known is None:
            says = f"key {row['keyId']} is revoked ({row.get('reason', 'unspecified')})"
            yield EventRecord(reasons.KEY_REVOKED, says)
        if not row.get("pendingNodes") and (known is None or known.get("pendingNodes")):
            says = f"key {row['keyId']} is refused by all {row.get('appliedBy', 0)} nodes"
            yield EventRecord(reasons.REVOCATION_CONVERGED, says)
    new, was = (condition_of(item, reasons.REVOCATIONS_CONVERGED) for item in (status, before))
    if new.get("reason") in _STALLED_REASONS and new.get("reason") != was.get("reason"):
        yield EventRecord(reasons.REVOCATION_STALLED, str(new.get("message")), type=WARNING)


def _alert_events(before: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[EventRecord]:
    new, was = (condition_of(item, reasons.ALERTS_DELIVERED) for item in (status, before))
    if new.get("status") == FALSE and new.get("reason") != was.get("reason"):
        yield EventRecord(str(new.get("reason")), str(new.get("message")), type=WARNING)
    if new.get("status") == TRUE and was.get("reason") == reasons.DEAD_LETTERS_GROWING:
        yield EventRecord(reasons.DEAD_LETTERS_REPLAYED, "all alerts that were dead letters have been sent or dropped")


def condition_of(status: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    """Return the condition of a type from a status, or an empty mapping if there is none."""
    return next((item for item in status.get("conditions") or [] if item.get("type") == kind), {})


async def post_event(context: Context, about: Object, happened: EventRecord) -> None:
    """Create an Event about an object. A failure is only logged, because the status has the same information."""
    metadata, now_ms = about["metadata"], context.now_ms()
    # The events of Validators and MembershipKeys are also posted on their World, and must be counted only once.
    if about["kind"] == "World":
        context.happened[happened.reason] += 1
    moment = timestamp(now_ms)
    name = f"{name_of(about)[:200]}.{digest_of([uid_of(about), happened.reason, happened.message, now_ms])}"
    event: Object = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": metadata["namespace"]},
        "involvedObject": {
            "apiVersion": about["apiVersion"],
            "kind": about["kind"],
            "name": name_of(about),
            "namespace": metadata["namespace"],
            "uid": uid_of(about),
            "resourceVersion": metadata.get("resourceVersion", ""),
        },
        "type": happened.type,
        "reason": happened.reason,
        "message": happened.message[:1000],
        "count": 1,
        "firstTimestamp": moment,
        "lastTimestamp": moment,
        "source": {"component": MANAGER},
        "reportingComponent": MANAGER,
        "reportingInstance": MANAGER,
    }
    try:
        await context.kube.create(event)
    except KubernetesError as error:
        log.warning("event %s of %s: %s", happened.reason, name_of(about), error)


async def post_world_event(scope: WorldScope, reason: str, message: str, *, kind: str = NORMAL) -> None:
    """Create an Event about the World that is being reconciled. ``kind`` is Normal or Warning."""
    await post_event(scope.context, scope.snapshot.raw_world, EventRecord(reason, message, type=kind))
