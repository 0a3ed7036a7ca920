"""The retention policy: delete old snapshots and blocks.

Every node keeps the newest snapshots, and the blocks since the oldest of them. A node without the storage role deletes
older blocks once a peer has shown that it serves them. A node that keeps history deletes only blocks that are verified
to be in the bucket. Pinned blobs are never deleted.

Snapshots and blocks are marked as deleted first, and then removed in small transactions. If a crash interrupts that,
the next run finishes it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from agentworld_core.errors import AgentWorldError
from agentworld_node.ledger.blocks import (
    ARCHIVED,
    FIRST,
    NO_RECEIPTS,
    parts_of,
    read_block,
    receipts_of,
    snapshot_blobs,
)
from agentworld_node.ledger.persistence import CHECKPOINT_BYTES, Persistence
from agentworld_node.storage.errors import StorageFull
from agentworld_node.storage.world_file import BlockRow, WorldFile

log = logging.getLogger(__name__)

RETAIN_SNAPSHOTS = 10
BLOBS_AT_ONCE = 512
"""The number of blobs that one transaction deletes. The next commit may have to wait for that transaction."""
PAGES_AT_ONCE = 512
FREE_PART = 0.25
"""The database is shrunk only while more than this fraction of it is free. New blocks reuse the remaining space."""


class Retention:
    """Deletes a ledger's old snapshots and blocks. The ledger calls ``apply`` after each snapshot.

    Holding ``commit_lock`` prevents commits, and holding ``history_lock`` prevents backfill from adding older blocks.
    """

    def __init__(
        self,
        world: WorldFile,
        persistence: Persistence,
        *,
        interval: int,
        committing: asyncio.Lock,
        past: asyncio.Lock,
    ):
        self.snapshots = RETAIN_SNAPSHOTS
        self.keeps_history = True
        self.is_stored_elsewhere: Callable[[int, int], Awaitable[bool]] = _is_not_known
        """Return whether a peer serves the blocks from the first to the last given height. Called before they are
        deleted.
        """
        self.first = int(world.fact(FIRST) or 1)
        """The height of the first block that this node has."""
        self._archived = int(world.fact(ARCHIVED) or 0)
        self._world = world
        self._persistence = persistence
        self._interval = interval
        self._committing = committing
        self._past = past

    @property
    def archived(self) -> int:
        """The height of the last block that this storage node has pruned and keeps only in the bucket, or 0."""
        return min(self._archived, self.first - 1) if self.keeps_history else 0

    @property
    def oldest_snapshot(self) -> int:
        """The height of the oldest stored snapshot, complete or not, or 0 if no block may be deleted yet."""
        whole = self._world.snapshots()
        if not whole or whole[-1] < 2 * self._interval:
            return 0  # until the second snapshot, a new node needs all blocks
        # The blobs of a half-deleted snapshot are found through its block, so that block has to stay as well.
        return min([*whole, *self._world.snapshots(complete=False)])

    async def mark_archived(self, height: int) -> None:
        """Record durably that the blocks up to a height are verified to be in the bucket."""
        await self._persistence.write(lambda: self._world.note(**{ARCHIVED: height}))
        self._archived = height

    async def prune_through(self, height: int) -> None:
        """Delete the blocks up to ``height``, inclusive, which the caller has verified in the bucket.

        The height must be below ``oldest_snapshot``.
        """
        async with self._past:
            await self._persistence.write(lambda: self._world.note(**{ARCHIVED: height, FIRST: height + 1}))
            self._archived, self.first = height, height + 1
        await self.delete_archived()

    async def delete_archived(self) -> None:
        """Delete the remaining rows and blobs of the blocks that were pruned to the bucket, and shrink the database."""
        async with self._past:
            await self._drop_blocks_below(self.archived + 1)
        await self._shrink()

    def retain(self, snapshots: int) -> None:
        """Set the number of snapshots to keep, and delete older ones immediately to free disk space.

        Call this before the first commit. If the disk is too full for the deletion, it is retried after the next
        snapshot.
        """
        self.snapshots = snapshots
        try:
            self._drop_snapshots()
        except StorageFull as error:
            log.warning("old snapshots stay until the next one is made: %s", error)

    async def apply(self) -> None:
        """Delete the snapshots and blocks that are no longer retained, and shrink the database."""
        async with self._committing:  # a block that is being committed may share chunks with an old snapshot
            await self._persistence.write(self._drop_snapshots)
        if not self.keeps_history and (oldest := self.oldest_snapshot):
            async with self._past:
                # Never delete blocks of which this node may have the only copy.
                if oldest > self.first and await self.is_stored_elsewhere(self.first, oldest - 1):
                    await self._persistence.write(lambda: self._world.note(**{FIRST: oldest}))
                    self.first = oldest
                await self._drop_blocks_below(self.first)
        await self._shrink()

    async def _drop_blocks_below(self, height: int) -> None:
        while (lowest := self._world.lowest()) is not None and lowest.height < height:
            await self._persistence.write(partial(self._drop_block, lowest))

    async def _shrink(self) -> None:
        while self._world.free_fraction > FREE_PART:
            await self._persistence.write(lambda: self._world.shrink(pages=PAGES_AT_ONCE))

    def _drop_snapshots(self) -> None:
        """Delete the old snapshots, except for the chunks that a retained or a newer snapshot shares."""
        world, whole = self._world, self._world.snapshots()
        kept = whole[-self.snapshots :]
        if not kept:
            return
        # A node that catches up quickly stores some snapshots without recording them. Their blobs would never be
        # deleted, so mark these snapshots for deletion too.
        for height in range(max(whole[0], self.first + -self.first % self._interval), kept[0], self._interval):
            if height not in whole and self._has_manifest(height):
                world.put_snapshot(height, complete=False)
        for height in whole[: -self.snapshots]:
            world.put_snapshot(height, complete=False)
        if not (going := world.snapshots(complete=False)):
            return
        tip = world.tip()
        newer = range(kept[-1] + 1, 1 + (0 if tip is None else tip.height))
        needed = {blob for height in (*kept, *newer) for blob in self._snapshot_at(height)}
        for height in going:
            # Delete the manifest last, because after a crash it is needed to find the remaining chunks.
            old = [blob for blob in reversed(self._snapshot_at(height)) if blob not in needed]
            for start in range(0, len(old), BLOBS_AT_ONCE):
                world.delete(old[start : start + BLOBS_AT_ONCE])
                if world.uncheckpointed_bytes > CHECKPOINT_BYTES:  # otherwise the WAL grows by more than is freed
                    world.checkpoint()
            world.delete_snapshot_row(height)

    def _has_manifest(self, height: int) -> bool:
        """Return whether the block at a height is readable, and the manifest of its snapshot is stored."""
        row = self._world.block_at(height)
        if row is None or self._world.missing_or_corrupt([row.block_hash]):
            return False
        reference = read_block(self._world, row).snapshot_ref
        return reference is not None and self._world.has(reference)

    def _snapshot_at(self, height: int) -> Sequence[str]:
        row = self._world.block_at(height)
        return [] if row is None else snapshot_blobs(read_block(self._world, row), self._world)

    def _drop_block(self, row: BlockRow) -> None:
        """Delete the blobs and rows of a pruned block. Membership directories are always kept."""
        world = self._world
        with world.transaction():
            try:
                block = read_block(world, row)
                links = parts_of(row, block)
                actions = [item.action_id for item in receipts_of(world, block)]
            except AgentWorldError as error:
                log.warning("of the old block %d some blobs stay until `agentworld store gc`: %s", row.height, error)
                links, actions = [], []
            world.delete(link.blob_hash for link in links if link.blob_hash != NO_RECEIPTS)
            world.remove_block(row.height, actions)


async def _is_not_known(_first: int, _last: int) -> bool:
    """Return False. Until the node installs a real check, no block counts as stored elsewhere."""
    return False
