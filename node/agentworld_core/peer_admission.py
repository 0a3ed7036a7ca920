"""The decision whether a node may exchange data with a peer, in a world with ``network.peers: Members``.

Validators and external observers have stable identities, so they are admitted by their peer id. The World's own
gateways and observers generate their identity at startup. They are admitted by a proof of the world's internal key,
which they compute themselves, so that they can join while the control plane is down.

The rule applies to inbound and outbound connections. A node that is far behind also admits the members of its old
directory until it has caught up. A removed validator is disconnected once the new directory is active and the peers
file no longer lists it, unless it still has the internal key or is in ``allowedPeers``. While the internal key is being
replaced, a validator that has the new key refuses a gateway until that has the new key too.
"""

from __future__ import annotations

from collections.abc import Iterable

from agentworld_core.access import AccessPolicy
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.chain import ChainLinks
from agentworld_core.membership.directory import is_shared


@dataclass(frozen=True, kw_only=True)
class PeerAdmission:
    """A node's access policy, and the peer ids that it admits without a proof. The default admits every peer."""

    policy: AccessPolicy | None = None
    peer_ids: frozenset[str] = frozenset()
    needs_relay: bool = False
    """Whether this node's gossip must be relayable, because other members may have peers that it refuses.

    In a shared world, these are the gateways and observers of the other parties, which have other internal keys.
    """

    def admits(self, peer_id: str, proofs: Iterable[str] = ()) -> bool:
        """Return whether a peer that has authenticated as ``peer_id`` and has presented ``proofs`` is admitted."""
        policy = self.policy
        if policy is None or policy.peers == "Anyone" or peer_id in self.peer_ids:
            return True
        return any(policy.key.is_node_proof(proof, peer_id) for proof in proofs)


def build_admission(policy: AccessPolicy | None, chain: ChainLinks, *, listed: Iterable[str]) -> PeerAdmission:
    """Build the admission rule of a node whose peers file lists the peer ids ``listed``.

    The members of a pending directory are included, because they must catch up before their votes are needed. The peers
    file is included, because a node that is far behind may know none of the current members from its own chain.
    """
    if policy is None or policy.peers == "Anyone":
        return PeerAdmission(policy=policy)
    directories = (chain.directory_at(chain.next_height), chain.directories[-1].directory)
    members = [member.peer_id for directory in directories for member in directory.members]
    # A member or a listed peer may have no id, which must not match the empty id that stands for "any peer".
    peer_ids = frozenset((*members, *listed, *policy.allowed_peers)) - {""}
    return PeerAdmission(policy=policy, peer_ids=peer_ids, needs_relay=any(map(is_shared, directories)))
