"""Tests that write access to a bucket, without a governance key, gives no control over the restored World."""

import dataclasses
from typing import Any

import pytest

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.source import BucketSource
from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_control.restore.plan import RestorePlan, plan_restore
from agentworld_control.restore.unsigned_backup import select_listed_keys
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.membership.directory import key_entry
from agentworld_core.messages import Genesis, Revocation
from agentworld_core.planning.topology import plan_world
from agentworld_core.signing import Ed25519Signer, add_signature
from agentworld_operator.plan.files import read_genesis
from tests.unit.core.ledger.every_field import sample
from tests.unit.operator.buckets import (
    BACKUP,
    IDENTITY,
    Buckets,
    apply,
    empty_cluster,
    lost_world,
    refusal,
)
from tests.unit.operator.harness import Harness, mentioning, running
from tests.unit.operator.test_key_backup import PERSON, decrypted_backup

pytestmark = pytest.mark.real_time  # The object store uses its own threads.

GOVERNANCE = "aurora-governance"
FORGED = Ed25519Signer(b"f" * 32)


@pytest.fixture
def buckets(monkeypatch: pytest.MonkeyPatch) -> Buckets:
    return Buckets(monkeypatch)


def with_key(kept: KeyBackup, name: str, signer: Ed25519Signer, *, generation: int) -> KeyBackup:
    """Return a copy of the backup in which a MembershipKey has an additional, active generation."""
    key = kept.keys[name].with_signer(key_entry(signer.public_key, generation), generation, signer)
    return dataclasses.replace(kept, keys={**kept.keys, name: key.signing_with([signer.key_id])})


def without_private_keys(kept: KeyBackup) -> KeyBackup:
    """Return the public part of a backup, which an attacker can know without decrypting it."""
    return dataclasses.replace(
        kept, keys={name: BackedUpKey(key.ring, {}) for name, key in kept.keys.items()}, identities={}
    )


def manifest(kind: str, name: str, **spec: Any) -> dict[str, Any]:
    head = {"apiVersion": "agentworld.dev/v1alpha1", "kind": kind, "metadata": {"name": name}}
    return {**head, "spec": {"world": "aurora", **spec}}


def member_keys(harness: Harness) -> set[str]:
    return {key.key_id for member in harness.nodes.chain[-1].members for key in member.keys}


def governors(harness: Harness) -> set[str]:
    return {key.key_id for key in harness.nodes.chain[-1].governance}


async def assert_restored_unchanged(harness: Harness, genesis: Genesis) -> None:
    """Restore the World, and assert that it has the members and governance keys of its genesis."""
    apply(harness, identityRef=IDENTITY)
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert governors(harness) == {key.key_id for key in genesis.directory.governance}
    assert harness.nodes.chain[-1].members == genesis.directory.members


async def test_forged_governance_key_validator_manifest_and_directory_are_not_restored(buckets):
    before, harness, kept, genesis = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    forged = with_key(without_private_keys(kept), GOVERNANCE, FORGED, generation=2)
    heavy = manifest("Validator", "heavy", weight=1_000_000)
    buckets.add_copy(genesis_hash, dataclasses.replace(forged, manifests=[heavy]))
    unsigned = dataclasses.replace(genesis.directory, epoch=2, signatures=())
    buckets.at("old").put(f"{genesis_hash}/directories/000002", encode(unsigned))
    await assert_restored_unchanged(harness, genesis)
    assert FORGED.key_id not in decrypted_backup(harness).key_ids
    assert "heavy" not in harness.kube.names("Validator")


async def test_unsigned_backup_keeps_a_requested_generation_up_to_the_listed_one():
    harness = await running(1, backup=BACKUP)
    harness.apply("MembershipKey", "aurora-0", generation=2, rotation={"overlap": "1s"})
    await harness.settle()
    kept = decrypted_backup(harness)
    key = kept.keys["aurora-0"]
    topology = plan_world(parse_manifest(harness.kube.read("World", "aurora")), [], [])
    for claimed, expected in ((1, 1), (2, 2), (900, 2)):
        ring = dataclasses.replace(key.ring, asked={**key.ring.asked, 2: claimed})
        copy = dataclasses.replace(kept, keys={**kept.keys, "aurora-0": BackedUpKey(ring, key.signers)})
        listed = select_listed_keys([copy], harness.nodes.chain[-1], topology)
        assert listed.keys["aurora-0"].ring.asked[2] == expected, claimed


