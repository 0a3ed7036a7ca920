"""Compute the status of a Validator from the current facts and its stored status."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_client.nodes.status import SYNCING, NodeStatus, SyncKind
from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE, Condition, false, true, unknown
from agentworld_control.health_checks import STALLED_MS, find_storage_fault
from agentworld_core.manifests.statuses import ValidatorStatus
from agentworld_core.planning.topology import NodePlan
from agentworld_operator.resources.status import (
    fit_to_schema,
    without_empty,
)
from agentworld_operator.status.dead_nodes import append_advice, progress_with_advice
from agentworld_operator.status.evidence import evidence_rows
from agentworld_operator.status.facts import WORLD_WAITS, WorldFacts
from agentworld_operator.status.known_problems import recall_for_validator
from agentworld_operator.status.kstatus import status_with_progress
from agentworld_operator.status.progress import validator_progress
from agentworld_operator.status.refused_edits import select_edits, with_refusals
from agentworld_operator.status.unstored import report_unstored, withhold_generation
from agentworld_util.clock import timestamp

_UNRESPONSIVE_ADVICE = (
    "Check that the Kubernetes node is up and reachable, and that the process is running. The validator then recovers"
    " automatically"
)
_FAILED_REASONS = (reasons.IMAGE_PULL_FAILED, reasons.NODE_CRASHING)


def validator_status(facts: WorldFacts, node: NodePlan, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the complete status of a Validator. ``stored`` is the resource as read, with its previous status.

    ``lastSeenTime`` changes only together with another field, so that an idle world causes no writes.
    """
    status = facts.statuses.get(node.name)
    before = stored.get("status") or {}
    phase = validator_phase(facts, node)
    generations = facts.stored_keys.get(node.key)
    active = generations.by_id(facts.membership.active.get(node.key, "")) if generations else None
    ready, degraded = _ready_condition(facts, node, phase), _degraded_condition(facts, node)
    if facts.hibernation_advice and status is None:
        ready = unknown(reasons.READY, reasons.HIBERNATION_REQUIRED, WORLD_WAITS)
    advice = facts.cluster.dead_node_advice.get(node.name, "")
    ready = ready if ready.status == TRUE else append_advice(ready, advice)
    degraded = append_advice(degraded, advice) if degraded.status == TRUE else degraded
    degraded = report_unstored(facts, stored, degraded)
    progress = validator_progress(facts, node, ready=ready, degraded=degraded)
    progress = progress_with_advice(progress, facts.cluster.dead_node_advice)
    if degraded.status != TRUE:
        degraded = recall_for_validator(facts, node.name) or degraded
    conditions = [
        ready,
        _in_sync_condition(facts, node),
        _member_condition(facts, node),
        _key_ready_condition(facts, node),
        degraded,
    ]
    conditions, progress = with_refusals(conditions, progress, select_edits(facts.refused_edits, stored))
    result = fit_to_schema(
        ValidatorStatus,
        {
            **status_with_progress(stored, conditions, progress, now_ms=facts.now_ms),
            **withhold_generation(facts, stored),
            "phase": phase,
            "peerId": facts.membership.peer_ids.get(node.name, ""),
            "publicKey": active.entry.public_key.hex() if active else "",
            "pod": node.name if facts.pod(node.name).exists else "",
            **_reported_fields(facts, status, before),
            "evidence": evidence_rows(facts, before.get("evidence") or [], validator_id=node.node_id),
            "defaults": facts.topology.defaults.get(f"Validator {node.name}"),
        },
    )
    last_seen = before.get("lastSeenTime")
    unchanged = {**result, "lastSeenTime": last_seen} == dict(before)
    if status is not None and not unchanged:
        last_seen = timestamp(facts.now_ms)
    return without_empty({**result, "lastSeenTime": last_seen})


def validator_phase(facts: WorldFacts, node: NodePlan) -> str:
    """Return a Validator's ``status.phase``, such as Pending, Syncing or Voting."""
    pod, status = facts.pod(node.name), facts.statuses.get(node.name)
    is_member = facts.is_member(node)
    if node.leaving:
        return "Draining"
    # If a policy refuses the deletion of a suspended validator's pod, its node keeps running.
    if facts.is_suspended(node) and not (pod.exists and facts.find_refusal(node.name)):
        return "Suspended"
    if pod.reason in _FAILED_REASONS or find_storage_fault(status):
        return "Failed"
    if not pod.exists or pod.reason:
        return "Pending"
    if status is None or not status.sync_state:
        return "Starting"
    if not status.in_sync:
        return "Lagging" if is_member and status.sync_state == "lagging" else "Syncing"
    if not is_member:
        return "Syncing" if node.votes else "Serving"
    return "Voting" if status.voting else "Starting"


