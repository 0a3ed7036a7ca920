"""Tests of a World's lifecycle, with the whole reconciler running against a fake API server and fake nodes."""

import base64
import copy
import json
from typing import Any

import pytest

from agentworld_core.codec import encode
from agentworld_core.consensus.equivocation import build_evidence, evidence_id
from agentworld_core.consensus.height import draft_vote
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.messages import PRECOMMIT, Equivocation, Round
from agentworld_core.planning.node_config import NodeConfig, NodeSettings
from agentworld_core.signing import Ed25519Signer, sign
from agentworld_operator.reconcile.report import PROBLEM
from tests.unit.operator.harness import Harness, mentioning, running


async def test_minimal_world_becomes_ready():
    harness = await running(4)
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    status = harness.world
    assert status["phase"] == "Ready"
    assert status["validators"] == {
        "desired": 4,
        "ready": 4,
        "inSync": 4,
        "quorum": 3,
        "tolerates": 1,
        "summary": "4/4",
    }
    assert status["sequencer"] == {"holder": "aurora-0", "term": 1, "lease": "aurora-sequencer"}
    assert status["directory"]["epoch"] == 1
    assert status["directory"]["appliedBy"] == 5
    assert status["storage"] == {"holders": 4, "wanted": 3, "missing": 0, "pendingNodes": []}
    assert status["endpoints"] == {"gateway": "http://aurora-gateway.default.svc:8080"}
    assert [harness.status("Validator", f"aurora-{n}")["phase"] for n in range(4)] == ["Voting"] * 4
    for name in ("aurora-governance", "aurora-0", "aurora-3"):
        assert harness.condition("MembershipKey", name, "Ready") == ("True", "AsExpected")
        assert harness.status("MembershipKey", name)["keys"][0]["state"] == "Active"
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert harness.condition("World", "aurora", "FaultTolerant") == ("True", "AsExpected")
    assert harness.condition("World", "aurora", "AlertsDelivered") == ("True", "AsExpected")
    assert (status["deadLetters"], {"replay", "alerts"} & status.keys()) == (0, set())


async def test_startup_events_are_emitted_once(text_snapshot):
    harness = await running(4)
    assert len(harness.events("WorldInitialized")) == 1
    (event,) = harness.events("WriterChanged")
    assert all(token in event for token in ("aurora-0", "term 1"))
    assert event == text_snapshot
    assert ["epoch 1" in event for event in harness.events("ValidatorJoined")] == [True] * 4
    assert harness.events("QuorumLost") == []


async def test_idle_world_causes_no_writes_even_after_an_operator_restart():
    harness = await running(1)
    before = len(harness.kube.writes)
    harness.restart()
    for _ in range(10):  # ten minutes
        await harness.once()
        harness.now_ms += 55_000
    assert harness.kube.writes[before:] == []


async def test_stalled_world_reports_the_cause_and_causes_no_further_writes():
    harness = await running(4)
    stuck = ProgressVerdict(state="Precommits", message="waits for 1 more of 3 precommits: a, b missing", stalled=True)
    harness.nodes.progress = dict.fromkeys(["aurora-0", "aurora-1", "aurora-3"], stuck)
    await harness.settle()
    assert harness.condition("World", "aurora", "Moving") == ("False", "Precommits")
    assert harness.message("World", "aurora", "Moving").startswith(stuck.message)
    before = len(harness.kube.writes)
    for _ in range(3):
        await harness.once()
        harness.now_ms += 70_000
    assert harness.kube.writes[before:] == []
    harness.nodes.progress = {"aurora-0": ProgressVerdict(state="Prevotes", message="waits for 2 more")}
    await harness.settle()
    assert harness.condition("World", "aurora", "Moving") == ("True", "AsExpected")
    before = len(harness.kube.writes)
    harness.nodes.progress = {}
    await harness.settle()
    assert harness.kube.writes[before:] == [], "idle or busy is no matter for a status"


