"""The defaults that the operator gives all pods help new pods, and neither restart old ones nor single out helpers."""

import dataclasses
from typing import Any

import pytest

from agentworld_core.planning.topology import plan_world
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan import pod_base
from agentworld_operator.plan.kube_nodes import HOSTNAME_LABEL, ZONE_LABEL
from agentworld_operator.plan.pod_state import pull_secrets_of
from agentworld_operator.plan.pods import Image, follower_deployment, validator_pod
from tests.unit.core.manifests.samples import world
from tests.unit.operator import test_helper_pods
from tests.unit.operator.fake_kube import Object, has_labels
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_modules import Cluster, cluster  # noqa: F401 - a fixture
from tests.unit.operator.test_placement import hang, schedule

IMAGE = Image(reference="node:1", pull_secrets=("registry",))
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def node_pods(**spec: Any) -> list[Object]:
    plan = plan_world(world(**spec), [], [])
    gateway = follower_deployment(plan, "gateway", IMAGE)["spec"]["template"]
    return [validator_pod(plan, plan.members[0], IMAGE, claim="c"), gateway]


def set_default_pull_secret(harness: Harness) -> None:
    settings = dataclasses.replace(harness.context.settings, image=IMAGE)
    harness.context = dataclasses.replace(harness.context, settings=settings)


def test_pods_prefer_other_zones_without_a_constraint_that_needs_the_zone_label():
    for pod in node_pods():
        terms = [item["podAffinityTerm"] for item in pod["spec"]["affinity"]["podAntiAffinity"][PREFERRED]]
        assert [term["topologyKey"] for term in terms] == [HOSTNAME_LABEL, ZONE_LABEL]
        assert all(has_labels(pod, term["labelSelector"]["matchLabels"]) for term in terms)
        assert [item["topologyKey"] for item in pod["spec"]["topologySpreadConstraints"]] == [HOSTNAME_LABEL]


def test_template_that_spreads_its_pods_gets_no_default_preference():
    affinity = {"podAntiAffinity": {PREFERRED: [{"weight": 1, "podAffinityTerm": {"topologyKey": "rack"}}]}}
    spread = {"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}}
    assert node_pods(validators={"template": {"affinity": affinity}})[0]["spec"]["affinity"] == affinity
    assert "affinity" not in node_pods(validators={"template": {"topologySpreadConstraints": [spread]}})[0]["spec"]


def test_every_pod_gets_the_default_pull_secret_unless_the_world_names_one(monkeypatch):
    monkeypatch.setattr(test_helper_pods, "IMAGE", IMAGE)
    pods = [*node_pods(), *(test_helper_pods.helper(kind, {}) for kind in test_helper_pods.HELPERS)]
    assert [pull_secrets_of(pod) for pod in pods] == [["registry"]] * 5
    assert [pull_secrets_of(pod) for pod in node_pods(image={"pullSecrets": [{"name": "own"}]})] == [["own"]] * 2


async def test_new_defaults_restart_no_running_pod(monkeypatch):
    harness = Harness()
    with monkeypatch.context() as patch:
        patch.setattr(pod_base, "_affinity", lambda *_: {})
        await harness.edit()
    before = harness.uids()
    set_default_pull_secret(harness)
    await harness.settle()
    assert harness.uids() == before


async def test_pods_that_cannot_pull_are_replaced_once_for_a_new_default_pull_secret():
    harness = Harness()
    harness.nodes.image_missing = True
    await harness.edit()
    set_default_pull_secret(harness)
    await harness.settle()
    secrets = {name: pull_secrets_of(harness.kube.read("Pod", name)) for name in harness.kube.names("Pod")}
    assert secrets == {"aurora-0": ["registry"], "aurora-gateway-0": ["registry"]}
    assert "(registry) must exist in namespace default" in harness.message("World", "aurora", "Degraded")


async def test_canary_that_cannot_pull_is_tried_again_with_a_new_default_pull_secret():
    harness = await running(1, gateway={"replicas": 0})
    harness.nodes.bad_images.append("private:2")
    await harness.edit(image={"repository": "private", "tag": "2"})
    set_default_pull_secret(harness)
    await harness.settle()
    assert pull_secrets_of(harness.kube.read("Pod", "aurora-0.canary")) == ["registry"]


@pytest.mark.parametrize("policy", ["LimitRange", "quota scope"])
async def test_build_runs_under_a_policy_that_admits_only_pods_like_the_nodes(
    cluster,  # noqa: F811
    monkeypatch,
    policy,
):
    resources = {"requests": {"memory": "256Mi"}, "limits": {"memory": "1Gi"}}
    await cluster.harness.edit(validators={"template": {"resources": resources}})
    create, node = cluster.kube.create, cluster.kube.read("Pod", "aurora-0")

    def judged_part(pod: Object) -> object:
        return (
            pod["spec"]["containers"][0]["resources"]
            if policy == "LimitRange"
            else "activeDeadlineSeconds" in pod["spec"]
        )

    async def admit(obj: Object) -> Object:
        if obj["kind"] == "Pod" and judged_part(obj) != judged_part(node):
            raise KubernetesError(f"rejected by a {policy}", status=403)
        return await create(obj)

    monkeypatch.setattr(cluster.kube, "create", admit)
    await cluster.settle()
    assert cluster.active == {"town": "one"}


async def test_build_that_waits_for_its_pod_on_a_dead_node_gets_advice(cluster):  # noqa: F811
    cluster.pod_status = {"phase": "Running"}
    await cluster.once()
    (pod,) = cluster.objects("Pod")
    schedule(cluster.harness, pod, "d")
    hang(cluster.harness, pod)
    cluster.harness.now_ms += 60_000
    await cluster.once()
    assert "kubectl taint node d" in cluster.harness.message("WorldModule", "town", "Ready")
