"""Generate the tables of docs/reference/helm-values.md from the chart's values.yaml and values.schema.json.

The description of a value is the ``# --`` comment above it in values.yaml, where `helm show values` prints it. It is
copied into the schema, from which editors show it. A value that has no default is not in values.yaml, so its
description is written in the schema itself.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

from reference.crds import COMMAND
from reference.markdown import table
from wirespec.files import ROOT, with_sections

CHART = ROOT / "charts" / "agent-world"
PAGE = ROOT / "docs/reference/helm-values.md"

Schema = dict[str, Any]


def outputs() -> dict[Path, bytes]:
    """Return the expected content of the page and of the schema, by path."""
    values_text = (CHART / "values.yaml").read_text(encoding="utf-8")
    schema = json.loads((CHART / "values.schema.json").read_text(encoding="utf-8"))
    copy_descriptions(values_text, schema)
    tables = describe_values(dict(_flatten(yaml.safe_load(values_text), "")), schema)
    return {
        PAGE: with_sections(PAGE, {"values": tables}, command=COMMAND),
        CHART / "values.schema.json": f"{json.dumps(schema, indent=2)}\n".encode(),
    }


def copy_descriptions(values_text: str, schema: Schema) -> None:
    """Replace the description of each key of values.yaml in ``schema`` with its comment, or remove it if it has none.

    Exit if values.yaml has a key that is not in the schema.
    """
    fields = dict(_walk(schema, ""))
    lines = values_text.splitlines()
    root = yaml.compose(values_text, Loader=yaml.SafeLoader)
    if root is None:
        raise SystemExit("values.yaml is empty")
    for path, line_number in _key_lines(root, ""):
        if path not in fields:
            raise SystemExit(f"values.yaml: {path} is not in values.schema.json")
        if comment := _comment_above(lines, line_number):
            fields[path]["description"] = comment
        else:
            fields[path].pop("description", None)


def describe_values(defaults: Mapping[str, Any], schema: Schema) -> str:
    """Return a table of the simple top-level values, followed by a subsection for each group of values.

    ``defaults`` maps the path of each value to its default. Exit if a value has no description.
    """
    values = {path: field for path, field in _walk(schema, "") if "properties" not in field}
    if undescribed := [path for path, field in values.items() if not field.get("description")]:
        raise SystemExit(
            f"these Helm values have no description: {', '.join(undescribed)}. Add a '# --' comment in values.yaml or,"
            " for a value without a default, a description in values.schema.json"
        )
    groups: dict[str, list[tuple[str, ...]]] = {}
    for path, field in values.items():
        default = f"`{json.dumps(defaults[path])}`" if path in defaults else "not set"
        row = (f"`{path}`", _describe_type(field, schema), default, _as_markdown(field["description"]))
        groups.setdefault(path.partition(".")[0] if "." in path else "", []).append(row)
    parts = []
    for group, rows in groups.items():
        parts.append(f"### `{group}`\n" if group else "### General\n")
        if introduction := schema["properties"].get(group, {}).get("description"):
            parts.append(f"{_as_markdown(introduction)}\n")
        parts.append(table(("Value", "Type", "Default", "Description"), rows))
    return "\n".join(parts)


def _walk(schema: Schema, prefix: str) -> Iterator[tuple[str, Schema]]:
    """Yield the path and schema of every value and group. A ``$ref`` is a Kubernetes type, and counts as one value."""
    for name, field in schema.get("properties", {}).items():
        yield f"{prefix}{name}", field
        yield from _walk(field, f"{prefix}{name}.")


def _flatten(values: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and default of every value and group."""
    for name, value in values.items():
        yield f"{prefix}{name}", value
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{name}.")


def _key_lines(node: yaml.Node, prefix: str) -> Iterator[tuple[str, int]]:
    """Yield the path and the zero-based line number of every key in a YAML document."""
    if isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            yield f"{prefix}{key.value}", key.start_mark.line
            yield from _key_lines(value, f"{prefix}{key.value}.")


def _comment_above(lines: list[str], line_number: int) -> str:
    """Return the text of the ``# --`` comment that ends directly above a line, or an empty string if there is none."""
    continuation: list[str] = []
    for line in map(str.strip, reversed(lines[:line_number])):
        if line.startswith("# -- "):
            return " ".join([line.removeprefix("# -- "), *continuation])
        if not line.startswith("#"):
            break
        continuation.insert(0, line.removeprefix("#").strip())
    return ""


def _describe_type(field: Schema, root: Schema) -> str:
    """Return the name of a value's type, or the allowed values of an enumeration."""
    if "$ref" in field:
        name = field["$ref"].removeprefix("#/$defs/")
        return "quantity" if name == "quantity" else _describe_type(root["$defs"][name], root)
    if "enum" in field:
        return ", ".join(f"`{value}`" for value in field["enum"])
    if field["type"] == "array":
        return f"list of {_describe_type(field['items'], root)}s"
    return "map" if field.get("additionalProperties") else str(field["type"])


def _as_markdown(description: str) -> str:
    """Turn each path of a manual page into a link."""
    return re.sub(r"docs/([\w/-]+\.md)", r"[\g<0>](../\1)", description)
