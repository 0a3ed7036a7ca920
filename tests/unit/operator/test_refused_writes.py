"""Tests that a policy which protects one of a World's objects does not stop the repair of its pods."""

import pytest

from agentworld_core.signing import Ed25519Signer
from agentworld_operator.plan.files import read_settings
from tests.unit.operator import test_offline_governance as offline
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_membership import revoke


def refuse(harness: Harness, kind: str, *verbs: str, name: str = "") -> None:
    """Let a policy refuse these verbs for one kind, or for one object of that kind. No verb lifts the policy."""
    harness.kube.admit = lambda verb, other_kind, other_name: (
        "protected" if verb in verbs and other_kind == kind and name in ("", other_name) else ""
    )


def use_identity(harness: Harness, validator: str, *, name: str | None) -> None:
    reference = {"name": name, "key": "identity.pem"} if name else None
    harness.kube.merge("Validator", validator, {"spec": {"identity": {"secretRef": reference}}})


@pytest.mark.parametrize(
    ("kind", "edit"),
    [
        ("Service", {"observers": {"replicas": 0}}),
        ("Deployment", {"observers": {"replicas": 0}}),
        ("NetworkPolicy", {"network": {"networkPolicy": False}}),
    ],
)
async def test_a_lost_pod_returns_although_an_object_cannot_be_deleted(kind, edit):
    harness = await running(1, observers={"replicas": 1})
    refuse(harness, kind, "delete")
    harness.apply("World", "aurora", **edit)
    harness.kube.remove("Pod", "aurora-0")
    await harness.passes(4)
    assert "aurora-0" in harness.kube.names("Pod")
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ObjectsRefused")
    assert f"rejected {kind} aurora-" in harness.message("World", "aurora", "Degraded")

    harness.kube.admit = lambda *_: ""
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"


async def test_a_lost_pod_returns_although_a_rotation_cannot_store_its_progress():
    harness = await running(4)
    refuse(harness, "Secret", "update", name="aurora-0-g2")
    harness.apply("MembershipKey", "aurora-0", generation=2)
    await harness.passes(12)
    harness.kube.remove("Pod", "aurora-3")
    await harness.once()
    assert "aurora-3" in harness.kube.names("Pod")
    assert "rejected Secret aurora-0-g2" in harness.message("World", "aurora", "Degraded")

    harness.kube.admit = lambda *_: ""
    await harness.settle()
    assert harness.status("MembershipKey", "aurora-0")["activeGeneration"] == 2


async def test_a_draft_that_cannot_be_stored_is_not_built_again_in_every_reconcile():
    harness = await offline.running()
    refuse(harness, "ConfigMap", "create", name=offline.UNSIGNED_CONFIG_MAP)
    harness.apply("MembershipKey", "aurora-0", generation=2)
    await harness.settle(despite_refusals=True)
    stored = harness.kube.read("ConfigMap", "aurora-membership")["binaryData"]
    await harness.once()
    assert harness.kube.read("ConfigMap", "aurora-membership")["binaryData"] == stored
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ObjectsRefused")

    refuse(harness, "ConfigMap")
    await harness.settle()
    offline.sign(harness, offline.ADA, offline.BOB)
    await harness.settle()
    assert harness.status("MembershipKey", "aurora-0")["activeGeneration"] == 2


async def test_a_new_identity_names_its_remedy_if_a_revoked_key_leaves_no_quorum_to_approve_it():
    harness = await running(4)
    harness.kube.put(secret("mine", identity_pem=Ed25519Signer(b"i" * 32).pem()))
    refuse(harness, "Secret", "create", "update", "delete")
    revoke(harness, "aurora-0", harness.nodes.chain[-1].members[0].keys[0].key_id)
    await harness.settle(despite_refusals=True)
    uid = harness.kube.read("Pod", "aurora-3")["metadata"]["uid"]
    use_identity(harness, "aurora-3", name="mine")
    await harness.settle(despite_refusals=True)
    assert harness.kube.read("Pod", "aurora-3")["metadata"]["uid"] == uid

    harness.kube.remove("Pod", "aurora-3")
    await harness.settle(despite_refusals=True)
    assert "spec.identity of Validator aurora-3, revert that edit" in harness.message("World", "aurora", "Degraded")

    use_identity(harness, "aurora-3", name=None)
    await harness.settle(despite_refusals=True)
    assert harness.condition("World", "aurora", "QuorumAvailable")[0] == "True"
    refuse(harness, "Secret")
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"


