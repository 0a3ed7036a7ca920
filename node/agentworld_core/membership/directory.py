"""Membership directory: rules of one epoch and of its successor, and its builder.

A directory is what root metadata is in TUF, The Update Framework: a chain of versions, each signed by a threshold of
the previous one's keys. All results depend on the directories alone, so every node and every auditor gets the same
ones. For live messages the revocations that a node knows count besides.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, InvalidSignature, KeyRevoked, StateMismatch, Unauthorized, WrongWorld
from agentworld_core.ids import check_id
from agentworld_core.messages import Directory, KeyEntry, Member, Revocation, RevokedKey
from agentworld_core.signing import key_id_of, signed_bytes, unsigned_id, verify_each

BYZANTINE = "Byzantine"
CRASH = "Crash"
FIRST_EPOCH = 1
MAX_ACTIVATION_DELAY = 1024
GOVERNED_BY = "governance="
"""Begins the role by which a member of a shared world names the governance key of its party (``parties``)."""
_MAX_TOTAL_WEIGHT = 2**63 - 1
_MODELS = f"use {BYZANTINE} or {CRASH}"

OUTDATED, EARLY, FORKED, EXPIRED = "outdated", "early", "forked", "expired"
UNSIGNED, UNDOES_REVOCATION = "unsigned", "undoes_revocation"
"""Why a directory is refused, where the code of the error does not say it: it does for another world's and for
signatures that are wrong or by revoked keys."""


def directory_hash(directory: Directory) -> str:
    """Returns the content id by which blocks and the next epoch name a directory. It does not cover the signatures."""
    return unsigned_id(directory)


def total_weight(directory: Directory) -> int:
    """Returns the weight of all members together."""
    return sum(member.weight for member in directory.members)


def quorum_weight(directory: Directory) -> int:
    """Returns the weight of a quorum of the members."""
    return quorum_of(total_weight(directory), directory.fault_model)


def is_quorum(directory: Directory, member_ids: Collection[str]) -> bool:
    """True when these members are enough to decide."""
    weight = sum(member.weight for member in directory.members if member.member_id in member_ids)
    return weight >= quorum_weight(directory)


def label_of(member: Member, prefix: str) -> str:
    """Returns what follows a prefix in a role of a member, empty where it has no such role."""
    return next((role.removeprefix(prefix) for role in member.roles if role.startswith(prefix)), "")


def governance_of(member: Member) -> str:
    """Returns the id of the governance key of a member's party, empty in a world of one home."""
    return label_of(member, GOVERNED_BY)


def is_shared(directory: Directory) -> bool:
    """True for a world of several parties."""
    return bool(directory.members) and all(map(governance_of, directory.members))


def missing_voters(directory: Directory, key_ids: Collection[str]) -> list[str]:
    """Returns the members that have none of these keys, if the others are no quorum: no new key could be brought in.

    In a shared world none is missing: the other parties have theirs, and no home is to make any for them.
    """
    missing = [item.member_id for item in directory.members if not any(key.key_id in key_ids for key in item.keys)]
    others = [item.member_id for item in directory.members if item.member_id not in missing]
    return [] if is_quorum(directory, others) or is_shared(directory) else missing


def quorum_of(total: int, fault_model: str) -> int:
    """Returns the weight of a quorum: more than two thirds (Byzantine) or more than half (Crash) of all."""
    # Two quorums always share an honest member: they overlap in more than a third of the weight (Byzantine), or in at
    # least one member (Crash). So two blocks cannot both get a quorum in one round.
    if fault_model == BYZANTINE:
        return total * 2 // 3 + 1
    if fault_model == CRASH:
        return total // 2 + 1
    raise InvalidField("is not a fault model", field="fault_model", value=fault_model, remedy=_MODELS)


def f_plus_1_weight(directory: Directory) -> int:
    """Returns the least weight that includes an honest member: f + 1 (Byzantine), or any member (Crash)."""
    if directory.fault_model == CRASH:
        return 1
    return total_weight(directory) - quorum_weight(directory) + 1


def find_member(directory: Directory, member_id: str) -> Member | None:
    """Returns the member of that id, or None."""
    for member in directory.members:
        if member.member_id == member_id:
            return member
    return None


def key_in_directory(directory: Directory, member_id: str, key_id: str) -> KeyEntry:
    """Returns the key that this epoch trusts for the member; raises Unauthorized, or KeyRevoked when it is revoked."""
    member = find_member(directory, member_id)
    if member is None:
        raise Unauthorized(f"is not a member of epoch {directory.epoch}", field="member_id", value=member_id)
    if any(revoked.key_id == key_id for revoked in directory.revoked):
        raise KeyRevoked(f"is revoked by epoch {directory.epoch}", field="key_id", value=key_id)
    for key in member.keys:
        if key.key_id == key_id:
            return key
    raise Unauthorized(f"is not a key of {member_id} in epoch {directory.epoch}", field="key_id", value=key_id)


