"""Tests of the CA bundle, the operator's cloud identity, the inputs of pod templates and the gateways' budget."""

from typing import Any

import pytest

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.planning.topology import plan_world
from agentworld_operator.plan.canary import canary_pod
from agentworld_operator.plan.gateway_budget import MAX_WAIT_MS, gateway_budget
from agentworld_operator.plan.identity_grants import check_grant, parse_grants
from agentworld_operator.plan.pods import Image, validator_pod
from agentworld_operator.reconcile.bucket import read_restore_point
from agentworld_operator.resources.objects import data_of
from agentworld_util.ca_bundle import create_tls_context
from agentworld_util.clock import timestamp
from tests.private_cloud import create_certificates, private_cloud
from tests.unit.core.manifests.samples import world
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import Harness, running

pytestmark = pytest.mark.quick


TRUST = {"caBundle": {"configMapKeyRef": {"name": "ca"}}}
TEMPLATE = {
    "env": [{"name": "PROXY", "valueFrom": {"secretKeyRef": {"name": "proxy", "key": "url"}}}],
    "volumes": [{"name": "keys", "secret": {"secretName": "proxy"}}],
    "volumeMounts": [{"name": "keys", "mountPath": "/etc/company"}],
    "serviceAccountAnnotations": {"example.com/role": "worlds"},
}


def bundle(text: str) -> dict[str, Any]:
    metadata = {"name": "ca", "namespace": "default"}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"ca.crt": text}}


async def test_bundle_is_reported_until_it_is_valid_and_needs_no_restart():
    harness = await running(1)
    uid = harness.kube.read("Pod", "aurora-0")["metadata"]["uid"]
    await harness.edit(trust=TRUST)
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ReferenceUnusable")
    harness.kube.put(bundle("text"))
    assert await harness.needs_reconcile()
    await harness.settle()
    assert "no certificate" in harness.message("World", "aurora", "Degraded")
    ca, _ = create_certificates()
    harness.kube.merge("ConfigMap", "ca", {"data": {"ca.crt": ca}})
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"
    assert data_of(harness.kube.read("Secret", "aurora-sinks")) == {"ca-bundle.pem": ca.encode()}
    assert harness.kube.read("Pod", "aurora-0")["metadata"]["uid"] == uid


@pytest.mark.real_time
async def test_restore_uses_the_operators_identity_only_with_a_grant(tmp_path, monkeypatch):
    async with private_cloud(tmp_path, monkeypatch) as cloud:
        kube = Harness().kube
        kube.put(bundle(cloud.ca))
        store = {"bucket": "worlds", "endpoint": cloud.url, "credentials": "WorkloadIdentity"}
        plan = plan_world(world(trust=TRUST, restore={"from": store}), [], [])
        grants = parse_grants(f"default={cloud.url}/worlds")
        with pytest.raises(InvalidField, match="WORKLOAD_IDENTITY_GRANTS"):
            await read_restore_point(kube, plan, now_ms=0)
        with pytest.raises(AgentWorldError, match="token service has an untrusted"):
            await read_restore_point(kube, plan, now_ms=0, grants=grants)
        assert (cloud.exchanges, cloud.requests) == ([], []), "a tenant's CA does not vouch for the token service"
        trusted = create_tls_context(cloud.ca)
        monkeypatch.setattr("agentworld_client.bucket.workload_identity.create_tls_context", lambda _: trusted)
        with pytest.raises(AgentWorldError, match="To start a new world"):
            await read_restore_point(kube, plan, now_ms=0, grants=grants)
        assert cloud.requests[0].headers["x-amz-security-token"] == "session-1"


@pytest.mark.real_time
async def test_hibernation_without_a_grant_names_the_remedy(tmp_path, monkeypatch):
    async with private_cloud(tmp_path, monkeypatch) as cloud:
        harness = await running(1)
        store = {"bucket": "worlds", "endpoint": cloud.url, "credentials": "WorkloadIdentity"}
        await harness.edit(hibernated=True, storage={"objectStore": store})
        assert "WORKLOAD_IDENTITY_GRANTS" in harness.world["storage"]["bucketProblem"]
        assert not harness.world["storage"]["bucketComplete"]


