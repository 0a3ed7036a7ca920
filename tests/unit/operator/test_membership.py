"""Tests of scaling, key rotation and revocation on Kubernetes, including lost Secrets and operator crashes.

The decisions of the membership reconciler, which are the same for every backend, are tested in ``tests/unit/control``.
"""

import base64
import dataclasses
import json
from collections import Counter

import pytest

from agentworld_client.nodes.status import MemberRevocations, Reconciliation
from agentworld_core.codec import encode
from agentworld_core.ids import peer_id_of
from agentworld_core.messages import Revocation
from agentworld_core.planning.membership import FORCE_REMOVE
from agentworld_core.planning.revocations import FORCE_REVOKE
from agentworld_core.signing import Ed25519Signer
from tests.effort import few_of
from tests.unit.core.ledger.every_field import sample
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import Harness, built_once, mentioning, running

OVERLAP_MS = 24 * 3_600_000


def rotate(harness: Harness, key: str, generation: int) -> None:
    harness.kube.merge("MembershipKey", key, {"spec": {"generation": generation}})


def revoke(harness: Harness, key: str, *key_ids: str) -> None:
    entries = [{"keyId": key_id, "reason": "stolen"} for key_id in key_ids]
    harness.kube.merge("MembershipKey", key, {"spec": {"revoked": entries}})


def states(harness: Harness, key: str) -> dict[int, str]:
    return {row["generation"]: row["state"] for row in harness.status("MembershipKey", key)["keys"]}


def assert_signed_once_per_epoch(harness: Harness) -> None:
    """Assert that the operator never submitted two different membership directories for one epoch."""
    signed = {(directory.epoch, directory.signatures) for directory in harness.nodes.submitted}
    assert Counter(epoch for epoch, _ in signed).most_common(1)[0][1] == 1


# Scaling


@pytest.mark.parametrize("roles", [("storage",), ("executor", "storage")])
async def test_storage_node_is_not_a_member_but_counts_as_a_holder_of_blocks(roles, text_snapshot):
    harness = await running(1)
    harness.nodes.roles["store"] = roles
    harness.apply("Validator", "store", world="aurora", roles=list(roles))
    await harness.settle()
    assert harness.members == ["aurora-0"]
    status = harness.status("Validator", "store")
    assert status["phase"] == "Serving"
    assert harness.condition("Validator", "store", "Ready") == ("True", "Serving")
    assert harness.condition("Validator", "store", "Member") == ("False", "Serving")
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert harness.condition("World", "aurora", "Progressing")[0] == "False"
    assert (states(harness, "store"), harness.condition("MembershipKey", "store", "Ready")) == (
        {1: "Active"},
        ("True", "Serving"),
    )
    assert mentioning(harness.message("MembershipKey", "store", "Ready"), "store") == text_snapshot
    assert harness.world["validators"]["summary"] == "1/1"
    assert harness.world["storage"] == {"holders": 2, "wanted": 2, "missing": 0, "pendingNodes": []}
    files = harness.kube.read("ConfigMap", "aurora-config")["data"]
    assert json.loads(files["store.json"])["roles"] == list(roles)
    assert {row["node_id"]: row["roles"][-1] for row in json.loads(files["peers.json"])} == {
        "aurora-0": "sequencer",
        "store": "storage",
    }

    harness.kube.remove("Validator", "store")
    await harness.settle()
    assert "store" not in harness.kube.names("Pod")


async def test_new_validator_syncs_before_joining_and_its_volume_is_kept_after_leaving(text_snapshot):
    harness = await running(4)
    harness.nodes.slow_sync = ["aurora-4"]
    await harness.edit(validators={"replicas": 5})
    assert harness.status("Validator", "aurora-4")["phase"] == "Syncing"
    assert harness.condition("Validator", "aurora-4", "Member") == ("False", "Joining")
    assert harness.condition("World", "aurora", "Progressing") == ("True", "Joining")
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    harness.nodes.slow_sync = []
    await harness.settle()
    assert harness.status("Validator", "aurora-4")["phase"] == "Voting"
    assert harness.world["validators"]["summary"] == "5/5"
    (joined,) = [event for event in harness.events("ValidatorJoined") if "aurora-4" in event]
    assert "epoch 2" in joined
    assert joined == text_snapshot
    assert all(harness.nodes.restarts.count(f"aurora-{n}") == 1 for n in range(5))

    harness.apply("World", "aurora", validators={"replicas": 4})
    await harness.once()
    assert "aurora-4" in harness.kube.names("Pod"), "until it has left"
    await harness.settle()
    for kind in ("Validator", "MembershipKey", "Pod", "Role", "RoleBinding", "ServiceAccount", "Lease"):
        assert "aurora-4" not in harness.kube.names(kind), kind
    assert not [name for name in harness.kube.names("Secret") if name.startswith("aurora-4")]
    assert "aurora-4" in harness.kube.names("PersistentVolumeClaim")
    assert len(harness.events("ValidatorLeft")) == 1