def trusted_key_ids(directory: Directory) -> set[str]:
    """Returns the ids of all keys that the epoch trusts, those of members and of governance."""
    return {key.key_id for key in (*directory.governance, *(key for item in directory.members for key in item.keys))}


def usable_governance(directory: Directory, revoked_key_ids: Collection[str] = ()) -> tuple[KeyEntry, ...]:
    """Returns the governance keys of the epoch without those that it or the given ids revoke."""
    revoked = {item.key_id for item in directory.revoked}.union(revoked_key_ids)
    return tuple(key for key in directory.governance if key.key_id not in revoked)


def first_directory(
    world_id: str,
    members: Iterable[Member],
    governance: Iterable[KeyEntry],
    *,
    threshold: int,
    fault_model: str,
    issued_at_ms: int,
) -> Directory:
    """Returns the unsigned directory with which a world begins."""
    return Directory(
        world_id=world_id,
        epoch=FIRST_EPOCH,
        previous_hash="",
        members=tuple(sorted(members, key=lambda member: member.member_id)),
        fault_model=fault_model,
        governance=tuple(sorted(governance, key=lambda entry: entry.key_id)),
        governance_threshold=threshold,
        revoked=(),
        activation_delay=ACTIVATION_DELAY,
        issued_at_ms=issued_at_ms,
        expires_at_ms=None,
        reason="genesis",
        signatures=(),
    )


def check_first_directory(directory: Directory) -> None:
    """Raises a typed error unless the directory may start a chain: well formed, epoch 1, signed by its governance."""
    if directory.epoch != FIRST_EPOCH:
        raise StateMismatch(f"the first epoch is {FIRST_EPOCH}", field="epoch", value=directory.epoch)
    if directory.previous_hash != "":
        raise StateMismatch("the first epoch has no predecessor", field="previous_hash", value=directory.previous_hash)
    if directory.activation_delay == 0:
        raise InvalidField("must be at least 1 block", field="activation_delay", value=0)
    check_shape(directory)
    _check_signers(directory, directory.governance)
    _check_governance(directory, directory)


def check_next_directory(current: Directory, proposed: Directory) -> None:
    """Raises a typed error that names the field unless ``proposed`` may follow ``current``.

    It must be what ``check_proposal`` asks for. The governance threshold of ``current`` must have signed it. If the
    governance keys or the threshold change, its own threshold must have signed it too.
    """
    check_proposal(current, proposed)
    # TUF's check for an arbitrary software attack: a threshold of the old keys and one of the new keys sign. The old
    # keys authorize the change, the new ones prove that they can sign the next epoch.
    _check_signers(proposed, (*current.governance, *proposed.governance))
    _check_governance(proposed, current)
    if governance_changed(current, proposed):
        _check_governance(proposed, proposed)


def check_proposal(current: Directory, proposed: Directory) -> None:
    """Raises a typed error that names the field unless ``proposed`` may follow ``current`` once it is signed.

    It must be well formed, be the next epoch of the same world, name the hash of ``current`` and keep every revocation.
    """
    if proposed.world_id != current.world_id:
        raise WrongWorld("is another world", field="world_id", value=proposed.world_id)
    # TUF's check for a rollback attack: the version rises by exactly one.
    if proposed.epoch != current.epoch + 1:
        reason = OUTDATED if proposed.epoch <= current.epoch else EARLY
        remedy = "this change is in force, or another came first; then prepare it again" if reason == OUTDATED else None
        says = f"the next epoch is {current.epoch + 1}"
        raise StateMismatch(says, field="epoch", value=proposed.epoch, remedy=remedy, reason=reason)
    expected = directory_hash(current)
    if proposed.previous_hash != expected:
        says = f"must be {expected}"
        raise StateMismatch(says, field="previous_hash", value=proposed.previous_hash, reason=FORKED)
    check_shape(proposed)
    if proposed.rules < current.rules:
        raise StateMismatch(f"must be {current.rules} or more", field="rules", value=proposed.rules)
    kept = {(item.key_id, item.statement) for item in proposed.revoked}
    for item in current.revoked:
        if (item.key_id, item.statement) not in kept:
            says = "a revocation cannot be undone"
            raise StateMismatch(says, field="revoked", value=item.key_id, reason=UNDOES_REVOCATION)


