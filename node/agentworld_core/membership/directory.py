"""Validation and construction of membership directories.

A membership directory lists the validators and the governance keys of one epoch. Like root metadata in The Update
Framework (TUF), directories form a chain in which each version is signed by a threshold of the previous version's keys.

The checks depend only on the directories, so all nodes and auditors get the same results. For live messages, a node
additionally applies the revocations that it knows but that no directory lists yet.
"""

from __future__ import annotations

import bisect
import dataclasses
from collections.abc import Collection, Container, Iterable, Sequence
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, InvalidSignature, KeyRevoked, StateMismatch, Unauthorized, WrongWorld
from agentworld_core.ids import check_id
from agentworld_core.membership.omitted import allows_omission, repeated_revocations
from agentworld_core.messages import Directory, KeyEntry, Member, Revocation, RevokedKey
from agentworld_core.signing import key_id_of, signed_bytes, unsigned_id, verify_each

BYZANTINE = "Byzantine"
CRASH = "Crash"
FIRST_EPOCH = 1
MAX_ACTIVATION_DELAY = 1024
GOVERNANCE_PREFIX = "governance="
"""The prefix of the entry ``governance=<key id>`` in a member's list of roles.

In a shared world, this entry names the governance key of the party that owns the member.
"""
_MAX_TOTAL_WEIGHT = 2**63 - 1
_FAULT_MODEL_REMEDY = f"use {BYZANTINE} or {CRASH}"

# The ``reason`` values for a rejected directory, where the error code is not specific enough. A wrong world, an invalid
# signature and a revoked key have codes of their own.
OUTDATED, EARLY, FORKED, EXPIRED = "outdated", "early", "forked", "expired"
UNSIGNED, UNDOES_REVOCATION = "unsigned", "undoes_revocation"


def directory_hash(directory: Directory) -> str:
    """Return the hash by which blocks and the next epoch refer to a directory. It does not cover the signatures."""
    return unsigned_id(directory)


def total_weight(directory: Directory) -> int:
    """Return the sum of the voting weights of all members."""
    return sum(member.weight for member in directory.members)


def quorum_weight(directory: Directory) -> int:
    """Return the minimum voting weight that forms a quorum in this directory."""
    return quorum_of(total_weight(directory), directory.fault_model)


def is_quorum(directory: Directory, member_ids: Collection[str]) -> bool:
    """Return whether the given members together have the voting weight of a quorum."""
    weight = sum(member.weight for member in directory.members if member.member_id in member_ids)
    return weight >= quorum_weight(directory)


def label_of(member: Member, prefix: str) -> str:
    """Return the rest of the member's first role that starts with ``prefix``, or an empty string if there is none."""
    return next((role.removeprefix(prefix) for role in member.roles if role.startswith(prefix)), "")


def governance_of(member: Member) -> str:
    """Return the governance key id of the member's party, or an empty string if the world is not shared."""
    return label_of(member, GOVERNANCE_PREFIX)


def is_shared(directory: Directory) -> bool:
    """Return whether this is the directory of a shared world, in which every member belongs to a party."""
    return bool(directory.members) and all(map(governance_of, directory.members))


def missing_voters(directory: Directory, key_ids: Collection[str]) -> list[str]:
    """Return the members whose keys are lost, if so many are lost that the other members have no quorum.

    ``key_ids`` are the keys that are still available, for example after a restore. Without a quorum, the world cannot
    commit a directory with replacement keys. The result is empty if a quorum remains. It is always empty for a shared
    world, where the other parties hold their own keys and we must not create any for them.
    """
    missing = [item.member_id for item in directory.members if not any(key.key_id in key_ids for key in item.keys)]
    others = [item.member_id for item in directory.members if item.member_id not in missing]
    return [] if is_quorum(directory, others) or is_shared(directory) else missing


