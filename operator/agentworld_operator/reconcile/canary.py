"""Run canary pods, so that a working validator is deleted only after a pod like its successor has started.

``plan.canary`` builds the pod and interprets its status. The messages of this module continue a sentence that starts
with the validator's name.
"""

from __future__ import annotations

from collections.abc import Collection

from agentworld_client.nodes.status import NodeStatus
from agentworld_core.planning.topology import NodePlan
from agentworld_operator.plan import canary
from agentworld_operator.plan.memory_limit import explain_low_memory_limit
from agentworld_operator.plan.pod_base import lacks_pull_secret
from agentworld_operator.plan.pod_state import FULL_QUOTA, claim_of, main_container, unschedulable_since_ms
from agentworld_operator.plan.pods import validator_pod
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import COMPONENT_LABEL, TEMPLATE_HASH, Object, annotation, is_deleting, label

_IN_PROGRESS = "will be replaced after a canary pod with the change has started next to its volume"
_FAILED = "is not replaced, because a canary pod with the change failed to start"
_REFUSED = "is not replaced, because a canary pod with the change was rejected"
_NO_ROOM = "is not replaced until the quota allows one additional pod, which is needed to test the change"


def explain_canary_failure(scope: WorldScope, node: NodePlan, status: NodeStatus | None) -> str:
    """Return a message if a validator's current canary shows that its next pod would not run, or else ``""``."""
    pod = scope.applier.get_owned("Pod", node.name)
    canary_pod = scope.applier.get_owned("Pod", canary.canary_name(node.name))
    if pod is None or canary_pod is None or not _is_valid(scope, canary_pod, _desired_pod(scope, node, pod)):
        return ""
    # The canary has the limit that admission will give the next pod, which may not be that of the template.
    running, wanted = (main_container(item).get("resources") or {} for item in (pod, canary_pod))
    if shortage := explain_low_memory_limit(running, wanted, peak_bytes=status.peak_memory_bytes if status else 0):
        return f"is not replaced, because {shortage}"
    failure = canary.describe_failure(canary_pod)
    return f"{_FAILED}: {failure}" if failure else ""


async def run_canary(scope: WorldScope, node: NodePlan, pod: Object, *, needed: bool, data_format: int) -> str:
    """Create or check the canary, a short-lived pod that tests whether a validator's new pod would start.

    Return ``""`` if the running ``pod`` may be replaced, and otherwise the reason for waiting. If a quota leaves no
    room for a canary, the test is skipped, unless the validator is ``needed`` for the quorum. ``data_format`` is the
    version of the data directory that the new image must be able to read.
    """
    applier, desired = scope.applier, _desired_pod(scope, node, pod)
    existing = applier.get_owned("Pod", canary.canary_name(node.name))
    if existing is not None and _is_valid(scope, existing, desired):
        return "" if canary.has_passed(existing) else _IN_PROGRESS
    if existing is not None and is_deleting(existing):
        return f"will be replaced after the previous canary pod {canary.canary_name(node.name)} has terminated"
    if existing is not None:
        await applier.try_delete(existing)
        return _IN_PROGRESS
    claim = applier.get("PersistentVolumeClaim", claim_of(pod))
    # If the claim is being deleted, the next pod gets a new volume, which may be on any machine.
    keeps_volume = claim is not None and not is_deleting(claim)
    # First request only the resources that the change adds. A LimitRange may reject that, so then request all of them.
    for full_resources in (False, True):
        new_canary = canary.canary_pod(
            scope.world.metadata,
            desired,
            pod,
            keeps_volume=keeps_volume,
            now_ms=scope.now_ms,
            full_resources=full_resources,
            data_format=data_format,
        )
        if await applier.create(new_canary) is not None:
            return _IN_PROGRESS
    refusal = [*applier.foreign, *applier.refused][-1]
    if FULL_QUOTA not in refusal:
        return f"{_REFUSED}: {refusal}"
    return f"{_NO_ROOM}: {refusal}" if needed else ""


def is_rejection(wait: str) -> bool:
    """Return whether a result of ``run_canary`` says that the API server has rejected the canary."""
    return wait.startswith(_REFUSED)


async def delete_canaries(scope: WorldScope, *, keep: Collection[str]) -> None:
    """Delete all canary pods, except the ones of the validators in ``keep`` and the probes of unschedulable pods."""
    kept_names = [canary.canary_name(name) for name in keep]
    for name, pod in scope.applier.owned("Pod").items():
        if unschedulable_since_ms(pod) is not None:
            kept_names += canary.probe_names(name)
    for name, pod in scope.applier.owned("Pod").items():
        if label(pod, COMPONENT_LABEL) == canary.COMPONENT and name not in kept_names:
            await scope.applier.try_delete(pod)


def _desired_pod(scope: WorldScope, node: NodePlan, pod: Object) -> Object:
    return validator_pod(scope.topology, node, scope.context.settings.image, claim=claim_of(pod))


def _is_valid(scope: WorldScope, canary_pod: Object, desired: Object) -> bool:
    """Return whether a canary tests the desired template, is not being deleted, and has no expired result."""
    is_current = annotation(canary_pod, TEMPLATE_HASH) == annotation(desired, TEMPLATE_HASH)
    if lacks_pull_secret(canary_pod, scope.world, scope.context.settings.image):
        return False
    return is_current and not is_deleting(canary_pod) and not canary.is_expired(canary_pod, now_ms=scope.now_ms)
