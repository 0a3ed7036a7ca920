"""The operator exposes a World as its manifest asks, and a failed route affects nothing else."""

from typing import Any

import pytest

from agentworld_core.planning.topology import plan_world
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan import services
from agentworld_operator.plan.routes import build_routes
from tests.unit.core.manifests.samples import world
from tests.unit.operator.harness import Harness, running

NAME = "aurora-gateway"
INGRESS = {"host": "world.example.com"}
ROUTE = {"parentRefs": [{"name": "edge", "namespace": "infra", "sectionName": "https"}]}
TLS = {"secretRef": {"name": "aurora-tls"}}
NGINX = "nginx.ingress.kubernetes.io"
FAILED, HEALTHY = ("True", "RouteFailed"), ("False", "AsExpected")
PROMETHEUS = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
AGENTS = {"podSelector": {"matchLabels": {"app": "agent"}}}


def degraded(harness: Harness) -> tuple[str, str]:
    return harness.condition("World", "aurora", "Degraded")


def admitted(port: int, **spec: Any) -> dict[str, list[Any]]:
    """Return the sources that each NetworkPolicy admits to a port. None stands for all sources."""
    topology = plan_world(world("aurora", observers={"replicas": 1, **spec.pop("observers", {})}, **spec), [], [])
    policies = services.network_policies(topology, "ops", readers=[PROMETHEUS])
    return {
        policy["metadata"]["name"].removeprefix("aurora-"): [
            source
            for rule in policy["spec"]["ingress"]
            if port in [item["port"] for item in rule["ports"]]
            for source in rule.get("from") or [None]
        ]
        for policy in policies
    }


async def test_routes_are_created_repaired_and_deleted_without_restarting_pods():
    harness = await running(1)
    pods = harness.uids()
    await harness.edit(gateway={"ingress": INGRESS, "httpRoute": ROUTE, "networkPolicyPeers": [AGENTS]})
    assert harness.kube.read("HTTPRoute", NAME)["spec"]["parentRefs"] == ROUTE["parentRefs"]

    harness.kube.merge("Ingress", NAME, {"spec": {"rules": []}})
    await harness.edit(gateway={"httpRoute": None, "service": {"port": 80}})
    (rule,) = harness.kube.read("Ingress", NAME)["spec"]["rules"]
    assert rule["http"]["paths"][0]["backend"] == {"service": {"name": NAME, "port": {"number": 80}}}
    assert harness.kube.names("HTTPRoute") == []
    assert pods == harness.uids()

    harness.kube.remove("World", "aurora")
    assert harness.kube.names("Ingress") == []


async def test_ingresses_of_the_user_are_never_modified_and_do_not_block_pods(text_snapshot):
    harness = Harness()
    for name in ("aurora", NAME):
        meta = {"name": name, "namespace": "default", "labels": {"agentworld.dev/world": "aurora"}}
        harness.kube.put({"kind": "Ingress", "metadata": meta, "spec": {}})
    await harness.edit(gateway={"ingress": INGRESS})
    assert (harness.condition("World", "aurora", "Ready")[0], degraded(harness)) == ("True", FAILED)
    assert harness.message("World", "aurora", "Degraded") == text_snapshot

    await harness.edit(gateway={"ingress": None})
    assert degraded(harness) == HEALTHY
    assert [write for write in harness.kube.writes if " Ingress " in write] == []


@pytest.mark.parametrize("status", [403, 404, 503])
async def test_unavailable_routes_affect_only_a_world_that_asks_for_one(status, text_snapshot):
    harness = await running(1)
    harness.fail_lists(KubernetesError(f"status {status}", status=status), "Ingress", "HTTPRoute")
    await harness.settle()
    assert degraded(harness) == HEALTHY

    await harness.edit(gateway={"httpRoute": ROUTE})
    assert degraded(harness) == FAILED
    assert harness.message("World", "aurora", "Degraded") == text_snapshot
    assert harness.outcome.is_waiting


async def test_a_rejected_ingress_is_reported_and_retried(text_snapshot):
    harness = await running(1)
    harness.kube.forbidden.append(f"apply Ingress {NAME}")
    harness.apply("World", "aurora", gateway={"ingress": INGRESS})
    await harness.once()
    assert degraded(harness) == FAILED
    assert harness.message("World", "aurora", "Degraded") == text_snapshot
    harness.kube.forbidden.clear()
    await harness.settle()
    assert (harness.kube.names("Ingress"), degraded(harness)) == ([NAME], HEALTHY)


