"""Complete the user's manifests for a restore, from a signed key backup or else from the membership directory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control.restore.restore_point import RestorePoint
from agentworld_control.restore.unsigned_backup import (
    build_missing_manifests,
    build_party_manifest,
    build_world_manifest,
    restrict_to_party,
)
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import (
    MembershipKey,
    Resource,
    Validator,
    World,
    parse_manifest,
    without_retired_fields,
)
from agentworld_core.membership.directory import is_shared
from agentworld_core.membership.parties import governance_keys
from agentworld_core.messages import Genesis
from agentworld_core.planning.genesis import check_shared_genesis
from agentworld_core.planning.replicas import build_replica
from agentworld_core.planning.topology import IMPLIED_LABEL, Topology, plan_world
from agentworld_util.text import listing

_STOP_FIELDS = ("hibernated", "paused", "suspend")


def complete_manifests(
    point: RestorePoint, genesis: Genesis, declared: Sequence[Resource]
) -> tuple[list[Mapping[str, Any]], Topology, list[str]]:
    """Return the manifests that ``declared`` lacks, the resulting topology, and warnings.

    The topology also has the members that no manifest declares, as validators that are leaving. A restored node waits
    for every member before it votes, so they must start too.

    Raise an AgentWorldError if the result is invalid, or describes another world.
    """
    added, warnings = _select_saved(point.kept.manifests if point.kept else (), declared)
    # The user's own copy of the keys has no manifests, and so does not show that the world had a key backup.
    is_unsigned = point.kept is None and any(backup.manifests for backup in point.opened)
    if not any(isinstance(item, World) for item in (*declared, *map(parse_manifest, added))):
        if not is_unsigned:
            remedy = "pass the manifest with -f. If the bucket has a key backup, you can decrypt it with --identity"
            raise InvalidField("no World manifest was found", field="--file", remedy=f"{remedy} instead")
        added.append(_build_world(point, genesis))
    topology = _plan_topology(declared, added)
    _check_same_world(topology, genesis)
    if point.opened:
        directory = restrict_to_party(point.committed or point.directory, topology.party)
        missing = build_missing_manifests(point.opened, directory, topology)
        # Complete manifests omit a validator on purpose. A former governance key is still needed to replace itself.
        added += [item for item in missing if is_unsigned or item["kind"] == "MembershipKey"]
        topology = _plan_topology(declared, added)
    taken = {name for node in topology.nodes for name in (node.name, node.node_id)}
    if undeclared := [name for name in point.list_members(topology.party) if name not in taken]:
        topology = _plan_topology([*declared, *(build_replica(topology.world, name) for name in undeclared)], added)
    if topology.problems:
        raise topology.problems[0]
    return added, topology, [*warnings, *_warn_about_unsigned_patches(point, topology)]


def is_generated(manifest: Mapping[str, Any]) -> bool:
    """Return whether a saved manifest is that of a generated Validator or MembershipKey, which a user has edited."""
    return bool((manifest["metadata"].get("labels") or {}).get(IMPLIED_LABEL) == "true")


def _is_generated(resource: Resource) -> bool:
    return resource.metadata.labels.get(IMPLIED_LABEL) == "true"


def _warn_about_unsigned_patches(point: RestorePoint, topology: Topology) -> list[str]:
    """Name the generated resources whose latest patches are only in a backup that anyone could have written."""
    signed = point.kept.manifests if point.kept else ()
    planned: list[Resource] = [*topology.validators, *topology.keys]
    generated = [(type(item).__name__, item.name) for item in planned if _is_generated(item)]
    names = []
    for manifest in point.opened[0].manifests if point.opened else ():
        match manifest:
            case {"kind": kind, "metadata": {"name": name}} if (kind, name) in generated and manifest not in signed:
                names.append(f"{kind} {name}")
    message = (
        f"governance has not signed the newest key backup, so its patches of {listing(names)} are not restored. Repeat"
        " these patches, such as rotation schedules"
    )
    return [message] if names else []


def _select_saved(
    saved: Sequence[Mapping[str, Any]], declared: Sequence[Resource]
) -> tuple[list[Mapping[str, Any]], list[str]]:
    """Return the saved manifests that the user has not replaced, without the fields that had stopped the original.

    Retired fields are removed too, because kubectl refuses a manifest with a field that the CRD lacks.
    """
    replaced = {(type(item).__name__, item.name) for item in declared}
    world = next((item for item in declared if isinstance(item, World)), None)
    selected, warnings = list[Mapping[str, Any]](), list[str]()
    for manifest in map(without_retired_fields, saved):
        kind, name, spec = manifest["kind"], manifest["metadata"]["name"], dict(manifest["spec"] or {})
        if (kind, name) in replaced or (kind == "World" and world is not None):
            continue
        for field in _STOP_FIELDS:
            if spec.pop(field, False):
                warnings.append(f"the saved {kind} {name} had spec.{field}, which was removed so that it runs")
        selected.append({**manifest, "spec": spec})
    return selected, warnings


def _build_world(point: RestorePoint, genesis: Genesis) -> dict[str, Any]:
    directory = point.committed or point.directory
    if not is_shared(directory):
        return build_world_manifest(point.opened, directory)
    parties = [party for party, key_id in governance_keys(directory).items() if key_id in point.key_ids]
    if len(parties) != 1:
        message = f"the key backups have the governance keys of {' and '.join(parties) or 'no party'}"
        raise InvalidField(message, field="--file", remedy="pass the World manifest of your party with -f")
    return build_party_manifest(point.opened, directory, party=parties[0], genesis_hash=genesis_hash(genesis))


def _plan_topology(declared: Sequence[Resource], added: Sequence[Mapping[str, Any]]) -> Topology:
    resources = [*declared, *map(parse_manifest, added)]
    world, *others = [item for item in resources if isinstance(item, World)]
    if others:
        raise InvalidField("contains several Worlds", field="--file", remedy="pass only the World to restore")
    validators = [item for item in resources if isinstance(item, Validator)]
    return plan_world(world, validators, [item for item in resources if isinstance(item, MembershipKey)])


def _check_same_world(topology: Topology, genesis: Genesis) -> None:
    spec = topology.world.spec
    if spec.world_id != genesis.world_id:
        message, remedy = "does not match the world in the bucket", f"use {genesis.world_id}"
        raise InvalidField(message, field="spec.worldId", value=spec.world_id, remedy=remedy)
    if not is_shared(genesis.directory):
        if spec.join is not None:
            raise InvalidField("is set, but this world has no parties", field="spec.join", remedy="remove it")
        return
    if spec.join is None or not spec.join.genesis_hash:
        remedy = f"set it to {genesis_hash(genesis)}, and name the World after your party"
        raise InvalidField("is required for a party of a shared world", field="spec.join.genesisHash", remedy=remedy)
    check_shared_genesis(genesis, world_id=spec.world_id, pinned=spec.join.genesis_hash)
