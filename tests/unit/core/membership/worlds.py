"""Builders of deterministic test keys, signed membership directories and revocations for the world ``aurora``."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence

from agentworld_core.hashing import digest
from agentworld_core.membership.directory import BYZANTINE, FIRST_EPOCH, DirectoryChanges, key_entry, next_directory
from agentworld_core.messages import Directory, Member, Revocation
from agentworld_core.signing import Ed25519Signer, add_signature

WORLD = "aurora"


@functools.cache
def signer(name: str) -> Ed25519Signer:
    """Return the test key that is derived from ``name``."""
    return Ed25519Signer(digest(name.encode()))


def member(name: str, *, weight: int = 1, keys: Sequence[Ed25519Signer] | None = None) -> Member:
    """Return a member with the given keys, or by default with the test key of its name."""
    own = [signer(name)] if keys is None else keys
    return Member(
        member_id=name,
        peer_id=f"peer-{name}",
        keys=tuple(key_entry(key.public_key, generation) for generation, key in enumerate(own, 1)),
        weight=weight,
        roles=("validator",),
    )


def first_directory(
    weights: Mapping[str, int],
    *,
    fault_model: str = BYZANTINE,
    governance: Sequence[str] = ("gov",),
    threshold: int = 1,
) -> Directory:
    """Return the membership directory of epoch 1 with the given member weights, signed by all governance keys."""
    unsigned = Directory(
        world_id=WORLD,
        epoch=FIRST_EPOCH,
        previous_hash="",
        members=tuple(member(name, weight=weight) for name, weight in sorted(weights.items())),
        fault_model=fault_model,
        governance=tuple(key_entry(signer(name).public_key, 1) for name in governance),
        governance_threshold=threshold,
        revoked=(),
        activation_delay=2,
        issued_at_ms=1000,
        expires_at_ms=None,
        reason="genesis",
        signatures=(),
    )
    return signed(unsigned, *governance)


def signed(directory: Directory, *names: str) -> Directory:
    """Return the directory with signatures added by the test keys of ``names``."""
    for name in names:
        directory = add_signature(directory, signer(name))
    return directory


def successor(current: Directory, changes: DirectoryChanges, *signers: str) -> Directory:
    """Return the directory of the next epoch with ``changes`` applied, signed by ``signers`` (by default ``gov``)."""
    return signed(next_directory(current, changes, now_ms=2000), *(signers or ("gov",)))


def statement(key_id: str, *signers: str, reason: str = "leaked") -> Revocation:
    """Return a revocation of the key, signed by the test keys of ``signers``."""
    revocation = Revocation(
        world_id=WORLD,
        key_id=key_id,
        reason=reason,
        revoked_at_ms=3000,
        requester_id="operator",
        signatures=(),
    )
    for name in signers:
        revocation = add_signature(revocation, signer(name))
    return revocation


def with_member(directory: Directory, added: Member) -> tuple[Member, ...]:
    """Return the directory's members with ``added`` included. It replaces a member with the same id."""
    others = without_member(directory, added.member_id)
    return tuple(sorted((*others, added), key=lambda item: item.member_id))


def without_member(directory: Directory, member_id: str) -> tuple[Member, ...]:
    """Return the directory's members except ``member_id``."""
    return tuple(item for item in directory.members if item.member_id != member_id)