async def test_refused_removal_is_reported_with_a_remedy(text_snapshot):
    harness = await running(4)
    harness.nodes.unreachable = ["aurora-1"]
    await harness.edit(validators={"replicas": 3})
    assert harness.condition("World", "aurora", "Degraded") == ("True", "RemovalRefused")
    says = harness.message("World", "aurora", "Degraded")
    assert mentioning(says, "aurora-1") == text_snapshot
    assert "force" not in says, "the world would stand still until aurora-1 is back, which may be never"
    assert harness.condition("Validator", "aurora-3", "Ready") == ("False", "RemovalRefused")
    assert mentioning(harness.message("Validator", "aurora-3", "Ready"), "aurora-1") == text_snapshot
    assert "aurora-3" in harness.kube.names("Pod")


async def test_scale_down_stops_at_three_validators_until_forced_and_force_applies_once(text_snapshot):
    harness = await running(5)
    await harness.edit(validators={"replicas": 1})
    assert harness.members == ["aurora-0", "aurora-1", "aurora-2"], "fewer could lose nobody on the way"
    assert harness.condition("World", "aurora", "Degraded") == ("True", "RemovalRefused")
    text = harness.message("World", "aurora", "Degraded")
    assert mentioning(text, "aurora-1, aurora-2", f"{FORCE_REMOVE}") == text_snapshot
    harness.kube.merge("World", "aurora", {"metadata": {"annotations": {FORCE_REMOVE: "true"}}})
    await harness.settle()
    assert harness.members == ["aurora-0"]
    assert FORCE_REMOVE not in harness.kube.read("World", "aurora")["metadata"]["annotations"]


async def test_force_annotation_is_removed_after_a_drained_validator_has_left():
    harness = await running(2)
    harness.apply("Validator", "aurora-1", {"annotations": {FORCE_REMOVE: "true"}}, drain=True)
    await harness.settle()
    assert harness.members == ["aurora-0"]
    assert FORCE_REMOVE not in harness.kube.read("Validator", "aurora-1")["metadata"]["annotations"]


async def test_drained_validator_leaves_and_rejoins():
    harness = await running(4)
    harness.apply("Validator", "aurora-2", drain=True)
    await harness.settle()
    assert "aurora-2" not in harness.members
    assert "aurora-2" not in harness.kube.names("Pod")
    assert harness.status("Validator", "aurora-2")["phase"] == "Draining"
    harness.apply("Validator", "aurora-2", drain=False)
    await harness.settle()
    assert "aurora-2" in harness.members
    assert harness.world["phase"] == "Ready"


async def test_standalone_validator_joins_and_its_pod_runs_until_it_has_left(text_snapshot):
    harness = await running(4)
    harness.apply("Validator", "hand", world="aurora", weight=1)
    await harness.settle()
    assert "hand" in harness.members
    harness.kube.remove("Validator", "hand")
    assert "hand" not in harness.kube.names("Validator"), "nothing holds it, whether or not an operator is there"
    await harness.once()
    assert "hand" in harness.kube.names("Pod")
    assert "hand.json" in harness.kube.read("ConfigMap", "aurora-config")["data"], "its container may restart"
    await harness.settle()
    assert "hand" not in harness.members
    for kind in ("Pod", "Lease", "MembershipKey"):
        assert "hand" not in harness.kube.names(kind)
    assert not [name for name in harness.kube.names("Secret") if name.startswith("hand")]
    assert "hand.json" not in harness.kube.read("ConfigMap", "aurora-config")["data"]
    (left,) = harness.events("ValidatorLeft")
    assert "hand" in left
    assert left == text_snapshot


@pytest.mark.parametrize("forced", few_of([False, True]))
async def test_deleted_validator_keeps_running_until_its_removal_is_safe_or_forced(forced):
    harness = await running(1)
    for name in ("b", "c", "d"):
        harness.apply("Validator", name, world="aurora")
    await harness.settle()
    harness.nodes.unreachable = ["c"]
    if forced:
        harness.apply("Validator", "d", {"annotations": {"agentworld.dev/force-remove": "true"}})
        await harness.settle()
    harness.kube.remove("Validator", "d")
    await harness.settle()
    if forced:
        assert "d" not in harness.members
        return
    assert harness.condition("World", "aurora", "Degraded") == ("True", "RemovalRefused")
    assert "d" in harness.kube.names("Pod")
    harness.nodes.unreachable = []
    await harness.settle()
    assert "d" not in harness.members
    assert "d" not in harness.kube.names("Pod")