async def test_per_validator_lease_of_an_older_operator_is_deleted_without_a_rollout():
    harness = await running(1)
    lease = harness.kube.read("Lease", "aurora-replay-aurora-0")
    harness.kube.put({**lease, "metadata": {**lease["metadata"], "name": "aurora-0"}})
    harness.kube.merge("Validator", "aurora-0", {"status": {"lease": "aurora-0"}})
    await harness.settle()
    assert harness.kube.names("Lease") == ["aurora-reconcile", "aurora-replay-aurora-0", "aurora-sequencer"]
    assert "lease" not in harness.status("Validator", "aurora-0")
    assert harness.condition("World", "aurora", "Progressing")[0] == "False"


async def test_busy_world_writes_only_one_status_per_ten_seconds():
    harness = await running(4)
    harness.nodes.commit()  # The first block causes an extra write, which records the height.
    await harness.settle()
    before, began_ms = len(harness.kube.writes), harness.now_ms
    for _ in range(12):
        harness.nodes.commit()
        await harness.once()
    written = harness.kube.writes[before:]
    assert {write.split()[0] for write in written} == {"status"}
    assert len(written) == (harness.now_ms - began_ms) / 10_000
    await harness.settle()
    names = [("World", "aurora"), *(("Validator", f"aurora-{n}") for n in range(4))]
    assert {harness.status(*name)["head"]["height"] for name in names} == {harness.nodes.height}


async def test_world_owns_every_object_that_can_be_recreated():
    harness = await running(1)
    lasting = ("World", "Event", "PersistentVolumeClaim", "Secret")
    uid = harness.kube.read("World", "aurora")["metadata"]["uid"]
    for (kind, _, name), obj in harness.kube.objects.items():
        owners = [owner["uid"] for owner in obj["metadata"].get("ownerReferences", [])]
        is_recreated = name in ("aurora-access", "aurora-internal", "aurora.manifests")
        if (kind in lasting and not is_recreated) or name in ("aurora-genesis", "aurora-membership"):
            assert owners == [], name
        elif not name.startswith("aurora-gateway-") or kind != "Pod":
            assert owners == [uid], f"{kind} {name}"


async def test_orphaned_volumes_without_keys_block_a_new_world_until_deleted(text_snapshot):
    harness = await running(1)
    harness.kube.remove("World", "aurora")
    await harness.once()
    for kind in ("Secret", "ConfigMap"):
        for name in harness.kube.names(kind):
            harness.kube.remove(kind, name)
    await harness.edit(validators={"replicas": 1})
    assert harness.condition("World", "aurora", "Ready") == ("False", "FormerWorld")
    assert harness.message("World", "aurora", "Ready") == text_snapshot
    assert harness.kube.names("Secret") == []
    harness.kube.remove("PersistentVolumeClaim", "aurora-0")
    fresh = Harness()
    fresh.kube.objects, fresh.kube._uid = harness.kube.objects, 500
    await fresh.settle()
    assert fresh.condition("World", "aurora", "Ready")[0] == "True"


async def test_running_world_keeps_its_own_volumes_next_to_orphaned_ones():
    harness = await running(1)
    mine = harness.kube.objects.pop(("PersistentVolumeClaim", "default", "aurora-0"))
    old = copy.deepcopy(mine)
    old["metadata"]["annotations"]["agentworld.dev/world-uid"] = "older"
    mine["metadata"]["name"] = "aurora-0-mine"
    harness.kube.objects[("PersistentVolumeClaim", "default", "aurora-0-mine")] = mine
    harness.kube.objects[("PersistentVolumeClaim", "default", "aurora-0")] = old
    for wish in ("", "older"):
        harness.apply("World", "aurora", {"annotations": {"agentworld.dev/adopt": wish}})
        harness.kube.remove("Pod", "aurora-0")
        await harness.settle()
        claim = harness.kube.read("Pod", "aurora-0")["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"]
        assert claim == "aurora-0-mine"
    assert harness.condition("World", "aurora", "Ready")[0] == "True"


