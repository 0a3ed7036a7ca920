"""The decision whether a node may exchange data with a peer, in a world with ``network.peers: Members``.

Validators and external observers have stable identities, so they are admitted by their peer id. The World's own
gateways and observers generate their identity at startup. They are admitted by a proof of the world's internal key,
which they compute themselves, so that they can join while the control plane is down.

In a shared world, each party can vouch for a validator that is not a member yet, with its governance key. It signs
either a directory that would add the validator, or a pass (see ``membership.passes``).

The rule applies to inbound and outbound connections. A node that is far behind also admits the members of its old
directory until it has caught up. A removed validator is disconnected once the new directory is active and the peers
file no longer lists it, unless it still has the internal key or is in ``allowedPeers``. While the internal key is being
replaced, a validator that has the new key refuses a gateway until that has the new key too.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from agentworld_core.access import AccessPolicy
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.chain import ChainLinks
from agentworld_core.membership.directory import is_shared, usable_governance
from agentworld_core.membership.passes import PassChecker
from agentworld_core.messages import Directory

# A changed rule makes the network check all its connections again, so passes expire in steps of this length.
_EXPIRY_STEP_MS = 60_000


@dataclass(frozen=True, kw_only=True)
class PeerAdmission:
    """A node's access policy, and the peer ids that it admits without a proof. The default admits every peer."""

    policy: AccessPolicy | None = None
    peer_ids: frozenset[str] = frozenset()
    needs_relay: bool = False
    """Whether this node's gossip must be relayable, because other members may have peers that it refuses.

    In a shared world, these are the gateways and observers of the other parties, which have other internal keys.
    """
    passes: PassChecker | None = None
    own_pass: str = ""
    """The pass that this node presents to its peers, if it has one."""

    def admits(self, peer_id: str, proofs: Iterable[str] = ()) -> bool:
        """Return whether a peer that has authenticated as ``peer_id`` and has presented ``proofs`` is admitted."""
        policy = self.policy
        if policy is None or policy.peers == "Anyone" or peer_id in self.peer_ids:
            return True
        passes = self.passes
        return any(
            policy.key.is_node_proof(proof, peer_id) or (passes is not None and passes.accepts(proof, peer_id))
            for proof in proofs
        )


def build_admission(
    policy: AccessPolicy | None,
    chain: ChainLinks,
    *,
    listed: Iterable[str],
    now_ms: int,
    proposed: Iterable[Directory] = (),
    revoked: Collection[str] = (),
    own_pass: str = "",
) -> PeerAdmission:
    """Build the admission rule of a node whose peers file lists the peer ids ``listed``.

    The members of a pending directory are included, because they must catch up before their votes are needed. The peers
    file is included, because a node that is far behind may know none of the current members from its own chain.

    ``proposed`` are the next directories that have a verified signature of a governance key, but not yet enough of
    them. ``revoked`` are the ids of the revoked keys.
    """
    if policy is None or policy.peers == "Anyone":
        return PeerAdmission(policy=policy, own_pass=own_pass)
    active, latest = chain.directory_at(chain.next_height), chain.directories[-1].directory
    has_parties = is_shared(active) or is_shared(latest)
    directories = (active, latest, *(proposed if has_parties else ()))
    members = [member.peer_id for directory in directories for member in directory.members]
    # A member or a listed peer may have no id, which must not match the empty id that stands for "any peer".
    peer_ids = frozenset((*members, *listed, *policy.allowed_peers)) - {""}
    if not has_parties:
        return PeerAdmission(policy=policy, peer_ids=peer_ids)
    passes = PassChecker(
        keys=usable_governance(active, revoked),
        epoch=active.epoch,
        now_ms=now_ms - now_ms % _EXPIRY_STEP_MS,
        history=[item.directory for item in chain.directories if item.directory.epoch <= active.epoch],
    )
    return PeerAdmission(policy=policy, peer_ids=peer_ids, needs_relay=True, passes=passes, own_pass=own_pass)