@pytest.mark.parametrize("world_is_there", [True, False])
async def test_finalizer_of_an_older_operator_is_removed(world_is_there):
    harness = await running(1)
    harness.apply("Validator", "hand", {"finalizers": ["agentworld.dev/leave"]}, world="aurora")
    if not world_is_there:
        harness.kube.remove("World", "aurora")
    await harness.settle()
    assert harness.kube.read("Validator", "hand")["metadata"].get("finalizers") is None
    harness.kube.remove("Validator", "hand")
    assert "hand" not in harness.kube.names("Validator")


async def test_deleted_replica_validator_is_recreated_without_restarting_its_pod():
    harness = await running(4)  # a smaller world would refuse to remove the member anyway
    harness.kube.remove("Validator", "aurora-1")
    await harness.settle()
    assert "aurora-1" in harness.kube.names("Validator")
    assert harness.nodes.restarts.count("aurora-1") == 1
    assert len(harness.nodes.chain) == 1


# Rotation


async def test_rotation_updates_the_status_restarts_no_pod_and_destroys_the_old_key():
    harness = await running(2)
    rotate(harness, "aurora-1", 2)
    await harness.settle()
    assert states(harness, "aurora-1") == {1: "Retiring", 2: "Active"}
    assert harness.condition("MembershipKey", "aurora-1", "Rotating") == ("True", "Overlap")
    assert harness.condition("World", "aurora", "Progressing")[0] == "False"
    assert harness.outcome.requeue_seconds is not None
    harness.now_ms += OVERLAP_MS
    await harness.settle()
    assert states(harness, "aurora-1") == {1: "Retired", 2: "Active"}
    assert harness.condition("MembershipKey", "aurora-1", "Rotating") == ("False", "AsExpected")
    assert harness.status("MembershipKey", "aurora-1")["activeKeyId"] == harness.nodes.nodes["aurora-1"].active
    assert harness.kube.read("Secret", "aurora-1-g1")["data"].keys() == {"public-key", "key-id"}
    assert harness.kube.read("Secret", "aurora-1-keys")["data"].keys() == {"g2.pem", "active"}
    assert len(harness.events("KeyRotated")) == 1
    assert all(harness.nodes.restarts.count(f"aurora-{n}") == 1 for n in range(2))


async def test_status_lists_unconfirmed_nodes_and_the_next_rotation_time():
    harness = await running(4)
    harness.nodes.unreachable = ["aurora-3"]
    rotate(harness, "aurora-1", 2)
    harness.kube.merge("MembershipKey", "aurora-0", {"spec": {"rotation": {"interval": "48h", "overlap": "1h"}}})
    await harness.passes(4)
    assert harness.status("MembershipKey", "aurora-1")["keys"][0]["pendingNodes"] == ["aurora-3"]
    assert harness.condition("MembershipKey", "aurora-1", "Rotating") == ("True", "NodesToConfirm")
    assert harness.status("MembershipKey", "aurora-0")["nextRotationTime"].startswith("2026-01-03T00:0")


async def _rotated(kill_at: int | None, *, before: bool = True) -> Harness:
    """Complete a key rotation. The operator is killed before or after write number ``kill_at``, unless that is None."""
    harness = await running(2)
    harness.kube.writes.clear()
    rotate(harness, "aurora-1", 2)
    harness.kube.kill_before, harness.kube.kill_at = before, kill_at
    await harness.settle()
    harness.now_ms += OVERLAP_MS
    await harness.settle()
    return harness


@built_once
async def _rotated_without_a_crash() -> Harness:
    return await _rotated(None)


@pytest.mark.parametrize("before", few_of([True, False]), ids=["before", "after"])
@pytest.mark.parametrize("first", few_of(range(1, 16), 1, 2))
async def test_rotation_completes_after_a_crash_at_any_write(before, first):
    writes = len((await _rotated_without_a_crash()).kube.writes)
    assert writes > 20
    # A crash after a write differs from a crash before the next one only in the requests sent to nodes in between, so a
    # sample of those cases is enough.
    for number in range(first, writes + 1, 15 if before else 75):
        harness = await _rotated(number, before=before)
        assert states(harness, "aurora-1") == {1: "Retired", 2: "Active"}, f"killed at write {number}"
        assert harness.member_keys("aurora-1") == [2], f"killed at write {number}"
        assert len(harness.nodes.chain) == 3, f"killed at write {number}"
        assert all(harness.nodes.restarts.count(f"aurora-{n}") == 1 for n in range(2))
        assert_signed_once_per_epoch(harness)