async def test_replica_field_overridden_by_the_world_template_is_reported(text_snapshot):
    harness = await running(2)
    harness.kube.merge("Validator", "aurora-1", {"spec": {"nodeSelector": {"disk": "fast"}, "weight": 2}})
    await harness.settle()
    assert harness.condition("World", "aurora", "FieldsEffective") == ("False", "NotYetEffective")
    says = harness.message("World", "aurora", "FieldsEffective")
    assert mentioning(says, "spec.validators.template", "Validator aurora-1 spec.nodeSelector") == text_snapshot
    assert [member.weight for member in harness.nodes.chain[-1].members] == [1, 2]


async def test_cached_state_of_a_deleted_pod_is_dropped():
    harness = await running(2)
    harness.nodes.nodes["aurora-1"].image, harness.nodes.releases = "old", {"old": "0.5.0"}
    await harness.once()
    assert len(harness.context.unsupported_nodes) == 1
    harness.kube.remove("Pod", "aurora-1")
    await harness.settle()
    assert harness.context.unsupported_nodes == {}


async def test_deleted_objects_are_recreated_and_foreign_fields_are_kept():
    harness = await running(2)
    harness.kube.merge("Service", "aurora-gateway", {"spec": {"selector": {"app": "other"}}})
    harness.kube.remove("Role", "aurora-1")
    harness.kube.remove("Pod", "aurora-1")
    await harness.settle()
    # A foreign field is left in place.
    assert "app" in harness.kube.read("Service", "aurora-gateway")["spec"]["selector"]
    assert harness.kube.read("Service", "aurora-gateway")["spec"]["selector"]["agentworld.dev/world"] == "aurora"
    assert "aurora-1" in harness.kube.names("Role")
    assert harness.nodes.restarts.count("aurora-1") == 2
    assert harness.kube.names("PersistentVolumeClaim") == ["aurora-0", "aurora-1"]
    assert harness.condition("World", "aurora", "Ready")[0] == "True"


async def test_deleted_leader_lease_is_recreated_with_a_higher_term():
    harness = await running(1)
    harness.kube.merge("Lease", "aurora-sequencer", {"spec": {"holderIdentity": "nobody", "leaseTransitions": 6}})
    await harness.settle()
    assert harness.world["sequencer"]["term"] == 8
    harness.kube.remove("Lease", "aurora-sequencer")
    await harness.settle()
    assert harness.world["sequencer"]["term"] == 9


async def test_each_node_gets_a_valid_configuration():
    harness = await running(4, sequencer={"leaseDuration": "6s", "renewDeadline": "4s", "retryPeriod": "1s"})
    files = harness.kube.read("ConfigMap", "aurora-config")["data"]
    assert sorted(files) == [
        *(f"aurora-{n}.json" for n in range(4)),
        "aurora-gateway.json",
        "peers.json",
        "settings.json",
    ]
    config = NodeConfig.from_dict(json.loads(files["aurora-2.json"]))
    assert (config.node_id, config.lease.kind, config.lease.name) == ("aurora-2", "kubernetes", "aurora-sequencer")
    assert (config.lease.heartbeat_name, config.lease.duration_ms) == ("aurora-2", 6_000)
    settings = NodeSettings.from_dict(json.loads(files["settings.json"]))
    assert (settings.reconcile_lease, settings.replay_lease) == ("aurora-reconcile", "aurora-replay")
    several = ["aurora-reconcile", *(f"aurora-replay-aurora-{n}" for n in range(4)), "aurora-sequencer"]
    assert harness.kube.names("Lease") == several
    assert harness.kube.read("Role", "aurora-2")["rules"][0]["resourceNames"] == [
        "aurora-sequencer",
        "aurora-reconcile",
        "aurora-replay-aurora-2",
    ]
    assert NodeConfig.from_dict(json.loads(files["aurora-gateway.json"])).roles == ("gateway",)
    peers = json.loads(files["peers.json"])
    assert next(peer["addresses"] for peer in peers) == ["aurora-0.aurora-peers:4001"]
    assert all(peer["peer_id"].startswith("12D3Koo") for peer in peers)


