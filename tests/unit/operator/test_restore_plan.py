"""A restore is planned only if the world can commit blocks and be governed, and the remedies for a refusal work."""

import dataclasses
from typing import Any

import pytest

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.source import BucketSource
from agentworld_control.restore.key_backup import KeyBackup
from agentworld_control.restore.plan import RestorePlan, plan_restore
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.fields import read_spec
from agentworld_core.manifests.resources import API_VERSION, parse_manifest
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.membership.directory import check_next_directory, trusted_key_ids
from agentworld_core.messages import Revocation
from agentworld_core.signing import Ed25519Signer, add_signature
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.restore import build_resumed_manifests
from tests.unit.core.ledger.every_field import sample
from tests.unit.operator import test_party
from tests.unit.operator.buckets import BACKUP, IDENTITY, OLD, Buckets, empty_cluster
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_key_backup import PERSON, decrypted_backup
from tests.unit.operator.test_restore_forgery import GOVERNANCE, manifest

pytestmark = [pytest.mark.quick, pytest.mark.real_time]


class Backup:
    """The bucket of a world, with six blocks."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, original: Harness, **options: Any):
        self.buckets, self.original, self.keys = Buckets(monkeypatch), original, decrypted_backup(original)
        self.genesis_hash = self.buckets.fill("old", original, ("", 6), **options)
        self.store, self.governor = self.buckets.at("old"), self.keys.keys[GOVERNANCE].signers[1]

    async def plan(self, *manifests: dict[str, Any], **options: Any) -> RestorePlan:
        source = BucketSource(ObjectStore(self.store), self.genesis_hash)
        options = {"height": None, "identity": str(PERSON), "now_ms": 1} | options
        return await plan_restore(source, [*map(parse_manifest, manifests)], **options)

    def replace_keys(self, *backups: KeyBackup) -> None:
        for item in self.store.list(f"{self.genesis_hash}/keys").collect():
            self.store.delete(item["path"])
        for keys in backups:
            self.buckets.add_copy(self.genesis_hash, keys, self.governor)

    async def assert_needs_new_keys(self, cause: str, *manifests: dict[str, Any]) -> None:
        with pytest.raises(AgentWorldError, match=f"{cause}.*--new-keys"):
            await self.plan(*manifests)
        plan = await self.plan(*manifests, new_keys=True)
        check_next_directory(plan.point.directory, plan.rekey.document)
        assert trusted_key_ids(plan.rekey.document) <= plan.keys.key_ids - plan.point.revoked_key_ids


@pytest.fixture
async def backup(monkeypatch: pytest.MonkeyPatch) -> Backup:
    return Backup(monkeypatch, await running(2, backup=BACKUP))


def world(replicas: int = 2, **spec: Any) -> dict[str, Any]:
    spec = {"validators": {"replicas": replicas}, **spec}
    return {"apiVersion": API_VERSION, "kind": "World", "metadata": {"name": "aurora"}, "spec": spec}


@pytest.mark.parametrize("name", ["aurora-0", GOVERNANCE])
async def test_a_revoked_key_does_not_count(backup, name):
    key_id = backup.keys.keys[name].ring.active_key_id
    statement = dataclasses.replace(sample(Revocation), world_id="aurora", key_id=key_id, signatures=())
    backup.store.put(f"{backup.genesis_hash}/revocations/{key_id}", encode(add_signature(statement, backup.governor)))
    await backup.assert_needs_new_keys("revoked")


async def test_new_keys_continue_without_the_members_that_the_manifests_omit(backup):
    assert (await backup.plan(world(1))).build_handoff().members == ("aurora-0", "aurora-1")
    plan = await backup.plan(world(1), new_keys=True)
    assert ([member.member_id for member in plan.rekey.document.members], plan.members) == (["aurora-0"], [])


async def test_a_quorum_needs_voting_validators_and_network_identities(backup):
    without_vote = manifest("Validator", "aurora-1", roles=["storage"])
    await backup.assert_needs_new_keys("aurora-1 .not a voting validator", world(), without_vote)
    backup.replace_keys(dataclasses.replace(backup.keys, identities={}))
    await backup.assert_needs_new_keys("network identity")


async def test_a_missing_governance_key_must_be_supplied_or_declared_offline(backup):
    others = {name: key for name, key in backup.keys.keys.items() if name != GOVERNANCE}
    backup.replace_keys(dataclasses.replace(backup.keys, keys=others))
    public_key = backup.governor.public_key.hex()
    with pytest.raises(AgentWorldError, match=public_key):
        await backup.plan(new_keys=True)
    assert backup.governor.key_id in (await backup.plan(key_copy=backup.keys)).keys.key_ids
    offline = await backup.plan(manifest("MembershipKey", GOVERNANCE, purpose="Governance", publicKey=public_key))
    assert offline.keys.keys[GOVERNANCE].ring.active.key_id == backup.governor.key_id


async def test_a_copy_of_the_keys_replaces_lost_key_backups(backup):
    backup.replace_keys()
    with pytest.raises(AgentWorldError, match="--keys"):
        await backup.plan()
    copy = dataclasses.replace(backup.keys, manifests=())
    assert (await backup.plan(world(), key_copy=copy)).keys.key_ids == copy.key_ids


async def test_manifests_that_cannot_run_this_world_are_refused(backup):
    for field, value in {"worldId": "other", "join": {}, "governance": {"keys": ["one", "two"]}}.items():
        with pytest.raises(AgentWorldError, match=f"spec.{field}"):
            await backup.plan(world(**{field: value}))


async def test_only_the_users_own_manifest_keeps_the_world_stopped(backup):
    stopped = [world(hibernated=True), manifest("Validator", "aurora-0", suspend=True)]
    backup.replace_keys(dataclasses.replace(backup.keys, manifests=stopped))
    topology = (await backup.plan()).topology
    assert not any(map(topology.is_suspended, topology.nodes))
    plan = await backup.plan(*stopped)
    assert plan.topology.world.spec.hibernated
    assert "spec.hibernated" in plan.warnings[0]


async def test_a_rollback_reads_a_replica_but_not_a_forwarded_port(backup):
    backup.replace_keys(dataclasses.replace(backup.keys, manifests=[world(storage={"objectStore": OLD})]))
    replica, forwarded = "http://replica:9000", "http://127.0.0.1:9000"
    for height, read, expected in ((4, replica, replica), (6, replica, replica), (4, forwarded, OLD["endpoint"])):
        location = read_spec(ObjectStoreSpec, {**OLD, "endpoint": read})
        resumed = build_resumed_manifests(await backup.plan(height=height), [], location=location, has_height=True)
        spec = DesiredState(resumed.manifests).world.spec
        assert spec.restore.from_.endpoint == expected
        assert spec.storage.object_store.prefix.startswith(f"old/since-{height}-")


@pytest.mark.slow
async def test_a_party_gets_only_its_own_members_with_and_without_a_manifest(monkeypatch):
    others = [Ed25519Signer(bytes([key.seed[0] + 10]) * 32) for key in test_party.GOVERNANCE.values()]
    backup = Backup(monkeypatch, await test_party.running_party(backup=BACKUP), others=others)
    for manifests in ((), backup.keys.manifests):
        plan = await backup.plan(*manifests)
        assert [(node.node_id, node.address) for node in plan.topology.members] == [("aurora-0", test_party.ADDRESS)]
        assert plan.keys.key_ids == backup.keys.key_ids
    with pytest.raises(AgentWorldError, match="cannot roll back"):
        await backup.plan(height=3)


async def restore_in_cluster(backup: Backup, *, epoch: int, **spec: Any) -> Harness:
    """Restore the world with ``spec.restore``, and assert that it becomes healthy."""
    harness = empty_cluster(backup.original)
    harness.nodes.chain = harness.nodes.chain[:epoch]
    spec |= {"storage": {"objectStore": OLD}, "backup": BACKUP, "restore": {"identityRef": IDENTITY}}
    await harness.edit(**spec)
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    held = decrypted_backup(harness).key_ids
    assert all(any(key.key_id in held for key in member.keys) for member in harness.nodes.chain[-1].members)
    return harness


@pytest.mark.slow
async def test_a_replaced_governance_key_hands_over_again_after_a_rollback(backup):
    original, governance = backup.original, {"keys": ["successor"]}
    original.now_ms += 1000
    original.apply("MembershipKey", "successor", world="aurora", purpose="Governance")
    await original.edit(governance=governance)
    backup.buckets.fill("old", original, ("", 6))
    restored = await restore_in_cluster(backup, epoch=1, validators={"replicas": 2}, governance=governance)
    assert restored.nodes.chain[-1].governance == original.nodes.chain[-1].governance


@pytest.mark.slow
async def test_an_outdated_key_backup_does_not_bring_back_a_retired_key(monkeypatch):
    original = await running(4, backup=BACKUP)
    outdated = decrypted_backup(original)
    original.kube.merge("MembershipKey", "aurora-1", {"spec": {"generation": 2}})
    await original.settle()
    original.now_ms += 90_000_000  # Let the overlap pass, so that the old key is retired.
    await original.settle()
    backup = Backup(monkeypatch, original, epoch=3)
    backup.replace_keys(outdated)
    restored = await restore_in_cluster(backup, epoch=3, validators={"replicas": 4})
    assert outdated.keys["aurora-1"].ring.active_key_id not in trusted_key_ids(restored.nodes.chain[-1])
