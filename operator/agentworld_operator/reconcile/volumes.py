"""Reconcile the PersistentVolumeClaims of validators: create and expand them, and abandon unreachable ones.

A volume may be bound to one machine, so its pod cannot be scheduled if that machine is lost. If the other validators
have all blocks, the operator deletes the claim after a timeout, and the validator syncs onto a new volume.
"""

from __future__ import annotations

import logging

from agentworld_client.nodes.status import NodeStatus
from agentworld_control import conditions as reasons
from agentworld_control.deadlines import keep_deadline
from agentworld_control.health_checks import STALLED_MS
from agentworld_core.dataclass import dataclass
from agentworld_core.planning.topology import VALIDATOR_LABEL, NodePlan
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.pod_state import claim_of, unschedulable_since_ms
from agentworld_operator.plan.pods import volume_claim
from agentworld_operator.plan.volumes import Growth, describe_pending_resize, plan_growth
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.reconcile.stranded import find_stranded_since_ms, has_room_elsewhere
from agentworld_operator.resources.objects import (
    CHOSEN_CLASS,
    REQUESTED_STORAGE,
    Object,
    annotation,
    bytes_of,
    is_deleting,
    label,
    name_of,
    requested_storage,
)
from agentworld_operator.resources.status import milliseconds_of
from agentworld_util.clock import timestamp

log = logging.getLogger(__name__)

ABANDON_AFTER_MS = 300_000
"""How long a pod may be unable to reach its volume before the volume is abandoned. A reboot takes less time."""

MACHINE_RECHECK_MS = 60_000
"""The delay before the volume of an unschedulable pod is checked again. No watch reports a change of its machine."""

GROWTH_RETRY_MS = 300_000
"""The delay before a volume that cannot grow is checked again. No watch reports a change of its storage class."""

RESIZE_DEADLINE = "agentworld.dev/resize-deadline"
"""The annotation on a claim with the deadline of its pending resize, which thus survives a restart of the operator."""

_STORAGE_CLASS_ADVICE = (
    "See docs/operations/scaling.md for how to move a world to a storage class that allows volume expansion"
)


@dataclass(frozen=True, kw_only=True)
class VolumeResult:
    """The result of reconciling the volume of one validator."""

    claim: str = ""
    """The name of the claim to mount. It is empty while the validator has no usable claim."""
    abandoned_claim: str = ""
    """The name of the claim that this reconcile deleted because its volume is unreachable, if any."""
    is_stranded: bool = False
    """Whether the validator's pod is unschedulable because it cannot reach the volume."""
    problem: tuple[str, str] | None = None
    """The reason and message for Degraded, if the volume is nearly full or stuck."""
    due_ms: tuple[int, ...] = ()
    """The times at which the volume must be checked again, in Unix milliseconds."""


async def ensure_volume(
    scope: WorldScope, node: NodePlan, status: NodeStatus | None, *, others_have_all: bool
) -> VolumeResult:
    """Create a validator's PersistentVolumeClaim, or resize or delete the existing one.

    An unreachable volume is abandoned only if ``others_have_all``: the other nodes have a quorum and all blocks.
    """
    for _, claim in sorted(scope.applier.owned("PersistentVolumeClaim").items()):
        if label(claim, VALIDATOR_LABEL) == node.name:
            return await _reconcile_claim(scope, node, claim, status, may_abandon=others_have_all)
    # A claim of a deleted World with the same name must never be mounted. It keeps its name, and ours gets a suffix.
    is_name_taken = scope.applier.get("PersistentVolumeClaim", node.name) is not None
    name = f"{node.name}-{scope.world.metadata.uid[:8]}" if is_name_taken else node.name
    created = await scope.applier.create(volume_claim(scope.topology, node, name=name))
    return VolumeResult(claim=name if created is not None else "")


async def _reconcile_claim(
    scope: WorldScope, node: NodePlan, claim: Object, status: NodeStatus | None, *, may_abandon: bool
) -> VolumeResult:
    if is_deleting(claim):
        return _check_deletion(scope, node, claim)
    if await _delete_if_unbound_and_outdated(scope, node, claim):
        return VolumeResult()

    stranded_since_ms = recheck_ms = None
    pod = scope.applier.get_owned("Pod", node.name)
    if pod is not None and claim_of(pod) == name_of(claim) and unschedulable_since_ms(pod) is not None:
        stranded_since_ms = await find_stranded_since_ms(scope, node, pod=pod, claim=claim)
        recheck_ms = scope.now_ms + MACHINE_RECHECK_MS
        if stranded_since_ms is not None and may_abandon:
            if scope.now_ms < stranded_since_ms + ABANDON_AFTER_MS:
                recheck_ms = stranded_since_ms + ABANDON_AFTER_MS
            elif await has_room_elsewhere(scope, node, pod=pod) and await _delete_claim_and_pod(scope, node, claim):
                # The validator starts on another machine with an empty volume, and votes again once it has caught up.
                return VolumeResult(abandoned_claim=name_of(claim))

    growth = await _grow(scope, node, claim, status)
    patched_claim = scope.applier.children["PersistentVolumeClaim"][name_of(claim)]
    resize_deadline_ms = await _track_resize(scope, patched_claim)
    is_overdue = resize_deadline_ms is not None and scope.now_ms >= resize_deadline_ms
    problem = _find_growth_problem(node, patched_claim, growth, is_overdue=is_overdue)
    due_ms = [time_ms for time_ms in (recheck_ms, resize_deadline_ms) if time_ms is not None]
    if problem is not None:
        due_ms.append(scope.now_ms + GROWTH_RETRY_MS)
    return VolumeResult(
        claim=name_of(claim), is_stranded=stranded_since_ms is not None, problem=problem, due_ms=tuple(due_ms)
    )


