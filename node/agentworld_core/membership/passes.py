"""Passes, with which the nodes of a shared world admit a validator that is not a member yet.

A party's governance key signs a *grant*, which names a guest key. The guest key then signs a peer id, and both
signatures together are the *pass* of that peer id. An invitation contains a grant with its private guest key, so it is
a secret. A pass is not, because it is useless without the private key of its peer id. A party also issues passes to
its own validators, which need one after their network identity was replaced.

Every node checks a pass against its own membership directories. A pass ends when it expires, and when the governance
key is replaced or revoked. An invitation also ends when any party leaves the world, because that party may have kept
it. No pass admits a former member, whose identity may have been replaced because it was stolen.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
import itertools
import struct
from collections.abc import Sequence

from agentworld_core.dataclass import dataclass
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS
from agentworld_core.membership.parties import governance_keys, members_by_party
from agentworld_core.messages import Directory, KeyEntry
from agentworld_core.signing import Ed25519Signer, verify_bytes

_GRANT_DOMAIN, _PASS_DOMAIN = b"agentworld/v1/grant\0", b"agentworld/v1/pass\0"
# The start of the governance key's id, the epoch, the expiry and the public guest key. In base64, a whole pass must fit
# into the 256 bytes of a node's proofs.
_TERMS = struct.Struct(">4sIQ32s")
_SIGNATURE_BYTES = 64
_CERTIFICATE_BYTES = _TERMS.size + _SIGNATURE_BYTES
_EVERY_EPOCH = 2**32 - 1
_RENEWAL_MS = DRAFT_LIFETIME_MS // 2


@dataclass(frozen=True)
class Grant:
    """The right to issue passes: the terms with a governance key's signature, and the seed of the guest key."""

    certificate: bytes
    seed: bytes = dataclasses.field(repr=False)

    def __post_init__(self) -> None:
        if (len(self.certificate), len(self.seed)) != (_CERTIFICATE_BYTES, 32):
            raise ValueError("its secret has the wrong length")

    @property
    def epoch(self) -> int:
        """The epoch of the membership directory that was active when the grant was signed."""
        return int(_TERMS.unpack_from(self.certificate)[1])

    @property
    def expires_at_ms(self) -> int:
        """The Unix time in milliseconds from which its passes are refused."""
        return int(_TERMS.unpack_from(self.certificate)[2])

    def issue_pass(self, peer_id: str) -> str:
        """Return the pass of a peer id."""
        signature = Ed25519Signer(self.seed).sign(_PASS_DOMAIN + self.certificate + peer_id.encode())
        return base64.b64encode(self.certificate + signature).decode()


def create_grant(governance: Ed25519Signer, directory: Directory, *, seed: bytes, now_ms: int) -> Grant:
    """Sign the grant of an invitation. ``directory`` is the active one, and ``seed`` has 32 random bytes."""
    expires_at_ms = now_ms + DRAFT_LIFETIME_MS
    return _sign(governance, directory.world_id, seed=seed, epoch=directory.epoch, expires_at_ms=expires_at_ms)


def issue_own_pass(governance: Ed25519Signer, peer_id: str, *, world_id: str, now_ms: int) -> str:
    """Return the pass of one of a party's own validators. The result changes only once a week.

    It is valid in every epoch, because a party whose only validator is refused cannot learn the current one.
    """
    expires_at_ms = now_ms - now_ms % _RENEWAL_MS + DRAFT_LIFETIME_MS
    grant = _sign(governance, world_id, seed=governance.seed, epoch=_EVERY_EPOCH, expires_at_ms=expires_at_ms)
    return grant.issue_pass(peer_id)


def _sign(governance: Ed25519Signer, world_id: str, *, seed: bytes, epoch: int, expires_at_ms: int) -> Grant:
    terms = _TERMS.pack(bytes.fromhex(governance.key_id)[:4], epoch, expires_at_ms, Ed25519Signer(seed).public_key)
    return Grant(terms + governance.sign(_GRANT_DOMAIN + terms + world_id.encode()), seed)


@dataclass(frozen=True, kw_only=True)
class PassChecker:
    """Checks passes at the time ``now_ms``, against the valid governance ``keys`` and the active ``epoch``."""

    keys: tuple[KeyEntry, ...]
    epoch: int
    now_ms: int
    history: Sequence[Directory] = dataclasses.field(compare=False, repr=False)
    """All membership directories up to the active one, oldest first."""

    def accepts(self, text: str, peer_id: str) -> bool:
        """Return whether a text that a peer has sent is a valid pass of its peer id."""
        try:
            data = base64.b64decode(text, validate=True)
        except ValueError:
            return False
        if len(data) != _CERTIFICATE_BYTES + _SIGNATURE_BYTES:
            return False
        key_prefix, epoch, expires_at_ms, _ = _TERMS.unpack_from(data)
        if self.now_ms >= expires_at_ms:
            return False
        keys = [key.public_key for key in self.keys if key.key_id.startswith(key_prefix.hex())]
        if not any(_is_signed(data, key, self.history[0].world_id, peer_id) for key in keys):
            return False
        return epoch >= self._last_departure and peer_id not in self._listed_peer_ids

    @functools.cached_property
    def _listed_peer_ids(self) -> frozenset[str]:
        return frozenset(member.peer_id for directory in self.history for member in directory.members)

    @functools.cached_property
    def _last_departure(self) -> int:
        """The latest epoch in which a party was removed or replaced, or 0."""
        changes = itertools.pairwise(self.history)
        return max((after.epoch for before, after in changes if _has_lost_a_party(before, after)), default=0)


def _has_lost_a_party(before: Directory, after: Directory) -> bool:
    """Return whether ``after`` lists neither the governance key nor any network identity of a party of ``before``."""
    old_keys, new_keys = governance_keys(before), governance_keys(after)
    peer_ids = {member.peer_id for member in after.members}
    return any(
        new_keys.get(party) != old_keys[party] and peer_ids.isdisjoint(member.peer_id for member in members)
        for party, members in members_by_party(before).items()
    )


@functools.lru_cache(maxsize=256)
def _is_signed(data: bytes, governance_key: bytes, world_id: str, peer_id: str) -> bool:
    """Return whether both signatures of a pass are valid. A connected peer's pass is checked again and again."""
    terms, certificate = data[: _TERMS.size], data[:_CERTIFICATE_BYTES]
    if not verify_bytes(governance_key, certificate[_TERMS.size :], _GRANT_DOMAIN + terms + world_id.encode()):
        return False
    guest_key = _TERMS.unpack(terms)[3]
    return verify_bytes(guest_key, data[_CERTIFICATE_BYTES:], _PASS_DOMAIN + certificate + peer_id.encode())
