"""Volumes of validators: made, grown, labelled, and given up with a machine that is gone."""

from __future__ import annotations

import logging

from agentworld_client.status import NodeStatus
from agentworld_client.util.clock import timestamp
from agentworld_control import conditions as reasons
from agentworld_control.deadlines import keep_deadline
from agentworld_control.health_checks import STALLED_MS
from agentworld_core.dataclass import dataclass
from agentworld_core.planning.topology import VALIDATOR_LABEL, NodePlan
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.pod_state import claim_of, stranded_since_ms
from agentworld_operator.plan.pods import volume_claim
from agentworld_operator.plan.volumes import Growth, describe_pending_resize, plan_growth
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import (
    CHOSEN_CLASS,
    SELECTED_NODE,
    TEMPLATE_KEYS,
    Object,
    annotation,
    bytes_of,
    is_deleting,
    is_name,
    label,
    name_of,
    requested_storage,
)
from agentworld_operator.resources.status import milliseconds_of

log = logging.getLogger(__name__)

ABANDON_AFTER_MS = 300_000
"""How long a machine may be away or take no pods before a validator leaves its volume there; a reboot takes less."""


GROWTH_RETRY_MS = 300_000
"""When a volume that could not grow is looked at again: nothing tells us what a person has changed about its class."""

RESIZE_DEADLINE = "agentworld.dev/resize-deadline"
"""On a claim: the deadline of its pending resize, which thus survives a restart of the operator."""

_STORAGE_CLASS_ADVICE = (
    'docs/kubernetes.md, "Size and place pods", says how a world moves to a storage class that allows expansion'
)


@dataclass(frozen=True, kw_only=True)
class VolumeResult:
    """What came of a validator's volume; all is empty where there is nothing to say."""

    claim: str = ""
    """The one to mount."""
    given_up: str = ""
    """The claim of one that was left on its machine."""
    problem: tuple[str, str] | None = None
    """The reason and message for Degraded, if the volume is nearly full or stuck."""


async def ensure_volume(
    scope: WorldScope, node: NodePlan, status: NodeStatus | None, *, others_have_all: bool
) -> VolumeResult:
    """Makes the volume of a validator unless it has one, grows and labels it, or gives it up.

    A volume that a former World of this name left behind is never mounted: it keeps its name, ours gets another.
    """
    for name, claim in sorted(scope.applier.owned("PersistentVolumeClaim").items()):
        if label(claim, VALIDATOR_LABEL) == node.name:
            if is_deleting(claim):
                return VolumeResult(problem=_check_deletion(scope, node, claim))
            if await _delete_if_unbound_and_outdated(scope, node, claim):
                return VolumeResult()
            if others_have_all and await _give_up(scope, node, claim):
                return VolumeResult(given_up=name)
            growth = await _grow(scope, node, claim, status)
            await _sync_metadata(scope, node, claim)
            return VolumeResult(claim=name, problem=await _check_growth(scope, node, name, growth))
    taken = scope.applier.get("PersistentVolumeClaim", node.name) is not None
    name = f"{node.name}-{scope.world.metadata.uid[:8]}" if taken else node.name
    stored = await scope.applier.create(volume_claim(scope.topology, node, name=name))
    return VolumeResult(claim=name if stored is not None else "")


def selected_node_of(scope: WorldScope, pod: Object | None) -> str:
    """Returns the Kubernetes node for which the volume of a pod was made, empty where nothing tells it."""
    claim = scope.applier.get("PersistentVolumeClaim", claim_of(pod)) if pod is not None else None
    place = annotation(claim, SELECTED_NODE) if claim is not None else ""
    return place if is_name(place) else ""


async def _delete_if_unbound_and_outdated(scope: WorldScope, node: NodePlan, claim: Object) -> bool:
    """Takes away a claim that never got a volume and would be made another way by now, with the pod that waits."""
    if claim["spec"].get("volumeName") or (claim.get("status") or {}).get("phase") != "Pending":
        return False
    storage = scope.topology.validator(node.name).spec.storage
    wanted, chosen = storage.storage_class_name, annotation(claim, CHOSEN_CLASS)
    size = requested_storage(claim) or storage.size
    same_class = wanted == (chosen or (wanted and claim["spec"].get("storageClassName", "")))
    if same_class and bytes_of(size) == bytes_of(storage.size):
        if wanted:
            # The API server writes the default class into a claim: this marks a class that a person chose.
            await scope.applier.annotate(claim, {CHOSEN_CLASS: wanted})
        return False
    pod = scope.applier.get_owned("Pod", node.name)
    if pod is not None:
        await scope.applier.delete(pod)
    await scope.applier.delete(claim)
    return True


