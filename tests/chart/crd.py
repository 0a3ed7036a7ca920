"""Load our CRDs and validate statuses against their schemas.

CEL rules and defaults need a real API server and are tested in ``test_api_server.py``.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import jsonschema  # type: ignore[import-untyped]
import yaml

from agentworld_core.manifests.fields import Check, fields_of, section
from agentworld_core.manifests.statuses import WorldStatus

ROOT = Path(__file__).parents[2]
FILES = {kind: f"{kind.lower()}.yaml" for kind in ("World", "Validator", "MembershipKey", "WorldModule", "AgentKey")}


@cache
def crd(kind: str) -> dict[str, Any]:
    document: dict[str, Any] = yaml.load((ROOT / "crds" / FILES[kind]).read_text("utf-8"), Loader=yaml.CSafeLoader)
    return document


def schema(kind: str) -> dict[str, Any]:
    found: dict[str, Any] = crd(kind)["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    return found


def rules(node: dict[str, Any], path: str = "") -> Iterator[tuple[str, dict[str, str]]]:
    """Yield all CEL rules in a schema, each with the path of its field, such as ``spec.revoked[].keyId``."""
    yield from ((path, rule) for rule in node.get("x-kubernetes-validations", []))
    for name, child in node.get("properties", {}).items():
        yield from rules(child, f"{path}.{name}" if path else name)
    for child in filter(None, (node.get("items"), node.get("additionalProperties"))):
        yield from rules(child, f"{path}[]")


def status_errors(kind: str, status: dict[str, Any]) -> list[str]:
    """Return the reasons why an API server would reject a status or prune fields from it."""
    return [f"{error.json_path}: {error.message}" for error in _checker(kind).iter_errors(status)]


@cache
def _checker(kind: str) -> Any:
    status = schema(kind)["properties"]["status"]
    if kind == "World":
        # This CRD omits most limits of the status, but the operator must also work with the CRD of an earlier release.
        status = _with_limits(status, section(WorldStatus))
    return jsonschema.Draft7Validator(_closed(status), format_checker=_FORMATS)


def _with_limits(node: dict[str, Any], check: Check) -> dict[str, Any]:
    """Return a copy of a schema with all keywords that the declarations of its fields have."""
    limited = {keyword: value for keyword, value in check.schema.items() if value is not None} | node
    if isinstance(check.nested, type):
        fields = fields_of(check.nested)
        limited["properties"] = {
            name: _with_limits(child, fields[name].check) for name, child in node["properties"].items()
        }
    elif check.nested is not None and "items" in node:
        limited["items"] = _with_limits(node["items"], check.nested)
    return limited


def _closed(node: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the schema that rejects unknown fields, which an API server would silently prune."""
    closed = dict(node)
    if "properties" in node:
        closed["properties"] = {name: _closed(child) for name, child in node["properties"].items()}
        closed["additionalProperties"] = False
    if "items" in node:
        closed["items"] = _closed(node["items"])
    return closed


_FORMATS = jsonschema.FormatChecker(formats=())


@_FORMATS.checks("date-time", raises=ValueError)
def _is_time(value: object) -> bool:
    return not isinstance(value, str) or bool(datetime.datetime.fromisoformat(value).tzinfo)
