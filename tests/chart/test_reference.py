"""The generated reference pages cover every status field and Helm value, and their generator rejects gaps."""

from collections.abc import Iterator
from typing import Any

import pytest

from reference.custom_resources import COMMON_FIELDS, describe_common_fields
from reference.helm_values import copy_descriptions, describe_values
from tests.chart.crd import FILES, ROOT, schema


def field_paths(node: dict[str, Any], path: str) -> Iterator[str]:
    if "items" in node:
        node, path = node["items"], f"{path}[]"
    for name, child in node.get("properties", {}).items():
        yield f"{path}.{name}"
        yield from field_paths(child, f"{path}.{name}")


@pytest.mark.parametrize("kind", FILES)
def test_every_status_field_is_in_the_section_of_its_kind(kind):
    page = (ROOT / "docs/reference/custom-resources.md").read_text(encoding="utf-8")
    section = page.partition(f"### {kind} status\n")[2].partition("\n### ")[0]
    paths = list(field_paths(schema(kind)["properties"]["status"], "status"))
    assert "status.conditions[].reason" in paths
    assert [path for path in paths if f"`{path}`" not in section] == []


@pytest.mark.parametrize("kind", COMMON_FIELDS)
def test_common_fields_exist_in_the_crds(kind):
    assert set(COMMON_FIELDS[kind]) <= set(field_paths(schema(kind)["properties"]["spec"], "spec"))


def test_common_fields_stay_few():
    assert sum(map(len, COMMON_FIELDS.values())) <= 35


@pytest.mark.parametrize("path", ["spec.rotation.never", "spec.algorithm"])
def test_an_unknown_or_deprecated_common_field_is_rejected(path):
    with pytest.raises(SystemExit, match=path):
        describe_common_fields({"MembershipKey": {path: "A purpose"}})


def values_schema() -> dict[str, Any]:
    """Return a schema with an outdated copy of a description, and a value that has no default."""
    probe = {
        "period": {"type": "integer", "description": "Outdated."},
        "delay": {"type": "integer", "description": "Only in the schema."},
    }
    return {"properties": {"probe": {"type": "object", "properties": probe}}}


def test_descriptions_come_from_the_comments_or_else_from_the_schema():
    values = values_schema()
    copy_descriptions("probe:\n  # An aside.\n  # -- First line,\n  # second line.\n  period: 2\n", values)
    tables = describe_values({"probe.period": 2}, values)
    assert "| `probe.period` | integer | `2` | First line, second line. |" in tables
    assert "| `probe.delay` | integer | not set | Only in the schema. |" in tables


def test_value_without_a_comment_is_rejected_even_if_the_schema_has_an_old_copy():
    values = values_schema()
    copy_descriptions("# -- The group.\nprobe:\n  period: 2\n", values)
    with pytest.raises(SystemExit, match=r"probe\.period"):
        describe_values({"probe.period": 2}, values)


def test_value_that_is_not_in_the_schema_is_rejected():
    with pytest.raises(SystemExit, match=r"probe\.timeout"):
        copy_descriptions("probe:\n  # -- Described.\n  timeout: 2\n", values_schema())