async def test_backup_signed_by_a_validator_key_is_not_trusted(buckets):
    before, harness, kept, genesis = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    own = kept.keys["aurora-1"].signers[1]
    buckets.add_copy(genesis_hash, with_key(without_private_keys(kept), GOVERNANCE, own, generation=2), own)
    await assert_restored_unchanged(harness, genesis)
    assert decrypted_backup(harness).keys[GOVERNANCE].signers.keys() == {1}


async def test_backup_signed_for_another_world_is_not_trusted(buckets):
    before, harness, kept, genesis = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    governor = kept.keys[GOVERNANCE].signers[1]
    forged = with_key(kept, GOVERNANCE, FORGED, generation=2)
    newest = buckets.add_copy(genesis_hash, forged)
    other = buckets.add_copy("ab" * 32, forged, governor, place="other")
    buckets.at("old").put(newest, bytes(buckets.at("other").get(other).bytes()))
    await assert_restored_unchanged(harness, genesis)
    assert FORGED.key_id not in decrypted_backup(harness).key_ids


async def test_old_backup_under_a_newer_name_is_not_preferred(buckets):
    before, harness, kept, genesis = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    governor = kept.keys[GOVERNANCE].signers[1]
    forged = dataclasses.replace(kept, manifests=[manifest("Validator", "gone")])
    old, store = buckets.add_copy(genesis_hash, forged, governor, now_ms=5), buckets.at("old")
    store.put(old.replace("/000000000000005-", "/900000000000005-"), bytes(store.get(old).bytes()))
    await assert_restored_unchanged(harness, genesis)
    assert "gone" not in harness.kube.names("Validator")


async def test_revocations_without_a_governance_signature_are_ignored_and_logged(buckets, caplog, text_snapshot):
    before, harness, kept, genesis = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    own = kept.keys["aurora-1"].signers[1]
    for name in ("aurora-0", GOVERNANCE):
        key_id = kept.keys[name].ring.active_key_id
        statement = dataclasses.replace(sample(Revocation), world_id="aurora", key_id=key_id, signatures=())
        signed = statement if name == GOVERNANCE else add_signature(statement, own)
        buckets.at("old").put(f"{genesis_hash}/revocations/{key_id}", encode(signed))
    await assert_restored_unchanged(harness, genesis)
    assert decrypted_backup(harness).key_ids == kept.key_ids, "none was destroyed"
    (warning,) = {text for text in caplog.messages if kept.keys["aurora-0"].ring.active_key_id in text}
    assert warning == text_snapshot


async def test_revocation_signed_by_governance_is_applied(buckets):
    before, harness, kept, _ = await lost_world(4)
    genesis_hash = buckets.fill("old", before, ("", 6))
    key_id = kept.keys["aurora-0"].ring.active_key_id
    statement = dataclasses.replace(sample(Revocation), world_id="aurora", key_id=key_id, signatures=())
    signed = add_signature(statement, kept.keys[GOVERNANCE].signers[1])
    buckets.at("old").put(f"{genesis_hash}/revocations/{key_id}", encode(signed))
    apply(harness, identityRef=IDENTITY)
    await harness.settle()
    assert key_id not in member_keys(harness)


async def test_restore_is_refused_if_the_last_block_has_the_wrong_certificate(buckets, text_snapshot):
    before, harness, _, _ = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    store = buckets.at("old")
    page = bytes(store.get(f"{genesis_hash}/blocks/000000000001").bytes()).decode().splitlines()
    block_id, _ = page[-1].split()
    _, certificate = page[-2].split()
    store.put(f"{genesis_hash}/blocks/000000000001", "\n".join([*page[:-1], f"{block_id} {certificate}", ""]).encode())
    apply(harness, identityRef=IDENTITY)
    assert mentioning(await refusal(harness), "certificate.height", "6") == text_snapshot


# Unsigned key backups, as earlier releases wrote them


async def fill_with_unsigned_backup(buckets: Buckets, before: Harness, *, manifests: list[dict[str, Any]]) -> str:
    """Fill a bucket whose only key backup is unsigned, and return the genesis hash.

    The backup also contains a forged governance key and the given manifests.
    """
    genesis_hash = buckets.fill("old", before, ("", 6), epoch=len(before.nodes.chain))
    for item in buckets.at("old").list(f"{genesis_hash}/keys").collect():
        buckets.at("old").delete(item["path"])
    kept = decrypted_backup(before)
    forged = with_key(kept, GOVERNANCE, FORGED, generation=2)
    buckets.add_copy(genesis_hash, dataclasses.replace(forged, manifests=[*kept.manifests, *manifests]))
    return genesis_hash


