"""Build the two documents with which parties join a shared world: the card and the invitation.

A party's card lists its public keys and validators, so that the other parties can admit it. An invitation tells a new
party which genesis to fetch, and from which peers. Its grant makes these peers admit the new party's validators.

Every control plane of a shared world keeps these guarantees:

1. It never creates a key or an identity for a validator that it does not run.
2. Omitting another party's validator from its manifest never removes that validator.
3. No single party reaches a quorum or the governance threshold. Nodes do not check this.
4. None of its private keys leaves it in a card, an invitation or a document.
5. It never joins under a different genesis than the one that it was given.
6. A world that a single party founded cannot pass for a shared world.
7. Its own lease has no effect.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from agentworld_control.backend import HasSigners
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.parties import address_of, with_party_labels
from agentworld_core.membership.party_cards import Card, Invitation
from agentworld_core.membership.passes import Grant, issue_own_pass
from agentworld_core.messages import Directory
from agentworld_core.planning.genesis import build_member
from agentworld_core.planning.topology import Topology
from agentworld_core.signing import Ed25519Signer

MAX_INVITATION_PEERS = 8
"""The maximum number of peer addresses in an invitation."""


def build_card(home: HasSigners, topology: Topology, identities: Mapping[str, Ed25519Signer]) -> Card | None:
    """Build and sign this party's card, which lists its governance key and validators for admission to a world.

    ``identities`` are the validators' network identity keys, by node name. Return None if the manifests are invalid, or
    if a key or an identity does not exist yet.
    """
    names = [topology.governance_keys[0], *(node.key for node in topology.members)]
    newest = {name: max(generations.items()) for name in names if (generations := home.signers(name))}
    if topology.problems or len(newest) < len(names) or any(node.name not in identities for node in topology.members):
        return None
    keys = {name: key_entry(signer.public_key, generation) for name, (generation, signer) in newest.items()}
    members = [
        with_party_labels(
            build_member(node, peer_id_of(identities[node.name].public_key), (keys[node.key],)),
            governance=keys[names[0]].key_id,
            address=node.address,
        )
        for node in topology.members
    ]
    signers = [*(signer for _, signer in newest.values()), *(identities[node.name] for node in topology.members)]
    return Card(keys[names[0]], tuple(members)).signed(signers)


def build_invitation(directory: Directory, genesis_hash: str, *, grant: Grant | None = None) -> Invitation:
    """Build an invitation to a shared world, with the genesis hash and the addresses of some of its members."""
    members = [member for member in directory.members if address_of(member)][:MAX_INVITATION_PEERS]
    return Invitation(
        world_id=directory.world_id,
        genesis_hash=genesis_hash,
        peers=[address_of(member) for member in members],
        grant=grant,
        peer_ids=() if grant is None else tuple(member.peer_id for member in members),
    )


def issue_passes(
    home: HasSigners,
    topology: Topology,
    *,
    directory: Directory,
    peer_ids: Collection[str],
    now_ms: int,
    grant: Grant | None = None,
) -> dict[str, str]:
    """Return a pass for each of the validators' ``peer_ids`` that the newest known ``directory`` does not list.

    The party signs them itself, unless it is no member yet and has the ``grant`` of an invitation that has not expired.
    """
    unlisted = sorted({*peer_ids} - {member.peer_id for member in directory.members})
    if not topology.party or not unlisted:
        return {}
    signers = [signer for _, signer in sorted(home.signers(topology.governance_keys[0]).items())]
    trusted = [signer for signer in signers if any(key.key_id == signer.key_id for key in directory.governance)]
    if not trusted and grant is not None and now_ms < grant.expires_at_ms:
        return {peer_id: grant.issue_pass(peer_id) for peer_id in unlisted}
    if not signers:
        return {}
    # After a lost disk, the directory is that of the genesis. The world may trust a key that it does not list.
    signer = (trusted or signers)[-1]
    return {
        peer_id: issue_own_pass(signer, peer_id, world_id=directory.world_id, now_ms=now_ms) for peer_id in unlisted
    }
