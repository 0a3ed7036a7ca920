"""An upgrade closes the open Worlds of release 0.6.0, whose pods have no access file, through a rolling update."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.planning.topology import plan_world
from agentworld_operator.plan.pods import follower_hash, template_hash
from agentworld_operator.resources.objects import PROTECTED_LABEL, TEMPLATE_HASH
from tests.unit.operator.fake_kube import Object
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_access import (
    APPLIED,
    TLS,
    VALUE,
    accepting,
    condition,
    entry,
    policy_of,
    write_certificate,
    write_secret,
)
from tests.unit.operator.test_rollout import upgrade

PENDING = ("False", "AccessPending")
IMAGES = pytest.mark.parametrize("image", [{}, {"tag": "0.6.0"}], ids=["default image", "pinned image"])


def remove_access_file(pod: Object) -> None:
    container = pod["spec"]["containers"][0]
    container["args"] = container["args"][:3]
    container["ports"] = [port for port in container["ports"] if port["name"] != "internal"]
    pod["spec"]["volumes"] = [volume for volume in pod["spec"]["volumes"] if volume["name"] != "access"]
    pod["metadata"]["labels"].pop(PROTECTED_LABEL, None)


async def upgraded(replicas: int = 1, **spec: Any) -> Harness:
    """Return a harness with an open World, and with a new operator that has not reconciled it yet."""
    harness = await running(replicas, **spec)
    stored, image = harness.kube.objects, harness.context.settings.image
    topology = plan_world(parse_manifest(harness.kube.read("World", "aurora")), [], [])
    for name, node in harness.nodes.nodes.items():
        remove_access_file(stored["Pod", "default", name])
        node.access = None
    for node in topology.members:
        old_hash = template_hash(topology, node, image, has_access_file=False)
        stored["Pod", "default", node.name]["metadata"]["annotations"][TEMPLATE_HASH] = old_hash
    gateways = stored["Deployment", "default", "aurora-gateway"]
    gateways["spec"]["template"] = template = copy.deepcopy(gateways["spec"]["template"])
    remove_access_file(template)
    gateways["metadata"]["annotations"][TEMPLATE_HASH] = follower_hash(
        topology, "gateway", image, has_access_file=False
    )
    harness.nodes.templates = dict.fromkeys(harness.nodes.templates, copy.deepcopy(template))
    for name in ("access", "internal", "token-default"):
        harness.kube.remove("Secret", f"aurora-{name}")
    harness.nodes.restarts.clear()
    harness.nodes.network = "10.0.1"  # new pods are numbered by the restarts, and must not get the old addresses
    upgrade(harness, "node:2")
    return harness


def open_pods(harness: Harness) -> list[str]:
    return sorted(pod for pod, node in harness.nodes.nodes.items() if node.access is None)


def assert_closed(harness: Harness) -> None:
    assert [condition(harness), condition(harness, "Ready")] == [APPLIED, APPLIED]
    assert accepting(harness, entry(harness, "aurora-token-default")) == sorted(harness.nodes.nodes)
    policies = [node.access for node in harness.nodes.nodes.values()]
    assert {(policy.clients.anonymous, policy.peers) for policy in policies} == {("None", "Members")}


@pytest.mark.slow
@IMAGES
async def test_open_world_closes_one_pod_at_a_time(image: dict[str, str]) -> None:
    harness = await upgraded(4, image=image)
    chain = [*harness.nodes.chain]
    for _ in range(60):
        was_open = open_pods(harness)
        await harness.once()
        assert harness.world["validators"]["ready"] >= 3
        if "aurora-gateway-0" in was_open:
            assert policy_of(harness).peers == "Anyone", "the gateway would be cut off with its pending actions"
        if condition(harness) == APPLIED:
            break
        assert condition(harness, "Reconciling")[0] == "True"
    assert was_open == []
    await harness.settle()
    assert_closed(harness)
    assert (harness.nodes.chain, sorted(harness.nodes.restarts)) == (chain, sorted(harness.nodes.nodes))


@IMAGES
async def test_open_world_waits_for_its_rollout_turn(image: dict[str, str]) -> None:
    harness = await upgraded(image=image)
    assert all(harness.context.turns.take(f"other/{name}", now_ms=harness.now_ms) for name in "abc")
    await harness.settle()
    assert (harness.nodes.restarts, condition(harness)) == ([], PENDING)
    assert "only a few Worlds at a time" in harness.message("World", "aurora", "Progressing")
    harness.context.turns.end("other/a")
    await harness.settle()
    assert_closed(harness)


@pytest.mark.parametrize(
    "hold",
    [
        {"paused": True},
        {"updateStrategy": {"pause": True}},
        {"updateStrategy": {"type": "OnDelete"}},
        {"updateStrategy": {"window": {"start": "03:00", "end": "04:00"}}},
    ],
    ids=["paused", "pause", "OnDelete", "window"],
)
async def test_world_whose_rollout_is_held_says_that_it_is_still_open(hold: dict[str, Any]) -> None:
    harness = await upgraded(gateway={"service": {"type": "NodePort", "loadBalancerEndsTls": True}})
    harness.apply("World", "aurora", **hold)
    await harness.settle()
    assert "aurora-0" in open_pods(harness)
    assert [condition(harness)[0], condition(harness, "Reconciling")[0]] == ["False", "True"]
    assert "every client and peer is admitted" in harness.message("World", "aurora", "AccessApplied")
    assert condition(harness, "ExposedUnprotected") == ("True", "NoAccessControl")
    for kind in ("AccessApplied", "ExposedUnprotected"):
        assert all(pod in harness.message("World", "aurora", kind) for pod in open_pods(harness))


async def test_open_gateways_keep_serving_until_the_first_certificate_is_issued() -> None:
    harness = await upgraded()
    harness.apply("World", "aurora", gateway={"tls": TLS})
    await harness.settle()
    assert "aurora-gateway-0" in open_pods(harness)
    assert [condition(harness), condition(harness, "Degraded")[0]] == [PENDING, "True"]
    write_certificate(harness, days_left=60)
    await harness.settle()
    assert_closed(harness)


async def test_world_whose_peer_port_is_8081_gets_another_internal_port() -> None:
    harness = await upgraded(network={"port": 8081})
    await harness.settle()
    assert_closed(harness)
    ports = harness.kube.read("Pod", "aurora-0")["spec"]["containers"][0]["ports"]
    assert {port["name"]: port["containerPort"] for port in ports} == {"p2p": 8081, "http": 8080, "internal": 8082}
    harness.apply("World", "aurora", network={"port": 4001})
    await harness.once()
    rules = harness.kube.read("NetworkPolicy", "aurora-validators")["spec"]["ingress"]
    assert [port["port"] for port in rules[-1]["ports"]] == [8081, 8082]
    await harness.settle()
    assert_closed(harness)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("aurora-access", "ForeignObject"),
        ("aurora-internal", "ForeignObject"),
        ("aurora-token-default", "TokenUnusable"),
    ],
)
async def test_secret_of_the_user_with_a_generated_name_is_kept_and_reported(name: str, reason: str) -> None:
    harness = await upgraded()
    write_secret(harness, name, {"token": VALUE})
    before = copy.deepcopy(harness.kube.read("Secret", name))
    await harness.settle()
    assert (harness.kube.read("Secret", name), accepting(harness, VALUE)) == (before, [])
    assert [condition(harness, "Degraded"), condition(harness)[0]] == [("True", reason), "False"]
    assert name in harness.message("World", "aurora", "Degraded")
    assert condition(harness, "Ready") == APPLIED
    harness.kube.remove("Secret", name)
    await harness.settle()
    assert_closed(harness)


async def test_no_validator_is_replaced_while_the_access_secret_is_refused() -> None:
    harness = await upgraded(gateway={"replicas": 0})
    harness.kube.forbidden.append("apply Secret aurora-access")
    for _ in range(6):
        await harness.once()
    assert (harness.nodes.restarts, condition(harness)) == ([], PENDING)
    assert condition(harness, "Degraded") == ("True", "ObjectsRefused")
