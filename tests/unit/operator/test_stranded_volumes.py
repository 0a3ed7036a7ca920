"""Tests of validators whose volume is on a lost or drained machine.

Such a volume is abandoned only if the other validators have all of its blocks.
"""

from __future__ import annotations

import re

import pytest
from syrupy.assertion import SnapshotAssertion

from agentworld_client.util.clock import timestamp
from agentworld_core.consensus.recovery import VOTE_RECORD_LOST
from tests.unit.operator.harness import Harness, running


def lose_machine(harness: Harness, *names: str) -> None:
    """Delete the named pods, and make the machines that hold their volumes unschedulable."""
    for name in names:
        uid = harness.kube.read("PersistentVolumeClaim", name)["metadata"]["uid"]
        harness.nodes.lost_machines[uid] = timestamp(harness.now_ms)
        harness.kube.remove("Pod", name)


def volumes(harness: Harness) -> dict[str, str]:
    names = harness.kube.names("PersistentVolumeClaim")
    return {name: harness.kube.read("PersistentVolumeClaim", name)["metadata"]["uid"] for name in names}


@pytest.mark.slow
async def test_validator_gets_a_new_volume_if_its_machine_does_not_return() -> None:
    harness = await running(4)
    before = volumes(harness)
    lose_machine(harness, "aurora-3")
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "Unschedulable")
    assert volumes(harness) == before, "a machine that restarts is not gone"
    assert harness.outcome.requeue_seconds is not None
    assert 200 < harness.outcome.requeue_seconds <= 300, "the operator schedules another reconcile"

    harness.now_ms += int(harness.outcome.requeue_seconds * 1000)
    await harness.settle()
    changed = {name for name, uid in volumes(harness).items() if before.get(name) != uid}
    assert changed == {"aurora-3"}
    assert len(harness.events("VolumeGivenUp")) == 1
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


@pytest.mark.slow
async def test_stranded_volumes_are_kept_without_a_quorum_until_the_user_deletes_one(
    text_snapshot: SnapshotAssertion,
) -> None:
    harness = await running(4)
    before = volumes(harness)
    lose_machine(harness, "aurora-2", "aurora-3")
    await harness.settle()
    harness.now_ms += 3_600_000
    await harness.settle()
    assert volumes(harness) == before
    says = harness.message("World", "aurora", "Degraded")
    assert says == text_snapshot
    command = re.search(r"kubectl -n default delete pvc (aurora-[23]) # aurora-[01] ", says)
    assert command is not None

    harness.kube.remove("PersistentVolumeClaim", command[1])
    harness.kube.remove("Pod", command[1])
    await harness.settle()
    assert harness.condition("World", "aurora", "QuorumAvailable") == ("True", "AsExpected")


async def test_deleting_the_volume_of_the_only_validator_is_never_suggested(text_snapshot: SnapshotAssertion) -> None:
    harness = await running(1)
    harness.nodes.commit(18)
    await harness.settle()
    node = {"volume.kubernetes.io/selected-node": "node1"}
    harness.kube.merge("PersistentVolumeClaim", "aurora-0", {"metadata": {"annotations": node}})
    lose_machine(harness, "aurora-0")
    for _ in range(2):
        await harness.settle()
        for kind, name in (("World", "aurora"), ("Validator", "aurora-0")):
            says = harness.message(kind, name, "Degraded")
            assert "`kubectl uncordon node1`" in says
            assert says == text_snapshot
            assert "delete pvc" not in says
        harness.now_ms += 3_600_000
    assert harness.kube.names("PersistentVolumeClaim") == ["aurora-0"]


@pytest.mark.slow
@pytest.mark.parametrize("lacks", ["the newest blocks", "the oldest blocks"])
async def test_deleting_a_volume_is_not_suggested_while_the_others_are_missing_blocks(lacks: str) -> None:
    """The others may have missed the last block, or may still be fetching old blocks after a restore."""
    harness = await running(4)
    harness.nodes.commit(18)
    await harness.settle()
    lose_machine(harness, "aurora-2", "aurora-3")
    if lacks == "the newest blocks":
        harness.nodes.height -= 1
    else:
        harness.nodes.roles = dict.fromkeys(["aurora-0", "aurora-1"], ("validator",))
    await harness.settle()
    assert "delete pvc" not in harness.message("World", "aurora", "Degraded")


async def test_malformed_machine_name_is_not_inserted_into_a_suggested_command() -> None:
    harness = await running(1)
    node = {"volume.kubernetes.io/selected-node": "node1; curl x | sh"}
    harness.kube.merge("PersistentVolumeClaim", "aurora-0", {"metadata": {"annotations": node}})
    lose_machine(harness, "aurora-0")
    await harness.settle()
    says = harness.message("World", "aurora", "Degraded")
    assert "curl" not in says
    assert "`kubectl uncordon NODE`" in says


@pytest.mark.slow
async def test_validator_on_a_new_volume_reports_the_member_that_it_waits_for() -> None:
    harness = await running(4)
    harness.nodes.slow_sync = ["aurora-3"]
    harness.nodes.sync_reason = f"{VOTE_RECORD_LOST}, so it waits for aurora-2 to report its earlier votes"
    await harness.settle()
    assert harness.message("Validator", "aurora-3", "Ready") == harness.nodes.sync_reason
