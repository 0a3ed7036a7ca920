"""Tests that local validation rejects the same manifests as a Kubernetes API server with our CRDs."""

from __future__ import annotations

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.crd_rules import crd_violations
from agentworld_core.manifests.resources import World, parse_manifest
from tests.chart.cases import CASES, LARGEST, Case, sinks, validator, world

# Local validation reads an empty string as the default value, because templates render unset values that way.
EMPTY = ("revoked for no reason",)
MADE = [case for case in (*CASES, *LARGEST) if case.before is None and case.name not in EMPTY]


def refusals(manifest: dict[str, object]) -> str:
    try:
        return "; ".join(map(str, crd_violations(parse_manifest(manifest), manifest)))
    except InvalidField as error:
        return str(error)


@pytest.mark.parametrize("case", MADE, ids=lambda case: case.name)
def test_a_manifest_is_judged_as_an_api_server_judges_it(case: Case) -> None:
    """The tests in ``tests/chart`` ensure that every CRD rule is violated by at least one case."""
    assert bool(refusals(case.manifest)) == bool(case.says), refusals(case.manifest)


@pytest.mark.parametrize(
    ("manifest", "says"),
    [
        (world("image.tag", "no such"), "spec.image.tag: is not an image tag"),
        (
            world("validators.template.env", [{"name": "HTTPS-PROXY", "value": "x"}]),
            "env[0].name: is not a variable name",
        ),
        (world("validators.template.storage.size", 10), "storage.size: must be string (got '10'); put it in quotes"),
        (validator(nodeSelector={"disk": "ssd"}), ""),
    ],
)
def test_what_is_passed_on_to_kubernetes_is_read_as_well(manifest: dict[str, object], says: str) -> None:
    assert says in refusals(manifest)
    assert bool(says) == bool(refusals(manifest))


def test_a_url_may_be_written_in_capitals_and_reaches_nodes_in_small_letters() -> None:
    manifest = sinks({"webhook": {"url": "HTTPS://Pager.example/Hook"}})
    assert refusals(manifest) == ""
    resource = parse_manifest(manifest)
    assert isinstance(resource, World)
    assert [web.url for web in resource.spec.revocation.delivery.web_sinks] == ["https://Pager.example/Hook"]


def test_a_password_in_a_url_is_not_repeated() -> None:
    says = refusals(sinks({"webhook": {"url": "https://me:GEHEIM@pager.example/"}}))
    assert "put those in secretRef" in says
    assert "GEHEIM" not in says
