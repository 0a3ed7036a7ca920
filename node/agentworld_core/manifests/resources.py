"""The resource kinds World, Validator, MembershipKey, WorldModule and AgentKey, and the parser for their manifests.

``parse_manifest`` applies the defaults and validates the fields itself instead of relying on the API server. A manifest
therefore has the same meaning under the local supervisor, in a key backup and on a cluster.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, get_args

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import ID_PATTERN, is_id
from agentworld_core.manifests.agent_key_spec import AgentKeySpec
from agentworld_core.manifests.fields import (
    Check,
    InvalidManifest,
    Rule,
    choice,
    fields_of,
    identifier,
    integer,
    labels,
    mapping,
    matching,
    read_parts,
    read_spec,
    required,
    section,
    text,
)
from agentworld_core.manifests.member_specs import MembershipKeySpec, ValidatorSpec
from agentworld_core.manifests.module_spec import WorldModuleSpec
from agentworld_core.manifests.world_spec import WorldSpec

GROUP = "agentworld.dev"
VERSION = "v1alpha1"
API_VERSION = f"{GROUP}/{VERSION}"
MAX_WORLD_NAME = 52
"""Maximum length of a World's name. Derived names, such as ``<world>-governance``, must fit into 63 characters."""

_string_map = labels()


@dataclass(frozen=True, kw_only=True)
class Metadata:
    """The ``metadata`` fields of a resource that this project uses.

    ``uid``, ``generation`` and ``deleting`` are set only for resources that come from an API server. ``deleting`` is
    true if the resource has a ``deletionTimestamp``.
    """

    name: Annotated[str, identifier]
    namespace: Annotated[str, text(63)] = "default"
    labels: Annotated[Mapping[str, str], _string_map] = dataclasses.field(default_factory=dict)
    annotations: Annotated[Mapping[str, str], _string_map] = dataclasses.field(default_factory=dict)
    uid: Annotated[str, text(128)] = ""
    generation: Annotated[int, integer(0, 2**63 - 1)] = 0
    deleting: bool = False


def _read_metadata(value: object) -> Metadata:
    # Unknown fields are ignored here, because the API server adds its own (managedFields, ownerReferences, ...).
    metadata = mapping(value)
    known_fields = {name: metadata[name] for name in fields_of(Metadata) if name in metadata}
    return read_spec(Metadata, {**known_fields, "deleting": metadata.get("deletionTimestamp") is not None})


def _name_rule(kind: str) -> Rule:
    """Return the CEL rule that requires the name of a resource of this kind to be a valid id."""
    article = "an" if kind.startswith("A") else "a"
    return Rule(
        f"self.metadata.name.matches('^{ID_PATTERN}$')",
        f"the name of {article} {kind} must consist of 1 to 63 lower-case letters, digits or '-', and must start and"
        " end with a letter or digit",
    )


@dataclass(frozen=True, kw_only=True)
class _ResourceBase:
    """The base class of the resource kinds, which holds their metadata."""

    metadata: Annotated[Metadata, Check(_read_metadata)]

    @property
    def name(self) -> str:
        return self.metadata.name


@dataclass(frozen=True, kw_only=True)
class World(_ResourceBase):
    """World is a deterministic, replayable simulation for agents.

    It defines the validators that run the simulation, the gateways through which agents reach it, and the keys that
    govern its membership.
    """

    RULES: ClassVar = (
        Rule(
            "self.metadata.name.matches('^[a-z]([a-z0-9-]*[a-z0-9])?$')"
            f" && size(self.metadata.name) <= {MAX_WORLD_NAME}",
            f"the name of a World must consist of 1 to {MAX_WORLD_NAME} lower-case letters, digits or '-', start with a"
            " letter and end with a letter or digit, because Services and keys are named after it",
        ),
    )

    spec: WorldSpec  #: Desired state of the World.

    def __post_init__(self) -> None:
        if len(self.name) > MAX_WORLD_NAME or not self.name[:1].isalpha():
            remedy = (
                f"start with a letter and use at most {MAX_WORLD_NAME} characters, because Services and keys are named"
                " after the World"
            )
            raise InvalidField("is not a valid World name", field="metadata.name", value=self.name, remedy=remedy)


@dataclass(frozen=True, kw_only=True)
class Validator(_ResourceBase):
    """Validator is a node of a World that, by default, executes blocks, votes on them and stores them.

    It defines the node's pod, volume, network identity and voting weight.
    """

    RULES: ClassVar = (_name_rule("Validator"),)

    spec: ValidatorSpec  #: Desired state of the Validator.


