"""The recovery point reaches the nodes without a restart, and the status reports only the blocks in the bucket."""

import pytest

from agentworld_core.planning.node_config import NodeSettings
from tests.unit.operator.buckets import NEW, settings
from tests.unit.operator.harness import Harness, running


def applied_ms(harness: Harness) -> int:
    return NodeSettings.from_dict(settings(harness)).recovery_point_ms


@pytest.mark.parametrize("genesis", [{}, {"rules": 5}], ids=["new", "older"])
async def test_every_world_has_the_same_default_and_a_change_restarts_no_pod(genesis):
    harness = await running(1, storage={"objectStore": NEW}, genesis=genesis)
    assert "recoveryPoint" not in settings(harness)
    assert applied_ms(harness) == 30_000
    pods = harness.uids()

    await harness.edit(backup={"recoveryPoint": "90s"})
    assert harness.uids() == pods
    assert "recoveryPoint" not in harness.world["storage"], "no node has reported the setting yet"
    harness.nodes.recovery_point_ms = applied_ms(harness)
    await harness.settle()
    assert harness.world["storage"]["recoveryPoint"] == "1m30s"


async def test_status_says_how_long_the_bucket_of_a_restore_is_needed():
    harness = await running(1)
    for blocks, expected in {65: (65, "1h5m"), 0: (None, None)}.items():
        harness.nodes.bucket_needed_blocks = blocks
        await harness.settle()
        storage = harness.world["storage"]
        assert (storage.get("bucketNeededBlocks"), storage.get("bucketNeededFor")) == expected


async def test_height_is_kept_during_an_outage_but_not_for_a_bucket_without_blocks():
    harness = await running(1, storage={"objectStore": NEW})
    nodes = harness.nodes
    nodes.height, nodes.bucket_height = 9, 7
    await harness.settle()
    nodes.bucket_height, nodes.bucket_problem, nodes.other_worlds = 0, "is unreachable", None
    await harness.settle()
    assert harness.world["storage"]["bucketHeight"] == 7
    nodes.bucket_problem, nodes.other_worlds = "has denied the upload", ()
    await harness.settle()
    assert harness.world["storage"]["bucketHeight"] == 0
