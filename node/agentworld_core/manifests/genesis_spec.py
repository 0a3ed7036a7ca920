"""The section ``spec.genesis`` of a World: the modules, state and settings with which the world starts."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import (
    GenesisParameter,
    Rule,
    camel_case,
    content_identifier,
    duration,
    entry_name,
    identifier,
    integer,
    items,
    object_name,
    passthrough,
    redacted,
    section,
    text,
)
from agentworld_core.messages import MAX_SEED_CHARACTERS
from agentworld_core.world.modules.capacity import MAX_STATE_LIMIT, MIN_STATE_LIMIT
from agentworld_core.world.modules.fuel import MAX_FUEL_LIMIT, MIN_FUEL_LIMIT
from agentworld_core.world.state import (
    FORK_VERSION,
    MAX_PROTOCOL_VERSION,
    VERSIONED_PARAMETERS,
)

# The fields that an old protocol version does not support: name in a manifest, attribute, and the first version.
_VERSIONED_FIELDS = tuple((camel_case(name), name, version) for name, version in VERSIONED_PARAMETERS.items())


@dataclass(frozen=True, kw_only=True)
class ConfigMapKey:
    """A reference to one key of a ConfigMap in the namespace of the World."""

    name: Annotated[str, object_name]  #: Name of the ConfigMap.
    #: Key of the file in the ConfigMap's binaryData, as written by `kubectl create configmap --from-file`.
    key: Annotated[str, entry_name]


@dataclass(frozen=True, kw_only=True)
class ArtifactSpec:
    """The location of a module's code or of a fork's initial state: a ConfigMap key, or a content id (``blob``)."""

    RULES: ClassVar = (
        Rule("has(self.configMapKeyRef) != has(self.blob)", "must set exactly one source: configMapKeyRef or blob"),
    )

    #: ConfigMap key that holds the file, in the namespace of this resource. Set either this field or blob.
    config_map_key_ref: ConfigMapKey | None = None
    #: Content id of the file: its BLAKE3 hash, as 64 hex digits. The file is searched for in the ConfigMaps of this
    #: namespace that have the label agentworld.dev/artifact: "true".
    blob: Annotated[str, content_identifier] = ""

    def __post_init__(self) -> None:
        if bool(self.config_map_key_ref) == bool(self.blob):
            raise InvalidField("must set exactly one source", remedy="set either configMapKeyRef or blob")


@dataclass(frozen=True, kw_only=True)
class ModuleSpec:
    """A module that is active from the first block.

    Its manifest must be stored next to its code: for the key counter.wasm, under counter.json or, failing that, under
    manifest.json.
    """

    module_id: Annotated[str, identifier]  #: Id of the module. Must match the module's manifest.
    #: Version of the module, such as 1.0.0. Must match the module's manifest.
    version: Annotated[
        str,
        text(
            32,
            pattern="^[0-9A-Za-z][0-9A-Za-z.+-]*$",
            mismatch="is not a version: use letters, digits and . + -, such as 1.0.0",
        ),
    ]
    artifact: ArtifactSpec  #: Location of the module's WebAssembly code.


_state_limit = integer(MIN_STATE_LIMIT, MAX_STATE_LIMIT)


@dataclass(frozen=True, kw_only=True)
class GenesisSpec:
    """The initial modules, state and protocol settings of a world, which are recorded in its genesis."""

    RULES: ClassVar = (
        Rule(
            f"!has(self.rules) || (has(self.state) ? self.rules >= {FORK_VERSION} : self.rules != {FORK_VERSION})",
            f"rules (the protocol version) must be at least {FORK_VERSION} if state is set, and must not be"
            f" {FORK_VERSION} otherwise",
        ),
        *(
            Rule(
                f"!has(self.{name}) || !has(self.rules) || self.rules >= {version}",
                f"{name} requires rules (the protocol version) to be {version} or later",
            )
            for name, _, version in _VERSIONED_FIELDS
        ),
    )

    #: Modules that are active from the first block. A module is a WebAssembly program that implements rules of the
    #: world. The code and manifests are embedded in the genesis and may total 896 KiB; add larger modules later with
    #: `agentworld module publish`. The ConfigMaps can be deleted once the world is initialized.
    modules: Annotated[tuple[ModuleSpec, ...], items(section(ModuleSpec), 64, unique_by=["moduleId"])] = ()
    #: Interval between beats, the periodic timer events that let modules act without an action from an agent. 0s
    #: disables beats. Beats produce blocks only while an active module subscribes to step.beat.
    beat_ms: Annotated[int | None, duration("100ms", "24h", allow_zero=True), GenesisParameter("beat_ms")] = None
    #: Initial state of a fork: the file that `agentworld fork` creates from another world's state at some height. The
    #: fork must have a different worldId. Agents keep their keys.
    state: Annotated[Mapping[str, Any], passthrough(ArtifactSpec)] = dataclasses.field(default_factory=dict)
    #: Initial protocol version, which defines the result of every action. Use spec.governance.rules to upgrade a
    #: running world. The default is the newest version. Nodes that do not support the version exit with the error
    #: newer_format.
    rules: Annotated[int | None, integer(1, MAX_PROTOCOL_VERSION), GenesisParameter("rules")] = None
    #: Initial size limit of the world's state, in bytes. Defaults to 134217728 (128 MiB). Nodes need about four times
    #: as much memory. Use spec.governance.maxStateBytes to change the limit of a running world. Requires protocol
    #: version 4 or later.
    max_state_bytes: Annotated[int | None, _state_limit, GenesisParameter("max_state_bytes")] = None
    #: Seed of the rules' random numbers, for reproducible experiments. The numbers then depend only on the seed and on
    #: the agents' actions, and anyone who knows or guesses the seed can predict them. If it is omitted, they follow
    #: from the hash of the previous block, and a fork keeps its parent's seed. Requires protocol version 4 or later.
    random_seed: Annotated[str | None, redacted(text(MAX_SEED_CHARACTERS)), GenesisParameter("random_seed")] = None
    #: Fuel (computation budget) for one call of a Python rule, or of a module that declares the highest max_gas.
    #: Defaults to 10000000, or in a fork to the parent's limit. A block gets 20 times as much, and every validator must
    #: be able to execute it. Use spec.governance.fuelLimit for a running world. Requires protocol version 4 or later.
    fuel_limit: Annotated[int | None, integer(MIN_FUEL_LIMIT, MAX_FUEL_LIMIT), GenesisParameter("fuel_limit")] = None

    def __post_init__(self) -> None:
        if not self._is_protocol_version_allowed():
            raise InvalidField(
                f"must be at least {FORK_VERSION} if state is set, and must not be {FORK_VERSION} otherwise",
                field="rules",
                value=self.rules,
                remedy="omit it to use the newest protocol version",
            )
        for name, attribute, version in _VERSIONED_FIELDS:
            if getattr(self, attribute) is not None and self.rules is not None and self.rules < version:
                remedy = f"remove either {name} or rules"
                raise InvalidField(f"requires protocol version {version} or later", field=name, remedy=remedy)

    def _is_protocol_version_allowed(self) -> bool:
        """Return whether the protocol version in ``rules`` is allowed for this genesis.

        Version 2 is reserved for forks, which are worlds that start from the state of another world. A fork needs
        version 2 or later. Any other world may use every version except 2.
        """
        if self.rules is None:
            return True
        if self.state:
            return self.rules >= FORK_VERSION
        return self.rules != FORK_VERSION
