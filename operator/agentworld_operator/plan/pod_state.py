"""What the state of pods and Deployments means, and problems in words that a person can act on."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_core.dataclass import dataclass
from agentworld_core.planning.node_config import host_port
from agentworld_operator.plan.files import HTTP_PORT
from agentworld_operator.resources.objects import Object, is_deleting, name_of, uid_of
from agentworld_operator.resources.status import milliseconds_of

PULL_FAILURES = ("ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "ImageInspectError")
_CRASHES = ("CrashLoopBackOff", "CreateContainerConfigError", "CreateContainerError", "RunContainerError")

_BACKOFF_RESET_MS = 600_000
"""After such a life the kubelet takes a crash for the first one again."""

_VOLUME_ELSEWHERE = re.compile("volume('s)? node affinity", re.IGNORECASE)
"""Two spellings of the scheduler. That of the pod, which a template may have wrong, is another one."""

_VOLUME_GONE = re.compile("non-existent persistentvolume", re.IGNORECASE)

_POD_DOES_NOT_FIT = re.compile("insufficient|pod's node affinity", re.IGNORECASE)
"""What a pod asks for and no machine has: that with its volume may be well, and the pod fit again after an edit."""


@dataclass(frozen=True, kw_only=True)
class PodState:
    """One pod: whether it runs, is ready, where it answers, and what keeps it from running.

    ``since_ms`` is when it was made, or asked to end. ``started`` says that it has answered before, ``settled`` that it
    has been ready since it was started, ``has_run`` that anything of it has ever run; ``place`` is the Kubernetes node
    that it is on, ``machine`` the address of that.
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
    stranded_claim: str = ""
    """The claim of a volume that it cannot reach."""


def read_pod_state(name: str, pod: Object | None, *, template: str = "its template", place: str = "") -> PodState:
    """Returns the facts of a pod, which may not exist.

    ``template`` is where a person changes what it is like, ``place`` the Kubernetes node that its volume was made for.
    """
    if pod is None:
        return PodState(name=name)
    status = pod.get("status") or {}
    # What keeps a pod that goes from running is over.
    reason, message = ("", "") if is_deleting(pod) else _diagnose(pod, status, template, place)
    ip = status.get("podIP", "") if not is_deleting(pod) else ""
    conditions = {item.get("type"): item for item in status.get("conditions") or []}
    containers = status.get("containerStatuses") or []
    return PodState(
        name=name_of(pod),
        uid=uid_of(pod),
        since_ms=_since_ms(pod["metadata"]),
        exists=not is_deleting(pod),
        started=bool(containers) and all(item.get("started") is True for item in containers) and not is_deleting(pod),
        was_ready=_was_ready(status, conditions.get("Ready", {})),
        has_run=status.get("phase", "Pending") != "Pending",
        ready=conditions.get("Ready", {}).get("status") == "True" and not is_deleting(pod),
        finished=status.get("phase") in ("Succeeded", "Failed"),
        address=host_port(ip, HTTP_PORT) if ip else "",
        kube_node=str((pod.get("spec") or {}).get("nodeName") or ""),
        host_ip=str(status.get("hostIP") or ""),
        reason=reason,
        message=message,
        stranded_claim=claim_of(pod) if reason and stranded_since_ms(pod) is not None else "",
    )


RESTART_GRACE_MS = 180_000
"""How long a validator may be away after its pod was taken away or made, before that is a trouble."""


def is_restarting(pod: PodState, *, now_ms: int) -> bool:
    """True for the pod of a validator that ends, or has yet to be ready for the first time, with nothing against it."""
    has_begun = pod.exists and pod.started and pod.was_ready
    # The age may be negative. A pass reads its clock first and creates the pod later, and the API server has its own.
    return not (pod.reason or has_begun) and abs(now_ms - pod.since_ms) < RESTART_GRACE_MS


def peer_port(pod: Mapping[str, Any]) -> int | None:
    """Returns the port for other nodes that a pod was made with."""
    ports = [port for container in pod["spec"]["containers"] for port in container.get("ports") or []]
    return next((int(port["containerPort"]) for port in ports if port.get("name") == "p2p"), None)