async def _grow(scope: WorldScope, node: NodePlan, claim: Object, status: NodeStatus | None) -> Growth:
    """Asks for a larger volume when the template does, or when it is nearly full and may grow; returns what hinders it.

    Whether it can is up to its storage class: the API server refuses the patch where that allows no expansion.
    """
    storage = scope.topology.validator(node.name).spec.storage
    if bytes_of(storage.size) > bytes_of(requested_storage(claim) or storage.size):
        await scope.applier.try_patch(claim, _resize_patch(storage.size))
        return Growth()
    growth = plan_growth(storage, claim, status)
    if growth.request:
        log.info("the volume of %s is nearly full; it asks for %s", node.name, growth.request)
        try:
            await scope.applier.patch(claim, _resize_patch(growth.request))
        except KubernetesError as error:
            if not error.is_rejection:
                raise
            return Growth(blocker=f"may not grow: {error.message}. {_STORAGE_CLASS_ADVICE}")
    return growth


async def _check_growth(scope: WorldScope, node: NodePlan, claim_name: str, growth: Growth) -> tuple[str, str] | None:
    """Return the reason and message if a volume is nearly full and cannot grow, or if its resize is overdue."""
    claim = scope.applier.children["PersistentVolumeClaim"][claim_name]
    pending = describe_pending_resize(claim)
    noted = annotation(claim, RESIZE_DEADLINE)
    deadline_ms = keep_deadline(noted, now_ms=scope.now_ms)
    wanted = timestamp(deadline_ms) if pending else ""
    if wanted != noted:
        await scope.applier.try_patch(claim, {"metadata": {"annotations": {RESIZE_DEADLINE: wanted or None}}})
    is_overdue = bool(pending) and _is_overdue(scope, deadline_ms)
    if growth.blocker and (is_overdue or not growth.may_resolve):
        scope.due_ms.append(scope.now_ms + GROWTH_RETRY_MS)
        return reasons.VOLUME_NEARLY_FULL, f"the volume of {node.name} is nearly full and {growth.blocker}"
    if is_overdue:
        scope.due_ms.append(scope.now_ms + GROWTH_RETRY_MS)
        return reasons.VOLUME_STUCK, f"the volume of {node.name} {pending}"
    return None


def _check_deletion(scope: WorldScope, node: NodePlan, claim: Object) -> tuple[str, str] | None:
    """Return the reason and message if the deletion of a claim is overdue."""
    if not _is_overdue(scope, milliseconds_of(claim["metadata"].get("deletionTimestamp")) + STALLED_MS):
        return None
    return reasons.VOLUME_STUCK, (
        f"claim {name_of(claim)} was deleted and is still Terminating, because a pod or a finalizer holds it."
        f" {node.name} loses its data when its pod ends, and gets no new volume before the claim is gone"
    )


def _is_overdue(scope: WorldScope, deadline_ms: int) -> bool:
    """Return whether a wait is past its deadline, and schedule a reconcile for the deadline."""
    scope.due_ms.append(deadline_ms)
    return scope.now_ms >= deadline_ms


async def _sync_metadata(scope: WorldScope, node: NodePlan, claim: Object) -> None:
    """Gives a volume the labels and annotations of the template, and takes back those that are no longer in it."""
    storage = scope.topology.validator(node.name).spec.storage
    patch: dict[str, dict[str, str | None]] = {"labels": {}, "annotations": {}}
    for kind, wanted in (("labels", storage.labels), ("annotations", storage.annotations)):
        has, note = claim["metadata"].get(kind) or {}, f"{TEMPLATE_KEYS}-{kind}"
        taken = [key for key in annotation(claim, note).split(",") if key in has and key not in wanted]
        patch[kind] |= dict.fromkeys(taken)
        patch[kind] |= {key: value for key, value in wanted.items() if has.get(key) != value}
        if annotation(claim, note) != ",".join(sorted(wanted)):
            patch["annotations"][note] = ",".join(sorted(wanted)) or None
    if any(patch.values()):
        await scope.applier.try_patch(claim, {"metadata": patch})


async def _give_up(scope: WorldScope, node: NodePlan, claim: Object) -> bool:
    """Takes away a claim whose volume is on a machine that does not take the pod, and the pod with it.

    The validator begins elsewhere with an empty volume. It votes again once it has what the others have.
    """
    pod = scope.applier.get_owned("Pod", node.name)
    since_ms = None if pod is None else stranded_since_ms(pod)
    if pod is None or since_ms is None:
        return False
    if scope.now_ms < since_ms + ABANDON_AFTER_MS:
        scope.due_ms.append(since_ms + ABANDON_AFTER_MS)
        return False
    await scope.applier.delete(pod)
    await scope.applier.delete(claim)
    return True


def _resize_patch(size: str) -> Object:
    return {"spec": {"resources": {"requests": {"storage": size}}}}