@pytest.mark.parametrize("before", few_of([True, False]), ids=["before", "after"])
@pytest.mark.parametrize("first", few_of((1, 6, 11), 1, 1))
async def test_world_creation_completes_after_a_crash_at_any_write(before, first):
    writes = len((await running(2)).kube.writes)
    for number in range(first, writes + 1, 15):
        harness = Harness()
        harness.kube.kill_before, harness.kube.kill_at = before, number
        await harness.edit(validators={"replicas": 2})
        assert harness.world["phase"] == "Ready", f"killed at write {number}"
        assert harness.members == ["aurora-0", "aurora-1"]


async def test_corrupt_key_secret_is_repaired_and_one_with_a_different_key_is_reported():
    harness = await running(2)
    good = harness.kube.read("Secret", "aurora-1-g1")["data"]
    harness.kube.merge("Secret", "aurora-1-g1", {"data": {"private.pem": "bm90IGEga2V5"}})
    await harness.settle()
    assert harness.kube.read("Secret", "aurora-1-g1")["data"] == good
    other = base64.b64encode(Ed25519Signer(b"2" * 32).pem()).decode()
    harness.kube.merge("Secret", "aurora-1-g1", {"data": {"private.pem": other}})
    await harness.once()
    assert harness.condition("MembershipKey", "aurora-1", "Ready") == ("False", "InvalidKey")
    assert "aurora-1-g1" in harness.message("MembershipKey", "aurora-1", "Ready")
    assert harness.condition("World", "aurora", "Degraded") == ("True", "InvalidKey")
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    assert harness.status("Validator", "aurora-1")["phase"] == "Voting"
    await harness.settle()
    assert harness.member_keys("aurora-1") == [1, 2], "the other one is left alone"


@pytest.mark.parametrize("generation", [1, 2])
async def test_lost_validator_key_secret_is_recovered_from_the_key_directory(generation):
    harness = await running(2)
    if generation == 2:
        harness.kube.merge("MembershipKey", "aurora-1", {"spec": {"rotation": {"interval": "48h"}}})
        harness.now_ms += 2 * OVERLAP_MS
        await harness.settle()
        harness.now_ms += OVERLAP_MS
        await harness.settle()
    lost, epochs = harness.kube.read("Secret", f"aurora-1-g{generation}")["data"], len(harness.nodes.chain)
    harness.kube.remove("Secret", f"aurora-1-g{generation}")
    await harness.settle()
    assert harness.kube.read("Secret", f"aurora-1-g{generation}")["data"] == lost
    assert (harness.member_keys("aurora-1"), len(harness.nodes.chain)) == ([generation], epochs)
    assert harness.status("Validator", "aurora-1")["phase"] == "Voting"


async def test_lost_secrets_of_all_validators_are_replaced_without_losing_the_quorum():
    harness = await running(4)
    for name in harness.kube.names("Secret"):
        if not name.startswith("aurora-governance"):
            harness.kube.remove("Secret", name)
    for _ in range(2):
        async for _ in harness.settling():
            assert harness.nodes._can_commit(), "the quorum was lost"
        harness.now_ms += OVERLAP_MS
    assert harness.world["phase"] == "Ready"
    assert [harness.member_keys(f"aurora-{n}") for n in range(4)] == [[2]] * 4, "no number has two keys"


async def test_world_keeps_running_without_any_secrets_until_they_are_restored():
    harness = await running(4)
    saved = [harness.kube.read("Secret", name) for name in harness.kube.names("Secret")]
    for secret_ in saved:
        harness.kube.remove("Secret", secret_["metadata"]["name"])
    await harness.settle()
    height = harness.nodes.height
    harness.nodes.commit()
    assert harness.nodes.height == height + 1
    assert "backup" in harness.message("World", "aurora", "Degraded")
    for secret_ in saved:
        name = secret_["metadata"]["name"]
        if name in harness.kube.names("Secret"):
            harness.kube.merge("Secret", name, {"data": secret_["data"]})
        else:
            harness.kube.put(secret_)
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert len(harness.nodes.chain) == 1


async def test_lost_identities_are_replaced_one_validator_at_a_time():
    harness = await running(4)
    before = [member.peer_id for member in harness.nodes.chain[-1].members]
    for number in range(4):
        harness.kube.remove("Secret", f"aurora-{number}-identity")

    def agreed() -> int:
        members = harness.nodes.chain[-1].members
        runs = {node.node_id: node.peer_id for node in harness.nodes.nodes.values()}
        return len([member for member in members if member.peer_id == runs.get(member.member_id)])

    fewest = 4
    while len(harness.nodes.chain) < 5:
        await harness.once()
        fewest = min(fewest, agreed())
    await harness.settle()
    assert (agreed(), fewest) == (4, 3), "the others drop what one with another identity says"
    assert not set(before).intersection(member.peer_id for member in harness.nodes.chain[-1].members)
    assert harness.condition("World", "aurora", "Progressing") == ("False", "AsExpected")


