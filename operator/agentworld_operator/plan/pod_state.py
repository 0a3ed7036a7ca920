"""Interpret the status of pods and Deployments, and explain their failures in messages that a user can act on.

These messages end up in conditions. They must not change from one retry to the next, or every reconcile would write a
new status.

An admission webhook may add containers to any pod. A pod is therefore judged by the operator's own containers. Another
container matters only if it keeps them from starting.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_client.access.credentials import Credentials
from agentworld_control import conditions as reasons
from agentworld_core.dataclass import dataclass
from agentworld_core.planning.node_config import host_port
from agentworld_operator.plan.files import HTTP_PORT
from agentworld_operator.resources.objects import Object, is_deleting, name_of, uid_of
from agentworld_operator.resources.status import conditions_of, milliseconds_of
from agentworld_util.text import listing

INTERNAL_PORT_NAME = "internal"
DATA_VOLUME = "data"

NODE_CONTAINER, BUILD_CONTAINER = "node", "build"
IDENTITY_CONTAINER = "identity"
_MAIN_CONTAINERS = (NODE_CONTAINER, BUILD_CONTAINER)
"""Each pod has one of these containers."""
_OWN_CONTAINERS = (*_MAIN_CONTAINERS, IDENTITY_CONTAINER)

PULL_FAILURES = ("ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "ImageInspectError")
_CRASHES = ("CrashLoopBackOff", "CreateContainerConfigError", "CreateContainerError", "RunContainerError")

_BACKOFF_RESET_MS = 600_000
"""After a container has run for this long, the kubelet resets its crash backoff."""


@dataclass(frozen=True, kw_only=True)
class PodState:
    """The state of one pod, reduced to the facts that the operator's decisions depend on.

    - ``since_ms``: when the pod was created, or when its deletion was requested;
    - ``exists``: the pod exists and is not being deleted;
    - ``started``: its container has passed its startup probe, so its node has answered;
    - ``was_ready``: it has been ready at some time since its container last started;
    - ``has_run``: its container has been started;
    - ``address``: the ``host:port`` of its HTTP API, or an empty string. It has the internal port if there is one;
    - ``kube_node`` and ``host_ip``: the name and address of the Kubernetes node that it runs on;
    - ``reason`` and ``message``: why it cannot run, or empty strings.
    """

    name: str
    uid: str = ""
    since_ms: int = 0
    exists: bool = False
    started: bool = False
    was_ready: bool = False
    has_run: bool = False
    ready: bool = False
    finished: bool = False
    address: str = ""
    kube_node: str = ""
    host_ip: str = ""
    reason: str = ""
    message: str = ""
    is_own_failure: bool = False
    """Whether one of the operator's containers cannot be pulled or keeps crashing, so the image may be at fault."""
    stranded_claim: str = ""
    """The name of the pod's claim if the pod is unschedulable because it cannot reach that volume."""
    has_access_file: bool = False
    """Whether the pod has an access file and an internal port. Only pods of an unsupported release lack them."""
    credentials: Credentials | None = None
    """The credentials for the internal port, which ``KubernetesBackend`` adds."""


def read_pod_state(name: str, pod: Object | None, *, template: str = "its template") -> PodState:
    """Return the state of a pod object. If ``pod`` is None, return that of a pod that does not exist.

    ``template`` names the field that configures the pod, for messages.
    """
    if pod is None:
        return PodState(name=name)
    status = pod.get("status") or {}
    # The failure of a pod that is being deleted does not matter any more.
    reason, message = ("", "") if is_deleting(pod) else _diagnose(pod, status, template)
    ip = status.get("podIP", "") if not is_deleting(pod) else ""
    conditions = {item.get("type"): item for item in status.get("conditions") or []}
    container, failing = main_status(pod), find_failing_container(pod)
    port = internal_port(pod) or HTTP_PORT
    return PodState(
        name=name_of(pod),
        has_access_file=has_access_file(pod),
        uid=uid_of(pod),
        since_ms=_since_ms(pod["metadata"]),
        exists=not is_deleting(pod),
        started=container.get("started") is True and not is_deleting(pod),
        was_ready=_was_ready(container, conditions.get("Ready", {})),
        has_run=phase_of(pod) != "Pending",
        ready=conditions.get("Ready", {}).get("status") == "True" and not is_deleting(pod),
        finished=phase_of(pod) in ("Succeeded", "Failed"),
        address=host_port(ip, port) if ip else "",
        kube_node=str((pod.get("spec") or {}).get("nodeName") or ""),
        host_ip=str(status.get("hostIP") or ""),
        reason=reason,
        message=message,
        is_own_failure=bool(reason) and failing is not None and is_own(failing),
    )