def quorum_of(total: int, fault_model: str) -> int:
    """Return the quorum for a total weight: more than two thirds of it (Byzantine), or more than half (Crash)."""
    # Any two quorums share an honest member: they overlap in more than a third of the weight (Byzantine), or in at
    # least one member (Crash). Two different blocks therefore cannot both get a quorum in the same round.
    if fault_model == BYZANTINE:
        return total * 2 // 3 + 1
    if fault_model == CRASH:
        return total // 2 + 1
    raise InvalidField("is not a fault model", field="fault_model", value=fault_model, remedy=_FAULT_MODEL_REMEDY)


def f_plus_1_weight(directory: Directory) -> int:
    """Return the minimum weight that is certain to include an honest member: f + 1 (Byzantine), or 1 (Crash)."""
    if directory.fault_model == CRASH:
        return 1
    return total_weight(directory) - quorum_weight(directory) + 1


def find_member(directory: Directory, member_id: str) -> Member | None:
    """Return the directory's member with this id, or None if there is none."""
    for member in directory.members:
        if member.member_id == member_id:
            return member
    return None


def find_revoked(directory: Directory, key_id: str) -> RevokedKey | None:
    """Return the entry with which a well-formed directory lists a key as revoked, or None."""
    index = bisect.bisect_left(directory.revoked, key_id, key=lambda entry: entry.key_id)
    return next((entry for entry in directory.revoked[index : index + 1] if entry.key_id == key_id), None)


def key_in_directory(directory: Directory, member_id: str, key_id: str) -> KeyEntry:
    """Return a member's key entry, after checking that the directory trusts the key for this member.

    Raises KeyRevoked if the directory lists the key as revoked, and Unauthorized if the member or key is unknown.
    """
    member = find_member(directory, member_id)
    if member is None:
        raise Unauthorized(f"is not a member of epoch {directory.epoch}", field="member_id", value=member_id)
    if directory.revoked and find_revoked(directory, key_id):
        raise KeyRevoked(f"is revoked as of epoch {directory.epoch}", field="key_id", value=key_id)
    for key in member.keys:
        if key.key_id == key_id:
            return key
    raise Unauthorized(f"is not a key of {member_id} in epoch {directory.epoch}", field="key_id", value=key_id)


def trusted_key_ids(directory: Directory) -> set[str]:
    """Return the ids of all member keys and governance keys in the directory."""
    return {key.key_id for key in (*directory.governance, *(key for item in directory.members for key in item.keys))}


def usable_governance(directory: Directory, revoked_key_ids: Collection[str] = ()) -> tuple[KeyEntry, ...]:
    """Return the governance keys that are revoked neither by the directory nor by ``revoked_key_ids``."""
    return tuple(
        key
        for key in directory.governance
        if key.key_id not in revoked_key_ids and not find_revoked(directory, key.key_id)
    )


def first_directory(
    world_id: str,
    members: Iterable[Member],
    governance: Iterable[KeyEntry],
    *,
    threshold: int,
    fault_model: str,
    issued_at_ms: int,
) -> Directory:
    """Build the unsigned directory of epoch 1, for the genesis of a new world."""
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
    """Verify that a directory can start a chain: it is well-formed, has epoch 1, and its own governance signed it.

    Raises an AgentWorldError otherwise.
    """
    if directory.epoch != FIRST_EPOCH:
        raise StateMismatch(f"the first epoch is {FIRST_EPOCH}", field="epoch", value=directory.epoch)
    if directory.previous_hash != "":
        raise StateMismatch("the first epoch has no predecessor", field="previous_hash", value=directory.previous_hash)
    if directory.activation_delay == 0:
        raise InvalidField("must be at least 1 block", field="activation_delay", value=0)
    check_shape(directory)
    _check_signers(directory, directory.governance)
    _check_governance(directory, directory)


def check_next_directory(current: Directory, proposed: Directory, *, omitted: Container[str] = ()) -> None:
    """Verify that ``proposed`` is a valid, fully signed successor of ``current``.

    In addition to passing ``check_proposal``, it must be signed by the governance threshold of ``current``. If it
    changes the governance keys or the threshold, it must meet its own threshold too. Raises an AgentWorldError that
    names the invalid field.
    """
    check_proposal(current, proposed, omitted=omitted)
    # This is TUF's defense against an arbitrary software attack. The old keys authorize the change, and the new keys
    # prove that they can sign the next epoch.
    _check_signers(proposed, (*current.governance, *proposed.governance))
    _check_governance(proposed, current)
    if governance_changed(current, proposed):
        _check_governance(proposed, proposed)


