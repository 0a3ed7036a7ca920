"""Decide when a validator's volume grows, and advise the user if its pod cannot reach it."""

from __future__ import annotations

import dataclasses

from agentworld_client.nodes.status import NodeStatus
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.pod_template import VolumeSpec
from agentworld_core.planning.topology import Topology
from agentworld_operator.plan.observation import NodeObservation
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.resources.objects import Object, bytes_of, is_name, requested_storage

MIB, GIB = 1 << 20, 1 << 30


@dataclass(frozen=True, kw_only=True)
class Growth:
    """The next step for a nearly full volume: a larger ``request`` for its claim, or the ``blocker`` that prevents one.

    ``may_resolve`` marks a resize in progress that has reported no error. It is a fault only after its deadline.
    """

    request: str = ""
    blocker: str = ""
    may_resolve: bool = False


def plan_growth(storage: VolumeSpec, claim: Object, status: NodeStatus | None) -> Growth:
    """Return the new size for a volume that its validator reports as nearly full, or the reason why it cannot grow.

    The result is empty for any other volume. Each step adds half of the current size and at least 1 GiB, because some
    clouds allow a resize only every few hours.
    """
    if status is None or not status.nearly_full:
        return Growth()
    if pending := describe_pending_resize(claim):
        return Growth(blocker=pending, may_resolve=not _resize_message(claim))
    if not storage.max_size:
        return Growth(blocker="is not expanded automatically: increase storage.size, or set storage.maxSize")
    # A provisioner may give more than was requested, and a request below the capacity would change nothing.
    size, limit = max(bytes_of(requested_storage(claim)), _capacity(claim)), bytes_of(storage.max_size)
    if size >= limit:
        return Growth(blocker=f"has reached storage.maxSize ({storage.max_size}): increase this limit")
    larger = size + max(size // 2, GIB)
    if larger >= limit:
        return Growth(request=storage.max_size)
    mebibytes = (larger + MIB - 1) // MIB
    return Growth(request=f"{mebibytes}Mi")


def describe_pending_resize(claim: Object) -> str:
    """Return why a bound volume is smaller than its claim requests, or an empty string if it is not."""
    if not 0 < _capacity(claim) < bytes_of(requested_storage(claim)):
        return ""
    cause = (
        _resize_message(claim) or "the storage driver has not resized it; see the events of its PersistentVolumeClaim"
    )
    return f"has not been expanded to {requested_storage(claim)} yet: {cause}"


def _capacity(claim: Object) -> int:
    return bytes_of(str(((claim.get("status") or {}).get("capacity") or {}).get("storage", "")))


def _resize_message(claim: Object) -> str:
    conditions = (claim.get("status") or {}).get("conditions") or []
    return next((str(item["message"]) for item in conditions if item.get("message")), "")


def with_recovery_advice(pod: PodState, topology: Topology, nodes: NodeObservation) -> PodState:
    """Return the state of a validator's pod. If it cannot reach its volume, add the user's options to its message."""
    if not pod.stranded_claim:
        return pod
    return dataclasses.replace(pod, message=f"{pod.message}. {_recovery_advice(pod, topology, nodes)}")


def _recovery_advice(pod: PodState, topology: Topology, nodes: NodeObservation) -> str:
    """Return a message that tells the user whether a validator with an unreachable volume can start on an empty one.

    It includes a command that deletes the volume's claim only if another validator answers and has all blocks.
    """
    other_names = [node.name for node in topology.nodes if node.kind == "validator" and node.name != pod.name]
    others = {name: nodes.statuses[name] for name in other_names if name in nodes.statuses}
    if nodes.can_continue_with([*others.values()]):
        return (
            "After five minutes, the validator automatically starts with an empty volume, because the other validators"
            " have all blocks. This needs room for the pod on another Kubernetes node"
        )
    staying = [node.name for node in topology.staying]
    holder = next(
        (
            name
            for name, status in others.items()
            if name in staying and status.is_holder and status.head.height >= nodes.reached
        ),
        "",
    )
    if holder and is_name(pod.stranded_claim):
        namespace = topology.world.metadata.namespace
        return (
            "The operator cannot determine whether this volume is permanently lost. If you know that it is, start the"
            f" validator with an empty volume: kubectl -n {namespace} delete pvc {pod.stranded_claim} # {holder} has"
            " all blocks, and must keep its own volume"
        )
    bucket = ", including from the bucket" if topology.world.spec.storage.object_store else ""
    return (
        "Do not delete its claim: no other reachable validator has all blocks. If the volume is permanently lost, see"
        f" docs/operations/disaster-recovery.md for the data that can be recovered{bucket}"
    )
