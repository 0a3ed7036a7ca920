"""Restore keys from key backups that governance has not signed.

A backup is unsigned if an older release wrote it, or if the governance keys are held offline. Anyone with write access
to the bucket can forge one. We therefore take only the keys that the signed membership directory lists, and take names,
weights and members from the directory too. The backup's manifests, which name container images and backup recipients,
are ignored.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_core.manifests.resources import API_VERSION, MembershipKey, Resource
from agentworld_core.membership.parties import addresses_of, governance_keys, members_by_party, party_of_id
from agentworld_core.membership.rotation import KeyRing
from agentworld_core.messages import Directory, KeyEntry
from agentworld_core.planning.topology import EFFECTIVE_ROLES, Topology
from agentworld_core.signing import Ed25519Signer, key_id_of

_MAX_JOIN_PEERS = 64


def restrict_to_party(directory: Directory, party: str) -> Directory:
    """Return the directory with only the members and the governance key of a party, or all of it without a party."""
    if not party:
        return directory
    key_id = governance_keys(directory).get(party)
    governance = tuple(key for key in directory.governance if key.key_id == key_id)
    members = members_by_party(directory).get(party, ())
    return dataclasses.replace(directory, members=members, governance=governance, governance_threshold=1)


def find_offline_key_ids(copies: Sequence[KeyBackup], resources: Iterable[Resource]) -> set[str]:
    """Return the IDs of the keys that are held offline, according to a manifest or to a key ring without secrets."""
    public_keys = [item.spec.public_key for item in resources if isinstance(item, MembershipKey)]
    rings = [key.ring for backup in copies for key in backup.keys.values() if not key.signers]
    recorded = {entry.key_id for ring in rings for entry in (ring.active, ring.newest) if entry}
    return recorded.union(key_id_of(bytes.fromhex(text)) for text in public_keys if text)


def select_listed_keys(copies: Sequence[KeyBackup], directory: Directory, topology: Topology) -> KeyBackup:
    """Build a key backup that holds only the keys in the membership directory, with private keys from ``copies``.

    ``copies`` are untrusted backups. A private key can be verified, because the directory lists its ID. Its role must
    come from the directory too, because a validator with write access to the bucket could otherwise pass off its own
    key as a governance key. The result uses the MembershipKey names of ``topology``.
    """
    signers = {item.key_id: item for backup in copies for key in backup.keys.values() for item in key.signers.values()}
    governance = _assign_governance_keys(copies, directory, topology)
    entries: dict[str, tuple[KeyEntry, ...]] = {name: (entry,) for name, entry in governance.items()}
    names = {node.node_id: node.key for node in topology.nodes if node.votes}
    entries |= {names.get(member.member_id, member.member_id): member.keys for member in directory.members}
    spec_generations = {key.name: key.spec.generation for key in topology.keys}
    keys = {}
    for name, key_entries in entries.items():
        asked = max(spec_generations.get(name, 1), _find_asked_generation(copies, name, key_entries))
        keys[name] = _with_private_keys(key_entries, signers, asked=asked)
    listed = KeyBackup(manifests=build_missing_manifests(copies, directory, topology), keys=keys, identities={})
    return listed.completed([dataclasses.replace(backup, keys={}) for backup in copies], directory)


def _find_asked_generation(copies: Sequence[KeyBackup], name: str, entries: Sequence[KeyEntry]) -> int:
    """Return the ``spec.generation`` that the untrusted backups record for a key, but at most its listed generation."""
    newest = max((entry.generation for entry in entries), default=1)
    claims = [backup.keys[name].ring.asked.get(newest, 1) for backup in copies if name in backup.keys]
    return min(max(claims, default=1), newest)


def _with_private_keys(entries: Sequence[KeyEntry], signers: Mapping[str, Ed25519Signer], *, asked: int) -> BackedUpKey:
    """Build the backup of one MembershipKey from its public keys (``entries``) and the matching private keys.

    ``signers`` has private keys by key ID. The newest generation becomes the signing key. ``asked`` is recorded as the
    ``spec.generation`` for which the keys were created.
    """
    ordered = tuple(sorted(entries, key=lambda entry: entry.generation))
    ring = KeyRing(
        generations=ordered,
        asked={entry.generation: asked for entry in ordered},
        active_key_id=ordered[-1].key_id if ordered else "",
    )
    return BackedUpKey(ring, {item.generation: signers[item.key_id] for item in ordered if item.key_id in signers})


def _assign_governance_keys(
    backups: Sequence[KeyBackup], directory: Directory, topology: Topology
) -> dict[str, KeyEntry]:
    """Assign the directory's governance keys to MembershipKey names, which the directory itself does not record.

    A manifest with the same public key decides first, and then the name in a backup. An untrusted name is harmless
    here, because all governance keys have equal weight. The remaining keys get the remaining names in order. A key
    that the World has since replaced with another MembershipKey gets a name of its own.
    """
    public_keys = {key.spec.public_key: key.name for key in topology.keys if key.spec.public_key}
    names = {*topology.governance_keys, *(key.name for key in topology.keys if key.spec.purpose == "Governance")}
    assigned, unassigned_keys = dict[str, KeyEntry](), []
    for entry in directory.governance:
        owner = public_keys.get(entry.public_key.hex()) or _name_in_backups(backups, entry)
        if owner in names and owner not in assigned:
            assigned[owner] = entry
        else:
            unassigned_keys.append(entry)
    with_other_keys = {*public_keys.values(), *(name for backup in backups for name in backup.keys)}
    for entry in unassigned_keys:
        taken = {*assigned, *with_other_keys} if _name_in_backups(backups, entry) else set(assigned)
        free_names = (name for name in topology.governance_keys if name not in taken)
        assigned[next(free_names, f"former-governance-{entry.key_id[:12]}")] = entry
    return assigned


def _name_in_backups(backups: Sequence[KeyBackup], entry: KeyEntry) -> str:
    """Return the MembershipKey name under which a backup lists this key, or an empty string if none does."""
    rings = ((name, key.ring) for backup in backups for name, key in backup.keys.items())
    return next((name for name, ring in rings if ring.by_id(entry.key_id) is not None), "")


def build_world_manifest(copies: Sequence[KeyBackup], directory: Directory) -> dict[str, Any]:
    """Build a World manifest from a membership directory alone, with defaults for all settings that it does not record.

    The backups in ``copies`` provide only the names of the governance keys.
    """
    names = [_name_in_backups(copies, entry) for entry in directory.governance]
    if "" in names or len(set(names)) < len(names):
        names = [f"{directory.world_id}-governance-{number}" for number, _ in enumerate(names)]
    governance = {"keys": names, "threshold": directory.governance_threshold}
    consensus, validators = {"faultModel": directory.fault_model}, {"replicas": 0}
    return _manifest("World", directory.world_id, validators=validators, consensus=consensus, governance=governance)


def build_party_manifest(
    copies: Sequence[KeyBackup], directory: Directory, *, party: str, genesis_hash: str
) -> dict[str, Any]:
    """Build the World manifest of one party from the membership directory of a shared world."""
    addresses = addresses_of(directory)
    own = itertools.takewhile(bool, (addresses.get(f"{party}-{number}") for number in itertools.count()))
    peers = sorted({address for member_id, address in addresses.items() if party_of_id(member_id) != party})
    join = {"genesisHash": genesis_hash, "addresses": list(own), "peers": peers[:_MAX_JOIN_PEERS]}
    spec = build_world_manifest(copies, restrict_to_party(directory, party))["spec"]
    return _manifest("World", party, **spec, worldId=directory.world_id, join=join)


def build_missing_manifests(
    copies: Sequence[KeyBackup], directory: Directory, topology: Topology
) -> list[dict[str, Any]]:
    """Build manifests for the directory's members and governance keys that the user's manifests do not declare.

    If the World has replicas, a member that is named like a replica is skipped, because the user has scaled it away.
    """
    world = topology.world
    declared_node_ids = [node.node_id for node in topology.nodes]
    replica_pattern = rf"{re.escape(world.name)}-\d+"
    manifests = []
    for member in directory.members:
        is_replica = bool(world.spec.validators.replicas and re.fullmatch(replica_pattern, member.member_id))
        if member.member_id not in declared_node_ids and not is_replica:
            roles = [role for role in member.roles if role in EFFECTIVE_ROLES]
            manifests.append(
                _manifest("Validator", member.member_id, world=world.name, weight=member.weight, roles=roles)
            )
    held = {key_id for backup in copies for key_id in backup.key_ids}
    declared = [key.name for key in topology.keys]
    for name, entry in _assign_governance_keys(copies, directory, topology).items():
        if name not in declared:
            offline_spec = {"publicKey": entry.public_key.hex(), "generation": entry.generation}
            spec = {} if entry.key_id in held else offline_spec
            manifests.append(_manifest("MembershipKey", name, world=world.name, purpose="Governance", **spec))
    return manifests


def _manifest(kind: str, name: str, **spec: Any) -> dict[str, Any]:
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}