def is_rolling(deployment: Mapping[str, Any]) -> bool:
    """True while a Deployment has pods of an older template, unless none of the present one can be made."""
    status = deployment.get("status") or {}
    is_stuck = replica_failure_of(deployment) and not replaces_in_place(deployment)
    return status.get("replicas", 0) > status.get("updatedReplicas", 0) and not is_stuck


FULL_QUOTA = "exceeded quota"
"""How the API server begins to say that a namespace has no room for a pod."""

IN_PLACE_STRATEGY = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}


def replaces_in_place(deployment: Mapping[str, Any]) -> bool:
    """True where a pod has to go before the next can come, as the quota is full, and others go on answering."""
    status = deployment.get("status") or {}
    has_begun = deployment["spec"].get("strategy") == IN_PLACE_STRATEGY
    is_old = status.get("replicas", 0) > status.get("updatedReplicas", 0)
    if has_begun and is_old:
        return True
    return FULL_QUOTA in replica_failure_of(deployment) and status.get("readyReplicas", 0) > 1


def is_status_current(deployment: Mapping[str, Any]) -> bool:
    """False for a moment after a change, while the status is about the Deployment as it was."""
    generation = deployment["metadata"].get("generation", 0)
    return bool((deployment.get("status") or {}).get("observedGeneration", generation) >= generation)


def replica_failure_of(deployment: Mapping[str, Any] | None) -> str:
    """Returns why the pods of a Deployment cannot be made, empty when they can."""
    for condition in ((deployment or {}).get("status") or {}).get("conditions") or []:
        if condition.get("type") == "ReplicaFailure" and condition.get("status") == "True":
            return str(condition.get("message") or condition.get("reason"))
    return ""


def _since_ms(meta: Mapping[str, Any]) -> int:
    # The time of a deletion is that at which the pod is ended by force.
    grace_ms = 1000 * int(meta.get("deletionGracePeriodSeconds") or 0)
    asked_ms = milliseconds_of(meta.get("deletionTimestamp")) - grace_ms
    return max(milliseconds_of(meta.get("creationTimestamp")), asked_ms)


def _was_ready(status: Mapping[str, Any], ready: Mapping[str, Any]) -> bool:
    """False from the start of a container until the pod is ready for the first time since."""
    begun = [
        milliseconds_of(((item.get("state") or {}).get("running") or {}).get("startedAt"))
        for item in status.get("containerStatuses") or []
    ]
    return ready.get("status") == "True" or milliseconds_of(ready.get("lastTransitionTime")) > max(begun, default=0)


def _diagnose(pod: Object, status: Mapping[str, Any], template: str, place: str) -> tuple[str, str]:
    for container in [*(status.get("initContainerStatuses") or []), *(status.get("containerStatuses") or [])]:
        waiting = (container.get("state") or {}).get("waiting") or {}
        if waiting.get("reason") in PULL_FAILURES:
            # The kubelet changes its words with every try; a condition that follows them would be written every time.
            return reasons.IMAGE_PULL_FAILED, (
                f"pod {name_of(pod)} cannot pull {container.get('image') or 'its image'}; kubectl describe pod"
                f" {name_of(pod)} shows why. If it is the right one, look at the registry and at spec.image.pullSecrets"
                " of the World, or load it onto the nodes; if not, correct spec.image of the World or node.image of the"
                " chart"
            )
        if waiting.get("reason") in _CRASHES or _is_between_crashes(container):
            return (
                reasons.NODE_CRASHING,
                f"pod {name_of(pod)} does not stay up{_describe_crash(container, pod, template)}",
            )
    for condition in status.get("conditions") or []:
        if condition.get("type") == "PodScheduled" and condition.get("reason") == "Unschedulable":
            says = str(condition.get("message"))
            if is_volume_unreachable(says) and claim_of(pod):
                return reasons.UNSCHEDULABLE, _describe_unreachable_volume(pod, says, template, place)
            volume = "storage, " if "persistentvolume" in says.lower() or "storageclass" in says.lower() else ""
            return reasons.UNSCHEDULABLE, (
                f"pod {name_of(pod)} finds no place: {says[:300].rstrip('. ')}. Add what is missing, or change"
                f" {volume}resources, nodeSelector, affinity or tolerations in {template}"
            )
    return "", ""