def is_own(container: Mapping[str, Any]) -> bool:
    """Return whether a container, given by its spec or its status, is one of the operator's."""
    return container.get("name", NODE_CONTAINER) in _OWN_CONTAINERS


def main_container(pod: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the spec of the container that does the work of a pod or pod template."""
    return _find_main((pod.get("spec") or {}).get("containers") or [])


def main_status(pod: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the status of the container that does the work of a pod. It is empty until the pod is scheduled."""
    return _find_main((pod.get("status") or {}).get("containerStatuses") or [])


def _find_main(containers: Iterable[Mapping[str, Any]]) -> Mapping[str, Any]:
    return next((item for item in containers if item.get("name", NODE_CONTAINER) in _MAIN_CONTAINERS), {})


def phase_of(pod: Mapping[str, Any]) -> str:
    """Return the phase that a pod would have without sidecars, which may keep it Pending or Running, or fail it."""
    phase, state = str((pod.get("status") or {}).get("phase") or "Pending"), main_status(pod).get("state") or {}
    if "terminated" in state and (pod.get("spec") or {}).get("restartPolicy") == "Never":
        return "Succeeded" if state["terminated"].get("exitCode") == 0 else "Failed"
    return "Running" if phase == "Pending" and state.keys() & {"running", "terminated"} else phase


def relevant_statuses(pod: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the statuses of the operator's containers, and of other init containers while the pod waits for them."""
    main = main_status(pod)
    has_begun = (main.get("state") or {}).keys() & {"running", "terminated"} or _last_termination(main)
    init_containers = (pod.get("status") or {}).get("initContainerStatuses") or []
    return [*(item for item in init_containers if is_own(item) or not has_begun), main]


def find_failing_container(pod: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the status of the container whose image or crashes keep a pod from running, or None."""
    for container in relevant_statuses(pod):
        state = container.get("state") or {}
        if (state.get("waiting") or {}).get("reason") in (*PULL_FAILURES, *_CRASHES) or _is_between_crashes(container):
            return container
        if not is_own(container) and (state.get("terminated") or {}).get("exitCode", 0) != 0:
            return container
    return None


def fails_to_pull(pod: Mapping[str, Any]) -> bool:
    """Return whether a pod waits for an image that the kubelet cannot pull."""
    state = (find_failing_container(pod) or {}).get("state") or {}
    return (state.get("waiting") or {}).get("reason") in PULL_FAILURES


def requests_of(resources: Mapping[str, Any]) -> dict[str, Any]:
    """Return the requests in a container's resources. A limit without a request counts as one."""
    return {**(resources.get("limits") or {}), **(resources.get("requests") or {})}


def pull_secrets_of(pod: Mapping[str, Any]) -> list[str]:
    """Return the names of the pull secrets of a pod or pod template."""
    return [str(item.get("name")) for item in (pod.get("spec") or {}).get("imagePullSecrets") or ()]


def describe_pull_secrets(pod: Mapping[str, Any]) -> str:
    """Return a sentence on where a pod's pull secrets must be, to append to a failed pull. It may be empty."""
    if not (names := pull_secrets_of(pod)):
        return ""
    namespace = pod["metadata"].get("namespace")
    return f". Its pull secrets ({listing(names)}) must exist in namespace {namespace}; the operator does not copy them"


def has_access_file(pod: Mapping[str, Any]) -> bool:
    """Return whether a pod or pod template runs a node with an access file and an internal port."""
    return internal_port(pod) is not None


def internal_port(pod: Mapping[str, Any]) -> int | None:
    """Return the internal port that a pod was created with, or None if it has none."""
    return _find_port(pod, INTERNAL_PORT_NAME)


RESTART_GRACE_MS = 180_000
"""How long a validator may be absent after its pod was deleted or created, before that counts as a fault."""


def is_restarting(pod: PodState, *, now_ms: int) -> bool:
    """Return whether a validator's pod was recently deleted or created, is not up yet, and shows no error."""
    is_up = pod.exists and pod.started and pod.was_ready
    # The age may be negative, because ``now_ms`` is read before the pod is created, and from another clock.
    return not (pod.reason or is_up) and abs(now_ms - pod.since_ms) < RESTART_GRACE_MS


def peer_port(pod: Mapping[str, Any]) -> int | None:
    """Return the peer-to-peer port that a pod was created with, or None if it has none."""
    return _find_port(pod, "p2p")


def _find_port(pod: Mapping[str, Any], name: str) -> int | None:
    ports = main_container(pod).get("ports") or []
    return next((int(port["containerPort"]) for port in ports if port.get("name") == name), None)


def is_rolling(deployment: Mapping[str, Any]) -> bool:
    """Return whether a Deployment is replacing old pods.

    Return False if its rollout is stuck because the API server refuses to create the new pods.
    """
    status = deployment.get("status") or {}
    is_stuck = replica_failure_of(deployment) and not replaces_in_place(deployment)
    return status.get("replicas", 0) > status.get("updatedReplicas", 0) and not is_stuck


FULL_QUOTA = "exceeded quota"
"""The text by which the API server reports that a ResourceQuota has no room for a pod."""

IN_PLACE_STRATEGY = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}


def replaces_in_place(deployment: Mapping[str, Any]) -> bool:
    """Return whether a Deployment must delete each old pod before it creates the new one.

    This is the case if the quota has no room for an extra pod, and another ready pod can serve in the meantime. Once
    chosen, the strategy stays until the rollout has finished.
    """
    status = deployment.get("status") or {}
    is_in_place = deployment["spec"].get("strategy") == IN_PLACE_STRATEGY
    has_old_pods = status.get("replicas", 0) > status.get("updatedReplicas", 0)
    if is_in_place and has_old_pods:
        return True
    return FULL_QUOTA in replica_failure_of(deployment) and status.get("readyReplicas", 0) > 1


def is_status_current(deployment: Mapping[str, Any]) -> bool:
    """Return whether a Deployment's status reflects its latest spec, which it does not for a moment after a change."""
    generation = deployment["metadata"].get("generation", 0)
    return bool((deployment.get("status") or {}).get("observedGeneration", generation) >= generation)


def replica_failure_of(deployment: Mapping[str, Any] | None) -> str:
    """Return why a Deployment cannot create its pods, or an empty string if it can or does not exist."""
    for condition in ((deployment or {}).get("status") or {}).get("conditions") or []:
        if condition.get("type") == "ReplicaFailure" and condition.get("status") == "True":
            return str(condition.get("message") or condition.get("reason"))
    return ""


def _since_ms(meta: Mapping[str, Any]) -> int:
    """Return when a pod was created or, if it is being deleted, when its deletion was requested."""
    # The deletionTimestamp is the end of the grace period, and not the time of the request.
    grace_ms = 1000 * int(meta.get("deletionGracePeriodSeconds") or 0)
    requested_ms = milliseconds_of(meta.get("deletionTimestamp")) - grace_ms
    return max(milliseconds_of(meta.get("creationTimestamp")), requested_ms)


def _was_ready(container: Mapping[str, Any], ready: Mapping[str, Any]) -> bool:
    """Return whether a pod is ready, or has been ready at some time since its container last started."""
    started_ms = milliseconds_of(((container.get("state") or {}).get("running") or {}).get("startedAt"))
    return ready.get("status") == "True" or milliseconds_of(ready.get("lastTransitionTime")) > started_ms


def _diagnose(pod: Object, status: Mapping[str, Any], template: str) -> tuple[str, str]:
    """Return the reason and message for a failed image pull, a crash or failed scheduling, or two empty strings."""
    if container := find_failing_container(pod):
        is_pull_failure = fails_to_pull(pod)
        if not is_own(container):
            return reasons.IMAGE_PULL_FAILED if is_pull_failure else reasons.NODE_CRASHING, (
                f"pod {name_of(pod)} cannot start, because its init container {container['name']} fails. An admission"
                f" webhook has added that container. Run `kubectl describe pod {name_of(pod)}` for details, or opt out"
                f" of the webhook with podLabels or podAnnotations in {template}"
            )
        if is_pull_failure:
            # Do not quote the kubelet's message, because it changes with every attempt.
            return reasons.IMAGE_PULL_FAILED, (
                f"pod {name_of(pod)} cannot pull {container.get('image') or 'its image'}. Run `kubectl describe"
                f" pod {name_of(pod)}` for details. If the image name is correct, check the registry and"
                " spec.image.pullSecrets of the World, or load the image onto the Kubernetes nodes. Otherwise,"
                f" correct spec.image of the World or the Helm value node.image{describe_pull_secrets(pod)}"
            )
        return reasons.NODE_CRASHING, f"pod {name_of(pod)} keeps crashing{_describe_crash(container, pod, template)}"
    for condition in status.get("conditions") or []:
        if condition.get("type") == "PodScheduled" and condition.get("reason") == "Unschedulable":
            return reasons.UNSCHEDULABLE, _describe_unschedulable(pod, condition, template)
    return "", ""


def _last_termination(container: Mapping[str, Any]) -> Mapping[str, Any]:
    return (container.get("lastState") or {}).get("terminated") or {}


def is_out_of_memory(termination: Mapping[str, Any]) -> bool:
    """Return whether a container was OOM-killed. If it had not started yet, only the runtime's message says so."""
    last_line = str(termination.get("message") or "").rstrip().rpartition("\n")[2]
    return termination.get("reason") == "OOMKilled" or "OOM-killed" in last_line


def _is_between_crashes(container: Mapping[str, Any]) -> bool:
    """Return whether a container is in a crash loop, but is briefly running or terminated between two backoffs."""
    state, last_termination = container.get("state") or {}, _last_termination(container)
    lived_ms = milliseconds_of(last_termination.get("finishedAt")) - milliseconds_of(last_termination.get("startedAt"))
    is_trying = "running" in state or (state.get("terminated") or {}).get("exitCode", 0) != 0
    has_crashed = (
        container.get("restartCount", 0) > 1
        and last_termination.get("exitCode", 0) != 0
        and lived_ms < _BACKOFF_RESET_MS
    )
    return is_trying and has_crashed and not container.get("started")


def _describe_crash(container: Mapping[str, Any], pod: Object, template: str) -> str:
    """Return the part of a message that says why a container crashes. The text is the same for every restart."""
    last_termination, waiting = _last_termination(container), (container.get("state") or {}).get("waiting") or {}
    last_line = str(last_termination.get("message") or "").rstrip().rpartition("\n")[2]
    if re.match(r"\d{4}-\d\d-\d\d ", last_line):
        # This is an ordinary log line instead of the node's final error, and its timestamp differs in every run.
        last_line = ""
    if is_out_of_memory(last_termination):
        return f": it needs more memory than resources.limits.memory allows. Increase the limit in {template}"
    if not last_line and waiting.get("reason") != "CrashLoopBackOff":
        last_line = str(waiting.get("message") or "")  # the CrashLoopBackOff message contains the changing delay
    detail = f": {last_line[-300:]}" if last_line else ""
    cause = f"exit code {last_termination['exitCode']}" if "exitCode" in last_termination else waiting.get("reason")
    has_sidecars = len((pod.get("spec") or {}).get("containers") or ()) > 1
    option = f" --container {container['name']}" if has_sidecars else ""
    return f" ({cause}){detail}. See `kubectl logs {name_of(pod)}{option} --previous`"


def unschedulable_since_ms(pod: Object) -> int | None:
    """Return since when the scheduler has found no machine for a pod, or None if the pod is not waiting for one."""
    scheduled = conditions_of(pod).get("PodScheduled", {})
    if scheduled.get("reason") != "Unschedulable" or is_deleting(pod):
        return None
    return milliseconds_of(scheduled.get("lastTransitionTime")) or None


def as_stranded(state: PodState, pod: Object, *, claim: Object, template: str, volume_node: str) -> PodState:
    """Return the state of a pod that cannot reach its volume, which was provisioned for ``volume_node``."""
    cause = str(conditions_of(pod).get("PodScheduled", {}).get("message"))[:300].rstrip(". ")
    if (claim.get("status") or {}).get("phase") == "Lost":
        message = f"the PersistentVolume of pod {name_of(pod)} no longer exists, although its claim does: {cause}"
    else:
        message = (
            f"the volume of pod {name_of(pod)} is on a Kubernetes node where the pod cannot be scheduled: {cause}."
            f" Make that node available again (after a drain, run `kubectl uncordon {volume_node or 'NODE'}`), or"
            f" allow the node in {template}"
        )
    return dataclasses.replace(state, message=message, stranded_claim=name_of(claim))


def claim_of(pod: Object) -> str:
    """Return the name of a pod's PersistentVolumeClaim, or an empty string if it has none."""
    volumes = (pod.get("spec") or {}).get("volumes") or []
    claims = [item.get("persistentVolumeClaim") or {} for item in volumes if item["name"] == DATA_VOLUME]
    return next((str(claim["claimName"]) for claim in claims if claim.get("claimName")), "")


def _describe_unschedulable(pod: Object, condition: Mapping[str, Any], template: str) -> str:
    """Return a message that says why a pod cannot be scheduled, according to its PodScheduled condition."""
    scheduler_message = str(condition.get("message"))
    cause = scheduler_message[:300].rstrip(". ")
    fields = "resources, nodeSelector, affinity or tolerations"
    if "persistentvolume" in scheduler_message.lower() or "storageclass" in scheduler_message.lower():
        fields = f"storage, {fields}"
    return (
        f"pod {name_of(pod)} cannot be scheduled: {cause}. Add the missing resources to the cluster, or change"
        f" {fields} in {template}"
    )