def _degraded_condition(facts: WorldFacts, node: NodePlan) -> Condition:
    """Return the condition Degraded of a Validator, which reports problems of its pod, volume and other objects.

    While it is True, the CRD's validation lets the user revert a change of ``spec.storage``.
    """
    kind, pod = reasons.DEGRADED, facts.pod(node.name)
    if pod.reason:
        return true(kind, pod.reason, pod.message)
    if refusal := facts.find_refusal(node.name):
        return true(kind, reasons.OBJECTS_REFUSED, refusal)
    if fault := find_storage_fault(facts.statuses.get(node.name)):
        return true(kind, *fault)
    if node.name in facts.volume_problems:
        return true(kind, *facts.volume_problems[node.name])
    # Kubernetes reports a volume that does not attach, or a pod that does not terminate, only in events. We therefore
    # detect both by a timeout.
    is_waiting = bool(pod.uid) and not (pod.exists and pod.has_run)
    if is_waiting and facts.now_ms >= pod.since_ms + STALLED_MS:
        state, namespace = "Pending" if pod.exists else "Terminating", facts.topology.world.metadata.namespace
        message = f"pod {pod.name} has been {state} for more than {STALLED_MS // 60_000} minutes"
        remedy = f"run `kubectl -n {namespace} describe pod {pod.name}` for details"
        return true(kind, reasons.PROGRESS_DEADLINE_EXCEEDED, f"{message}; {remedy}")
    if facts.is_silent(node) and not facts.hibernation_advice:
        return unknown(kind, reasons.NODES_UNREACHABLE, "the node is not responding; see the Ready condition")
    if (status := facts.statuses.get(node.name)) is not None and status.engine_problem:
        return true(kind, reasons.ENGINE_FAILED, status.engine_problem)
    return false(kind)


def _sync_blocker(status: NodeStatus) -> str:
    """Return the reason that a node gives for not being in sync, for use in a condition message.

    Return ``""`` if the reason would change with every block, because each change would cause a status write.
    """
    if status.is_out_of_sync(SyncKind.VOTES_LOST):
        return status.sync_reason
    if status.sync_state == SYNCING and status.sync_reason:
        return f"the validator is not catching up yet: {status.sync_reason}"
    return ""


def _ready_condition(facts: WorldFacts, node: NodePlan, phase: str) -> Condition:
    """Return the condition Ready of a Validator in the given phase, with the most specific cause if it is False."""
    kind, pod = reasons.READY, facts.pod(node.name)
    if facts.blocker:
        return false(kind, facts.blocker[0], WORLD_WAITS)
    if phase in (reasons.VOTING, reasons.SERVING) and pod.ready:
        return true(kind, phase)
    refusal = facts.refusal
    if node.leaving and refusal is not None and node.node_id in refusal.names:
        return false(kind, reasons.REMOVAL_REFUSED, refusal.message)
    problem = facts.wrong_keys.get(f"Validator {node.name}")
    if node.key in facts.membership.lost:
        problem = facts.wrong_keys[f"MembershipKey {node.key}"]
    if problem is not None:
        return false(kind, reasons.INVALID_KEY, str(problem))
    leaving = "the validator is leaving the membership directory, after which its pod is deleted"
    left = "the validator has left the membership directory, and its pod is deleted"
    lacks_quorum = node.node_id in facts.available
    lagging = "the validator is waiting for a quorum" if lacks_quorum else "the validator is behind and is catching up"
    by_phase = {
        "Draining": (reasons.LEAVING, left if facts.has_left(node) else leaving),
        "Suspended": (
            reasons.SUSPENDED,
            "the validator is suspended. Its pod is stopped, but it keeps its data and remains a member",
        ),
        "Syncing": (reasons.SYNCING, "the validator is catching up, and will vote when it is in sync"),
        "Lagging": (reasons.SYNCING, lagging),
        "Voting": (reasons.STARTING, "the validator is voting, but its pod is not ready yet"),
        "Serving": (reasons.STARTING, "the validator has all blocks, but its pod is not ready yet"),
    }
    startup = facts.startups.get(node.name)
    starting = f"the node is starting: {startup}" if startup else "the pod is starting"
    status = facts.statuses.get(node.name)
    reason, message = by_phase.get(phase) or find_storage_fault(status) or (reasons.STARTING, starting)
    if reason == reasons.SYNCING and status is not None:
        message = _sync_blocker(status) or message
    if phase == "Pending" and not pod.exists and facts.topology.world.spec.paused:
        reason, message = (
            reasons.PAUSED,
            "the pod does not exist, and is not recreated while the World is paused (spec.paused is true)",
        )
    elif phase == "Pending" and not pod.exists and pod.kube_node:
        message = _describe_termination(facts, node)
    if pod.reason:
        reason, message = pod.reason, pod.message
    elif phase == "Starting" and facts.is_silent(node):
        reason = reasons.NODES_UNREACHABLE
        message = (
            f"pod {node.name} was started on {pod.kube_node or 'an unknown Kubernetes node'}, but is not responding."
            f" {_UNRESPONSIVE_ADVICE}"
        )
    elif phase == "Starting" and facts.is_member(node) and node.name in facts.statuses:
        message = "the validator is in sync, but the other validators do not trust any of its keys yet"
    return false(kind, reason, message)


