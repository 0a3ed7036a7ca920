"""Compute the status of a World, and the statuses of resources that the operator cannot check.

A status is a function of the current facts and of the stored status. The stored status supplies transition times, and
the last known values while nodes do not answer. Timestamps change only together with another field, so that an idle
world causes no writes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE, Condition, false, kstatus_conditions, true, unknown
from agentworld_control.health import mark_unobserved
from agentworld_control.known_problems import summarize_storage
from agentworld_core.manifests.fields import format_duration
from agentworld_core.manifests.statuses import WorldStatus
from agentworld_core.membership.directory import directory_hash, quorum_of, quorum_weight
from agentworld_core.membership.parties import members_by_party
from agentworld_core.messages import Revocation
from agentworld_core.signing import unsigned_id
from agentworld_operator.plan.identity_grants import GRANTS_VARIABLE
from agentworld_operator.plan.tls import gateway_url
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, selector
from agentworld_operator.resources.status import (
    base_status,
    conditions_of,
    fit_to_schema,
    milliseconds_of,
    without_empty,
)
from agentworld_operator.status.alerts import alert_totals
from agentworld_operator.status.conditions import world_conditions
from agentworld_operator.status.evidence import evidence_rows
from agentworld_operator.status.facts import WorldFacts
from agentworld_operator.status.known_problems import find_unchecked
from agentworld_operator.status.kstatus import status_with_progress
from agentworld_util.clock import timestamp

_POLLED_FIELDS = {"validators": ("ready", "inSync", "votes"), "sequencer": ("holder",), "observers": ("ready",)}


def world_status(facts: WorldFacts, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the complete status of a World. ``stored`` is the World as read, with its previous status.

    Lists are built with their most important entries first, because they are truncated to the limits of the CRD. Counts
    include the truncated entries.
    """
    world = facts.topology.world
    before = stored.get("status") or {}
    rows = [*facts.replay_rows]
    conditions, waits, problems, progress = world_conditions(
        facts, conditions_of(stored), waits=before.get("waits") or []
    )
    result = fit_to_schema(
        WorldStatus,
        {
            **status_with_progress(stored, conditions, progress, now_ms=facts.now_ms),
            "waits": waits,
            "knownProblems": problems,
            "phase": world_phase(facts, conditions),
            # Keep the hash if the genesis is lost, because it is needed to verify a recovered one.
            "genesisHash": facts.genesis_hash or before.get("genesisHash"),
            "head": _head_status(facts, before.get("head") or {}),
            "sequencer": _leader_status(facts),
            "validators": _validator_counts(facts),
            "card": facts.card,
            "parties": _party_rows(facts, before.get("parties") or []),
            "selector": ",".join(f"{key}={value}" for key, value in sorted(selector(world.name, "validator").items())),
            "directory": _directory_status(facts, before.get("directory") or {}),
            "revocations": _revocation_rows(facts, before.get("revocations") or []),
            "revokedKeys": _revoked_count(facts, before),
            "undeclaredModules": [*facts.undeclared_modules],
            "reconcile": _comparison_status(facts, before.get("reconcile") or {}),
            "replay": rows,
            "deadLetters": sum(int(row.get("deadLetters") or 0) for row in rows),
            "alerts": alert_totals(facts, rows, before.get("alerts") or {}),
            "evidence": evidence_rows(facts, before.get("evidence") or []),
            "terminations": before.get("terminations"),
            "observers": _observer_status(facts),
            "storage": _storage_status(facts, before.get("storage") or {}),
            "endpoints": _endpoints(facts),
            "access": facts.access_status,
            "defaults": facts.topology.defaults.get(f"World {world.name}"),
            "limitsCheckpoint": facts.limits.checkpoint,
        },
    )
    # These lists were built newest first for the truncation. Sort them by subject, so that their order is stable.
    result.get("revocations", []).sort(key=itemgetter("keyId"))
    result.get("alerts", {}).get("lastEmitted", []).sort(key=itemgetter("node", "code"))
    # If only the comparison's timestamps have changed, return the stored status, so that nothing is written.
    times = {name: value for name, value in (before.get("reconcile") or {}).items() if name.endswith("Time")}
    unchanged = {**result, "reconcile": {**result.get("reconcile", {}), **times}}
    return unchanged if unchanged == before else result


