"""Tests that a World recovers when a wrong spec value is corrected, and that each blocker is reported accurately."""

import json
from typing import Any

import pytest

from tests.unit.operator.harness import Harness, mentioning, running


def pending(harness: Harness, name: str, storage: dict[str, Any]) -> None:
    """Mark a claim as Pending, as if no provisioner served it, and assert that it requests ``storage``."""
    claim = harness.kube.read("PersistentVolumeClaim", name)
    harness.kube.merge("PersistentVolumeClaim", name, {"status": {"phase": "Pending"}})
    assert claim["spec"]["resources"]["requests"]["storage"] == storage.get("size", "10Gi")
    assert claim["spec"].get("storageClassName") == storage.get("storageClassName")


async def test_unbound_claim_is_recreated_when_the_storage_spec_changes():
    wrong = {"size": "900Ti", "storageClassName": "fats"}
    harness = Harness()
    await harness.edit(validators={"replicas": 1, "template": {"storage": wrong}})
    pending(harness, "aurora-0", wrong)
    await harness.settle()
    right = {"size": "10Gi", "storageClassName": None}
    await harness.edit(validators={"replicas": 1, "template": {"storage": right}})
    pending(harness, "aurora-0", {})
    uid = harness.kube.read("PersistentVolumeClaim", "aurora-0")["metadata"]["uid"]
    await harness.settle()
    assert harness.kube.read("PersistentVolumeClaim", "aurora-0")["metadata"]["uid"] == uid, "one that fits is left"


async def test_unbound_claim_is_kept_if_the_api_server_only_normalized_its_size():
    harness = Harness()
    await harness.edit(validators={"replicas": 1, "template": {"storage": {"size": "1.3Gi"}}})
    stored = {"spec": {"resources": {"requests": {"storage": "1395864371200m"}}}, "status": {"phase": "Pending"}}
    harness.kube.merge("PersistentVolumeClaim", "aurora-0", stored)
    uid = harness.kube.read("PersistentVolumeClaim", "aurora-0")["metadata"]["uid"]
    await harness.settle()
    assert harness.kube.read("PersistentVolumeClaim", "aurora-0")["metadata"]["uid"] == uid


async def test_bound_claim_is_never_replaced():
    harness = await running(1)
    harness.kube.merge(
        "PersistentVolumeClaim", "aurora-0", {"spec": {"volumeName": "pv-1"}, "status": {"phase": "Bound"}}
    )
    uid = harness.kube.read("PersistentVolumeClaim", "aurora-0")["metadata"]["uid"]
    await harness.edit(validators={"template": {"storage": {"size": "1Gi", "storageClassName": "fast"}}})
    assert harness.kube.read("PersistentVolumeClaim", "aurora-0")["metadata"]["uid"] == uid


async def test_pending_pod_whose_claim_was_deleted_gets_the_new_claim():
    """Claim names have a suffix if the World was created while volumes of a deleted World still existed."""
    harness = await running(1)
    claim = harness.kube.objects.pop(("PersistentVolumeClaim", "default", "aurora-0"))
    claim["metadata"]["name"] = "aurora-0-1a2b"
    harness.kube.objects["PersistentVolumeClaim", "default", "aurora-0-1a2b"] = claim
    harness.nodes.image_missing = True  # The pod never runs.
    harness.kube.remove("Pod", "aurora-0")
    await harness.settle()
    harness.kube.remove("PersistentVolumeClaim", "aurora-0-1a2b")
    await harness.settle()
    volumes = harness.kube.read("Pod", "aurora-0")["spec"]["volumes"]
    assert [volumes[0]["persistentVolumeClaim"]["claimName"]] == harness.kube.names("PersistentVolumeClaim")


async def test_volume_grows_with_the_template_and_a_rejected_expansion_can_be_reverted():
    harness = await running(1)
    await harness.edit(validators={"template": {"storage": {"size": "15Gi"}}})
    assert harness.kube.read("PersistentVolumeClaim", "aurora-0")["spec"]["resources"]["requests"]["storage"] == "15Gi"
    harness.kube.forbidden = ["patch PersistentVolumeClaim aurora-0"]
    harness.apply("World", "aurora", validators={"template": {"storage": {"size": "20Gi"}}})
    await harness.passes(2)
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    # The validation rules of both CRDs allow the size to be reduced again while this condition is True.
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ObjectsRefused")
    assert harness.condition("Validator", "aurora-0", "Degraded") == ("True", "ObjectsRefused")
    await harness.edit(validators={"template": {"storage": {"size": "15Gi"}}})
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert harness.condition("Validator", "aurora-0", "Degraded") == ("False", "AsExpected")


async def test_degraded_reports_several_blockers_together():
    harness = Harness()
    harness.nodes.image_missing = True
    harness.kube.forbidden = ["apply Service aurora-gateway"]
    harness.apply("World", "aurora", validators={"replicas": 1}, gateway={"replicas": 1})
    await harness.passes(4)
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ImagePullFailed")
    assert "ObjectsRefused: " in harness.message("World", "aurora", "Degraded")


def peer_ports(harness: Harness) -> dict[str, list[int]]:
    """Return the ports in ``peers.json`` at which the nodes dial each validator."""
    peers = json.loads(harness.kube.read("ConfigMap", "aurora-config")["data"]["peers.json"])
    return {row["node_id"]: [int(address.rpartition(":")[2]) for address in row["addresses"]] for row in peers}


def open_ports(harness: Harness) -> set[int]:
    """Return the ingress ports that the validators' NetworkPolicy allows."""
    policy = harness.kube.read("NetworkPolicy", "aurora-validators")
    return {port["port"] for rule in policy["spec"]["ingress"] for port in rule["ports"]}


async def test_old_peer_port_stays_usable_until_each_pod_is_replaced():
    harness = await running(2)
    await harness.edit(network={"port": 5001}, updateStrategy={"type": "OnDelete"})
    assert peer_ports(harness) == {f"aurora-{n}": [4001, 5001] for n in range(2)}
    assert open_ports(harness) == {4001, 5001, 8080, 8081}
    harness.kube.remove("Pod", "aurora-1")
    await harness.settle()
    assert peer_ports(harness) == {f"aurora-{n}": [5001] if n == 1 else [4001, 5001] for n in range(2)}
    assert open_ports(harness) == {4001, 5001, 8080, 8081}
    for name in harness.kube.names("Pod"):
        if name != "aurora-1":
            harness.kube.remove("Pod", name)
            await harness.settle()
    assert peer_ports(harness) == {f"aurora-{n}": [5001] for n in range(2)}
    assert open_ports(harness) == {5001, 8080, 8081}


async def test_world_moves_to_another_storage_class_by_replacing_its_validators():
    harness = await running(2)
    fast = [f"fast-{n}" for n in range(3)]
    for name in fast:
        harness.apply("Validator", name, world="aurora", storage={"storageClassName": "fast"})
    await harness.settle()
    await harness.edit(validators={"replicas": 0})
    assert harness.members == fast
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    assert harness.condition("World", "aurora", "Progressing") == ("False", "AsExpected")


@pytest.mark.quick
async def test_terminating_pod_is_reported_with_its_machine(text_snapshot):
    harness = await running(2)
    pod = harness.kube.objects["Pod", "default", "aurora-1"]
    pod["spec"]["nodeName"] = "node2"
    pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    await harness.once()
    assert mentioning(harness.message("Validator", "aurora-1", "Ready"), "node2") == text_snapshot
