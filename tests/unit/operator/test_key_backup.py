"""Tests of the encrypted key backup that the operator gives the nodes to upload, and of the backup status."""

import base64
import json

import pyrage
import pytest

from agentworld_control.restore.key_backup import KeyBackup, unseal
from agentworld_core.signing import Ed25519Signer
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import START_MS, Harness, mentioning, running

PERSON = pyrage.x25519.Identity.generate()
RECIPIENT = str(PERSON.to_public())


def sealed(harness: Harness) -> dict[str, str]:
    """Return the name and the encrypted data of the key backup in the node settings, or {} if there is none."""
    settings = json.loads(harness.kube.read("ConfigMap", "aurora-config")["data"]["settings.json"])
    return dict(settings.get("sealed", {}))


def decrypted_backup(harness: Harness) -> KeyBackup:
    """Return the decrypted key backup from the node settings."""
    return unseal(base64.b64decode(sealed(harness)["data"]), str(PERSON))


async def test_keys_are_backed_up_initially_and_after_each_change():
    harness = await running(2, backup={"recipients": [RECIPIENT]})
    kept, before = decrypted_backup(harness), sealed(harness)
    assert kept.keys.keys() == {"aurora-0", "aurora-1", "aurora-governance"}
    assert all(key.signers for key in kept.keys.values())
    assert kept.identities.keys() == {"aurora-0", "aurora-1"}
    assert [item["kind"] for item in kept.manifests] == ["World"]
    await harness.once()
    assert sealed(harness) == before, "nothing has changed"
    harness.apply("MembershipKey", "aurora-0", world="aurora", validator="aurora-0", generation=2)
    await harness.settle()
    assert 2 in decrypted_backup(harness).keys["aurora-0"].signers
    await harness.edit(backup={"recipients": []})
    assert sealed(harness) == {}


async def test_user_provided_identity_is_backed_up():
    harness = await running(2, backup={"recipients": [RECIPIENT]})
    mine = Ed25519Signer(b"i" * 32)
    harness.kube.put(secret("mine", identity_pem=mine.pem()))
    harness.apply("Validator", "own", world="aurora", identity={"secretRef": {"name": "mine"}})
    await harness.settle()
    assert decrypted_backup(harness).identities["own"].seed == mine.seed


async def test_bucket_height_is_reported_promptly_but_not_for_every_block():
    harness = await running(1, storage={"objectStore": {"bucket": "worlds"}}, backup={"recipients": [RECIPIENT]})
    assert "bucketTime" not in harness.world["storage"]
    harness.nodes.commit()  # The first block causes an extra write, which records the height.
    harness.nodes.bucket_ms = START_MS
    await harness.settle()
    assert harness.world["storage"]["bucketTime"] == "2026-01-01T00:00:00Z"
    assert harness.world["storage"]["holders"] == 2
    before, began_ms = len(harness.kube.writes), harness.now_ms
    for _ in range(12):
        harness.nodes.height += 1
        harness.nodes.bucket_height, harness.nodes.bucket_ms = harness.nodes.height, harness.now_ms
        await harness.once()
        assert harness.world["storage"]["bucketHeight"] >= harness.nodes.height - 6
    assert len(harness.kube.writes) - before <= (harness.now_ms - began_ms) / 10_000
    await harness.settle()
    last = harness.world["storage"]["bucketHeight"]
    assert last == harness.nodes.bucket_height
    harness.nodes.unreachable = ["aurora-0"]
    await harness.settle()
    assert harness.world["storage"]["bucketHeight"] == last, "it stays known"


async def test_backup_without_keys_is_incomplete_and_degrades_the_world(text_snapshot):
    harness = await running(1, storage={"objectStore": {"bucket": "worlds"}}, backup={"recipients": [RECIPIENT]})
    harness.nodes.bucket_ms = START_MS
    await harness.settle()
    await harness.edit(backup={"recipients": []})
    harness.nodes.bucket_ms += 7_200_000
    await harness.settle()
    assert harness.world["storage"]["bucketTime"] == "2026-01-01T00:00:00Z"
    assert harness.condition("World", "aurora", "Degraded") == ("True", "NotBackedUp")
    assert mentioning(harness.message("World", "aurora", "Degraded"), "spec.backup.recipients") == text_snapshot
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")


@pytest.mark.parametrize("text", ["{", json.dumps({"logging": {"level": "of a later release"}})])
async def test_unreadable_node_settings_are_rewritten(text):
    harness = await running(2, backup={"recipients": [RECIPIENT]})
    harness.kube.merge("ConfigMap", "aurora-config", {"data": {"settings.json": text}})
    await harness.settle()
    assert decrypted_backup(harness).identities.keys() == {"aurora-0", "aurora-1"}


async def test_damaged_identity_is_reported_and_the_rest_is_backed_up():
    harness = await running(2, backup={"recipients": [RECIPIENT]})
    harness.kube.merge("Secret", "aurora-1-identity", {"data": {"identity.pem": "YWJj"}})
    await harness.settle()
    assert "aurora-1" in harness.message("World", "aurora", "Degraded")
    assert decrypted_backup(harness).identities.keys() == {"aurora-0"}
