"""Build the PodDisruptionBudget that makes a drain evict gateways one at a time.

A budget waits for the successor of the evicted pod. If that pod cannot start, for example because all machines are
cordoned, the drain would never finish. Gateways hold no data, so the budget is withdrawn until they are ready again.
"""

from __future__ import annotations

from collections.abc import Iterable

from agentworld_core.manifests.resources import World
from agentworld_operator.plan.pod_state import read_pod_state, replica_failure_of
from agentworld_operator.resources.objects import Object, follower_name, metadata, name_of, selector
from agentworld_operator.resources.status import milliseconds_of

MAX_WAIT_MS = 300_000
"""How long a gateway that is not ready may hold up a drain. This leaves an autoscaler time to add a machine."""


def gateway_budget(world: World, deployment: Object | None, *, pods: Iterable[Object], now_ms: int) -> Object | None:
    """Build the budget, or return None if there is no second gateway or if a missing gateway cannot be replaced."""
    if world.spec.gateway.replicas < 2 or replica_failure_of(deployment or {}):
        return None
    if any(deadline_ms <= now_ms for deadline_ms in budget_deadlines_ms(world, pods)):
        return None
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": metadata(world.metadata, follower_name(world.name, "gateway"), component="gateway"),
        "spec": {
            "maxUnavailable": 1,
            "selector": {"matchLabels": selector(world.name, "gateway")},
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    }


def budget_deadlines_ms(world: World, pods: Iterable[Object]) -> list[int]:
    """Return when the budget stops waiting for each gateway pod that is not ready, in Unix milliseconds."""
    if world.spec.gateway.replicas < 2:
        return []
    deadlines = []
    for pod in pods:
        state = read_pod_state(name_of(pod), pod)
        if state.exists and not (state.ready or state.finished):
            conditions = (pod.get("status") or {}).get("conditions") or []
            changes = [
                milliseconds_of(item.get("lastTransitionTime")) for item in conditions if item["type"] == "Ready"
            ]
            deadlines.append(max([state.since_ms, *changes]) + MAX_WAIT_MS)
    return deadlines