def invalid_status(stored: Object, reason: str, message: str, *, now_ms: int) -> dict[str, Any]:
    """Return the status of a resource whose spec is invalid. Its nodes keep running, but are not polled."""
    ready = false(reasons.READY, reason, message)
    stalled = kstatus_conditions(stalled=ready)
    if stored["kind"] == "World":
        unobserved = mark_unobserved(conditions_of(stored), reason)
        ineffective = false(reasons.FIELDS_EFFECTIVE, reason, message)
        changed = [ready, true(reasons.DEGRADED, reason, message), ineffective, *stalled, *unobserved]
        status = {**_with_conditions(stored, changed, now_ms=now_ms), "phase": "Invalid"}
        if "storage" in status:
            status["storage"] = _without_former_bucket(status["storage"], _bucket_location(stored))
    else:
        unchecked = "not checked until the spec is valid; see the Ready condition"
        status = outdated_status(stored, reason, unchecked, known=[ready, *stalled], now_ms=now_ms)
    # The operator has seen this generation and rejected it, and tools that wait for a generation must learn that.
    generation = {"observedGeneration": int(stored["metadata"].get("generation") or 0)}
    return {**status, **generation, "conditions": [{**row, **generation} for row in status["conditions"]]}


def failed_status(world: Object, message: str, *, now_ms: int) -> dict[str, Any]:
    """Return the status of a World whose reconciles keep failing."""
    unobserved = mark_unobserved(conditions_of(world), reasons.RECONCILE_FAILED)
    degraded = true(reasons.DEGRADED, reasons.RECONCILE_FAILED, message)
    changed = [degraded, *kstatus_conditions(stalled=degraded), *unobserved]
    return {**_with_conditions(world, changed, now_ms=now_ms), "phase": "Degraded"}


def outdated_status(
    member: Object, reason: str, message: str, *, now_ms: int, known: Sequence[Condition] = ()
) -> dict[str, Any]:
    """Return the status of a Validator or MembershipKey whose actual state the operator cannot check at the moment.

    The phase is removed, and the stored conditions become Unknown with this reason and message. A Degraded condition
    that is True is preserved. The conditions in ``known`` are set as given.
    """
    stored = conditions_of(member)
    kinds = [kind for kind, row in stored.items() if (kind, row.get("status")) != (reasons.DEGRADED, TRUE)]
    changed = [*known, *(unknown(kind, reason, message) for kind in [reasons.READY, *kinds])]
    return without_empty({**_with_conditions(member, changed, now_ms=now_ms), "phase": ""})


def orphaned_status(member: Object, world: str, *, now_ms: int) -> dict[str, Any]:
    """Return the status of a Validator or MembershipKey whose World does not exist.

    It is not Ready, with the reason WorldMissing. It is not Stalled either, because deployment tools may create it
    before its World. It has no phase, because no node is polled any more.
    """
    message = f"World {world} does not exist in this namespace. Create it, or delete this {member['kind']}"
    ready = false(reasons.READY, reasons.WORLD_MISSING, message)
    preserved = {field: value for field, value in _without_counts(member).items() if field != "phase"}
    return {**preserved, **base_status(member, [ready, *kstatus_conditions(reconciling=ready)], now_ms=now_ms)}


def _with_conditions(stored: Object, conditions: Sequence[Condition], *, now_ms: int) -> dict[str, Any]:
    """Return the stored status with these conditions replaced; of each type, the first one given is used.

    The status keeps its observedGeneration.
    """
    replaced: dict[str, Condition] = {}
    for condition in conditions:
        replaced.setdefault(condition.type, condition)
    rows = base_status(stored, replaced.values(), now_ms=now_ms)["conditions"]
    rows += [row for kind, row in conditions_of(stored).items() if kind not in replaced]
    return {**_without_counts(stored), "conditions": rows}


def _without_counts(stored: Object) -> dict[str, Any]:
    """Return a stored status without the fields that are true only while the operator polls the nodes."""
    status = {field: value for field, value in (stored.get("status") or {}).items() if field != "lag"}
    if status.get("deadLetters") == 0:  # any other number is a known problem
        del status["deadLetters"]
    for section, fields in _POLLED_FIELDS.items():
        if section in status:
            status[section] = {field: value for field, value in status[section].items() if field not in fields}
    if summary := (stored.get("status") or {}).get("validators", {}).get("summary"):
        status["validators"]["summary"] = f"?/{summary.partition('/')[2]}"
    return status


