"""The status reports where a World's pods really run, and what to do if one waits for a dead Kubernetes node."""

from typing import Any

import pytest

from agentworld_cli.kubectl.status import build_world_state
from agentworld_control.conditions import MAX_MESSAGE_LENGTH, true
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.kube_nodes import ZONE_LABEL, KubeNode
from agentworld_operator.reconcile.kube_nodes import MAX_AGE_MS, KubeNodes
from agentworld_operator.status.dead_nodes import with_advice
from agentworld_util.clock import timestamp
from tests.unit.operator.fake_kube import FakeKube
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.parties import founder

pytestmark = pytest.mark.quick


TAINT = "kubectl taint node d node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


def add_node(kube: FakeKube, name: str, *, zone: str = "", ready: str = "True") -> None:
    kube.paths[f"/api/v1/nodes/{name}"] = {
        "metadata": {"name": name, "labels": {ZONE_LABEL: zone} if zone else {}},
        "status": {"conditions": [{"type": "Ready", "status": ready}]},
    }


def schedule(harness: Harness, pod: str, machine: str) -> None:
    """Bind a pod to a machine. Like the scheduler, this does not use an update, which could not change the spec."""
    stored = harness.kube.objects["Pod", "default", pod]
    stored["spec"] = {**stored["spec"], "nodeName": machine}


async def placed(machines: str, zones: str | None = None, **spec: Any) -> Harness:
    """Return a World with a validator on each of these one-letter machines, which are in these one-letter zones.

    A machine in the zone "-" has no label. Without ``zones``, the operator may not read Nodes.
    """
    harness = await running(len(machines), **spec)
    for number, machine in enumerate(machines):
        schedule(harness, f"aurora-{number}", machine)
        if zones is not None:
            add_node(harness.kube, machine, zone=zones[number].strip("-"))
    await harness.once()
    return harness


def tolerance(harness: Harness) -> tuple[str, str]:
    return harness.condition("World", "aurora", "FaultTolerant")


def explanation(harness: Harness) -> str:
    return harness.message("World", "aurora", "FaultTolerant")


def hang(harness: Harness, pod: str) -> None:
    """Make a pod Terminating forever, as on a dead machine."""
    harness.kube.merge("Pod", pod, {"metadata": {"finalizers": ["example.com/kubelet"]}})
    harness.kube.merge("Pod", pod, {"metadata": {"deletionTimestamp": timestamp(harness.now_ms)}})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machines", "zones", "reason"),
    [
        ("abcd", "wxyz", "AsExpected"),
        ("abcd", "----", "AsExpected"),
        ("abca", "xyzx", "SharedNode"),
        ("aabb", None, "SharedNode"),
        ("abcd", "xyzz", "SharedZone"),
        ("abcd", "xxxx", "SharedZone"),
        ("abcd", "xx--", "SharedZone"),
        ("abcd", "xyz-", "PlacementUnknown"),
        ("abcd", None, "PlacementUnknown"),
    ],
)
async def test_fault_tolerance_names_the_place_whose_loss_stops_the_world(machines, zones, reason, text_snapshot):
    harness = await placed(machines, zones)
    assert tolerance(harness) == ("True", reason)
    assert explanation(harness) == text_snapshot
    assert harness.world["phase"] == "Ready"
    notes = build_world_state(harness.kube.read("World", "aurora"), [], []).notes
    assert notes == (() if reason == "AsExpected" else (f"{reason}: {explanation(harness)}",))


@pytest.mark.slow
async def test_only_votes_that_are_present_can_be_spared():
    harness = await placed("aabbccd", "wwxxyyz")
    assert tolerance(harness) == ("True", "AsExpected")
    harness.apply("Validator", "aurora-6", suspend=True)
    await harness.settle()
    assert tolerance(harness) == ("True", "SharedNode")


@pytest.mark.slow
async def test_weights_count_instead_of_pods():
    harness = await placed("aabbccd", "wwxxyyz")
    harness.apply("Validator", "aurora-2", weight=2)
    await harness.settle()
    assert tolerance(harness) == ("True", "SharedNode")
    assert explanation(harness).startswith("the loss of Kubernetes node b (aurora-2, aurora-3) would")


@pytest.mark.slow
async def test_crash_fault_model_needs_only_three_zones():
    harness = await placed("abcde", "xxyyz", consensus={"faultModel": "Crash"})
    assert tolerance(harness) == ("True", "AsExpected")


@pytest.mark.slow
async def test_votes_of_other_parties_count_as_elsewhere():
    harness = await founder()
    add_node(harness.kube, "a", zone="x")
    schedule(harness, "aurora-0", "a")
    await harness.once()
    assert tolerance(harness) == ("True", "AsExpected")


@pytest.mark.slow
async def test_world_that_tolerates_no_failure_keeps_its_reason():
    assert tolerance(await placed("a", "x")) == ("False", "NoFaultTolerated")


@pytest.mark.slow
async def test_reason_outlasts_a_restart_and_ends_when_the_validator_has_moved():
    harness = await placed("abca", "wxyw")
    harness.kube.remove("Pod", "aurora-3")
    await harness.once()
    assert tolerance(harness) == ("True", "SharedNode")
    add_node(harness.kube, "d", zone="z")
    schedule(harness, "aurora-3", "d")
    await harness.settle()
    assert tolerance(harness) == ("True", "AsExpected")


