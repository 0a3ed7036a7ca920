"""Compute the status of a MembershipKey: its generations, and the progress of its rotations and revocations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.conditions import FALSE, TRUE, Condition, false, true, unknown
from agentworld_control.deadlines import advise_resuming, keep_deadline
from agentworld_control.health_checks import STALLED_MS, describe_unknown_keys, is_awaiting_admission
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.manifests.statuses import MAX_LISTED_GENERATIONS, MembershipKeyStatus
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.membership.rotation import Done, KeyState, MakeKey, Rotation, Step, SwitchSigning, Wait, is_idle
from agentworld_core.planning.key_schedule import KeySchedule, plan_key_schedule, rotation_of
from agentworld_core.planning.membership import keys_in_use, node_of_key, wanted_generation
from agentworld_operator.plan.keys import StoredKey, StoredKeys
from agentworld_operator.resources.status import fit_to_schema, without_empty
from agentworld_operator.status.facts import WORLD_WAITS, WorldFacts
from agentworld_operator.status.kstatus import status_with_progress
from agentworld_operator.status.progress import key_progress
from agentworld_operator.status.refused_edits import select_edits, with_refusals
from agentworld_operator.status.unstored import report_unstored, withhold_generation
from agentworld_util.clock import timestamp
from agentworld_util.text import listing


def key_status(
    facts: WorldFacts, key: MembershipKey, stored: Mapping[str, Any], *, referenced_key_id: str = ""
) -> dict[str, Any]:
    """Return the complete status of a MembershipKey. ``stored`` is the resource as read, with its previous status.

    ``referenced_key_id`` is the id of the key that the Secret of ``spec.secretRef`` holds now.
    """
    generations = facts.stored_keys.get(key.name) or StoredKeys(name=key.name)
    rotation = facts.membership.plan.rotations.get(key.name) if facts.membership.plan else None
    status = stored.get("status") or {}
    stored_rows = {row.get("keyId"): row for row in status.get("keys") or []}
    active = generations.by_id(facts.membership.active.get(key.name, ""))
    rows = [
        _generation_row(facts, key, generation, rotation, stored_rows.get(generation.entry.key_id) or {})
        for generation in reversed(generations.keys[-MAX_LISTED_GENERATIONS:])
    ]
    unknown_ids = _unknown_key_ids(facts, key)
    archived_ids = set(facts.membership.archived_key_ids)
    rotating = _rotating_condition(facts, key, generations, rotation)
    revocations = _revocations_condition(facts, key, unknown_ids)
    ready = _ready_condition(facts, key, active)
    wait = _pending_wait(facts, generations, ready=ready, rotating=rotating, revocations=revocations)
    deadline_ms = keep_deadline(status.get("progressDeadline"), now_ms=facts.now_ms) if wait is not None else None
    overdue = wait if deadline_ms is not None and facts.now_ms >= deadline_ms else None
    degraded = _degraded_condition(facts, key, generations, overdue=overdue, referenced_key_id=referenced_key_id)
    conditions = [ready, rotating, revocations, report_unstored(facts, stored, degraded)]
    progress = key_progress(facts, conditions, wait=wait)
    next_rotation_at_ms = _schedule(facts).next_ms.get(key.name)
    conditions, progress = with_refusals(conditions, progress, select_edits(facts.refused_edits, stored))
    result = fit_to_schema(
        MembershipKeyStatus,
        {
            **status_with_progress(stored, conditions, progress, now_ms=facts.now_ms),
            **withhold_generation(facts, stored),
            **_active_key_fields(facts, key, active, status),
            "keys": rows,
            "nextRotationTime": timestamp(next_rotation_at_ms) if next_rotation_at_ms is not None else "",
            "progressDeadline": timestamp(deadline_ms) if deadline_ms is not None else "",
            "unknownKeyIds": unknown_ids,
            "archivedKeyIds": [entry.key_id for entry in key.spec.revoked if entry.key_id in archived_ids],
        },
    )
    # The rows were built newest first, so that truncating a long list keeps the newest. Show them oldest first.
    result.get("keys", []).reverse()
    return result


def _schedule(facts: WorldFacts) -> KeySchedule:
    """Return the scheduled rotations. Without a membership plan, they follow from the stored keys alone."""
    if facts.membership.plan is not None:
        return facts.membership.plan.schedule
    names = [key.name for key in keys_in_use(facts.topology) if key.name in facts.stored_keys]
    rings = {name: facts.stored_keys[name].ring(facts.membership.active.get(name, "")) for name in names}
    return plan_key_schedule(facts.topology, rings, steps={}, directory=None, now_ms=facts.now_ms)


def _active_key_fields(
    facts: WorldFacts, key: MembershipKey, active: StoredKey | None, stored_status: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the status fields that identify the generation which signs now, or no fields if there is none."""
    if active is not None:
        entry = active.entry
        return {"activeKeyId": entry.key_id, "activeGeneration": entry.generation, "publicKey": entry.public_key.hex()}
    if key.name in facts.membership.lost:
        # Keep the stored values, so that the user can see which key to restore.
        return {name: stored_status.get(name, "") for name in ("activeKeyId", "activeGeneration", "publicKey")}
    return {}