async def test_refusal_by_the_gateway_is_reported_until_the_route_changes(text_snapshot):
    harness = await running(1, gateway={"httpRoute": ROUTE})
    refusal = {"type": "Accepted", "status": "False", "reason": "NotAllowedByListeners", "message": "wrong namespace"}
    parent = {"parentRef": {"name": "edge"}, "conditions": [{**refusal, "observedGeneration": 1}]}
    harness.kube.merge("HTTPRoute", NAME, {"status": {"parents": [parent]}})
    await harness.settle()
    assert degraded(harness) == FAILED
    assert harness.message("World", "aurora", "Degraded") == text_snapshot
    await harness.edit(gateway={"httpRoute": {"parentRefs": [{"name": "other"}]}})
    assert degraded(harness) == HEALTHY


@pytest.mark.parametrize(
    ("gateway_tls", "ingress_tls", "expected"),
    [
        (None, None, None),
        (TLS, None, {"secretName": "aurora-tls"}),
        (TLS, {"secretRef": {"name": "public"}}, {"secretName": "public"}),
        (None, {}, {}),
    ],
)
def test_ingress_uses_tls_on_each_side_that_has_it(gateway_tls, ingress_tls, expected):
    gateway = {"tls": gateway_tls, "ingress": {**INGRESS, "tls": ingress_tls}}
    ingress = build_routes(world("aurora", gateway=gateway))["Ingress"]
    assert ingress["spec"].get("tls") == (None if expected is None else [{"hosts": [INGRESS["host"]], **expected}])
    assert ingress["metadata"]["annotations"].get(f"{NGINX}/backend-protocol") == ("HTTPS" if gateway_tls else None)


def test_annotations_of_the_user_override_the_defaults():
    annotations = {f"{NGINX}/proxy-read-timeout": "60"}
    ingress = build_routes(world("aurora", gateway={"ingress": {**INGRESS, "annotations": annotations}}))["Ingress"]
    assert annotations.items() <= ingress["metadata"]["annotations"].items()


@pytest.mark.parametrize(("fields", "timeouts"), [({}, {"request": "0s"}), ({"disableTimeout": False}, None)])
def test_http_route_turns_off_the_timeout_by_default(fields, timeouts):
    route = build_routes(world("aurora", gateway={"httpRoute": {**ROUTE, **fields}}))["HTTPRoute"]
    assert route["spec"]["rules"][0].get("timeouts") == timeouts


def test_client_services_announce_tls_and_omit_the_internal_port():
    observers = {"replicas": 1, "service": {"type": "LoadBalancer"}}
    topology = plan_world(world("aurora", gateway={"tls": TLS, "access": {}}, observers=observers), [], [])
    ports = {kind: services.follower_service(topology, kind)["spec"]["ports"] for kind in ("gateway", "observer")}
    assert {kind: [(port["targetPort"], port.get("appProtocol")) for port in ports[kind]] for kind in ports} == {
        "gateway": [("http", "https")],
        "observer": [("http", "https"), ("p2p", None)],
    }


def test_only_the_operator_and_metric_readers_reach_the_internal_port():
    sources = admitted(8081)
    assert len(sources) == 3
    for operator, reader in sources.values():
        assert operator["namespaceSelector"] == {"matchLabels": {"kubernetes.io/metadata.name": "ops"}}
        assert reader == PROMETHEUS


@pytest.mark.parametrize("gateway", [{}, {"access": {"anonymous": "Submit"}}])
def test_default_policies_admit_only_clients_of_the_worlds_namespace(gateway):
    sources = admitted(8080, gateway=gateway)
    assert sources["gateway"] == sources["observer"] == [*sources["validators"], {"podSelector": {}}]


@pytest.mark.parametrize(
    ("section", "fields"),
    [
        ("gateway", {"service": {"type": "LoadBalancer"}}),
        ("gateway", {"service": {"type": "NodePort"}}),
        ("gateway", {"ingress": {"host": "aurora.example.com"}}),
        ("gateway", {"httpRoute": ROUTE}),
        ("observers", {"service": {"type": "NodePort"}}),
    ],
)
def test_only_exposed_pods_admit_every_source_unless_they_name_clients(section, fields):
    kind = section.removesuffix("s")
    assert [name for name, sources in admitted(8080, **{section: fields}).items() if None in sources] == [kind]
    sources = admitted(8080, **{section: {**fields, "networkPolicyPeers": [AGENTS]}})
    assert sources[kind] == [*sources["validators"], AGENTS]


def test_network_policy_peers_restrict_clients_but_not_the_operator():
    sources = admitted(8080, gateway={"networkPolicyPeers": [AGENTS]}, observers={"networkPolicyPeers": []})
    assert sources["observer"] == sources["validators"]
    assert sources["gateway"] == [*sources["validators"], AGENTS]
