"""A World's objects stay small after many rotations and revocations, and its old keys stay known."""

from dataclasses import replace

import pytest

from agentworld_client.bucket import source
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_control import backend
from agentworld_control.restore import restore_point
from agentworld_core.codec import encode
from agentworld_core.membership import revocation, rotation
from agentworld_core.membership.rotation import KEPT_GENERATIONS
from agentworld_operator.plan import files
from agentworld_operator.resources.objects import to_base64
from tests.rotations import key_of, rotations
from tests.unit.operator.buckets import BACKUP, Buckets, put_secret
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_key_backup import PERSON, decrypted_backup
from tests.unit.operator.test_membership import revoke, rotate, states


async def create_old_world(count: int, *, rules: int = 7, secrets: int = 30) -> Harness:
    """Return a World after ``count`` rotations and revocations. The last ``secrets`` rotations have left a Secret."""
    harness = await running(1, backup=BACKUP)
    nodes, governor = harness.nodes, decrypted_backup(harness).keys["aurora-governance"].signers[1]
    for directory, statement in rotations(nodes.chain[-1], governor, count=count, rules=rules):
        nodes.chain.append(directory)
        for node in nodes.nodes.values():
            node.revoked[statement.key_id], node.epoch = statement, directory.epoch
    first = harness.kube.read("Secret", "aurora-0-g1")
    for generation in range(count + 2 - secrets, count + 2):
        key = key_of(generation)
        entries = {"key-id": key.key_id.encode(), "public-key": key.public_key.hex().encode()}
        if generation == count + 1:
            entries[files.PRIVATE_KEY] = key.pem()
        metadata = {name: first["metadata"][name] for name in ("namespace", "labels", "annotations")}
        data = {name: to_base64(value) for name, value in entries.items()}
        harness.kube.put({**first, "metadata": {**metadata, "name": f"aurora-0-g{generation}"}, "data": data})
    return harness


def generations(harness: Harness) -> list[int]:
    names = [name for name in harness.kube.names("Secret") if name.startswith("aurora-0-g")]
    return sorted(int(name.removeprefix("aurora-0-g")) for name in names)


async def test_old_secrets_and_statements_are_dropped_but_their_keys_stay_revoked(monkeypatch):
    monkeypatch.setattr(revocation, "MAX_RECENT_OMITTED", 4)
    # As in every new world, only the genesis states the protocol version.
    harness = await create_old_world(30, rules=0)
    harness.kube.merge("Secret", "aurora-0-g3", {"data": {"note": to_base64(b"of the user")}})
    await harness.settle()
    assert generations(harness) == [1, 3, *range(32 - KEPT_GENERATIONS, 32)]
    revoke(harness, "aurora-0", key_of(2).key_id, key_of(31).key_id)
    await harness.settle()
    harness.restart()
    await harness.settle()
    assert [entry.key_id for entry in harness.nodes.chain[-1].revoked] == [key_of(31).key_id]
    assert (harness.world["revokedKeys"], len(harness.world["revocations"])) == (31, 5)
    assert len(harness.kube.read("ConfigMap", "aurora-membership")["binaryData"]) == 5
    assert harness.status("MembershipKey", "aurora-0")["archivedKeyIds"] == [key_of(2).key_id]
    assert set(states(harness, "aurora-0").values()) == {"Revoked", "Active"}
    for kind, name in (("World", "aurora"), ("MembershipKey", "aurora-0")):
        assert harness.condition(kind, name, "RevocationsConverged") == ("True", "AsExpected")
    put_secret(harness, "mine", {files.PRIVATE_KEY: key_of(4).pem().decode()})
    harness.apply("MembershipKey", "aurora-0", generation=2, secretRef={"name": "mine"})
    await harness.settle()
    assert "has used before" in harness.message("MembershipKey", "aurora-0", "Ready")
    harness.apply("World", "aurora", hibernated=True)
    harness.nodes.unreachable = list(harness.nodes.nodes)
    harness.restart()
    await harness.settle()
    assert harness.world["revokedKeys"] == 31
    assert harness.condition("World", "aurora", "RevocationsConverged")[1] != "RevocationPending"


async def test_a_key_can_be_revoked_after_its_secret_is_gone_and_with_a_full_config_map(monkeypatch):
    monkeypatch.setattr(rotation, "KEPT_GENERATIONS", 1)
    monkeypatch.setattr(backend, "MAX_REVOCATION_BYTES", 300)
    harness, name, key_ids = await running(1), "aurora-governance", []
    for generation in (2, 3):
        key_ids.append(harness.status("MembershipKey", name)["activeKeyId"])
        rotate(harness, name, generation)
        await harness.settle()
    assert states(harness, name) == {1: "Retired", 3: "Active"}
    revoke(harness, name, *key_ids)
    await harness.settle()
    harness.restart()
    await harness.settle()
    assert len(harness.kube.read("ConfigMap", "aurora-membership")["binaryData"]) == 1
    assert {row["keyId"] for row in harness.world["revocations"]} == set(key_ids)
    assert {entry.key_id for entry in harness.nodes.chain[-1].revoked} == set(key_ids)


@pytest.mark.real_time  # The object store uses its own threads.
async def test_a_restore_to_an_earlier_height_finds_the_keys_of_that_time(monkeypatch):
    monkeypatch.setattr(restore_point, "FIRST_KEY_BACKUPS", 3)
    buckets, harness = Buckets(monkeypatch), await running(1, backup=BACKUP)
    genesis_hash, backup = buckets.fill("old", harness, ("", 3)), decrypted_backup(harness)
    governance, store = backup.keys["aurora-governance"], buckets.at("old")
    for directory, statement in rotations(harness.nodes.chain[0], governance.signers[1], count=40):
        store.put(f"{genesis_hash}/directories/{directory.epoch:06d}", encode(directory))
        if directory.epoch > 2:
            store.put(f"{genesis_hash}/revocations/{statement.key_id}", encode(statement))
        later = replace(backup, keys={"aurora-governance": governance})
        buckets.add_copy(genesis_hash, later, governance.signers[1], now_ms=10**14 + directory.epoch)
    monkeypatch.setattr(source, "MAX_DOCUMENTS_BYTES", 16_000)  # less than the directories, and than the backups
    bucket = source.BucketSource(ObjectStore(store), genesis_hash)
    point = await restore_point.find_restore_point(bucket, height=2, identity=str(PERSON))
    assert (len(point.opened), point.key_ids, len(point.revoked_key_ids)) == (3, backup.key_ids, 40)