@pytest.mark.slow
@pytest.mark.parametrize(("second", "reason"), [("a", "SharedNode"), ("e", "SharedZone"), ("b", "AsExpected")])
async def test_gateways_in_one_place_are_reported(second, reason):
    harness = await placed("abcd", "wxyz", gateway={"replicas": 2})
    add_node(harness.kube, "e", zone="w")
    schedule(harness, "aurora-gateway-0", "a")
    schedule(harness, "aurora-gateway-1", second)
    await harness.once()
    assert tolerance(harness) == ("True", reason)
    assert explanation(harness).startswith("all gateways run in") == (reason != "AsExpected")


@pytest.mark.slow
async def test_history_on_one_machine_is_reported():
    harness = await placed("aabbccd", "wwxxyyz")
    harness.nodes.roles = {f"aurora-{number}": ("validator",) for number in range(2, 7)}
    await harness.once()
    assert tolerance(harness) == ("True", "SharedNode")
    assert "all blocks (aurora-0, aurora-1) run in Kubernetes node a" in explanation(harness)


async def test_nodes_are_cached_and_survive_a_failed_request(monkeypatch):
    kube, cache, expected = FakeKube(), KubeNodes(), {"a": KubeNode(zone="x", is_ready=True)}
    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    pods = [{"metadata": {"name": name, "uid": name}, "spec": {"nodeName": "a"}, "status": status} for name in "pq"]
    add_node(kube, "a", zone="x")
    for now_ms in (0, MAX_AGE_MS - 1):
        assert await cache.read(kube, pods, now_ms=now_ms) == expected
    assert kube.reads.total() == 1

    async def fail(_path: str) -> bytes:
        raise KubernetesError("no response", status=0)

    with monkeypatch.context() as patch:
        patch.setattr(kube, "read_path", fail)
        assert await cache.read(kube, pods, now_ms=MAX_AGE_MS) == expected
    kube.paths.clear()
    assert await cache.read(kube, pods, now_ms=2 * MAX_AGE_MS) == {}, "the permission was withdrawn"


# Dead nodes


@pytest.mark.slow
@pytest.mark.parametrize("machines", ["abcd", "d"])
async def test_validator_on_a_dead_node_gets_advice_that_keeps_the_only_copy(machines, text_snapshot):
    harness, name = await placed(machines, "----"), f"aurora-{len(machines) - 1}"
    add_node(harness.kube, "d", ready="Unknown")
    harness.nodes.unreachable.append(name)
    hang(harness, name)
    harness.now_ms += 300_000
    await harness.once()
    for kind, resource, condition in (
        ("Validator", name, "Ready"),
        ("Validator", name, "Degraded"),
        ("World", "aurora", "Degraded"),
    ):
        message = harness.message(kind, resource, condition)
        assert message.count(TAINT) == 1
        assert ("do not run `kubectl delete node d`" in message) == (len(machines) == 1)
    assert harness.message("Validator", name, "Ready") == text_snapshot


@pytest.mark.slow
async def test_pod_that_hangs_on_a_working_node_gets_no_advice_to_taint_it():
    harness = await placed("abcd", "----")
    hang(harness, "aurora-3")
    harness.now_ms += 300_000
    await harness.once()
    assert harness.condition("Validator", "aurora-3", "Degraded") == ("True", "ProgressDeadlineExceeded")
    assert "taint" not in str([harness.world, harness.status("Validator", "aurora-3")])


@pytest.mark.slow
@pytest.mark.parametrize("pod", ["aurora-3", "aurora-gateway-0"])
async def test_hibernation_names_the_dead_node_even_if_nodes_cannot_be_read(pod):
    harness = await placed("abcd")
    schedule(harness, pod, "d")
    hang(harness, pod)
    harness.apply("World", "aurora", hibernated=True)
    outcome = await harness.once()
    assert "taint" not in harness.message("World", "aurora", "Reconciling"), "the kubelet still has time"
    assert outcome.requeue_seconds is not None
    assert outcome.requeue_seconds <= 30
    harness.now_ms += 30_000
    await harness.once()
    assert TAINT in harness.message("World", "aurora", "Reconciling")


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["", ".canary"])
async def test_rollout_names_the_dead_node_that_it_waits_for(suffix):
    harness = await running(4, gateway={"replicas": 0})
    harness.apply("World", "aurora", validators={"template": {"podLabels": {"new": "yes"}}})
    await harness.once()
    (canary,) = [name for name in harness.kube.names("Pod") if name.endswith(".canary")]
    pod = canary.removesuffix(".canary") + suffix
    schedule(harness, pod, "d")
    hang(harness, pod)
    harness.now_ms += 60_000
    await harness.once()
    assert harness.condition("World", "aurora", "Progressing") == ("True", "Rolling")
    assert TAINT in harness.message("World", "aurora", "Progressing")


@pytest.mark.slow
async def test_new_world_names_the_dead_node_that_holds_a_pod_of_its_predecessor():
    harness = await placed("d", deletionPolicy="Delete")
    hang(harness, "aurora-0")
    harness.kube.remove("World", "aurora")
    harness.apply("World", "aurora")
    harness.now_ms += 60_000
    await harness.settle()
    assert TAINT in harness.message("World", "aurora", "Reconciling")


def test_advice_is_complete_in_a_long_message_and_needs_the_whole_name():
    long = with_advice(true("Degraded", message="pod w-1. " + "x" * MAX_MESSAGE_LENGTH), {"w-1": "Do this"})
    assert (len(long.message), long.message.endswith(". Do this")) == (MAX_MESSAGE_LENGTH, True)
    other = true("Degraded", message="pods w-10 and w-1.canary")
    assert with_advice(other, {"w-1": "Do this"}) == other
