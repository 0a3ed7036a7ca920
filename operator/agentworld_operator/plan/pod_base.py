"""Build the parts that all pods of a World have in common: metadata, image, resources, security and placement.

Every pod comes from ``build_pod``, so an admission policy, a LimitRange or a quota that admits a World's nodes also
admits its helper pods. All pods meet the restricted Pod Security Standard.
"""

from __future__ import annotations

from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.pod_template import PodTemplate
from agentworld_core.manifests.resources import World
from agentworld_core.planning.topology import FOLLOWERS
from agentworld_operator.resources.objects import COMPONENT_LABEL, Object, selector

GRACE_SECONDS = 30
"""The termination grace period. It lets a node finish the current block, hand over the Lease and close its database."""

DEAD_MACHINE_SECONDS = 5
"""How long a follower stays on an unreachable machine after Kubernetes has noticed the failure, which takes 50 s."""

USER_ID = 10001

TMP_VOLUME = {"name": "tmp", "emptyDir": {"sizeLimit": "256Mi"}}

NO_MESH_LABELS = {"sidecar.istio.io/inject": "false", "istio.io/dataplane-mode": "none"}
NO_MESH_ANNOTATIONS = {"linkerd.io/inject": "disabled"}
"""These labels and annotations opt out of service mesh sidecars. A pod template may override them.

Nodes encrypt their own traffic, and their NetworkPolicies would block the ports of a proxy.
"""
NO_DATA_ANNOTATIONS = {"cluster-autoscaler.kubernetes.io/safe-to-evict": "true"}
"""Allows the Cluster Autoscaler to evict a pod without data. It would otherwise keep any machine with an emptyDir."""

_CONTAINER_SECURITY = {
    "allowPrivilegeEscalation": False,
    "privileged": False,
    "readOnlyRootFilesystem": True,
    "runAsNonRoot": True,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


@dataclass(frozen=True, kw_only=True)
class Image:
    """The operator's default node image, with its pull policy and the user id that it runs as.

    If ``user_id`` is None, the cluster chooses one, as OpenShift does.
    """

    reference: str
    pull_policy: str = "IfNotPresent"
    user_id: int | None = USER_ID


def build_pod(world: World, template: PodTemplate, *, image: Image, metadata: Object, spec: Object) -> Object:
    """Build a pod of a World from a pod template and the parts that are specific to its purpose.

    ``metadata`` must have the component label. It takes precedence over the template, and ``spec`` over the common
    fields. The containers in ``spec`` get the node image and the template's resources. They get none of the template's
    variables and volumes, which may hold credentials.
    """
    component = metadata["labels"][COMPONENT_LABEL]
    defaults = NO_MESH_ANNOTATIONS if component == "validator" else NO_MESH_ANNOTATIONS | NO_DATA_ANNOTATIONS
    labels = {**NO_MESH_LABELS, **template.pod_labels, **metadata["labels"]}
    annotations = {**defaults, **template.pod_annotations, **metadata.get("annotations", {})}
    containers = {
        field: [_complete_container(world, template, image=image, container=item) for item in spec[field]]
        for field in ("initContainers", "containers")
        if field in spec
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {**metadata, "labels": labels, "annotations": annotations},
        "spec": {**_common_spec(world, template, image=image, component=component), **spec, **containers},
    }


def _complete_container(world: World, template: PodTemplate, *, image: Image, container: Object) -> Object:
    # These are needed because the user id has no entry in /etc/passwd, and the root file system is read-only.
    environment = [{"name": "HOME", "value": "/tmp"}, {"name": "LOGNAME", "value": "agentworld"}]  # noqa: S108
    return {
        **container,
        "image": world.spec.image.reference(image.reference),
        "imagePullPolicy": world.spec.image.pull_policy or image.pull_policy,
        "env": [*environment, *container.get("env", ())],
        "resources": template.resources,
        "securityContext": _CONTAINER_SECURITY,
    }


def _common_spec(world: World, template: PodTemplate, *, image: Image, component: str) -> Object:
    result: dict[str, Any] = {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": GRACE_SECONDS,
        "securityContext": _pod_security(image.user_id),
        "topologySpreadConstraints": list(template.topology_spread_constraints)
        or [
            {
                "maxSkew": 1,
                "topologyKey": "kubernetes.io/hostname",
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": {"matchLabels": selector(world.name, component)},
            }
        ],
    }
    optional: dict[str, Any] = {
        "imagePullSecrets": [{"name": secret.name} for secret in world.spec.image.pull_secrets],
        "nodeSelector": template.node_selector,
        "tolerations": [
            *template.tolerations,
            *(_fast_eviction_tolerations(template) if component in FOLLOWERS else ()),
        ],
        "affinity": template.affinity,
        "priorityClassName": template.priority_class_name,
    }
    result.update({name: value for name, value in optional.items() if value})
    return result


def _fast_eviction_tolerations(template: PodTemplate) -> list[dict[str, Any]]:
    """Return the tolerations that evict a pod from a failed machine after seconds instead of the default 300 s.

    A toleration of the user for the same taint takes precedence. One without a key matches all taints.
    """
    tolerated_keys = [
        toleration.get("key") or ""
        for toleration in template.tolerations
        if toleration.get("effect") in (None, "", "NoExecute")
    ]
    return [
        {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": DEAD_MACHINE_SECONDS}
        for key in ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
        if key not in tolerated_keys and "" not in tolerated_keys
    ]


def _pod_security(user_id: int | None) -> dict[str, Any]:
    """Return the security context of a pod. Without ``user_id``, the cluster chooses the user."""
    ids = {} if user_id is None else dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), user_id)
    return {
        "runAsNonRoot": True,
        **ids,
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": {"type": "RuntimeDefault"},
    }
