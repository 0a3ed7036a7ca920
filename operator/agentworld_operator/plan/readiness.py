"""Find the gateways and observers whose pods are still Ready, but may be about to lose that condition.

The kubelet marks a pod as not ready only after three failed probes, which takes up to nine seconds. A follower fails
them while it has no peer, for example during the restart of the only validator. If that validator is back in time, all
pods are Ready although clients are not served, and the World would become unready just after a deployment has finished.
"""

from __future__ import annotations

from collections.abc import Mapping

from agentworld_client.status import NodeStatus
from agentworld_operator.plan.pod_state import PodState

PROBE_RESULT_MS = 5_000
"""The time that the kubelet gets to report a probe which failed just before the node was in sync again."""


def find_unsettled(
    pods: Mapping[str, PodState],
    statuses: Mapping[str, NodeStatus],
    *,
    before: Mapping[str, int | None],
    listed_ms: int,
    polled_ms: int,
) -> dict[str, int | None]:
    """Return the Ready pods whose nodes are not in sync or were not a moment ago, by name.

    The value is the time from which the pod's condition is reliable again, or None while its node is not in sync.
    ``before`` is the previous result. The pods were listed at ``listed_ms``, and their nodes polled at ``polled_ms``.
    """
    unsettled: dict[str, int | None] = {}
    latest_ms = polled_ms + PROBE_RESULT_MS
    for name, pod in pods.items():
        if not pod.ready:
            continue  # it becomes Ready only through a new probe, so there is no outdated result to wait for
        if name not in statuses or not statuses[name].in_sync:
            unsettled[name] = None
        elif name in before:
            settled_ms = min(before[name] or latest_ms, latest_ms)  # the clock may have been set back
            if listed_ms < settled_ms:
                unsettled[name] = settled_ms
    return unsettled
