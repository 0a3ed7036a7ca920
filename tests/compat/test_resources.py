"""Manifests and chart values written for a release are still accepted and mean the same."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from agentworld_supervisor.manifests import read_manifests
from tests.archives import extract
from tests.compat.conftest import RELEASE, RELEASES

ROOT = Path(__file__).parents[2]
CHART = "charts/agent-world"
CHANGED_DEFAULTS = (
    "world.spec.consensus.blockInterval",
    "world.spec.consensus.maxActions",
    "world.spec.consensus.maxPayloadBytes",
    "world.spec.storage.journalEventsPerSegment",
    "world.spec.storage.objectStore.pathStyle",
    "world.spec.storage.snapshotInterval",
)
"""Defaults that changed after the first release.

They affect only new Worlds, because existing ones keep the values in their genesis. ``pathStyle`` had no effect.
"""

SECOND_RELEASE = ("world.spec.observers.service", "world.spec.replay.adaptive")
"""Fields with a default that were added in the second release."""

SINCE_THE_FIRST = tuple(
    [f"{place}: default " for place in CHANGED_DEFAULTS] + [f"{place}: an API server" for place in SECOND_RELEASE]
)

PARSER_DEFAULTS = (
    "world.spec.gateway.replicas: default was 1, is None",
    "world.spec.revocation.delivery.sinks[].alertmanager.secretRef.key: default was 'token', is None",
    "world.spec.revocation.delivery.sinks[].webhook.secretRef.key: default was 'token', is None",
)
"""Defaults that the API server no longer stores. Every operator applies the same ones when it parses a manifest."""

FOLLOWER_MEMORY = tuple(
    f"world.spec.{followers}.template.resources: default was "
    "{'requests': {'cpu': '100m', 'memory': '256Mi'}, 'limits': {'cpu': '1', 'memory': '1Gi'}}, is "
    "{'requests': {'cpu': '100m', 'memory': '256Mi'}, 'limits': {'cpu': '1', 'memory': '2Gi'}}"
    for followers in ("gateway", "observers")
)
"""The default memory limit of gateways and observers, which was too low for the default state size and mempool."""

STATUS_DEFAULT = "status: default was None, is {'observedGeneration': 0}"
"""The default that makes deployment tools wait for a new resource. Manifests have no status, so it changes none."""

SMALLER = ("minimum", "minLength", "minItems", "minProperties")
LARGER = ("maximum", "maxLength", "maxItems", "maxProperties")


def unpacked(packed: Path, folder: Path) -> Path:
    """Extract a release's resource definitions to a directory and return the directory."""
    extract(packed, folder)
    return folder


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The resource definitions and examples of the first release."""
    return unpacked(RELEASE / "resources.tar.xz", tmp_path_factory.mktemp("first"))


@pytest.fixture(scope="module")
def newest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The resource definitions and chart values of the newest release, which include the fields of all earlier ones."""
    return unpacked(RELEASE.parent / "resources.tar.xz", tmp_path_factory.mktemp("newest"))


@pytest.mark.parametrize("example", ["quickstart", "kubernetes/world.yaml", "kubernetes/world-full.yaml"])
@pytest.mark.parametrize("release", RELEASES, ids=lambda directory: directory.name)
def test_released_examples_are_accepted(release: Path, example: str, tmp_path: Path) -> None:
    assert read_manifests([unpacked(release / "resources.tar.xz", tmp_path) / "examples" / example]).manifests


@pytest.mark.quick
@pytest.mark.parametrize("kind", ["world", "validator", "membershipkey", "worldmodule", "agentkey"])
def test_crd_fields_keep_their_type_default_and_range(released: Path, newest: Path, kind: str) -> None:
    now = yaml.safe_load((ROOT / "crds" / f"{kind}.yaml").read_text())
    is_in_first_release = (released / "crds" / f"{kind}.yaml").exists()
    releases = [(released, SINCE_THE_FIRST), (newest, ())] if is_in_first_release else [(newest, ())]
    for release, accepted in releases:
        before = yaml.safe_load((release / "crds" / f"{kind}.yaml").read_text())
        assert now["spec"]["names"] == before["spec"]["names"]
        for old in before["spec"]["versions"]:
            new = next(item for item in now["spec"]["versions"] if item["name"] == old["name"])
            found = breaks(old["schema"]["openAPIV3Schema"], new["schema"]["openAPIV3Schema"], kind)
            known = (*accepted, *PARSER_DEFAULTS, *FOLLOWER_MEMORY, f"{kind}.{STATUS_DEFAULT}")
            broken = [line for line in found if not line.startswith(known)]
            assert not broken, "\n".join(broken)


def test_chart_values_keep_their_type_default_and_range(newest: Path) -> None:
    old, new = (json.loads((place / CHART / "values.schema.json").read_text()) for place in (newest, ROOT))
    broken = list(breaks(resolved(old, old), resolved(new, new), "values"))
    assert not broken, "\n".join(broken)
    before, now = (yaml.safe_load((place / CHART / "values.yaml").read_text()) for place in (newest, ROOT))
    # The default has been raised on purpose. The second replica is a standby, and changes no World.
    before["operator"]["replicas"] = 2
    assert merged(now, before) == now


def resolved(schema: Any, root: Any) -> Any:
    """Return the schema with every ``$ref`` inlined."""
    if isinstance(schema, list):
        return [resolved(item, root) for item in schema]
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        return resolved(root["$defs"][schema["$ref"].removeprefix("#/$defs/")], root)
    return {name: resolved(item, root) for name, item in schema.items()}


def merged(values: Any, changes: Any) -> Any:
    """Return a chart's values with a user's overrides merged in."""
    if not isinstance(values, dict) or not isinstance(changes, dict):
        return changes
    return values | {name: merged(values.get(name), item) for name, item in changes.items()}


def has_rule_for(pattern: str, field: dict[str, Any]) -> bool:
    """Return whether a CEL rule has replaced the pattern. The rule for CPU and memory accepts all quantities."""
    rules = [rule["rule"] for rule in field.get("x-kubernetes-validations", ())]
    if field.get("x-kubernetes-int-or-string"):
        return rules == ["type(self) == int || (isQuantity(self) && !self.startsWith('-'))"]
    return f"self.matches(r'{pattern}')" in rules


def breaks(old: dict[str, Any], new: dict[str, Any], place: str) -> Iterator[str]:
    """Yield each schema change that could break a manifest or an operator written for the old schema."""
    for name in sorted(new.get("properties", {}).keys() - old.get("properties", {}).keys()):
        if "default" in new["properties"][name]:
            yield f"{place}.{name}: an API server fills it in, and the released operator rejects it (NoServerDefault)"
    if isinstance(new.get("default"), dict):  # new fields inside a default do not affect an old manifest
        known = {name: value for name, value in new["default"].items() if name in old.get("properties", {})}
        new = {**new, "default": known}
    if "pattern" in old and "pattern" not in new and has_rule_for(old["pattern"], new):
        new = {**new, "pattern": old["pattern"]}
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