async def test_live_settings_reach_the_nodes_without_replacing_pods():
    harness = await running(1)
    pods = {name: harness.kube.read("Pod", name)["metadata"] for name in harness.kube.names("Pod")}
    revocation = {"reconcileInterval": "5s"}
    await harness.edit(revocation=revocation, logging={"level": "debug"}, network={"libp2p": False})
    files = harness.kube.read("ConfigMap", "aurora-config")["data"]
    settings = NodeSettings.from_dict(json.loads(files["settings.json"]))
    assert settings.revocation == RevocationSpec(reconcile_interval_ms=5_000)
    assert (settings.logging.level, settings.network.libp2p) == ("debug", False)
    assert harness.condition("World", "aurora", "Progressing")[0] == "False", "no pod is outdated"
    for name, before in pods.items():
        now = harness.kube.read("Pod", name)["metadata"]
        assert now["uid"] == before["uid"]
        assert now["annotations"] != before["annotations"], "or the kubelet takes a minute to mount the file again"


async def test_hibernation_stops_pods_and_keeps_data():
    harness = await running(2)
    await harness.edit(hibernated=True)
    assert harness.kube.names("Pod") == []
    assert harness.world["phase"] == "Hibernated"
    assert len(harness.kube.names("PersistentVolumeClaim")) == 2
    await harness.edit(hibernated=False)
    assert harness.world["phase"] == "Ready"


async def test_paused_world_is_observed_but_not_changed():
    harness = await running(4)
    await harness.edit(paused=True)
    harness.kube.remove("Pod", "aurora-1")
    harness.nodes.commit()
    await harness.settle()
    assert "aurora-1" not in harness.kube.names("Pod")
    assert harness.condition("World", "aurora", "Paused") == ("True", "Paused")
    assert harness.condition("Validator", "aurora-1", "Ready") == ("False", "Paused")
    assert "spec.paused" in harness.message("Validator", "aurora-1", "Ready")
    assert harness.world["head"]["height"] == harness.nodes.height
    await harness.edit(paused=False)
    assert "aurora-1" in harness.kube.names("Pod")


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"sequencer": {"leaseDuration": "5s"}}, "spec.sequencer.leaseDuration"),
        ({"validators": {"replicas": 0}}, "spec.validators.replicas"),
        ({"revocation": {"delivery": {"sinks": [{"pigeon": {}}]}}}, "spec.revocation.delivery.sinks[0]"),
        ({"governance": {"keys": ["nobody"]}}, "spec.governance.keys"),
    ],
)
async def test_invalid_spec_is_reported_and_the_running_world_is_unchanged(change, field):
    harness = await running(4)
    pods = harness.uids()
    await harness.edit(**change)
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert harness.condition("World", "aurora", "Degraded") == ("True", "InvalidSpec")
    assert field in harness.message("World", "aurora", "Degraded")
    assert harness.world["phase"] == "Invalid"
    assert field in harness.kube.read("World", "aurora")["metadata"]["annotations"][PROBLEM]
    assert len(harness.events("InvalidSpec")) == 1
    assert pods == harness.uids()
    assert harness.members == [f"aurora-{n}" for n in range(4)]


async def test_validator_with_an_invalid_spec_stays_a_member():
    harness = await running(4)
    harness.kube.merge("Validator", "aurora-1", {"spec": {"weight": 0}})
    await harness.settle()
    assert harness.condition("Validator", "aurora-1", "Stalled") == ("True", "InvalidSpec")
    assert "aurora-1" in harness.message("World", "aurora", "Degraded")
    assert harness.members == [f"aurora-{n}" for n in range(4)]


async def test_new_validator_with_a_reserved_name_is_rejected(text_snapshot):
    harness = await running(1)
    config = harness.kube.read("ConfigMap", "aurora-config")["data"]
    for name in ("aurora-gateway", "aurora-observer-0", "peers", "settings"):
        harness.apply("Validator", name, world="aurora", validatorId="mine")
        await harness.settle()
        assert harness.condition("Validator", name, "Ready") == ("False", "InvalidSpec")
        assert harness.message("Validator", name, "Ready") == text_snapshot
        assert harness.kube.read("ConfigMap", "aurora-config")["data"] == config
        harness.kube.remove("Validator", name)
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")