def _generation_row(
    facts: WorldFacts,
    key: MembershipKey,
    generation: StoredKey,
    rotation: Rotation | None,
    stored_row: Mapping[str, Any],
) -> dict[str, Any]:
    """Build the entry of a MembershipKey's ``status.keys`` for one generation (one key pair).

    It also lists the nodes that have not yet confirmed the key's revocation or, if it is not revoked, the latest
    membership directory.
    """
    entry = generation.entry
    state = _key_state(facts, key, entry.key_id, rotation, stored_row)
    statement = facts.membership.statements.get(entry.key_id)
    pending = facts.unconfirmed(entry.key_id) if statement else facts.behind_directory()
    if state is KeyState.RETIRED or facts.directory is None:
        pending = []
    since_ms = generation.progress.signing_since_ms if generation.progress.signing_key_id == entry.key_id else None
    return without_empty(
        {
            "keyId": entry.key_id,
            "generation": entry.generation,
            "publicKey": entry.public_key.hex(),
            "state": state.value,
            "notBefore": timestamp(since_ms) if since_ms else stored_row.get("notBefore"),
            "notAfter": _not_after(facts, key, state, stored_row),
            "revokedAt": timestamp(statement.revoked_at_ms) if statement else stored_row.get("revokedAt"),
            "reason": statement.reason if statement else stored_row.get("reason"),
            "acknowledgedBy": len(facts.listeners) - len(pending),
            "pendingNodes": pending,
        }
    )


def _key_state(
    facts: WorldFacts, key: MembershipKey, key_id: str, rotation: Rotation | None, stored_row: Mapping[str, Any]
) -> KeyState:
    """Return whether ``key_id``, one of a MembershipKey's keys, is pending, active, retiring, retired or revoked."""
    if facts.membership.is_revoked(key_id):
        return KeyState.REVOKED
    for entry, state in rotation.keys if rotation else ():
        if entry.key_id == key_id:
            return state
    if stored_row.get("state") in KeyState._value2member_map_:
        # The membership directory is unknown at the moment, so keep the last known state.
        return KeyState(stored_row["state"])
    return KeyState.ACTIVE if facts.membership.active.get(key.name) == key_id else KeyState.PENDING


def _not_after(facts: WorldFacts, key: MembershipKey, state: KeyState, stored_row: Mapping[str, Any]) -> str:
    """Return the timestamp at which a replaced key stops being trusted, for ``notAfter`` in the status.

    That is the end of the rotation's overlap period. The result is empty until the key's successor has started to sign.
    """
    generations = facts.stored_keys.get(key.name)
    newest = generations.newest if generations else None
    if state is KeyState.RETIRING and newest is not None and newest.progress.signing_since_ms:
        return timestamp(newest.progress.signing_since_ms + rotation_of(facts.topology.world, key).overlap_ms)
    return str(stored_row.get("notAfter") or "") if state in (KeyState.RETIRED, KeyState.REVOKED) else ""


