"""Rolling updates under traffic: pods are replaced one at a time, and no action fails."""

import asyncio
import itertools
from collections.abc import Iterator

import pytest

from agentworld_client.gateway import GatewayClient
from agentworld_client.keys import generate
from agentworld_core.ids import peer_id_of
from tests.e2e.kube import (
    TIMEOUT_SECONDS,
    Body,
    Cluster,
    RunningWorld,
    four_validators,
    own_container,
    world,
)
from tests.e2e.test_faults import checked_traffic, wait_for_commit


@pytest.fixture(scope="module")
def tide(cluster: Cluster) -> Iterator[RunningWorld]:
    with four_validators(cluster, "tide") as running:
        yield running


def uids(tide: RunningWorld) -> set[str]:
    """Return the uids of the current validator pods."""
    return {uid for uid, _ in tide.pod_identities().values()}


def is_rolled(tide: RunningWorld, before: set[str]) -> bool:
    """Return whether all four validator pods were replaced and the World reports the rollout as complete."""
    progress = tide.namespace.condition("aw", tide.name, "Progressing")
    return len(uids(tide) - before) == 4 and progress.get("reason") == "AsExpected"


def wait_rolled(tide: RunningWorld, before: set[str]) -> float:
    """Wait until the rollout is complete, and return the elapsed seconds."""
    return tide.wait("all pods are replaced", lambda: is_rolled(tide, before), seconds=2 * TIMEOUT_SECONDS)


async def longest_block_gap(url: str, after: int) -> float:
    """Return the longest gap in seconds between the timestamps of consecutive blocks, from height ``after`` on."""
    times: list[int] = []
    async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
        while bundles := await client.blocks(after + len(times)):
            times += [bundle.block.timestamp_ms for bundle in bundles]
    return max(later - earlier for earlier, later in itertools.pairwise(times)) / 1000


def test_new_resource_requests_replace_one_pod_at_a_time_and_fail_no_action(aurora):
    namespace, before, counts = aurora.namespace, uids(aurora), set[int]()

    def list_pods() -> list[Body]:
        return namespace.find("pods", "agentworld.dev/world=aurora,agentworld.dev/validator")

    def is_done() -> bool:
        counts.add(sum(pod["status"]["phase"] == "Running" for pod in list_pods()))
        return is_rolled(aurora, before)

    with checked_traffic(aurora) as traffic:
        namespace.patch("aw", "aurora", {"validators": {"template": {"resources": {"requests": {"cpu": "11m"}}}}})
        aurora.wait("all pods are replaced", is_done, seconds=2 * TIMEOUT_SECONDS)
    assert traffic.refused == []
    assert min(counts) >= 3
    assert [own_container(pod)["resources"]["requests"]["cpu"] for pod in list_pods()] == ["11m"] * 4
    aurora.wait_ready()


@pytest.mark.long
def test_image_resource_identity_and_port_changes_roll_out_without_failed_actions(tide, capsys):
    namespace, took, identity = tide.namespace, list[float](), generate()
    namespace.cluster.build_images("second", "node")
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "mine"}}
    namespace.apply({**secret, "stringData": {"identity.pem": identity.pem().decode()}})
    with checked_traffic(tide) as traffic:
        first, height = uids(tide), int(tide.status["head"]["height"])
        namespace.patch("aw", "tide", {"image": {"tag": "no-such-tag"}})
        tide.wait(
            "it says which image is missing",
            lambda: "no-such-tag" in namespace.condition("aw", "tide", "Degraded").get("message", ""),
        )
        wait_for_commit(tide, traffic)
        assert uids(tide) == first, "the gateway goes first, so no validator was lost to the image"
        namespace.patch("awv", "tide-2", {"identity": {"secretRef": {"name": "mine"}}})
        template = {"resources": {"requests": {"cpu": "11m"}}}
        namespace.patch("aw", "tide", {"image": {"tag": "second"}, "validators": {"template": template}})
        took.append(wait_rolled(tide, first))
        second = uids(tide)
        for pod in namespace.find("pods", "agentworld.dev/world=tide,agentworld.dev/validator"):
            container = own_container(pod)
            assert container["image"].endswith(":second")
            assert container["resources"]["requests"]["cpu"] == "11m"
        tide.wait("it has its identity", lambda: tide.node("tide-2").get("peer_id") == peer_id_of(identity.public_key))
        namespace.patch("aw", "tide", {"network": {"port": 4444}})
        took.append(wait_rolled(tide, second))
        wait_for_commit(tide, traffic)
    assert traffic.refused == []
    silence = asyncio.run(longest_block_gap(tide.gateway_url(), max(height, 1)))
    with capsys.disabled():
        print(f" rolls of {took[0]:.0f} and {took[1]:.0f} s, at most {silence:.1f} s without a block ", end="")


@pytest.mark.long
def test_rollout_and_scale_down_complete_when_the_operator_is_killed_at_each_step(tide):
    namespace = tide.namespace
    with checked_traffic(tide) as traffic:
        before = uids(tide)
        namespace.kubectl("annotate", "--overwrite", "aw", "tide", "agentworld.dev/restarted-at=now")
        assert tide.wait_killing_operator("all pods are replaced", lambda: is_rolled(tide, before), kinds="pods") > 0
        namespace.kubectl("scale", "aw/tide", "--replicas=3")

        def has_left() -> bool:
            return len(tide.validators()) == 3 and "tide-3" not in str(namespace.find("awv,awk"))

        assert tide.wait_killing_operator("one has left", has_left, kinds="pods,awv,awk") > 0
        wait_for_commit(tide, traffic)
    assert traffic.refused == []


@pytest.mark.long
def test_bad_image_does_not_replace_the_only_validator_when_the_pod_quota_is_full(namespace):
    quota = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "full"}, "spec": {"hard": {"pods": "2"}}}
    namespace.apply(quota, world("pond", validators={"replicas": 1}))
    pond = RunningWorld(namespace, "pond")
    pond.wait_ready()
    before = pond.pod_identities()

    def progress_mentions(text: str) -> bool:
        return text in namespace.condition("aw", "pond", "Progressing").get("message", "")

    namespace.patch("aw", "pond", {"image": {"tag": "no-such-tag"}})
    pond.wait("it says what it waits for", lambda: progress_mentions("one additional pod"))
    namespace.kubectl("delete", "resourcequota", "full")
    pond.wait("it says which image is missing", lambda: "no-such-tag" in str(pond.status["conditions"]))
    assert pond.pod_identities() == before
    assert namespace.is_true("aw", "pond", "Ready")
    namespace.patch("aw", "pond", {"image": None})
    pond.wait("all is as declared", lambda: namespace.condition("aw", "pond", "Progressing").get("status") == "False")
    assert pond.pod_identities() == before, "nothing has changed for it"
