"""Find out whether an unschedulable validator is stranded: no machine that can reach its volume accepts the pod.

The scheduler's message sums up all machines, so it does not tell this from a pod that merely does not fit. If the
machine for which the volume was provisioned accepts the pod, the validator is not stranded. The reverse does not hold,
because a zonal volume can be attached to other machines. The claim may also name no machine, and the operator may have
no permission to read it. The operator therefore asks the scheduler with two probes, which are variants of the canary:

- The volume probe has the claim, but requests no resources. It is unschedulable while the volume is unreachable.
- The room probe has the resources, but no claim. It is unschedulable if giving up the volume would not help.

``delete_canaries`` deletes both once the validator's pod is scheduled or gone.
"""

from __future__ import annotations

from agentworld_core.planning.topology import NodePlan
from agentworld_operator.plan import canary
from agentworld_operator.plan.kube_nodes import accepts_pod, kube_node_of
from agentworld_operator.plan.pod_state import claim_of, phase_of, unschedulable_since_ms
from agentworld_operator.plan.pods import validator_pod
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import SELECTED_NODE, Object, annotation, is_deleting, is_name, uid_of

PROBE_TTL_MS = 120_000
"""How long a probe that was scheduled is trusted. The scheduler itself keeps retrying one that was not."""


def selected_node_of(scope: WorldScope, pod: Object | None) -> str:
    """Return the name of the Kubernetes node for which a pod's volume was provisioned, or ``""`` if it is unknown."""
    claim = scope.applier.get("PersistentVolumeClaim", claim_of(pod)) if pod is not None else None
    kube_node = annotation(claim, SELECTED_NODE) if claim is not None else ""
    return kube_node if is_name(kube_node) else ""


async def find_stranded_since_ms(scope: WorldScope, node: NodePlan, *, pod: Object, claim: Object) -> int | None:
    """Return since when an unschedulable pod has been unable to reach its volume, or None if nothing shows that."""
    phase = (claim.get("status") or {}).get("phase")
    if phase == "Pending":
        return None
    if phase == "Lost":
        return unschedulable_since_ms(pod)
    context, machine = scope.context, None
    if name := selected_node_of(scope, pod):
        machine = await context.kube_nodes.read_one(context.kube, name, is_suspect=True, now_ms=scope.now_ms)
    if machine is not None and accepts_pod(machine, pod):
        for probe_name in canary.probe_names(node.name):
            if obsolete := scope.applier.get_owned("Pod", probe_name):
                await scope.applier.try_delete(obsolete)
        return None
    probe = await _ensure_probe(scope, node, pod=pod, keeps_volume=True, is_optional=machine is not None)
    if probe is None:
        return None if machine is None else unschedulable_since_ms(pod)
    return unschedulable_since_ms(probe)


async def has_room_elsewhere(scope: WorldScope, node: NodePlan, *, pod: Object) -> bool:
    """Return whether a stranded pod could be scheduled with a new volume. If the probe is refused, assume so."""
    probe = await _ensure_probe(scope, node, pod=pod, keeps_volume=False, is_optional=True)
    return probe is None or _is_scheduled(probe)


async def _ensure_probe(
    scope: WorldScope, node: NodePlan, *, pod: Object, keeps_volume: bool, is_optional: bool
) -> Object | None:
    """Return a probe, or None if the API server refuses it. It has no status while an outdated one is replaced."""
    applier = scope.applier
    successor = validator_pod(scope.topology, node, scope.context.settings.image, claim=claim_of(pod))
    desired = canary.probe_pod(scope.world.metadata, successor, pod, keeps_volume=keeps_volume, now_ms=scope.now_ms)
    known_refusals = len(applier.refused)
    probe = await applier.create(desired)
    if probe is None:
        if is_optional:
            del applier.refused[known_refusals:]  # it has been logged, and would hide the real problem in the status
        return None
    age_ms = scope.now_ms - int(annotation(probe, canary.TRIED_AT) or 0)
    # The room probe does not expire, because it may wait for a new machine, and is acted on as soon as it has one.
    is_expired = keeps_volume and _is_scheduled(probe) and not 0 <= age_ms < PROBE_TTL_MS
    if is_expired or is_deleting(probe) or annotation(probe, canary.PROBED_POD) != uid_of(pod):
        await applier.try_delete(probe)
        return desired
    return probe


def _is_scheduled(probe: Object) -> bool:
    return bool(kube_node_of(probe)) or phase_of(probe) != "Pending"