def _describe_unused(facts: WorldFacts) -> str:
    if facts.refused_edits:  # the refused edit may be the one that uses the key, so do not advise deleting it
        return "no active manifest uses this key. First correct the refused edit that the World reports"
    return (
        "this key is not in use. List it in governance.keys of the World, or create the Validator that it refers"
        " to. If another MembershipKey has replaced it, delete it"
    )


def _ready_condition(facts: WorldFacts, key: MembershipKey, active: StoredKey | None) -> Condition:
    kind = reasons.READY
    if facts.blocker:
        return false(kind, facts.blocker[0], WORLD_WAITS)
    problem = facts.wrong_keys.get(f"MembershipKey {key.name}")
    if problem is not None:
        return false(kind, reasons.INVALID_KEY, str(problem))
    if key.name not in [used.name for used in keys_in_use(facts.topology)]:
        return false(kind, reasons.NOT_IN_USE, _describe_unused(facts))
    if active is None:
        blocked = _why_blocked(facts)
        return false(
            kind,
            reasons.STARTING,
            f"the key cannot be created yet: {blocked[1]}" if blocked else "the key is being created",
        )
    if active.entry.key_id in facts.membership.statements:
        return false(kind, reasons.KEY_REVOKED, f"key {active.entry.key_id} is revoked and is being replaced")
    if facts.genesis is not None and (cause := _why_unobserved(facts)):
        return unknown(kind, cause[0], f"the key exists, but no node has confirmed that it is trusted: {cause[1]}")
    node = node_of_key(facts.topology, key.name)
    if node is not None and not node.votes:
        return true(
            kind,
            reasons.SERVING,
            f"Validator {node.name} does not vote, so the membership directory does not list this key",
        )
    return true(kind)


def _why_unobserved(facts: WorldFacts) -> tuple[str, str] | None:
    """Return the reason and message if the operator does not know which keys the nodes trust."""
    if facts.membership.in_force is not None:
        return None
    if facts.topology.world.spec.hibernated:
        return reasons.HIBERNATED, "the World is hibernated (spec.hibernated is true)"
    if facts.genesis is None:
        return reasons.WAITING_FOR_GENESIS, "the World has no genesis yet; see its conditions"
    if facts.directory is None:
        return reasons.NODES_UNREACHABLE, "no node is responding; see the status of the Validators"
    return reasons.SYNCING, "no node is in sync; see the status of the Validators"


def _why_blocked(facts: WorldFacts) -> tuple[str, str] | None:
    """Return the reason and message if the operator cannot rotate or revoke any key of the World now."""
    if facts.blocker:
        return facts.blocker[0], WORLD_WAITS
    if facts.topology.world.spec.paused:
        return reasons.PAUSED, "the World is paused (spec.paused is true)"
    if facts.topology.problems:
        return reasons.INVALID_SPEC, "the World's manifests are invalid; see its conditions"
    return _why_unobserved(facts)


def _is_rotation_requested(facts: WorldFacts, key: MembershipKey, generations: StoredKeys) -> bool:
    """Return whether a MembershipKey has to switch to a new signing key.

    That is the case if ``spec.generation`` was raised, a scheduled rotation is due, or the current key is revoked.
    """
    ring = generations.ring(facts.membership.active.get(key.name, ""))
    if ring.active is None:
        return False
    is_outdated = wanted_generation(key.spec, ring) > ring.active.generation
    return is_outdated or ring.active_key_id in facts.membership.statements or key.name in _schedule(facts).starting


