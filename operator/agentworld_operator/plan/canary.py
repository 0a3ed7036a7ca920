"""Build and interpret canary pods, which test a validator's new pod template before its running pod is deleted.

A canary is scheduled like the validator's next pod and uses its image, but only prints the version and exits. It fails
if the image cannot be pulled or run, or cannot read the validator's data, or if no machine has room for the new pod.

The operator cannot predict this itself, because the scheduler, the kubelet and admission each have a say. A canary must
not have the operator's labels of a validator, or PodDisruptionBudgets and Services would count it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Any

from agentworld_core.canary import REQUIRED_FORMAT_VARIABLE
from agentworld_core.manifests.fields import parse_quantity
from agentworld_core.manifests.resources import GROUP, Metadata
from agentworld_operator.plan.helper_pods import as_helper
from agentworld_operator.plan.pod_state import (
    PULL_FAILURES,
    describe_pull_secrets,
    find_failing_container,
    is_own,
    main_container,
    phase_of,
    read_pod_state,
    relevant_statuses,
    requests_of,
)
from agentworld_operator.plan.pods import EXTRA_VOLUME_PREFIX, image_of
from agentworld_operator.resources.objects import (
    REQUESTED_IMAGE,
    REQUESTED_RESOURCES,
    TEMPLATE_HASH,
    Object,
    annotation,
    metadata,
    name_of,
    uid_of,
)

COMPONENT = "canary"
TRIED_AT = "agentworld.dev/tried-at"
"""The annotation with a canary's creation time, in Unix milliseconds by the operator's clock."""

PROBED_POD = "agentworld.dev/probed-pod"
"""The annotation on a probe with the UID of the unschedulable pod that it was created for."""

RESULT_TTL_MS = 600_000
"""How long the result of a canary is valid, counted from its creation. Machines and registries change over time."""

_BURSTABLE_RESOURCES = ("cpu", "memory", "ephemeral-storage")
"""The resources whose limit may exceed the request. For all others, Kubernetes requires the two to be equal."""


def canary_name(validator: str) -> str:
    """Return the name of a validator's canary pod. It cannot collide with a validator's name, which has no dot."""
    return f"{validator}.{COMPONENT}"


def canary_pod(
    world: Metadata,
    desired: Object,
    running: Object,
    *,
    keeps_volume: bool,
    now_ms: int,
    full_resources: bool = False,
    data_format: int = 0,
) -> Object:
    """Build the canary that tests whether the ``desired`` pod could replace the ``running`` pod of a validator.

    The canary is a copy of the desired pod that runs no node and has no keys. With ``keeps_volume``, it lists the
    validator's claim without mounting it, which schedules it where the volume is reachable. It requests only the
    resources that the desired pod adds to the running one, unless ``full_resources`` is true. It fails if its image
    cannot read ``data_format``, the data directory format that the running node reports.
    """
    spec, container = desired["spec"], main_container(desired)
    meta = metadata(world, canary_name(name_of(desired)), component=COMPONENT)
    for field in ("labels", "annotations"):
        # The keys with this prefix identify the validator, for which the canary must not be mistaken.
        shared = {key: value for key, value in desired["metadata"][field].items() if not key.startswith(f"{GROUP}/")}
        meta[field] = shared | meta[field]
    meta["annotations"] |= {key: annotation(desired, key) for key in (TEMPLATE_HASH, REQUESTED_IMAGE)}
    meta["annotations"][TRIED_AT] = str(now_ms)
    copied_fields = ("name", "image", "imagePullPolicy", "terminationMessagePolicy", "securityContext")
    environment = [item for item in container["env"] if item["name"] != REQUIRED_FORMAT_VARIABLE]
    if data_format:
        environment.append({"name": REQUIRED_FORMAT_VARIABLE, "value": str(data_format)})
    resources = container["resources"]
    if not full_resources:
        resources = _additional_resources(running, resources)
    # Mount the template's volumes, so that a missing ConfigMap or Secret stops the canary instead of the validator.
    mounts = [mount for mount in container["volumeMounts"] if mount["name"].startswith(EXTRA_VOLUME_PREFIX)]
    volumes = [volume for volume in spec["volumes"] if "persistentVolumeClaim" in volume and keeps_volume]
    volumes += [volume for volume in spec["volumes"] if volume["name"].startswith(EXTRA_VOLUME_PREFIX)]
    version_check = {
        **{key: container[key] for key in copied_fields},
        "args": ["version"],
        "env": environment,
        "resources": resources,
        **({"volumeMounts": mounts} if mounts else {}),
    }
    overrides = {
        "hostname": COMPONENT,
        "subdomain": None,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "containers": [version_check],
        "volumes": volumes,
    }
    return as_helper({**desired, "metadata": meta, "spec": {**spec, **overrides}}, beside=[running])


def probe_names(validator: str) -> tuple[str, str]:
    """Return the names of a validator's volume probe and room probe. See ``reconcile.stranded``."""
    return canary_name(f"{validator}.volume"), canary_name(f"{validator}.room")


