"""Tests that validators get the Secrets and the minimal network access that alert sinks and buckets need."""

import dataclasses
import json
from typing import Any

import pytest

from agentworld_core.manifests.resources import World
from agentworld_operator.plan.sinks import UNREADABLE, plan_sinks, referenced_objects
from agentworld_operator.resources.objects import data_of
from tests.unit.core.manifests.samples import world
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import mentioning, running

MONITORING = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
EVERYBODY = ("aurora-0", "aurora-1")
PODS = {"podSelector": {"matchLabels": {"app": "am"}}}


def tcp(port: int | str) -> list[dict[str, Any]]:
    return [{"port": port, "protocol": "TCP"}]


def world_with_sink(url: str) -> World:
    """Return a World with one Alertmanager sink at ``url``."""
    return world(revocation={"delivery": {"sinks": [{"alertmanager": {"url": url}}]}})


def service(port: int, target: int | str, **spec: object) -> dict[str, Any]:
    ports = [{"port": 1, "targetPort": 2}, {"port": port, "targetPort": target}]
    return {"metadata": {"resourceVersion": "7"}, "spec": {"selector": {"app": "am"}, "ports": ports, **spec}}


@pytest.mark.parametrize(
    ("url", "rules"),
    [
        ("https://alerts.example.com/hook", [{"ports": tcp(443)}]),
        ("http://example.com:9093", [{"ports": tcp(9093)}]),
        ("http://192.0.2.7", [{"to": [{"ipBlock": {"cidr": "192.0.2.7/32"}}], "ports": tcp(80)}]),
        ("http://[2001:db8::7]:81", [{"to": [{"ipBlock": {"cidr": "2001:db8::7/128"}}], "ports": tcp(81)}]),
        ("http://am.monitoring.svc", []),
        ("http://[::::]", []),
    ],
)
def test_egress_is_limited_by_address_and_port_if_the_host_is_not_a_service(url, rules):
    assert (
        list(plan_sinks(world_with_sink(url), dict.fromkeys(referenced_objects(world_with_sink(url)))).egress) == rules
    )


@pytest.mark.parametrize("host", ["am.monitoring", "am.monitoring.svc", "am-0.am.monitoring.svc.cluster.local"])
def test_egress_to_a_service_targets_its_pods_and_target_port(host):
    manifest = world_with_sink(f"http://{host}:80")
    assert referenced_objects(manifest) == [("Service", "monitoring", "am")]

    def rules(live: dict[str, Any]) -> list[dict[str, Any]]:
        return list(plan_sinks(manifest, {("Service", "monitoring", "am"): live}).egress)

    assert rules(service(80, 9093)) == [{"to": [MONITORING | PODS], "ports": tcp(9093)}]
    assert rules(service(80, "web")) == [{"to": [MONITORING | PODS], "ports": tcp("web")}]
    assert rules(service(80, 9093, clusterIP="None")) == [{"to": [MONITORING | PODS], "ports": tcp(80)}]
    assert rules(service(80, 9093, selector=None)) == [{"ports": tcp(80) + tcp(9093)}], "its pods are not known"
    assert rules(service(80, "web", selector=None)) == [{"ports": tcp(80) + tcp("web")}]
    assert rules(service(80, 9093, selector=None, clusterIP="None")) == [{"ports": tcp(80)}]
    assert rules(UNREADABLE)[0] == {"to": [MONITORING]}, "its ports are not known"
    both = [{"port": 80, "targetPort": 53, "protocol": "UDP"}, {"port": 80, "targetPort": 9093, "protocol": "TCP"}]
    assert rules(service(80, 1, ports=both)) == [{"to": [MONITORING | PODS], "ports": tcp(9093)}]


@pytest.mark.parametrize(
    ("alias", "rules"),
    [
        ("alerts.example.com", [{"ports": tcp(80)}]),
        ("am.monitoring.svc.cluster.local", [{"ports": tcp(80)}, {"to": [MONITORING]}]),
    ],
)
def test_egress_follows_a_service_that_is_an_alias(alias, rules):
    manifest, live = world_with_sink("http://am"), {"spec": {"type": "ExternalName", "externalName": alias}}
    assert list(plan_sinks(manifest, dict.fromkeys(referenced_objects(manifest), live)).egress) == rules


@pytest.mark.parametrize(("host", "is_open"), [("example.com", True), ("am.monitoring.svc", False)])
def test_domain_that_looks_like_a_service_in_an_unwatched_namespace_is_reachable(host, *, is_open):
    manifest = world_with_sink(f"https://{host}")
    rules = plan_sinks(manifest, dict.fromkeys(referenced_objects(manifest), UNREADABLE)).egress
    assert ({"ports": tcp(443)} in rules) is is_open


