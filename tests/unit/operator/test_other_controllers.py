"""The operator is not alone: GitOps tools remove annotations, autoscalers scale, and cert-manager edits routes."""

from typing import Any

import pytest

from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.planning.rollout import RESTARTED_AT
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_modules import Cluster, cluster  # noqa: F401 - a fixture

GATEWAY = "aurora-gateway"


def annotate(harness: Harness, kind: str, name: str, **annotations: str | None) -> None:
    harness.kube.merge(kind, name, {"metadata": {"annotations": annotations}})


async def count_starts(harness: Harness) -> int:
    """Let the World converge, and return the number of pods that have started meanwhile."""
    before = len(harness.nodes.restarts)
    await harness.settle(limit=120)
    return len(harness.nodes.restarts) - before


@pytest.mark.parametrize(("kind", "name", "pods"), [("World", "aurora", 2), ("Validator", "aurora-0", 1)])
async def test_only_a_new_value_of_the_annotation_restarts_pods(kind, name, pods):
    harness = await running(1)
    for value, expected in (("1", pods), (None, 0), ("1", 0), (None, 0), ("2", pods)):
        annotate(harness, kind, name, **{RESTARTED_AT: value})
        harness.restart()
        assert await count_starts(harness) == expected, value


async def test_restart_is_completed_although_its_annotation_is_removed_early():
    harness = await running(2)
    annotate(harness, "World", "aurora", **{RESTARTED_AT: "1"})
    await harness.once()
    annotate(harness, "World", "aurora", **{RESTARTED_AT: None})
    await harness.settle()
    assert [harness.nodes.restarts.count(f"aurora-{number}") for number in range(2)] == [2, 2]


async def test_restart_that_an_older_operator_has_served_is_not_repeated():
    harness = await running(1)
    genesis = harness.kube.read("ConfigMap", "aurora-genesis")["metadata"]["annotations"].copy()
    annotate(harness, "World", "aurora", **{RESTARTED_AT: "1"})
    await harness.settle()
    harness.kube.read("ConfigMap", "aurora-genesis")["metadata"]["annotations"] = genesis
    assert await count_starts(harness) == 0
    annotate(harness, "World", "aurora", **{RESTARTED_AT: None})
    assert await count_starts(harness) == 0


async def test_only_a_new_value_of_the_reapply_annotation_repeats_a_build(cluster):  # noqa: F811
    cluster.write_source("broken")
    for value, builds in ((None, 1), ("1", 2), (None, 2), ("1", 2), ("12", 3)):
        annotate(cluster.harness, "WorldModule", "town", **{REAPPLY_ANNOTATION: value})
        await cluster.settle()
        assert cluster.builds == builds, value


async def test_removal_of_the_reapply_annotation_does_not_interrupt_a_build(cluster):  # noqa: F811
    annotate(cluster.harness, "WorldModule", "town", **{REAPPLY_ANNOTATION: "1"})
    await cluster.once()
    annotate(cluster.harness, "WorldModule", "town", **{REAPPLY_ANNOTATION: None})
    await cluster.settle()
    assert (cluster.state(), cluster.builds) == ("Ready Active", 1)


async def scale(harness: Harness, replicas: int) -> int:
    """Scale the gateways as an autoscaler does, and return their number once the World has converged."""
    harness.kube.merge("Deployment", GATEWAY, {"spec": {"replicas": replicas}})
    return await edit(harness)


async def edit(harness: Harness, **spec: Any) -> int:
    await harness.edit(**spec)
    return int(harness.kube.read("Deployment", GATEWAY)["spec"]["replicas"])


async def test_gateways_of_a_world_without_a_count_are_scaled_by_others():
    harness = await running(1)
    assert await scale(harness, 3) == 3
    assert GATEWAY in harness.kube.names("PodDisruptionBudget")
    assert await edit(harness, gateway={"template": {"podLabels": {"a": "b"}}}) == 3
    assert harness.world["phase"] == "Ready"
    assert await edit(harness, hibernated=True) == 0
    assert await scale(harness, 2) == 0
    assert await edit(harness, hibernated=False) == 1, "an autoscaler does not scale up from 0"
    assert GATEWAY not in harness.kube.names("PodDisruptionBudget")
    assert await scale(harness, 0) == 1


@pytest.mark.parametrize("replicas", [0, 1, 2])
async def test_declared_number_of_gateways_is_enforced_until_it_is_removed(replicas):
    harness = await running(1, gateway={"replicas": replicas})
    assert await scale(harness, 3) == replicas
    assert await edit(harness, gateway={"replicas": None}) == 1


async def test_challenge_path_stays_on_the_ingress_but_an_edit_of_our_path_is_reverted():
    harness = await running(1, gateway={"ingress": {"host": "world.example.com"}})

    async def backends_after(*names: str) -> list[str]:
        (rule,) = harness.kube.read("Ingress", GATEWAY)["spec"]["rules"]
        own = rule["http"]["paths"][-1]
        paths = [{**own, "backend": {"service": {**own["backend"]["service"], "name": name}}} for name in names]
        paths[0]["path"] = "/.well-known/acme-challenge/x"
        harness.kube.merge("Ingress", GATEWAY, {"spec": {"rules": [{**rule, "http": {"paths": paths}}]}})
        await harness.settle()
        (rule,) = harness.kube.read("Ingress", GATEWAY)["spec"]["rules"]
        return [path["backend"]["service"]["name"] for path in rule["http"]["paths"]]

    assert await backends_after("solver", GATEWAY) == ["solver", GATEWAY]
    assert await backends_after("solver", "other") == [GATEWAY]


@pytest.mark.parametrize(
    ("kind", "name", "path", "is_kept"),
    [
        ("HTTPRoute", GATEWAY, "spec.rules", True),
        ("Service", GATEWAY, "spec.ports", True),
        ("Deployment", GATEWAY, "spec.template.spec.containers", True),
        ("NetworkPolicy", GATEWAY, "spec.ingress", False),
        ("Role", "aurora-0", "rules", False),
        ("RoleBinding", "aurora-0", "subjects", False),
    ],
)
async def test_added_items_are_kept_unless_they_grant_access(kind, name, path, is_kept):
    harness = await running(1, gateway={"httpRoute": {"parentRefs": [{"name": "edge"}]}})

    def items() -> Any:
        value = harness.kube.read(kind, name)
        for key in path.split("."):
            value = value[key]
        return value

    items().append({"name": "added"})
    annotate(harness, kind, name, edited="yes")
    await harness.once()
    assert ({"name": "added"} in items()) == is_kept
