"""Key revocations: signed statements that nodes collect in a grow-only set.

A statement carries the signatures of governance, so it can be accepted from any node. It applies to live messages
immediately. It applies to blocks and certificates from the first membership directory that lists it.

Every new directory lists the statements that no earlier one has listed. The statements thus stay verifiable after the
governance keys that signed them have been replaced.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from functools import cached_property

from agentworld_core.codec import encode_value
from agentworld_core.errors import StateMismatch, WrongWorld
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import check_threshold, find_revoked, revoked_key, usable_governance
from agentworld_core.membership.omitted import NONE_OMITTED, OmittedRevocations, revocation_limit
from agentworld_core.messages import Directory, Revocation, Revocations

MAX_RECENT_OMITTED = 256


def is_listed(statement: Revocation, directory: Directory, omitted: OmittedRevocations) -> bool:
    """Return whether this directory or an earlier one lists the statement."""
    return revoked_key(statement) in (find_revoked(directory, statement.key_id), omitted.get(statement.key_id))


def select_recent(statements: Iterable[Revocation], omitted: OmittedRevocations) -> dict[str, Revocation]:
    """Return the revocations that statuses show and control planes store, by key id.

    Of the ``omitted`` ones, these are only the newest. The ledger enforces the others without their statements.
    """
    recent = {statement.key_id: statement for statement in statements}
    oldest_first = sorted((item.revoked_at_ms, key_id) for key_id, item in recent.items() if key_id in omitted)
    for _, key_id in oldest_first[:-MAX_RECENT_OMITTED]:
        del recent[key_id]
    return recent


def check_revocation(
    statement: Revocation,
    directory: Directory,
    *,
    revoked_key_ids: Collection[str] = (),
    forced: bool = False,
    omitted: OmittedRevocations = NONE_OMITTED,
) -> None:
    """Verify a revocation against the latest membership directory. Raises an AgentWorldError if it is invalid.

    The directory or ``omitted`` must already list the revocation, or enough governance keys must have signed it.
    Signatures by ``revoked_key_ids`` do not count, except that a key may sign its own revocation.

    ``forced`` skips two safety checks: that enough usable governance keys remain, and that a directory has room for the
    entry. Only the node that first receives a revocation should make them. One that comes from another node must be
    ``forced``. Otherwise two nodes could disagree forever about which keys are revoked.
    """
    if statement.world_id != directory.world_id:
        raise WrongWorld("does not match this world", field="world_id", value=statement.world_id)
    if not is_listed(statement, directory, omitted):
        other_ids = [key.key_id for key in directory.governance if key.key_id != statement.key_id]
        other_revoked_ids = [key_id for key_id in other_ids if key_id in revoked_key_ids]
        check_threshold(statement, directory, revoked_key_ids=other_revoked_ids)
    if not forced:
        if len(revoked_key_ids) >= (limit := revocation_limit(directory)):
            problem = f"cannot be revoked: the membership directory has reached its limit of {limit} revoked keys"
            remedy = "rotate the key instead, so that the old key is no longer trusted"
            raise StateMismatch(problem, field="key_id", value=statement.key_id, remedy=remedy)
        check_governance_remains(directory, statement.key_id, revoked_key_ids=revoked_key_ids)


def check_governance_remains(directory: Directory, key_id: str, *, revoked_key_ids: Collection[str] = ()) -> None:
    """Raise StateMismatch if revoking ``key_id`` would leave fewer usable governance keys than the threshold."""
    usable = usable_governance(directory, revoked_key_ids)
    if all(key.key_id != key_id for key in usable):
        return
    remaining = len(usable) - 1
    if remaining < directory.governance_threshold:
        raise StateMismatch(
            f"revoking it would leave {remaining} usable governance keys, "
            f"but {directory.governance_threshold} must sign",
            field="key_id",
            value=key_id,
            remedy="rotate the governance key first",
        )


def set_hash(key_ids: Iterable[str]) -> str:
    """Return the content id of a set of revoked key ids. It does not depend on their order."""
    return content_id(encode_value(sorted(set(key_ids))))


class RevocationSet:
    """The revocations that a node knows: a grow-only set that keeps the first statement for each key.

    Every vote is checked against this set, so the derived properties are cached until the next change.
    """

    def __init__(self, statements: Iterable[Revocation] = ()):
        self._statements: dict[str, Revocation] = {}
        self.in_order: list[Revocation] = []  # in the order of their arrival
        self._recent: tuple[OmittedRevocations, tuple[str, ...]] | None = None
        for statement in statements:
            self.add(statement)

    def __len__(self) -> int:
        return len(self._statements)

    def __iter__(self) -> Iterator[str]:
        return iter(self._statements)

    def __contains__(self, key_id: object) -> bool:
        return key_id in self._statements

    def add(self, statement: Revocation) -> bool:
        """Add a verified statement. Return False, and change nothing, if its key is already revoked."""
        if statement.key_id in self._statements:
            return False
        self._statements[statement.key_id] = statement
        self.in_order.append(statement)
        self._recent = None
        for name in ("key_ids", "hash", "statements"):
            self.__dict__.pop(name, None)
        return True

    def get(self, key_id: str) -> Revocation | None:
        """Return the statement that revokes the key, or None if the key is not revoked."""
        return self._statements.get(key_id)

    def recent_key_ids(self, omitted: OmittedRevocations) -> tuple[str, ...]:
        """Return the sorted key ids of ``select_recent``."""
        if self._recent is None or self._recent[0] is not omitted:
            self._recent = omitted, tuple(sorted(select_recent(self._statements.values(), omitted)))
        return self._recent[1]

    @cached_property
    def key_ids(self) -> frozenset[str]:
        """The ids of all revoked keys."""
        return frozenset(self._statements)

    @cached_property
    def hash(self) -> str:
        """The content id of the set of key ids. Two nodes with the same revoked keys have the same hash."""
        return set_hash(self._statements)

    @cached_property
    def statements(self) -> tuple[Revocation, ...]:
        """All statements, sorted by key id."""
        return tuple(self._statements[key_id] for key_id in sorted(self._statements))

    def as_message(self, world_id: str) -> Revocations:
        """Return a ``Revocations`` message with all statements, sorted by key id."""
        return Revocations(world_id=world_id, statements=self.statements)