async def test_existing_validator_may_keep_a_reserved_name():
    harness = await running(1, gateway={"replicas": 0})
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "aurora-gateway-keys", "namespace": "default"}}
    secret["metadata"]["labels"] = {"agentworld.dev/world": "aurora"}
    harness.kube.put(secret)
    harness.apply("Validator", "aurora-gateway", world="aurora")
    await harness.once()
    assert harness.condition("Validator", "aurora-gateway", "Ready")[1] != "InvalidSpec"


@pytest.mark.parametrize("kind", ["gateway", "observer"])
async def test_gateways_and_observers_do_not_overwrite_the_config_of_a_validator_with_their_name(kind, monkeypatch):
    harness = await running(1, gateway={"replicas": 0})
    name = f"aurora-{kind}"
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("agentworld_operator.plan.manifest_checks.reserved_name_error", lambda *_: None)
        harness.apply("Validator", name, world="aurora")
        await harness.settle()
    before = harness.kube.read("ConfigMap", "aurora-config")["data"][f"{name}.json"]
    assert "validator" in NodeConfig.from_dict(json.loads(before)).roles

    await harness.edit(**{"observers" if kind == "observer" else kind: {"replicas": 1}})
    files = harness.kube.read("ConfigMap", "aurora-config")["data"]
    assert files[f"{name}.json"] == before
    pods = harness.kube.read("Deployment", name)["spec"]["template"]["spec"]
    (mounted,) = [item["key"] for item in pods["volumes"][1]["configMap"]["items"] if item["key"].startswith(name)]
    config = NodeConfig.from_dict(json.loads(files[mounted]))
    assert config.roles == (kind,)
    assert config.node_id != name
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")


