"""Key revocations: signed statements that nodes collect in a grow-only set.

A statement carries the signatures of governance, so it can be accepted from any node. It applies to live messages
immediately. It applies to blocks and certificates from the first membership directory that lists it.

Every new directory lists all statements that its author knows. The statements thus stay verifiable after the governance
keys that signed them have been replaced.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import cached_property

from agentworld_core.codec import encode_value
from agentworld_core.errors import StateMismatch, WrongWorld
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import check_threshold, revoked_key, usable_governance
from agentworld_core.messages import MAX_REVOKED, Directory, Revocation, Revocations


def check_revocation(
    statement: Revocation,
    directory: Directory,
    *,
    revoked_key_ids: Collection[str] = (),
    forced: bool = False,
) -> None:
    """Verify a revocation against the latest membership directory. Raises an AgentWorldError if it is invalid.

    The directory must already list the revocation, or enough of its governance keys must have signed it. Signatures by
    ``revoked_key_ids`` do not count, except that a key may sign its own revocation.

    ``forced`` skips two safety checks: that enough usable governance keys remain, and that a directory has room for the
    entry. Only the node that first receives a revocation should make them. One that comes from another node must be
    ``forced``. Otherwise two nodes could disagree forever about which keys are revoked.
    """
    if statement.world_id != directory.world_id:
        raise WrongWorld("does not match this world", field="world_id", value=statement.world_id)
    if revoked_key(statement) not in directory.revoked:
        other_revoked_ids = [key_id for key_id in revoked_key_ids if key_id != statement.key_id]
        check_threshold(statement, directory, revoked_key_ids=other_revoked_ids)
    if not forced:
        if len(revoked_key_ids) >= MAX_REVOKED:
            problem = f"cannot be revoked: the membership directory has reached its limit of {MAX_REVOKED} revoked keys"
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
        for statement in statements:
            self.add(statement)

    def __len__(self) -> int:
        return len(self._statements)

    def __contains__(self, key_id: object) -> bool:
        return key_id in self._statements

    def add(self, statement: Revocation) -> bool:
        """Add a verified statement. Return False, and change nothing, if its key is already revoked."""
        if statement.key_id in self._statements:
            return False
        self._statements[statement.key_id] = statement
        for name in ("key_ids", "hash", "statements"):
            self.__dict__.pop(name, None)
        return True

    def get(self, key_id: str) -> Revocation | None:
        """Return the statement that revokes the key, or None if the key is not revoked."""
        return self._statements.get(key_id)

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
