"""Shorten the schema of the World CRD without changing which specs it accepts.

``kubectl apply`` copies a CRD as JSON into an annotation, which may have 262,144 bytes. A CRD cannot refer to a shared
definition, so the World's schema contains the pod template three times. This module removes the descriptions that
``kubectl explain`` can show under another path, and names that path. It also removes the size limits in the status,
which only the operator writes. The reference page and the operator's tests use the full schema.
"""

from __future__ import annotations

import re
from typing import Any

Schema = dict[str, Any]

DESCRIBED_ELSEWHERE = {
    r"spec\.(gateway|observers)\.template": "It has the fields of spec.validators.template, except storage.",
    r"spec\.validators\.template\.(affinity|env|tolerations|topologySpreadConstraints|volumes|volumeMounts)": (
        r"See `kubectl explain validator.spec.\1`."
    ),
    r"spec\.(gateway|observers)\.networkPolicyPeers": "See `kubectl explain networkpolicy.spec.ingress.from`.",
    r"spec\.observers\.service": "It has the fields of spec.gateway.service, and peerPort.",
    r"spec\.restore\.from": "It has the fields of spec.storage.objectStore.",
    r"status\.conditions": "See `kubectl explain validator.status.conditions`.",
    r"status\.\w+": "",
}
"""Patterns for the fields whose subfields have no descriptions, each with a sentence to add to the field's own."""

OBVIOUS_FIELDS = r".*\.(secretRef|identityRef|configMapKeyRef|pullSecrets)\.name"
"""A pattern for the fields that need no description beside that of their parent."""

LIMITS = ("minimum", "maximum", "minLength", "maxLength", "maxItems")
STATUS_IN_RULES = ("status.conditions", "status.genesisHash")
"""The status fields that CEL rules read. The API server needs their limits to estimate the cost of those rules."""

STATUS_NOTE = "The page Custom resources of the manual describes the nested fields."


def shorten_world_schema(schema: Schema) -> Schema:
    """Return the OpenAPI schema of a World without repeated descriptions, default list types and status limits."""
    shortened = _shorten(schema, "", is_described=True)
    shortened["properties"]["status"]["description"] += f" {STATUS_NOTE}"
    return shortened


def _shorten(schema: Schema, path: str, *, is_described: bool) -> Schema:
    """Return a shortened copy of the schema at ``path``. Without ``is_described``, it has no descriptions at all."""
    result = dict(schema)
    if result.get("x-kubernetes-list-type") == "atomic":
        del result["x-kubernetes-list-type"]
    if path.startswith("status.") and not path.startswith(STATUS_IN_RULES):
        result = {keyword: value for keyword, value in result.items() if keyword not in LIMITS}
    pointer = _find_pointer(path)
    if not is_described or re.fullmatch(OBVIOUS_FIELDS, path):
        result.pop("description", None)
    elif pointer and "description" in result:
        result["description"] += f" {pointer}"
    are_subfields_described = is_described and pointer is None
    if "properties" in schema:
        result["properties"] = {
            name: _shorten(field, f"{path}.{name}".lstrip("."), is_described=are_subfields_described)
            for name, field in schema["properties"].items()
        }
    if "items" in schema:
        # The description of an item repeats that of its list.
        item = {keyword: value for keyword, value in schema["items"].items() if keyword != "description"}
        result["items"] = _shorten(item, path, is_described=are_subfields_described)
    return result


def _find_pointer(path: str) -> str | None:
    """Return the sentence that says where a field's subfields are described, or None if they are described in place."""
    for pattern, sentence in DESCRIBED_ELSEWHERE.items():
        if matched := re.fullmatch(pattern, path):
            return matched.expand(sentence)
    return None
