"""Tests that local validation rejects the same manifests as a Kubernetes API server with our CRDs."""

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.crd_rules import crd_violations
from agentworld_core.manifests.resources import World, parse_manifest
from tests.chart.cases import CASES, LARGEST, sinks, validator, world

# Local validation reads an empty string as the default value, because templates render unset values that way.
EMPTY_STRING_CASES = ("revoked for no reason",)
CREATION_CASES = [case for case in (*CASES, *LARGEST) if case.before is None and case.name not in EMPTY_STRING_CASES]


def violations_of(manifest: dict[str, object]) -> str:
    try:
        return "; ".join(map(str, crd_violations(parse_manifest(manifest), manifest)))
    except InvalidField as error:
        return str(error)


@pytest.mark.quick
@pytest.mark.parametrize("case", CREATION_CASES, ids=lambda case: case.name)
def test_manifest_validation_matches_the_api_server(case):
    """The tests in ``tests/chart`` ensure that every CRD rule is violated by at least one case."""
    assert bool(violations_of(case.manifest)) == bool(case.violates), violations_of(case.manifest)


@pytest.mark.parametrize(
    ("manifest", "field"),
    [
        (world("image.tag", "no such"), "spec.image.tag"),
        (
            world("validators.template.env", [{"name": "HTTPS-PROXY", "value": "x"}]),
            "spec.validators.template.env[0].name",
        ),
        (world("validators.template.storage.size", 10), "spec.validators.template.storage.size"),
    ],
    ids=["image tag", "variable name", "size as a number"],
)
def test_fields_passed_through_to_kubernetes_are_validated(manifest, field, text_snapshot):
    assert violations_of(manifest).startswith(f"{field}: ")
    assert violations_of(manifest) == text_snapshot


def test_valid_node_selector_is_accepted():
    assert violations_of(validator(nodeSelector={"disk": "ssd"})) == ""


def test_uppercase_url_scheme_is_accepted_and_lowercased():
    manifest = sinks({"webhook": {"url": "HTTPS://Pager.example/Hook"}})
    assert violations_of(manifest) == ""
    resource = parse_manifest(manifest)
    assert isinstance(resource, World)
    assert [web.url for web in resource.spec.revocation.delivery.web_sinks] == ["https://Pager.example/Hook"]


def test_error_does_not_reveal_a_password_in_a_url(text_snapshot):
    says = violations_of(sinks({"webhook": {"url": "https://me:GEHEIM@pager.example/"}}))
    assert "secretRef" in says
    assert says == text_snapshot
    assert "GEHEIM" not in says
