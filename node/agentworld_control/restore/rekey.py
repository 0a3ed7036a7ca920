"""Replace the validators' keys during a restore, if too many are lost to form a quorum.

Normally a new membership directory becomes active only after the current validators have committed a block that
announces it. Without their keys, no such block can be committed. A rekey directory therefore already applies to the
block that carries it (see ``agentworld_core.ledger.chain``), and needs only the signatures of governance.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence

from agentworld_client.bucket.source import BucketSource
from agentworld_client.keys import generate
from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_control.restore.restore_point import RestorePoint, check_voters, last_directory
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import (
    DirectoryChanges,
    find_member,
    key_entry,
    missing_voters,
    next_directory,
)
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import governance_keys, members_by_party
from agentworld_core.membership.rotation import KeyRing
from agentworld_core.messages import Directory
from agentworld_core.planning.genesis import build_member
from agentworld_core.planning.topology import Topology
from agentworld_core.signing import Ed25519Signer

_EMPTY_KEY = BackedUpKey(KeyRing(), {})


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
    own_point = _restrict_to_party(copy, topology.party) if topology.party else copy
    backup = own_point.keys(topology) or KeyBackup(manifests=(), keys={}, identities={})
    held = backup.key_ids.union(signer.key_id for signer in others)
    if new_keys and not topology.party and missing_voters(copy.directory, held):
        return rekey_validators(backup, topology, await last_directory(source, copy), now_ms=now_ms, others=others)
    check_voters(copy.directory, held, topology.party)
    return backup, None


def _restrict_to_party(point: RestorePoint, party: str) -> RestorePoint:
    """Return a copy of the restore point whose directory lists only the members and governance key of one party."""
    key_id = governance_keys(point.directory).get(party)
    party_directory = dataclasses.replace(
        point.directory,
        members=members_by_party(point.directory).get(party, ()),
        governance=tuple(key for key in point.directory.governance if key.key_id == key_id),
    )
    return dataclasses.replace(point, directory=party_directory)


def rekey_validators(
    kept: KeyBackup, topology: Topology, last: Directory, *, now_ms: int, others: Sequence[Ed25519Signer] = ()
) -> tuple[KeyBackup, Draft]:
    """Generate a new key for each validator, and draft the membership directory that lists only these keys.

    ``last`` is the world's latest directory. Return the key backup with the new keys added, and the draft. The draft is
    signed with the governance keys in the backup and in ``others``; ``Draft.missing`` names any further required
    signers.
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
    changes = DirectoryChanges(members=members, reason="the validators have lost their keys")
    directory = dataclasses.replace(next_directory(last, changes, now_ms=now_ms), activation_delay=0)
    governance = [entry.key_id for entry in last.governance]
    held = [*others, *(signer for key in keys.values() for signer in key.signers.values())]
    signers = {signer.key_id: signer for signer in held if signer.key_id in governance}
    draft = functools.reduce(Draft.signed, signers.values(), Draft(document=directory, current=last))
    return dataclasses.replace(kept, keys=keys, identities=identities), draft