def governance_changed(current: Directory, proposed: Directory) -> bool:
    """True when the two epochs differ in their governance keys or threshold."""
    before = sorted(key.key_id for key in current.governance)
    after = sorted(key.key_id for key in proposed.governance)
    return before != after or current.governance_threshold != proposed.governance_threshold


def check_threshold(document: Any, directory: Directory, *, revoked_key_ids: Collection[str] = ()) -> None:
    """Raises InvalidSignature or Unauthorized unless enough usable governance keys of the directory signed it.

    Every signature must verify under a governance key. One bad signature makes the whole document invalid.
    """
    _check_signers(document, directory.governance)
    _check_governance(document, directory, revoked_key_ids)


def is_expired(directory: Directory, now_ms: int) -> bool:
    """True when the directory has expired at ``now_ms``, so no new block may carry it."""
    return directory.expires_at_ms is not None and now_ms >= directory.expires_at_ms


def check_shape(directory: Directory) -> None:
    """Raises a typed error that names the field unless a directory is well formed, whoever has signed it."""
    check_id(directory.world_id, field="world_id")
    if directory.fault_model not in (BYZANTINE, CRASH):
        raise InvalidField("is not a fault model", field="fault_model", value=directory.fault_model, remedy=_MODELS)
    if not 0 <= directory.activation_delay <= MAX_ACTIVATION_DELAY:
        says = f"must be 0 to {MAX_ACTIVATION_DELAY} blocks"
        raise InvalidField(says, field="activation_delay", value=directory.activation_delay)
    if directory.expires_at_ms is not None and directory.expires_at_ms <= directory.issued_at_ms:
        raise InvalidField("must be after issued_at_ms", field="expires_at_ms", value=directory.expires_at_ms)
    revoked = [item.key_id for item in directory.revoked]
    if revoked != sorted(set(revoked)):
        raise InvalidField("must be sorted by key id without duplicates", field="revoked")
    _check_members(directory, frozenset(revoked))
    _check_governance_keys(directory, frozenset(revoked))


def _check_members(directory: Directory, revoked: frozenset[str]) -> None:
    if not directory.members:
        raise InvalidField("must name at least one member", field="members")
    member_ids: dict[str, str] = {}
    peer_ids: dict[str, str] = {}
    key_ids: dict[str, str] = {}
    for index, member in enumerate(directory.members):
        field = f"members[{index}]"
        check_id(member.member_id, field=f"{field}.member_id")
        _claim(member_ids, member.member_id, f"{field}.member_id")
        if member.peer_id:
            _claim(peer_ids, member.peer_id, f"{field}.peer_id")
        if member.weight < 1:
            raise InvalidField("must be at least 1", field=f"{field}.weight", value=member.weight)
        if not member.keys:
            raise InvalidField("must hold at least one key", field=f"{field}.keys", remedy="or remove the member")
        for position, key in enumerate(member.keys):
            _check_key(key, f"{field}.keys[{position}]", revoked)
            _claim(key_ids, key.key_id, f"{field}.keys[{position}].key_id")
    if total_weight(directory) > _MAX_TOTAL_WEIGHT:
        raise InvalidField("the weights together must fit 63 bits", field="members")


def _check_governance_keys(directory: Directory, revoked: frozenset[str]) -> None:
    key_ids: dict[str, str] = {}
    for index, key in enumerate(directory.governance):
        _check_key(key, f"governance[{index}]", revoked)
        _claim(key_ids, key.key_id, f"governance[{index}].key_id")
    if not 1 <= directory.governance_threshold <= len(directory.governance):
        says = f"must be 1 to the number of governance keys ({len(directory.governance)})"
        raise InvalidField(says, field="governance_threshold", value=directory.governance_threshold)


def _check_key(key: KeyEntry, field: str, revoked: frozenset[str]) -> None:
    if len(key.public_key) != 32:
        raise InvalidField("must have 32 bytes", field=f"{field}.public_key", value=len(key.public_key))
    if key.key_id != key_id_of(key.public_key):
        raise InvalidField("is not the id of its public key", field=f"{field}.key_id", value=key.key_id)
    if key.key_id in revoked:
        raise KeyRevoked("is revoked by the same epoch", field=f"{field}.key_id", value=key.key_id)


def _claim(taken: dict[str, str], value: str, field: str) -> None:
    if value in taken:
        raise InvalidField(f"is already used at {taken[value]}", field=field, value=value)
    taken[value] = field


