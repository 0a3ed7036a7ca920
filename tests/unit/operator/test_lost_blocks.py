"""Tests of a world that has lost all of its volumes.

The operator records the height that the world has reached and passes it to the nodes, so that they do not start a
second history. The World's conditions say how to recover.
"""

from __future__ import annotations

import json

import pytest

from tests.unit.operator.fake_nodes import FakeNodes
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_adoption import delete, do_as_told


def told(harness: Harness) -> int:
    """Return the reached height in the node settings. It keeps nodes without blocks from voting."""
    settings = json.loads(harness.kube.read("ConfigMap", "aurora-config")["data"]["settings.json"])
    return int(settings.get("reached", 0))


async def with_blocks(height: int = 411) -> Harness:
    harness = await running(4)
    assert told(harness) == 0, "a new world begins at once"
    harness.nodes.commit(height - harness.nodes.height)
    await harness.settle()
    return harness


def lose_all(harness: Harness) -> None:
    """Let every node start with an empty volume."""
    harness.nodes.height = 0
    harness.nodes.slow_sync = [f"aurora-{number}" for number in range(4)] + ["aurora-gateway-0"]


async def test_a_world_without_volumes_says_that_its_blocks_are_lost_and_which() -> None:
    harness = await with_blocks()
    assert told(harness) > 0
    assert len(harness.nodes.restarts) == 5, "telling the nodes replaces no pod"
    lose_all(harness)
    await harness.settle()
    for condition in ("Ready", "QuorumAvailable"):
        assert harness.condition("World", "aurora", condition) == ("False", "BlocksLost")
    assert harness.condition("World", "aurora", "Degraded") == ("True", "BlocksLost")
    assert "all nodes have lost their blocks, up to 411" in harness.message("World", "aurora", "Ready")
    assert len(harness.events("BlocksLost")) == 1
    assert harness.world["head"]["height"] == 411
    harness.nodes.slow_sync, harness.nodes.height = [], 411
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")


async def test_nodes_of_a_world_that_was_deleted_and_applied_again_are_told_before_they_start() -> None:
    harness = await with_blocks()
    await delete(harness)
    lose_all(harness)
    harness.apply("World", "aurora", validators={"replicas": 4})
    await harness.settle()
    do_as_told(harness)
    before = len(harness.nodes.restarts)
    while len(harness.nodes.restarts) == before:
        await harness.once()
    assert told(harness) > 0
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("False", "BlocksLost")


async def test_a_pod_that_is_refused_again_and_again_has_the_height_noted_once() -> None:
    harness = await with_blocks()
    harness.kube.forbidden = ["create Pod aurora-2"]
    harness.kube.remove("Pod", "aurora-2")
    await harness.once()
    assert told(harness) == 411
    harness.nodes.commit(100)
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ObjectsRefused")
    assert told(harness) == 411


@pytest.mark.parametrize("noted", ["", "many"])
async def test_one_node_that_claims_a_height_does_not_keep_a_new_world_from_beginning(noted: str) -> None:
    harness = await running(4)
    harness.kube.merge("ConfigMap", "aurora-genesis", {"metadata": {"annotations": {"agentworld.dev/reached": noted}}})
    harness.nodes.claims = {"aurora-2": 10**9}
    await harness.settle()
    assert harness.world["head"]["height"] == 0
    assert told(harness) == 0


def older_volume(harness: Harness, height: int) -> None:
    """Simulate that one validator returns with blocks up to ``height``, and that the others sync from it."""
    harness.nodes.slow_sync, harness.nodes.height = [], height


@pytest.mark.slow
async def test_an_older_copy_of_the_blocks_does_not_become_the_world_until_a_person_says_so() -> None:
    harness = await with_blocks()
    lose_all(harness)
    for name in [f"aurora-{number}" for number in range(4)]:
        harness.kube.remove("Pod", name)
    await harness.settle()
    assert told(harness) == 411, "nodes are told the newest height before they start"
    older_volume(harness, 400)
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("False", "BlocksLost")
    says = harness.message("World", "aurora", "Ready")
    assert "all nodes have lost the blocks from 401 to 411" in says
    for wrong in ("399", "411", "yes", ""):
        harness.kube.merge("World", "aurora", {"metadata": {"annotations": {"agentworld.dev/continue-at": wrong}}})
        await harness.settle()
        assert told(harness) == 411
    command = says[says.index("kubectl -n default annotate") :]
    assert command == "kubectl -n default annotate --overwrite aw/aurora agentworld.dev/continue-at=400"
    harness.kube.merge("World", "aurora", {"metadata": {"annotations": {"agentworld.dev/continue-at": "400"}}})
    before = len(harness.kube.writes)
    await harness.settle()
    assert told(harness) == 400
    written = harness.kube.writes[before:]
    assert written.index("status World aurora") < written.index("patch ConfigMap aurora-genesis"), "it may be killed"
    assert harness.world["head"]["height"] == 400
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert "agentworld.dev/continue-at" not in harness.kube.read("World", "aurora")["metadata"]["annotations"]


@pytest.mark.slow
async def test_while_blocks_are_made_the_height_is_noted_for_nodes_that_start_alone() -> None:
    harness = await with_blocks()
    noted = told(harness)
    for _ in range(5):
        harness.nodes.commit(100)
        await harness.settle()
    assert told(harness) == noted
    harness.kube.remove("Pod", "aurora-2")
    await harness.settle()
    assert told(harness) == 911


@pytest.mark.slow
async def test_the_height_is_not_noted_for_a_validator_that_is_not_to_start() -> None:
    harness = await with_blocks()
    harness.kube.merge("Validator", "aurora-3", {"spec": {"suspend": True}})
    await harness.settle()
    noted = told(harness)
    harness.nodes.commit(100)
    await harness.settle()
    assert told(harness) == noted
    harness.kube.merge("Validator", "aurora-3", {"spec": {"suspend": False}})
    await harness.settle()
    assert told(harness) == 511


@pytest.mark.slow
async def test_what_the_manual_says_begins_a_new_world_under_another_genesis() -> None:
    """The steps: ``kubectl delete aw aurora``, ``kubectl delete secret,configmap,pvc -l …``, apply the World again."""
    harness = await with_blocks()
    lost = harness.world["genesisHash"]
    await delete(harness)
    for kind in ("Secret", "ConfigMap", "PersistentVolumeClaim"):
        for name in harness.kube.names(kind):
            assert harness.kube.read(kind, name)["metadata"]["labels"]["agentworld.dev/world"] == "aurora"
            harness.kube.remove(kind, name)
    harness.nodes = FakeNodes(harness.kube)
    harness.restart()
    harness.apply("World", "aurora", validators={"replicas": 4})
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert harness.world["genesisHash"] != lost
    assert told(harness) == 0
