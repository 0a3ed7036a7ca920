"""The spec of a WorldModule resource."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Annotated, Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import (
    ID_UNCHANGED_RULE,
    Check,
    Immutable,
    choice,
    identifier,
    mapping,
    matching,
    object_name,
    read_parts,
)

AUTOMATIC = "Automatic"
MANUAL = "Manual"
REAPPLY_ANNOTATION = "agentworld.dev/reapply"
"""A new value of this annotation on a WorldModule or an AgentKey overwrites a change that was made by hand.

A WorldModule is built again first, with the release that its World runs.
"""

_MAX_PARAMETERS = 64
_MAX_PARAMETER_DEPTH = 16


def _parse_parameter(value: object, depth: int = 0) -> object:
    """Return a parameter's value if it is JSON data. YAML has further types, such as dates."""
    if depth > _MAX_PARAMETER_DEPTH:
        raise InvalidField("is nested too deeply", remedy=f"use at most {_MAX_PARAMETER_DEPTH} levels")
    if isinstance(value, Mapping):
        return {str(name): _parse_parameter(item, depth + 1) for name, item in value.items()}
    if isinstance(value, list):
        return [_parse_parameter(item, depth + 1) for item in value]
    if value is not None and not isinstance(value, str | int | float):
        raise InvalidField("must be a number, string, boolean, list or mapping", value=value, remedy="put it in quotes")
    return value


def _parse_parameters(value: object) -> dict[str, Any]:
    parameters = mapping(value)
    if len(parameters) > _MAX_PARAMETERS:
        raise InvalidField(f"must have at most {_MAX_PARAMETERS} entries", remedy="set the others in the source")
    return read_parts((str(name), _parse_parameter, item) for name, item in parameters.items())


def _build_parameter_schema(depth: int = 0) -> dict[str, Any]:
    """Return a schema that admits any value, except maps that are nested more deeply than ``_parse_parameter`` allows.

    The API server repeats nested maps in ``managedFields``. Near 10,000 levels, it would store an object that it cannot
    read back, and then fail to list the WorldModules of all tenants. It does not repeat the content of a list.
    """
    any_value = {"x-kubernetes-preserve-unknown-fields": True, "nullable": True}
    if depth == _MAX_PARAMETER_DEPTH:
        return {**any_value, "maxProperties": 0}
    return {**any_value, "additionalProperties": _build_parameter_schema(depth + 1)}


_parameters = Check(
    _parse_parameters,
    {
        "type": "object",
        "maxProperties": _MAX_PARAMETERS,
        "x-kubernetes-preserve-unknown-fields": True,
        "additionalProperties": _build_parameter_schema(),
    },
)
_entry = matching(
    r"[_a-zA-Z0-9][-._a-zA-Z0-9]*\.(py|wasm|wat)",
    "is not the file name of a module",
    "use a key of the ConfigMap that ends in .py or .wasm, such as town.py",
)


@dataclass(frozen=True, kw_only=True)
class ConfigMapReference:
    """A reference to a ConfigMap in the namespace of the resource."""

    name: Annotated[str, object_name]  #: Name of the ConfigMap, in the namespace of this resource.


@dataclass(frozen=True, kw_only=True)
class ModuleSourceSpec:
    """The files from which a module is built."""

    #: ConfigMap with one file per key: Python source with the files that it imports, or WebAssembly with its manifest.
    #: Write access to this ConfigMap allows changing the rules of the world.
    config_map_ref: ConfigMapReference
    #: Key of the main file in the ConfigMap, such as town.py. The manifest of counter.wasm must be stored under
    #: counter.json or manifest.json.
    entry: Annotated[str, _entry]


@dataclass(frozen=True, kw_only=True)
class WorldModuleSpec:
    """The ``spec`` of a WorldModule, with defaults applied."""

    #: Name of the World that runs the module, in the same namespace. Immutable.
    world: Annotated[
        str,
        identifier,
        Immutable("a WorldModule cannot be moved to another World", "create a new WorldModule for that World"),
    ]
    #: Id of the module in the world, which the source must build to. Immutable. For Python, it defaults to the name of
    #: the entry, such as town for town.py, and stays once the module is deployed. For WebAssembly, it defaults to the
    #: name of this resource.
    module_id: Annotated[
        str,
        identifier,
        Immutable(
            "moduleId cannot be changed, because the module's data is stored under it",
            "create a new WorldModule instead",
            ID_UNCHANGED_RULE,
        ),
    ] = ""
    source: ModuleSourceSpec  #: Files from which the module is built.
    #: Values for the top-level constants of the Python source, such as TAX: 20. The rules see the keys of a map in
    #: sorted order.
    parameters: Annotated[Mapping[str, Any], _parameters] = dataclasses.field(default_factory=dict)
    #: Automatic activates a change as soon as its dry run has passed. Manual stops after the dry run, until the
    #: proposal is approved with `agentworld proposal approve` or this field is set to Automatic.
    approval: Annotated[str, choice(AUTOMATIC, MANUAL)] = AUTOMATIC