def probe_pod(world: Metadata, desired: Object, pending: Object, *, keeps_volume: bool, now_ms: int) -> Object:
    """Build the canary that tests whether a ``pending`` pod could be scheduled with only its volume, or without it."""
    probe = canary_pod(
        world, desired, desired, keeps_volume=keeps_volume, now_ms=now_ms, full_resources=not keeps_volume
    )
    volume_probe, room_probe = probe_names(name_of(pending))
    probe["metadata"]["name"] = volume_probe if keeps_volume else room_probe
    probe["metadata"]["annotations"][PROBED_POD] = uid_of(pending)
    # Admission may have given the validator tolerations that it does not give a canary.
    probe["spec"]["tolerations"] = pending["spec"].get("tolerations") or []
    if keeps_volume:
        # A mistake in these fields is corrected by an edit of the template, and must not cost the volume.
        for field in ("nodeSelector", "affinity", "topologySpreadConstraints"):
            probe["spec"].pop(field, None)
    return probe


def _additional_resources(running: Object, desired: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return container resources that have the desired limits, but request only the increase over a running pod."""
    admitted = requests_of(main_container(running).get("resources") or {})
    # If admission has lowered a request, it will lower that of the next pod too, so the difference is no increase.
    recorded = dict(item.split("=", 1) for item in annotation(running, REQUESTED_RESOURCES).split(",") if "=" in item)
    increase = {}
    for name, value in requests_of(desired).items():
        before = max(_parse_amount(requests.get(name, "0")) for requests in (admitted, recorded))
        increase[name] = _format_quantity(max(_parse_amount(value) - before, Fraction(0)))
    limits = {
        name: value if name in _BURSTABLE_RESOURCES else increase[name]
        for name, value in (desired.get("limits") or {}).items()
    }
    return {"requests": increase, "limits": limits}


def _parse_amount(quantity: object) -> Fraction:
    return parse_quantity(str(quantity)) or Fraction(0)


def _format_quantity(value: Fraction) -> str:
    return str(value) if value.denominator == 1 else f"{math.ceil(value * 1000)}m"


def has_passed(canary: Object) -> bool:
    """Return whether a canary has exited successfully."""
    return phase_of(canary) == "Succeeded"


def is_expired(canary: Object, *, now_ms: int) -> bool:
    """Return whether a canary has finished, and is too old for its result to be trusted."""
    has_ended = phase_of(canary) in ("Succeeded", "Failed")
    return has_ended and not 0 <= now_ms - int(annotation(canary, TRIED_AT) or 0) < RESULT_TTL_MS


def describe_failure(canary: Object) -> str:
    """Return why a canary has failed or cannot start, or an empty string if it shows no problem so far."""
    if has_passed(canary):
        return ""
    if failure := _describe_container_failure(canary):
        return failure
    status = canary.get("status") or {}
    for condition in status.get("conditions") or []:
        if condition.get("type") == "PodScheduled" and condition.get("reason") == "Unschedulable":
            return f"the pod cannot be scheduled: {str(condition.get('message'))[:300].rstrip('. ')}"
    if status.get("phase") == "Failed":
        return str(status.get("message") or status.get("reason") or "the pod failed")
    return ""


def _describe_container_failure(canary: Object) -> str:
    image = image_of(canary)
    if (failing := find_failing_container(canary)) and not is_own(failing):
        return read_pod_state(name_of(canary), canary).message
    for container in filter(is_own, relevant_statuses(canary)):
        waiting = (container.get("state") or {}).get("waiting") or {}
        if waiting.get("reason") in PULL_FAILURES:
            return f"the image {image} cannot be pulled{describe_pull_secrets(canary)}"
        if waiting.get("reason", "ContainerCreating") not in ("ContainerCreating", "PodInitializing"):
            return f"{waiting['reason']}: {str(waiting.get('message') or image)[:300]}"
        terminated = (container.get("state") or {}).get("terminated") or {}
        if terminated.get("exitCode", 0) != 0:
            output = " ".join(str(terminated.get("message") or "").split())[-300:]
            failure = f"the image {image} failed to run a node (exit code {terminated.get('exitCode')})"
            return f"{failure}: {output}" if output else failure
    return ""
