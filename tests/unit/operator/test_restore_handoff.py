"""Tests of restoring a World on an empty cluster from the Secret in which the CLI hands over keys and genesis."""

from __future__ import annotations

import dataclasses

import pytest

from agentworld_control.restore.handoff import RestoreHandoff
from agentworld_core.manifests.fields import read_spec
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_core.messages import Revocations
from agentworld_operator.plan.files import read_genesis
from tests.unit.operator.buckets import BACKUP, settings
from tests.unit.operator.harness import Harness, built_once, mentioning, running
from tests.unit.operator.test_key_backup import decrypted_backup

STORE = {"objectStore": {"bucket": "worlds", "endpoint": "http://minio:9000", "secretRef": {"name": "s3"}}}


@built_once
async def rotated(replicas: int) -> Harness:
    """Return a running World with a key backup, in which one validator has a second key."""
    harness = await running(replicas, backup=BACKUP)
    harness.kube.merge("MembershipKey", "aurora-1", {"spec": {"generation": 2}})
    await harness.settle()
    return harness


def hand_over(harness: Harness, handoff: RestoreHandoff) -> None:
    secret = handoff.manifest("aurora")
    harness.kube.put({**secret, "metadata": {**secret["metadata"], "namespace": "default"}})


async def restored(replicas: int = 2, *, height: int = 411) -> tuple[Harness, RestoreHandoff]:
    """Return an empty cluster that has the restore Secret of a lost world, and the content of that Secret."""
    before = await rotated(replicas)
    genesis = read_genesis(before.kube.read("ConfigMap", "aurora-genesis"))
    found = RestoreHandoff(
        genesis=genesis, kept=decrypted_backup(before), revocations=Revocations("aurora", ()), height=height
    )
    after = Harness()
    after.nodes.document, after.nodes.chain, after.nodes.height = genesis, before.nodes.chain, height
    hand_over(after, found)
    return after, found


async def test_world_is_restored_with_its_genesis_and_keys():
    harness, found = await restored()
    harness.apply("World", "aurora", validators={"replicas": 2}, storage=STORE, backup=BACKUP)
    await harness.once()
    config = harness.kube.read("ConfigMap", "aurora-genesis")
    assert read_genesis(config) == found.genesis
    assert config["metadata"]["annotations"]["agentworld.dev/reached"] == "411"
    assert "aurora-restored" not in harness.kube.names("Secret"), "it holds keys"
    assert len(harness.events("FormerWorldAdopted")) == 1
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    kept = decrypted_backup(harness)
    assert {name: key.signers.keys() for name, key in kept.keys.items()} == {
        name: key.signers.keys() for name, key in found.kept.keys.items()
    }
    assert kept.identities["aurora-1"].seed == found.kept.identities["aurora-1"].seed


async def test_point_in_time_restore_reads_the_old_prefix_and_writes_to_a_new_one():
    harness, _ = await restored()
    old, new = STORE["objectStore"], {**STORE["objectStore"], "prefix": "since-411"}
    restore = {"from": old, "height": 411}
    await harness.edit(validators={"replicas": 2}, storage={"objectStore": new}, restore=restore)
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    told = settings(harness)
    assert (told["restored"], told["storage"]["objectStore"]) == (restore, new)


async def test_rehearsal_reads_the_original_bucket_and_writes_to_none():
    harness, found = await restored()
    past = RestoreSpec(from_=read_spec(ObjectStoreSpec, STORE["objectStore"]), height=411)
    harness.kube.remove("Secret", "aurora-restored")
    hand_over(harness, dataclasses.replace(found, past=past))
    await harness.edit(validators={"replicas": 2})
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    told = settings(harness)
    assert told["restored"] == {"from": STORE["objectStore"], "height": 411}
    assert "objectStore" not in told


async def test_restore_without_a_bucket_reports_the_missing_field(text_snapshot):
    harness, _ = await restored()
    harness.apply("World", "aurora", validators={"replicas": 2})
    await harness.once()
    assert harness.condition("World", "aurora", "Ready") == ("False", "FormerWorld")
    assert mentioning(harness.message("World", "aurora", "Ready"), "spec.storage.objectStore") == text_snapshot
    assert "aurora-genesis" not in harness.kube.names("ConfigMap")


@pytest.mark.parametrize("before", [True, False])
@pytest.mark.parametrize("stride", [6, pytest.param(2, marks=pytest.mark.long)])
async def test_restore_completes_after_a_crash_at_any_write(*, before, stride):
    calm, found = await restored(4)
    calm.apply("World", "aurora", validators={"replicas": 4}, storage=STORE, backup=BACKUP)
    number, more = int(before), True
    while more:
        harness = calm.copy()
        harness.kube.kill_before, harness.kube.kill_at = before, len(calm.kube.writes) + 1 + number
        await harness.settle()
        more = harness.kube.kill_at is None
        number += stride
        assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected"), f"killed at write {number}"
        assert read_genesis(harness.kube.read("ConfigMap", "aurora-genesis")) == found.genesis
        assert decrypted_backup(harness).keys["aurora-1"].signers.keys() == {1, 2}
        assert "aurora-restored" not in harness.kube.names("Secret")


async def test_restore_secret_is_reported_as_too_late_if_a_new_world_has_started(text_snapshot):
    _, found = await restored()
    harness = await running(1)
    hand_over(harness, found)
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "FormerWorld")
    assert mentioning(harness.message("World", "aurora", "Degraded"), "agentworld restore --manifests") == text_snapshot
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")


async def test_membership_is_not_reconciled_until_the_nodes_have_restored_the_blocks():
    """The nodes start from the genesis, whose membership directory has since been superseded."""
    before = await rotated(2)
    before.now_ms += 90_000_000  # Let the overlap pass, so that the old key is retired.
    await before.settle()
    genesis, chain = read_genesis(before.kube.read("ConfigMap", "aurora-genesis")), before.nodes.chain
    assert [key.generation for key in chain[-1].members[1].keys] == [2]
    assert decrypted_backup(before).keys["aurora-1"].signers.keys() == {2}
    harness = Harness()
    harness.nodes.document, harness.nodes.chain, harness.nodes.height = genesis, chain[:1], 0
    harness.nodes.slow_sync = [*(f"aurora-{number}" for number in range(2)), "aurora-gateway-0"]
    found = RestoreHandoff(
        genesis=genesis, kept=decrypted_backup(before), revocations=Revocations("aurora", ()), height=411
    )
    hand_over(harness, found)
    harness.apply("World", "aurora", validators={"replicas": 2}, storage=STORE, backup=BACKUP)
    for _ in range(6):
        await harness.once()
        harness.nodes.height += 60
        harness.now_ms += 5_000
        assert harness.condition("World", "aurora", "Degraded")[1] != "InvalidKey"
        assert "InvalidKey" not in harness.message("World", "aurora", "Degraded")
    harness.restart()
    await harness.once()
    assert harness.nodes.submitted == [], "the world has had the next epochs already"
    assert harness.events("InvalidKey") == []
    assert len(harness.kube.names("Secret")) == len(before.kube.names("Secret"))
    harness.nodes.chain, harness.nodes.height, harness.nodes.slow_sync = chain, 411, []
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert harness.nodes.chain == chain