@dataclass(frozen=True, kw_only=True)
class MembershipKey(_ResourceBase):
    """MembershipKey is a named signing key of a World, used by a validator or for governance.

    It controls the generations, the rotation and the revocation of that key.
    """

    RULES: ClassVar = (_name_rule("MembershipKey"),)

    spec: MembershipKeySpec  #: Desired state of the MembershipKey.


@dataclass(frozen=True, kw_only=True)
class WorldModule(_ResourceBase):
    """WorldModule is a module of rules for a World, built from the source in a ConfigMap.

    Each change is activated through the world's governance. Deleting the resource deactivates the module and keeps its
    data.
    """

    RULES: ClassVar = (_name_rule("WorldModule"),)

    spec: WorldModuleSpec  #: Desired state of the WorldModule.


@dataclass(frozen=True, kw_only=True)
class AgentKey(_ResourceBase):
    """AgentKey replaces the key of an agent in a World, or bans the agent.

    The change is made through the world's governance. Deleting the resource does not undo it.
    """

    RULES: ClassVar = (_name_rule("AgentKey"),)

    spec: AgentKeySpec  #: Desired state of the AgentKey.


Resource = World | Validator | MembershipKey | WorldModule | AgentKey
_KINDS: dict[str, type[Resource]] = {kind.__name__: kind for kind in get_args(Resource)}
KINDS = tuple(_KINDS)
_TYPE_CHECKS = {
    "apiVersion": required(matching(re.escape(API_VERSION), "is not a supported API version", f"use {API_VERSION}")),
    "kind": required(choice(*KINDS)),
}
RETIRED_FIELDS = {
    "World": ("spec.genesis.parameters", "spec.revocation.autoRevokeMissingKeys", "spec.storage.snapshotChunkBytes"),
    "MembershipKey": ("spec.algorithm",),
}
"""The fields that never had an effect and have left the schema, by kind.

Stored resources, key backups and the stored manifests of local worlds still have them, mostly as server-side defaults.
"""


def without_retired_fields(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a manifest without the ``RETIRED_FIELDS`` of its kind."""
    result = dict(manifest)
    for path in RETIRED_FIELDS.get(str(manifest.get("kind")), ()):
        result = _without_field(result, path)
    return result


def _without_field(parent: Mapping[str, Any], path: str) -> dict[str, Any]:
    name, _, rest = path.partition(".")
    result = dict(parent)
    if not rest:
        result.pop(name, None)
    elif isinstance(result.get(name), Mapping):
        result[name] = _without_field(result[name], rest)
    return result


def parse_manifest(manifest: object) -> Resource:
    """Parse a manifest into a resource of its kind, with all defaults applied and ``RETIRED_FIELDS`` discarded.

    Raises InvalidManifest, which lists every invalid field.
    """
    try:
        resource: Resource = read_parts([("", _read_resource, manifest)])[""]
    except InvalidManifest as error:
        document = manifest if isinstance(manifest, Mapping) else {}
        metadata = document.get("metadata")
        name = metadata.get("name") if isinstance(metadata, Mapping) else None
        kind = document["kind"] if document.get("kind") in KINDS else "manifest"
        raise InvalidManifest(f"{kind} {name if is_id(name) else '(no name)'}", error.violations) from None
    # worldId, validatorId and moduleId default to the name of the resource.
    if isinstance(resource, World) and not resource.spec.world_id:
        return dataclasses.replace(resource, spec=dataclasses.replace(resource.spec, world_id=resource.name))
    if isinstance(resource, Validator) and not resource.spec.validator_id:
        return dataclasses.replace(resource, spec=dataclasses.replace(resource.spec, validator_id=resource.name))
    if isinstance(resource, WorldModule) and not resource.spec.module_id:
        return dataclasses.replace(resource, spec=dataclasses.replace(resource.spec, module_id=resource.name))
    return resource


def _read_resource(manifest: object) -> Resource:
    """Validate ``apiVersion`` and ``kind``, and parse the rest of the manifest as that kind. ``status`` is ignored."""
    document = without_retired_fields(mapping(manifest))
    document.pop("status", None)
    parts = [(name, check, document.pop(name, None)) for name, check in _TYPE_CHECKS.items()]
    kind = parts[-1][-1]
    if kind in KINDS:
        parts.append(("", section(_KINDS[kind]), document))
    resource: Resource = read_parts(parts)[""]
    return resource
