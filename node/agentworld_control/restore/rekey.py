"""Replace the validators' keys during a restore, if too many are lost or revoked to form a quorum.

Normally a new membership directory becomes active only after the current validators have committed a block that
announces it. Without their keys, no such block can be committed. A rekey directory therefore already applies to the
block that carries it (see ``agentworld_core.ledger.chain``), and needs only the signatures of governance.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Sequence

from agentworld_client.bucket.source import BucketSource
from agentworld_client.keys import generate
from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_control.restore.restore_point import RestorePoint, check_voters, last_directory
from agentworld_control.restore.unsigned_backup import find_offline_key_ids, restrict_to_party
from agentworld_core.errors import InvalidField
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import (
    DirectoryChanges,
    find_member,
    is_quorum,
    key_entry,
    next_directory,
    revoked_key,
    usable_governance,
)
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.omitted import repeated_revocations
from agentworld_core.membership.rotation import KeyRing
from agentworld_core.messages import MAX_REVOKED, Directory, KeyEntry, Revocation
from agentworld_core.planning.genesis import build_member
from agentworld_core.planning.topology import Topology
from agentworld_core.signing import Ed25519Signer
from agentworld_util.text import listing

_EMPTY_KEY = BackedUpKey(KeyRing(), {})
_NEW_KEYS = "--new-keys (spec.restore.newKeys in a manifest)"


async def prepare_restore_keys(
    source: BucketSource,
    copy: RestorePoint,
    topology: Topology,
    *,
    new_keys: bool,
    now_ms: int,
    others: Sequence[Ed25519Signer] = (),
) -> tuple[KeyBackup, Draft | None]:
    """Return the keys with which a restored world resumes, and a draft that replaces its validator keys if necessary.

    The keys come from the backups in the restore point ``copy``. ``others`` are further private keys from the user.

    If too few validator keys remain for a quorum and ``new_keys`` is set, new keys are generated. The draft is then the
    membership directory that installs them, which may still need signatures. Otherwise it is None. A party of a shared
    world never gets new keys this way.

    Raise InvalidField if the world could never commit a block with the available keys.
    """
    backup = copy.keys(topology) or KeyBackup(manifests=(), keys={}, identities={})
    last, revoked = await last_directory(source, copy), copy.revoked_key_ids
    held = backup.key_ids.union(signer.key_id for signer in others)
    peer_ids = {peer_id_of(signer.public_key) for signer in (*backup.identities.values(), *others)}
    governance = restrict_to_party(last, topology.party)
    available = held | find_offline_key_ids(copy.opened, topology.keys)
    leaked = [key.key_id for key in governance.governance if key.key_id in revoked]
    valid_count = len([key for key in usable_governance(governance, revoked) if key.key_id in available])
    replaces_governance = bool(leaked) and valid_count < governance.governance_threshold
    try:
        check_voters(last, held, topology.party)
        if replaces_governance:
            remedy = "join the world again with a new card" if topology.party else f"replace them with {_NEW_KEYS}"
            message = f"the world needs governance keys that have since been revoked: {listing(leaked)}"
            raise InvalidField(message, field="spec.governance", remedy=remedy)
        # New keys let the declared validators continue on their own, so the leaving ones do not count then.
        voters = [node.node_id for node in topology.nodes if node.votes and not (new_keys and node.leaving)]
        for directory in (copy.directory, last):
            _check_quorum(directory, topology, voters=voters, held=held, revoked=revoked, peer_ids=peer_ids)
    except InvalidField:
        if not new_keys or topology.party:
            raise
    else:
        return _without_outdated_rings(backup, topology, last), None
    successors = None
    if replaces_governance:
        backup, successors = _replace_governance(backup, topology, revoked)
    omitted, room = copy.omitted, MAX_REVOKED - len(repeated_revocations(last))
    unlisted = [item for item in copy.ordered_revocations if item.key_id not in omitted][:room]
    return rekey_validators(
        backup, topology, last, now_ms=now_ms, others=others, governance=successors, revocations=unlisted
    )


def _check_quorum(
    directory: Directory,
    topology: Topology,
    *,
    voters: Collection[str],
    held: Collection[str],
    revoked: Collection[str],
    peer_ids: Collection[str],
) -> None:
    """Raise InvalidField unless a quorum can vote. The members of other parties are assumed to be able to."""
    absent: dict[str, list[str]] = {}
    for member in restrict_to_party(directory, topology.party).members:
        valid_ids = [key.key_id for key in member.keys if key.key_id not in revoked]
        if member.member_id not in voters:
            cause = "not a voting validator in the manifests"
        elif not valid_ids:
            cause = "the key has since been revoked"
        elif not any(key_id in held for key_id in valid_ids):
            cause = "the key is missing"
        elif len(directory.members) > 1 and member.peer_id and member.peer_id not in peer_ids:
            cause = "the network identity is missing"  # the other members would drop its votes
        else:
            continue
        absent.setdefault(cause, []).append(member.member_id)
    if is_quorum(directory, {member.member_id for member in directory.members}.difference(*absent.values())):
        return
    causes = " and ".join(f"{listing(names)} ({cause})" for cause, names in absent.items())
    remedy = "supply the missing manifests, keys or identities"
    if not topology.party:
        remedy = f"use {_NEW_KEYS} to continue with the declared validators and new keys, or {remedy}"
    raise InvalidField(f"no block can be committed without {causes}", field="spec.validators", remedy=remedy)


def _without_outdated_rings(backup: KeyBackup, topology: Topology, directory: Directory) -> KeyBackup:
    """Drop the key rings that have only retired keys, which the control plane would otherwise put back into use."""
    keys = dict(backup.keys)
    for node in topology.members:
        member, newest = find_member(directory, node.node_id), keys.get(node.key, _EMPTY_KEY).ring.newest
        if member and newest and all(key.generation > newest.generation for key in member.keys):
            del keys[node.key]
    return dataclasses.replace(backup, keys=keys)


def _replace_governance(
    backup: KeyBackup, topology: Topology, revoked: Collection[str]
) -> tuple[KeyBackup, list[KeyEntry]]:
    """Choose an unrevoked key for each of the World's governance keys. Return the extended backup, and these keys."""
    keys, entries = dict(backup.keys), []
    for name in topology.governance_keys:
        key, spec = keys.get(name, _EMPTY_KEY), topology.key(name).spec
        entry = key.ring.newest
        generation = entry.generation + 1 if entry else spec.generation
        if spec.public_key:
            declared = key_entry(bytes.fromhex(spec.public_key), generation)
            entry = key.ring.by_id(declared.key_id) or declared
            if entry.key_id in revoked:
                remedy = f"set a new public key in MembershipKey {name}"
                raise InvalidField("has been revoked", field="spec.publicKey", value=spec.public_key, remedy=remedy)
            key = key.with_public_key(entry, spec.generation)
        elif entry is None or entry.key_id in revoked:
            signer = generate()
            entry = key_entry(signer.public_key, generation)
            key = key.with_signer(entry, spec.generation, signer)
        keys[name] = BackedUpKey(dataclasses.replace(key.ring, active_key_id=entry.key_id), key.signers)
        entries.append(entry)
    return dataclasses.replace(backup, keys=keys), entries


