"""Compute the conditions of a World from the shared health checks and the checks that are specific to Kubernetes.

Each check yields findings, which are candidates for a condition. For each condition type, the first finding wins, so
their order matters. Degraded is the exception: its message lists all of its findings.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.access_status import select_faults
from agentworld_control.conditions import TRUE, Condition, StoredConditions, false, true, unknown
from agentworld_control.deadlines import check_deadlines
from agentworld_control.health import NODE_DEPENDENT_TYPES, evaluate_health, merge_findings
from agentworld_control.known_problems import recall_missing, record_problems, with_recalled
from agentworld_core.planning.topology import follower_spec
from agentworld_operator.plan.access import exposure_findings
from agentworld_operator.resources import objects
from agentworld_operator.status.dead_nodes import progress_with_advice, with_advice
from agentworld_operator.status.facts import WorldFacts
from agentworld_operator.status.known_problems import find_unchecked, list_problems
from agentworld_operator.status.kstatus import OUTAGE_REASONS, Progress
from agentworld_operator.status.placement import check_placement
from agentworld_operator.status.progress import world_progress
from agentworld_operator.status.refused_edits import build_refusal, with_refusals
from agentworld_util.text import listing


def world_conditions(
    facts: WorldFacts, stored: StoredConditions, *, waits: Sequence[Mapping[str, Any]]
) -> tuple[list[Condition], list[dict[str, str]], list[dict[str, str]], Progress]:
    """Return the health conditions of a World, the new ``status.waits`` and ``knownProblems``, and its progress.

    ``status.waits`` holds a deadline for each change that the World waits for, such as a rollout. ``stored`` and
    ``waits`` are the conditions and deadlines from the previous reconcile.
    """
    rollout = [*_rollout_findings(facts)]
    # An active rollout takes precedence over the other causes of Progressing, and a rollout that is held comes last.
    active_rollout = [finding for finding in rollout if finding.status == TRUE]
    findings = [*evaluate_health(facts, stored, found=[*_cluster_findings(facts), *active_rollout]), *rollout]
    if facts.unstopped_pods:
        message = f"these pods have not stopped: {listing(facts.unstopped_pods)}; see the Degraded condition"
        findings = [
            dataclasses.replace(item, message=message) if item.reason == reasons.HIBERNATED else item
            for item in findings
        ]
    if facts.hibernation_advice:
        findings = _with_hibernation_advice(findings, facts.hibernation_advice)
    cluster_waits = _waits_for_cluster(facts, findings)
    deadlines = check_deadlines(facts, findings, waits, other_waits=cluster_waits)
    findings = [*_ineffective_findings(facts, findings), *findings, *deadlines.overdue, *check_placement(facts, stored)]
    if facts.refused_edits:
        findings.insert(0, build_refusal(reasons.DEGRADED, facts.refused_edits))
    pods = {**facts.cluster.validators, **facts.cluster.followers}
    open_pods = sorted(name for name, pod in pods.items() if pod.address and not pod.has_access_file)
    exposure = exposure_findings(facts.topology.world.spec, open_pods=open_pods)
    optional = [*facts.access_conditions, *islice(exposure, 1)]
    progress = world_progress(facts, [*findings, *cluster_waits, *optional])
    optional += filter(None, [facts.limits.condition])
    # This comes after the progress, because a problem that cannot be checked must not stall a deployment.
    found, unchecked = [*list_problems(facts, findings)], find_unchecked(facts)
    findings = with_recalled(findings, recall_missing(facts, unchecked, found))
    advice = facts.cluster.dead_node_advice
    conditions = [
        with_advice(item, advice) if _takes_advice(item) else item for item in (*merge_findings(findings), *optional)
    ]
    conditions, progress = with_refusals(conditions, progress_with_advice(progress, advice), facts.refused_edits)
    return conditions, list(deadlines.waits), record_problems(found, unchecked), progress


def _with_hibernation_advice(findings: Sequence[Condition], advice: str) -> list[Condition]:
    """Replace the findings that mistake the nodes of an unsupported release for nodes that are down."""
    reason = reasons.HIBERNATION_REQUIRED
    unobserved = [kind for kind in NODE_DEPENDENT_TYPES if kind != reasons.READY]
    replaced = (*NODE_DEPENDENT_TYPES, reasons.PROGRESSING)
    return [
        true(reasons.DEGRADED, reason, advice),
        unknown(reasons.READY, reason, advice),
        false(reasons.PROGRESSING, reason, advice),
        *(unknown(kind, reason, "the nodes are not checked; see the Degraded condition") for kind in unobserved),
        *(item for item in findings if item.type not in replaced and item.reason not in OUTAGE_REASONS),
    ]


def _takes_advice(condition: Condition) -> bool:
    """Return whether a condition gets the advice on a dead node. The others would only repeat that of Degraded."""
    is_rollout = condition.reason == reasons.ROLLING
    return is_rollout or condition.type in (reasons.DEGRADED, reasons.INITIALIZED, reasons.ACCESS_APPLIED)


def _ineffective_findings(facts: WorldFacts, findings: Sequence[Condition]) -> Iterator[Condition]:
    """Yield FieldsEffective as False for a refused edit, ``spec.restore`` or a changed genesis, with all causes."""
    causes = [item for item in facts.restore_findings if item.type == reasons.FIELDS_EFFECTIVE]
    if facts.changed_artifacts:
        message = (
            f"these files differ from the genesis, which cannot be changed: {listing(facts.changed_artifacts)}. Use a"
            " WorldModule with its own ConfigMap to change the rules, and revert these files"
        )
        causes.insert(0, false(reasons.FIELDS_EFFECTIVE, reasons.CONFIG_MAP_CHANGED, message))
    if facts.refused_edits:
        causes.insert(0, build_refusal(reasons.FIELDS_EFFECTIVE, facts.refused_edits))
    if causes:
        causes += [item for item in findings if item.type == reasons.FIELDS_EFFECTIVE]
        yield false(reasons.FIELDS_EFFECTIVE, causes[0].reason, ". Also, ".join(item.message for item in causes))


def _waits_for_cluster(facts: WorldFacts, findings: Sequence[Condition]) -> list[Condition]:
    """Return Progressing conditions for pending load balancers, unready Deployments and settings on their way.

    The World can be Ready without them. These conditions only get a deadline, and are reported once it has passed.
    """
    world = facts.topology.world
    if world.spec.paused or world.spec.hibernated or facts.hibernation_advice:
        return []
    messages = [
        (
            f"Service {name} has no load balancer address (run `kubectl -n {world.metadata.namespace} describe service"
            f" {name}` for details; use another Service type if the cluster has no load balancers)"
        )
        for name in facts.cluster.pending_load_balancers
    ]
    # No follower becomes ready without a quorum, and a rollout has its own deadline.
    has_other_cause = any(finding.type == reasons.READY or finding.reason == reasons.ROLLING for finding in findings)
    for kind, pods in (("gateway", facts.cluster.gateways), ("observer", facts.cluster.observers)):
        ready, desired = len([pod for pod in pods.values() if pod.ready]), follower_spec(world, kind).replicas
        if ready < desired and not has_other_cause:
            messages.append(
                f"{ready} of {desired} pods of Deployment {objects.follower_name(world.name, kind)} are ready"
            )
    waits = [true(reasons.PROGRESSING, reasons.STARTING, message) for message in messages]
    if behind := facts.behind_settings():
        message = f"these nodes have not loaded the current settings yet: {listing(behind)}"
        waits.append(true(reasons.PROGRESSING, reasons.NODES_PENDING, message))
    return waits


def _cluster_findings(facts: WorldFacts) -> Iterator[Condition]:
    """Yield the findings that are specific to Kubernetes. No message may advise deleting an existing object."""
    if facts.module_errors and not facts.genesis_hash:
        errors = "; ".join(str(problem) for problem in facts.module_errors)
        yield false(
            reasons.INITIALIZED, reasons.INVALID_GENESIS, f"{errors}. The operator checks again every few seconds"
        )
    if facts.blocker and facts.blocker[0] == reasons.STARTING:
        yield false(reasons.INITIALIZED, *facts.blocker)
    if facts.next_step:
        yield false(reasons.INITIALIZED, reasons.WAITING_FOR_GENESIS, facts.next_step)
    if facts.transfer_wait:
        yield true(reasons.PROGRESSING, reasons.LEADER_TRANSFER, facts.transfer_wait)
    for reason, message in _cluster_faults(facts):
        yield true(reasons.DEGRADED, reason, message)
    if facts.route_problems:
        yield true(reasons.DEGRADED, reasons.ROUTE_FAILED, ". Also, ".join(facts.route_problems))
    yield from (true(reasons.DEGRADED, item.reason, item.message) for item in select_faults(facts.access_conditions))


def _cluster_faults(facts: WorldFacts) -> Iterator[tuple[str, str]]:
    """Yield the reason and message of each Kubernetes-specific cause of Degraded."""
    if facts.blocker and facts.blocker[0] != reasons.STARTING:
        yield facts.blocker
    yield from ((item.reason, item.message) for item in facts.restore_findings if item.type == reasons.DEGRADED)
    if facts.ignored_restore:
        yield reasons.FORMER_WORLD, facts.ignored_restore
    if facts.cluster.foreign:
        summary = f"objects that do not belong to this World use names that it needs: {listing(facts.cluster.foreign)}"
        yield (
            reasons.FOREIGN_OBJECT,
            f"{summary}. The operator does not modify these objects. Rename them, or give the World another name",
        )
    if facts.unusable_references:
        yield reasons.REFERENCE_UNUSABLE, "; ".join(facts.unusable_references[:5])
    for pods in (facts.cluster.validators, facts.cluster.gateways, facts.cluster.observers):
        # Report one example for each reason, because pods from the same template usually fail in the same way.
        yield from {pod.reason: pod.message for pod in reversed([*pods.values()]) if pod.reason}.items()
    if facts.cluster.refused:
        summary = f"the API server rejected {'; '.join(facts.cluster.refused)}"
        yield (
            reasons.OBJECTS_REFUSED,
            (
                f"{summary}. Correct the World's spec, or change the policy or quota that rejects it. The operator"
                " retries automatically"
            ),
        )
    for reason in (reasons.VOLUME_STUCK, reasons.VOLUME_NEARLY_FULL):
        if messages := [
            message for volume_reason, message in facts.volume_problems.values() if volume_reason == reason
        ]:
            yield reason, "; ".join(messages)
    if facts.agent_seed_problems:
        yield reasons.AGENT_KEYS_MISSING, f"spec.agentKeySecrets: {'. Also, '.join(facts.agent_seed_problems)}"
    lease_problem = facts.find_lease_problem()
    if lease_problem is not None:
        yield lease_problem


def _rollout_findings(facts: WorldFacts) -> Iterator[Condition]:
    """Yield the Progressing condition for a rolling update of the World's pods, if one is needed.

    It is True while the update is in progress, and False while it is postponed, for example by ``spec.updateStrategy``.
    """
    step, names = facts.rollout_step, listing(facts.outdated)
    if step is None:
        return
    if step.held:
        summary = f"a rolling update is pending for {names} (outdated image or pod template): {step.wait_reason}"
        yield false(reasons.PROGRESSING, reasons.ROLLOUT_PENDING, summary)
    else:
        summary = f"replacing {step.replace}" if step.replace else step.wait_reason
        remaining = [name for name in facts.outdated if name != step.replace]
        suffix = f". Remaining: {listing(remaining)}" if remaining else ""
        yield true(reasons.PROGRESSING, reasons.ROLLING, f"{summary}{suffix}")
