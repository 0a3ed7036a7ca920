"""The defaults that the cluster administrator gives to all Worlds, in the Helm value ``worldDefaults``.

They are merged into the planned topology, so a change of them outdates pods like an edit of the World. They never reach
a manifest: a generated Validator could not take a new storage class, and a key backup may be restored on a cluster with
other defaults.

Labels and annotations are merged by key. Any other default applies only if the manifest lacks the field. That is read
from the raw manifest, because a parsed one cannot tell an omitted field from an empty one or from the built-in default.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from fractions import Fraction
from typing import Annotated, Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.exposure_spec import NetworkPolicyPeers, network_policy_peers
from agentworld_core.manifests.fields import (
    items,
    labels,
    object_annotations,
    parse_quantity,
    passthrough,
    read_spec,
    text,
)
from agentworld_core.manifests.kubernetes import Resources, Toleration
from agentworld_core.manifests.pod_template import FollowerTemplate, PodTemplate, ValidatorTemplate
from agentworld_core.manifests.resources import World
from agentworld_core.planning.topology import IMPLIED_LABEL, Topology
from agentworld_operator.resources.given_metadata import GivenMetadata
from agentworld_operator.resources.objects import Object
from agentworld_util.nested import value_at

DEFAULTS_VARIABLE = "WORLD_DEFAULTS"

_VALIDATOR_RESOURCES, _FOLLOWER_RESOURCES = PodTemplate().resources, FollowerTemplate().resources
_object_labels, _node_labels = labels("agentworld.dev/", "app.kubernetes.io/"), labels()


@dataclass(frozen=True, kw_only=True)
class WorldDefaults:
    """The Helm value ``worldDefaults``, which the chart has validated."""

    labels: Annotated[Mapping[str, str], _object_labels] = dataclasses.field(default_factory=dict)
    annotations: Annotated[Mapping[str, str], object_annotations("agentworld.dev/")] = dataclasses.field(
        default_factory=dict
    )
    resources: Annotated[Mapping[str, Any], passthrough(Resources)] = dataclasses.field(default_factory=dict)
    node_selector: Annotated[Mapping[str, str], _node_labels] = dataclasses.field(default_factory=dict)
    tolerations: Annotated[tuple[Mapping[str, Any], ...], items(passthrough(Toleration), 32)] = ()
    storage_class_name: Annotated[str, text(253)] = ""
    network_policy_peers: Annotated[NetworkPolicyPeers | None, network_policy_peers] = None

    def metadata_for(self, raw_world: Object) -> GivenMetadata:
        """Return the labels and annotations for a World's objects. A value in the World's own metadata wins."""
        own_labels, own_annotations = (raw_world["metadata"].get(field) or {} for field in ("labels", "annotations"))
        return GivenMetadata(
            labels={key: own_labels.get(key, value) for key, value in self.labels.items()},
            annotations={key: own_annotations.get(key, value) for key, value in self.annotations.items()},
        )


NO_DEFAULTS = WorldDefaults()


def parse_defaults(value: str) -> WorldDefaults:
    """Parse the JSON of the variable ``WORLD_DEFAULTS``. Raise InvalidField if it is invalid."""
    try:
        return read_spec(WorldDefaults, json.loads(value or "{}"))
    except (ValueError, InvalidField) as error:
        remedy = "correct the Helm value worldDefaults"
        raise InvalidField(f"is invalid: {error}", field=DEFAULTS_VARIABLE, remedy=remedy) from error


def with_defaults(
    topology: Topology, defaults: WorldDefaults, *, raw_world: Object, manifests: Mapping[tuple[str, str], Object]
) -> Topology:
    """Return a topology whose World and Validators have the defaults, and which records the ones that apply."""
    if defaults == NO_DEFAULTS:
        return topology
    given = defaults.metadata_for(raw_world)
    world, inherited = _merge_world(topology.world, defaults, raw_world)
    shared_template = value_at(raw_world, "spec", "validators", "template") or {}
    validators, by_resource = [], {f"World {world.name}": inherited}
    for validator in topology.validators:
        is_generated = validator.metadata.labels.get(IMPLIED_LABEL) == "true"
        raw = shared_template if is_generated else manifests["Validator", validator.name]["spec"]
        spec, by_resource[f"Validator {validator.name}"] = _merge_template(validator.spec, defaults, raw, given)
        validators.append(dataclasses.replace(validator, spec=spec))
    return dataclasses.replace(topology, world=world, validators=tuple(validators), defaults=by_resource)


def world_with_defaults(world: World, defaults: WorldDefaults, raw_world: Object) -> World:
    """Return a World whose pod templates and admitted clients have the defaults."""
    return world if defaults == NO_DEFAULTS else _merge_world(world, defaults, raw_world)[0]


def _merge_world(world: World, defaults: WorldDefaults, raw_world: Object) -> tuple[World, Object]:
    """Return a World with the defaults, and the values that it has taken from them, for its status."""
    given = defaults.metadata_for(raw_world)
    inherited: Object = {"labels": dict(given.labels), "annotations": dict(given.annotations)}
    sections = {}
    for name in ("validators", "gateway", "observers"):
        section, raw = getattr(world.spec, name), value_at(raw_world, "spec", name, "template") or {}
        template, taken = _merge_template(section.template, defaults, raw, given)
        changes: Object = {"template": template}
        has_policy = name != "validators" and world.spec.network.network_policy
        if has_policy and section.network_policy_peers is None and defaults.network_policy_peers is not None:
            changes["network_policy_peers"] = defaults.network_policy_peers
            taken["networkPolicyPeers"] = list(defaults.network_policy_peers)
        sections[name] = dataclasses.replace(section, **changes)
        if section.replicas or name == "gateway":  # an autoscaler may set the number of gateways
            inherited[name] = taken
    merged = dataclasses.replace(world, spec=dataclasses.replace(world.spec, **sections))
    return merged, {name: value for name, value in inherited.items() if value}


def _merge_template[Template: PodTemplate](
    template: Template, defaults: WorldDefaults, raw: Object, given: GivenMetadata
) -> tuple[Template, Object]:
    """Return a pod template with the defaults, and the values that it has taken from them. ``raw`` is its manifest.

    A replica that is leaving keeps its last template, which may have values that the World's manifest has dropped.
    """
    built_in = _FOLLOWER_RESOURCES if isinstance(template, FollowerTemplate) else _VALIDATOR_RESOURCES
    taken: Object = {}
    changes: Object = {
        "pod_labels": {**given.labels, **template.pod_labels},
        "pod_annotations": {**given.annotations, **template.pod_annotations},
    }
    if any(defaults.resources.values()) and not raw.get("resources") and template.resources == built_in:
        changes["resources"] = taken["resources"] = _merge_resources(built_in, defaults.resources)
    if defaults.node_selector and raw.get("nodeSelector") is None and not template.node_selector:
        changes["node_selector"] = taken["nodeSelector"] = defaults.node_selector
    if defaults.tolerations and raw.get("tolerations") is None and not template.tolerations:
        changes["tolerations"], taken["tolerations"] = defaults.tolerations, list(defaults.tolerations)
    if isinstance(template, ValidatorTemplate):
        storage = template.storage
        if defaults.storage_class_name and not storage.storage_class_name:
            taken["storageClassOfNewVolumes"] = defaults.storage_class_name
        changes["storage"] = dataclasses.replace(
            storage,
            storage_class_name=storage.storage_class_name or defaults.storage_class_name,
            labels={**given.labels, **storage.labels},
            annotations={**given.annotations, **storage.annotations},
        )
    return dataclasses.replace(template, **changes), taken


def _merge_resources(built_in: Mapping[str, Any], chosen: Mapping[str, Any]) -> Object:
    """Complete the administrator's resources with the built-in ones, which give way if a request exceeds its limit."""
    chosen_requests, chosen_limits = (
        {name: str(amount) for name, amount in (chosen.get(bound) or {}).items()} for bound in ("requests", "limits")
    )
    requests, limits = {**built_in["requests"], **chosen_requests}, {**built_in["limits"], **chosen_limits}
    for name in built_in["limits"]:
        if _amount(requests[name]) <= _amount(limits[name]):
            continue
        if name in chosen_limits:
            requests[name] = limits[name]
        else:
            limits[name] = requests[name]
    return {"requests": requests, "limits": limits}


def _amount(quantity: str) -> Fraction:
    return parse_quantity(quantity) or Fraction(0)
