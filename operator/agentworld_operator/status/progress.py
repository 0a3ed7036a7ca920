"""Decide which work remains until a World, Validator or MembershipKey matches its manifest, and which faults block it.

``status.kstatus`` turns the result into conditions. A warning such as a nearly full volume is not a fault here, because
it must not fail or roll back an unrelated deployment.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from agentworld_control import conditions as reasons
from agentworld_control.conditions import FALSE, TRUE, UNKNOWN, Condition, true
from agentworld_control.limits.status import STALLED_REASONS
from agentworld_core.membership.directory import find_member
from agentworld_core.membership.rotation import is_idle
from agentworld_core.planning.topology import NodePlan
from agentworld_operator.status.facts import WorldFacts
from agentworld_operator.status.kstatus import OUTAGE_REASONS, Progress
from agentworld_util.text import listing

_BLOCKING_REASONS = (
    reasons.INVALID_SPEC,
    reasons.INVALID_KEY,
    reasons.INVALID_GENESIS,
    reasons.GENESIS_MISMATCH,
    reasons.DUPLICATE_PARTY,
    reasons.FORMER_WORLD,
    reasons.FOREIGN_OBJECT,
    reasons.AGENT_KEYS_MISSING,
    reasons.OBJECTS_REFUSED,
    reasons.ROUTE_FAILED,
    reasons.REFERENCE_UNUSABLE,
    reasons.HIBERNATION_REQUIRED,
    reasons.TOKEN_UNUSABLE,
    reasons.CERTIFICATE_NOT_YET_VALID,
    reasons.CERTIFICATE_EXPIRED,
    reasons.IMAGE_PULL_FAILED,
    reasons.NODE_CRASHING,
    reasons.VOLUME_STUCK,
    reasons.NO_LEADER,
    reasons.REMOVAL_REFUSED,
    reasons.CHANGE_REFUSED,
    reasons.DIRECTORY_REFUSED,
    reasons.DRAFT_OUTDATED,
    reasons.REVOCATION_REFUSED,
    reasons.KEY_REFUSED,
    reasons.REVOCATION_STALLED,
    reasons.PROGRESS_DEADLINE_EXCEEDED,
)


def world_progress(facts: WorldFacts, findings: Sequence[Condition]) -> Progress:
    """Return the progress of a World. ``findings`` are all candidates for its conditions, before they are merged."""
    spec = facts.topology.world.spec
    if spec.paused:
        # A deployment that succeeds must not leave a revoked token valid.
        is_stopped = _is_world_stopped(facts)
        unapplied = [item for item in facts.access_conditions if item.reason == reasons.PAUSED and not is_stopped]
        return Progress(work=unapplied, idle_reason=reasons.PAUSED, is_stopped=is_stopped)
    faults = _select_faults(facts, [item for item in findings if item.type in (reasons.DEGRADED, reasons.READY)])
    if facts.blocker and facts.blocker[0] != reasons.STARTING:
        faults.insert(0, true(reasons.STALLED, *facts.blocker))
    if spec.hibernated:
        work = [item for item in findings if (item.type, item.status) == (reasons.INITIALIZED, FALSE)]
        if running := facts.cluster.live_pods:
            work.append(_work(reasons.HIBERNATED, f"waiting for these pods to stop: {listing(running)}"))
        return Progress(faults=faults, work=work, idle_reason=reasons.HIBERNATED, is_stopped=True)
    for name in facts.outdated:
        faults += _canary_faults(facts, name)
    limits = [item for item in [facts.limits.condition] if item is not None and item.status != TRUE]
    faults += [item for item in limits if item.reason in STALLED_REASONS]
    return Progress(faults=faults, work=[*_world_work(facts, findings), *limits])


def _world_work(facts: WorldFacts, findings: Sequence[Condition]) -> Iterator[Condition]:
    plan = facts.membership.plan
    # In a shared world, the document may be another party's proposal. It counts only if our own members must change.
    if not facts.topology.party or (plan is not None and not is_idle(plan.members)):
        yield from (item for item in findings if item.reason == reasons.SIGNATURES_MISSING)
    for unfinished in (
        (reasons.INITIALIZED, FALSE),
        (reasons.PROGRESSING, TRUE),
        (reasons.REVOCATIONS_CONVERGED, FALSE),
        (reasons.DIRECTORY_CONVERGED, FALSE),
        (reasons.ACCESS_APPLIED, FALSE),
        (reasons.ACCESS_APPLIED, UNKNOWN),
    ):
        yield from (item for item in findings if (item.type, item.status) == unfinished)
    if deployments := facts.cluster.updating_deployments:
        yield _work(reasons.ROLLING, f"updating the pods of {listing(deployments)}")
    # Progressing covers only the validators that vote.
    running = [node.name for node in facts.topology.staying if not facts.is_suspended(node)]
    if unready := [name for name in running if not facts.pod(name).ready]:
        yield _work(reasons.STARTING, f"these pods are not ready yet: {listing(unready)}")
    if unsettled := sorted(facts.cluster.unsettled_followers):
        yield _work(reasons.STARTING, f"waiting for these pods to be in sync again: {listing(unsettled)}")


def validator_progress(facts: WorldFacts, node: NodePlan, *, ready: Condition, degraded: Condition) -> Progress:
    """Return the progress of a Validator with the given conditions."""
    spec = facts.topology.world.spec
    if spec.paused:
        return Progress(idle_reason=reasons.PAUSED, is_stopped=facts.is_suspended(node) or _is_world_stopped(facts))
    faults = _select_faults(facts, [ready, degraded])
    if facts.topology.problems:
        message = "the World's manifests are invalid, so changes are not applied; see its conditions"
        return Progress(faults=faults, work=[_work(reasons.INVALID_SPEC, message)])
    if ready.reason == reasons.SUSPENDED:
        stopping = (
            [_work(reasons.SUSPENDED, f"waiting for pod {node.name} to stop")]
            if node.name in facts.cluster.live_pods
            else []
        )
        return Progress(faults=faults, work=stopping, idle_reason=reasons.SUSPENDED, is_stopped=True)
    if ready.reason == reasons.LEAVING and facts.has_left(node):
        return Progress(faults=faults, idle_reason=reasons.VALIDATOR_LEFT, is_stopped=True)
    work = []
    if node.name in facts.outdated and not (facts.rollout_step and facts.rollout_step.held):
        work.append(_work(reasons.ROLLING, "the pod is outdated; see the Progressing condition of the World"))
        faults += _canary_faults(facts, node.name)
    member = find_member(facts.directory, node.node_id) if facts.directory is not None else None
    if member is not None and not (node.votes and member.weight == node.weight):
        work.append(_work(reasons.DIRECTORY_PENDING, "the membership directory still has the previous weight or role"))
        if facts.refusal is not None and node.node_id in facts.refusal.names:
            faults.append(true(reasons.STALLED, reasons.CHANGE_REFUSED, facts.refusal.message))
    return Progress(faults=faults, work=work)


def key_progress(facts: WorldFacts, conditions: Sequence[Condition], *, wait: Condition | None) -> Progress:
    """Return the progress of a MembershipKey. ``wait`` is the one of its ``conditions`` that reports unfinished work.

    A pause or hibernation postpones a rotation. It does not excuse a revocation, because a deployment that succeeds
    must not leave a revoked key trusted.
    """
    spec = facts.topology.world.spec
    blocking = {*_BLOCKING_REASONS, reasons.UNKNOWN_KEY, reasons.NOT_IN_USE}
    if facts.unsigned:  # the key holders may take days to sign
        blocking -= {reasons.PROGRESS_DEADLINE_EXCEEDED, reasons.REVOCATION_STALLED}
    faults = [item for item in conditions if item.reason in blocking]
    work = [] if wait is None else [wait]
    if spec.paused or spec.hibernated:
        reason = reasons.PAUSED if spec.paused else reasons.HIBERNATED
        return Progress(faults=faults, work=work, idle_reason=reason, is_stopped=_is_world_stopped(facts))
    return Progress(faults=faults, work=work)


def _is_world_stopped(facts: WorldFacts) -> bool:
    """Return whether the World is hibernated, or was paused before it could start."""
    spec = facts.topology.world.spec
    has_problem = facts.topology.problems or facts.blocker or facts.wrong_keys
    never_started = not facts.genesis_hash and not facts.reached
    return not has_problem and (spec.hibernated or (spec.paused and never_started))


def _select_faults(facts: WorldFacts, conditions: Sequence[Condition]) -> list[Condition]:
    # A migration or a download from the bucket may take hours, and needs no help.
    is_recovering = facts.startups or any(status.regaining for status in facts.statuses.values())
    blocking = _BLOCKING_REASONS if is_recovering else (*_BLOCKING_REASONS, *OUTAGE_REASONS)
    return [item for item in conditions if item.reason in blocking]


def _canary_faults(facts: WorldFacts, validator: str) -> list[Condition]:
    failure = facts.cluster.canary_failures.get(validator)
    return [] if failure is None else [true(reasons.STALLED, *failure)]


def _work(reason: str, message: str) -> Condition:
    return true(reasons.RECONCILING, reason, message)
