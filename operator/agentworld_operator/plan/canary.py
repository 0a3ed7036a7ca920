"""Canary of a validator: a pod that ends at once, and shows whether a changed validator would start beside its data."""

from __future__ import annotations

import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Any

from agentworld_core.canary import REQUIRED_FORMAT_VARIABLE
from agentworld_core.manifests.fields import parse_quantity
from agentworld_core.manifests.resources import Metadata
from agentworld_operator.plan.pod_state import PULL_FAILURES
from agentworld_operator.plan.pods import NO_DATA_ANNOTATIONS, NO_MESH_ANNOTATIONS, NO_MESH_LABELS, image_of
from agentworld_operator.resources.objects import TEMPLATE_HASH, Object, annotation, metadata, name_of

COMPONENT = "canary"
TRIED_AT = "agentworld.dev/tried-at"
"""On a canary: when it was made, in milliseconds of the operator's clock."""

RESULT_TTL_MS = 600_000
"""How long the end of a canary counts: machines and registries change."""

_BURSTABLE_RESOURCES = ("cpu", "memory", "ephemeral-storage")
"""Resources of which a container may use more than it has asked for."""


def canary_name(validator: str) -> str:
    """Returns the name of a validator's canary; no validator can have it, as none has a dot in its name."""
    return f"{validator}.{COMPONENT}"


def canary_pod(
    world: Metadata,
    desired: Object,
    running: Object,
    *,
    keeps_volume: bool,
    now_ms: int,
    whole: bool = False,
    data_format: int = 0,
) -> Object:
    """Returns the canary for a validator's next pod.

    It has the image of that pod, and is placed as that will be once the running one has gone: by the same rules, where
    its volume can be mounted, and with room for what it asks for beyond the running one, or for the ``whole`` of it. It
    mounts nothing, and fails if its image cannot read ``data_format``, the format that the running node reports.
    """
    spec, container = desired["spec"], desired["spec"]["containers"][0]
    meta = metadata(world, canary_name(name_of(desired)), component=COMPONENT)
    # Not the template's own: nobody is to take the canary for a validator, and a proxy beside it would never end.
    meta["labels"] |= NO_MESH_LABELS
    meta["annotations"] |= {**NO_MESH_ANNOTATIONS, **NO_DATA_ANNOTATIONS}
    meta["annotations"] |= {TEMPLATE_HASH: annotation(desired, TEMPLATE_HASH), TRIED_AT: str(now_ms)}
    node = next(item for item in running["spec"]["containers"] if item["name"] == container["name"])
    kept = ("name", "image", "imagePullPolicy", "terminationMessagePolicy", "securityContext")
    environment = [item for item in container["env"] if item["name"] != REQUIRED_FORMAT_VARIABLE]
    if data_format:
        environment.append({"name": REQUIRED_FORMAT_VARIABLE, "value": str(data_format)})
    changed = {
        "hostname": COMPONENT,
        "subdomain": None,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "containers": [
            {
                **{key: container[key] for key in kept},
                "args": ["version"],
                "env": environment,
                "resources": container["resources"]
                if whole
                else _additional_resources(node.get("resources") or {}, container["resources"]),
            }
        ],
        "volumes": [volume for volume in spec["volumes"] if "persistentVolumeClaim" in volume and keeps_volume],
        # The running one is no neighbour of its successor.
        "affinity": {key: value for key, value in spec.get("affinity", {}).items() if key != "podAntiAffinity"},
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": meta,
        "spec": {key: value for key, value in {**spec, **changed}.items() if value not in (None, {})},
    }


def _additional_resources(has: Mapping[str, Any], wants: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Returns the resources of a pod that has the limits of the next one, and asks for what that lacks so far."""
    before, after = ({**(item.get("limits") or {}), **(item.get("requests") or {})} for item in (has, wants))
    more = {
        name: _format_quantity(max(_parse_amount(value) - _parse_amount(before.get(name, "0")), Fraction(0)))
        for name, value in after.items()
    }
    limits = {
        name: value if name in _BURSTABLE_RESOURCES else more[name]
        for name, value in (wants.get("limits") or {}).items()
    }
    return {"requests": more, "limits": limits}


def _parse_amount(quantity: object) -> Fraction:
    return parse_quantity(str(quantity)) or Fraction(0)


def _format_quantity(value: Fraction) -> str:
    return str(value) if value.denominator == 1 else f"{math.ceil(value * 1000)}m"


def has_passed(canary: Object) -> bool:
    """True once a canary has run to its end."""
    return (canary.get("status") or {}).get("phase") == "Succeeded"


def is_expired(canary: Object, *, now_ms: int) -> bool:
    """True for a canary that has ended, and whose word no longer counts."""
    has_ended = (canary.get("status") or {}).get("phase") in ("Succeeded", "Failed")
    return has_ended and not 0 <= now_ms - int(annotation(canary, TRIED_AT) or 0) < RESULT_TTL_MS


def describe_failure(canary: Object) -> str:
    """Returns why the next pod of a validator would not start; empty while nothing speaks against it."""
    status, image = canary.get("status") or {}, image_of(canary)
    for container in status.get("containerStatuses") or []:
        waiting = (container.get("state") or {}).get("waiting") or {}
        if waiting.get("reason") in PULL_FAILURES:
            return f"its image {image} cannot be pulled"
        if waiting.get("reason", "ContainerCreating") not in ("ContainerCreating", "PodInitializing"):
            return f"{waiting['reason']}: {str(waiting.get('message') or image)[:300]}"
        ended = (container.get("state") or {}).get("terminated") or {}
        if status.get("phase") == "Failed":
            output = " ".join(str(ended.get("message") or "").split())[-300:]
            failure = f"its image {image} does not run a node (exit code {ended.get('exitCode')})"
            return f"{failure}: {output}" if output else failure
    for condition in status.get("conditions") or []:
        if condition.get("type") == "PodScheduled" and condition.get("reason") == "Unschedulable":
            return f"no machine takes it: {str(condition.get('message'))[:300].rstrip('. ')}"
    return str(status.get("message") or status.get("reason") or "it failed") if status.get("phase") == "Failed" else ""
