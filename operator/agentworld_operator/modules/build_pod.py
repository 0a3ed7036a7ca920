"""Create and interpret the pod that builds a module.

A build runs the user's code. The pod therefore has no ServiceAccount token and no network, and gets none of the
variables and volumes of its pod template.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.modules.build import build_arguments
from agentworld_control.proposals.status import Blocked
from agentworld_core.manifests.fields import parse_quantity
from agentworld_core.manifests.resources import World, WorldModule
from agentworld_operator.modules.store import module_metadata
from agentworld_operator.plan.helper_pods import as_helper, build_service_account, choose_template
from agentworld_operator.plan.kube_nodes import advise_on_dead_node
from agentworld_operator.plan.pod_base import TMP_VOLUME, Image, build_pod
from agentworld_operator.plan.pod_state import BUILD_CONTAINER, main_status, phase_of, read_pod_state
from agentworld_operator.plan.pods import image_of
from agentworld_operator.resources.module_records import MODULE_WORLD_LABEL
from agentworld_operator.resources.objects import COMPONENT_LABEL, INSTANCE_LABEL, Object, digest_of, name_of

DEADLINE_SECONDS = 300
"""The time limit of a build pod, which includes pulling its image."""

_SOURCE_DIR = "/source"
_TMP_DIR = "/tmp"  # noqa: S108
_DEFAULT_LIMITS = {"cpu": "1", "memory": "1Gi"}
_USAGE_EXIT_CODE = 2


def create_build_pod(world: World, module: WorldModule, *, source_hash: str, image: Image, request: str = "") -> Object:
    """Return the pod that builds a module. It mounts a ConfigMap of its own name, which is a snapshot of the source.

    The name covers all inputs, so a change of any of them replaces the pod. It ends with ``request``, which tells
    builds of the same inputs apart.
    """
    template, _ = choose_template(world)
    template = dataclasses.replace(template, resources=_limited_resources(template.resources))
    container = {
        "name": BUILD_CONTAINER,
        "args": build_arguments(_SOURCE_DIR, module.spec.source.entry, module.spec.parameters),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": [
            {"name": "source", "mountPath": _SOURCE_DIR, "readOnly": True},
            {"name": TMP_VOLUME["name"], "mountPath": _TMP_DIR},
        ],
    }
    spec: Object = {
        "hostname": "build",
        "serviceAccountName": _shared_name(world),
        "restartPolicy": "Never",
        "activeDeadlineSeconds": DEADLINE_SECONDS,
        "terminationGracePeriodSeconds": 1,
        "containers": [container],
    }
    metadata = module_metadata(world.metadata, "", module.spec.module_id)
    metadata["labels"] |= {COMPONENT_LABEL: "build", INSTANCE_LABEL: world.name}
    pod = as_helper(build_pod(world, template, image=image, metadata=metadata, spec=spec))
    name = f"{_shared_name(world)}.{module.spec.module_id}.{digest_of([source_hash, pod])}{request}"
    pod["metadata"]["name"] = name
    pod["spec"]["volumes"] = [{"name": "source", "configMap": {"name": name, "defaultMode": 0o444}}, TMP_VOLUME]
    return pod


def with_node_resources(world: World, pod: Object) -> Object:
    """Return a build pod that a LimitRange or a ResourceQuota cannot tell from a node, for when the first is rejected.

    It has exactly the template's resources, so it gets the same defaults as a node. It has no activeDeadlineSeconds,
    which would put it into the quota scope Terminating. The operator still enforces the deadline.
    """
    resources = choose_template(world)[0].resources
    spec = {key: value for key, value in pod["spec"].items() if key != "activeDeadlineSeconds"}
    return {**pod, "spec": {**spec, "containers": [{**item, "resources": resources} for item in spec["containers"]]}}


def create_build_account(world: World) -> Object:
    """Return the ServiceAccount of a World's build pods."""
    return build_service_account(module_metadata(world.metadata, _shared_name(world)))


def create_build_policy(world: World) -> Object:
    """Return the NetworkPolicy that denies all traffic of a World's build pods."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": module_metadata(world.metadata, _shared_name(world)),
        "spec": {
            "podSelector": {"matchLabels": {MODULE_WORLD_LABEL: world.name}},
            "policyTypes": ["Ingress", "Egress"],
        },
    }


def _shared_name(world: World) -> str:
    return f"{world.name}.build"


def _limited_resources(resources: Mapping[str, Any]) -> Object:
    """Return a template's resources, with a limit for CPU and for memory if it has none."""
    requests, limits = dict(resources.get("requests") or {}), dict(resources.get("limits") or {})
    for name, default in _DEFAULT_LIMITS.items():
        limit = limits.get(name)
        # Without an explicit request, Kubernetes would reserve the whole default limit.
        requests.setdefault(name, limit or "0")
        limits[name] = limit or max(default, str(requests[name]), key=lambda amount: parse_quantity(amount) or 0)
    return {"requests": requests, "limits": limits}


def describe_progress(world: World, pod: Object) -> Blocked:
    """Return the state of a build pod that has not finished."""
    state = read_pod_state(name_of(pod), pod, template=choose_template(world)[1])
    if state.reason:
        return Blocked(reason=reasons.BUILDING, message=state.message)
    return Blocked(reason=reasons.BUILDING, message=f"pod {name_of(pod)} is building the module")


def describe_deletion(pod: Object, *, now_ms: int) -> Blocked:
    """Return the state of a build whose previous pod is still being deleted."""
    message = f"waiting for the deletion of pod {name_of(pod)}"
    if advice := advise_on_dead_node(pod, None, now_ms=now_ms):
        return Blocked(reason=reasons.BUILD_FAILED, message=f"{message}. {advice}", stalled=True)
    return Blocked(reason=reasons.BUILDING, message=message)


def describe_failure(world: World, pod: Object) -> str:
    """Return the cause and the remedy for a build pod that has failed or has run out of time."""
    status, template = pod.get("status") or {}, choose_template(world)[1]
    terminated = (main_status(pod).get("state") or {}).get("terminated") or {}
    if problem := read_pod_state(name_of(pod), pod, template=template).message:
        return problem
    if phase_of(pod) != "Failed" or status.get("reason") == "DeadlineExceeded":
        return f"the build did not finish within {DEADLINE_SECONDS} s. Check the Events of pod {name_of(pod)}"
    if terminated.get("reason") == "OOMKilled":
        return f"the build ran out of memory. Increase resources.limits.memory in {template}"
    if terminated.get("exitCode") == _USAGE_EXIT_CODE:
        image = image_of(pod)
        return f"the node image {image} is too old to build a WorldModule. Update or remove spec.image of the World"
    cause = status.get("message") or terminated.get("message") or f"exit code {terminated.get('exitCode')}"
    return f"the build pod failed: {' '.join(str(cause).split())[-300:]}"
