"""Find the containers and pods of nodes that have ended without the operator's request, and say why.

Kubernetes keeps only the last termination of a container, and nothing about a pod that has been replaced.
``status.terminations`` therefore has the latest termination of each pod for each reason. That list also tells a
restarted operator which terminations have been reported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.statuses import MAX_TERMINATIONS
from agentworld_operator.plan.pod_state import is_out_of_memory, is_own, main_container, main_status
from agentworld_operator.resources.objects import (
    COMPONENT_LABEL,
    Object,
    digest_of,
    is_deleting,
    label,
    name_of,
    uid_of,
)
from agentworld_operator.resources.status import conditions_of, milliseconds_of
from agentworld_util.clock import timestamp

Row = Mapping[str, str]

_TEMPLATES = {
    "validator": "spec.validators.template of the World, or in Validator {pod}",
    "gateway": "spec.gateway.template",
    "observer": "spec.observers.template",
}
"""The place that configures the pods of each component that runs a node."""

_SHORTAGES = ("The node was low on resource", "The node had condition")
"""The beginnings of the kubelet's messages for an eviction from a machine that is short of a resource."""


@dataclass(frozen=True, kw_only=True)
class Termination:
    """One termination, as its ``row`` of ``status.terminations`` and the ``message`` of its Event."""

    row: Row
    message: str


def find_new_terminations(pods: Iterable[Object], stored: Sequence[Row]) -> list[Termination]:
    """Return the terminations that these pods show, and that the ``stored`` rows do not cover, oldest first."""
    found = [item for pod in _select_nodes(pods) for item in _read_terminations(pod) if _is_new(item.row, stored)]
    return sorted(found, key=lambda item: _order(item.row))


def merge_terminations(stored: Sequence[Row], new: Sequence[Termination]) -> list[Row]:
    """Return the new value of ``status.terminations``, newest first."""
    latest = {(row["pod"], row["reason"]): row for row in (*stored, *(item.row for item in new))}
    return sorted(latest.values(), key=_order, reverse=True)[:MAX_TERMINATIONS]


def count_restarts(pods: Iterable[Object]) -> int:
    """Return how often the kubelet has restarted the nodes in these pods."""
    return sum(main_status(pod).get("restartCount", 0) for pod in _select_nodes(pods))


def _select_nodes(pods: Iterable[Object]) -> Iterator[Object]:
    return (pod for pod in pods if label(pod, COMPONENT_LABEL) in _TEMPLATES)


def _order(row: Row) -> tuple[str, str, str]:
    return row["time"], row["pod"], row["reason"]


def _is_new(row: Row, stored: Sequence[Row]) -> bool:
    if len(stored) >= MAX_TERMINATIONS and _order(row) < min(map(_order, stored)):
        return False  # it was reported, and newer rows have pushed it out
    same = (item for item in stored if (item["pod"], item["reason"]) == (row["pod"], row["reason"]))
    return not any(item["id"] == row["id"] or item["time"] > row["time"] for item in same)


def _read_terminations(pod: Object) -> Iterator[Termination]:
    status = pod.get("status") or {}
    removal = _read_removal(pod)
    if removal is not None:
        yield removal
    # The node of a pod that is being removed is stopped on purpose.
    is_stopping = removal is not None or is_deleting(pod)
    for container in (*filter(is_own, status.get("initContainerStatuses") or ()), main_status(pod)):
        state = container.get("state") or {}
        last, current = (container.get("lastState") or {}).get("terminated"), state.get("terminated")
        # The operator may replace the pod before the kubelet has restarted its container.
        ending = current if current and is_out_of_memory(current) else last
        if not ending or (is_stopping and not is_out_of_memory(ending)):
            continue
        # The kubelet has no time for a container that it has lost track of.
        if ended_ms := milliseconds_of(ending.get("finishedAt") or (state.get("running") or {}).get("startedAt")):
            yield _describe_exit(pod, ending, ended_ms=ended_ms)


def _describe_exit(pod: Object, ending: Mapping[str, Any], *, ended_ms: int) -> Termination:
    name, time = name_of(pod), timestamp(ended_ms)
    if is_out_of_memory(ending):
        limit = ((main_container(pod).get("resources") or {}).get("limits") or {}).get("memory")
        field = "limits" if limit else "requests"
        reason = reasons.OUT_OF_MEMORY
        message = (
            f"pod {name} ran out of memory and was OOM-killed at {time} (limit: {limit or 'none'}). Increase"
            f" resources.{field}.memory in {_template_of(pod)}"
        )
    else:
        reason = reasons.NODE_EXITED
        message = (
            f"the node in pod {name} stopped at {time} with exit code {ending.get('exitCode')}"
            f" ({ending.get('reason') or 'Unknown'}). See `kubectl logs {name} --previous`, and `kubectl describe pod"
            f" {name}` for failed probes"
        )
    row = {"pod": name, "reason": reason, "time": time, "id": digest_of([uid_of(pod), reason, time])}
    return Termination(row=row, message=message)


def _read_removal(pod: Object) -> Termination | None:
    """Return the eviction, drain or preemption of a pod, or None if there is none."""
    name, status, conditions = name_of(pod), pod.get("status") or {}, conditions_of(pod)
    disruption = conditions.get("DisruptionTarget", {})
    # The kubelet may set the condition before it gives the reason.
    is_explained = disruption.get("reason") != "TerminationByKubelet" or status.get("reason")
    has_stopped = status.get("phase") == "Succeeded"
    if cause := _find_eviction_cause(pod, disruption):
        reason = reasons.POD_EVICTED
        message = (
            f"pod {name} was evicted: {cause}. Free that resource on the Kubernetes node, or request more of"
            f" it in {_template_of(pod)}"
        )
    elif disruption.get("status") == reasons.TRUE and (is_explained or has_stopped):
        reason = reasons.POD_DISRUPTED
        message = f"Kubernetes is removing pod {name} ({disruption.get('reason')}): {_quote(disruption)}"
    else:
        return None
    times = [item.get("lastTransitionTime") for item in ([disruption] if disruption else conditions.values())]
    time = timestamp(max(map(milliseconds_of, [pod["metadata"].get("creationTimestamp"), *times])))
    row = {"pod": name, "reason": reason, "time": time, "id": digest_of([uid_of(pod), reason])}
    return Termination(row=row, message=message)


def _find_eviction_cause(pod: Object, disruption: Mapping[str, Any]) -> str:
    """Return why the kubelet has evicted a pod, or an empty string if it has not.

    If the node stops cleanly, the kubelet reports the phase Succeeded and drops the reason Evicted. A shortage on the
    machine then shows only in the condition ``disruption``. A pod that has exceeded its own disk limit has no such
    condition, but nothing else ends a pod that always restarts its containers and is not being deleted.
    """
    status = pod.get("status") or {}
    if status.get("reason") == "Evicted":
        return _quote(status)
    if disruption.get("status") == reasons.TRUE:
        return _quote(disruption) if _quote(disruption).startswith(_SHORTAGES) else ""
    if status.get("phase") == "Succeeded" and not is_deleting(pod):
        return "it has exceeded its ephemeral-storage or the size of an emptyDir, as its event Evicted shows"
    return ""


def _quote(source: Mapping[str, Any]) -> str:
    return str(source.get("message") or "no cause is given")[:500].rstrip(". ")


def _template_of(pod: Object) -> str:
    return _TEMPLATES[label(pod, COMPONENT_LABEL)].format(pod=name_of(pod))
