"""Generate the field tables of docs/reference/custom-resources.md from the schemas of the CRDs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from agentworld_core.manifests.fields import fields_of
from agentworld_core.manifests.pod_template import ValidatorTemplate
from agentworld_core.manifests.resources import Validator
from reference.crds import COMMAND, DURATION_HINT, KINDS, VALIDATIONS, Kind, object_schema, spec_schema
from reference.markdown import table
from wirespec.files import ROOT, with_sections

PAGE = ROOT / "docs/reference/custom-resources.md"

# The tables omit the subfields of standard Kubernetes types, and of the pod template, which has its own table.
COLLAPSED_FIELDS = ("affinity", "tolerations", "topologySpreadConstraints", "resources", "template")

COMMON_FIELDS = {
    "World": {
        "spec.image": "Node image, if it differs from the operator's default",
        "spec.validators.replicas": "Number of validators",
        "spec.validators.template.resources": "CPU and memory of a validator",
        "spec.validators.template.storage.size": "Size of a validator's volume",
        "spec.validators.template.storage.storageClassName": "Storage class of that volume",
        "spec.validators.template.nodeSelector": "Kubernetes nodes on which validators run",
        "spec.validators.template.tolerations": "Taints that validators tolerate",
        "spec.validators.template.podLabels": "Labels that your policies require on pods",
        "spec.genesis.beat": "Interval of the timer that rules can react to",
        "spec.genesis.randomSeed": "Reproducible random numbers",
        "spec.gateway.replicas": "Number of gateways, which serve the agents",
        "spec.gateway.service.type": "Exposure through a load balancer or node port",
        "spec.gateway.ingress": "Exposure under a host name",
        "spec.gateway.tls": "HTTPS",
        "spec.gateway.access.anonymous": "Role of clients without a token",
        "spec.gateway.access.tokens": "Tokens and their roles",
        "spec.network.peers": "Whether nodes of others may connect",
        "spec.agentKeySecrets": "Keys for agents that run in pods",
        "spec.storage.objectStore.bucket": "Bucket for the backup",
        "spec.storage.objectStore.endpoint": "URL of the object store",
        "spec.storage.objectStore.secretRef": "Credentials for the bucket",
        "spec.backup.recipients": "Public keys that encrypt the key backup",
        "spec.restore.ifMissing": "One manifest for both the first start and a recovery",
        "spec.restore.genesisHash": "The world to restore",
        "spec.restore.identityRef": "Private key that decrypts the key backup",
        "spec.hibernated": "Stop the pods and keep the data",
        "spec.deletionPolicy": "Whether volumes and keys outlive the World",
    },
    "WorldModule": {
        "spec.world": "World that runs the rules",
        "spec.source": "ConfigMap with the source code",
        "spec.parameters": "Values for the constants of the rules",
    },
    "MembershipKey": {
        "spec.generation": "Rotate a key now",
        "spec.rotation.interval": "Rotate a key on a schedule",
        "spec.revoked": "Revoke keys",
    },
}
"""The fields that most users need, by kind, each with its purpose. The page begins with them."""

Schema = dict[str, Any]


def outputs() -> dict[Path, bytes]:
    """Return the expected content of the page, by path."""
    sections = {"template": _field_table(list(_walk(object_schema(ValidatorTemplate, "", []), "")))}
    sections["common fields"] = describe_common_fields(COMMON_FIELDS)
    for kind in KINDS:
        name = kind.spec.__name__
        sections[f"{name} spec"] = _describe_object(name, _own_spec_schema(kind), "spec")
        sections[f"{name} status"] = _describe_object(name, object_schema(kind.status, "status", []), "status")
        sections[f"{name} columns"] = _column_table(kind)
    return {PAGE: with_sections(PAGE, sections, command=COMMAND)}


def describe_common_fields(fields: dict[str, dict[str, str]]) -> str:
    """Return a table of fields with links to their sections. Exit if one does not exist."""
    rows = []
    for name, purposes in fields.items():
        spec = spec_schema(next(kind for kind in KINDS if kind.spec.__name__ == name), [])
        for path, purpose in purposes.items():
            field = spec
            for part in path.split(".")[1:]:
                field = field.get("properties", {}).get(part)
                if field is None:
                    raise SystemExit(f"{name} {path} does not exist: remove it from COMMON_FIELDS")
            rows.append((name, f"[`{path}`](#{_find_anchor(name, spec, path)})", purpose))
    return table(("Kind", "Field", "Purpose"), rows)


def _find_anchor(kind: str, spec: Schema, path: str) -> str:
    """Return the anchor of the section that describes a field of a kind's spec."""
    if ".template." in path:
        return "pod-template"
    top_name = path.split(".")[1]
    has_subsection = any(_walk(spec["properties"][top_name], ""))
    return f"{kind}-spec{top_name if has_subsection else ''}".lower()