async def test_pod_with_an_unknown_identity_is_ignored_and_restarted():
    harness = await running(4)
    await harness.once()
    (stranger,) = [node for node in harness.nodes.nodes.values() if node.node_id == "aurora-1"]
    stranger.peer_id = peer_id_of(bytes(32))
    harness.nodes.height, harness.nodes.claimed_heights["aurora-1"] = 5, 10**9
    await harness.once()
    assert harness.world["head"]["height"] == 5
    await harness.settle()
    (back,) = [node for node in harness.nodes.nodes.values() if node.node_id == "aurora-1"]
    assert back.uid != stranger.uid
    assert len(harness.nodes.chain) == 1


async def test_irreplaceable_lost_identity_is_reported_and_restored_from_its_private_key(text_snapshot):
    harness = await running(2)
    lost = harness.kube.read("Secret", "aurora-1-identity")["data"]
    harness.kube.remove("Secret", "aurora-1-identity")
    await harness.settle()
    assert "aurora-1-identity" not in harness.kube.names("Secret")
    assert "restore" in harness.message("World", "aurora", "Degraded")
    assert harness.condition("World", "aurora", "Progressing")[1] != "RolloutPending", "a restart would end the world"
    harness.kube.put(secret("aurora-1-identity", identity_pem=base64.b64decode(lost["identity.pem"])))
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    other = secret("", identity_pem=Ed25519Signer(b"1" * 32).pem())["data"]
    harness.kube.merge("Secret", "aurora-1-identity", {"data": other})
    await harness.settle()
    assert mentioning(harness.message("World", "aurora", "Degraded"), "Secret aurora-1-identity") == text_snapshot


@pytest.mark.parametrize("also", ["nothing", "what was signed", "and every status"])
async def test_lost_governance_secret_is_reported_and_never_regenerated(also):
    harness = await running(1)
    stored = harness.kube.read("Secret", "aurora-governance-g1")
    harness.kube.remove("Secret", "aurora-governance-g1")
    if also != "nothing":
        harness.kube.remove("ConfigMap", "aurora-membership")
    if also == "and every status":
        harness.kube.merge("MembershipKey", "aurora-governance", {"status": None})
    await harness.settle()
    assert "aurora-governance-g1" not in harness.kube.names("Secret")
    assert harness.condition("MembershipKey", "aurora-governance", "Ready") == ("False", "InvalidKey")
    assert "backup" in harness.message("World", "aurora", "Degraded")
    assert harness.condition("MembershipKey", "aurora-governance", "Rotating")[0] == "False", "nothing is being made"
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    assert harness.outcome.requeue_seconds is not None
    harness.kube.put(stored)
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


def roll_back_etcd(harness: Harness, to: Harness) -> None:
    """Restore etcd to the state of ``to`` while the nodes keep running."""
    harness.kube.objects, harness.kube._applied = to.kube.objects, to.kube._applied
    harness.restart()


async def rotated_away(harness: Harness, *keys: str) -> Harness:
    """Rotate keys until the old generations are retired, and return a copy of the cluster from before."""
    before = harness.copy()
    for name in keys:
        rotate(harness, name, 2)
        await harness.settle()
    harness.now_ms += OVERLAP_MS
    await harness.settle()
    return before


@pytest.mark.parametrize("pods", few_of(["run on", "restart"]))
async def test_keys_lost_in_an_etcd_rollback_are_reported_and_then_replaced_or_restored(pods):
    harness = await running(2)
    names = ("aurora-0", "aurora-1")
    before = await rotated_away(harness, *names)
    trusted = {name: harness.kube.read("Secret", f"{name}-g2") for name in names}
    roll_back_etcd(harness, before)
    if pods == "restart":
        for name in names:
            harness.kube.remove("Pod", name)
    for paused in (False, True, False):
        harness.apply("World", "aurora", paused=paused)
        await harness.once()
        assert "Secret aurora-1-g2" in harness.message("World", "aurora", "Degraded")
    if pods == "restart":
        await harness.passes(3)
        assert harness.world["phase"] == "QuorumLost"
        for condition in ("Ready", "QuorumAvailable", "Moving"):
            assert "no data is lost" not in harness.message("World", "aurora", condition).lower()
        assert "InvalidKey" in harness.message("World", "aurora", "QuorumAvailable"), "it must refer to the lost keys"
        says = harness.message("Validator", "aurora-1", "Ready")
        assert "Secret aurora-1-g2" in says
        assert "generation 2" in says
        for name, stored in trusted.items():
            assert f"create secret generic {name}-g2 " in harness.message("World", "aurora", "Degraded")
            private = base64.b64decode(stored["data"]["private.pem"])
            harness.kube.put(secret(f"{name}-g2", private_pem=private))
    await harness.settle()
    harness.now_ms += OVERLAP_MS
    await harness.settle()
    assert harness.world["phase"] == "Ready"
    assert all(min(harness.member_keys(name)) > 1 for name in names), "an old key is not used again"


