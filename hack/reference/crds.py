"""Generate the CRDs, and the chart's templates for them, from the dataclasses in agentworld_core.manifests."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path
from typing import Any

import yaml

from agentworld_core.manifests.fields import (
    SIZE_FORMAT,
    Check,
    Field,
    GenesisParameter,
    Immutable,
    NoServerDefault,
    Rule,
    fields_of,
    format_duration,
)
from agentworld_core.manifests.resources import (
    GROUP,
    VERSION,
    AgentKey,
    MembershipKey,
    Resource,
    Validator,
    World,
    WorldModule,
)
from agentworld_core.manifests.statuses import (
    AgentKeyStatus,
    MembershipKeyStatus,
    ValidatorStatus,
    WorldModuleStatus,
    WorldStatus,
)
from agentworld_core.planning.topology import NEW_WORLD
from reference.crd_size import shorten_world_columns, shorten_world_schema
from wirespec.files import ROOT
from wirespec.schema import field_comments

CRDS = ROOT / "crds"
TEMPLATES = ROOT / "charts" / "agent-world" / "templates" / "crds"
COMMAND = "hack/generate-resources"
VALIDATIONS = "x-kubernetes-validations"
SCALE = {
    "specReplicasPath": ".spec.validators.replicas",
    "statusReplicasPath": ".status.validators.ready",
    "labelSelectorPath": ".status.selector",
}
DURATION_HINT = "A duration such as 500ms, 15s, 1m30s or 24h."
CONVERTIBLE_DURATION = r"^([0-9]{1,6}([.][0-9]+)?(h|ms?|s))+$"
"""Matches every valid duration, and other texts that CEL can convert. It is much shorter than the exact pattern."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Kind:
    """The inputs for one CRD: its classes, short name, printer columns, and whether it has a scale subresource.

    Each printer column is a tuple of name, JSONPath and description.
    """

    spec: type[Resource]
    status: type[Any]
    short: str
    columns: tuple[tuple[str, str, str], ...]
    wide: tuple[tuple[str, str, str], ...]
    """Columns that only ``kubectl get -o wide`` shows."""
    scale: bool = False


def condition(name: str) -> str:
    """Return the JSONPath of the status of the named condition."""
    return f'.status.conditions[?(@.type=="{name}")].status'