def _check_signers(document: Any, keys: Sequence[KeyEntry]) -> None:
    """Raises unless every signature verifies under one of the keys, and each key has signed once."""
    public_keys = {key.key_id: key.public_key for key in keys}
    results = verify_each(document.signatures, public_keys, signed_bytes(document))
    seen: dict[str, str] = {}
    for index, (item, is_valid) in enumerate(results):
        field = f"signatures[{index}]"
        _claim(seen, item.key_id, f"{field}.key_id")
        if item.key_id not in public_keys:
            raise Unauthorized("is not a governance key", field=f"{field}.key_id", value=item.key_id)
        if not is_valid:
            raise InvalidSignature("does not verify", field=f"{field}.signature", value=item.key_id)


def _check_governance(document: Any, directory: Directory, revoked_key_ids: Collection[str] = ()) -> None:
    """Raises Unauthorized unless the (already verified) signatures reach the directory's governance threshold."""
    usable = {key.key_id for key in usable_governance(directory, revoked_key_ids)}
    count = sum(1 for item in document.signatures if item.key_id in usable)
    if count < directory.governance_threshold:
        ever = {key.key_id for key in directory.governance}
        if sum(1 for item in document.signatures if item.key_id in ever) >= directory.governance_threshold:
            raise KeyRevoked("are by governance keys that have been revoked", field="signatures")
        needed = f"{directory.governance_threshold} signatures of governance keys of epoch {directory.epoch}"
        raise Unauthorized(f"needs {needed}, has {count}", field="signatures", reason=UNSIGNED)


# Builder of the next directory epoch, before governance signs it.

ACTIVATION_DELAY = 2
"""A directory change governs from the second height after the block that carries it: its own vote is by the old one."""


@dataclass(frozen=True, kw_only=True)
class DirectoryChanges:
    """The changes of the next epoch, with a reason for people.

    None keeps the present value, and revocations are added to the present ones.
    """

    members: Iterable[Member] | None = None
    governance: Iterable[KeyEntry] | None = None
    governance_threshold: int | None = None
    revoked: Iterable[RevokedKey] = ()
    fault_model: str | None = None
    rules: int | None = None
    reason: str | None = None


def next_directory(current: Directory, changes: DirectoryChanges, *, now_ms: int) -> Directory:
    """Returns the unsigned successor of ``current`` in canonical order, without any revoked keys.

    ``now_ms`` is wall time. The result may still be invalid, for example with a member without keys, or with fewer
    governance keys than the threshold. ``check_next_directory`` finds that after signing.
    """
    revoked = {item.key_id: item for item in (*changes.revoked, *current.revoked)}
    members = current.members if changes.members is None else changes.members
    governance = current.governance if changes.governance is None else changes.governance
    threshold = current.governance_threshold if changes.governance_threshold is None else changes.governance_threshold
    return dataclasses.replace(
        current,
        epoch=current.epoch + 1,
        previous_hash=directory_hash(current),
        members=tuple(sorted((_without(m, revoked) for m in members), key=lambda member: member.member_id)),
        fault_model=changes.fault_model or current.fault_model,
        rules=changes.rules or current.rules,
        governance=_usable(governance, revoked),
        governance_threshold=threshold,
        revoked=tuple(revoked[key_id] for key_id in sorted(revoked)),
        activation_delay=ACTIVATION_DELAY,
        issued_at_ms=now_ms,
        expires_at_ms=None,
        reason=changes.reason,
        signatures=(),
    )


def key_entry(public_key: bytes, generation: int) -> KeyEntry:
    """Returns the directory's entry of a public key."""
    return KeyEntry(key_id=key_id_of(public_key), public_key=public_key, generation=generation)


def revoked_key(statement: Revocation) -> RevokedKey:
    """Returns the directory's entry of a revocation statement."""
    return RevokedKey(key_id=statement.key_id, statement=unsigned_id(statement))


def with_keys(directory: Directory, member_id: str, keys: Iterable[KeyEntry]) -> tuple[Member, ...]:
    """Returns the members, with these keys for one of them."""
    ordered = tuple(sorted(keys, key=lambda key: (key.generation, key.key_id)))
    return tuple(
        dataclasses.replace(item, keys=ordered) if item.member_id == member_id else item for item in directory.members
    )


def _usable(keys: Iterable[KeyEntry], revoked: dict[str, RevokedKey]) -> tuple[KeyEntry, ...]:
    return tuple(sorted((key for key in keys if key.key_id not in revoked), key=lambda key: key.key_id))


def _without(member: Member, revoked: dict[str, RevokedKey]) -> Member:
    kept = tuple(key for key in member.keys if key.key_id not in revoked)
    return member if len(kept) == len(member.keys) else dataclasses.replace(member, keys=kept)