def _rotating_condition(
    facts: WorldFacts, key: MembershipKey, generations: StoredKeys, rotation: Rotation | None
) -> Condition:
    """Return the condition Rotating, which also says why a requested rotation cannot proceed."""
    kind = reasons.ROTATING
    step = rotation.step if rotation else Done()
    if blocked := _why_blocked(facts):
        reason, cause = blocked
        if _is_rotation_requested(facts, key, generations) or not is_idle(step):
            return true(kind, reason, f"the rotation is blocked: {cause}")
        if rotation is None and len(generations.usable) > 1:
            # A finished rotation has destroyed the old private key, so a second one means that it may be unfinished.
            return unknown(kind, reason, f"the old key may still be trusted: {cause}")
    elif rotation is None and _is_rotation_requested(facts, key, generations):
        return true(
            kind,
            reasons.INVALID_KEY,
            "the rotation is blocked because a key is lost; see the Degraded condition of the World",
        )
    elif is_idle(step) and (secrets := _undestroyed_secrets(facts, key, generations)):
        message = f"the old private key has not been destroyed, because {listing(secrets)} cannot be changed"
        return true(kind, reasons.OBJECTS_REFUSED, f"{message}; see the Degraded condition of the World")
    return _describe_step(facts, key, step)


def _undestroyed_secrets(facts: WorldFacts, key: MembershipKey, generations: StoredKeys) -> list[str]:
    """Return the Secrets that still hold a private key which this reconcile has tried to destroy."""
    doomed = facts.membership.plan.keys_to_destroy if facts.membership.plan and facts.cluster.refused else ()
    return [
        f"Secret {stored.secret}"
        for stored in generations.usable
        if stored.signer is not None and (key.name, stored.entry.key_id) in doomed
    ]


def _describe_step(facts: WorldFacts, key: MembershipKey, step: Step) -> Condition:
    """Return the condition Rotating for the current step of a rotation."""
    kind = reasons.ROTATING
    if isinstance(step, MakeKey):
        if f"MembershipKey {key.name}" in facts.wrong_keys:
            return false(kind, reasons.INVALID_KEY, "the new key cannot be created; see the Ready condition")
        return true(kind, reasons.MAKE_KEY, f"creating the key for generation {step.generation}")
    if isinstance(step, DirectoryChanges):
        return true(kind, reasons.PUBLISH_DIRECTORY, f"publishing a new membership directory: {step.reason}")
    if isinstance(step, SwitchSigning):
        return true(kind, reasons.SWITCH_SIGNING, f"switching to key {step.key_id} for signing")
    if isinstance(step, Wait) and step.reason != "NotAMember":
        return true(
            kind, step.reason, step.message(until=timestamp(step.until_ms or 0)) + advise_resuming(facts, [step])
        )
    return false(kind)


def _unknown_key_ids(facts: WorldFacts, key: MembershipKey) -> list[str]:
    """Return the entries of ``spec.revoked`` that match no key. While no node answers, the last result is kept."""
    unknown_ids = facts.membership.revocations.unknown
    requested = [entry.key_id for entry in key.spec.revoked]
    return [key_id for key_id in requested if key_id in unknown_ids and key_id not in facts.membership.statements]


