"""A World with player tokens: its ticket key, the keys of the cluster's issuer, and the network."""

import json

import pytest

from agentworld_control.tickets import TicketKey
from agentworld_operator.errors import KubernetesError
from agentworld_operator.reconcile.cluster_issuer import KEY_SET_PATH, REFRESH_INTERVAL_MS, ClusterIssuer
from tests.authority import Authority
from tests.unit.operator.harness import running
from tests.unit.operator.test_access import APPLIED, condition, entry, policy_of, write_secret

CLUSTER = "https://kubernetes.default.svc.cluster.local"
REQUIRED = {"audience": "aurora", "claims": {"sub": "*"}}


def with_players(players, **spec):
    return {"gateway": {"access": {"players": players}}, "network": {"peers": "Members"}, **spec}


def serve_issuer(harness, key_id):
    """Let the API server describe its issuer, or fail if ``key_id`` is None. Return the paths that are read."""
    reads = []

    async def read_path(path):
        reads.append(path)
        if key_id is None:
            raise KubernetesError("unavailable", status=503)
        return json.dumps({"keys": [{"kid": key_id}]} if path == KEY_SET_PATH else {"issuer": CLUSTER}).encode()

    harness.kube.read_path = read_path
    return reads


async def test_nodes_get_only_the_public_ticket_key_and_deleting_its_secret_replaces_it():
    harness = await running(1, **with_players({}))
    key, restarts = TicketKey(entry(harness, "aurora-tickets", "key")), list(harness.nodes.restarts)
    assert (condition(harness), policy_of(harness).players.ticket_key) == (APPLIED, key.public_key)
    assert key.secret not in policy_of(harness).to_json()
    assert "aurora-tickets" not in json.dumps(harness.kube.read("Pod", "aurora-0"))
    assert harness.world["access"]["players"] == {"ticketSecretName": "aurora-tickets"}

    harness.kube.remove("Secret", "aurora-tickets")
    await harness.settle()
    new_key = TicketKey(entry(harness, "aurora-tickets", "key"))
    assert {node.access.players.ticket_key for node in harness.nodes.nodes.values()} == {new_key.public_key}
    assert (new_key != key, harness.nodes.restarts) == (True, restarts)

    await harness.edit(gateway={"access": {"players": None}})
    assert ("aurora-tickets" in harness.kube.names("Secret"), policy_of(harness).players) == (False, None)


async def test_a_secret_of_the_user_never_becomes_the_ticket_key():
    harness = await running(1, gateway={"access": {}}, network={"peers": "Members"})
    write_secret(harness, "aurora-tickets", {"key": "ab" * 32})
    await harness.edit(**with_players({}))
    assert (policy_of(harness).players.ticket_key, condition(harness)) == ("", ("False", "TokenUnusable"))
    assert entry(harness, "aurora-tickets", "key") == "ab" * 32


async def test_the_keys_of_the_cluster_follow_a_rollover_and_outlast_an_outage_and_a_restart():
    harness = await running(1, **with_players({}))
    reads = serve_issuer(harness, "old")
    harness.apply("World", "aurora", **with_players({"issuer": CLUSTER, **REQUIRED}))
    await harness.once()
    await harness.once()
    assert ("old" in policy_of(harness).players.issuer_keys, len(reads)) == (True, 2)

    await harness.settle()
    harness.now_ms += REFRESH_INTERVAL_MS
    assert not await harness.needs_reconcile(), "a poll has read the same keys"
    serve_issuer(harness, "new")
    harness.now_ms += REFRESH_INTERVAL_MS
    assert await harness.needs_reconcile()
    await harness.once()
    players = policy_of(harness).players
    assert "new" in players.issuer_keys

    serve_issuer(harness, None)
    harness.now_ms += REFRESH_INTERVAL_MS
    await harness.once()
    assert policy_of(harness).players == players
    restarted = ClusterIssuer()
    await restarted.refresh(harness.kube, now_ms=0)
    assert restarted.key_set_of(CLUSTER, players) == players.issuer_keys
    assert restarted.key_set_of("https://login.example.com", players) == ""


@pytest.mark.quick
async def test_the_cluster_and_other_issuers_each_get_their_keys_or_their_route():
    harness, authority = await running(1, **with_players({})), Authority()
    serve_issuer(harness, "old")
    bundle = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ca", "namespace": "default"}}
    harness.kube.put({**bundle, "data": {"ca.crt": authority.pem}})
    urls = ["https://id.example.com:8443", CLUSTER, "https://ci.example.com:9443"]
    issuers = [{"issuer": url, "audience": "aurora", "claims": {"sub": ["*"]}} for url in urls[1:]]
    trust = {"caBundle": {"configMapKeyRef": {"name": "ca"}}}
    await harness.edit(**with_players({"issuer": urls[0], **REQUIRED, "issuers": issuers}, trust=trust))
    players = policy_of(harness).players
    assert [bool(players.key_set_of(url)) for url in urls] == [False, True, False]
    assert players.issuer_keys == "", "the cluster's keys must not be trusted for the first issuer"
    assert ClusterIssuer().key_set_of(CLUSTER, players) == players.key_set_of(CLUSTER)
    assert (players.ca_bundle.strip(), condition(harness)) == (authority.pem.strip(), APPLIED)
    assert harness.kube.read("World", "aurora")["status"]["access"]["players"]["issuers"] == urls
    for name in ("aurora-gateway", "aurora-validators"):
        egress = harness.kube.read("NetworkPolicy", name)["spec"]["egress"]
        assert all({"ports": [{"port": port, "protocol": "TCP"}]} in egress for port in (8443, 9443))
