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

from reference.crds import KINDS, object_schema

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
    # Use the full schema. The World CRD omits most limits of the status, but the CRD of an earlier release has them.
    status = next(item.status for item in KINDS if item.spec.__name__ == kind)
    return jsonschema.Draft7Validator(_closed(object_schema(status, "status", [])), format_checker=_FORMATS)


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
