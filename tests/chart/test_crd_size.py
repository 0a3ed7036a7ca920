"""The CRDs are small enough for `kubectl apply`, and the shortened schema of a World still validates every spec."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from reference import crds
from reference.crd_size import IN_THE_MANUAL, LIMITS, OBVIOUS_FIELDS
from tests.chart.crd import FILES, crd, schema, status_errors

SIZE_BUDGET = 150_000
"""The size of a CRD in bytes that we allow. `kubectl apply` fails at 262,144."""


def applied_size(manifest: dict[str, Any]) -> int:
    """Return the size of the annotation in which `kubectl apply` stores a manifest. Go escapes <, > and & in JSON."""
    stored = {**manifest, "metadata": {**manifest["metadata"], "annotations": {}}}
    text = json.dumps(stored, separators=(",", ":"), ensure_ascii=False) + "\n"
    return len(re.sub("[<>&]", r"\\u0000", text).encode())


def walk(node: dict[str, Any], path: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the path and schema of every field and list item, parents first."""
    yield path, node
    for name, child in node.get("properties", {}).items():
        yield from walk(child, f"{path}.{name}".lstrip("."))
    if "items" in node:
        yield from walk(node["items"], f"{path}[]")


def validation(root: dict[str, Any]) -> dict[str, Any]:
    """Return the keywords of each field that affect which values are accepted and how they are merged."""
    keywords = {}
    for path, node in walk(root):
        ignored = ("description", "properties", "items", *(LIMITS if path.startswith("status.") else ()))
        keywords[path] = {"x-kubernetes-list-type": "atomic"} | {
            word: node[word] for word in node if word not in ignored
        }
    return keywords


@pytest.mark.parametrize("kind", FILES)
def test_crd_is_within_the_size_budget(kind):
    assert applied_size(crd(kind)) < SIZE_BUDGET, "see 'The API stays at v1alpha1' in docs/develop/decisions.md"


def test_shortening_keeps_every_field_and_all_validation_of_the_spec(monkeypatch):
    monkeypatch.setattr(crds, "shorten_world_schema", lambda full: full)
    full = crds.build_crd(crds.KINDS[0])["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    assert validation(schema("World")) == validation(full)


def test_every_spec_field_of_a_world_is_described_or_its_parent_says_where():
    fields = dict(walk(schema("World")["properties"]["spec"], "spec"))
    pointers = tuple(
        path
        for path, node in fields.items()
        if re.search(f"See `kubectl explain|It has the fields of|{IN_THE_MANUAL}", node.get("description", ""))
    )
    undescribed = [path for path, node in fields.items() if "description" not in node and not path.endswith("[]")]
    assert [
        path
        for path in undescribed
        if not path.startswith(pointers) and not re.fullmatch(OBVIOUS_FIELDS, path.replace("[]", ""))
    ] == []


def test_the_paths_that_descriptions_point_to_are_described():
    text = json.dumps(schema("World"))
    for kind, pattern in (
        ("Validator", r"kubectl explain validator\.([\w.]+\w)"),
        ("World", r"fields of (spec[\w.]+\w)"),
    ):
        paths, fields = re.findall(pattern, text), dict(walk(schema(kind)))
        assert paths
        for path in paths:
            subfields = fields[path].get("items", fields[path])["properties"]
            assert all("description" in field for field in subfields.values()), path


@pytest.mark.parametrize("status", [{"head": {"height": -1}}, {"sequencer": {"holder": "v" * 1000}}])
def test_the_operators_tests_still_check_the_limits_of_a_worlds_status(status):
    assert status_errors("World", status)