def rekey_validators(
    kept: KeyBackup,
    topology: Topology,
    last: Directory,
    *,
    now_ms: int,
    others: Sequence[Ed25519Signer] = (),
    governance: Sequence[KeyEntry] | None = None,
    revocations: Sequence[Revocation] = (),
) -> tuple[KeyBackup, Draft]:
    """Generate a new key for each validator, and draft the membership directory that lists only these keys.

    ``last`` is the world's latest directory. Return the key backup with the new keys added, and the draft. The draft is
    signed with the governance keys in the backup and in ``others``; ``Draft.missing`` names any further required
    signers. ``governance`` replaces the governance keys too. The draft lists the ``revocations``, which the nodes could
    not verify otherwise if later governance keys have signed them.
    """
    keys = dict(kept.keys)
    identities = dict(kept.identities)
    members = []
    for name in topology.governance_keys:
        public_key = topology.key(name).spec.public_key
        for entry in last.governance:
            if entry.public_key.hex() == public_key and not keys.get(name, _EMPTY_KEY).ring.generations:
                asked = {entry.generation: entry.generation}
                ring = KeyRing(generations=(entry,), asked=asked, active_key_id=entry.key_id)
                keys[name] = BackedUpKey(ring, {})  # the private key is held offline
    for node in topology.members:
        previous_key = keys.get(node.key, _EMPTY_KEY)
        member = find_member(last, node.node_id)
        used = [entry.generation for entry in (*previous_key.ring.generations, *(member.keys if member else ()))]
        signer = generate()
        identity = identities.setdefault(node.node_id, generate())
        entry = key_entry(signer.public_key, max(used, default=0) + 1)
        extended = previous_key.with_signer(entry, topology.key(node.key).spec.generation, signer)
        keys[node.key] = extended.signing_with([entry.key_id])
        members.append(build_member(node, peer_id_of(identity.public_key), (entry,)))
    changes = DirectoryChanges(
        members=members,
        governance=governance,
        governance_threshold=topology.world.spec.governance.threshold if governance else None,
        revoked=[revoked_key(statement) for statement in revocations],
        reason="the validators have lost their keys",
    )
    directory = dataclasses.replace(next_directory(last, changes, now_ms=now_ms), activation_delay=0)
    governance_ids = [entry.key_id for entry in (*last.governance, *directory.governance)]
    held = [*others, *(signer for key in keys.values() for signer in key.signers.values())]
    signers = {signer.key_id: signer for signer in held if signer.key_id in governance_ids}
    draft = functools.reduce(Draft.signed, signers.values(), Draft(document=directory, current=last))
    return dataclasses.replace(kept, keys=keys, identities=identities), draft