@pytest.mark.parametrize(
    ("kind", "api_version", "name"),
    [
        ("Lease", "coordination.k8s.io/v1", "aurora-sequencer"),
        ("Secret", "v1", "aurora-1-keys"),
        ("ConfigMap", "v1", "aurora-config"),
        ("Pod", "v1", "aurora-0"),
    ],
)
async def test_foreign_object_is_never_adopted(kind, api_version, name):
    harness = Harness()
    theirs = {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": "default"}, "spec": {}}
    stored = harness.kube.put(theirs)
    version = stored["metadata"]["resourceVersion"]
    harness.apply("World", "aurora", validators={"replicas": 2})
    for _ in range(3):
        assert await harness.reconcile()
    assert harness.kube.read(kind, name)["metadata"]["resourceVersion"] == version
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ForeignObject")
    assert f"{kind} {name}" in harness.message("World", "aurora", "Degraded")
    assert len(harness.events("ForeignObject")) == 1


async def test_missing_image_is_reported_and_the_world_recovers():
    harness = Harness()
    harness.nodes.image_missing = True
    await harness.edit(validators={"replicas": 2})
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ImagePullFailed")
    assert "node:1" in harness.message("World", "aurora", "Degraded")
    assert harness.status("Validator", "aurora-0")["phase"] == "Failed"
    assert len(harness.events("ImagePullFailed")) == 1
    harness.nodes.image_missing = False
    await harness.settle()
    assert harness.world["phase"] == "Ready"


async def test_pod_that_never_ran_is_replaced_immediately_when_its_template_is_fixed():
    harness = Harness()
    harness.nodes.image_missing = True
    await harness.edit(validators={"replicas": 1}, image={"tag": "typo"})
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ImagePullFailed")
    harness.apply("World", "aurora", image={"tag": "2"})
    await harness.once()
    harness.nodes.image_missing = False
    await harness.settle()
    assert harness.kube.read("Pod", "aurora-0")["spec"]["containers"][0]["image"] == "node:2"
    assert harness.world["phase"] == "Ready"


async def test_rejected_gateway_pods_are_reported_with_the_field_to_change():
    harness = await running(1)
    refusal = {"type": "ReplicaFailure", "status": "True", "message": "maximum cpu usage per Container is 500m"}
    harness.kube.merge("Deployment", "aurora-gateway", {"status": {"conditions": [refusal]}})
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ObjectsRefused")
    said = harness.message("World", "aurora", "Degraded")
    assert "maximum cpu usage per Container is 500m" in said
    assert "spec.gateway.template" in said
    assert harness.outcome.requeue_seconds is not None, "nothing tells us when the namespace allows it"
    harness.kube.merge("Deployment", "aurora-gateway", {"status": {"conditions": []}})
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"


async def test_lost_quorum_is_shown_in_one_event_and_in_an_annotation_until_the_world_recovers():
    harness = await running(4)

    def problem_lines() -> list[str]:
        return str(harness.kube.read("World", "aurora")["metadata"].get("annotations", {}).get(PROBLEM, "")).split("\n")

    assert problem_lines() == [""]
    harness.nodes.unreachable = ["aurora-1", "aurora-3"]
    await harness.settle()
    assert harness.condition("World", "aurora", "QuorumAvailable") == ("False", "QuorumLost")
    assert "aurora-1" in harness.message("World", "aurora", "QuorumAvailable")
    assert (harness.world["phase"], len(harness.events("QuorumLost"))) == ("QuorumLost", 1)
    # `kubectl describe` shows the annotations first, and truncates each of their lines to 138 characters.
    assert " ".join(problem_lines()) == f"NodesNotReady: {harness.message('World', 'aurora', 'Degraded')}"
    assert max(map(len, problem_lines())) <= 138
    harness.nodes.unreachable = []
    await harness.settle()
    assert (harness.world["phase"], problem_lines()) == ("Ready", [""])


async def test_world_with_one_of_four_validators_unreachable_is_degraded_but_ready(text_snapshot):
    harness = await running(4)
    harness.nodes.unreachable = ["aurora-1"]
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    assert harness.condition("World", "aurora", "Degraded") == ("True", "NodesNotReady")
    assert harness.world["validators"]["summary"] == "3/4"
    assert mentioning(harness.message("World", "aurora", "Degraded"), "aurora-1") == text_snapshot
    assert harness.condition("Validator", "aurora-1", "Ready") == ("False", "NodesUnreachable")
    assert mentioning(harness.message("Validator", "aurora-1", "Ready"), "aurora-1") == text_snapshot


async def test_validator_without_peers_reports_why_it_is_not_in_sync():
    harness = await running(2)
    harness.nodes.slow_sync, harness.nodes.sync_reason = ["aurora-1"], "no peer is connected: see that DNS works"
    await harness.settle()
    assert harness.condition("Validator", "aurora-1", "Ready") == ("False", "Syncing")
    assert "see that DNS works" in harness.message("Validator", "aurora-1", "Ready")


async def test_last_known_head_is_kept_while_all_nodes_are_unreachable():
    harness = await running(1)
    harness.nodes.commit(7)
    await harness.settle()
    head = harness.world["head"]
    harness.nodes.unreachable = list(harness.nodes.nodes)
    await harness.settle()
    assert harness.world["head"] == head
    assert harness.world["phase"] == "QuorumLost"


async def test_observers_are_created_scaled_and_removed_with_all_their_objects():
    harness = await running(1)
    assert "observers" not in harness.world

    def made() -> list[str]:
        objects = ((kind, name) for kind, _, name in harness.kube.objects if name.startswith("aurora-observer"))
        return sorted(f"{kind} {name}" for kind, name in objects)

    service = {"type": "NodePort", "peerPort": 4500}
    await harness.edit(observers={"replicas": 2, "service": service})
    shared = [f"{kind} aurora-observer" for kind in ("Deployment", "NetworkPolicy", "Service", "ServiceAccount")]
    assert made() == sorted([*shared, "Pod aurora-observer-0", "Pod aurora-observer-1"])
    assert harness.world["observers"] == {"ready": 2, "address": "192.0.2.1:30500"}
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    config = harness.kube.read("ConfigMap", "aurora-config")["data"]["aurora-observer.json"]
    assert NodeConfig.from_dict(json.loads(config)).roles == ("observer",)

    await harness.edit(observers={"replicas": 1, "service": {"type": "ClusterIP"}})
    assert harness.world["observers"] == {"ready": 1}
    assert [port["name"] for port in harness.kube.read("Service", "aurora-observer")["spec"]["ports"]] == ["http"]

    await harness.edit(paused=True, observers={"replicas": 2})
    assert "Pod aurora-observer-1" not in made()
    await harness.edit(paused=False, hibernated=True)
    assert made() == shared
    assert harness.world["observers"] == {"ready": 0}

    await harness.edit(hibernated=False, observers={"replicas": 0})
    assert made() == []
    assert "observers" not in harness.world
    assert "aurora-observer.json" not in harness.kube.read("ConfigMap", "aurora-config")["data"]


async def test_claim_labels_and_annotations_follow_the_template_and_foreign_ones_are_kept():
    harness = await running(1)

    def template(**storage: Any) -> None:
        spec = {"replicas": 1, "template": {"storage": storage}}
        harness.kube.merge("World", "aurora", {"spec": {"validators": None}})
        harness.apply("World", "aurora", validators=spec)

    def found() -> tuple[str, str, str]:
        meta = harness.kube.read("PersistentVolumeClaim", "aurora-0")["metadata"]
        return meta["labels"].get("cost", ""), meta["annotations"].get("backup", ""), meta["labels"].get("mine", "")

    harness.kube.merge("PersistentVolumeClaim", "aurora-0", {"metadata": {"labels": {"mine": "1"}}})
    template(labels={"cost": "a"}, annotations={"backup": "daily"})
    await harness.settle()
    assert found() == ("a", "daily", "1")
    template(labels={"cost": "b"})
    await harness.settle()
    assert found() == ("b", "", "1")
    template()
    await harness.settle()
    assert found() == ("", "", "1")


@pytest.mark.parametrize("with_status", [True, False])
async def test_lost_genesis_is_recovered_from_the_nodes_and_never_regenerated(with_status):
    harness = await running(1)
    genesis = harness.kube.read("ConfigMap", "aurora-genesis")["binaryData"]
    if not with_status:
        harness.kube.merge("World", "aurora", {"status": None})
    harness.kube.remove("ConfigMap", "aurora-genesis")
    await harness.settle()
    assert harness.kube.read("ConfigMap", "aurora-genesis")["binaryData"] == genesis
    assert harness.world["phase"] == "Ready"


async def test_lost_genesis_is_reported_while_no_node_can_provide_it():
    harness = await running(1)
    before = harness.world["genesisHash"]
    harness.nodes.unreachable = list(harness.nodes.nodes)
    harness.kube.remove("ConfigMap", "aurora-genesis")
    await harness.settle()
    assert "aurora-genesis" not in harness.kube.names("ConfigMap")
    assert "ConfigMap aurora-genesis" in harness.message("World", "aurora", "Degraded")
    harness.nodes.unreachable = []
    await harness.settle()
    assert harness.world["genesisHash"] == before


async def test_single_validator_world_reports_that_it_tolerates_no_fault():
    harness = await running(1)
    assert harness.condition("World", "aurora", "FaultTolerant") == ("False", "NoFaultTolerated")
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    assert harness.kube.names("PodDisruptionBudget") == []


async def test_lost_status_is_rebuilt():
    harness = await running(1)
    before = harness.world
    harness.kube.merge("World", "aurora", {"status": None})
    await harness.settle()
    after = harness.world
    for field in ("head", "directory", "validators", "genesisHash", "phase", "sequencer"):
        assert after[field] == before[field]


async def test_validator_without_a_world_reports_world_missing():
    harness = Harness("elsewhere")
    harness.apply("Validator", "v", world="elsewhere")
    await harness.once()
    assert harness.condition("Validator", "v", "Ready") == ("False", "WorldMissing")
    before = len(harness.kube.writes)
    await harness.once()
    assert len(harness.kube.writes) == before


async def test_a_validator_names_its_engine_and_is_degraded_while_that_fails():
    harness = await running(1)
    harness.nodes.engine = "wasmtime 51.0.0 on aarch64"
    await harness.settle()
    assert harness.status("Validator", "aurora-0")["engine"] == "wasmtime 51.0.0 on aarch64"
    for problem, expected in (("no executable memory", ("True", "EngineFailed")), ("", ("False", "AsExpected"))):
        harness.nodes.engine_problem = problem
        await harness.settle()
        for kind, name in (("World", "aurora"), ("Validator", "aurora-0")):
            assert harness.condition(kind, name, "Degraded") == expected
            assert problem in harness.message(kind, name, "Degraded")


async def test_a_world_is_degraded_while_its_beat_is_postponed():
    harness = await running(1)
    harness.nodes.beat_problem = "the beat is postponed: it took longer than 2 s in module weather"
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "BeatPostponed")
    assert "module weather" in harness.message("World", "aurora", "Degraded")
    harness.nodes.beat_problem = ""
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