READY = ("Ready", condition("Ready"), "Status of the Ready condition.")
REASON = ("Reason", '.status.conditions[?(@.type=="Ready")].reason', "Reason of the Ready condition.")
MESSAGE = ("Message", '.status.conditions[?(@.type=="Ready")].message', "Message of the Ready condition.")
AGE = ("Age", ".metadata.creationTimestamp", "Time since the resource was created.")
BUCKET_TIME = ".status.storage.bucketTime"
WORLD_COLUMN = ("World", ".spec.world", "Name of the World that the resource belongs to.")
KINDS = (
    Kind(
        spec=World,
        status=WorldStatus,
        short="aw",
        scale=True,
        columns=(
            READY,
            ("Phase", ".status.phase", "One-word summary of the conditions."),
            ("Validators", ".status.validators.summary", "Ready and desired validators, such as 3/4."),
            ("Height", ".status.head.height", "Height of the latest committed block."),
            ("Leader", ".status.sequencer.holder", "Current leader, which is the validator that orders actions."),
            AGE,
            ("Backup", BUCKET_TIME, "Age of the latest complete backup in the bucket."),
        ),
        wide=(
            ("State root", ".status.head.stateRoot", "Root hash of the state after the latest block."),
            ("Epoch", ".status.directory.epoch", "Epoch of the active membership directory."),
            ("Revoked", ".status.revokedKeys", "Number of revoked keys."),
            ("Converged", condition("RevocationsConverged"), "Whether all nodes know the same revoked keys."),
            ("Dead letters", ".status.deadLetters", "Number of alerts that could not be delivered."),
            ("Votes", ".status.validators.votes", "Available and total voting weight of a shared world."),
        ),
    ),
    Kind(
        spec=Validator,
        status=ValidatorStatus,
        short="awv",
        columns=(
            WORLD_COLUMN,
            READY,
            ("Phase", ".status.phase", "Current phase in the validator's lifecycle."),
            ("Height", ".status.head.height", "Height of the latest block that the validator has committed."),
            ("Lag", ".status.lag", "Number of blocks by which the validator is behind."),
            AGE,
        ),
        wide=(
            ("Weight", ".spec.weight", "Voting weight of the validator."),
            ("Epoch", ".status.directoryEpoch", "Epoch of the membership directory that is active on the validator."),
            ("Pod", ".status.pod", "Name of the validator's pod."),
            ("Peer ID", ".status.peerId", "Network identity of the node."),
        ),
    ),
    Kind(
        spec=MembershipKey,
        status=MembershipKeyStatus,
        short="awk",
        columns=(
            WORLD_COLUMN,
            ("Purpose", ".spec.purpose", "Whether the key belongs to a validator or is used for governance."),
            READY,
            ("Generation", ".status.activeGeneration", "Generation of the active key."),
            ("Active key", ".status.activeKeyId", "Id of the key that currently signs."),
            AGE,
        ),
        wide=(
            ("Validator", ".spec.validator", "Name of the Validator that signs with the key."),
            ("Rotating", condition("Rotating"), "Whether a rotation is in progress."),
            ("Converged", condition("RevocationsConverged"), "Whether all nodes reject the revoked keys."),
            ("Next rotation", ".status.nextRotationTime", "Time of the next scheduled rotation."),
            ("Requested", ".spec.generation", "Generation that the spec requests."),
        ),
    ),
    Kind(
        spec=WorldModule,
        status=WorldModuleStatus,
        short="awm",
        columns=(
            WORLD_COLUMN,
            READY,
            REASON,
            ("Version", ".status.version", "Version of the module that is active."),
            ("Source", ".status.summary.sourceHash", "Start of the source hash of the active version."),
            ("Since", ".status.sinceHeight", "Height since which the version has been active."),
            ("For clients", ".status.summary.forClients", "Effects of the latest change on clients."),
            AGE,
        ),
        wide=(
            ("Built by", ".status.builtBy", "Release that built the active version."),
            ("Approval", ".spec.approval", "Whether changes are approved automatically."),
            ("Proposal", ".status.proposal", "Governance proposal for the latest change."),
            MESSAGE,
        ),
    ),
    Kind(
        spec=AgentKey,
        status=AgentKeyStatus,
        short="awa",
        columns=(
            WORLD_COLUMN,
            ("Agent", ".spec.agentId", "Id of the agent."),
            READY,
            REASON,
            ("Since", ".status.sinceHeight", "Height at which the change came into effect."),
            ("Registered", ".status.registered", "Whether an agent has ever registered with this id."),
            AGE,
        ),
        wide=(
            ("Public key", ".spec.publicKey", "Public key that the spec assigns."),
            ("Proposal", ".status.proposal", "Governance proposal for the change."),
            MESSAGE,
        ),
    ),
)


# Schemas


def object_schema(spec: type[Any], path: str, root_rules: list[dict[str, str]]) -> dict[str, Any]:
    """Return the OpenAPI schema of a dataclass that is located at ``path`` in the resource.

    CEL rules that must be evaluated on the whole resource are appended to ``root_rules``.
    """
    comments, fields = field_comments(spec), fields_of(spec)
    if undescribed := [field.attribute for field in fields.values() if field.attribute not in comments]:
        raise SystemExit(f"{spec.__name__}: add a #: comment that describes {', '.join(undescribed)}")
    return {
        "type": "object",
        "required": [name for name, field in fields.items() if field.default is dataclasses.MISSING],
        "properties": {
            name: {
                "description": field_description(field, comments[field.attribute]),
                **field_schema(field, f"{path}.{name}", root_rules),
            }
            for name, field in fields.items()
        },
        VALIDATIONS: rules_of(spec),
    }