def check_proposal(current: Directory, proposed: Directory, *, omitted: Container[str] = ()) -> None:
    """Verify that ``proposed`` is a valid successor of ``current``, ignoring its signatures.

    It must be well-formed, be the next epoch of the same world, link to the hash of ``current``, undo no revocation,
    and not lower the protocol version. ``omitted`` holds the revoked key ids that only the directories before
    ``current`` list. Raises an AgentWorldError that names the invalid field.
    """
    if proposed.world_id != current.world_id:
        raise WrongWorld("does not match this world", field="world_id", value=proposed.world_id)
    # This is TUF's defense against a rollback attack: the version must increase by exactly one.
    if proposed.epoch != current.epoch + 1:
        reason = OUTDATED if proposed.epoch <= current.epoch else EARLY
        remedy = (
            "this change is already active, or another change was applied first; in that case, prepare it again"
            if reason == OUTDATED
            else None
        )
        problem = f"the next epoch is {current.epoch + 1}"
        raise StateMismatch(problem, field="epoch", value=proposed.epoch, remedy=remedy, reason=reason)
    expected = directory_hash(current)
    if proposed.previous_hash != expected:
        problem = f"must be {expected}"
        raise StateMismatch(problem, field="previous_hash", value=proposed.previous_hash, reason=FORKED)
    check_shape(proposed)
    if proposed.rules < current.rules:
        raise StateMismatch(f"must be {current.rules} or more", field="rules", value=proposed.rules)
    if allows_omission(current):
        trusted_ids = sorted(trusted_key_ids(proposed))
        undone = [key_id for key_id in trusted_ids if key_id in omitted or find_revoked(current, key_id)]
    else:
        statements = {item.key_id: item.statement for item in proposed.revoked}
        undone = [item.key_id for item in current.revoked if statements.get(item.key_id) != item.statement]
    if undone:
        raise StateMismatch("a revocation cannot be undone", field="revoked", value=undone[0], reason=UNDOES_REVOCATION)


def governance_changed(current: Directory, proposed: Directory) -> bool:
    """Return whether the two directories differ in their governance keys or their governance threshold."""
    before = sorted(key.key_id for key in current.governance)
    after = sorted(key.key_id for key in proposed.governance)
    return before != after or current.governance_threshold != proposed.governance_threshold


def check_threshold(document: Any, directory: Directory, *, revoked_key_ids: Collection[str] = ()) -> None:
    """Verify that enough unrevoked governance keys of the directory have signed the document.

    Every signature must be a valid one by a governance key; a single bad signature invalidates the document. Raises
    InvalidSignature or Unauthorized, or InvalidField if a key signed twice.
    """
    _check_signers(document, directory.governance)
    _check_governance(document, directory, revoked_key_ids)


def is_expired(directory: Directory, now_ms: int) -> bool:
    """Return whether the directory has expired at ``now_ms``. An expired one cannot be included in a new block."""
    return directory.expires_at_ms is not None and now_ms >= directory.expires_at_ms


def check_shape(directory: Directory) -> None:
    """Verify that a directory is well-formed, ignoring its signatures and its predecessor.

    Raises an AgentWorldError that names the invalid field.
    """
    check_id(directory.world_id, field="world_id")
    if directory.fault_model not in (BYZANTINE, CRASH):
        raise InvalidField(
            "is not a fault model", field="fault_model", value=directory.fault_model, remedy=_FAULT_MODEL_REMEDY
        )
    if not 0 <= directory.activation_delay <= MAX_ACTIVATION_DELAY:
        problem = f"must be 0 to {MAX_ACTIVATION_DELAY} blocks"
        raise InvalidField(problem, field="activation_delay", value=directory.activation_delay)
    if directory.expires_at_ms is not None and directory.expires_at_ms <= directory.issued_at_ms:
        raise InvalidField("must be after issued_at_ms", field="expires_at_ms", value=directory.expires_at_ms)
    revoked = [item.key_id for item in directory.revoked]
    if revoked != sorted(set(revoked)):
        raise InvalidField("must be sorted by key id without duplicates", field="revoked")
    _check_members(directory, frozenset(revoked))
    _check_governance_keys(directory, frozenset(revoked))


