"""The interface through which audit tools read a world from a gateway, data directory, archive or bucket.

No source is trusted. Callers verify the data that it returns.
"""

from __future__ import annotations

from typing import Protocol

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import BlockBundle, Directory, Genesis

__all__ = ["Tip"]

NOT_INDEXED = "not_indexed"
"""The reason of a NotFound for an ID that may be in blocks that the source can read, but cannot search."""


@dataclass(frozen=True)
class Tip:
    """The newest block that a source claims to have."""

    height: int
    block_hash: str
    state_root: str


def is_missing(error: AgentWorldError) -> bool:
    """Return whether an error from any kind of source means that the requested item does not exist."""
    return error.code.endswith("not_found")


class WorldSource(Protocol):
    """Read access to one world. For a missing item, methods raise an error whose code ends in ``not_found``.

    A source that lacks some snapshots should also have ``async def snapshot_before(height) -> int``, which returns the
    height of its latest snapshot at or below ``height``, or 0. A source with an index can have ``async def
    complete_action_id(digits) -> str`` and ``complete_block_hash``, so that a shortened ID is found without a scan.
    """

    async def genesis(self) -> Genesis:
        """Return the genesis document."""
        ...

    async def tip(self) -> Tip | None:
        """Return the latest block that the source claims to have, or None before the first block."""
        ...

    async def blocks(self, start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
        """Return up to ``limit`` consecutive blocks from height ``start``, with their batches and certificates.

        The result is empty if ``start`` is beyond the latest block.
        """
        ...

    async def block(self, block: str | int) -> BlockBundle:
        """Return a block by height or hash."""
        ...

    async def height_of_action(self, action_id: str) -> int | None:
        """Return the height of the block that contains an action, or None while the action is in the mempool."""
        ...

    async def directory(self, epoch: int | None = None) -> Directory:
        """Return the membership directory of an epoch, by default the latest."""
        ...

    async def blob(self, content_hash: str) -> bytes:
        """Return the blob with a content hash, after verifying the hash."""
        ...


async def read_latest_height(source: WorldSource) -> int:
    """Return the height of a source's latest block, or 0 if it has none."""
    tip = await source.tip()
    return 0 if tip is None else tip.height
