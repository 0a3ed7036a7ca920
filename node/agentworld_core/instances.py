"""The decisions that keep two instances of one party out of the same peer network.

A copy has the keys and the peer ids of its original, so each end of a stream states its instance in a *claim*. A node
that is connected to one instance of a party refuses all others for as long as that one answers. A world without parties
counts as one party with an empty name.

That alone would let a copy in through a member that happens to lack a connection with the original. A restored party
therefore starts with a *search*: it talks only to its own nodes until the other members have looked for its original.
A member that finds the original passes on a *sign of life*, which no other party can forge.

"Instances" in docs/develop/peer-protocol.md describes the exchange.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Collection, Iterable

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer, verify_bytes

ORIGINAL_ALIVE = (
    "the original world is alive, so this copy is permanently isolated from it; to replace the original, stop it"
    " and restore again"
)
REPLACED = (
    "another instance of this party is alive and has taken its place; stop one of the two, and the other one continues"
)
SEARCHING = "this party was restored, and waits until the other parties have looked for its original"

NONCE_BYTES = 16
LOOK_MS = 7000
"""The time for which a member looks for an original. It exceeds the longest pause between two dials."""
STRAGGLER_MS = 8000
"""The time for which a search waits for the remaining members after the first one has found no original."""
OBJECTION_MS = 30_000
"""The lifetime of an objection. A member that stays reachable repeats it at every dial."""
_MAX_ANSWERS = 1024
_MAX_SHUNNED = 64
_LIFE_DOMAIN = b"agentworld-instance-lives:"
_CLAIM = re.compile(rb"([0-9a-f]{32}) ([!-~]{0,32}) ([!-~]{0,253}) ([a-z]{1,16}) ([01])( [ -~]{0,512})?")


class Stage(enum.Enum):
    """The relation of a node to the instance that it names."""

    ACTIVE = "active"
    SEARCHING = "searching"
    """The instance is restored, and does not know yet whether its original is alive."""
    APART = "apart"
    """The instance has seen its original alive. This is final."""
    REPLACED = "replaced"
    """The instance was active, and searches again because the other parties are connected to another one."""
    FOLLOWING = "following"
    """The node has no instance of its own, and has its blocks from the named one."""


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A node's statement about its instance. The default is that of a node without one."""

    id: str = ""
    party: str = ""
    stage: Stage = Stage.ACTIVE
    is_restored: bool = False

    @property
    def own_id(self) -> str:
        """The id of the instance that runs the node, or an empty string."""
        return "" if self.stage is Stage.FOLLOWING else self.id

    @property
    def is_isolated(self) -> bool:
        """Whether the node exchanges data only with the nodes of its own instance."""
        return self.stage not in (Stage.ACTIVE, Stage.FOLLOWING)


def encode_claim(claim: Claim, nonce: bytes) -> bytes:
    """Encode a claim, with the nonce that a sign of life for its sender must cover."""
    return f"{nonce.hex()} {claim.id} {claim.party} {claim.stage.value} {claim.is_restored:d}".encode()


def parse_claim(body: bytes) -> tuple[Claim, bytes]:
    """Return a claim and its nonce. Raise InvalidField if it is malformed."""
    match = _CLAIM.fullmatch(body)
    if match is None or match[4].decode() not in [stage.value for stage in Stage]:
        raise InvalidField("is malformed", field="claim")
    nonce, instance_id, party, stage, restored = (field.decode() for field in match.groups()[:5])
    return Claim(id=instance_id, party=party, stage=Stage(stage), is_restored=restored == "1"), bytes.fromhex(nonce)


def sign_life(identity: Ed25519Signer, own: Claim, *, nonce: bytes) -> bytes:
    """Return a node's proof that its instance is active now, or empty bytes if it is not."""
    if own.stage is not Stage.ACTIVE or not own.id or len(nonce) != NONCE_BYTES:
        return b""
    return identity.public_key + identity.sign(_LIFE_DOMAIN + nonce + own.id.encode()) + own.id.encode()


def proves_other_instance(sign: bytes, own: Claim, *, nonce: bytes, party_peer_ids: Collection[str]) -> bool:
    """Return whether a sign of life is from a validator of this node's party that runs in another instance."""
    key, signature, instance_id = sign[:32], sign[32:96], sign[96:]
    if instance_id == own.id.encode() or not verify_bytes(key, signature, _LIFE_DOMAIN + nonce + instance_id):
        return False
    return peer_id_of(key) in party_peer_ids