async def test_pod_starts_without_its_lost_key_and_loads_it_once_restored():
    harness = await running(1)
    lost = harness.kube.read("Secret", "aurora-0-g1")["data"]["private.pem"]
    for kind, name in (("Secret", "aurora-0-g1"), ("Secret", "aurora-0-keys"), ("Pod", "aurora-0")):
        harness.kube.remove(kind, name)
    await harness.settle()
    assert "Secret aurora-0-g1" in harness.message("Validator", "aurora-0", "Ready")
    assert "aurora-0-g1" not in harness.kube.names("Secret")
    harness.kube.put(secret("aurora-0-g1", private_pem=base64.b64decode(lost)))
    await harness.settle()
    assert harness.status("Validator", "aurora-0")["phase"] == "Voting"


@built_once
async def with_rotated_governance() -> Harness:
    harness = await running(2)
    await rotated_away(harness, "aurora-governance")
    return harness


@pytest.mark.parametrize("how", ["its Secret is deleted", "etcd is set back"])
async def test_governance_key_lost_after_a_rotation_is_reported_and_restored(how):
    harness, before = await with_rotated_governance(), await running(2)
    lost = harness.kube.read("Secret", "aurora-governance-g2")["data"]
    if how == "etcd is set back":
        roll_back_etcd(harness, before)
    else:
        harness.kube.remove("Secret", "aurora-governance-g2")
    await harness.settle()
    assert "aurora-governance-g2" not in harness.kube.names("Secret"), "a backup would take it for the good one"
    key_id = base64.b64decode(lost["key-id"]).decode()
    says = harness.message("World", "aurora", "Degraded")
    assert key_id in says
    assert "kubectl create secret generic aurora-governance-g2 --from-file=private.pem" in says
    if how != "etcd is set back":
        assert harness.status("MembershipKey", "aurora-governance")["activeKeyId"] == key_id
    harness.kube.put(secret("aurora-governance-g2", private_pem=base64.b64decode(lost["private.pem"])))
    rotate(harness, "aurora-1", 2)
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert (harness.member_keys("aurora-1"), harness.kube.read("Secret", "aurora-governance-g2")["data"]) == (
        [1, 2],
        lost,
    )


async def test_governance_secret_is_restored_from_its_private_key_and_a_wrong_key_is_reported():
    harness = await with_rotated_governance()
    lost = harness.kube.read("Secret", "aurora-governance-g2")["data"]["private.pem"]
    for name in ("aurora-governance-g1", "aurora-governance-g2"):
        harness.kube.remove("Secret", name)
    await harness.settle()
    assert "kubectl create secret generic aurora-governance-g2 --from-file=private.pem" in harness.message(
        "World", "aurora", "Degraded"
    )
    harness.kube.put(secret("aurora-governance-g2", private_pem=Ed25519Signer(b"2" * 32).pem()))
    await harness.settle()
    says = harness.message("World", "aurora", "Degraded")
    kept = says.index("kubectl get secret aurora-governance-g2 -o json -n default > aurora-governance-g2.json")
    assert says.index("kubectl patch secret aurora-governance-g2 -p") > kept, "it may be the only copy of another key"
    harness.kube.merge("Secret", "aurora-governance-g2", {"data": {"private.pem": lost}})
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    rotate(harness, "aurora-1", 2)
    await harness.settle()
    assert harness.member_keys("aurora-1") == [1, 2]


async def test_user_provided_key_replaces_the_generated_key_of_a_running_validator():
    harness = await running(2)
    mine = Ed25519Signer(b"1" * 32)
    harness.kube.put(secret("my-key", private_pem=mine.pem()))
    harness.apply("MembershipKey", "mine", world="aurora", validator="aurora-0", secretRef={"name": "my-key"})
    await harness.settle()
    assert harness.status("Validator", "aurora-0")["publicKey"] == mine.public_key.hex()
    assert states(harness, "mine") == {1: "Active"}
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


