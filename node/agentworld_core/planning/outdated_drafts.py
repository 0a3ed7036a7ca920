"""Compare a membership directory that waits for signatures with the manifests.

Key holders may take days to sign, and the user may take the edit back meanwhile. The control plane does not replace the
draft, because a signed copy may already exist elsewhere. It tells the user to delete the draft instead.
A party of a shared world cannot do even that, because the other parties have the draft with its signature.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from agentworld_core.membership.directory import find_member
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import members_by_party
from agentworld_core.messages import Directory, KeyEntry
from agentworld_core.planning.membership import MembershipInputs


def find_unwanted_changes(inputs: MembershipInputs, draft: Draft, *, peer_ids: Mapping[str, str]) -> tuple[str, ...]:
    """Return a phrase for each change in a draft that the manifests do not ask for.

    A draft that makes only a part of the requested changes is not outdated, because the next one makes the rest.
    ``peer_ids`` are the stored network identities, by validator name.
    """
    document = draft.document
    if not isinstance(document, Directory):
        return ()
    if not draft.is_shared:
        return (*_member_changes(inputs, document, peer_ids), *_governance_changes(inputs, document))
    # Administrators also sign changes that are in no manifest. Only the manifests add a party's own validators.
    known = {*(node.node_id for node in inputs.topology.members), *(item.member_id for item in inputs.current.members)}
    own = members_by_party(document).get(inputs.topology.party, ())
    is_party = inputs.topology.party in members_by_party(inputs.current)
    is_ours = is_party and any(key.key_id in draft.signer_key_ids for key in _own_governance_keys(inputs))
    return tuple(f"adds {member.member_id}" for member in own if is_ours and member.member_id not in known)


def _own_governance_keys(inputs: MembershipInputs) -> list[KeyEntry]:
    rings = [inputs.rings[name] for name in inputs.topology.governance_keys if name in inputs.rings]
    return [key for ring in rings for key in ring.generations]


def _member_changes(inputs: MembershipInputs, draft: Directory, peer_ids: Mapping[str, str]) -> Iterator[str]:
    wanted = {node.node_id: node for node in inputs.topology.members}
    for member in inputs.current.members:
        if member.member_id in wanted and find_member(draft, member.member_id) is None:
            yield f"removes {member.member_id}"
    for member in draft.members:
        name, before = member.member_id, find_member(inputs.current, member.member_id)
        node = wanted.get(name)
        if node is None:
            if before is None:
                yield f"adds {name}"
            continue
        ring = inputs.rings.get(node.key)
        new_keys = [key for key in member.keys if before is None or key not in before.keys]
        if ring is not None and any(ring.by_id(key.key_id) is None for key in new_keys):
            yield f"gives {name} a key that it does not have"
        elif member.peer_id not in (before and before.peer_id, peer_ids.get(node.name, member.peer_id)):
            yield f"gives {name} a network identity that it does not have"
        if member.weight not in (before and before.weight, node.weight):
            yield f"gives {name} the weight {member.weight}"
        if member.roles not in (before and before.roles, node.roles):
            yield f"gives {name} the roles {', '.join(member.roles)}"


def _governance_changes(inputs: MembershipInputs, draft: Directory) -> Iterator[str]:
    current, spec, names = inputs.current, inputs.topology.world.spec, inputs.topology.governance_keys
    if draft.governance_threshold not in (current.governance_threshold, spec.governance.threshold):
        yield f"sets the governance threshold to {draft.governance_threshold}"
    if draft.fault_model not in (current.fault_model, spec.consensus.fault_model):
        yield f"sets the fault model to {draft.fault_model}"
    if draft.rules > max(current.rules, inputs.genesis_rules, spec.governance.rules or 0):
        yield f"upgrades to protocol version {draft.rules}"
    if any(name not in inputs.rings for name in names):
        return  # a key is lost, so its generations are unknown
    owners = {key.key_id: name for name in names for key in inputs.rings[name].generations}
    for key in draft.governance:
        if key not in current.governance and key.key_id not in owners:
            yield f"adds the governance key {key.key_id}"
    revoked = {entry.key_id for entry in inputs.revoked}
    remaining = {owners.get(key.key_id) for key in draft.governance}
    for key in current.governance:
        if key.key_id in owners and key.key_id not in revoked and owners[key.key_id] not in remaining:
            yield f"removes the governance key {owners[key.key_id]}"