def _check_members(directory: Directory, revoked: frozenset[str]) -> None:
    if not directory.members:
        raise InvalidField("must list at least one member", field="members")
    member_ids: dict[str, str] = {}
    peer_ids: dict[str, str] = {}
    key_ids: dict[str, str] = {}
    for index, member in enumerate(directory.members):
        field = f"members[{index}]"
        check_id(member.member_id, field=f"{field}.member_id")
        _check_unique(member_ids, member.member_id, f"{field}.member_id")
        if member.peer_id:
            _check_unique(peer_ids, member.peer_id, f"{field}.peer_id")
        if member.weight < 1:
            raise InvalidField("must be at least 1", field=f"{field}.weight", value=member.weight)
        if not member.keys:
            raise InvalidField(
                "must contain at least one key", field=f"{field}.keys", remedy="add a key or remove the member"
            )
        for position, key in enumerate(member.keys):
            _check_key(key, f"{field}.keys[{position}]", revoked)
            _check_unique(key_ids, key.key_id, f"{field}.keys[{position}].key_id")
    if total_weight(directory) > _MAX_TOTAL_WEIGHT:
        raise InvalidField("the total weight must fit in 63 bits", field="members")


def _check_governance_keys(directory: Directory, revoked: frozenset[str]) -> None:
    key_ids: dict[str, str] = {}
    for index, key in enumerate(directory.governance):
        _check_key(key, f"governance[{index}]", revoked)
        _check_unique(key_ids, key.key_id, f"governance[{index}].key_id")
    if not 1 <= directory.governance_threshold <= len(directory.governance):
        problem = f"must be between 1 and the number of governance keys ({len(directory.governance)})"
        raise InvalidField(problem, field="governance_threshold", value=directory.governance_threshold)


def _check_key(key: KeyEntry, field: str, revoked: frozenset[str]) -> None:
    if len(key.public_key) != 32:
        raise InvalidField("must have 32 bytes", field=f"{field}.public_key", value=len(key.public_key))
    if key.key_id != key_id_of(key.public_key):
        raise InvalidField("is not the id of its public key", field=f"{field}.key_id", value=key.key_id)
    if key.key_id in revoked:
        raise KeyRevoked("is also listed as revoked in the same epoch", field=f"{field}.key_id", value=key.key_id)


def _check_unique(fields_by_value: dict[str, str], value: str, field: str) -> None:
    """Record that ``field`` uses ``value``. Raises InvalidField if another field already does."""
    if value in fields_by_value:
        raise InvalidField(f"is already used at {fields_by_value[value]}", field=field, value=value)
    fields_by_value[value] = field


def _check_signers(document: Any, keys: Sequence[KeyEntry]) -> None:
    """Raise an AgentWorldError unless every signature is valid, is by one of ``keys``, and is by a different key."""
    public_keys = {key.key_id: key.public_key for key in keys}
    results = verify_each(document.signatures, public_keys, signed_bytes(document))
    seen: dict[str, str] = {}
    for index, (item, is_valid) in enumerate(results):
        field = f"signatures[{index}]"
        _check_unique(seen, item.key_id, f"{field}.key_id")
        if item.key_id not in public_keys:
            raise Unauthorized("is not a governance key", field=f"{field}.key_id", value=item.key_id)
        if not is_valid:
            raise InvalidSignature("does not verify", field=f"{field}.signature", value=item.key_id)


