"""The upgrade of a World whose pods run a release that cannot be upgraded by a rolling update."""

from typing import Any

import pytest

from agentworld_operator.reconcile.releases import is_supported
from tests.unit.operator.harness import Harness, built_once, running
from tests.unit.operator.test_access import APPLIED, accepting, condition, entry

REQUIRED = "HibernationRequired"
OLD, NEW = "node:1", "node:2"
PODS = ["aurora-0", "aurora-1", "aurora-gateway-0"]


@built_once
async def with_blocks(**spec: Any) -> Harness:
    """Return a running World that has committed five blocks."""
    harness = await running(2, **spec)
    harness.nodes.commit(5)
    await harness.settle()
    return harness


async def upgraded(release: str, **spec: Any) -> Harness:
    """Return a World whose nodes report a release, under a new operator that has not reconciled it yet."""
    harness = await with_blocks(**spec)
    harness.nodes.releases = {node.image: release for node in harness.nodes.nodes.values()}
    harness.image = NEW
    harness.restart()
    return harness


def images(harness: Harness) -> set[str]:
    return {obj["spec"]["containers"][0]["image"] for key, obj in harness.kube.objects.items() if key[0] == "Pod"}


def crash(harness: Harness, name: str) -> None:
    """Put a pod into a crash loop. It lasts until the next step of the nodes."""
    harness.nodes.unreachable.append(name)
    container = {"name": "node", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    harness.kube.merge("Pod", name, {"status": {"containerStatuses": [container]}})


async def hibernate_and_wake(harness: Harness) -> None:
    await harness.edit(hibernated=True)
    assert (harness.uids(), harness.world["phase"]) == ({}, "Hibernated")
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"
    await harness.edit(hibernated=False)


@pytest.mark.parametrize(
    ("version", "expected"),
    [("0.6.0", False), ("", False), ("0.7.0", True), ("0.8.0.dev1+own", True), ("0.10.0", True), ("1.0.0", True)],
)
def test_releases_are_compared_as_numbers(version, expected):
    assert is_supported(version) is expected


async def test_a_world_of_the_oldest_supported_release_is_rolled():
    harness = await upgraded("0.7.0")
    await harness.settle()
    assert (images(harness), harness.world["phase"]) == ({NEW}, "Ready")
    assert harness.events(REQUIRED) == []


@pytest.mark.parametrize(("version", "is_signed"), [("0.6.0", True), ("0.1.0", False), ("", True)])
async def test_an_unsupported_world_keeps_running_until_it_is_hibernated(version, is_signed):
    harness = await upgraded(version)
    harness.nodes.unsigned = [] if is_signed else PODS
    pods, claims, before = harness.uids(), harness.uids("PersistentVolumeClaim"), harness.world
    harness.apply("World", "aurora", logging={"level": "debug"})
    config = harness.kube.read("ConfigMap", "aurora-config")["data"]
    for _ in range(10):  # twice as long as any deadline
        await harness.once()
        harness.now_ms += 120_000

    assert (harness.uids(), images(harness)) == (pods, {OLD})
    assert harness.kube.read("ConfigMap", "aurora-config")["data"] == config
    assert harness.world["phase"] == "Degraded"
    statuses = {"Degraded": "True", "Stalled": "True", "Ready": "Unknown", "Progressing": "False"}
    for kind, status in statuses.items():
        assert harness.condition("World", "aurora", kind) == (status, REQUIRED)
    assert harness.condition("Validator", "aurora-0", "Ready") == ("Unknown", REQUIRED)
    assert harness.message("World", "aurora", "Degraded") == (
        f"these pods run release {version or 'unknown'}, which cannot be upgraded while it runs: {', '.join(PODS)}. No"
        " pod is replaced or created. Set spec.hibernated to true, wait until the pods have stopped, and set it back"
        " to false. The World keeps its data"
    )

    harness.nodes.unsigned = []
    await hibernate_and_wake(harness)
    assert (images(harness), harness.world["phase"]) == ({NEW}, "Ready")
    assert harness.uids("PersistentVolumeClaim") == claims
    assert (harness.world["genesisHash"], harness.world["head"]["height"]) == (before["genesisHash"], 5)


def remove_access_files(harness: Harness) -> None:
    """Make a World look like an open one of release 0.6.0, whose pods have no access file and no internal port."""
    for name, node in harness.nodes.nodes.items():
        node.access, pod = None, harness.kube.objects["Pod", "default", name]["spec"]
        (container,) = pod["containers"]
        container["args"] = container["args"][:3]
        container["ports"] = [port for port in container["ports"] if port["name"] != "internal"]
        pod["volumes"] = [volume for volume in pod["volumes"] if volume["name"] != "access"]
    for name in ("access", "internal", "token-default"):
        harness.kube.remove("Secret", f"aurora-{name}")


async def test_an_open_world_says_that_it_is_open_and_wakes_up_closed():
    harness = await upgraded("0.6.0", gateway={"service": {"type": "NodePort", "loadBalancerEndsTls": True}})
    remove_access_files(harness)
    await harness.settle()
    assert (images(harness), condition(harness, "Degraded")) == ({OLD}, ("True", REQUIRED))
    assert condition(harness, "ExposedUnprotected") == ("True", "NoAccessControl")
    assert "every client and peer is admitted" in harness.message("World", "aurora", "AccessApplied")

    await hibernate_and_wake(harness)
    assert (images(harness), condition(harness), condition(harness, "Ready")) == ({NEW}, APPLIED, APPLIED)
    assert accepting(harness, entry(harness, "aurora-token-default")) == PODS
    policies = [node.access for node in harness.nodes.nodes.values()]
    assert {(policy.clients.anonymous, policy.peers) for policy in policies} == {("None", "Members")}


async def test_an_unsigned_status_of_a_supported_release_is_ignored():
    harness = await running(4)
    harness.nodes.unsigned = ["aurora-1"]
    await harness.once()
    assert harness.world["validators"]["summary"] == "3/4"
    assert harness.condition("World", "aurora", "Degraded")[1] != REQUIRED


async def test_an_unsupported_node_of_another_world_at_the_address_of_a_pod_holds_nothing(monkeypatch):
    harness = await running(4)
    answer = harness.nodes.status

    async def with_stranger(address: str) -> dict[str, Any]:
        status = await answer(address)
        return status | {"version": "0.6.0", "genesis_hash": "0" * 64} if status["node_id"] == "aurora-1" else status

    monkeypatch.setattr(harness.nodes, "status", with_stranger)
    await harness.once()
    assert harness.world["validators"]["summary"] == "3/4"
    assert harness.condition("World", "aurora", "Degraded")[1] != REQUIRED


@pytest.mark.quick
async def test_no_new_node_starts_beside_unsupported_ones():
    harness = await upgraded("0.6.0")
    harness.kube.remove("Pod", "aurora-1")
    crash(harness, "aurora-0")
    pods = harness.uids()
    await harness.edit(validators={"replicas": 3}, observers={"replicas": 1})
    assert (harness.uids(), images(harness)) == (pods, {OLD})


async def test_the_release_stays_known_when_the_nodes_are_silent_and_the_operator_restarts():
    harness = await upgraded("0.6.0")
    pods = harness.uids()
    await harness.once()
    for name in PODS:
        crash(harness, name)
    harness.restart()
    await harness.settle()
    assert harness.uids() == pods
    assert harness.condition("World", "aurora", "Degraded") == ("True", REQUIRED)


@pytest.mark.parametrize(("release", "image"), [("0.6.0", OLD), ("0.7.0", NEW)])
async def test_the_rollout_does_not_start_while_the_release_is_unknown(release, image):
    harness = await upgraded(release)
    harness.nodes.unreachable = [*PODS]
    harness.kube.remove("Pod", "aurora-1")
    pods = harness.uids()
    await harness.settle()
    assert (harness.uids(), images(harness)) == (pods, {OLD})
    assert harness.outcome.requeue_seconds is not None

    harness.nodes.unreachable = []
    await harness.settle()
    assert images(harness) == {image}


async def test_network_policies_are_repaired_while_the_release_is_unknown():
    harness = await upgraded("0.7.0")
    harness.nodes.unreachable, policies = [*PODS], [*harness.uids("NetworkPolicy")]
    harness.kube.remove("NetworkPolicy", policies[0])
    await harness.once()
    assert sorted(harness.uids("NetworkPolicy")) == sorted(policies)


@pytest.mark.parametrize("crashed", [["aurora-1"], PODS])
async def test_a_crashed_pod_of_a_supported_release_is_repaired(crashed):
    harness = await upgraded("0.7.0")
    for name in crashed:
        crash(harness, name)
    await harness.reconcile()
    assert "aurora-1" not in harness.uids()
    harness.nodes.unreachable = []
    await harness.settle()
    assert (images(harness), harness.world["phase"]) == ({NEW}, "Ready")


async def test_a_world_that_is_woken_early_waits_for_the_last_unsupported_pod():
    harness = await upgraded("0.6.0")
    await harness.once()
    terminating = harness.kube.read("Pod", "aurora-0")
    await harness.edit(hibernated=True)
    harness.kube.objects["Pod", "default", "aurora-0"] = terminating
    harness.kube.merge("Pod", "aurora-0", {"metadata": {"deletionTimestamp": harness.kube.time, "finalizers": ["a/b"]}})
    harness.apply("World", "aurora", hibernated=False)
    harness.restart()
    await harness.reconcile()
    assert [*harness.uids()] == ["aurora-0"]
    assert harness.kube.read("Deployment", "aurora-gateway")["spec"]["replicas"] == 0

    del harness.kube.objects["Pod", "default", "aurora-0"]
    await harness.settle()
    assert (images(harness), harness.world["phase"]) == ({NEW}, "Ready")


@pytest.mark.parametrize("image", [{"tag": "stable"}, {"digest": "sha256:" + "0" * 64}])
async def test_a_world_that_pins_an_unsupported_image_is_told_to_change_it(image):
    harness = await upgraded("0.6.0", image=image)
    await harness.settle()
    assert "change or remove spec.image" in harness.message("World", "aurora", "Degraded")

    pods = harness.uids()
    await harness.edit(image=None)
    assert harness.uids() == pods
    await hibernate_and_wake(harness)
    assert (images(harness), harness.world["phase"]) == ({NEW}, "Ready")


async def test_an_unsupported_default_image_points_to_the_chart():
    harness = await upgraded("0.6.0")
    harness.image = OLD
    harness.restart()
    await harness.settle()
    assert "the Helm value node.image" in harness.message("World", "aurora", "Degraded")


async def test_a_validator_cannot_prevent_its_revocation_by_reporting_an_unsupported_release():
    harness = await running(4)
    harness.nodes.nodes["aurora-1"].image = "forged"
    harness.nodes.releases = {"forged": "0.6.0"}
    key_id = harness.nodes.nodes["aurora-1"].active
    harness.apply("MembershipKey", "aurora-1", revoked=[{"keyId": key_id}])
    await harness.settle()
    assert key_id in harness.nodes.nodes["aurora-0"].revoked
