"""Merge manifests into the desired state of a local world, and validate the result.

The validation covers the rules that the Kubernetes API server enforces, such as immutable fields. Because all objects
are known at once here, it also covers errors that the operator can only report afterwards as conditions. Manifests for
a world that could not start are therefore rejected before they are applied.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from agentworld_control.membership import parse_manifest_time
from agentworld_control.modules.naming import choose_module_id
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import changed_fields, fields_of
from agentworld_core.manifests.pod_template import ValidatorTemplate
from agentworld_core.manifests.resources import (
    AgentKey,
    MembershipKey,
    Metadata,
    Resource,
    Validator,
    World,
    WorldModule,
)
from agentworld_core.messages import MAX_REVOKED, Directory
from agentworld_core.planning.immutable_fields import check_change
from agentworld_core.planning.member_changes import explain_too_many_leaving
from agentworld_core.planning.membership import FORCE_REMOVE, is_removal_forced
from agentworld_core.planning.replicas import build_replica
from agentworld_core.planning.topology import (
    Topology,
    plan_world,
    reserved_name_error,
)
from agentworld_supervisor.manifests import Complaint, LoadedManifest, RefusedManifests, to_documents
from agentworld_supervisor.summaries import group_alike
from agentworld_util.extras import libp2p_notice
from agentworld_util.text import listing

CREATED, CONFIGURED, UNCHANGED, PRUNED = "created", "configured", "unchanged", "pruned"


@dataclass(frozen=True)
class DesiredState:
    """All manifests of one world: exactly one World, and any resources that refer to it."""

    items: tuple[LoadedManifest, ...]

    def manifests(self) -> list[dict[str, Any]]:
        """Return the manifests as plain dictionaries for storing, with the ConfigMaps of the WorldModules."""
        return [document for _, document in to_documents(self.items)]

    @property
    def modules(self) -> list[LoadedManifest]:
        """The manifests of the WorldModules."""
        return [item for item in self.items if isinstance(item.resource, WorldModule)]

    @property
    def agent_keys(self) -> tuple[AgentKey, ...]:
        """The parsed AgentKeys."""
        return tuple(item.resource for item in self.items if isinstance(item.resource, AgentKey))

    @property
    def world(self) -> World:
        """The parsed World resource."""
        return next(item.resource for item in self.items if isinstance(item.resource, World))

    @property
    def validators(self) -> tuple[Validator, ...]:
        """The Validators that the user has declared, without those that the World's replica count implies."""
        return tuple(item.resource for item in self.items if isinstance(item.resource, Validator))

    @property
    def keys(self) -> tuple[MembershipKey, ...]:
        """The MembershipKeys in the user's manifests, without the default keys that are planned automatically."""
        return tuple(item.resource for item in self.items if isinstance(item.resource, MembershipKey))

    def topology(self, existing: Iterable[str] = ()) -> Topology:
        """Plan the world's nodes and keys from the manifests.

        ``existing`` are the IDs of the validators that already have a node directory. Any of them that is neither
        declared nor within the replica count is left over from a scale-down, and is planned as leaving.
        """
        declared = [validator.spec.validator_id for validator in self.validators]
        replica_ids = [f"{self.world.name}-{number}" for number in range(self.world.spec.validators.replicas)]
        surplus = [build_replica(self.world, name) for name in existing if name not in (*declared, *replica_ids)]
        return plan_world(self.world, [*self.validators, *surplus], self.keys)


@dataclass(frozen=True)
class Outcome:
    """The effect of applying one manifest: ``change`` is "created", "configured", "unchanged" or "pruned"."""

    kind: str
    name: str
    change: str


@dataclass(frozen=True)
class ApplyResult:
    """The result of applying manifests: one outcome for each object, and warnings to show to the user."""

    outcomes: tuple[Outcome, ...]
    notices: tuple[str, ...]