def _describe_termination(facts: WorldFacts, node: NodePlan) -> str:
    message = f"the pod is terminating on {facts.pod(node.name).kube_node}"
    if node.name in facts.cluster.dead_node_advice:
        return message
    return f"{message}, and will be recreated when it has terminated"


def _in_sync_condition(facts: WorldFacts, node: NodePlan) -> Condition:
    kind, status = reasons.IN_SYNC, facts.statuses.get(node.name)
    if status is None:
        return unknown(kind, reasons.NODES_UNREACHABLE, "the node is not responding")
    if status.in_sync:
        return true(kind)
    return false(kind, reasons.SYNCING, f"{status.sync_state or 'starting'}")


def _member_condition(facts: WorldFacts, node: NodePlan) -> Condition:
    """Return the condition Member, which says whether the active membership directory lists the validator."""
    kind = reasons.MEMBER
    if not node.votes:
        return false(
            kind, reasons.SERVING, "the node does not have the validator role, so it only stores and serves blocks"
        )
    if facts.directory is None:
        return unknown(kind, reasons.NODES_UNREACHABLE, "no node that knows the current members is responding")
    # The other parties may have added a validator in a block that no node of this party has yet, as after a restore.
    if facts.membership.behind and not (facts.topology.party and facts.is_member(node)):
        return unknown(kind, reasons.SYNCING, "no node is in sync, so the current members are unknown")
    if facts.is_member(node):
        if node.leaving:
            return true(kind, reasons.LEAVING, "the validator is about to leave the membership directory")
        return true(kind)
    if node.leaving:
        return false(kind, reasons.VALIDATOR_LEFT, "the validator has left the membership directory")
    if facts.topology.party:
        return false(kind, reasons.JOINING, "the validator will vote after enough parties have signed its admission")
    return false(kind, reasons.JOINING, "the validator will be added to the membership directory when it is in sync")


def _key_ready_condition(facts: WorldFacts, node: NodePlan) -> Condition:
    """Return the condition KeyReady, which says whether the validator has a valid signing key."""
    kind, generations = reasons.KEY_READY, facts.stored_keys.get(node.key)
    problem = facts.wrong_keys.get(f"MembershipKey {node.key}")
    if problem is not None:
        return false(kind, reasons.INVALID_KEY, str(problem))
    active = facts.membership.active.get(node.key, "")
    if generations is None or generations.by_id(active) is None:
        return false(kind, reasons.STARTING, f"MembershipKey {node.key} has no key yet")
    if active in facts.membership.statements:
        return false(kind, reasons.KEY_REVOKED, f"key {active} is revoked and is being replaced")
    status = facts.statuses.get(node.name)
    if status is not None and status.key_problems:
        return false(kind, reasons.INVALID_KEY, "; ".join(status.key_problems))
    return true(kind)


def _reported_fields(facts: WorldFacts, status: NodeStatus | None, before: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the status fields that a node reports about itself, or else the stored ones, except the lag."""
    if status is None:
        names = ("head", "directoryEpoch", "revokedSetHash", "engine")
        return {name: before[name] for name in names if name in before}
    world_head = facts.head
    behind = max(world_head.height - status.head.height, 0) if world_head else 0
    return {
        "head": without_empty({"height": status.head.height, "blockHash": status.head.block_hash}),
        "lag": max(behind, status.lag),
        "directoryEpoch": status.directory.epoch,
        "revokedSetHash": status.revoked_set_hash,
        "engine": status.engine,
    }
