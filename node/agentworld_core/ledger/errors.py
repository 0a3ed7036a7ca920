"""Ledger errors that callers need to distinguish from a plain StateMismatch."""

from __future__ import annotations

from agentworld_core.errors import StateMismatch
from agentworld_core.messages import DirectoryChange, JournalSegmentRef, WorldHeadAnnounce


def format_field(value: object) -> object:
    """Return the value of a block field in a form that is readable in an error message."""
    if value is None:
        return "nothing"
    if isinstance(value, tuple):
        return ", ".join(str(format_field(item)) for item in value) or "nothing"
    if isinstance(value, JournalSegmentRef):
        return f"segment {value.content_hash}"
    if isinstance(value, DirectoryChange):
        return f"epoch {value.epoch} ({value.directory_hash}) from height {value.effective_height}"
    return value


class ExecutionMismatch(StateMismatch):
    """Executing a block's batch on this node gave a different value for one of the block's fields.

    A proposal with this error is invalid. If the block has a valid certificate, this node disagrees with a quorum. The
    node must then stop, and the peer that sent the block is not at fault.
    """

    code = "execution_mismatch"

    def __init__(self, height: int, field: str, *, stated: object, executed: object):
        detail = f"height {height}: execution gives {format_field(executed)}"
        super().__init__(detail, field=f"block.{field}", value=format_field(stated))
        self.height = height


class DirectoryPending(StateMismatch):
    """Another membership directory is scheduled but not active yet. Only one change may be pending at a time."""

    code = "directory_pending"


class HeadConflict(StateMismatch):
    """Two different blocks at the same height have valid commit certificates.

    ``known_hash`` is the block that this node has committed, and ``head`` announces the other one.
    """

    code = "head_conflict"

    def __init__(self, head: WorldHeadAnnounce, *, known_hash: str):
        detail = (
            f"two different blocks have commit certificates at height {head.height}: {known_hash} and {head.block_hash}"
        )
        remedy = "run `agentworld evidence list` to see which validators signed both"
        super().__init__(detail, field="block_hash", value=head.block_hash, remedy=remedy)
        self.head = head
        self.known_hash = known_hash