def merge_manifests(
    current: DesiredState | None,
    manifests: Sequence[LoadedManifest],
    *,
    has_genesis: bool,
    signing_keys: Mapping[str, str],
    directory: Directory | None = None,
    unknown_key_ids: Collection[str] = (),
    prune: bool = False,
) -> tuple[DesiredState, list[Outcome]]:
    """Merge manifests into the current desired state, and return the new state and the outcome for each manifest.

    With ``prune``, the WorldModules and AgentKeys that are not in ``manifests`` are removed. Raise RefusedManifests if
    the result is invalid. The other arguments describe the existing world:

    - ``has_genesis`` is whether it has a genesis, which makes some fields immutable.
    - ``signing_keys`` maps the name of each Validator that has already signed to the MembershipKey that holds its keys.
    - ``directory`` is its membership directory, against which the removal of validators is checked.
    - ``unknown_key_ids`` are the revoked key IDs that match no key, and may therefore be removed from ``spec.revoked``.
    """
    check_installed(manifests)
    complaints: list[Complaint] = []
    merged = {item.identity: item for item in (current.items if current else ())}
    outcomes = []
    for item in manifests:
        previous = merged.get(item.identity)
        if previous is not None:
            violations = check_change(
                previous.resource, item.resource, settled=has_genesis, unknown_key_ids=unknown_key_ids
            )
            complaints += [Complaint(item.source, str(item), violation) for violation in violations]
        complaints += _check_times(item)
        if previous is None:
            change = CREATED
        elif previous == item:
            change = UNCHANGED
        else:
            change = CONFIGURED
        outcomes.append(Outcome(*item.identity, change))
        merged[item.identity] = item
    applied = {item.identity for item in manifests}
    sources = {item.config_map_name: item.files for item in manifests}
    for item in [item for item in merged.values() if item.identity not in applied]:
        if not isinstance(item.resource, WorldModule | AgentKey):
            continue
        files = sources.get(item.config_map_name, item.files)
        if prune:
            del merged[item.identity]
            outcomes.append(Outcome(*item.identity, PRUNED))
        elif files != item.files:  # This module shares its ConfigMap with one of the applied modules.
            merged[item.identity] = dataclasses.replace(item, files=files)
            outcomes.append(Outcome(*item.identity, CONFIGURED))
    complaints += _check_modules(merged.values())
    complaints += _check_agent_keys(merged.values())
    complaints += _check_revoked(current, merged.values())
    complaints += _check_worlds(list(merged.values()))
    if complaints:
        raise RefusedManifests(complaints)
    declared = DesiredState(tuple(merged.values()))
    complaints += _check_plan(declared, signing_keys)
    if directory is not None:
        complaints += _check_leaving(current, declared, directory)
    if complaints:
        raise RefusedManifests(complaints)
    return declared, outcomes


def check_installed(manifests: Sequence[LoadedManifest]) -> None:
    """Raise RefusedManifests if a World enables libp2p and the libp2p package is not installed."""
    for item in manifests:
        if isinstance(item.resource, World) and item.resource.spec.network.libp2p and (notice := libp2p_notice()):
            raise RefusedManifests(
                [Complaint(item.source, str(item), InvalidField(notice, field="spec.network.libp2p"))]
            )


def _check_modules(items: Iterable[LoadedManifest]) -> list[Complaint]:
    """Return complaints about WorldModules with the same module ID, or with different sources of the same name."""
    complaints = []
    by_module_id: dict[str, LoadedManifest] = {}
    by_config_map: dict[str, LoadedManifest] = {}
    for item in items:
        if not isinstance(item.resource, WorldModule):
            continue
        module_id = choose_module_id(item.manifest)
        first = by_module_id.setdefault(module_id, item)
        if first is not item:
            error = InvalidField(
                f"the module {module_id} is already managed by {first}",
                remedy="keep only one of them in the manifests, and run `agentworld apply --prune`",
            )
            complaints.append(Complaint(item.source, str(item), error))
        first = by_config_map.setdefault(item.config_map_name, item)
        if first.files != item.files:
            error = InvalidField(
                f"{first} uses another directory of the same name",
                field="spec.source.configMapRef.name",
                value=item.config_map_name,
                remedy="rename one of the directories",
            )
            complaints.append(Complaint(item.source, str(item), error))
    return complaints


