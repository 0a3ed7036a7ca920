"""Tests that a World with ``spec.restore`` starts from the backup in a bucket, or does not start at all."""

import asyncio
import base64
import dataclasses

import pytest

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.keys import generate
from agentworld_control.restore import restore_point
from agentworld_core.codec import decode
from agentworld_core.membership.drafts import read_draft
from agentworld_core.messages import Directory
from agentworld_operator.plan.files import read_genesis
from agentworld_operator.reconcile import bucket
from tests.unit.operator.buckets import (
    BACKUP,
    IDENTITY,
    NEW,
    OLD,
    SECRETS,
    Buckets,
    apply,
    empty_cluster,
    lost_world,
    put_secret,
    refusal,
    settings,
)
from tests.unit.operator.harness import Harness, mentioning, running
from tests.unit.operator.test_key_backup import PERSON, decrypted_backup

pytestmark = pytest.mark.real_time  # The object store uses its own threads.


@pytest.fixture
def buckets(monkeypatch: pytest.MonkeyPatch) -> Buckets:
    return Buckets(monkeypatch)


async def test_world_is_restored_from_its_own_bucket(buckets):
    before, harness, kept, genesis = await lost_world()
    buckets.fill("old", before, ("", 6))
    apply(harness, identityRef=IDENTITY)
    await harness.settle()
    config = harness.kube.read("ConfigMap", "aurora-genesis")
    assert read_genesis(config) == genesis
    assert config["metadata"]["annotations"]["agentworld.dev/reached"] == "6"
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert decrypted_backup(harness).keys["aurora-1"].signers.keys() == kept.keys["aurora-1"].signers.keys()
    assert "restored" not in settings(harness)
    assert settings(harness)["instance"]["isRestored"]
    assert len(harness.events("FormerWorldAdopted")) == 1


@pytest.mark.quick
async def test_copy_of_a_live_bucket_is_restored_only_into_another_prefix(buckets, monkeypatch):
    before, harness, _, _ = await lost_world()
    buckets.fill("old", before, ("", 8))
    monkeypatch.setattr(restore_point, "find_ragged_end", lambda _: asyncio.sleep(0, (6, ("block 7 is incomplete",))))
    apply(harness, identityRef=IDENTITY)
    assert "use another prefix" in await refusal(harness)
    apply(harness, NEW, identityRef=IDENTITY, **{"from": OLD})
    await harness.once()
    assert settings(harness)["restored"]["height"] == 6


