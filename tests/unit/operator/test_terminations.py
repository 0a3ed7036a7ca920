"""Each unplanned end of a node's container or pod leaves one warning, and a row in the World's status."""

from typing import Any

import pytest

from agentworld_cli.kubectl.status import build_world_state
from agentworld_core.manifests.statuses import MAX_TERMINATIONS
from agentworld_operator.errors import KubernetesError
from agentworld_util.clock import timestamp
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.operating import operating, reconciled
from tests.unit.operator.test_world_metrics import samples

HOUR_MS = 3_600_000
BY_KUBELET = "TerminationByKubelet"
EVICTED = {"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: memory. "}


def restarted(at_ms: int, *, count: int = 1, name: str = "node", **ending: Any) -> dict[str, Any]:
    """Return the status of a pod whose container had run for an hour, and now runs again."""
    times = {"startedAt": timestamp(at_ms - HOUR_MS), "finishedAt": timestamp(at_ms)}
    container = {
        "name": name,
        "started": True,
        "restartCount": count,
        "state": {"running": {"startedAt": timestamp(at_ms)}},
        "lastState": {"terminated": {"reason": "OOMKilled", "exitCode": 137, **times, **ending}},
    }
    return {"containerStatuses": [container]}


def disrupted(at_ms: int, reason: str, message: str = "") -> dict[str, Any]:
    condition = {"type": "DisruptionTarget", "status": "True", "reason": reason, "lastTransitionTime": timestamp(at_ms)}
    return {"conditions": [condition | {"message": message}]}


async def report(harness: Harness, pod: str, status: dict[str, Any]) -> None:
    """Let the kubelet report a status, which this operator and its successor both see."""
    harness.kube.merge("Pod", pod, {"status": status})
    for _ in range(2):
        await harness.reconcile()
        harness.now_ms += 1000
        harness.restart()


def rows(harness: Harness) -> list[tuple[str, str]]:
    return [(row["pod"], row["reason"]) for row in harness.world.get("terminations", [])]


@pytest.mark.parametrize(
    ("prefix", "template"),
    [("aurora-1", "Validator aurora-1"), ("aurora-gateway", "spec.gateway"), ("aurora-observer", "spec.observers")],
)
async def test_each_oom_kill_of_any_node_is_reported_once(prefix, template):
    harness = await running(2, observers={"replicas": 1})
    pod = next(name for name in harness.kube.names("Pod") if name.startswith(prefix))
    for count in (1, 2):
        harness.now_ms += HOUR_MS
        await report(harness, pod, restarted(harness.now_ms, count=count))
        assert len(harness.events("OutOfMemory")) == count
    assert all(word in harness.events("OutOfMemory")[1] for word in (pod, template, "resources.limits.memory"))
    assert rows(harness) == [(pod, "OutOfMemory")]
    await harness.settle()
    assert rows(harness) == [(pod, "OutOfMemory")]


async def test_kill_is_not_reported_again_after_its_event_has_expired():
    harness = await running(2)
    await report(harness, "aurora-1", restarted(harness.now_ms))
    for name in harness.kube.names("Event"):
        harness.kube.remove("Event", name)
    harness.kube.writes.clear()
    await harness.reconcile()
    assert harness.kube.writes == []


@pytest.mark.parametrize("kill_before", [True, False])
@pytest.mark.parametrize("write", [1, 2, 3])
async def test_eviction_is_reported_once_wherever_the_operator_is_killed(write, kill_before):
    harness = await running(2)
    harness.kube.kill_at, harness.kube.kill_before = len(harness.kube.writes) + write, kill_before
    await report(harness, "aurora-1", EVICTED)
    await harness.settle()
    (event,) = harness.events("PodEvicted")
    assert "low on resource: memory" in event
    assert harness.condition("Validator", "aurora-1", "Ready") == ("True", "Voting")
    await report(harness, "aurora-1", EVICTED)
    assert len(harness.events("PodEvicted")) == 2