async def test_user_provided_key_is_reported_while_missing_and_then_used():
    mine, next_one = Ed25519Signer(b"1" * 32), Ed25519Signer(b"2" * 32)
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 2})
    harness.apply("MembershipKey", "mine", world="aurora", validator="aurora-0", secretRef={"name": "my-key"})
    await harness.settle()
    assert harness.condition("MembershipKey", "mine", "Ready") == ("False", "InvalidKey")
    assert "my-key" in harness.message("MembershipKey", "mine", "Ready")
    assert harness.world["phase"] == "Pending"
    harness.kube.put(secret("my-key", private_pem=mine.pem()))
    await harness.settle()
    assert harness.world["phase"] == "Ready"
    assert harness.status("MembershipKey", "mine")["activeKeyId"] == mine.key_id
    assert "aurora-0" not in harness.kube.names("MembershipKey")
    harness.kube.put(secret("my-next-key", private_pem=next_one.pem()))
    harness.kube.merge("MembershipKey", "mine", {"spec": {"generation": 2, "secretRef": {"name": "my-next-key"}}})
    await harness.settle()
    assert harness.status("MembershipKey", "mine")["activeKeyId"] == next_one.key_id


# Revocation


async def test_revocation_is_pending_until_every_node_has_confirmed_it():
    harness = await running(4)
    harness.nodes.unreachable = ["aurora-3"]
    old = harness.status("MembershipKey", "aurora-1")["activeKeyId"]
    revoke(harness, "aurora-1", old)
    await harness.settle()
    assert harness.world["revocations"][0]["pendingNodes"] == ["aurora-3"]
    assert (harness.outcome.degraded_reason, harness.outcome.unconfirmed) == (
        harness.condition("World", "aurora", "Degraded")[1],
        1,
    )
    for kind, name in (("World", "aurora"), ("MembershipKey", "aurora-1")):
        assert harness.condition(kind, name, "RevocationsConverged") == ("False", "NodesPending")
    harness.now_ms += 300_000
    await harness.settle()
    assert harness.condition("World", "aurora", "RevocationsConverged") == ("False", "RevocationStalled")
    assert (len(harness.events("RevocationStalled")), harness.events("RevocationConverged")) == (1, [])
    harness.nodes.unreachable = []
    await harness.settle()
    row = harness.world["revocations"][0]
    assert (row["keyId"], row["reason"], row["appliedBy"], "pendingNodes" in row) == (old, "stolen", 5, False)
    assert harness.world["revokedKeys"] == 1
    assert harness.condition("World", "aurora", "RevocationsConverged") == ("True", "AsExpected")
    assert states(harness, "aurora-1") == {1: "Revoked", 2: "Active"}
    assert harness.status("Validator", "aurora-1")["phase"] == "Voting"
    assert len(harness.events("KeyRevoked")) == len(harness.events("RevocationConverged")) == 1
    assert (harness.outcome.degraded_reason, harness.outcome.unconfirmed) == ("", 0)
    assert harness.context.event_counts["KeyRevoked"] == harness.context.event_counts["KeyRotated"] == 1


async def test_status_shows_the_lease_holders_comparison_and_new_times_alone_cause_no_write():
    harness = await running(4)
    harness.kube.merge("Lease", "aurora-reconcile", {"spec": {"holderIdentity": "aurora-0"}})

    def compared(at: int, **states: str) -> Reconciliation:
        members = [MemberRevocations(node_id=f"aurora-{n}", state=states.get(f"v{n}", "in_sync")) for n in (1, 2, 3)]
        return Reconciliation(compared_ms=at, next_ms=at + 60_000, members=tuple(members))

    lie = compared(2**50, v1="diverged", v3="rejected")
    harness.nodes.comparisons = {"aurora-0": compared(90_000), "aurora-2": lie}
    await harness.settle()
    found = harness.world["reconcile"]
    assert (found["lastReconcileTime"], found["nextReconcileTime"]) == ("1970-01-01T00:01:30Z", "1970-01-01T00:02:30Z")
    assert [found[name] for name in ("drained", "inSync", "diverged", "merged", "rejected")] == [4, 4, 0, 0, 0]
    before = len(harness.kube.writes)
    harness.nodes.comparisons["aurora-0"] = compared(150_000)
    await harness.settle()
    assert harness.kube.writes[before:] == []
    harness.nodes.commit()
    await harness.settle()
    assert harness.world["reconcile"]["lastReconcileTime"] == "1970-01-01T00:02:30Z"


async def test_delayed_revocation_reports_its_cause(text_snapshot):
    harness = await running(1)
    keys = ("aurora-0", "aurora-governance")
    for name in keys:
        revoke(harness, name, harness.status("MembershipKey", name)["activeKeyId"])
    await harness.once()
    assert harness.condition("MembershipKey", "aurora-0", "RevocationsConverged") == ("False", "ReplacedFirst")
    await harness.settle()
    for kind, name, about in (("MembershipKey", keys[1], "RevocationsConverged"), ("World", "aurora", "Degraded")):
        assert harness.condition(kind, name, about) == ("True" if kind == "World" else "False", "RevocationRefused")
    says = harness.message("MembershipKey", keys[1], "RevocationsConverged")
    assert mentioning(says, "spec.generation") == text_snapshot
    assert len(harness.events("RevocationStalled")) == 1
    rotate(harness, keys[1], 2)
    await harness.settle()
    assert harness.condition("World", "aurora", "RevocationsConverged") == ("True", "AsExpected")


