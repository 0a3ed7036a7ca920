"""Every pod that the operator, the chart, the examples or the manual create passes the common admission policies."""

import re
import textwrap
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import yaml

from agentworld_core.planning.topology import FOLLOWERS, plan_world
from agentworld_operator.modules.build_pod import with_node_resources
from agentworld_operator.plan.canary import probe_pod
from agentworld_operator.plan.pods import follower_deployment, validator_pod
from tests.chart.crd import ROOT
from tests.chart.helm import Manifest, Render, read
from tests.stock_policies import Pod, broken_rules, limits_ephemeral_storage
from tests.unit.core.manifests.samples import world
from tests.unit.operator.test_helper_pods import HELPERS, IMAGE, helper


def pods_in(objects: Iterable[Manifest]) -> Iterator[tuple[str, Pod]]:
    """Yield the name and the pod of each Pod, and of each workload with a pod template."""
    for obj in objects:
        pod = obj if obj.get("kind") == "Pod" else obj.get("spec", {}).get("template", {})
        if "containers" in pod.get("spec", {}):
            yield obj["metadata"]["name"], pod


def operator_pods(template: dict[str, Any]) -> dict[str, Pod]:
    """Return one pod of each kind that the operator creates for a World with this pod template."""
    followers = {"template": template, "replicas": 1}
    resource = world(validators={"template": template}, gateway=followers, observers=followers)
    plan = plan_world(resource, [], [])
    validator = validator_pod(plan, plan.members[0], IMAGE, claim="c")
    pods = {"validator": validator, **{kind: helper(kind, template) for kind in HELPERS}}
    pods |= pods_in(follower_deployment(plan, kind, IMAGE) for kind in FOLLOWERS)
    for name, keeps_volume in (("volume probe", True), ("room probe", False)):
        pods[name] = probe_pod(resource.metadata, validator, validator, keeps_volume=keeps_volume, now_ms=0)
    return {**pods, "second attempt of a build": with_node_resources(resource, pods["build"])}


def example_pods() -> dict[str, Pod]:
    """Return the pods of the examples, with the images that their kustomizations set. Patches are left out."""
    pods = {}
    for path in sorted((ROOT / "examples").rglob("*.yaml")):
        text, kustomization = path.read_text(encoding="utf-8"), path.with_name("kustomization.yaml")
        settings = read(kustomization) if kustomization.exists() else {}
        if "containers:" not in text or any(patch.get("path") == path.name for patch in settings.get("patches", ())):
            continue
        for image in settings.get("images", ()):
            text = text.replace(f"image: {image['name']}\n", f"image: {image['newName']}:{image['newTag']}\n")
        pods |= pods_in(yaml.safe_load_all(text))
    return pods


def manual_pods() -> dict[str, Pod]:
    """Return the pods that the manual's commands apply."""
    pages = "".join(path.read_text(encoding="utf-8") for path in sorted((ROOT / "docs").rglob("*.md")))
    documents = [
        text
        for text in re.findall(r"<<'?EOF'?\n(.*?)^ *EOF$", pages, re.DOTALL | re.MULTILINE)
        if "containers:" in text
    ]
    return dict(pods_in(yaml.safe_load(textwrap.dedent(text).replace("$IMAGE", "node:1")) for text in documents))


@pytest.fixture
def every_pod(render: Render) -> dict[str, Pod]:
    pods = {**operator_pods({}), **example_pods(), **manual_pods(), **dict(pods_in(render()))}
    assert pods.keys() >= {"audit", "folk", "aurora-mcp", "maintenance", "r-agent-world", "r-agent-world-check"}
    return pods


def test_every_pod_passes_the_stock_policies(every_pod):
    assert {name: broken for name, pod in every_pod.items() if (broken := broken_rules(pod))} == {}


def test_every_pod_passes_restricted_pod_security_admission(every_pod, api):
    path, labels = "/api/v1/namespaces/policies", {"pod-security.kubernetes.io/enforce": "restricted"}
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "policies", "labels": labels}}
    assert api.apply(path, namespace).code in (200, 201)
    for name, pod in every_pod.items():
        body = {"metadata": {"name": "pod"}, "spec": pod["spec"]}
        answer = api.call("POST", f"{path}/pods?dryRun=All&fieldValidation=Strict", body)
        assert answer.code == 201, f"{name}: {answer.message}"


def test_a_limit_of_ephemeral_storage_reaches_every_pod_of_the_chart_and_of_a_world(render):
    pods = operator_pods({"resources": {"limits": {"ephemeral-storage": "1Gi"}}})
    pods |= pods_in(render("", "operator.resources.limits.ephemeral-storage=100Mi"))
    assert [name for name, pod in pods.items() if not limits_ephemeral_storage(pod)] == []
