"""The CRDs and the example's kustomize configuration suit the tools that compare and rename resources."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from agentworld_operator.plan.files import HTTP_PORT
from agentworld_operator.resources.objects import selector
from tests.chart.crd import FILES, ROOT, schema

REFERENCES = {
    "ConfigMap": r"(configMap|configMapRef|configMapKeyRef)/name",
    "Secret": r"(secretRef|secretKeyRef|identityRef|pullSecrets)/name|secretName|agentKeySecrets",
    "World": r"spec/world",
    "Validator": r"spec/validator",
    "MembershipKey": r"governance/keys",
    "PriorityClass": r"priorityClassName",
    "StorageClass": r"storageClassName",
    "IngressClass": r"ingress/className",
    "Gateway": r"parentRefs/name",
}
"""The end of the path of each field that names a resource, by the kind of that resource."""


def walk(node: dict[str, Any], path: str, *, is_atomic: bool = False) -> Iterator[tuple[str, dict[str, Any], bool]]:
    """Yield the path and schema of each field, and whether it is inside a list that is replaced as a whole."""
    yield path, node, is_atomic
    for name, child in node.get("properties", {}).items():
        yield from walk(child, f"{path}/{name}", is_atomic=is_atomic)
    if "items" in node:
        yield from walk(node["items"], path, is_atomic=is_atomic or node.get("x-kubernetes-list-type") != "map")


@pytest.mark.parametrize("kind", FILES)
def test_no_field_in_an_atomic_list_has_a_default(kind):
    """With server-side apply, Argo CD would show such a default as a permanent difference."""
    assert [path for path, node, is_atomic in walk(schema(kind), kind) if is_atomic and "default" in node] == []


@pytest.mark.parametrize("kind", FILES)
def test_kustomize_renames_every_reference_to_another_resource(kind):
    paths = {path for path, _, _ in walk(schema(kind)["properties"]["spec"], "spec")}
    expected = {(target, path) for path in paths for target, end in REFERENCES.items() if re.search(f"({end})$", path)}
    assert {path for path in paths if re.search("Refs?/name$", path)} <= {path for _, path in expected}
    targets = yaml.safe_load((ROOT / "examples/gitops/name-references.yaml").read_text("utf-8"))["nameReference"]
    listed = {(item["kind"], spec["path"]) for item in targets for spec in item["fieldSpecs"] if spec["kind"] == kind}
    assert listed == expected


@pytest.mark.parametrize(
    ("example", "workload", "policy"),
    [("gitops", "folk.yaml", "folk-policy.yaml"), ("kubernetes/mcp", "mcp.yaml", "policy.yaml")],
)
def test_example_lets_its_pods_reach_gateways_but_not_validators(example, workload, policy):
    def read(name: str) -> Any:
        return next(yaml.safe_load_all((ROOT / "examples" / example / name).read_text("utf-8")))

    assert policy in read("kustomization.yaml")["resources"]
    spec = read(policy)["spec"]
    assert spec["podSelector"] == read(workload)["spec"]["selector"]
    dns, gateways = spec["egress"]
    assert {"port": 53, "protocol": "UDP"} in dns["ports"]
    assert gateways["ports"] == [{"port": HTTP_PORT, "protocol": "TCP"}]
    (peer,) = gateways["to"]

    def admits(labels: dict[str, str]) -> bool:
        terms = peer["podSelector"]["matchExpressions"]
        return all(labels.get(term["key"]) in term.get("values", labels.values()) for term in terms)

    assert admits(selector("renamed", "gateway"))
    assert not admits(selector("renamed", "validator"))