def spec_schema(kind: Kind, root_rules: list[dict[str, str]]) -> dict[str, Any]:
    """Return the OpenAPI schema of a kind's ``spec``, and append the rules on the whole resource to ``root_rules``."""
    spec = fields_of(kind.spec)["spec"].check.nested
    assert isinstance(spec, type)
    return object_schema(spec, "spec", root_rules)


def rules_of(spec: type[Any]) -> list[dict[str, str]]:
    """Return the CEL rules in a class's ``RULES`` attribute, as entries of ``x-kubernetes-validations``."""
    return [as_rule(rule, "") for rule in getattr(spec, "RULES", ())]


def field_description(field: Field, comment: str) -> str:
    """Return a field's description: its comment, plus notes if it is in the genesis or a duration."""
    is_duration = field.attribute.endswith("_ms")
    sentences = [comment]
    for mark in field.marks:
        if isinstance(mark, GenesisParameter):
            value = getattr(NEW_WORLD, mark.name)
            default = format_duration(value) if is_duration else value
            # A parameter of 0 stands for a default, which the field's own comment states.
            sentences.append("Fixed when the world is created.")
            if value:
                sentences.append(f"The default for a new world is {default}.")
    if is_duration:
        sentences.append(DURATION_HINT)
    return " ".join(sentences)


def field_schema(field: Field, path: str, root_rules: list[dict[str, str]]) -> dict[str, Any]:
    """Return the OpenAPI schema of a field, with its default and CEL rules but without its description.

    CEL rules that must be evaluated on the whole resource are appended to ``root_rules``.
    """
    schema = schema_of_check(field.check, path, root_rules)
    default = schema.pop("default", None) if "default" in field.check.schema else server_default(field)
    rules = [*schema.get(VALIDATIONS, ())]
    for mark in field.marks:
        if isinstance(mark, Immutable):
            separator = "; " if ":" in mark.reason else ": "
            rule = Rule(mark.cel, f"{mark.reason}{separator}{mark.remedy}")
        elif isinstance(mark, Rule):
            rule = mark
        else:
            continue
        if "{path}" in rule.cel:
            root_rules.append(as_rule(rule, path))
        else:
            rules.append(as_rule(rule, path))
    schema = without_empty({**schema, VALIDATIONS: rules})
    if default is not None:
        schema["default"] = default
    return schema


def without_defaults(schema: dict[str, Any]) -> dict[str, Any]:
    """Return a schema in which neither the value nor a nested field has a default. The parser applies them instead."""
    result = {keyword: value for keyword, value in schema.items() if keyword != "default"}
    if "properties" in schema:
        result["properties"] = {name: without_defaults(child) for name, child in schema["properties"].items()}
    if "items" in schema:
        result["items"] = without_defaults(schema["items"])
    return result


def without_empty(schema: dict[str, Any]) -> dict[str, Any]:
    """Return a schema without the keywords whose value is None or an empty list or dict."""
    return {keyword: value for keyword, value in schema.items() if value not in (None, [], {})}


def schema_of_check(check: Check, path: str, root_rules: list[dict[str, str]]) -> dict[str, Any]:
    """Return the OpenAPI schema for a field's validator, including the schemas of nested items and objects.

    Outside the status, a regex pattern is replaced by a CEL rule, which gives the user a readable error message.
    """
    schema = dict(check.schema)
    # Only the operator writes a status, so its patterns stay. Rules in its long lists would use up the cost budget.
    if schema.get("pattern") and not path.startswith("status"):
        assert check.format_rule is not None, f"{path} has a pattern, and needs a message for a mismatch"
        del schema["pattern"]
        rules = [{**rule, "rule": skip_if_malformed(rule["rule"])} for rule in schema.get(VALIDATIONS, ())]
        schema[VALIDATIONS] = [*rules, as_rule(check.format_rule, path)]
    if isinstance(check.nested, Check):
        item = without_empty(schema_of_check(check.nested, f"{path}[]", root_rules))
        if isinstance(check.nested.nested, type):
            item = {"description": class_description(check.nested.nested), **item}
        if schema["type"] == "array" and schema.get("x-kubernetes-list-type") != "map":
            # Such a list is replaced as a whole, so Argo CD would show a default in it as a permanent difference.
            item = without_defaults(item)
        schema["items" if schema["type"] == "array" else "additionalProperties"] = item
    elif check.nested is not None:
        schema |= object_schema(check.nested, path, root_rules)
    return schema