def _check_governance(document: Any, directory: Directory, revoked_key_ids: Collection[str] = ()) -> None:
    """Raise Unauthorized unless the document's signatures meet the directory's governance threshold.

    The caller must have verified the signatures. The error is KeyRevoked if only revocations keep them below the
    threshold.
    """
    usable = {key.key_id for key in usable_governance(directory, revoked_key_ids)}
    count = sum(1 for item in document.signatures if item.key_id in usable)
    if count < directory.governance_threshold:
        listed = {key.key_id for key in directory.governance}
        if sum(1 for item in document.signatures if item.key_id in listed) >= directory.governance_threshold:
            raise KeyRevoked("were made with governance keys that have been revoked", field="signatures")
        needed = f"{directory.governance_threshold} signatures from the governance keys of epoch {directory.epoch}"
        raise Unauthorized(f"the document needs {needed}, but has {count}", field="signatures", reason=UNSIGNED)


# Building the directory of the next epoch, which governance then signs.

ACTIVATION_DELAY = 2
"""The number of heights from the block that contains a new membership directory until that directory is active.

The vote on that block still uses the old directory.
"""


@dataclass(frozen=True, kw_only=True)
class DirectoryChanges:
    """The changes to make in the next membership directory, with a human-readable ``reason``.

    A field that is None keeps its current value. ``revoked`` is added to the existing revocations, and ``rules`` is the
    protocol version.
    """

    members: Iterable[Member] | None = None
    governance: Iterable[KeyEntry] | None = None
    governance_threshold: int | None = None
    revoked: Iterable[RevokedKey] = ()
    fault_model: str | None = None
    rules: int | None = None
    reason: str | None = None


def next_directory(current: Directory, changes: DirectoryChanges, *, now_ms: int) -> Directory:
    """Build the unsigned successor of ``current``, with sorted entries and with all revoked keys removed.

    ``now_ms`` is wall-clock time. The result is not validated: it may have a member without keys, or fewer governance
    keys than the threshold. ``check_next_directory`` detects that after signing.
    """
    revoked = {item.key_id: item for item in (*changes.revoked, *current.revoked)}
    listed_ids = revoked.keys() - {item.key_id for item in current.revoked}
    listed_ids.update(item.key_id for item in repeated_revocations(current))
    members = current.members if changes.members is None else changes.members
    governance = current.governance if changes.governance is None else changes.governance
    threshold = current.governance_threshold if changes.governance_threshold is None else changes.governance_threshold
    return dataclasses.replace(
        current,
        epoch=current.epoch + 1,
        previous_hash=directory_hash(current),
        members=tuple(
            sorted((_without_revoked_keys(m, revoked) for m in members), key=lambda member: member.member_id)
        ),
        fault_model=changes.fault_model or current.fault_model,
        rules=changes.rules or current.rules,
        governance=_sorted_unrevoked(governance, revoked),
        governance_threshold=threshold,
        revoked=tuple(revoked[key_id] for key_id in sorted(listed_ids)),
        activation_delay=ACTIVATION_DELAY,
        issued_at_ms=now_ms,
        expires_at_ms=None,
        reason=changes.reason,
        signatures=(),
    )


def key_entry(public_key: bytes, generation: int) -> KeyEntry:
    """Build the directory entry for a public key."""
    return KeyEntry(key_id=key_id_of(public_key), public_key=public_key, generation=generation)


def revoked_key(statement: Revocation) -> RevokedKey:
    """Build the directory entry that records a revocation."""
    return RevokedKey(key_id=statement.key_id, statement=unsigned_id(statement))


def with_keys(directory: Directory, member_id: str, keys: Iterable[KeyEntry]) -> tuple[Member, ...]:
    """Return all members of the directory, with the keys of member ``member_id`` replaced by ``keys``."""
    ordered = tuple(sorted(keys, key=lambda key: (key.generation, key.key_id)))
    return tuple(
        dataclasses.replace(item, keys=ordered) if item.member_id == member_id else item for item in directory.members
    )


def _sorted_unrevoked(keys: Iterable[KeyEntry], revoked: dict[str, RevokedKey]) -> tuple[KeyEntry, ...]:
    return tuple(sorted((key for key in keys if key.key_id not in revoked), key=lambda key: key.key_id))


def _without_revoked_keys(member: Member, revoked: dict[str, RevokedKey]) -> Member:
    unrevoked = tuple(key for key in member.keys if key.key_id not in revoked)
    return member if len(unrevoked) == len(member.keys) else dataclasses.replace(member, keys=unrevoked)