async def test_forced_revocation_applies_once_and_reaches_nodes_that_return():
    harness = await running(4)
    name = "aurora-governance"
    rotate(harness, name, 2)
    await harness.settle()
    old = next(row["keyId"] for row in harness.status("MembershipKey", name)["keys"] if row["generation"] == 1)
    revoke(harness, name, old)
    await harness.settle()
    force = {"metadata": {"annotations": {FORCE_REVOKE: "true"}}}
    harness.nodes.unreachable = ["aurora-3"]
    last = harness.status("MembershipKey", name)["activeKeyId"]
    revoke(harness, name, old, last, "ab" * 16)
    await harness.settle()
    assert harness.condition("MembershipKey", name, "RevocationsConverged") == ("False", "RevocationRefused")
    harness.kube.merge("MembershipKey", name, force)
    await harness.settle()
    assert FORCE_REVOKE not in harness.kube.read("MembershipKey", name)["metadata"]["annotations"]
    harness.nodes.unreachable = []
    await harness.settle()
    assert harness.condition("MembershipKey", name, "RevocationsConverged") == ("False", "UnknownKey")


async def test_revocation_survives_the_loss_of_its_key_resource_of_all_statuses_and_an_etcd_rollback():
    before, revoked = await running(4), await running(4)
    old = revoked.status("MembershipKey", "aurora-1")["activeKeyId"]
    revoke(revoked, "aurora-1", old)
    await revoked.settle()
    without_key, without_statuses, rolled_back = revoked.copy(), revoked.copy(), revoked.copy()
    without_key.kube.remove("MembershipKey", "aurora-1")
    for kind in ("World", "MembershipKey", "Validator"):
        for name in without_statuses.kube.names(kind):
            without_statuses.kube.merge(kind, name, {"status": None})
    roll_back_etcd(rolled_back, before)

    for harness in (without_key, without_statuses, rolled_back):
        await harness.settle()
        (row,) = harness.world["revocations"]
        assert (row["keyId"], row["statement"]) == (old, revoked.world["revocations"][0]["statement"])
        assert all(old in node.revoked for node in harness.nodes.nodes.values())
        assert [entry.key_id for entry in harness.nodes.chain[-1].revoked] == [old]
        assert harness.status("MembershipKey", "aurora-1")["activeKeyId"] != old
        assert harness.status("Validator", "aurora-1")["phase"] == "Voting"
    assert without_key.world["phase"] == "Ready"
    assert states(without_statuses, "aurora-1") == {1: "Revoked", 2: "Active"}


async def test_directory_is_not_submitted_until_it_has_been_stored():
    harness = await running(2)
    harness.kube.forbidden = ["apply ConfigMap aurora-membership"]
    rotate(harness, "aurora-1", 2)
    await harness.passes(4)
    assert harness.nodes.submitted == []
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ObjectsRefused")
    harness.kube.forbidden = []
    await harness.settle()
    assert states(harness, "aurora-1")[2] == "Active"


@pytest.mark.parametrize("known", [True, False])
async def test_forged_revocation_in_the_config_map_is_ignored(*, known):
    harness = await running(4)
    if known:
        await harness.once()
    key_id = harness.nodes.chain[-1].members[1].keys[0].key_id
    forged = dataclasses.replace(sample(Revocation), world_id="aurora", key_id=key_id)
    entry = {f"revocation-{key_id}.cbor": base64.b64encode(encode(forged)).decode()}
    harness.kube.merge("ConfigMap", "aurora-membership", {"binaryData": entry})
    await harness.settle()
    assert harness.member_keys("aurora-1") == [1]
    assert harness.nodes.submitted == []
    assert harness.world.get("revocations", []) == []


async def test_replaced_genesis_config_map_is_reported_and_not_used(text_snapshot):
    harness = await running(1)
    other = (await running(1, storage={"snapshotInterval": 7})).kube.read("ConfigMap", "aurora-genesis")
    before = harness.world["genesisHash"]
    own = harness.kube.read("ConfigMap", "aurora-genesis")  # It is immutable, but can be deleted and recreated.
    harness.kube.remove("ConfigMap", "aurora-genesis")
    metadata = {name: own["metadata"][name] for name in ("name", "namespace", "labels", "annotations")}
    harness.kube.put({**own, "metadata": metadata, "binaryData": other["binaryData"]})
    await harness.settle()
    assert harness.world["genesisHash"] == before
    assert harness.message("World", "aurora", "Degraded") == text_snapshot
    assert harness.nodes.submitted == []
