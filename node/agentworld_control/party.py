"""Card and invitation of a party, the same on one machine and on Kubernetes."""

from __future__ import annotations

from collections.abc import Mapping

from agentworld_control.backend import HasSigners
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.parties import address_of, labelled
from agentworld_core.membership.party_cards import Card, Invitation
from agentworld_core.messages import Directory
from agentworld_core.planning.genesis import member_of
from agentworld_core.planning.topology import Topology
from agentworld_core.signing import Ed25519Signer

MAX_INVITATION_PEERS = 8
"""So many addresses an invitation has at most."""


def build_card(home: HasSigners, topology: Topology, identities: Mapping[str, Ed25519Signer]) -> Card | None:
    """Returns the signed card of a party, None while a key or an identity is missing; these go by name of the node."""
    names = [topology.governance_keys[0], *(node.key for node in topology.members)]
    newest = {name: max(found.items()) for name in names if (found := home.signers(name))}
    if topology.problems or len(newest) < len(names) or any(node.name not in identities for node in topology.members):
        return None
    keys = {name: key_entry(signer.public_key, generation) for name, (generation, signer) in newest.items()}
    members = [
        labelled(
            member_of(node, peer_id_of(identities[node.name].public_key), (keys[node.key],)),
            governance=keys[names[0]].key_id,
            address=node.address,
        )
        for node in topology.members
    ]
    signers = [*(signer for _, signer in newest.values()), *(identities[node.name] for node in topology.members)]
    return Card(keys[names[0]], tuple(members)).signed(signers)


def build_invitation(directory: Directory, genesis_hash: str) -> Invitation:
    """Returns the invitation to a world, with the addresses of the members of a directory."""
    addresses = [address for member in directory.members if (address := address_of(member))]
    return Invitation(world_id=directory.world_id, genesis_hash=genesis_hash, peers=addresses[:MAX_INVITATION_PEERS])