def voted_twice(harness: Harness, name: str, *, signed_by: str = "") -> Equivocation:
    """Return evidence of two conflicting votes of a validator. ``signed_by`` forges it with another validator's key."""
    folder = harness.kube.read("Secret", f"{signed_by or name}-keys")["data"]
    signer = Ed25519Signer.from_pem(base64.b64decode(folder["g1.pem"]))
    directory = harness.nodes.chain[-1]
    votes = [
        sign(
            draft_vote(
                directory, validator_id=name, height=9, round_=Round(1, 0), phase=PRECOMMIT, block_hash=block_hash
            ),
            signer,
        )
        for block_hash in (None, "a" * 64)
    ]
    return build_evidence(*votes)


@pytest.mark.quick
async def test_equivocation_evidence_is_shown_in_the_status_and_emits_one_event():
    harness = await running(4)
    found = voted_twice(harness, "aurora-2")
    harness.nodes.proofs = [found]
    await harness.settle()
    (own,) = copy.deepcopy(harness.status("Validator", "aurora-2")["evidence"])
    row = dict(own)
    assert row.pop("observedTime")
    assert row == {
        "hash": evidence_id(found), "height": 9, "term": 1, "attempt": 0, "phase": "precommit",
        "secondBlockHash": "a" * 64, "proof": base64.b64encode(encode(found)).decode(),
    }  # fmt: skip
    (shown,) = harness.world["evidence"]
    assert {key: shown[key] for key in (*row, "validator")} == row | {"validator": "aurora-2"}
    (event,) = set(harness.events("Equivocation"))
    assert evidence_id(found) in event
    assert "evidence" not in harness.status("Validator", "aurora-1")
    before = len(harness.kube.writes)
    harness.restart()
    await harness.once()
    assert harness.kube.writes[before:] == []
    assert harness.condition("World", "aurora", "Degraded") == ("True", "Equivocation")

    # An older operator wrote the rows without their proofs.
    event_count = len(harness.events("Equivocation"))
    shown = copy.deepcopy(shown)
    for kind, name in (("Validator", "aurora-2"), ("World", "aurora")):
        del harness.kube.read(kind, name)["status"]["evidence"][0]["proof"]
    harness.restart()
    await harness.settle()
    assert harness.status("Validator", "aurora-2")["evidence"] == [own]
    assert (harness.world["evidence"], len(harness.events("Equivocation"))) == ([shown], event_count)

    harness.nodes.proofs = []
    await harness.once()
    assert harness.world["evidence"] == [shown], "what was shown stays"


async def test_forged_equivocation_evidence_is_ignored():
    harness = await running(4)
    harness.nodes.proofs = [voted_twice(harness, "aurora-2", signed_by="aurora-1")]
    before = len(harness.kube.writes)
    await harness.settle()
    assert harness.kube.writes[before:] == []
    assert "evidence" not in harness.world
    assert harness.events("Equivocation") == []