def world_phase(facts: WorldFacts, conditions: list[Condition]) -> str:
    """Summarize a World's conditions in one word, for ``status.phase``."""
    by_type = {condition.type: condition for condition in conditions}
    spec = facts.topology.world.spec
    if spec.paused:
        return "Paused"
    if spec.hibernated and not facts.topology.problems:
        return "Degraded" if facts.unstopped_pods else "Hibernated"
    if by_type[reasons.READY].reason in (reasons.INVALID_SPEC, reasons.INVALID_GENESIS):
        return "Invalid"
    if by_type[reasons.INITIALIZED].status != TRUE:
        return "Pending"
    if by_type[reasons.QUORUM_AVAILABLE].reason in (reasons.QUORUM_LOST, reasons.BLOCKS_LOST):
        return "QuorumLost"
    if by_type[reasons.READY].status != TRUE and not facts.hibernation_advice:
        return "Starting"
    if by_type[reasons.DEGRADED].status == TRUE:
        return "Invalid" if by_type[reasons.DEGRADED].reason == reasons.INVALID_SPEC else "Degraded"
    return "Progressing" if by_type[reasons.PROGRESSING].status == TRUE else "Ready"


def _head_status(facts: WorldFacts, before: Mapping[str, Any]) -> Mapping[str, Any]:
    head = facts.head
    if head is None or head.height < int(before.get("height") or 0) <= facts.reached:
        # The nodes with the newest blocks do not answer at the moment. Committed blocks are final, so the height
        # decreases only if the user accepts their loss.
        return before
    return without_empty(
        {
            "height": head.height,
            "blockHash": head.block_hash,
            "stateRoot": head.state_root,
            "time": timestamp(head.time_ms) if head.time_ms else "",
            "term": head.term,
            "signers": head.signers,
        }
    )


def _leader_status(facts: WorldFacts) -> dict[str, Any]:
    if facts.topology.party:
        return {}
    holder, term = facts.cluster.leader
    problem = facts.find_lease_problem()
    return {
        # A holder that is not a validator can only come from a manual edit, and produces no blocks.
        "holder": "" if problem is not None and problem[0] == reasons.UNKNOWN_LEADER else holder,
        "term": term,
        "lease": objects.leader_lease(facts.topology.world.name),
    }


def _validator_counts(facts: WorldFacts) -> dict[str, Any]:
    """Build ``status.validators``. For a party of a shared world, it also has the available and total votes."""
    topology, members = facts.topology, facts.topology.members
    desired, ready = len(members), len([node for node in members if facts.is_ready(node)])
    planned_quorum = quorum_of(sum(node.weight for node in members), topology.world.spec.consensus.fault_model)
    counts = {
        "desired": desired,
        "ready": ready,
        "inSync": len([node for node in members if node.name in facts.statuses and facts.statuses[node.name].in_sync]),
        "quorum": planned_quorum if facts.directory is None else quorum_weight(facts.directory),
        "tolerates": facts.tolerates,
        "summary": f"{ready}/{desired}",
    }
    if not topology.party:
        return counts
    if facts.directory is None:
        return {name: value for name, value in counts.items() if name not in ("quorum", "tolerates")}
    weights = {member.member_id: member.weight for member in facts.directory.members}
    available_weight = sum(weights.get(member_id, 0) for member_id in facts.available)
    return {**counts, "votes": f"{available_weight}/{sum(weights.values())}"}


def _party_rows(facts: WorldFacts, before: Sequence[Mapping[str, Any]]) -> Sequence[Mapping[str, Any]]:
    """Return a row for each party of a shared world, as this party's nodes see it.

    While the active membership directory is unknown, the stored rows are returned with no votes present.
    """
    directory = facts.membership.in_force
    if directory is None or not facts.topology.party:
        return [{**row, "present": 0} for row in before]
    reported = [
        (member_status.node_id, member_status.height)
        for status in facts.statuses.values()
        for member_status in status.members
    ]
    reported += [(status.node_id, status.head.height) for status in facts.statuses.values()]
    heights = dict(sorted(reported))  # sorting makes the greatest height of each node win
    return [
        {
            "name": name,
            "members": [member.member_id for member in members],
            "weight": sum(member.weight for member in members),
            "present": sum(member.weight for member in members if member.member_id in facts.present),
            "height": max(heights.get(member.member_id, 0) for member in members),
        }
        for name, members in sorted(members_by_party(directory).items())
    ]


