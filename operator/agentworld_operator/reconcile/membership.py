"""Reconcile steps for keys, network identities and the membership directory.

A validator has a signing key for its votes, and a network identity (its peer id) for its connections. The membership
directory lists both. Rotations, revocations and changes of members are implemented in ``agentworld_control``, which
the supervisor for a single machine uses too.
"""

from __future__ import annotations

import dataclasses

from agentworld_client.nodes.status import height_to_have
from agentworld_control.membership import reconcile_membership
from agentworld_control.membership_result import MembershipResult, Observation
from agentworld_control.party import build_card
from agentworld_core.errors import InvalidField
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import find_member
from agentworld_core.messages import Directory
from agentworld_core.planning.member_changes import explain_missing_quorum
from agentworld_core.planning.revocations import members_with_valid_key
from agentworld_operator.plan.observation import NodeObservation
from agentworld_operator.plan.services import services_without_address
from agentworld_operator.reconcile.backend import key_id_in, keys_in
from agentworld_operator.reconcile.cleanup import with_forced_removal
from agentworld_operator.reconcile.genesis import GenesisResult
from agentworld_operator.reconcile.poll import NodeReports
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import name_of


async def ensure_first_keys(scope: WorldScope, *, acting: bool) -> dict[str, InvalidField]:
    """Create the keys and identities of a new World, and load the existing identities. Return the errors by resource.

    Nothing is created unless ``acting`` is true. Once the World has had a genesis, a missing key or identity may be one
    that the nodes trust, so replacing it is left to ``advance_membership`` and ``repair_identities``.
    """
    backend, is_new = scope.backend, not scope.was_initialized
    errors = {f"MembershipKey {name}": keys.problems[0] for name, keys in backend.stored_keys.items() if keys.problems}
    if acting and is_new:
        missing_keys = [key for key in scope.topology.keys if not backend.stored_keys[key.name].keys]
        for key in missing_keys:
            try:
                await backend.make_key(key, key.spec.generation)
            except InvalidField as error:
                errors[f"MembershipKey {key.name}"] = error
    for validator in scope.topology.validators:
        has_secret = objects.identity_secret(validator.name) in scope.applier.owned("Secret")
        if has_secret or validator.spec.identity.secret_ref is not None or (acting and is_new):
            try:
                await backend.ensure_identity(validator)
            except InvalidField as error:
                errors[f"Validator {validator.name}"] = error
    return errors


async def advance_membership(
    scope: WorldScope, genesis_result: GenesisResult, reports: NodeReports, *, acting: bool
) -> MembershipResult:
    """Find the active membership directory, and advance rotations, revocations and member changes by one step.

    Nothing is changed unless ``acting`` is true.
    """
    # A node below this height may know only outdated members. After a restore with new keys, the directory with these
    # keys becomes active with the first new block.
    min_height, rekey = scope.recorded_height, scope.rekey
    if rekey.directory:
        min_height = max(min_height, rekey.height + 1)
    membership_input = Observation(
        topology=with_forced_removal(scope),
        genesis=genesis_result.genesis,
        statuses=reports.statuses,
        peer_ids=scope.backend.peer_ids,
        now_ms=scope.now_ms,
        members_known_at=height_to_have(min_height, reports.statuses.values(), scope.world.metadata.annotations),
        kept_key_ids=kept_key_ids(scope),
        refuses_replaced_identities=True,
        log_prefix=f"world {scope.qualified_name}: ",
        unknown_key_ids=[
            key_id
            for key in scope.snapshot.raw_keys.values()
            for key_id in (key.get("status") or {}).get("unknownKeyIds") or ()
        ],
        archived_key_ids=[
            key_id
            for key in scope.snapshot.raw_keys.values()
            for key_id in (key.get("status") or {}).get("archivedKeyIds") or ()
        ],
    )
    previous = scope.context.membership.get(genesis_result.genesis_hash)
    known_refusals = len(scope.applier.refused)
    result = await reconcile_membership(scope.backend, membership_input, acting=acting, before=previous)
    if len(scope.applier.refused) > known_refusals:
        # An immediate follow-up would repeat the rejected write every second, for as long as a quota is full.
        result = dataclasses.replace(result, moved=False)
    if result.directory is not None:
        scope.context.membership[genesis_result.genesis_hash] = result
    return result


def kept_key_ids(scope: WorldScope) -> list[str]:
    """Return the ids of the keys that the validators' key directories mark as active, also of removed validators."""
    return [key_id_in(secret, "active") for secret in scope.applier.owned("Secret").values()]


