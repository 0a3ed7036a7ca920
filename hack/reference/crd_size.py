"""Shorten the schema of the World CRD without changing which specs it accepts.

``kubectl apply`` copies a CRD as JSON into an annotation, which may have 262,144 bytes. A CRD cannot refer to a shared
definition, so the World's schema contains the pod template three times. This module removes the descriptions that
``kubectl explain`` can show under another path, and names that path. A few rarely edited sections refer to the manual
instead. In the status, it keeps the descriptions of the top-level fields and of the nested fields that a guide names.
It also removes the size limits in the status, which only the operator writes. The reference page and the operator's
tests use the full schema.
"""

from __future__ import annotations

import re
from typing import Any

Schema = dict[str, Any]

REPEATED_FIELDS = {
    r"spec\.validators\.template\.(affinity|env|resources|tolerations|topologySpreadConstraints|volume\w+)": (
        r"See `kubectl explain validator.spec.\1`."
    ),
    r"spec\.observers\.networkPolicyPeers": "See `kubectl explain world.spec.gateway.networkPolicyPeers`.",
}
"""Patterns for the fields that another path describes in the same words, each with its replacement description."""

IN_THE_MANUAL = "The page Custom resources of the manual describes its fields."

DESCRIBED_ELSEWHERE = {
    r"spec\.genesis\.modules\.artifact": "It has the fields of spec.genesis.state.",
    r"spec\.(gateway|observers)\.template": "It has the fields of spec.validators.template, except storage.",
    r"spec\.gateway\.networkPolicyPeers": "See `kubectl explain networkpolicy.spec.ingress.from`.",
    r"spec\.validators\.keyRotation": "See `kubectl explain membershipkey.spec.rotation`.",
    r"spec\.validators\.template\.storage": "See `kubectl explain validator.spec.storage`.",
    r"spec\.observers\.service": "It has the fields of spec.gateway.service, and peerPort.",
    r"spec\.gateway\.httpRoute\.parentRefs": "See `kubectl explain httproute.spec.parentRefs`.",
    r"spec\.restore\.from": "It has the fields of spec.storage.objectStore.",
    r"spec\.revocation\.(alerts|delivery)": IN_THE_MANUAL,
    r"spec\.gateway\.access\.players": IN_THE_MANUAL,
    r"spec\.updateStrategy\.window": "See `kubectl explain membershipkey.spec.rotation.window`.",
    r"status\.conditions": "See `kubectl explain validator.status.conditions`.",
    r"status\.\w+": "",
}
"""Patterns for the fields whose subfields have no descriptions, each with a sentence to add to the field's own."""

STATUS_IN_GUIDES = {
    "conditions": ("type", "status", "reason", "message"),
    "directory": ("appliedBy",),
    "evidence": ("hash", "proof"),
    "head": ("height",),
    "observers": ("address",),
    "replay": ("targetNode", "deadLetters", "nextReplayTime"),
    "revocations": ("keyId", "reason", "appliedBy", "pendingNodes"),
    "sequencer": ("holder",),
    "storage": (
        "holders",
        "missing",
        "pendingNodes",
        "secondsLeft",
        "bucketComplete",
        "bucketHeight",
        "bucketProblem",
        "bucketTime",
        "bucketNeededBlocks",
        "bucketNeededFor",
    ),
}
"""The nested status fields that keep their descriptions, by the path of their parent below ``status``.

All nested fields together would take 11 KB. tests/chart/test_explained_status.py reports a field that the README or a
guide names and that is missing here.
"""

OBVIOUS_FIELDS = r".*\.(secretRef|identityRef|configMapKeyRef|pullSecrets)\.name"
"""A pattern for the fields that need no description beside that of their parent."""

LIMITS = ("minimum", "maximum", "minLength", "maxLength", "maxItems")
STATUS_IN_RULES = ("status.conditions", "status.genesisHash")
"""The status fields that CEL rules read. The API server needs their limits to estimate the cost of those rules."""

SHORTER_WORDING = {
    "A duration such as 500ms, 15s, 1m30s or 24h.": "A duration such as 1m30s.",
    "The default for a new world is": "Defaults to",
    "Fixed when the world is created.": "Fixed at creation.",
}
"""Replacements for the phrases that the generator appends to many descriptions."""

STATUS_NOTE = "The page Custom resources of the manual describes all nested fields."


def shorten_world_schema(schema: Schema) -> Schema:
    """Return the OpenAPI schema of a World without repeated descriptions, default list types and status limits."""
    shortened = _shorten(schema, "", is_described=True)
    fields = shortened["properties"]
    fields["status"]["description"] += f" {STATUS_NOTE}"
    # The API server publishes its own descriptions of these two fields.
    del fields["apiVersion"]["description"], fields["kind"]["description"]
    return shortened


def shorten_world_columns(columns: list[Schema]) -> list[Schema]:
    """Return the printer columns of a World without their descriptions, which kubectl never shows."""
    return [{keyword: value for keyword, value in column.items() if keyword != "description"} for column in columns]


def _shorten(schema: Schema, path: str, *, is_described: bool) -> Schema:
    """Return a shortened copy of the schema at ``path``. ``is_described`` tells whether its description stays."""
    result = dict(schema)
    if result.get("x-kubernetes-list-type") == "atomic":
        del result["x-kubernetes-list-type"]
    if path.startswith("status.") and not path.startswith(STATUS_IN_RULES):
        result = {keyword: value for keyword, value in result.items() if keyword not in LIMITS}
    replacement, pointer = _find_sentence(REPEATED_FIELDS, path), _find_sentence(DESCRIBED_ELSEWHERE, path)
    if not is_described or re.fullmatch(OBVIOUS_FIELDS, path):
        result.pop("description", None)
    elif "description" in result:
        result["description"] = replacement or _reword(result["description"], pointer)
    are_subfields_described = is_described and replacement is None and pointer is None
    if "properties" in schema:
        in_guides = STATUS_IN_GUIDES.get(path.removeprefix("status."), ())
        result["properties"] = {}
        for name, field in schema["properties"].items():
            keeps_description = are_subfields_described or name in in_guides
            result["properties"][name] = _shorten(field, f"{path}.{name}".lstrip("."), is_described=keeps_description)
    if "items" in schema:
        # The description of an item repeats that of its list.
        item = {keyword: value for keyword, value in schema["items"].items() if keyword != "description"}
        result["items"] = _shorten(item, path, is_described=are_subfields_described)
    return result


def _reword(description: str, pointer: str | None) -> str:
    """Return a description in the shorter wording, followed by the sentence that says where its subfields are."""
    for phrase, shorter in SHORTER_WORDING.items():
        description = description.replace(phrase, shorter)
    return f"{description} {pointer}" if pointer else description


def _find_sentence(sentences: dict[str, str], path: str) -> str | None:
    """Return the sentence of the first pattern that matches a field's path, or None if no pattern does."""
    for pattern, sentence in sentences.items():
        if matched := re.fullmatch(pattern, path):
            return matched.expand(sentence)
    return None