def _directory_status(facts: WorldFacts, before: Mapping[str, Any]) -> Mapping[str, Any]:
    if facts.directory is None:
        return before
    return {
        "epoch": facts.directory.epoch,
        "hash": directory_hash(facts.directory),
        "appliedBy": len(facts.listeners) - len(facts.behind_directory()),
    }


def _revoked_count(facts: WorldFacts, before: Mapping[str, Any]) -> int:
    """Return the number of revoked keys. Only the nodes know the old ones, so it is kept while none responds."""
    stored = 0 if facts.membership.in_force else int(before.get("revokedKeys") or 0)
    return max(facts.membership.revoked_count, stored)


def _revocation_rows(facts: WorldFacts, before: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return a row for each revoked key, newest first, with the nodes that have yet to confirm the revocation."""
    rows = []
    listeners, applied_before = facts.listeners, {row["keyId"]: row.get("appliedBy") or 0 for row in before}
    newest_first = sorted(facts.membership.statements.items(), key=lambda item: (-item[1].revoked_at_ms, item[0]))
    for key_id, statement in newest_first:
        pending = dict.fromkeys(facts.unconfirmed(key_id))
        # A node that was added later is not pending, but it counts only once it has answered.
        others = [name for name in listeners if name not in pending]
        answering = [name for name in others if name in facts.statuses]
        applied = min(len(others), max(len(answering), applied_before.get(key_id, 0)))
        rows.append(
            without_empty(
                {
                    "keyId": key_id,
                    "reason": statement.reason,
                    "revokedAt": timestamp(statement.revoked_at_ms),
                    "statement": unsigned_id(statement),
                    "appliedBy": applied,
                    "pendingNodes": list(pending),
                    "stoppedNodes": [name for name in facts.lacking(key_id) if name not in pending],
                }
            )
        )
    return rows


def read_lacking_nodes(status: Mapping[str, Any], statements: Mapping[str, Revocation]) -> dict[str, list[str]]:
    """Return the nodes that had not confirmed each revocation according to a stored status, by key id."""
    rows = status.get("revocations") or []
    lacking = {row["keyId"]: [*row.get("pendingNodes", ()), *row.get("stoppedNodes", ())] for row in rows}
    if rows and int(status.get("revokedKeys") or 0) > len(rows):
        # The status has room only for the newest revocations. A node that lacks an older one lacks these too.
        oldest = min(rows, key=lambda row: milliseconds_of(row.get("revokedAt")))
        limit_ms = milliseconds_of(oldest.get("revokedAt"))
        older = [key_id for key_id, item in statements.items() if item.revoked_at_ms // 1000 <= limit_ms // 1000]
        return dict.fromkeys(older, lacking[oldest["keyId"]]) | lacking
    return lacking


def _comparison_status(facts: WorldFacts, before: Mapping[str, Any]) -> Mapping[str, Any]:
    """Build ``status.reconcile``, the result of the latest check of whether all members know the same revoked keys.

    If no result is reported, return ``before``, the stored value.
    """
    latest = facts.comparison
    if latest is None:
        return before
    comparison = latest.reconciliation
    in_sync, diverged, rejected = (len(comparison.named(state)) for state in ("in_sync", "diverged", "rejected"))
    return {
        "lastCheckpointTime": timestamp(max(status.checkpoint_ms for status in facts.statuses.values())),
        "lastReconcileTime": timestamp(comparison.compared_ms),
        "nextReconcileTime": timestamp(comparison.next_ms),
        # The comparing validator counts too, and agrees with itself.
        "drained": 1 + in_sync + diverged,
        "inSync": 1 + in_sync,
        "diverged": diverged,
        "merged": comparison.merged,
        "rejected": rejected,
    }


def _observer_status(facts: WorldFacts) -> dict[str, Any]:
    if not facts.topology.followers("observer"):
        return {}
    ready = len([pod for pod in facts.cluster.observers.values() if pod.ready])
    return without_empty({"ready": ready, "address": facts.cluster.observer_address})


def _storage_status(facts: WorldFacts, before: Mapping[str, Any]) -> dict[str, Any]:
    summary = summarize_storage(facts, find_unchecked(facts))
    fields = {
        "holders": summary.holders,
        "wanted": summary.wanted,
        "missing": summary.missing,
        "pendingNodes": list(summary.pending_nodes),
    }
    is_stopped = facts.topology.world.spec.hibernated or not facts.statuses
    if needed_blocks := before.get("bucketNeededBlocks") if is_stopped else summary.bucket_needed_blocks:
        fields["bucketNeededBlocks"] = needed_blocks
    if summary.bucket_needed_ms:
        fields["bucketNeededFor"] = format_duration(summary.bucket_needed_ms)
    if (seconds := summary.seconds_left) is not None:
        # The forecast drifts even in an idle world, and each new value would be an API write.
        stored = before.get("secondsLeft") or 0
        fields["secondsLeft"] = stored if abs(seconds - stored) <= stored // 10 else seconds
    store = facts.topology.world.spec.storage.object_store
    if store is None:
        return fields
    location = _format_location(store.endpoint, store.bucket, store.prefix)
    before = _without_former_bucket(before, location)
    bucket_time = str(before.get("bucketTime") or "")
    if summary.bucket_complete_ms > milliseconds_of(bucket_time):
        bucket_time = timestamp(summary.bucket_complete_ms)
    return fields | {
        "bucketLocation": location,
        "bucketComplete": summary.bucket_complete,
        "bucketProblem": summary.bucket_problem or _unchecked_bucket_note(facts),
        "bucketHeight": summary.bucket_height if _is_bucket_height_known(facts) else before.get("bucketHeight") or 0,
        **({"recoveryPoint": format_duration(summary.recovery_point_ms)} if summary.recovery_point_ms else {}),
        **({"bucketTime": bucket_time} if bucket_time else {}),
    }


def _format_location(endpoint: str, bucket: str, prefix: str) -> str:
    return "/".join(filter(None, [endpoint.rstrip("/"), bucket, prefix.strip("/")]))


def _bucket_location(world: Object) -> str:
    """Return the location of the bucket in a stored World, whose spec may be invalid."""
    store = ((world.get("spec") or {}).get("storage") or {}).get("objectStore") or {}
    return _format_location(*(str(store.get(field) or "") for field in ("endpoint", "bucket", "prefix")))


def _without_former_bucket(storage: Mapping[str, Any], location: str) -> dict[str, Any]:
    """Return a stored ``status.storage`` without its findings about the bucket, if they describe another one."""
    if storage.get("bucketLocation", location) == location:
        return dict(storage)
    kept = {field: value for field, value in storage.items() if not field.startswith("bucket")}
    return kept | ({"bucketLocation": location, "bucketComplete": False, "bucketHeight": 0} if location else {})


def _is_bucket_height_known(facts: WorldFacts) -> bool:
    """Return whether the bucket has been read. Nodes that are starting, or cannot reach it, report the height 0 too.

    A new bucket may accept no block. The stored height is then that of the previous bucket, and must not be kept.
    """
    if facts.storage.bucket_height or facts.own_backup is not None:
        return True
    is_listed = any(status.bucket_other_worlds is not None for status in facts.backup_reports.values())
    return is_listed and bool(facts.storage.bucket_problem)


def _unchecked_bucket_note(facts: WorldFacts) -> str:
    """Return an explanation if the operator could not check a hibernated World's bucket."""
    spec = facts.topology.world.spec
    is_stopped = spec.hibernated and not any(pod.exists for pod in facts.cluster.validators.values())
    store = spec.storage.object_store
    if not (is_stopped and store and facts.genesis_hash) or facts.own_backup is not None:
        return ""
    needs = "access to the bucket"
    if store.uses_workload_identity:
        needs = f"a cloud identity of its own and a grant in its variable {GRANTS_VARIABLE}"
    return (
        f"the operator could not check that the last blocks are in the bucket. It needs {needs}; its log has the"
        " details. Keep the volumes until then"
    )


def _endpoints(facts: WorldFacts) -> dict[str, Any]:
    world = facts.topology.world
    if not world.spec.gateway.replicas:
        return {}
    return {"gateway": gateway_url(world, world.spec.gateway.service.port)}
