"""The resources and chart values that were stored under a release are still accepted and mean the same."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from agentworld_core.manifests.member_specs import ValidatorSpec
from agentworld_core.manifests.pod_template import FollowerTemplate, ValidatorTemplate
from agentworld_core.manifests.resources import parse_manifest
from agentworld_supervisor.manifests import read_manifests
from tests.archives import extract
from tests.chart.crd import FILES, ROOT, crd
from tests.compat.conftest import RELEASE_7, since
from tests.integration.worlds import resource

EXAMPLES = ("quickstart", "kubernetes/world.yaml", "kubernetes/world-full.yaml")
CHART = "charts/agent-world"
RETIRED = (
    "World.spec.genesis.parameters",
    "World.spec.revocation.autoRevokeMissingKeys",
    "World.spec.storage.snapshotChunkBytes",
    "MembershipKey.spec.algorithm",
    "MembershipKey.status.failures",
    "MembershipKey.status.nextAttemptTime",
    "Validator.status.lease",
)
"""Fields that never had an effect. Stored resources hold them, although the CRDs do not."""

FILLED_IN_BY_THE_OPERATOR = {
    "World.spec.validators.template.resources": ValidatorTemplate().resources,
    "World.spec.gateway.template.resources": FollowerTemplate().resources,
    "World.spec.observers.template.resources": FollowerTemplate().resources,
    "Validator.spec.resources": ValidatorSpec(world="aurora").resources,
}
"""Defaults that the CRDs lack, because the chart may replace them. They must still be the released ones."""

SMALLER = ("minimum", "minLength", "minItems", "minProperties")
LARGER = ("maximum", "maxLength", "maxItems", "maxProperties")


@pytest.fixture(scope="module", params=since(RELEASE_7))
def schemas(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The schemas of each release from 0.6.0 on, which accept everything that the earlier ones did."""
    folder = tmp_path_factory.mktemp("schemas")
    extract(request.param / "resources.tar.xz", folder)
    return folder


@pytest.mark.parametrize("example", EXAMPLES)
def test_released_examples_are_accepted(release, example, tmp_path):
    extract(release / "resources.tar.xz", tmp_path)
    assert read_manifests([tmp_path / "examples" / example]).manifests


@pytest.mark.parametrize(
    ("kind", "plain", "stored"),
    [
        ("World", {"storage": {}}, {"storage": {"snapshotChunkBytes": 262144}}),
        ("World", {"revocation": {}}, {"revocation": {"autoRevokeMissingKeys": True}}),
        ("World", {"genesis": {}}, {"genesis": {"parameters": {"tax": 3}}}),
        ("MembershipKey", {"world": "aurora", "validator": "aurora"}, {"algorithm": "Ed25519"}),
    ],
    ids=["snapshotChunkBytes", "autoRevokeMissingKeys", "parameters", "algorithm"],
)
def test_a_stored_field_without_effect_is_ignored(kind, plain, stored):
    parsed = parse_manifest(resource(kind, "aurora", **plain | stored))
    assert parsed == parse_manifest(resource(kind, "aurora", **plain))


def test_a_stored_validator_keeps_its_roles_without_effect():
    roles = ("validator", "sequencer", "observer", "membership", "delivery")
    assert parse_manifest(resource("Validator", "aurora", world="aurora", roles=[*roles])).spec.roles == roles


@pytest.mark.parametrize("kind", FILES)
def test_crd_fields_keep_their_type_default_and_range(schemas, kind):
    before, now = yaml.load((schemas / "crds" / FILES[kind]).read_text(), Loader=yaml.CSafeLoader), crd(kind)
    assert now["spec"]["names"] == before["spec"]["names"]
    for old in before["spec"]["versions"]:
        new = next(item for item in now["spec"]["versions"] if item["name"] == old["name"])
        broken = list(breaks(old["schema"]["openAPIV3Schema"], new["schema"]["openAPIV3Schema"], kind))
        assert not broken, "\n".join(broken)


def test_chart_values_keep_their_type_and_range(schemas):
    """Helm stores the values of a release, and `helm upgrade` checks them against the new schema."""
    old, new = (json.loads((place / CHART / "values.schema.json").read_text()) for place in (schemas, ROOT))
    broken = list(breaks(resolved(old, old), resolved(new, new), "values"))
    assert not broken, "\n".join(broken)


def resolved(schema: Any, root: Any) -> Any:
    """Return the schema with every ``$ref`` inlined."""
    if isinstance(schema, list):
        return [resolved(item, root) for item in schema]
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        return resolved(root["$defs"][schema["$ref"].removeprefix("#/$defs/")], root)
    return {name: resolved(item, root) for name, item in schema.items()}


def without_retired(schema: dict[str, Any], place: str) -> dict[str, Any]:
    """Return the schema of an object without its retired fields."""
    fields = {name: item for name, item in schema.get("properties", {}).items() if f"{place}.{name}" not in RETIRED}
    return {**schema, "properties": fields}


def breaks(old: dict[str, Any], new: dict[str, Any], place: str) -> Iterator[str]:
    """Yield each schema change that could break a manifest or an operator written for the old schema."""
    old, new = without_retired(old, place), without_retired(new, place)
    for name in sorted(new.get("properties", {}).keys() - old.get("properties", {}).keys()):
        if "default" in new["properties"][name]:
            yield f"{place}.{name}: an API server fills it in, and the released operator rejects it (NoServerDefault)"
    if place in FILLED_IN_BY_THE_OPERATOR and "default" in old:
        new = {"default": FILLED_IN_BY_THE_OPERATOR[place], **new}
    if isinstance(new.get("default"), dict):  # new fields inside a default do not affect an old manifest
        known = {name: value for name, value in new["default"].items() if name in old.get("properties", {})}
        new = {**new, "default": known}
    for word in ("type", "format", "pattern", "default"):
        if old.get(word) != new.get(word):
            yield f"{place}: {word} was {old.get(word)!r}, is {new.get(word)!r}"
    for words, is_wider in ((SMALLER, lambda a, b: b <= a), (LARGER, lambda a, b: b >= a)):
        for word in words:
            if word in new and (word not in old or not is_wider(old[word], new[word])):
                yield f"{place}: {word} was {old.get(word)}, is {new[word]}"
    if "enum" in new and ("enum" not in old or not set(old["enum"]) <= set(new["enum"])):
        yield f"{place}: the values were {old.get('enum')}, are {new['enum']}"
    if added := set(new.get("required", ())) - set(old.get("required", ())):
        yield f"{place}: {sorted(added)} must be given now"
    for name, field in old.get("properties", {}).items():
        if name not in new.get("properties", {}):
            yield f"{place}.{name}: is gone"
        else:
            yield from breaks(field, new["properties"][name], f"{place}.{name}")
    for inner in ("items", "additionalProperties"):
        if isinstance(old.get(inner), dict) and isinstance(new.get(inner), dict):
            yield from breaks(old[inner], new[inner], f"{place}[]")