def build_party_card(scope: WorldScope) -> str | None:
    """Return the signed card with which a party of a shared world introduces itself to the other parties.

    Return None if the World is not a party, or if a key, an identity or an address is still missing.
    """
    if not scope.topology.party or services_without_address(scope.topology):
        return None
    card = build_card(scope.backend, scope.topology, scope.backend.identities)
    return None if card is None else card.text()


async def repair_identities(scope: WorldScope, nodes: NodeObservation) -> dict[str, InvalidField]:
    """Create the missing network identities of validators. Return the errors by resource. The genesis must exist.

    Members accept messages only from the identities in the membership directory, so a new identity works only after the
    other members have voted it in. If they have no quorum without this validator, its old identity must be restored.
    """
    await _destroy_replaced_identities(scope, nodes.membership)
    directory, peer_ids = nodes.membership.in_force, scope.backend.peer_ids
    # If the active directory is unknown, we fall back to the first one, which any block may have replaced.
    may_be_outdated = directory is None and nodes.reached > 0
    if directory is None:
        assert nodes.genesis is not None
        directory = nodes.genesis.directory
    accepted_ids = _accepted_members(scope, nodes, directory)
    errors: dict[str, InvalidField] = {}
    for name, node in scope.validators.items():
        member, stored_peer_id = find_member(directory, node.node_id), peer_ids.get(name)
        if stored_peer_id and (may_be_outdated or member is None or member.peer_id == stored_peer_id):
            continue
        other_ids = [member_id for member_id in accepted_ids if member_id != node.node_id]
        required_peer_id = ""
        if member is not None and len(directory.members) > 1 and explain_missing_quorum(directory, present=other_ids):
            required_peer_id = member.peer_id
        try:
            await scope.backend.ensure_identity(scope.topology.validator(name), lost=required_peer_id)
        except InvalidField as error:
            errors[f"Validator {name}"] = error
        else:
            if nodes.membership.in_force and peer_ids.get(name) in nodes.membership.history.replaced:
                errors[f"Validator {name}"] = InvalidField(
                    "names a network identity that has been replaced, and may have leaked",
                    field="spec.identity.secretRef",
                    remedy=f"name a Secret with the current identity of {name} or a new one, or remove the field",
                )
    return errors


async def _destroy_replaced_identities(scope: WorldScope, membership: MembershipResult) -> None:
    """Delete each generated network identity that has been replaced, so that no later edit can bring it back."""
    backend = scope.backend
    for name, node in scope.validators.items() if membership.in_force else ():
        secret = scope.applier.get_owned("Secret", objects.identity_secret(name))
        reference = scope.topology.validator(name).spec.identity.secret_ref
        if secret is None or (reference is not None and reference.name == name_of(secret)):
            continue
        if reference is None:
            peer_ids = {backend.peer_ids.get(name)}
        else:
            peer_ids = {peer_id_of(signer.public_key) for signer in keys_in(secret).values()}
        is_replaced = not peer_ids.isdisjoint(membership.history.replaced)
        if reference is not None and not membership.needs_node(node.node_id, is_running=True):
            # No directory lists this validator, so its identity is replaced as soon as its pod does not use it.
            volumes = (scope.applier.get_owned("Pod", name) or {}).get("spec", {}).get("volumes", [])
            is_mounted = any(volume.get("secret", {}).get("secretName") == name_of(secret) for volume in volumes)
            is_replaced = name in backend.peer_ids and not is_mounted
        if is_replaced and await scope.applier.try_delete(secret) and reference is None:
            del backend.peer_ids[name], backend.identities[name]


def _accepted_members(scope: WorldScope, nodes: NodeObservation, directory: Directory) -> list[str]:
    """Return the ids of the members whose messages their peers accept, and that can therefore contribute to a quorum.

    A local member counts if it uses the network identity (peer id) that the membership directory lists for it, and has
    a key there that is not revoked. A member of another party counts if it can vote now.
    """
    # A running node keeps the identity that it started with, even if its Secret has changed.
    by_name = {**scope.backend.peer_ids, **{name: status.peer_id for name, status in nodes.statuses.items()}}
    by_id = {node.node_id: by_name.get(node.name) for node in scope.topology.nodes}
    own_ids = [member.member_id for member in directory.members if by_id.get(member.member_id) == member.peer_id]
    revoked_ids = {*nodes.membership.statements, *(key.key_id for key in directory.revoked)}
    signer_ids = members_with_valid_key(directory, revoked_ids)
    return [*(member_id for member_id in own_ids if member_id in signer_ids), *nodes.present_elsewhere]
