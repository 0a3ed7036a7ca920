"""A real API server accepts our CRDs (structural schema, CEL cost) and validates manifests against them."""

import copy
import json
from typing import Any

import pytest
import yaml

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.planning.topology import plan_world
from agentworld_operator.plan import services
from agentworld_operator.plan.pods import Image, follower_deployment, validator_pod
from tests.chart.api_server import GROUP, Answer, ApiServer, plural
from tests.chart.cases import CASES, LARGEST, PRIVATE_KEY, Case, Rule, agent_key, condition, resource
from tests.chart.crd import FILES, ROOT, rules, schema
from tests.chart.test_chart_on_api_server import place
from tests.unit.core.manifests.samples import world


def collection(manifest: dict[str, Any], namespace: str = "default") -> str:
    return f"{GROUP}/namespaces/{namespace}/{plural(manifest['kind'])}"


def create(server: ApiServer, manifest: dict[str, Any], status: dict[str, Any] | None = None) -> Answer:
    answer = server.call("POST", collection(manifest), manifest)
    if answer.code != 201 or not status:
        return answer
    path = f"{collection(manifest)}/{manifest['metadata']['name']}/status"
    reported = server.call("PUT", path, {**answer.body, "status": status})
    assert reported.code == 200, reported.message
    return reported


def submit_case(server: ApiServer, case: Case) -> Answer:
    """Create the case's manifest, or create ``before`` and update it. Delete the object and return the response."""
    path = f"{collection(case.manifest)}/{case.manifest['metadata']['name']}"
    try:
        if case.before is None:
            return create(server, case.manifest)
        begun = create(server, case.before, case.before.get("status"))
        assert begun.code in (200, 201), begun.message
        return server.call("PUT", path, {**begun.body, "spec": case.manifest["spec"]})
    finally:
        server.call("DELETE", path)


@pytest.mark.parametrize("case", [*CASES, *LARGEST], ids=lambda case: case.name)
def test_manifest_is_accepted_or_rejected_with_a_readable_message(api, case):
    answer = submit_case(api, case)
    if case.violates:
        assert answer.code == 422, answer.message
        assert case.expected_error in answer.message
        for jargon in ("should match", "evaluating rule", "google.protobuf"):
            assert jargon not in answer.message
    else:
        assert answer.code in (200, 201), answer.message
        assert parse_manifest(answer.body).spec == parse_manifest(case.manifest).spec, "its defaults are ours"


@pytest.mark.parametrize("secret", [PRIVATE_KEY, "c2VjcmV0" * 8, "c2VjcmV0" * 600], ids=["PEM", "base64", "long"])
def test_a_secret_in_place_of_an_agents_public_key_is_not_quoted(api, secret):
    manifest = agent_key(publicKey=secret)
    with pytest.raises(InvalidField) as refused:
        parse_manifest(manifest)
    for message in (create(api, manifest).message, json.dumps(refused.value.as_dict()), str(refused.value)):
        assert "spec.publicKey" in message
        assert "c2VjcmV0" not in message


def test_every_cel_rule_has_a_case_that_violates_it():
    covered = {case.expected_error for case in CASES}
    # Duration bounds are exempt, because one rule is repeated on many fields. The algorithm has only one valid value.
    uncovered = [
        rule["message"]
        for kind in FILES
        for _, rule in rules(schema(kind))
        if rule["message"] not in covered and "duration(self) >=" not in rule["rule"]
    ]
    assert uncovered == []


def test_message_of_the_rule_that_each_case_violates(text_snapshot):
    assert {case.name: case.expected_error for case in CASES if isinstance(case.violates, Rule)} == text_snapshot


@pytest.mark.parametrize("kind", FILES)
def test_spec_schemas_do_not_use_the_pattern_keyword(kind):
    assert '"pattern":' not in json.dumps(schema(kind)["properties"]["spec"])


def test_examples_pass_strict_field_validation(api):
    for path in [
        *sorted((ROOT / "examples" / "kubernetes").glob("*.yaml")),
        ROOT / "examples" / "modules" / "world.yaml",
    ]:
        for manifest in yaml.safe_load_all(path.read_text(encoding="utf-8")):
            query = "?fieldValidation=Strict&dryRun=All"
            answer = api.call("POST", collection(manifest) + query, manifest)
            assert answer.code == 201, answer.message


