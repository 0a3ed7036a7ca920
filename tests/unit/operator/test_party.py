"""Tests of a World with ``spec.join``, which is one party of a shared world and manages only its own validators."""

from __future__ import annotations

import base64
import dataclasses
import json
from typing import Any

import pytest

from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import DirectoryChanges, find_member
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import address_of, removal_changes, with_party_labels
from agentworld_core.planning.rollout import PARTY_TURN_MS
from agentworld_core.signing import Ed25519Signer
from agentworld_operator.plan.files import read_genesis
from tests.unit.operator import buckets, fake_nodes
from tests.unit.operator.harness import Harness, built_once, mentioning, running
from tests.unit.operator.parties import (
    ADDRESS,
    FETCHER,
    GOVERNANCE,
    OTHERS,
    PartyNodes,
    card,
    founded,
    founder,
    hand_in,
    own_card,
    pin,
    signed,
    unsigned_genesis,
    waiting,
    with_card,
)

waiting_party = built_once(with_card)
running_party = built_once(founder)
"""Like ``with_card`` and ``founder``, but with a newly started operator, which has no outcome and no memory yet."""


def world_message(harness: Harness, condition: str) -> str:
    return harness.message("World", "aurora", condition)


def config(harness: Harness, file: str) -> Any:
    return json.loads(harness.kube.read("ConfigMap", "aurora-config")["data"][file])


def addresses(harness: Harness) -> list[str]:
    return [address for row in config(harness, "peers.json") for address in row["addresses"]]


def open_ports(harness: Harness, policy: str, direction: str) -> list[int]:
    """Return the ports that a NetworkPolicy opens to any host, except the DNS ports."""
    rules = harness.kube.read("NetworkPolicy", policy)["spec"][direction]
    found = [port["port"] for rule in rules if not rule.keys() & {"to", "from"} for port in rule["ports"]]
    return [port for port in found if port not in (53, 5353)]


def ports_to_other_worlds(harness: Harness, policy: str) -> list[int | str]:
    """Return the ports on which a NetworkPolicy lets its pods reach the nodes of Worlds in all namespaces."""
    rules = harness.kube.read("NetworkPolicy", policy)["spec"]["egress"]
    to_all = [rule for rule in rules if any(peer.get("namespaceSelector") == {} for peer in rule.get("to", []))]
    return [port["port"] for rule in to_all for port in rule["ports"]]


def sign_by_hand(harness: Harness, draft: Draft) -> None:
    pem = base64.b64decode(harness.kube.read("Secret", "aurora-governance-g1")["data"]["private.pem"])
    hand_in(harness, draft.signed(Ed25519Signer.from_pem(pem)))


def budget(harness: Harness) -> int:
    return harness.kube.read("PodDisruptionBudget", "aurora-validators")["spec"]["minAvailable"]


# Before the genesis exists


async def test_party_publishes_its_card_and_creates_no_genesis():
    harness = await with_card()
    assert [(item.member_id, address_of(item)) for item in own_card(harness).members] == [("aurora-0", ADDRESS)]
    assert (harness.kube.names("ConfigMap"), harness.kube.names("Pod")) == (["aurora-unsigned"], [])
    assert harness.condition("World", "aurora", "Initialized") == ("False", "WaitingForGenesis")
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"
    assert "kubectl get aw aurora -n default -o jsonpath='{.status.card}'" in world_message(harness, "Ready")
    assert harness.outcome.requeue_seconds is None


async def test_card_waits_for_the_load_balancer_address(text_snapshot):
    harness = await with_card(join={"service": {"annotations": {"example.org/kind": "tcp"}}})
    service = harness.kube.read("Service", "aurora-0-p2p")
    assert (service["spec"]["type"], service["metadata"]["annotations"]["example.org/kind"]) == ("LoadBalancer", "tcp")
    assert "card" not in harness.world
    assert mentioning(world_message(harness, "Ready"), "Service aurora-0-p2p", "spec.join.addresses") == text_snapshot
    harness.kube.merge("Service", "aurora-0-p2p", {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}})
    await harness.settle()
    assert address_of(own_card(harness).members[0]) == "192.0.2.7:4001"
    await pin(harness, founded(own_card(harness), *map(card, OTHERS)))
    assert config(harness, "aurora-0.json")["announce"] == ["192.0.2.7:4001"]
    assert harness.nodes.board == []