def as_rule(rule: Rule, path: str) -> dict[str, str]:
    """Return a rule for the field at ``path`` as an entry of ``x-kubernetes-validations``."""
    is_root_rule = "{path}" in rule.cel
    field_path = f".{path}" if is_root_rule else rule.field_path
    cel = skip_if_malformed(rule.cel.replace("{path}", path))
    return {"rule": cel, "message": rule.message} | ({"fieldPath": field_path} if field_path else {})


def skip_if_malformed(cel: str) -> str:
    """Return a rule that passes if a duration or size that it converts is malformed.

    The field's format rule rejects such a value with a sentence. Without this guard, the API server would add a
    conversion error for each rule that reads the field.
    """
    guards = []
    for function, field in dict.fromkeys(re.findall(r"\b(duration|quantity)\((self[\w.]*)\)", cel)):
        if function == "duration":
            is_malformed = f"!{field}.matches('{CONVERTIBLE_DURATION}')"
        else:
            is_malformed = f"!{field}{SIZE_FORMAT.cel.removeprefix('self')}"
        guards.append(is_malformed if field == "self" else f"(has({field}) && {is_malformed})")
    return " || ".join([*guards, f"({cel})"]) if guards else cel


def server_default(field: Field) -> Any:
    """Return the default that the API server should apply to a field, or None if it should apply none."""
    return None if any(isinstance(mark, NoServerDefault) for mark in field.marks) else default_of(field)


def default_of(field: Field) -> Any:
    """Return a field's default in the form that a CRD needs, or None if it has none.

    A Python default that is not a valid value of the field, such as an empty string or a number below the minimum,
    stands for "not set" and also gives None.
    """
    value, schema = field.default, field.check.schema
    if dataclasses.is_dataclass(value):
        nested = {name: server_default(item) for name, item in fields_of(type(value)).items()}
        nested_defaults = {name: item for name, item in nested.items() if item is not None}
        if not nested_defaults:
            return None
        # The API server validates this default against the object's CEL rules before it applies the nested defaults. If
        # a rule needs the nested values, the default must therefore spell them out.
        rules_need_values = any(not rule.cel.startswith("!has(") for rule in getattr(value, "RULES", ()))
        return nested_defaults if rules_need_values else {}
    if value in (dataclasses.MISSING, None, "", (), {}):
        return None
    if field.attribute.endswith("_ms"):
        if not value:
            return None
        # Defaults are compared as strings, and stored resources have one minute as 60s.
        return "60s" if value == 60_000 else format_duration(value)
    if isinstance(value, tuple):
        return list(value)
    return None if "minimum" in schema and value < schema["minimum"] else value


# Definitions


