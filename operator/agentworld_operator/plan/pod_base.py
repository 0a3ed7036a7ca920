"""Build the parts that all pods of a World have in common: metadata, image, resources, security and placement.

Every pod comes from ``build_pod``, so an admission policy, a LimitRange or a quota that admits a World's nodes also
admits its helper pods. All pods meet the restricted Pod Security Standard.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.pod_template import PodTemplate
from agentworld_core.manifests.resources import World
from agentworld_core.planning.topology import FOLLOWERS
from agentworld_operator.plan.kube_nodes import HOSTNAME_LABEL, ZONE_LABEL
from agentworld_operator.plan.pod_state import fails_to_pull, pull_secrets_of
from agentworld_operator.resources.objects import COMPONENT_LABEL, REQUESTED_IMAGE, Object, selector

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

    If ``user_id`` is None, the cluster chooses one, as OpenShift does. ``pull_secrets`` are the names of the pull
    secrets for a World that names none. The kubelet looks for them in the World's namespace.
    """

    reference: str
    pull_policy: str = "IfNotPresent"
    user_id: int | None = USER_ID
    pull_secrets: tuple[str, ...] = ()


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
    annotations[REQUESTED_IMAGE] = world.spec.image.reference(image.reference)
    # Without this, `kubectl exec` and `kubectl logs` would pick a container that admission has put first.
    annotations.setdefault("kubectl.kubernetes.io/default-container", spec["containers"][0]["name"])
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
                "topologyKey": HOSTNAME_LABEL,
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": {"matchLabels": selector(world.name, component)},
            }
        ],
    }
    optional: dict[str, Any] = {
        "imagePullSecrets": [{"name": name} for name in _pull_secrets(world, image)],
        "nodeSelector": template.node_selector,
        "tolerations": [
            *template.tolerations,
            *(_fast_eviction_tolerations(template) if component in FOLLOWERS else ()),
        ],
        "affinity": _affinity(world, template, component),
        "priorityClassName": template.priority_class_name,
    }
    result.update({name: value for name, value in optional.items() if value})
    return result


def _pull_secrets(world: World, image: Image) -> list[str]:
    return [secret.name for secret in world.spec.image.pull_secrets] or list(image.pull_secrets)


def lacks_pull_secret(pod: Object, world: World, image: Image) -> bool:
    """Return whether a pod cannot pull its image, and a new pod would get a pull secret that this one does not have.

    The default pull secrets are not part of a template hash, so that a change of them restarts no running pod.
    """
    return fails_to_pull(pod) and not set(_pull_secrets(world, image)) <= set(pull_secrets_of(pod))


def _affinity(world: World, template: PodTemplate, component: str) -> Mapping[str, Any]:
    """Return a template's affinity. Unless the template spreads the pods itself, add a preference for different zones.

    A second spread constraint would not do. The scheduler ignores all of a pod's soft constraints on a machine that
    lacks one of their labels, so a cluster without zones would lose the spread over machines too. The term for machines
    keeps an emptier zone from attracting a pod to a machine that already has one.
    """
    if template.topology_spread_constraints or template.affinity.get("podAntiAffinity"):
        return template.affinity
    peers = {"matchLabels": selector(world.name, component)}
    terms = [
        {"weight": 100, "podAffinityTerm": {"topologyKey": key, "labelSelector": peers}}
        for key in (HOSTNAME_LABEL, ZONE_LABEL)
    ]
    return {**template.affinity, "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}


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