async def test_each_join_address_gets_a_service_for_its_validator():
    harness = await with_card(2, {"addresses": ["a.example:30001", "a.example:30002"]})
    for number in (0, 1):
        spec = harness.kube.read("Service", f"aurora-{number}-p2p")["spec"]
        assert spec["selector"]["agentworld.dev/validator"] == f"aurora-{number}"
        assert (spec["ports"][0]["port"], spec["publishNotReadyAddresses"]) == (30_001 + number, True)


async def test_the_port_of_a_former_load_balancer_does_not_become_a_node_port():
    harness = await with_card(join={})
    harness.kube.merge("Service", "aurora-0-p2p", {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}})
    harness.apply("World", "aurora", join={"service": {"type": "NodePort"}})
    await harness.once()
    spec = harness.kube.read("Service", "aurora-0-p2p")["spec"]
    assert spec["ports"][0]["nodePort"] in range(30_000, 32_768), "the API server accepts no other"


async def test_genesis_is_fetched_from_peers_by_a_temporary_pod_with_the_identity_of_the_first_validator():
    harness = await waiting_party()
    genesis = founded(own_card(harness), *map(card, OTHERS))
    await harness.edit(join={"genesisHash": genesis_hash(genesis), "peers": ["wrong.example:4300"]})
    assert harness.outcome.requeue_seconds is not None
    assert (open_ports(harness, FETCHER, "egress"), open_ports(harness, FETCHER, "ingress")) == ([4300], [])
    assert ports_to_other_worlds(harness, FETCHER) == [4001, "p2p"]
    spec = harness.kube.read("Pod", FETCHER)["spec"]
    (container,), secret = spec["containers"], spec["volumes"][-1]["secret"]
    path = f"{container['volumeMounts'][-1]['mountPath']}/{secret['items'][0]['path']}"
    assert (secret["secretName"], container["args"][-1]) == ("aurora-0-identity", f"--identity-file={path}")
    ended = {"exitCode": 1, "message": "error: --peer: no peer answers"}
    state = {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": ended}}
    harness.kube.merge("Pod", FETCHER, {"status": {"containerStatuses": [state]}})
    await harness.settle()
    assert "no peer answers" in world_message(harness, "Initialized")
    await pin(harness, genesis)
    assert read_genesis(harness.kube.read("ConfigMap", "aurora-genesis")) == genesis
    assert harness.world["phase"] == "Ready"
    assert FETCHER not in (*harness.kube.names("Pod"), *harness.kube.names("NetworkPolicy"))


async def test_the_pod_that_fetches_the_genesis_enforces_the_access_policy():
    harness = await with_card(gateway={"access": {}})
    genesis = founded(own_card(harness), *map(card, OTHERS))
    await harness.edit(join={"genesisHash": genesis_hash(genesis), "peers": ["ada.example:4100"]})
    (container,) = harness.kube.read("Pod", FETCHER)["spec"]["containers"]
    assert "--access-file" in container["args"]
    assert container["startupProbe"]["httpGet"]["port"] == "internal"
    assert "aurora-access" in harness.kube.names("Secret")
    await pin(harness, genesis)
    assert read_genesis(harness.kube.read("ConfigMap", "aurora-genesis")) == genesis


async def test_fetched_genesis_must_be_pinned_and_belong_to_a_shared_world(text_snapshot):
    harness, alone = await waiting_party(), read_genesis((await running(1)).kube.read("ConfigMap", "aurora-genesis"))
    harness.nodes.served = founded(*map(card, GOVERNANCE))
    await harness.edit(join={"genesisHash": "ab" * 32, "peers": ["first.example:4200"]})
    assert world_message(harness, "Initialized") == text_snapshot
    harness.apply("World", "aurora", worldId="aurora")
    await pin(harness, alone)
    assert world_message(harness, "Initialized") == text_snapshot
    assert "aurora-genesis" not in harness.kube.names("ConfigMap")


async def test_uploaded_genesis_is_accepted_once_it_is_complete_and_pinned(text_snapshot):
    harness = await waiting_party()
    cards = [own_card(harness), *map(card, OTHERS)]
    genesis, bare = founded(*cards), unsigned_genesis(*cards)
    await harness.edit(join={"genesisHash": genesis_hash(bare.document)})
    assert "kubectl agentworld sign aurora -n default --filename genesis.cbor" in world_message(harness, "Initialized")
    for draft in (bare, Draft(document=genesis)):
        hand_in(harness, draft)
        await harness.settle()
        text = world_message(harness, "Initialized")
        assert mentioning(text, "genesis.cbor", "ConfigMap aurora-unsigned") == text_snapshot
    await harness.edit(join={"genesisHash": genesis_hash(genesis)})
    assert (harness.world["phase"], waiting(harness)) == ("Ready", {})


@pytest.mark.quick
@pytest.mark.parametrize(
    ("join", "field"),
    [(None, "spec.join: "), ({}, "spec.join.genesisHash: "), ({"genesisHash": "ab" * 32}, "spec.join.genesisHash.")],
    ids=["no_join", "no_hash", "other_hash"],
)
async def test_adopted_shared_genesis_is_refused_unless_it_is_pinned(join, field, text_snapshot):
    harness = await running_party(1)
    uid = harness.kube.read("World", "aurora")["metadata"]["uid"]
    harness.kube.remove("World", "aurora")
    harness.now_ms += 60_000
    adopt = {"annotations": {"agentworld.dev/adopt": uid}}
    await harness.edit(adopt, worldId="commons", **({} if join is None else {"join": join}))
    assert mentioning(world_message(harness, "Degraded"), field) == text_snapshot
    assert harness.kube.names("Pod") == []


async def test_card_keys_survive_the_deletion_of_the_world():
    harness = await waiting_party()
    before = harness.world["card"]
    harness.kube.remove("World", "aurora")
    await harness.edit(worldId="commons", join={"addresses": [ADDRESS]})
    assert harness.world["card"] == before


async def test_pinned_genesis_adopts_the_objects_of_a_deleted_party():
    harness = await running_party(1)
    harness.nodes.commit(2)
    await harness.settle()
    before, spec = harness.world["card"], harness.kube.read("World", "aurora")["spec"]
    harness.kube.remove("World", "aurora")
    await harness.edit(**spec)
    assert (harness.world["phase"], harness.world["card"]) == ("Ready", before)


# A running party


async def test_status_reports_all_parties_and_the_local_validators(text_snapshot):
    harness = await founder()
    counts = {"desired": 1, "ready": 1, "inSync": 1, "summary": "1/1", "quorum": 3, "tolerates": 1, "votes": "4/4"}
    assert (harness.world["validators"], harness.world["phase"]) == (counts, "Ready")
    assert "sequencer" not in harness.world
    harness.nodes.commit(7)
    harness.nodes.away = ["bob-0"]
    assert await harness.needs_reconcile()
    await harness.settle()
    rows = {row["name"]: row for row in harness.world["parties"]}
    assert rows["bob"] == {"name": "bob", "members": ["bob-0"], "weight": 1, "present": 0, "height": 7}
    assert (rows["aurora"]["present"], harness.world["head"]["height"], harness.world["phase"]) == (1, 7, "Ready")
    harness.nodes.away = ["bob-0", "eve-0"]
    await harness.settle()
    assert (harness.world["phase"], harness.world["validators"]["votes"]) == ("QuorumLost", "2/4")
    assert mentioning(harness.events("QuorumLost")[0], "bob-0, eve-0") == text_snapshot
    assert harness.members == ["ada-0", "aurora-0", "bob-0", "eve-0"]


async def test_idle_party_writes_nothing_and_a_busy_one_writes_rarely():
    harness = await running_party(1)
    harness.nodes.commit()
    await harness.settle()
    harness.kube.writes.clear()
    harness.restart()
    await harness.passes(3)
    assert (harness.kube.writes, harness.outcome.requeue_seconds) == ([], None)
    assert not await harness.needs_reconcile()
    for _ in range(8):
        harness.nodes.commit()
        await harness.once()
    assert len(harness.kube.writes) <= 4


async def test_nodes_can_reach_other_parties_and_have_minimal_permissions():
    harness = await running_party(1)
    others = ["ada.example:4100", "bob.example:4100", "eve.example:4100", "first.example:4200"]
    assert addresses(harness) == ["aurora-0.aurora-peers:4001", *others]
    assert config(harness, "aurora-0.json")["lease"]["kind"] == "none"
    assert [harness.kube.names(kind) for kind in ("Lease", "Role", "RoleBinding")] == [[], [], []]
    assert open_ports(harness, "aurora-validators", "ingress") == [4001]
    assert open_ports(harness, "aurora-gateway", "ingress") == []
    for policy in ("aurora-validators", "aurora-gateway"):
        assert open_ports(harness, policy, "egress") == [4100, 4200]
        assert ports_to_other_worlds(harness, policy) == [4001, "p2p"], "a NodePort is translated to the peer port"
    await harness.edit(revocation={"delivery": {"sinks": [{"event": {}}]}})
    assert harness.kube.names("Lease") == ["aurora-sequencer"]
    assert [rule["verbs"] for rule in harness.kube.read("Role", "aurora-0")["rules"]] == [["get"], ["create"]]


async def test_validator_has_a_pass_only_while_it_is_not_a_member():
    harness = await running_party(1)
    assert "passes" not in config(harness, "settings.json")
    await harness.edit(validators={"replicas": 2}, join={"addresses": [ADDRESS, "b.example:2"]})
    (added,) = [row["peer_id"] for row in config(harness, "peers.json") if row.get("node_id") == "aurora-1"]
    assert [*config(harness, "settings.json")["passes"]] == [added]


async def test_new_address_of_another_party_is_signed_and_used_without_a_restart():
    harness = await running_party(1)
    await harness.once()
    members, restarts = harness.nodes.chain[-1].members, [*harness.nodes.restarts]
    moved = with_party_labels(members[0], governance=GOVERNANCE["ada"].key_id, address="moved.example:4400")
    harness.nodes.propose(DirectoryChanges(members=[moved, *members[1:]]), "ada", "bob")
    assert await harness.needs_reconcile()
    await harness.settle()
    assert ("moved.example:4400" in addresses(harness), "ada.example:4100" in addresses(harness)) == (True, False)
    assert (4400 in open_ports(harness, "aurora-validators", "egress"), harness.nodes.restarts) == (True, restarts)
    harness.nodes.unreachable = [*harness.nodes.nodes]
    harness.restart()
    await harness.settle()
    assert "moved.example:4400" in addresses(harness), "nodes that start again need it"
    assert {row["present"] for row in harness.world["parties"]} == {0}


async def test_party_is_not_done_with_its_own_changes_until_the_others_have_signed_them():
    harness = await running_party(1)
    harness.apply("Validator", "aurora-0", weight=2)
    await harness.settle()
    assert harness.condition("World", "aurora", "Reconciling") == ("True", "SignaturesMissing")
    harness.nodes.cosign("ada", "bob")
    await harness.settle()
    assert harness.condition("World", "aurora", "Reconciling")[0] == "False"
    harness.apply("MembershipKey", "aurora-0", generation=2)
    await harness.settle()
    harness.nodes.cosign("ada", "bob")
    await harness.settle()
    assert (harness.member_keys("aurora-0"), len(harness.events("KeyRotated"))) == ([1, 2], 1)


@pytest.mark.quick
async def test_membership_change_waits_for_a_manual_signature_and_shows_the_command(text_snapshot):
    harness = await running_party(1)
    harness.nodes.propose(removal_changes(harness.nodes.chain[-1], ["eve"]), "ada", "bob")
    await harness.settle()
    ((name, draft),) = waiting(harness).items()
    assert f"kubectl agentworld sign aurora -n default --document {name}" in world_message(harness, "Progressing")
    assert "eve-0" in harness.members
    sign_by_hand(harness, draft)
    await harness.settle()
    (left,) = harness.events("ValidatorLeft")
    assert "eve-0" in left
    assert left == text_snapshot
    assert ("eve.example:4100" in addresses(harness), waiting(harness)) == (False, {})


UPGRADE = DirectoryChanges(rules=5, reason="upgrade to protocol version 5")


@built_once
async def party_of_version(version: int) -> Harness:
    harness = await waiting_party()
    await pin(harness, founded(own_card(harness), *map(card, OTHERS), genesis={"rules": version}))
    return harness


async def test_protocol_upgrade_waits_for_the_threshold_of_parties():
    harness = await party_of_version(4)
    await harness.edit(governance={"rules": 5})
    assert "(upgrade to protocol version 5) is waiting for signatures" in world_message(harness, "Progressing")
    assert "spec.governance.rules" not in str(harness.world["conditions"]), "the field has an effect"
    for party, version in (("ada", 0), ("bob", 5)):
        harness.nodes.cosign(party)
        await harness.settle()
        assert harness.nodes.chain[-1].rules == version
    assert waiting(harness) == {}


async def test_upgrade_of_other_parties_is_signed_only_if_the_manifest_asks_for_it():
    harness = await party_of_version(4)
    harness.nodes.propose(UPGRADE, "ada", "bob")
    harness.nodes.propose(dataclasses.replace(UPGRADE, governance_threshold=2), "ada", "bob")
    await harness.settle()
    harness.nodes.propose(UPGRADE, "eve")
    await harness.settle()
    assert (len(harness.nodes.chain), len(waiting(harness))) == (1, 3)
    await harness.edit(governance={"rules": 5})
    assert [(item.rules, item.governance_threshold) for item in harness.nodes.chain] == [(0, 3), (5, 3)]


async def test_manual_signature_of_an_upgrade_survives_a_routine_change():
    harness = await party_of_version(4)
    harness.nodes.propose(UPGRADE, "ada")
    await harness.settle()
    (draft,) = waiting(harness).values()
    sign_by_hand(harness, draft)
    await harness.settle()
    harness.nodes.propose(DirectoryChanges(), "ada", "bob", "eve")
    await harness.settle()
    assert len(harness.nodes.chain) == 2
    harness.nodes.cosign("ada", "bob")
    await harness.settle()
    assert harness.nodes.chain[-1].rules == 5


async def test_no_upgrade_is_proposed_to_the_version_of_the_genesis():
    harness = await party_of_version(5)
    await harness.edit(governance={"rules": 5})
    assert (harness.nodes.board, waiting(harness)) == ([], {})


async def test_party_does_not_sign_an_upgrade_that_its_validator_lacks(monkeypatch):
    harness = await party_of_version(4)
    monkeypatch.setattr(fake_nodes, "MAX_PROTOCOL_VERSION", 4)
    await harness.edit(governance={"rules": 5})
    assert "spec.governance.rules: aurora-0 must first support" in world_message(harness, "Progressing")
    assert harness.nodes.board == []


@built_once
async def unadmitted_party() -> Harness:
    harness = await waiting_party()
    await pin(harness, founded(*map(card, GOVERNANCE)))
    return harness


async def test_a_key_that_is_revoked_before_the_admission_leaves_the_card():
    harness = await unadmitted_party()
    leaked = own_card(harness).governance.key_id
    harness.apply("MembershipKey", "aurora-governance", revoked=[{"keyId": leaked, "reason": "leaked"}])
    await harness.settle()
    assert own_card(harness).governance.key_id != leaked
    assert harness.condition("World", "aurora", "Progressing") == ("True", "NotAdmitted")
    assert "until it is admitted" in world_message(harness, "RevocationsConverged")


@pytest.mark.quick
async def test_new_party_votes_once_its_card_is_admitted():
    harness = await unadmitted_party()
    assert harness.condition("World", "aurora", "Progressing") == ("True", "NotAdmitted")
    assert "PodDisruptionBudget" not in {kind for kind, *_ in harness.kube.objects}
    new, before = own_card(harness), harness.nodes.chain[-1]
    changes = DirectoryChanges(members=[*before.members, *new.members], governance=[*before.governance, new.governance])
    harness.nodes.propose(changes, *OTHERS)
    await harness.settle()
    assert (harness.world["phase"], harness.world["validators"]["votes"]) == ("Ready", "5/5")


async def test_deleted_validator_keeps_running_and_reports_the_missing_signatures(text_snapshot):
    harness = await founder(2, (*OTHERS, "zoe"))
    await harness.edit(validators={"replicas": 1})
    harness.kube.remove("Validator", "aurora-1")
    await harness.settle()
    assert world_message(harness, "Progressing") == text_snapshot
    assert ("aurora-1" in harness.kube.names("Pod"), "aurora-1-p2p" in harness.kube.names("Service")) == (True, True)
    harness.nodes.cosign("ada", "bob")
    await harness.settle()
    assert find_member(harness.nodes.chain[-1], "aurora-1") is None
    assert [name for _, _, name in harness.kube.objects if name.startswith("aurora-1-")] == []


async def test_leader_transfer_is_refused_in_a_shared_world(text_snapshot):
    harness = await running_party(1)
    await harness.edit({"annotations": {"agentworld.dev/transfer-to": "aurora-0"}})
    assert harness.events("TransferRefused")[0] == text_snapshot


# Drains and rollouts


@pytest.mark.parametrize(
    ("replicas", "away", "must_stay"),
    [(1, [], 0), (1, ["ada-0"], 1), (1, ["ada-0", "bob-0"], 0), (2, [], 1), (2, ["ada-0"], 2)],
)
async def test_disruption_budget_protects_the_local_pods_that_the_quorum_needs(replicas, away, must_stay):
    harness = await running_party(replicas)
    harness.nodes.away = away
    await harness.settle()
    assert budget(harness) == must_stay


async def test_no_disruption_budget_is_created_if_the_quorum_needs_every_party():
    harness = await founder(1, ("ada", "bob"))
    assert (harness.world["phase"], harness.kube.names("PodDisruptionBudget")) == ("Ready", [])


async def test_validator_is_replaced_only_in_its_turn_and_while_the_others_are_reachable(text_snapshot):
    harness = await running_party(1)
    # The turn of the second of four parties.
    turn_ms = PARTY_TURN_MS * (4 * (harness.now_ms // (4 * PARTY_TURN_MS) + 1) + 1)
    harness.nodes.away, harness.now_ms = ["eve-0"], turn_ms - 60_000
    harness.apply("World", "aurora", image={"tag": "2"})
    for offset_ms in (-60_000, 0, 30_000):
        harness.now_ms = turn_ms + offset_ms
        await harness.settle()
    harness.now_ms = turn_ms + 60_000
    assert mentioning(world_message(harness, "Progressing"), "aurora-0", "eve-0") == text_snapshot
    harness.nodes.away = []
    await harness.settle()
    assert world_message(harness, "Progressing") == text_snapshot
    assert harness.nodes.restarts.count("aurora-0") == 1
    await harness.reconcile()
    harness.now_ms += int(1000 * harness.outcome.requeue_seconds)
    await harness.settle()
    assert (harness.nodes.restarts.count("aurora-0"), harness.world["phase"]) == (2, "Ready")


# Restoring a party


@pytest.mark.real_time  # The object store uses its own threads.
async def test_party_with_if_missing_create_ignores_other_worlds_in_its_bucket(monkeypatch):
    buckets.Buckets(monkeypatch).at("old").put(f"{'cd' * 32}/keys/1.age", b"")
    harness = Harness()
    buckets.put_secret(harness, "s3", buckets.SECRETS["s3"])
    join, storage = {"genesisHash": "ab" * 32, "addresses": [ADDRESS]}, {"objectStore": buckets.OLD}
    harness.apply("World", "aurora", worldId="commons", join=join, storage=storage, restore={"ifMissing": "Create"})
    await harness.once()
    assert harness.condition("World", "aurora", "Ready") == ("False", "WaitingForGenesis")


@pytest.mark.real_time  # The object store uses its own threads.
async def test_party_is_restored_with_only_its_own_keys(monkeypatch, text_snapshot):
    before = await running_party(backup=buckets.BACKUP)
    genesis, store = before.nodes.document, buckets.Buckets(monkeypatch)
    others = [Ed25519Signer(bytes([one.seed[0] + 10]) * 32) for one in GOVERNANCE.values()]
    store.fill("old", before, ("", 6), others=others)
    harness = buckets.empty_cluster()
    harness.nodes = PartyNodes(harness.kube, "aurora")
    harness.restart()
    join = {"genesisHash": genesis_hash(genesis), "addresses": [ADDRESS]}
    harness.apply("World", "aurora", worldId="commons", join=join, storage={"objectStore": buckets.OLD}, restore={})
    assert mentioning(await buckets.refusal(harness), "aurora") == text_snapshot
    harness.apply("World", "aurora", restore={"identityRef": buckets.IDENTITY})
    harness.nodes.height = 6
    await harness.settle()
    assert (harness.world["card"], harness.world["validators"]["votes"]) == (before.world["card"], "4/4")
    assert harness.kube.names("MembershipKey") == ["aurora-0", "aurora-governance"]
    assert harness.kube.names("Validator") == ["aurora-0"]


async def scale_up_and_back(replicas: int) -> Harness:
    harness = await running_party(1)
    addresses = [f"aurora.example:{4001 + number}" for number in range(replicas)]
    await harness.edit(validators={"replicas": replicas}, join={"addresses": addresses})
    await harness.edit(validators={"replicas": 1})
    return harness


async def test_scale_up_that_was_taken_back_is_not_gossiped_and_expires():
    harness = await scale_up_and_back(2)
    assert harness.condition("World", "aurora", "Degraded") == ("True", "DraftOutdated")
    harness.nodes.board = []
    await harness.settle()
    assert harness.nodes.board == []
    assert "aurora-1" in harness.kube.names("Pod")
    harness.now_ms += 15 * 86_400_000
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"
    assert "aurora-1" not in harness.kube.names("Pod")
    assert "aurora-1-g1" not in harness.kube.names("Secret")


async def test_scale_up_that_was_taken_back_keeps_its_keys_during_a_revocation():
    harness = await scale_up_and_back(3)
    (scale_up,) = waiting(harness).values()
    key_id = find_member(harness.nodes.chain[-1], "aurora-0").keys[0].key_id
    harness.apply("MembershipKey", "aurora-0", revoked=[{"keyId": key_id, "reason": "leaked"}])
    for _ in range(4):
        await harness.settle()
        for item in list(harness.nodes.board):
            is_open = getattr(item, "epoch", len(harness.nodes.chain) + 1) > len(harness.nodes.chain)
            if is_open and item.reason != scale_up.document.reason:
                harness.nodes.offer(signed(Draft(document=item, current=harness.nodes.chain[-1]), "ada", "bob"))
    (rebased,) = waiting(harness).values()
    assert rebased.document.epoch > scale_up.document.epoch

    harness.nodes.offer(signed(rebased, "ada", "bob"))
    await harness.settle()
    assert {"aurora-1", "aurora-2"} <= {*harness.members}
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"


async def test_party_that_names_another_governance_key_is_told_to_revert():
    harness = await running_party(1)
    harness.apply("MembershipKey", "ops", world="aurora", purpose="Governance")
    harness.apply("World", "aurora", governance={"keys": ["ops"]})
    harness.kube.remove("MembershipKey", "aurora-governance")
    await harness.settle()
    assert "the party's governance key belongs to aurora-governance" in harness.message("World", "aurora", "Degraded")
    harness.apply("World", "aurora", governance=None)
    harness.kube.remove("MembershipKey", "ops")
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"
