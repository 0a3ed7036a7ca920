"""Find the gateways and observers whose pods are Ready, although their nodes are not in sync.

A follower stays Ready without a quorum, to serve reads. It cannot tell whether the validators are down or only it is
cut off from them, but the operator sees both sides.

A follower that has fallen behind fails its probes, and the kubelet may report that after the follower has caught up.
The World would then become unready just after a deployment has finished.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from agentworld_client.nodes.status import MAX_MISSED_BLOCKS, NodeStatus
from agentworld_core.consensus.status import NO_QUORUM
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


def serves_clients(gateways: Mapping[str, PodState], statuses: Mapping[str, NodeStatus]) -> bool:
    """Return whether the pod of a gateway is Ready, and its node does not refuse actions for lack of a quorum."""
    return any(pod.ready and not (name in statuses and _has_outage(statuses[name])) for name, pod in gateways.items())


def is_follower_left_behind(statuses: Iterable[NodeStatus], *, reached: int, recorded: int) -> bool:
    """Return whether the world has ``reached`` a height without a follower, which the ``recorded`` one conceals.

    Nodes get the recorded height in their settings. A follower that is cut off then leaves its Service.
    """
    return any(
        recorded <= status.network_height + MAX_MISSED_BLOCKS < reached for status in statuses if _has_outage(status)
    )


def _has_outage(status: NodeStatus) -> bool:
    progress = status.progress
    return "validator" not in status.roles and progress is not None and progress.stalled and progress.state == NO_QUORUM