def _check_agent_keys(items: Iterable[LoadedManifest]) -> list[Complaint]:
    """Return complaints about AgentKeys for the same agent."""
    complaints = []
    by_agent_id: dict[str, LoadedManifest] = {}
    for item in items:
        if not isinstance(item.resource, AgentKey):
            continue
        first = by_agent_id.setdefault(item.resource.spec.agent_id, item)
        if first is not item:
            error = InvalidField(
                f"{first} already describes this agent",
                field="spec.agentId",
                value=item.resource.spec.agent_id,
                remedy=f"use the name {first.resource.name} to replace it",
            )
            complaints.append(Complaint(item.source, str(item), error))
    return complaints


def _check_times(item: LoadedManifest) -> list[Complaint]:
    """Return a complaint for each invalid timestamp in the ``spec.revoked`` of a MembershipKey."""
    if not isinstance(item.resource, MembershipKey):
        return []
    complaints = []
    for index, entry in enumerate(item.resource.spec.revoked):
        try:
            parse_manifest_time(entry.at, field=f"spec.revoked[{index}].at")
        except InvalidField as error:
            complaints.append(Complaint(item.source, str(item), error))
    return complaints


def _check_revoked(before: DesiredState | None, items: Iterable[LoadedManifest]) -> list[Complaint]:
    """Return a complaint if the manifests revoke more keys than a membership directory can hold.

    This must be caught before they are applied, because a revocation cannot be withdrawn.
    """
    already_revoked = {entry.key_id for key in (before.keys if before else ()) for entry in key.spec.revoked}
    revoked = set(already_revoked)
    for item in items:
        if isinstance(item.resource, MembershipKey):
            revoked |= {entry.key_id for entry in item.resource.spec.revoked}
        if len(revoked) > max(MAX_REVOKED, len(already_revoked)):
            error = InvalidField(
                f"would revoke more than {MAX_REVOKED} keys in total, which is the limit of the membership directory",
                field="spec.revoked",
                remedy=(
                    f"{max(0, MAX_REVOKED - len(already_revoked))} more can be revoked."
                    " List only keys that this world has used"
                ),
            )
            return [Complaint(item.source, str(item), error)]
    return []


def _check_worlds(items: list[LoadedManifest]) -> list[Complaint]:
    """Return complaints unless there is exactly one World and all other resources refer to it."""
    worlds = [item for item in items if isinstance(item.resource, World)]
    if not worlds:
        missing = InvalidField(
            "the manifests do not contain a World", remedy="add a World, or create one with `agentworld init`"
        )
        return [Complaint("", "", missing)]
    complaints = []
    for extra in worlds[1:]:
        second_world = InvalidField(
            f"a supervisor can run only one World, and this supervisor runs {worlds[0].resource.name}",
            field="metadata.name",
            value=extra.resource.name,
            remedy="start the other World with a separate `agentworld up`, using a different --data and --port",
        )
        complaints.append(Complaint(extra.source, str(extra), second_world))
    name = worlds[0].resource.name
    for item in items:
        if not isinstance(item.resource, World) and item.resource.spec.world != name:
            stray = InvalidField(
                "refers to a World that this supervisor does not run",
                field="spec.world",
                value=item.resource.spec.world,
                remedy=f"use {name}, or apply the manifest to the supervisor of that World",
            )
            complaints.append(Complaint(item.source, str(item), stray))
    return complaints


def _check_plan(declared: DesiredState, signing_keys: Mapping[str, str]) -> list[Complaint]:
    """Return complaints about invalid names, an invalid topology, or a validator's changed MembershipKey."""
    world = next(item for item in declared.items if isinstance(item.resource, World))
    complaints = []
    for item in declared.items:
        if isinstance(item.resource, Validator) and item.resource.name not in signing_keys:
            problem = reserved_name_error(item.resource)
            if problem is not None:
                complaints.append(Complaint(item.source, str(item), problem))
    topology = declared.topology()
    complaints = complaints or [Complaint(world.source, str(world), problem) for problem in topology.problems]
    if complaints:
        return complaints
    for node in topology.members:
        signing_key = signing_keys.get(node.name, node.key)
        if signing_key != node.key:
            source = next((item.source for item in declared.items if item.identity == ("MembershipKey", node.key)), "")
            error = InvalidField(
                (
                    f"Validator {node.name} already signs with MembershipKey {signing_key} and cannot switch to"
                    " another MembershipKey"
                ),
                field="metadata.name",
                value=node.key,
                remedy=f"keep the name {signing_key}. To rotate the key, increment spec.generation",
            )
            complaints.append(Complaint(source, f"MembershipKey {node.key}", error))
    return complaints