@dataclass(frozen=True, kw_only=True)
class Claimant:
    """A peer with its claim. The ``party`` of a member is that of the membership directory, whatever it claims."""

    peer_id: str
    claim: Claim
    party: str
    is_member: bool
    is_dialed: bool = False

    def conflicts_with(self, other: Claimant) -> bool:
        """Return whether the two peers are in different instances of one party."""
        ids = self.claim.own_id, other.claim.own_id
        return self.party == other.party and all(ids) and ids[0] != ids[1]


def is_sibling(own: Claim, peer: Claimant) -> bool:
    """Return whether a peer claims to run in this node's instance."""
    return bool(own.own_id) and (peer.party, peer.claim.own_id) == (own.party, own.id)


def is_foreign(own: Claim, peer: Claimant, *, shunned: Collection[str] = ()) -> bool:
    """Return whether a node refuses a peer regardless of its other connections."""
    claim = peer.claim
    if Stage.APART in (own.stage, claim.stage):
        return not is_sibling(own, peer)
    if not own.id or not claim.id or claim.id == own.id or peer.party != own.party:
        return False
    if own.stage is not Stage.FOLLOWING:
        return claim.stage is not Stage.FOLLOWING
    # A follower moves on to a restored world, but never back: it would carry the copy's blocks to the original.
    return claim.stage is Stage.FOLLOWING or claim.id in shunned or (own.is_restored and not claim.is_restored)


def with_shunned(shunned: Iterable[str], instance_id: str) -> tuple[str, ...]:
    """Add an instance to the bounded list of those that a follower has left, or knows to be copies."""
    return tuple(dict.fromkeys((*shunned, instance_id)))[-_MAX_SHUNNED:]


def find_rivals(peer: Claimant, connected: Collection[Claimant]) -> list[str]:
    """Return the ids of the connected peers that keep a new peer out for as long as they answer."""
    is_vouched_for = peer.is_member or any(other.is_member and is_sibling(other.claim, peer) for other in connected)

    def is_rival(other: Claimant) -> bool:
        if other.peer_id == peer.peer_id and other.claim.own_id != peer.claim.own_id:
            return True
        # Anyone can claim anything, so a non-member counts only if this node has chosen it, and never against a member.
        return other.conflicts_with(peer) and (other.is_member or (other.is_dialed and not is_vouched_for))

    return [other.peer_id for other in connected if is_rival(other)]


class Finding(enum.Enum):
    """A member's answer to a search."""

    NOTHING = enum.auto()
    ALLEGED = enum.auto()
    """An objection without a sign of life. The original has no instance id, or the member lies."""
    PROVEN = enum.auto()


class Search:
    """Collects the answers of the other parties, and decides when an isolated node may join them."""

    def __init__(self, now_ms: int):
        self._started_ms = now_ms
        self._cleared_ms: int | None = None
        self._answers = BoundedDict[str, tuple[str, Finding, int]](max_size=_MAX_ANSWERS)

    def record(self, peer: Claimant, finding: Finding, *, now_ms: int) -> None:
        """Record an answer, which replaces the peer's earlier one."""
        self._answers[peer.peer_id] = peer.party, finding, now_ms
        if finding is Finding.NOTHING and self._cleared_ms is None:
            self._cleared_ms = now_ms

    def is_over(self, now_ms: int, *, others: Collection[str], is_quorum_alone: bool) -> bool:
        """Return whether the node may join. ``others`` are the peer ids of the other parties' members."""
        parties: dict[Finding, set[str]] = {finding: set() for finding in Finding}
        cleared_by = set()
        for peer_id, (party, finding, at_ms) in self._answers.items():
            if finding is Finding.NOTHING:
                cleared_by.add(peer_id)
            if finding is Finding.NOTHING or now_ms - at_ms < OBJECTION_MS:
                parties[finding].add(party)
        if parties[Finding.PROVEN] or len(parties[Finding.ALLEGED]) >= max(1, len(parties[Finding.NOTHING])):
            return False
        if self._cleared_ms is None or not cleared_by:
            # Time alone is not enough for a party that needs the others: a drill may start behind a firewall.
            return is_quorum_alone and now_ms - self._started_ms >= LOOK_MS + STRAGGLER_MS
        if now_ms - self._started_ms < LOOK_MS:
            return False
        return cleared_by.issuperset(others) or now_ms - self._cleared_ms >= STRAGGLER_MS