async def _delete_if_unbound_and_outdated(scope: WorldScope, node: NodePlan, claim: Object) -> bool:
    """Delete a claim that never got a volume, and its pod, if the requested class or size has changed since.

    Return whether the claim was deleted. The next reconcile creates it with the new settings.
    """
    if claim["spec"].get("volumeName") or (claim.get("status") or {}).get("phase") != "Pending":
        return False
    storage = scope.topology.validator(node.name).spec.storage
    if recorded := annotation(claim, REQUESTED_STORAGE):
        claim_class, _, size = recorded.partition("/")
    else:
        # The claim was stored by a release up to 0.4.0. If admission has changed it, it is replaced once.
        claim_class, size = annotation(claim, CHOSEN_CLASS), requested_storage(claim)
    if storage.storage_class_name and not claim_class:
        claim_class = claim["spec"].get("storageClassName", "")  # the user may have named the default class
    if claim_class == storage.storage_class_name and bytes_of(size or storage.size) == bytes_of(storage.size):
        return False
    return await _delete_claim_and_pod(scope, node, claim)


async def _delete_claim_and_pod(scope: WorldScope, node: NodePlan, claim: Object) -> bool:
    """Delete a claim and the pod that waits for it, and return whether the claim was deleted.

    The claim comes first. If a policy protects it, the pod would otherwise be deleted and created again without end.
    """
    if not await scope.applier.try_delete(claim):
        return False
    if pod := scope.applier.get_owned("Pod", node.name):
        await scope.applier.try_delete(pod)
    return True


async def _grow(scope: WorldScope, node: NodePlan, claim: Object, status: NodeStatus | None) -> Growth:
    """Expand a validator's volume claim if its spec asks for more, or if the volume is nearly full and may grow.

    For a nearly full volume, return the new size or the reason why it cannot grow. Otherwise the result is empty. The
    API server rejects an expansion if the storage class does not allow it.
    """
    storage = scope.topology.validator(node.name).spec.storage
    if bytes_of(storage.size) > bytes_of(requested_storage(claim) or storage.size):
        await scope.applier.try_patch(claim, _resize_patch(storage.size))
        return Growth()
    growth = plan_growth(storage, claim, status)
    if growth.request:
        log.info("the volume of %s is nearly full, expanding it to %s", node.name, growth.request)
        try:
            await scope.applier.patch(claim, _resize_patch(growth.request))
        except KubernetesError as error:
            if not error.is_rejection:
                raise
            return Growth(blocker=f"cannot be expanded: {error.message}. {_STORAGE_CLASS_ADVICE}")
    return growth


async def _track_resize(scope: WorldScope, claim: Object) -> int | None:
    """Return the deadline of a claim's pending resize, or None if there is none. Keep its annotation up to date."""
    stored_deadline = annotation(claim, RESIZE_DEADLINE)
    deadline_ms = keep_deadline(stored_deadline, now_ms=scope.now_ms) if describe_pending_resize(claim) else None
    deadline = "" if deadline_ms is None else timestamp(deadline_ms)
    if deadline != stored_deadline:
        await scope.applier.try_patch(claim, {"metadata": {"annotations": {RESIZE_DEADLINE: deadline or None}}})
    return deadline_ms


def _find_growth_problem(node: NodePlan, claim: Object, growth: Growth, *, is_overdue: bool) -> tuple[str, str] | None:
    """Return the reason and message if a volume is nearly full and cannot grow, or if its resize is overdue."""
    if growth.blocker and (is_overdue or not growth.may_resolve):
        return reasons.VOLUME_NEARLY_FULL, f"the volume of {node.name} is nearly full and {growth.blocker}"
    if is_overdue:
        return reasons.VOLUME_STUCK, f"the volume of {node.name} {describe_pending_resize(claim)}"
    return None


def _check_deletion(scope: WorldScope, node: NodePlan, claim: Object) -> VolumeResult:
    """Check whether a volume claim that is being deleted is stuck in Terminating.

    The result reports a problem once the deletion has taken too long. Until then it holds the time to check again.
    """
    deadline_ms = milliseconds_of(claim["metadata"].get("deletionTimestamp")) + STALLED_MS
    if scope.now_ms < deadline_ms:
        return VolumeResult(due_ms=(deadline_ms,))
    message = (
        f"PersistentVolumeClaim {name_of(claim)} was deleted but is still Terminating, because a pod or a finalizer"
        f" holds it. {node.name} will lose its data when its pod terminates, and will not get a new volume until the"
        " claim is gone"
    )
    return VolumeResult(problem=(reasons.VOLUME_STUCK, message))


def _resize_patch(size: str) -> Object:
    return {"spec": {"resources": {"requests": {"storage": size}}}}