def _check_leaving(before: DesiredState | None, after: DesiredState, directory: Directory) -> list[Complaint]:
    """Return a complaint if the new manifests remove so many validators that the quorum is endangered.

    The force-remove annotation on the World overrides this check. The reconcile applies the same rule later, but
    checking it here rejects the manifests before they are stored.
    """
    if after.world.spec.join is not None:
        return []  # in a shared world, the other parties decide
    members = [member.member_id for member in directory.members]
    topology = after.topology(members)
    leaving = _leaving_members(members, topology)
    already_leaving = [] if before is None else _leaving_members(members, before.topology(members))
    if set(leaving) <= set(already_leaving) or is_removal_forced(topology):
        return []
    reason = explain_too_many_leaving(directory, leaving)
    if reason is None:
        return []
    world = next(item for item in after.items if isinstance(item.resource, World))
    error = InvalidField(
        f"cannot remove {', '.join(leaving)}: {reason}",
        field="spec.validators.replicas",
        value=after.world.spec.validators.replicas,
        remedy=f'to force the removal, set the annotation {FORCE_REMOVE}: "true" on the World',
    )
    return [Complaint(world.source, str(world), error)]


def _leaving_members(members: Iterable[str], topology: Topology) -> list[str]:
    """Return the IDs of the members that the topology no longer plans as members."""
    staying = {node.node_id for node in topology.members}
    return [name for name in members if name not in staying]


# The manifest fields that only have an effect on Kubernetes. Each one that is set gets a warning.

_KUBERNETES_ONLY_FIELDS: Mapping[type[Resource], tuple[str, ...]] = {
    World: (
        "spec.image",
        "spec.agentKeySecrets",
        "spec.validators.template",
        "spec.gateway.template",
        "spec.gateway.service.type",
        "spec.gateway.service.annotations",
        "spec.gateway.service.loadBalancerSourceRanges",
        "spec.gateway.service.externalTrafficPolicy",
        "spec.gateway.service.nodePort",
        "spec.gateway.service.loadBalancerEndsTls",
        "spec.gateway.networkPolicyPeers",
        "spec.gateway.ingress",
        "spec.gateway.httpRoute",
        "spec.observers.networkPolicyPeers",
        "spec.observers.template",
        "spec.observers.service",
        "spec.network.port",
        "spec.network.networkPolicy",
    ),
    Validator: ("spec.identity", *(f"spec.{name}" for name in fields_of(ValidatorTemplate))),
    MembershipKey: ("spec.secretRef",),
    WorldModule: (),
    AgentKey: (),
}
# The local equivalent of some of these fields, which is appended to their warning.
_LOCAL_EQUIVALENTS = {
    "spec.identity.secretRef": "; the identity is read from the node's identity.pem",
    "spec.secretRef": "; the key is read from g<generation>.pem in its key directory",
}


def unsupported_fields(*resources: Resource) -> list[str]:
    """Return a warning for each field of the resources that is set but only has an effect on Kubernetes."""
    found = [(type(item).__name__, path, item.name) for item in resources for path in _kubernetes_only_paths(item)]
    warnings = []
    for group in group_alike(found, lambda item: item[:2]):
        kind, path, _ = group[0]
        subject = f"{kind} {listing([name for _, _, name in group])}"
        warnings.append(f"{subject}: {path} has no effect outside Kubernetes{_LOCAL_EQUIVALENTS.get(path, '')}")
    return warnings


def _kubernetes_only_paths(resource: Resource) -> list[str]:
    """Return the path of each field of a resource that is set but only has an effect on Kubernetes."""
    paths = ["metadata.namespace"] if resource.metadata.namespace != Metadata(name="x").namespace else []
    return paths + [
        path for path in changed_fields(resource.spec) if path.startswith(_KUBERNETES_ONLY_FIELDS[type(resource)])
    ]