@pytest.mark.parametrize(
    "change",
    [{"prefix": "ab"}, {"prefix": "a/../b"}, {"prefix": "b"}, {"bucket": "other"}, {"endpoint": "https://localhost:2"}],
)
def test_grant_covers_only_its_namespace_and_location(change):
    grants = parse_grants("default=https://localhost/worlds/a/,\n other=https://localhost/worlds/b")
    fields = {"bucket": "worlds", "prefix": "a", "endpoint": "https://localhost", "credentials": "WorkloadIdentity"}
    check_grant(grants, world(), bucket=ObjectStoreSpec(**fields), field="store")
    with pytest.raises(InvalidField, match="not allowed"):
        check_grant(grants, world(), bucket=ObjectStoreSpec(**fields | change), field="store")


@pytest.mark.slow
async def test_pods_are_replaced_only_when_the_value_of_a_variable_changes():
    harness = await running(1)
    await harness.edit(validators={"template": TEMPLATE}, gateway={"template": TEMPLATE})
    assert "PROXY needs Secret proxy" in harness.message("World", "aurora", "Degraded")

    async def pods() -> list[Any]:
        await harness.settle()
        gateway = harness.kube.read("Deployment", "aurora-gateway")["spec"]["template"]
        return [harness.kube.read("Pod", "aurora-0")["metadata"]["uid"], gateway]

    harness.kube.put(secret("proxy", url=b"a"))
    before = await pods()
    for name in ("aurora-0", before[1]["spec"]["serviceAccountName"]):
        assert harness.kube.read("ServiceAccount", name)["metadata"]["annotations"]["example.com/role"] == "worlds"
    harness.kube.merge("Secret", "proxy", {"data": {"other": "Yg=="}})
    assert await pods() == before
    harness.kube.merge("Secret", "proxy", {"data": {"url": "Yg=="}})
    assert await harness.needs_reconcile()
    assert all(new != old for new, old in zip(await pods(), before, strict=True))


def test_canary_mounts_the_templates_volumes_and_no_keys():
    plan = plan_world(world(validators={"template": TEMPLATE}), [], [])
    pod = validator_pod(plan, plan.members[0], Image(reference="node:1"), claim="c")
    spec = canary_pod(plan.world.metadata, pod, pod, keeps_volume=False, now_ms=0)["spec"]
    assert spec["volumes"] == [{"name": "extra-keys", "secret": {"secretName": "proxy"}}]
    assert spec["containers"][0]["volumeMounts"] == [{"name": "extra-keys", "mountPath": "/etc/company"}]


@pytest.mark.parametrize(
    "change",
    [
        {"volumes": []},
        {"volumes": [{"name": "keys", "hostPath": {"path": "/mnt"}}]},
        *({"volumeMounts": [{"name": "keys", "mountPath": path}]} for path in ("/", "/etc", "/data/x", "/a/../data")),
    ],
)
def test_unsafe_volumes_and_mounts_are_refused(change):
    with pytest.raises(InvalidField, match="volume"):
        world(validators={"template": TEMPLATE | change})


def test_gateway_budget_never_blocks_a_drain_forever():
    two = world(gateway={"replicas": 2})
    pending = [{"metadata": {"name": "g", "uid": "1", "creationTimestamp": timestamp(1000)}}]
    refused = {"status": {"conditions": [{"type": "ReplicaFailure", "status": "True", "message": "quota"}]}}
    assert gateway_budget(two, None, pods=pending, now_ms=MAX_WAIT_MS)["spec"]["maxUnavailable"] == 1
    assert gateway_budget(two, None, pods=pending, now_ms=MAX_WAIT_MS + 1000) is None
    assert gateway_budget(two, refused, pods=[], now_ms=0) is None
    assert gateway_budget(world(gateway={"replicas": 1}), None, pods=[], now_ms=0) is None