@pytest.mark.parametrize("config_map", ["aurora-genesis", "aurora-config"])
@pytest.mark.parametrize("loses_volume", [False, True])
async def test_the_only_validator_gets_no_empty_volume_until_it_can_know_the_reached_height(config_map, loses_volume):
    harness = await running(1)
    assert config_map in harness.kube.names("ConfigMap")
    for _ in range(2):  # the first height is recorded at once
        harness.nodes.commit(50)
        await harness.settle(despite_refusals=True)
    height = harness.nodes.height
    refuse(harness, "ConfigMap", "update", name=config_map)
    harness.kube.remove("Pod", "aurora-0")
    if loses_volume:
        harness.kube.remove("PersistentVolumeClaim", "aurora-0")
    for _ in range(2):
        await harness.once()
        assert ("aurora-0" in harness.kube.names("Pod")) is not loses_volume
    if loses_volume:
        assert f"rejected ConfigMap {config_map}" in harness.message("World", "aurora", "Degraded")
        refuse(harness, "ConfigMap")
        await harness.once()
        assert "aurora-0" in harness.kube.names("Pod")
        assert read_settings(harness.kube.read("ConfigMap", "aurora-config")).reached == height


async def test_a_rotation_is_unfinished_while_the_old_private_key_cannot_be_destroyed():
    harness = await running(1)
    refuse(harness, "Secret", "update", name="aurora-0-g1")
    harness.apply("MembershipKey", "aurora-0", generation=2)
    await harness.settle(despite_refusals=True)
    harness.now_ms += 7 * 86_400_000
    await harness.settle(despite_refusals=True)
    assert harness.member_keys("aurora-0") == [2]
    assert harness.condition("MembershipKey", "aurora-0", "Rotating") == ("True", "ObjectsRefused")

    refuse(harness, "Secret")
    await harness.settle()
    assert harness.condition("MembershipKey", "aurora-0", "Rotating")[0] == "False"
    assert harness.kube.read("Secret", "aurora-0-g1")["data"].keys() == {"key-id", "public-key"}


async def test_a_pod_that_cannot_be_deleted_is_not_reported_as_stopped():
    harness = await running(1)
    refuse(harness, "Pod", "delete", name="aurora-0")
    harness.apply("World", "aurora", hibernated=True)
    await harness.settle(despite_refusals=True)
    assert (harness.world["phase"], harness.status("Validator", "aurora-0")["phase"]) == ("Degraded", "Voting")
    assert "have not stopped: aurora-0" in harness.message("World", "aurora", "Ready")
    assert "rejected Pod aurora-0" in harness.message("World", "aurora", "Degraded")

    refuse(harness, "Pod")
    await harness.settle()
    assert (harness.world["phase"], harness.status("Validator", "aurora-0")["phase"]) == ("Hibernated", "Suspended")


@pytest.mark.parametrize(("verb", "condition"), [("update", "Degraded"), ("delete", "Progressing")])
async def test_a_lost_pod_returns_although_the_other_pods_cannot_be_changed(verb, condition):
    harness = await running(4)
    refuse(harness, "Pod", verb)
    if verb == "delete":
        harness.apply("World", "aurora", image={"tag": "2"})
    harness.apply("MembershipKey", "aurora-0", generation=2)
    await harness.settle(despite_refusals=True)
    harness.kube.remove("Pod", "aurora-3")
    await harness.settle(despite_refusals=True)
    assert "aurora-3" in harness.kube.names("Pod")
    assert "rejected Pod aurora-" in harness.message("World", "aurora", condition)

    refuse(harness, "Pod")
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"


async def test_a_lost_pod_returns_although_an_unbound_claim_cannot_be_replaced():
    harness = await running(2)
    harness.kube.merge(
        "PersistentVolumeClaim", "aurora-0", {"spec": {"volumeName": None}, "status": {"phase": "Pending"}}
    )
    uid = harness.kube.read("Pod", "aurora-0")["metadata"]["uid"]
    refuse(harness, "PersistentVolumeClaim", "delete")
    harness.apply("World", "aurora", validators={"template": {"storage": {"size": "77Gi"}}})
    harness.kube.remove("Pod", "aurora-1")
    await harness.reconcile()
    await harness.reconcile()
    assert "aurora-1" in harness.kube.names("Pod")
    assert harness.kube.read("Pod", "aurora-0")["metadata"]["uid"] == uid
    assert "rejected PersistentVolumeClaim aurora-0" in harness.message("World", "aurora", "Degraded")


async def test_a_lost_pod_returns_if_its_identity_is_edited_to_a_missing_secret():
    harness = await running(4)
    chain = list(harness.nodes.chain)
    use_identity(harness, "aurora-0", name="nowhere")
    harness.apply("World", "aurora", image={"tag": "2"})
    harness.kube.remove("Pod", "aurora-0")
    await harness.once()
    await harness.once()
    assert harness.status("Validator", "aurora-0")["phase"] != "Pending"
    volumes = harness.kube.read("Pod", "aurora-0")["spec"]["volumes"]
    assert "aurora-0-identity" in [volume.get("secret", {}).get("secretName") for volume in volumes]
    assert harness.nodes.chain == chain