def test_bucket_and_issuer_behind_a_service_get_its_target_port():
    manifest = world(
        storage={"objectStore": {"bucket": "worlds", "endpoint": "http://store:9000", "secretRef": {"name": "s3"}}},
        gateway={"access": {"players": {"issuer": "https://login", "audience": "aurora", "claims": {"sub": "*"}}}},
        network={"peers": "Members"},
    )
    namespace = manifest.metadata.namespace
    referenced = {
        ("Service", namespace, "store"): service(9000, 7480, selector=None),
        ("Service", namespace, "login"): service(443, 8443, selector=None),
    }
    sinks = plan_sinks(manifest, referenced)
    assert sinks.egress == ({"ports": tcp(9000) + tcp(7480)},)
    assert sinks.issuer_egress == ({"ports": tcp(443) + tcp(8443)},)


async def test_validators_reach_the_api_server_only_at_its_configured_addresses():
    harness, peer = await running(1), {"ipBlock": {"cidr": "192.0.2.1/32"}}
    settings = dataclasses.replace(harness.context.settings, api_server_to=(peer,))
    harness.context = dataclasses.replace(harness.context, settings=settings)
    await harness.settle()
    rules = harness.kube.read("NetworkPolicy", "aurora-validators")["spec"]["egress"]
    assert [rule for rule in rules if tcp(443)[0] in rule["ports"]] == [{"to": [peer], "ports": tcp(443) + tcp(6443)}]


async def test_sink_secret_reaches_all_validators_without_a_restart(text_snapshot):
    harness = await running(2)
    sink = {"webhook": {"url": "https://pager.example.com", "secretRef": {"name": "pager"}}}
    await harness.edit(revocation={"delivery": {"sinks": [sink]}})
    assert harness.condition("World", "aurora", "AlertsDelivered") == ("False", "SinkSecretMissing")
    assert mentioning(harness.message("World", "aurora", "AlertsDelivered"), "Secret pager") == text_snapshot
    assert len(harness.events("SinkSecretMissing")) == 1
    assert not await harness.needs_reconcile()
    harness.kube.put(secret("pager", other=b"x"))
    assert await harness.needs_reconcile()
    await harness.settle()
    assert mentioning(harness.message("World", "aurora", "AlertsDelivered"), "Secret pager", "token") == text_snapshot
    before = {name: harness.kube.read("Pod", name)["metadata"] for name in EVERYBODY}
    harness.kube.merge("Secret", "pager", {"data": {"token": "c2VzYW1l"}})
    await harness.settle()
    assert data_of(harness.kube.read("Secret", "aurora-sinks")) == {"pager_token": b"sesame"}
    assert harness.condition("World", "aurora", "AlertsDelivered") == ("True", "AsExpected")
    for name, old in before.items():
        now = harness.kube.read("Pod", name)["metadata"]
        assert now["uid"] == old["uid"]
        assert now["annotations"] != old["annotations"], "the kubelet takes it up at once"
    await harness.edit(revocation={"delivery": {"sinks": [{"log": {}}]}})
    assert "aurora-sinks" not in harness.kube.names("Secret")


async def test_validators_may_create_events_only_with_an_event_sink():
    harness = await running(1)

    def may() -> bool:
        rules = harness.kube.read("Role", "aurora-0")["rules"]
        return {"apiGroups": [""], "resources": ["events"], "verbs": ["create"]} in rules

    assert not may()
    for sinks, allowed in (([{"event": {}}, {"log": {}}], True), ([{"log": {}}], False)):
        await harness.edit(revocation={"delivery": {"sinks": sinks}})
        assert may() == allowed


async def test_validators_get_credentials_and_egress_for_the_bucket():
    store = {"bucket": "worlds", "endpoint": "http://minio.storage:9000", "secretRef": {"name": "s3"}}
    manifest = world(storage={"objectStore": store})
    assert referenced_objects(manifest) == [("Secret", "default", "s3"), ("Service", "storage", "minio")]
    harness = await running(1)
    harness.kube.put(secret("s3", accessKeyId=b"id", secretAccessKey=b"key"))
    await harness.edit(storage={"objectStore": store})
    mounted = data_of(harness.kube.read("Secret", "aurora-sinks"))
    assert mounted == {"s3_accessKeyId": b"id", "s3_secretAccessKey": b"key"}
    settings = harness.kube.read("ConfigMap", "aurora-config")["data"]["settings.json"]
    assert json.loads(settings)["storage"]["objectStore"] == store
    rules = harness.kube.read("NetworkPolicy", "aurora-validators")["spec"]["egress"]
    assert {"ports": tcp(9000)} in rules
    status = harness.kube.read("World", "aurora")["status"]["storage"]
    assert (status["holders"], status["bucketComplete"]) == (1, False)


async def test_bucket_error_degrades_the_world_without_hiding_an_unreachable_validator():
    harness = await running(4)
    harness.nodes.bucket_problem = "there is no such bucket; correct spec.storage.objectStore.bucket"
    await harness.settle()
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")
    assert harness.condition("World", "aurora", "Degraded") == ("True", "NotBackedUp")
    assert harness.message("World", "aurora", "Degraded") == harness.nodes.bucket_problem
    assert len(harness.events("NotBackedUp")) == 1
    harness.nodes.unreachable = ["aurora-3"]
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "NodesNotReady")
    assert "NotBackedUp: there is no such bucket" in harness.message("World", "aurora", "Degraded")