@pytest.mark.parametrize(
    ("disruption", "message", "reason", "cause"),
    [
        ("EvictionByEvictionAPI", "", "PodDisrupted", "EvictionByEvictionAPI"),
        ("PreemptionByScheduler", "", "PodDisrupted", "PreemptionByScheduler"),
        ("", "", "PodEvicted", "ephemeral-storage"),
        (BY_KUBELET, "The node was low on resource: memory. ", "PodEvicted", "low on resource: memory"),
        (BY_KUBELET, "The node had condition: [DiskPressure]. ", "PodEvicted", "DiskPressure"),
        (BY_KUBELET, "Pod was terminated in response to imminent node shutdown.", "PodDisrupted", "node shutdown"),
    ],
)
async def test_removal_is_reported_with_its_cause(disruption, message, reason, cause):
    harness = await running(2)
    conditions = disrupted(harness.now_ms, disruption, message) if disruption else {}
    # If the kubelet removes a pod and its node stops cleanly, the phase is Succeeded and the pod has no reason.
    phase = {"phase": "Succeeded"} if disruption in ("", BY_KUBELET) else {}
    await report(harness, "aurora-1", phase | conditions)
    (event,) = harness.events(reason)
    assert cause in event
    assert rows(harness) == [("aurora-1", reason)]


async def test_later_crash_does_not_hide_an_oom_kill():
    harness = await running(2)
    harness.apply("World", "aurora", paused=True)
    await report(harness, "aurora-1", restarted(harness.now_ms))
    await report(harness, "aurora-1", restarted(harness.now_ms, count=2, reason="Error", exitCode=3))
    (event,) = harness.events("NodeExited")
    assert "exit code 3" in event
    assert rows(harness) == [("aurora-1", "NodeExited"), ("aurora-1", "OutOfMemory")]


async def test_sidecars_and_planned_stops_are_not_reported():
    harness = await running(2)
    await report(harness, "aurora-1", restarted(harness.now_ms, name="mesh"))
    harness.kube.merge("Pod", "aurora-0", {"metadata": {"finalizers": ["example.com/hold"]}})
    harness.kube.remove("Pod", "aurora-0")
    stopped = restarted(harness.now_ms, reason="Completed", exitCode=0)
    await report(harness, "aurora-0", stopped | {"phase": "Succeeded"})
    assert rows(harness) == []


async def test_more_kills_than_the_status_can_list_are_each_reported_once():
    harness = await running(1, gateway={"replicas": MAX_TERMINATIONS + 1})
    pods = harness.kube.names("Pod")
    for pod in pods:
        harness.kube.merge("Pod", pod, {"status": restarted(harness.now_ms)})
    await report(harness, pods[0], {})
    assert len([write for write in harness.kube.writes if write.startswith("create Event aurora.end-")]) == len(pods)
    assert len(rows(harness)) == MAX_TERMINATIONS < len(pods)


async def test_refused_status_does_not_keep_an_evicted_pod_from_being_replaced():
    harness = await running(2)
    harness.kube.merge("Pod", "aurora-1", {"status": EVICTED})
    harness.kube.forbidden.append("status World aurora")
    with pytest.raises(KubernetesError, match="forbidden"):
        await harness.reconcile()
    assert "aurora-1" not in harness.kube.names("Pod")


async def test_new_operator_exports_the_restarts_and_the_time_of_a_kill():
    harness = await running(2)
    killed_ms = harness.now_ms
    await report(harness, "aurora-1", restarted(killed_ms, count=3))
    async with operating(harness) as operator:
        await reconciled(operator)
        (restarts,), (kill,) = samples(operator, "restarts"), samples(operator, "termination_timestamp_seconds")
    assert (restarts.labels, restarts.value) == ({"world": "default/aurora"}, 3)
    assert kill.labels == {"world": "default/aurora", "world_pod": "aurora-1", "reason": "OutOfMemory"}
    assert kill.value == killed_ms / 1000


@pytest.mark.parametrize("pod", ["aurora-0", "aurora-gateway-0"])
@pytest.mark.parametrize(
    ("ending", "cause"), [({}, "OOMKilled, exit code 137"), ({"reason": "Error", "exitCode": 1}, "Error, exit code 1")]
)
async def test_plugin_shows_the_cause_of_the_last_restart(pod, ending, cause):
    harness = await running(1)
    harness.kube.merge("Pod", pod, {"status": restarted(harness.now_ms, **ending)})
    pods = [harness.kube.read("Pod", name) for name in harness.kube.names("Pod")]
    state = build_world_state(harness.kube.read("World", "aurora"), [harness.kube.read("Validator", "aurora-0")], pods)
    remarks = {node.name: node.message for node in state.nodes if node.message}
    assert remarks == {pod: f"last restart at {timestamp(harness.now_ms)}: {cause}"}
