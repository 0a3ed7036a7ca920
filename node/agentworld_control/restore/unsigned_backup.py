"""What counts of copies of the keys that governance has not signed: the keys that a signed directory names.

Releases before this one signed none, and where people keep governance keys elsewhere the home of a world cannot sign.
Anybody who writes to the bucket may have made such a copy. So names, weights and members come from the directory, and
no manifest of the copy counts, with its images and recipients.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_core.manifests.resources import API_VERSION
from agentworld_core.membership.rotation import KeyRing
from agentworld_core.messages import Directory, KeyEntry
from agentworld_core.planning.topology import EFFECTIVE_ROLES, Topology
from agentworld_core.signing import Ed25519Signer


def select_listed_keys(copies: Sequence[KeyBackup], directory: Directory, topology: Topology) -> KeyBackup:
    """Returns the keys of a directory under the names that they have here, with the private halves that copies hold.

    A private key proves itself, as the directory has its id. Whose it is no copy may say: a validator that writes to
    the bucket could pass off its own key as one of governance.
    """
    signers = {item.key_id: item for copy in copies for key in copy.keys.values() for item in key.signers.values()}
    governance = _governance(copies, directory, topology)
    entries: dict[str, tuple[KeyEntry, ...]] = {name: (entry,) for name, entry in governance.items()}
    names = {node.node_id: node.key for node in topology.members}
    entries |= {names.get(member.member_id, member.member_id): member.keys for member in directory.members}
    asked = {key.name: key.spec.generation for key in topology.keys}
    keys = {name: _with_halves(found, signers, asked=asked.get(name, 1)) for name, found in entries.items()}
    named = KeyBackup(manifests=build_missing_manifests(copies, directory, topology), keys=keys, identities={})
    return named.completed([dataclasses.replace(copy, keys={}) for copy in copies], directory)


def _with_halves(entries: Sequence[KeyEntry], signers: Mapping[str, Ed25519Signer], *, asked: int) -> BackedUpKey:
    ordered = tuple(sorted(entries, key=lambda entry: entry.generation))
    ring = KeyRing(
        generations=ordered,
        asked={entry.generation: asked for entry in ordered},
        active_key_id=ordered[-1].key_id if ordered else "",
    )
    return BackedUpKey(ring, {item.generation: signers[item.key_id] for item in ordered if item.key_id in signers})


def _governance(copies: Sequence[KeyBackup], directory: Directory, topology: Topology) -> dict[str, KeyEntry]:
    """Returns the governance keys of a directory, which does not say whose they are, by name of the MembershipKey.

    A manifest may give the public key. Otherwise a copy may say it, as all of them count the same.
    """
    public_keys = {key.spec.public_key: key.name for key in topology.keys if key.spec.public_key}
    found, rest = dict[str, KeyEntry](), []
    for entry in directory.governance:
        owner = public_keys.get(entry.public_key.hex()) or _named_in(copies, entry)
        if owner in topology.governance_keys and owner not in found:
            found[owner] = entry
        else:
            rest.append(entry)
    unassigned_names = [name for name in topology.governance_keys if name not in found]
    return found | dict(zip(unassigned_names, rest, strict=False))


def _named_in(copies: Sequence[KeyBackup], entry: KeyEntry) -> str:
    rings = ((name, key.ring) for copy in copies for name, key in copy.keys.items())
    return next((name for name, ring in rings if ring.by_id(entry.key_id) is not None), "")


def build_world_manifest(copies: Sequence[KeyBackup], directory: Directory) -> dict[str, Any]:
    """Returns the manifest of a World of which only the directory is known: all else is as by default."""
    names = [_named_in(copies, entry) for entry in directory.governance]
    if "" in names or len(set(names)) < len(names):
        names = [f"{directory.world_id}-governance-{number}" for number, _ in enumerate(names)]
    governance = {"keys": names, "threshold": directory.governance_threshold}
    consensus, validators = {"faultModel": directory.fault_model}, {"replicas": 0}
    return _manifest("World", directory.world_id, validators=validators, consensus=consensus, governance=governance)


def build_missing_manifests(
    copies: Sequence[KeyBackup], directory: Directory, topology: Topology
) -> list[dict[str, Any]]:
    """Returns manifests for the members and governance keys of a directory that no manifest of a person declares.

    A member that is named like a replica is not wanted any more where the World asks for fewer.
    """
    world = topology.world
    known = [node.node_id for node in topology.nodes]
    replica_pattern = rf"{re.escape(world.name)}-\d+"
    made = []
    for item in directory.members:
        is_replica = bool(world.spec.validators.replicas and re.fullmatch(replica_pattern, item.member_id))
        if item.member_id not in known and not is_replica:
            roles = [role for role in item.roles if role in EFFECTIVE_ROLES]
            made.append(_manifest("Validator", item.member_id, world=world.name, weight=item.weight, roles=roles))
    held = {key_id for copy in copies for key_id in copy.key_ids}
    declared = [key.name for key in topology.keys]
    for name, entry in _governance(copies, directory, topology).items():
        if name not in declared:
            elsewhere = {"publicKey": entry.public_key.hex(), "generation": entry.generation}
            spec = {} if entry.key_id in held else elsewhere
            made.append(_manifest("MembershipKey", name, world=world.name, purpose="Governance", **spec))
    return made


def _manifest(kind: str, name: str, **spec: Any) -> dict[str, Any]:
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}
