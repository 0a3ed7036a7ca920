"""Create and interpret the pod that builds a module.

A build runs the user's code. The pod therefore has no ServiceAccount token, no Secret and no network, and takes only
its resources and its placement from a pod template.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.modules.build import build_arguments
from agentworld_control.modules.status import Blocked
from agentworld_core.manifests.fields import parse_quantity
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.manifests.pod_template import PodTemplate
from agentworld_core.manifests.resources import World, WorldModule
from agentworld_operator.modules.store import MODULE_WORLD_LABEL, module_metadata
from agentworld_operator.plan import pods
from agentworld_operator.plan.pod_state import read_pod_state
from agentworld_operator.resources.objects import Object, digest_of, name_of

CONTAINER = "build"
DEADLINE_SECONDS = 300
"""The time limit of a build pod, which includes pulling its image."""

_SOURCE_DIR = "/source"
_TMP_DIR = "/tmp"  # noqa: S108
_DEFAULT_LIMITS = {"cpu": "1", "memory": "1Gi"}
_USAGE_EXIT_CODE = 2


def create_build_pod(world: World, module: WorldModule, *, source_hash: str, image: pods.Image) -> Object:
    """Return the pod that builds a module. It mounts a ConfigMap of its own name, which is a snapshot of the source.

    The name covers all inputs, so a change of any of them replaces the pod.
    """
    template, _ = _choose_template(world)
    container = {
        "name": CONTAINER,
        "image": world.spec.image.reference(image.reference),
        "imagePullPolicy": world.spec.image.pull_policy or image.pull_policy,
        "args": build_arguments(_SOURCE_DIR, module.spec.source.entry, module.spec.parameters),
        "env": [{"name": "HOME", "value": _TMP_DIR}, {"name": "LOGNAME", "value": "agentworld"}],
        "resources": _limited_resources(template.resources),
        "securityContext": pods.CONTAINER_SECURITY,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": [
            {"name": "source", "mountPath": _SOURCE_DIR, "readOnly": True},
            {"name": "tmp", "mountPath": _TMP_DIR},
        ],
    }
    spec: Object = {
        "hostname": CONTAINER,
        "restartPolicy": "Never",
        "activeDeadlineSeconds": DEADLINE_SECONDS,
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": pods.pod_security(image.user_id),
        "containers": [container],
        "imagePullSecrets": [{"name": secret.name} for secret in world.spec.image.pull_secrets],
        "nodeSelector": dict(template.node_selector),
        "tolerations": list(template.tolerations),
        "affinity": {key: value for key, value in template.affinity.items() if key == "nodeAffinity"},
    }
    digest = digest_of([source_hash, spec, module.metadata.annotations.get(REAPPLY_ANNOTATION, "")])
    name = f"{world.name}.build.{module.spec.module_id}.{digest}"
    spec["volumes"] = [
        {"name": "source", "configMap": {"name": name, "defaultMode": 0o444}},
        {"name": "tmp", "emptyDir": {"sizeLimit": "256Mi"}},
    ]
    metadata = module_metadata(world.metadata, name, module.spec.module_id)
    metadata["labels"] |= pods.NO_MESH_LABELS
    metadata["annotations"] = {**pods.NO_MESH_ANNOTATIONS, **pods.NO_DATA_ANNOTATIONS}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def create_build_policy(world: World) -> Object:
    """Return the NetworkPolicy that denies all traffic of a World's build pods."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": module_metadata(world.metadata, f"{world.name}.build"),
        "spec": {
            "podSelector": {"matchLabels": {MODULE_WORLD_LABEL: world.name}},
            "policyTypes": ["Ingress", "Egress"],
        },
    }


def _choose_template(world: World) -> tuple[PodTemplate, str]:
    """Return the pod template that places and sizes a World's build pods, and its name for messages."""
    if world.spec.gateway.replicas:
        return world.spec.gateway.template, "spec.gateway.template of the World"
    return world.spec.validators.template, "spec.validators.template of the World"


def _limited_resources(resources: Mapping[str, Any]) -> Object:
    """Return a template's CPU and memory, which the namespace's LimitRange admits, with a limit for each."""
    requests, limits = {}, {}
    for name, default in _DEFAULT_LIMITS.items():
        limit = (resources.get("limits") or {}).get(name)
        # Without an explicit request, Kubernetes would reserve the whole default limit.
        requests[name] = (resources.get("requests") or {}).get(name, limit or "0")
        limits[name] = limit or max(default, str(requests[name]), key=lambda amount: parse_quantity(amount) or 0)
    return {"requests": requests, "limits": limits}


def describe_progress(world: World, pod: Object) -> Blocked:
    """Return the state of a build pod that has not finished."""
    state = read_pod_state(name_of(pod), pod, template=_choose_template(world)[1])
    if state.reason:
        return Blocked(reason=reasons.BUILDING, message=state.message)
    return Blocked(reason=reasons.BUILDING, message=f"pod {name_of(pod)} is building the module")


def describe_failure(world: World, pod: Object) -> str:
    """Return the cause and the remedy for a build pod that has failed or has run out of time."""
    status, template = pod.get("status") or {}, _choose_template(world)[1]
    states = [item.get("state") or {} for item in status.get("containerStatuses") or [] if item["name"] == CONTAINER]
    terminated = (states[0].get("terminated") if states else None) or {}
    if problem := read_pod_state(name_of(pod), pod, template=template).message:
        return problem
    if status.get("phase") != "Failed" or status.get("reason") == "DeadlineExceeded":
        return f"the build did not finish within {DEADLINE_SECONDS} s. Check the Events of pod {name_of(pod)}"
    if terminated.get("reason") == "OOMKilled":
        return f"the build ran out of memory. Increase resources.limits.memory in {template}"
    if terminated.get("exitCode") == _USAGE_EXIT_CODE:
        image = next(item["image"] for item in pod["spec"]["containers"] if item["name"] == CONTAINER)
        return f"the node image {image} is too old to build a WorldModule. Update or remove spec.image of the World"
    cause = status.get("message") or terminated.get("message") or f"exit code {terminated.get('exitCode')}"
    return f"the build pod failed: {' '.join(str(cause).split())[-300:]}"
