"""Find the MembershipKeys whose trusted private keys a backend no longer has, and ask it to recover them."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from agentworld_control.backend import Backend
from agentworld_control.signature_collector import governance_names
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import find_member, is_shared
from agentworld_core.membership.parties import governance_keys
from agentworld_core.messages import Directory, KeyEntry
from agentworld_core.planning.membership import keys_in_use
from agentworld_core.planning.topology import NodePlan, Topology

_PARTY_NAME_TAKEN_REMEDY = (
    "restore the key from a backup, or ask the other parties to admit a new card with --replace. If this control plane"
    " has never been the party {party}, the name is already taken and you must choose another party name"
)


async def recover_keys(
    backend: Backend,
    topology: Topology,
    current: Directory,
    *,
    revoked: Collection[str],
    remote_members: Collection[str],
) -> tuple[tuple[str, InvalidField], ...]:
    """Ask the backend to recover lost private keys, and return a (MembershipKey name, error) pair for each failure.

    A local Validator whose ID belongs to a remote member is reported as an error too.
    """
    keys = {key.name: key for key in keys_in_use(topology)}
    validators = [node for node in topology.nodes if node.kind == "validator"]
    errors = [(node.key, _member_id_taken_error(node.node_id)) for node in validators if node.node_id in remote_members]
    local = [node for node in validators if node.node_id not in remote_members]
    for name, trusted in _find_lost_keys(backend, topology, current, local, revoked).items():
        try:
            await backend.recover(keys[name], trusted)
        except InvalidField as error:
            if is_shared(current) and name in topology.governance_keys:
                error.remedy = _PARTY_NAME_TAKEN_REMEDY.format(party=topology.party)
                errors.append((name, _find_party_key_elsewhere(backend, topology, name, trusted[0]) or error))
            else:
                errors.append((name, error))
    return tuple(errors)


def _find_party_key_elsewhere(backend: Backend, topology: Topology, name: str, key: KeyEntry) -> InvalidField | None:
    """Return an error if the party's governance key is not lost, but belongs to another MembershipKey."""
    holder = governance_names(backend, topology)[0].get(key.key_id, name)
    if holder == name:
        return None
    return InvalidField(
        f"names {name}, but the party's governance key belongs to {holder}, and a party cannot switch",
        field="spec.governance.keys",
        remedy=f"revert that edit. To replace the key, increment spec.generation of {holder}",
    )


def _find_lost_keys(
    backend: Backend, topology: Topology, current: Directory, validators: Iterable[NodePlan], revoked: Collection[str]
) -> dict[str, list[KeyEntry]]:
    """Return the MembershipKeys for which the backend has none of the private keys that the directory trusts.

    Each name maps to the trusted public keys, newest first.
    """
    lost = {}
    for node in validators:
        member = find_member(current, node.node_id)
        trusted = [key for key in member.keys if key.key_id not in revoked] if member is not None else []
        held = [signer.key_id for signer in backend.signers(node.key).values()]
        if not any(key.key_id in held for key in trusted):
            lost[node.key] = trusted
    lost |= _find_lost_governance_keys(backend, topology, current, revoked)
    newest_first = {name: sorted(keys, key=lambda key: -key.generation) for name, keys in lost.items()}
    return {name: keys for name, keys in newest_first.items() if keys}


def _find_lost_governance_keys(
    backend: Backend, topology: Topology, current: Directory, revoked: Collection[str]
) -> dict[str, list[KeyEntry]]:
    """Return the names of the lost governance MembershipKeys, each with the public keys that it may have had.

    A loss is not reported while enough keys remain to reach the signature threshold, because these can authorize
    replacements. In a shared world only this party's key is checked.

    The membership directory does not record which MembershipKey a governance key belongs to. A lost key is
    attributed to the MembershipKey that last signed with it. If there is none, it is a candidate for every
    MembershipKey without a key.
    """
    names, _ = governance_names(backend, topology)
    trusted = [key for key in current.governance if key.key_id not in revoked]
    unknown = [key for key in trusted if key.key_id not in names]
    if is_shared(current):
        party_key_id = governance_keys(current).get(topology.party)
        name = topology.governance_keys[0]
        held = [signer.key_id for signer in backend.signers(name).values()]
        return {name: [key for key in trusted if key.key_id == party_key_id and party_key_id not in held]}
    if len(trusted) - len(unknown) >= current.governance_threshold:
        return {}
    names_with_key = {names[key.key_id] for key in trusted if key not in unknown}
    in_use = {key.name for key in keys_in_use(topology)}
    rings = {name: backend.ring(name) for name in topology.governance_keys if name in in_use}
    unattributed = [key for key in unknown if all(key.key_id != ring.active_key_id for ring in rings.values())]
    lost = {}
    for name, ring in rings.items():
        is_new = not ring.active_key_id and bool(ring.generations)  # created, but it has never signed
        if name in names_with_key or is_new:
            continue
        last_active = [key for key in unknown if key.key_id == ring.active_key_id]
        lost[name] = last_active or unattributed
    return lost


def _member_id_taken_error(member_id: str) -> InvalidField:
    """Build the error for a Validator manifest whose ID belongs to a member that another party or backend runs."""
    remedy = (
        "give this Validator another ID. If the member was managed by this control plane, and its keys and network"
        f" identity are lost, remove the member first: agentworld governance prepare remove {member_id}"
    )
    return InvalidField(
        f"member {member_id} is managed by another party or control plane, so no key is created for it", remedy=remedy
    )