def _revocations_condition(facts: WorldFacts, key: MembershipKey, unknown_ids: Sequence[str]) -> Condition:
    """Return the condition RevocationsConverged, which says whether all nodes have applied ``spec.revoked``."""
    kind, plan = reasons.REVOCATIONS_CONVERGED, facts.membership.revocations
    requested = [entry.key_id for entry in key.spec.revoked]
    refused = [plan.refused[key_id] for key_id in requested if key_id in plan.refused]
    if refused:
        return false(kind, reasons.REVOCATION_REFUSED, "; ".join(refused))
    waiting = [key_id for key_id in requested if key_id in plan.replace_first]
    if waiting:
        cause = "the world would otherwise lose its quorum"
        if is_awaiting_admission(facts):
            cause = "this party can sign no revocation until it is admitted"
        return false(kind, reasons.REPLACED_FIRST, f"the key is being replaced before it is revoked, because {cause}")
    known = [key_id for key_id in requested if key_id not in unknown_ids]
    if unsigned := [key_id for key_id in known if not facts.membership.is_revoked(key_id)]:
        blocked = _why_blocked(facts)
        cause = f"; {blocked[1]}" if blocked else ""
        return false(
            kind, reasons.NODES_PENDING, f"waiting for the revocation to be signed: {listing(unsigned)}{cause}"
        )
    recent = [key_id for key_id in known if key_id in facts.membership.statements]
    if pending := list(dict.fromkeys(name for key_id in recent for name in facts.unconfirmed(key_id))):
        return false(kind, reasons.NODES_PENDING, f"the revocation has not been confirmed by {listing(pending)}")
    if unknown_ids:
        return false(kind, reasons.UNKNOWN_KEY, f"{describe_unknown_keys(unknown_ids)}. You may remove these entries")
    if known and not facts.listeners:
        return unknown(kind, reasons.SUSPENDED, "all nodes are stopped, so the revocations cannot be confirmed")
    return true(kind)


def _pending_wait(
    facts: WorldFacts, generations: StoredKeys, *, ready: Condition, rotating: Condition, revocations: Condition
) -> Condition | None:
    """Return the condition of a MembershipKey that needs a deadline because it reports unfinished work, or None.

    In order of precedence, the work is a revocation that not all nodes have applied, the creation of the first key, or
    a rotation. Only a revocation gets a deadline in a paused or hibernated World.
    """
    if revocations.status == FALSE and revocations.reason != reasons.UNKNOWN_KEY:
        return revocations
    spec = facts.topology.world.spec
    if spec.paused or spec.hibernated:
        return None
    if ready.reason == reasons.STARTING and not generations.keys:
        return ready
    if rotating.status == TRUE and rotating.reason != "Overlap":
        return rotating
    return None


_OVERDUE = {
    reasons.READY: (reasons.PROGRESS_DEADLINE_EXCEEDED, "the key has not been created"),
    reasons.ROTATING: (reasons.PROGRESS_DEADLINE_EXCEEDED, "the rotation has not finished"),
    reasons.REVOCATIONS_CONVERGED: (reasons.REVOCATION_STALLED, "the revocation has not finished"),
}
"""The reason and the start of the message for Degraded, by the type of the overdue condition."""


def _degraded_condition(
    facts: WorldFacts, key: MembershipKey, generations: StoredKeys, *, overdue: Condition | None, referenced_key_id: str
) -> Condition:
    """Return the condition Degraded of a MembershipKey.

    It is True in three cases:

    - The key is unusable.
    - Its creation, rotation or revocation has missed its deadline. ``overdue`` is the condition that reports that work.
    - The user has put another key (``referenced_key_id``) into its Secret without requesting a rotation.
    """
    kind = reasons.DEGRADED
    if problem := facts.wrong_keys.get(f"MembershipKey {key.name}"):
        return true(kind, reasons.INVALID_KEY, str(problem))
    if overdue is not None:
        reason, summary = _OVERDUE[overdue.type]
        sentences = [f"{summary} in {STALLED_MS // 60_000} minutes: {overdue.message}"]
        if refusal := facts.find_refusal(key.name):
            sentences.append(f"The API server rejected {refusal}")
        if facts.unsigned:
            sentences.append("Governance documents are waiting for signatures; see the World's conditions")
        return true(kind, reason, ". ".join(sentences))
    newest, reference = generations.newest, key.spec.secret_ref
    is_unused = newest is not None and referenced_key_id not in ("", newest.entry.key_id)
    is_unused = is_unused and key in keys_in_use(facts.topology)  # an unused MembershipKey is not rotated
    if reference is not None and is_unused and not _is_rotation_requested(facts, key, generations):
        message = f"Secret {reference.name} now contains key {referenced_key_id}, which is not in use"
        return true(kind, reasons.SECRET_CHANGED, f"{message}. Increment spec.generation to rotate to this key")
    return false(kind)