def build_crd(kind: Kind) -> dict[str, Any]:
    """Return the CustomResourceDefinition object for a kind."""
    name, root_rules = kind.spec.__name__, list[dict[str, str]]()
    plural = f"{name.lower()}s"
    spec = spec_schema(kind, root_rules)
    status = object_schema(kind.status, "status", root_rules)
    # Without an observedGeneration, kstatus takes a resource that the operator has not seen yet for a finished one.
    status["default"] = {"observedGeneration": 0}
    properties = {
        "apiVersion": {"description": f"Version of this schema: {GROUP}/{VERSION}.", "type": "string"},
        "kind": {"description": "Kind of this resource.", "type": "string"},
        "metadata": {"type": "object"},
        "spec": {"description": field_comments(kind.spec)["spec"], **without_empty(spec)},
        "status": {"description": class_description(kind.status), **without_empty(status)},
    }
    schema: dict[str, Any] = {
        "description": class_description(kind.spec),
        "type": "object",
        "required": ["spec"],
        "properties": properties,
        VALIDATIONS: rules_of(kind.spec) + root_rules,
    }
    columns = [
        *(column(schema, *item) for item in kind.columns),
        *(column(schema, *item) | {"priority": 1} for item in kind.wide),
    ]
    if kind.spec is World:
        schema, columns = shorten_world_schema(schema), shorten_world_columns(columns)
    subresources: dict[str, Any] = {"status": {}}
    if kind.scale:
        subresources["scale"] = SCALE
    version = {
        "name": VERSION,
        "served": True,
        "storage": True,
        "subresources": subresources,
        "additionalPrinterColumns": columns,
        "schema": {"openAPIV3Schema": schema},
    }
    names: dict[str, Any] = {"kind": name, "listKind": f"{name}List", "plural": plural, "singular": name.lower()}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{GROUP}"},
        "spec": {
            "group": GROUP,
            "scope": "Namespaced",
            "names": {**names, "shortNames": [kind.short], "categories": ["agentworld"]},
            "versions": [version],
        },
    }


def class_description(spec: type[Any]) -> str:
    """Return the docstring of a class as a single line."""
    return " ".join(str(spec.__doc__).split())


def column(schema: dict[str, Any], name: str, path: str, description: str) -> dict[str, Any]:
    """Return an ``additionalPrinterColumns`` entry, with the type that ``schema`` gives the field at ``path``."""
    # kubectl shows a date column as an age, which only suits times in the past.
    type_ = "date" if path.startswith(".metadata") or path == BUCKET_TIME else "string"
    if "[" not in path and type_ != "date":
        for part in path[1:].split("."):
            schema = schema["properties"][part]
        type_ = schema["type"]
    entry: dict[str, Any] = {"name": name, "type": type_, "jsonPath": path, "description": description}
    return entry | ({"format": "int64"} if type_ == "integer" else {})


class Dumper(yaml.CSafeDumper):
    """A YAML dumper that writes lists of scalars in flow style and never emits anchors or aliases."""

    def ignore_aliases(self, _data: Any) -> bool:
        """Return True, so that repeated values are written out in full."""
        return True


Dumper.add_representer(
    list,
    lambda dumper, data: dumper.represent_sequence(
        "tag:yaml.org,2002:seq", data, flow_style=not any(isinstance(item, dict) for item in data)
    ),
)


def as_yaml(kind: Kind) -> str:
    """Return the content of a kind's file in crds/."""
    text = yaml.dump(build_crd(kind), Dumper=Dumper, sort_keys=False, allow_unicode=True, width=120)
    return f"# Generated by {COMMAND} from node/agentworld_core/manifests. Do not edit.\n{text}"


def helm_template(source: str) -> str:
    """Convert the YAML of a CRD to a Helm template, with the chart's labels and ``crds.enabled`` and ``crds.keep``."""
    assert "{{" not in source, "Helm would interpret the braces as a template action"
    comment, _, body = source.partition("\n")
    head, _, rest = body.partition("\nspec:\n")
    return (
        f"{{{{- /* {comment[2:]} */}}}}\n"
        "{{- if .Values.crds.enabled }}\n"
        f"{head}\n"
        "  labels:\n"
        '    {{- include "agent-world.labels" . | nindent 4 }}\n'
        "  {{- if .Values.crds.keep }}\n"
        "  annotations:\n"
        "    helm.sh/resource-policy: keep\n"
        "  {{- end }}\n"
        f"spec:\n{rest}"
        "{{- end }}\n"
    )


def outputs() -> dict[Path, bytes]:
    """Return the expected content of the CRD files and of the chart's CRD templates, by path."""
    files: dict[Path, bytes] = {}
    for kind in KINDS:
        name, text = f"{kind.spec.__name__.lower()}.yaml", as_yaml(kind)
        files |= {CRDS / name: text.encode(), TEMPLATES / name: helm_template(text).encode()}
    return files
