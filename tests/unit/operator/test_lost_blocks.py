"""Tests of a world that has lost all of its volumes.

The operator records the height that the world has reached and passes it to the nodes, so that they do not start a
second history. The World's conditions say how to recover.
"""

from __future__ import annotations

import json

import pytest

from tests.unit.operator.fake_nodes import FakeNodes
from tests.unit.operator.harness import Harness, built_once, mentioning, running
from tests.unit.operator.test_adoption import adopt_as_suggested, delete


def recorded_height(harness: Harness) -> int:
    """Return the reached height in the node settings. It keeps nodes without blocks from voting."""
    settings = json.loads(harness.kube.read("ConfigMap", "aurora-config")["data"]["settings.json"])
    return int(settings.get("reached", 0))


@built_once
async def with_blocks(height: int = 411) -> Harness:
    harness = await running(4)
    assert recorded_height(harness) == 0, "a new world begins at once"
    harness.nodes.commit(height - harness.nodes.height)
    await harness.settle()
    return harness


def lose_all(harness: Harness) -> None:
    """Let every node start with an empty volume."""
    harness.nodes.height = 0
    harness.nodes.slow_sync = [f"aurora-{number}" for number in range(4)] + ["aurora-gateway-0"]


async def test_loss_of_all_volumes_is_reported_with_the_lost_height(text_snapshot):
    harness = await with_blocks()
    assert recorded_height(harness) > 0
    assert len(harness.nodes.restarts) == 5, "telling the nodes replaces no pod"
    await harness.once()  # the operator now remembers the healthy world
    lose_all(harness)
    await harness.settle()
    for condition in ("Ready", "QuorumAvailable"):
        assert harness.condition("World", "aurora", condition) == ("False", "BlocksLost")
    assert harness.condition("World", "aurora", "Degraded") == ("True", "BlocksLost")
    assert mentioning(harness.message("World", "aurora", "Ready"), "411") == text_snapshot
    assert len(harness.events("BlocksLost")) == 1
    assert harness.world["head"]["height"] == 411
    harness.nodes.slow_sync, harness.nodes.height = [], 411
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")


async def test_nodes_of_an_adopted_world_get_the_reached_height_before_they_start():
    harness = await with_blocks()
    await delete(harness)
    lose_all(harness)
    await harness.edit(validators={"replicas": 4})
    adopt_as_suggested(harness)
    before = len(harness.nodes.restarts)
    while len(harness.nodes.restarts) == before:
        await harness.once()
    assert recorded_height(harness) > 0
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("False", "BlocksLost")


async def test_height_is_recorded_only_once_while_a_pod_is_repeatedly_rejected():
    harness = await with_blocks()
    harness.kube.forbidden = ["create Pod aurora-2"]
    harness.kube.remove("Pod", "aurora-2")
    await harness.once()
    assert recorded_height(harness) == 411
    harness.nodes.commit(100)
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ObjectsRefused")
    assert recorded_height(harness) == 411


@pytest.mark.parametrize("noted", ["", "many"])
async def test_height_claimed_by_a_single_node_is_not_recorded(noted):
    harness = await running(4)
    harness.kube.merge("ConfigMap", "aurora-genesis", {"metadata": {"annotations": {"agentworld.dev/reached": noted}}})
    harness.nodes.claimed_heights = {"aurora-2": 10**9}
    await harness.settle()
    assert harness.world["head"]["height"] == 0
    assert recorded_height(harness) == 0


def restore_older_volume(harness: Harness, height: int) -> None:
    """Simulate that one validator returns with blocks up to ``height``, and that the others sync from it."""
    harness.nodes.slow_sync, harness.nodes.height = [], height


async def test_world_continues_from_older_blocks_only_with_the_continue_at_annotation(text_snapshot):
    harness = await with_blocks()
    lose_all(harness)
    for name in [f"aurora-{number}" for number in range(4)]:
        harness.kube.remove("Pod", name)
    await harness.settle()
    assert recorded_height(harness) == 411, "nodes are told the newest height before they start"
    restore_older_volume(harness, 400)
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("False", "BlocksLost")
    says = harness.message("World", "aurora", "Ready")
    assert mentioning(says, "401", "411") == text_snapshot
    for wrong in ("399", "411", "yes", ""):
        harness.kube.merge("World", "aurora", {"metadata": {"annotations": {"agentworld.dev/continue-at": wrong}}})
        await harness.settle()
        assert recorded_height(harness) == 411
    command = says[says.index("kubectl -n default annotate") :]
    assert command == "kubectl -n default annotate --overwrite aw/aurora agentworld.dev/continue-at=400"
    harness.kube.merge("World", "aurora", {"metadata": {"annotations": {"agentworld.dev/continue-at": "400"}}})
    before = len(harness.kube.writes)
    await harness.settle()
    assert recorded_height(harness) == 400
    written = harness.kube.writes[before:]
    assert written.index("status World aurora") < written.index("patch ConfigMap aurora-genesis"), "it may be killed"
    assert harness.world["head"]["height"] == 400
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert "agentworld.dev/continue-at" not in harness.kube.read("World", "aurora")["metadata"]["annotations"]


async def test_height_is_recorded_when_a_pod_starts_but_not_for_every_block():
    harness = await with_blocks()
    noted = recorded_height(harness)
    for _ in range(5):
        harness.nodes.commit(100)
        await harness.once()
        harness.now_ms += 55_000
    assert recorded_height(harness) == noted
    harness.kube.remove("Pod", "aurora-2")
    await harness.once()
    assert recorded_height(harness) == 911


async def test_height_is_not_recorded_for_a_suspended_validator():
    harness = await with_blocks()
    harness.kube.merge("Validator", "aurora-3", {"spec": {"suspend": True}})
    await harness.settle()
    noted = recorded_height(harness)
    harness.nodes.commit(100)
    await harness.passes(2)
    assert recorded_height(harness) == noted
    harness.kube.merge("Validator", "aurora-3", {"spec": {"suspend": False}})
    await harness.once()
    assert recorded_height(harness) == 511


async def test_documented_reset_starts_a_new_world_with_a_new_genesis():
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
    await harness.edit(validators={"replicas": 1})
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert harness.world["genesisHash"] != lost
    assert recorded_height(harness) == 0