def _own_spec_schema(kind: Kind) -> Schema:
    """Return the schema of a kind's spec. For a Validator, omit the fields that it shares with the pod template."""
    schema = spec_schema(kind, [])
    if kind.spec is not Validator:
        return schema
    shared = fields_of(ValidatorTemplate)
    return schema | {"properties": {name: field for name, field in schema["properties"].items() if name not in shared}}


def _describe_object(kind: str, schema: Schema, path: str) -> str:
    """Return a table of the simple fields of ``spec`` or ``status``, and a subsection for each nested object."""
    simple_fields, subsections = [], []
    for name, field in schema["properties"].items():
        field_path = f"{path}.{name}"
        if subfields := list(_walk(field, field_path)):
            introduction = _describe_field(field_path, field)
            if "items" in field:
                introduction += f" The list has at most {field['maxItems']:,} entries."
            subsections.append(f"#### {kind} `{field_path}`\n\n{introduction}\n\n{_field_table(subfields)}")
        else:
            simple_fields.append((field_path, field, name in schema["required"]))
    return "\n".join([_field_table(simple_fields), *subsections])


def _walk(schema: Schema, path: str) -> Iterator[tuple[str, Schema, bool]]:
    """Yield the path and schema of every field below ``schema``, and whether it is required. Parents come first."""
    if "items" in schema:
        schema, path = schema["items"], f"{path}[]"
    for name, field in schema.get("properties", {}).items():
        field_path = f"{path}.{name}" if path else name
        yield field_path, field, name in schema.get("required", ())
        if name not in COLLAPSED_FIELDS:
            yield from _walk(field, field_path)


def _field_table(fields: list[tuple[str, Schema, bool]]) -> str:
    """Return a table of fields from ``_walk``. For a status, it omits the defaults and the ranges."""
    if fields[0][0].startswith("status."):
        rows = [(f"`{path}`", _describe_type(field), _describe_field(path, field)) for path, field, _ in fields]
        return table(("Field", "Type", "Description"), rows)
    return table(
        ("Field", "Type", "Default", "Description"),
        [
            (
                f"`{path}`",
                _describe_type(field) + _describe_range(field),
                "required" if is_required else _describe_default(field),
                _describe_field(path, field),
            )
            for path, field, is_required in fields
        ],
    )


def _column_table(kind: Kind) -> str:
    """Return a table of the columns that ``kubectl get`` prints for a kind."""
    rows = [(f"`{name.upper()}`", "always", description) for name, _, description in kind.columns]
    rows += [(f"`{name.upper()}`", "with `-o wide`", description) for name, _, description in kind.wide]
    return table(("Column", "Shown", "Description"), rows)


def _describe_field(path: str, schema: Schema) -> str:
    """Return a field's description as Markdown."""
    description: str = schema["description"].removesuffix(DURATION_HINT).strip().replace("<", "&lt;")
    return f"{description} See [Pod template](#pod-template)." if path.endswith(".template") else description


def _is_duration(schema: Schema) -> bool:
    return str(schema.get("description")).endswith(DURATION_HINT)


def _describe_type(schema: Schema) -> str:
    """Return the name of a field's type, or the allowed values of an enumeration."""
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    if _is_duration(schema):
        return "duration"
    if schema.get("format") == "date-time":
        return "timestamp"
    if schema["type"] == "array":
        item = schema["items"]
        return f"list of {_describe_type(item)}" if "enum" in item else f"list of {item['type']}s"
    return "map" if "additionalProperties" in schema else str(schema["type"])


def _describe_range(schema: Schema) -> str:
    """Return the limits of a duration, an integer or a list as a suffix for its type. It is empty for other fields."""
    if _is_duration(schema):
        bounds = schema[VALIDATIONS][0]["message"].removeprefix("must be between ")
        return f" ({bounds.replace('and', 'to')})"
    if schema["type"] == "array":
        return f" (at most {schema['maxItems']})"
    if schema["type"] != "integer":
        return ""
    if schema["maximum"] >= 2**53 - 1:
        return f" (at least {schema['minimum']})"
    return f" ({schema['minimum']} to {schema['maximum']})"


def _describe_default(schema: Schema) -> str:
    """Return the default that the API server applies. It is empty for an object whose fields have defaults."""
    default = schema.get("default")
    if default in (None, [], {}) or any("default" in field for field in schema.get("properties", {}).values()):
        return ""
    return f"`{default if isinstance(default, str) else json.dumps(default)}`"