async def test_unsigned_backup_provides_only_keys_listed_in_the_directory(buckets):
    before, harness, kept, genesis = await lost_world()
    heavy = manifest("Validator", "heavy", weight=1_000_000)
    await fill_with_unsigned_backup(buckets, before, manifests=[heavy])
    await assert_restored_unchanged(harness, genesis)
    assert decrypted_backup(harness).key_ids == kept.key_ids
    assert {name: signer.seed for name, signer in decrypted_backup(harness).identities.items()} == {
        name: signer.seed for name, signer in kept.identities.items()
    }
    assert "heavy" not in harness.kube.names("Validator")


async def test_standalone_validator_is_restored_with_its_weight_from_the_directory(buckets):
    before = await running(2, backup=BACKUP)
    before.apply("Validator", "extra", world="aurora", weight=2)
    await before.settle()
    await fill_with_unsigned_backup(buckets, before, manifests=[manifest("Validator", "extra", weight=900)])
    harness = empty_cluster(before)
    apply(harness, identityRef=IDENTITY)
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert harness.kube.read("Validator", "extra")["spec"]["weight"] == 2
    assert len(harness.nodes.chain) == len(before.nodes.chain), "nothing had to change"


# The plan of `agentworld restore` when the user gives no manifest


async def planned(buckets: Buckets, genesis_hash: str) -> RestorePlan:
    """Return the restore plan for a user who can decrypt the key backup."""
    place = BucketSource(ObjectStore(buckets.at("old")), genesis_hash)
    return await plan_restore(place, [], height=None, identity=str(PERSON), now_ms=0)


async def test_restore_plan_ignores_a_forged_world_manifest(buckets):
    before, _, kept, _ = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    evil = {"image": {"repository": "evil"}, "backup": {"recipients": [str(type(PERSON).generate().to_public())]}}
    (real,) = kept.manifests
    forged = dataclasses.replace(without_private_keys(kept), manifests=[{**real, "spec": {**real["spec"], **evil}}])
    buckets.add_copy(genesis_hash, forged)
    found = await planned(buckets, genesis_hash)
    assert (found.topology.world.spec.image.repository, found.topology.world.spec.backup.recipients) == (
        "",
        tuple(BACKUP["recipients"]),
    )
    assert found.warnings == ()


async def test_restore_plan_is_derived_from_the_directory_if_no_backup_is_signed(buckets, text_snapshot):
    before, _, kept, genesis = await lost_world()
    genesis_hash = await fill_with_unsigned_backup(
        buckets, before, manifests=[manifest("Validator", "heavy", weight=900)]
    )
    found = await planned(buckets, genesis_hash)
    topology = found.topology
    assert topology.problems == ()
    assert {node.node_id: node.weight for node in topology.members} == {f"aurora-{number}": 1 for number in range(2)}
    assert (found.topology.world.spec.image.repository, found.topology.world.spec.backup.recipients) == ("", ())
    made = found.keys
    assert made.key_ids == kept.key_ids
    assert made.keys[GOVERNANCE].ring.active_key_id == genesis.directory.governance[0].key_id
    assert found.warnings[0] == text_snapshot


async def test_other_world_with_the_same_name_is_restored_only_if_no_genesis_hash_is_pinned(buckets, text_snapshot):
    before, harness, _, genesis = await lost_world()
    other = await running(2, backup=BACKUP, storage={"snapshotInterval": 7})
    theirs = buckets.fill("old", other, ("", 6))
    apply(harness, identityRef=IDENTITY, genesisHash=content_id(encode(genesis)))
    assert mentioning(await refusal(harness), "spec.restore.from") == text_snapshot
    buckets.fill("old", before, ("", 6))
    await harness.settle()
    assert harness.world["genesisHash"] == content_id(encode(genesis))
    careless = (await lost_world())[1]
    buckets.stores.clear()
    buckets.fill("old", other, ("", 6))
    careless.nodes.document = read_genesis(other.kube.read("ConfigMap", "aurora-genesis"))
    apply(careless, identityRef=IDENTITY)
    await careless.once()
    (says,) = careless.events("FormerWorldAdopted")
    assert f"{theirs}" in says
    assert "spec.restore.genesisHash" in says
    assert says == text_snapshot
