"""Interpret the Kubernetes nodes on which a World's pods run, and advise the user if a pod waits for a dead one.

Only the kubelet can confirm that a pod has stopped. A pod on a dead node therefore stays Terminating forever, and with
it everything that needs its name or its volume. The operator never forces the deletion itself. It cannot tell a dead
machine from an unreachable one, on which the validator still signs votes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_operator.resources.objects import Object, is_deleting, name_of
from agentworld_operator.resources.status import conditions_of, milliseconds_of

HOSTNAME_LABEL = "kubernetes.io/hostname"
ZONE_LABEL = "topology.kubernetes.io/zone"

TERMINATION_MARGIN_MS = 30_000
"""How long a working kubelet may need to remove a pod after its grace period has ended."""

_OUT_OF_SERVICE = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


@dataclass(frozen=True, kw_only=True)
class KubeNode:
    """A Kubernetes node. ``zone`` is empty if it has no zone label."""

    zone: str
    is_ready: bool
    exists: bool = True
    taints: tuple[Mapping[str, Any], ...] = ()
    """The taints that keep new pods away. A cordon counts as one."""


def parse_kube_node(node: Mapping[str, Any]) -> KubeNode:
    """Return the zone, the readiness and the taints of a Node object."""
    zone = (node["metadata"].get("labels") or {}).get(ZONE_LABEL, "")
    spec = node.get("spec") or {}
    taints = [taint for taint in spec.get("taints") or () if taint["effect"] != "PreferNoSchedule"]
    if spec.get("unschedulable"):
        taints.append({"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"})
    is_ready = conditions_of(node).get("Ready", {}).get("status") == "True"
    return KubeNode(zone=str(zone), is_ready=is_ready, taints=tuple(taints))


def accepts_pod(node: KubeNode, pod: Object) -> bool:
    """Return whether a Kubernetes node is ready and a pod tolerates its taints. The node may still have no room."""
    tolerations = pod["spec"].get("tolerations") or ()
    return node.is_ready and all(any(_tolerates(item, taint) for item in tolerations) for taint in node.taints)


def _tolerates(toleration: Mapping[str, Any], taint: Mapping[str, Any]) -> bool:
    if any(toleration.get(field) not in (None, "", taint[field]) for field in ("key", "effect")):
        return False
    return toleration.get("operator") == "Exists" or (toleration.get("value") or "") == (taint.get("value") or "")


def kube_node_of(pod: Object) -> str:
    """Return the name of the Kubernetes node of a pod, or an empty string if the pod is not scheduled."""
    return str((pod.get("spec") or {}).get("nodeName") or "")


def termination_deadline_ms(pod: Object) -> int | None:
    """Return when a scheduled pod that is being deleted should be gone, or None for any other pod."""
    if not (is_deleting(pod) and kube_node_of(pod)):
        return None
    return milliseconds_of(pod["metadata"]["deletionTimestamp"]) + TERMINATION_MARGIN_MS


def advise_on_dead_node(pod: Object, node: KubeNode | None, *, now_ms: int, may_have_only_copy: bool = False) -> str:
    """Return how to release a pod from its Kubernetes node, or an empty string if nothing shows that the node is down.

    ``node`` is None if it could not be read. The only sign is then that the pod does not terminate.
    ``may_have_only_copy`` means that no other validator is known to have the blocks on the pod's volume.
    """
    name, deadline_ms = kube_node_of(pod), termination_deadline_ms(pod)
    if node is not None and not node.is_ready:
        cause = f"Pod {name_of(pod)} waits for Kubernetes node {name}, which is not ready"
    elif node is None and deadline_ms is not None and now_ms >= deadline_ms:
        cause = f"Pod {name_of(pod)} does not terminate, so check whether Kubernetes node {name} is down"
    else:
        return ""
    advice = (
        f"{cause}. Bring that node back, or make sure that it is powered off, because a pod that still runs there could"
        f" vote twice or corrupt its volume. Only then run `kubectl taint node {name} {_OUT_OF_SERVICE}`"
    )
    if may_have_only_copy:
        # Some provisioners delete the local volumes of a deleted Node.
        return (
            f"{advice}. A volume that is bound to the node cannot move, and this one may have the only copy of some"
            f" blocks. Keep the disk and the claim, and do not run `kubectl delete node {name}`"
        )
    # The pods of other validators and Worlds may have volumes on that node too.
    return f"{advice}, or `kubectl delete node {name}` if it will not return and none of its volumes is needed"
