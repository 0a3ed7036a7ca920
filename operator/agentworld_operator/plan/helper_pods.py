"""Adapt a pod to run as a helper: a canary, the build of a module, or the pod that fetches a genesis.

A helper has the labels and annotations of a node's pod template, because admission policies may require them. The
operator's selectors ignore these labels. A user's selectors may not, so this module keeps a helper from receiving a
node's traffic, and from competing with the nodes for a place.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_core.manifests.pod_template import PodTemplate
from agentworld_core.manifests.resources import World
from agentworld_operator.plan.pod_base import NO_DATA_ANNOTATIONS
from agentworld_operator.plan.pod_state import NODE_CONTAINER
from agentworld_operator.resources.objects import INSTANCE_LABEL, Object

_NEVER_READY = {"conditionType": "agentworld.dev/serving"}
"""A readiness gate that nothing opens. Services and disruption budgets therefore never count a helper as available."""

_IDLE_PROBES = {
    "livenessProbe": {"exec": {"command": ["true"]}, "initialDelaySeconds": 3600, "periodSeconds": 3600},
    "readinessProbe": {"exec": {"command": ["true"]}, "initialDelaySeconds": 3600, "periodSeconds": 600},
}
"""Probes for the admission policies that require two different ones. A helper has normally ended before they start."""

_OPERATOR_PREFIXES = ("agentworld.dev/", "app.kubernetes.io/")
_APPARMOR_PREFIX = "container.apparmor.security.beta.kubernetes.io/"


def choose_template(world: World) -> tuple[PodTemplate, str]:
    """Return the pod template of a World's build pods and genesis pod, and its name for messages."""
    if world.spec.gateway.replicas:
        return world.spec.gateway.template, "spec.gateway.template of the World"
    return world.spec.validators.template, "spec.validators.template of the World"


def build_service_account(metadata: Object) -> Object:
    """Build a helper's ServiceAccount. The namespace's default account may have a cloud role, or be forbidden."""
    return {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata, "automountServiceAccountToken": False}


def as_helper(pod: Object, *, beside: Iterable[Object] = ()) -> Object:
    """Return a pod as a helper. ``beside`` has running pods whose machine it must be able to share."""
    labels = pod["metadata"]["labels"]
    # Pod anti-affinity works in both directions, so a running node would repel a helper that has its labels.
    for node in (pod, *beside):
        anti_affinity = (node["spec"].get("affinity") or {}).get("podAntiAffinity") or {}
        for term in anti_affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or ():
            labels = _evade(term.get("labelSelector"), labels)
    # A constraint that selects the helper would count it as one more node, for which there may be no room.
    constraints = pod["spec"]["topologySpreadConstraints"]
    constraints = [item for item in constraints if not _matches(item.get("labelSelector"), labels)]
    spec = {
        **pod["spec"],
        "containers": [_IDLE_PROBES | container for container in pod["spec"]["containers"]],
        "readinessGates": [_NEVER_READY],
        "affinity": {key: value for key, value in pod["spec"].get("affinity", {}).items() if key != "podAntiAffinity"},
        "topologySpreadConstraints": constraints or None,
    }
    return {
        **pod,
        "metadata": {**pod["metadata"], "labels": labels, "annotations": NO_DATA_ANNOTATIONS | _annotations_of(pod)},
        "spec": {key: value for key, value in spec.items() if value not in (None, {})},
    }


def _annotations_of(pod: Object) -> dict[str, str]:
    """Return a pod's annotations, with the AppArmor profile of the node's container applied to its own containers.

    The API server rejects a profile for a container that the pod does not have.
    """
    annotations = pod["metadata"]["annotations"]
    result = {key: value for key, value in annotations.items() if not key.startswith(_APPARMOR_PREFIX)}
    if profile := annotations.get(_APPARMOR_PREFIX + NODE_CONTAINER):
        containers = [*(pod["spec"].get("initContainers") or ()), *pod["spec"]["containers"]]
        result |= {_APPARMOR_PREFIX + container["name"]: profile for container in containers}
    return result


def _evade(selector: Mapping[str, Any] | None, labels: Mapping[str, str]) -> Mapping[str, str]:
    """Return labels that a selector does not match, if changing one label is enough for that.

    Another value is preferred to the removal of the label, because most policies only require the key.
    """
    if not _matches(selector, labels):
        return labels
    keys = [key for key in sorted(labels) if not key.startswith(_OPERATOR_PREFIXES)]
    keys += [INSTANCE_LABEL] if INSTANCE_LABEL in labels else []  # users select by it, but the operator does not
    candidates = [{**labels, key: "helper"} for key in keys]
    candidates += [{name: value for name, value in labels.items() if name != key} for key in keys]
    return next((candidate for candidate in candidates if not _matches(selector, candidate)), labels)


def _matches(selector: Mapping[str, Any] | None, labels: Mapping[str, str]) -> bool:
    """Return whether a Kubernetes label selector selects these labels. A missing selector selects nothing."""
    if selector is None or not (selector.get("matchLabels") or {}).items() <= labels.items():
        return False
    for requirement in selector.get("matchExpressions") or ():
        value = labels.get(requirement["key"])
        is_listed = value in (requirement.get("values") or ())
        results = {"In": is_listed, "NotIn": not is_listed, "Exists": value is not None, "DoesNotExist": value is None}
        if not results[requirement["operator"]]:
            return False
    return True