def test_kubectl_get_shows_the_columns(api):
    status = {
        "conditions": [condition(name, "True") for name in ("Ready", "RevocationsConverged")],
        "phase": "Running",
        "validators": {"ready": 3, "desired": 4, "summary": "3/4", "votes": "6/7"},
        "head": {"height": 7, "stateRoot": "ab" * 32},
        "sequencer": {"holder": "columns-2"},
        "directory": {"epoch": 5},
        "revokedKeys": 1,
        "deadLetters": 2,
        "storage": {"bucketTime": "2026-01-01T00:00:00Z"},
    }
    manifest = resource("World", "columns", {"validators": {"replicas": 4}})
    create(api, manifest, status)
    try:
        table = as_table(api, f"{collection(manifest)}/columns")
    finally:
        api.call("DELETE", f"{collection(manifest)}/columns")
    shown = {name: cell for name, cell in table.items() if name not in ("Age", "Backup")}
    assert shown == {
        "Name": "columns", "Ready": "True", "Phase": "Running", "Validators": "3/4", "Height": 7, "Leader": "columns-2",
        "State root": "ab" * 32, "Epoch": 5, "Revoked": 1, "Converged": "True", "Dead letters": 2, "Votes": "6/7",
    }  # fmt: skip
    assert "Age" in table
    assert table["Backup"].endswith("d"), "days since the copy"


def as_table(server: ApiServer, path: str) -> dict[str, Any]:
    """Return the row that kubectl would print, keyed by column name."""
    answer = server.call("GET", path, accept="application/json;as=Table;v=v1;g=meta.k8s.io")
    names = [column["name"] for column in answer.body["columnDefinitions"]]
    return dict(zip(names, answer.body["rows"][0]["cells"], strict=True))


def test_scale_subresource_changes_the_validator_count(api):
    manifest = resource("World", "scaled", {"validators": {"replicas": 4}})
    create(api, manifest, {"validators": {"ready": 3}, "selector": "agentworld.dev/world=scaled"})
    path = f"{collection(manifest)}/scaled"
    try:
        scale = api.call("GET", f"{path}/scale").body
        assert scale["spec"] == {"replicas": 4}
        assert scale["status"] == {"replicas": 3, "selector": "agentworld.dev/world=scaled"}
        scaled = api.call("PUT", f"{path}/scale", {**scale, "spec": {"replicas": 5}})
        assert scaled.code == 200, scaled.message
        assert api.call("GET", path).body["spec"]["validators"]["replicas"] == 5
        refused = api.call("PUT", f"{path}/scale", {**scaled.body, "spec": {"replicas": 1000}})
        assert refused.code == 422
    finally:
        api.call("DELETE", path)


def test_reapplying_the_stored_pod_template_keeps_the_deployment_generation(api):
    """While a rollout is on hold, the operator applies the stored pod template, including its server defaults."""
    path = "/apis/apps/v1/namespaces/default/deployments/kept-gateway"
    plan = plan_world(world("kept"), [], [])
    desired = follower_deployment(plan, "gateway", Image(reference="node:1"))
    first = api.apply(path, desired)
    assert first.code == 201, first.message
    kept = copy.deepcopy(desired)
    kept["spec"]["template"] = first.body["spec"]["template"]
    kept["spec"]["replicas"] = 1
    for manifest in (kept, desired):
        again = api.apply(path, manifest)
        assert (again.code, again.body["spec"]) == (200, first.body["spec"]), again.message
        assert again.body["metadata"]["generation"] == 1


def test_objects_of_a_world_are_accepted_on_an_ipv6_only_cluster(api):
    plan, image = plan_world(world(observers={"replicas": 1}), [], []), Image(reference="node:1")
    for manifest in (
        services.peers_service(plan),
        *services.network_policies(plan, "operators"),
        *(services.follower_service(plan, kind) for kind in ("gateway", "observer")),
        *(follower_deployment(plan, kind, image) for kind in ("gateway", "observer")),
        *(validator_pod(plan, node, image, claim=node.name) for node in plan.members),
    ):
        answer = api.apply(place(manifest), manifest)
        assert answer.code == 201, f"{manifest['kind']}: {answer.message}"
        if manifest["kind"] == "Service" and answer.body["spec"]["clusterIP"] != "None":
            assert ":" in answer.body["spec"]["clusterIP"]