async def test_restore_times_out_if_the_bucket_does_not_respond(buckets, monkeypatch, text_snapshot):
    _, harness, _, _ = await lost_world()
    monkeypatch.setattr(bucket, "RESTORE_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(ObjectStore, "folders", lambda _: asyncio.sleep(5, []))
    apply(harness, identityRef=IDENTITY)
    assert mentioning(await refusal(harness), "spec.storage.objectStore", "0.1 s") == text_snapshot


async def test_invalid_manifest_in_the_backup_is_reported(buckets):
    before, harness, kept, _ = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    later = {**kept.manifests[0], "kind": "Validator", "metadata": {"name": "later"}, "spec": {"weight": "heavy"}}
    copy = dataclasses.replace(kept, manifests=[*kept.manifests, later])
    buckets.add_copy(genesis_hash, copy, *kept.keys["aurora-governance"].signers.values())
    apply(harness, identityRef=IDENTITY)
    assert "Validator later" in await refusal(harness)


async def test_spec_restore_is_ignored_once_the_world_has_started(buckets):
    harness = await running(1)
    apply(harness, None, **{"from": OLD, "height": 3})
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert "restored" not in settings(harness)


async def test_restore_source_and_height_stay_in_the_node_settings(buckets):
    before, harness, _, _ = await lost_world()
    buckets.fill("old", before, ("", 9))
    apply(harness, NEW, identityRef=IDENTITY, height=6, **{"from": OLD})
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    told = {"from": OLD, "height": 6}
    assert settings(harness)["restored"] == told
    harness.kube.merge("World", "aurora", {"spec": {"restore": None}})
    harness.restart()
    await harness.settle()
    assert settings(harness)["restored"] == told, "a node that starts later must not take block 7"


async def test_second_restore_continues_from_the_blocks_in_the_new_bucket(buckets):
    before, harness, _, _ = await lost_world()
    buckets.fill("old", before, ("", 9))
    buckets.fill("new", before, ("", 6), ("later", 8))
    apply(harness, NEW, identityRef=IDENTITY, height=6, **{"from": OLD})
    await harness.once()
    assert harness.kube.read("ConfigMap", "aurora-genesis")["metadata"]["annotations"]["agentworld.dev/reached"] == "8"


async def test_restore_accepts_a_partial_copy_of_the_same_history_in_the_new_bucket(buckets):
    before, harness, _, _ = await lost_world()
    buckets.fill("old", before, ("", 9))
    buckets.fill("new", before, ("", 5))
    apply(harness, NEW, identityRef=IDENTITY, height=6, **{"from": OLD})
    await harness.once()
    assert settings(harness)["restored"]["height"] == 6


@pytest.mark.parametrize("last", [7, 9])
async def test_restore_is_refused_if_the_new_bucket_has_a_diverging_history(buckets, last, text_snapshot):
    before, harness, _, _ = await lost_world()
    buckets.fill("old", before, ("", 9))
    buckets.fill("new", before, ("", 5), ("other", last))
    apply(harness, NEW, identityRef=IDENTITY, height=8, **{"from": OLD})
    assert mentioning(await refusal(harness), "spec.storage.objectStore") == text_snapshot


@pytest.mark.parametrize(
    ("store", "restore", "field"),
    [
        pytest.param(OLD, {"height": 6}, "spec.storage.objectStore", id="later_blocks"),
        pytest.param(OLD, {"height": 6, "from": OLD}, "spec.storage.objectStore", id="same_source_and_target"),
        pytest.param(NEW, {"height": 10, "from": OLD}, "spec.restore.height", id="height_too_large"),
        pytest.param(NEW, {}, "spec.restore.from", id="empty_bucket"),
        pytest.param(None, {}, "spec.restore.from", id="no_bucket"),
        pytest.param(OLD, {"identityRef": None}, "spec.restore.identityRef", id="no_identity"),
        pytest.param(OLD, {"identityRef": {"name": "gone"}}, "spec.restore.identityRef", id="missing_secret"),
        pytest.param(OLD, {"identityRef": {"name": "s3"}}, "spec.restore.identityRef", id="missing_entry"),
        pytest.param(OLD, {"identityRef": {"name": "other"}}, "spec.restore.identityRef", id="wrong_identity"),
    ],
)
async def test_impossible_restore_is_refused_with_an_explanation(buckets, store, restore, field, text_snapshot):
    before, harness, _, _ = await lost_world()
    buckets.fill("old", before, ("", 9))
    put_secret(harness, "other", {"key.txt": str(type(PERSON).generate())})
    apply(harness, store, **{"identityRef": IDENTITY, **restore})
    assert mentioning(await refusal(harness), f"{field}: ") == text_snapshot


@pytest.mark.quick
async def test_restore_proceeds_once_the_bucket_secret_exists(buckets, text_snapshot):
    before, harness, _, genesis = await lost_world()
    buckets.fill("old", before, ("", 6))
    harness.kube.remove("Secret", "s3")
    apply(harness, identityRef=IDENTITY)
    assert mentioning(await refusal(harness), "spec.storage.objectStore.secretRef", "s3") == text_snapshot
    put_secret(harness, "s3", SECRETS["s3"])
    await harness.once()
    assert read_genesis(harness.kube.read("ConfigMap", "aurora-genesis")) == genesis


async def test_restore_is_refused_if_other_keys_were_already_generated(buckets, text_snapshot):
    before, harness, _, _ = await lost_world()
    buckets.fill("old", before, ("", 6))
    harness.apply("World", "aurora", validators={"replicas": 2}, genesis={"modules": [MISSING]})
    await harness.once()
    assert "aurora-0-g1" in harness.kube.names("Secret")
    apply(harness, identityRef=IDENTITY)
    assert mentioning(await refusal(harness), "aurora-0-g1") == text_snapshot


PRIVATE = generate()
MISSING = {"moduleId": "counter", "version": "1.0.0", "artifact": {"blob": "ab" * 32}}


async def test_standalone_validators_are_restored_with_their_identity_secrets(buckets):
    before = await running(2, backup=BACKUP)
    put_secret(before, "extra-net", {"identity.pem": PRIVATE.pem().decode()})
    before.apply("Validator", "extra", world="aurora", weight=2, identity={"secretRef": {"name": "extra-net"}})
    await before.settle()
    buckets.fill("old", before, ("", 6))
    harness = empty_cluster(before)
    apply(harness, identityRef=IDENTITY)
    await harness.settle()
    assert harness.kube.read("Validator", "extra")["spec"]["weight"] == 2
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert "extra" in harness.members
    assert harness.kube.read("Secret", "extra-net")["data"] == {
        "identity.pem": base64.b64encode(PRIVATE.pem()).decode()
    }


@pytest.mark.parametrize("before", [True, False])
async def test_restore_completes_after_an_operator_crash(buckets, *, before):
    lost, calm, _, genesis = await lost_world(4)
    buckets.fill("old", lost, ("", 9))
    apply(calm, NEW, identityRef=IDENTITY, height=6, **{"from": OLD})
    first = len(calm.kube.writes)
    for number in range(1, 18, 4):
        harness = calm.copy()
        harness.kube.kill_before, harness.kube.kill_at = before, first + number
        await harness.once()
        harness.kube.kill_at = None
        await harness.settle()
        assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
        assert read_genesis(harness.kube.read("ConfigMap", "aurora-genesis")) == genesis
        assert settings(harness)["restored"]["height"] == 6


def apply_rekey(harness: Harness) -> None:
    """Let the fake nodes activate the rekeyed membership directory, which real nodes read from their settings."""
    told = settings(harness)["renewal"]
    assert told["height"] == 6
    harness.nodes.chain.append(decode(Directory, base64.b64decode(told["directory"])))
    harness.nodes.height += 1


async def test_validators_are_rekeyed_if_their_keys_are_lost(buckets):
    lost, harness, kept, _ = await lost_world()
    buckets.fill("old", lost, ("", 6))
    governor = kept.keys["aurora-governance"].signers[1]
    apply(harness, newKeys=True)
    await harness.settle()
    # The governance key is not in the cluster either, so its holder must sign offline.
    assert harness.condition("World", "aurora", "Ready") == ("False", "SignaturesMissing")
    assert "aurora-config" not in harness.kube.names("ConfigMap"), "no node may start before"
    waiting = harness.kube.read("ConfigMap", "aurora-unsigned")["binaryData"]["directory-2.cbor"]
    signed = read_draft(base64.b64decode(waiting), file="directory-2.cbor").signed(governor)
    harness.restart()
    harness.kube.merge(
        "ConfigMap", "aurora-unsigned", {"binaryData": {"directory-2.cbor": base64.b64encode(signed.encode()).decode()}}
    )
    await harness.once()
    apply_rekey(harness)
    put_secret(harness, "aurora-governance-g1", {"private.pem": governor.pem().decode()})
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    new = harness.nodes.chain[1].members
    assert [member.keys[0].generation for member in new] == [2, 2]
    assert not {key.key_id for member in new for key in member.keys} & kept.key_ids
    assert len(harness.nodes.chain) == 2, "nothing has to be changed afterwards"


@pytest.mark.quick
async def test_user_provided_governance_key_signs_the_rekey_automatically(buckets):
    lost, harness, kept, _ = await lost_world()
    buckets.fill("old", lost, ("", 6))
    put_secret(harness, "mine", {"private.pem": kept.keys["aurora-governance"].signers[1].pem().decode()})
    harness.apply(
        "MembershipKey", "aurora-governance", world="aurora", purpose="Governance", secretRef={"name": "mine"}
    )
    apply(harness, newKeys=True)
    while "aurora-config" not in harness.kube.names("ConfigMap"):
        await harness.once()
    apply_rekey(harness)
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert "aurora-restored" not in harness.kube.names("Secret")


async def test_new_keys_option_keeps_the_keys_that_the_backup_has(buckets):
    lost, harness, kept, _ = await lost_world()
    buckets.fill("old", lost, ("", 6))
    apply(harness, newKeys=True, identityRef=IDENTITY)
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert decrypted_backup(harness).key_ids == kept.key_ids


@pytest.mark.long
async def test_default_timeout_of_a_restore_is_reported_before_the_reconcile_is_cancelled(buckets, monkeypatch):
    _, harness, _, _ = await lost_world()
    monkeypatch.setattr(ObjectStore, "folders", lambda _: asyncio.Event().wait())
    apply(harness, identityRef=IDENTITY)
    await asyncio.wait_for(harness.once(), harness.context.settings.reconcile_timeout_seconds)
    assert "timed out after 100 s" in harness.message("World", "aurora", "Initialized")