def _last_termination(container: Mapping[str, Any]) -> Mapping[str, Any]:
    return (container.get("lastState") or {}).get("terminated") or {}


def _is_between_crashes(container: Mapping[str, Any]) -> bool:
    """True for a container that has crashed again and again, while it runs for a moment between two pauses."""
    state, ended = container.get("state") or {}, _last_termination(container)
    lived_ms = milliseconds_of(ended.get("finishedAt")) - milliseconds_of(ended.get("startedAt"))
    is_trying = "running" in state or (state.get("terminated") or {}).get("exitCode", 0) != 0
    has_crashed = (
        container.get("restartCount", 0) > 1 and ended.get("exitCode", 0) != 0 and lived_ms < _BACKOFF_RESET_MS
    )
    return is_trying and has_crashed and not container.get("started")


def _describe_crash(container: Mapping[str, Any], pod: Object, template: str) -> str:
    """Returns why a container ends, in the same words at every try: a condition that changes is written every time."""
    ended, waiting = _last_termination(container), (container.get("state") or {}).get("waiting") or {}
    says = str(ended.get("message") or "").rstrip().rpartition("\n")[2]
    if re.match(r"\d{4}-\d\d-\d\d ", says):
        says = ""  # a line of the log, with another time at every try, and not the error with which a node ends
    if ended.get("reason") == "OOMKilled" or "OOM-killed" in says:
        return f": it needs more memory than resources.limits.memory allows. Raise that in {template}"
    if not says and waiting.get("reason") != "CrashLoopBackOff":
        says = str(waiting.get("message") or "")  # that of a back-off has its length
    detail = f": {says[-300:]}" if says else ""
    how = f"exit code {ended['exitCode']}" if "exitCode" in ended else waiting.get("reason")
    return f" ({how}){detail}. See kubectl logs {name_of(pod)} --previous"


def is_volume_unreachable(says: str) -> bool:
    """True when the scheduler says that a volume is gone, or on a machine that does not take its pod."""
    return bool(_VOLUME_GONE.search(says) or _VOLUME_ELSEWHERE.search(says))


def stranded_since_ms(pod: Object) -> int | None:
    """Returns since when a pod cannot reach its volume; None for a pod that this is not true of."""
    conditions = (pod.get("status") or {}).get("conditions") or []
    placed: Mapping[str, Any] = next((item for item in conditions if item.get("type") == "PodScheduled"), {})
    says = str(placed.get("message"))
    is_stranded = (
        placed.get("reason") == "Unschedulable" and is_volume_unreachable(says) and not _POD_DOES_NOT_FIT.search(says)
    )
    return milliseconds_of(placed.get("lastTransitionTime")) or None if is_stranded and claim_of(pod) else None


def claim_of(pod: Object) -> str:
    """Returns the claim of a pod's volume, empty for a pod without one."""
    claims = [item.get("persistentVolumeClaim") or {} for item in (pod.get("spec") or {}).get("volumes") or []]
    return next((str(claim["claimName"]) for claim in claims if claim.get("claimName")), "")


def _describe_unreachable_volume(pod: Object, says: str, template: str, place: str) -> str:
    """Returns why a pod cannot reach its volume; ``plan.volumes`` adds what may be done about it in this very world."""
    if _VOLUME_GONE.search(says):
        return f"the volume of pod {name_of(pod)} is gone, only its claim is here: {says[:300].rstrip('. ')}"
    return (
        f"the volume of pod {name_of(pod)} is on a machine that does not take it: {says[:300].rstrip('. ')}. Bring that"
        f" machine back (after a drain: `kubectl uncordon {place or 'NODE'}`), or allow it in {template}"
    )
