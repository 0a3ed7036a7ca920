"""The retention policy: delete old snapshots and blocks.

Every node keeps the newest snapshots, and the blocks since the oldest of them. A node without the storage role deletes
older blocks once a peer has shown that it serves them. A node that keeps history deletes only blocks that are verified
to be in the bucket. Some older snapshots stay for as long as their blocks; see ``KeptSnapshots``. Pinned blobs are
never deleted.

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
    NO_RECEIPTS,
    block_refs,
    read_block,
    read_receipts,
    snapshot_blobs,
    stored_manifest,
)
from agentworld_node.ledger.persistence import Persistence
from agentworld_node.snapshots.kept import KeptSnapshots
from agentworld_node.storage.errors import StorageFull
from agentworld_node.storage.world_file import FIRST, BlockRow, WorldFile

log = logging.getLogger(__name__)

RETAIN_SNAPSHOTS = 10
DELETE_BATCH_BLOBS = 512
"""The number of blobs that one transaction deletes. The next commit may have to wait for that transaction."""
SHRINK_BATCH_PAGES = 512
MAX_FREE_FRACTION = 0.25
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
        commit_lock: asyncio.Lock,
        history_lock: asyncio.Lock,
    ):
        self.snapshots = RETAIN_SNAPSHOTS
        self.keeps_history = True
        self.is_stored_elsewhere: Callable[[int, int], Awaitable[bool]] = _never_stored_elsewhere
        """Return whether a peer serves the blocks from the first to the last given height. Called before they are
        deleted.
        """
        self.first = int(world.fact(FIRST) or 1)
        """The height of the first block that this node has."""
        self.kept = KeptSnapshots(world, interval=interval)
        self._archived = int(world.fact(ARCHIVED) or 0)
        self._world = world
        self._persistence = persistence
        self._interval = interval
        self._commit_lock = commit_lock
        self._history_lock = history_lock

    @property
    def archived(self) -> int:
        """The height of the last block that this storage node has pruned and keeps only in the bucket, or 0."""
        return min(self._archived, self.first - 1) if self.keeps_history else 0

    @property
    def oldest_snapshot(self) -> int:
        """The height of the oldest recent snapshot, complete or not. Only blocks below it may be deleted.

        This is 0 until the world has reached its second snapshot, because a new node needs all blocks until then.
        """
        complete_heights = self._world.snapshots()
        if not complete_heights or complete_heights[-1] < 2 * self._interval:
            return 0  # until the second snapshot, a new node needs all blocks
        # The blobs of a half-deleted snapshot are found through its block, so that block has to stay as well.
        return min([*complete_heights, *self._world.snapshots(complete=False)])

    async def mark_archived(self, height: int) -> None:
        """Record durably that the blocks up to a height are verified to be in the bucket."""
        await self._persistence.write(lambda: self._world.set_facts(**{ARCHIVED: height}))
        self._archived = height

    async def prune_through(self, height: int) -> None:
        """Delete the blocks up to ``height``, inclusive, which the caller has verified in the bucket.

        The height must be below ``oldest_snapshot``.
        """
        async with self._history_lock:
            await self._persistence.write(lambda: self._world.set_facts(**{ARCHIVED: height, FIRST: height + 1}))
            self._archived, self.first = height, height + 1
        await self.delete_archived()

    async def delete_archived(self) -> None:
        """Finish deleting the blocks that are marked as kept only in the backup bucket, and shrink the database."""
        async with self._history_lock:
            await self._drop_blocks_below(self.archived + 1)
        await self._shrink()
        await self._persistence.release_space()

    def retain(self, snapshots: int) -> None:
        """Set the number of snapshots to keep, and delete older ones immediately to free disk space.

        Call this before the first commit. If the disk is too full for the deletion, it is retried after the next
        snapshot.
        """
        self.snapshots = snapshots
        try:
            self._expire_snapshots()
            self._drop_snapshots()
        except StorageFull as error:
            log.warning("failed to remove old snapshots, will retry after the next snapshot: %s", error)

    async def apply(self) -> None:
        """Delete the snapshots and blocks that are no longer retained, and shrink the database."""
        await self._persistence.write(self._expire_snapshots)
        async with self._commit_lock:  # a block that is being committed may share chunks with an old snapshot
            await self._persistence.write(self._drop_snapshots)
        if not self.keeps_history and (oldest := self.oldest_snapshot):
            async with self._history_lock:
                # Never delete blocks of which this node may have the only copy.
                if oldest > self.first and await self.is_stored_elsewhere(self.first, oldest - 1):
                    await self._persistence.write(lambda: self._world.set_facts(**{FIRST: oldest}))
                    self.first = oldest
                await self._drop_blocks_below(self.first)
        await self._shrink()

    async def _drop_blocks_below(self, height: int) -> None:
        while blob_hashes := self._world.kept_blobs(0, height, limit=DELETE_BATCH_BLOBS):
            await self._persistence.write(partial(self._drop_kept, blob_hashes, below=height))
        while (lowest := self._world.lowest()) is not None and lowest.height < height:
            await self._persistence.write(partial(self._drop_block, lowest))

    async def _shrink(self) -> None:
        while self._world.free_fraction > MAX_FREE_FRACTION:
            await self._persistence.write(lambda: self._world.shrink(pages=SHRINK_BATCH_PAGES))

    def _expire_snapshots(self) -> None:
        """Mark the snapshots before the recent ones for deletion, after protecting those that are worth keeping."""
        world, complete_heights = self._world, self._world.snapshots()
        if not (expired := set(complete_heights[: -self.snapshots])):
            return
        # A node that catches up quickly stores some snapshots without recording them. Their blobs would never be
        # deleted, so look at the heights in between too.
        first_snapshot_height = self.first + -self.first % self._interval  # rounded up to a multiple of the interval
        start = max(complete_heights[0], first_snapshot_height)
        for height in sorted(expired.union(range(start, complete_heights[-self.snapshots], self._interval))):
            manifest = stored_manifest(world, height)
            if manifest is not None and world.has(*(chunk.content_hash for chunk in manifest.chunks)):
                if self.kept.should_keep(manifest):
                    self.kept.keep(manifest, {})
                self.kept.mark_examined(height)
            if manifest is not None or height in expired:
                world.put_snapshot(height, complete=False)
            if self._persistence.is_checkpoint_due:
                world.checkpoint()

    def _drop_snapshots(self) -> None:
        """Delete the expired snapshots, except for the blobs of kept, recent and newer snapshots."""
        world = self._world
        if not (expired := world.snapshots(complete=False)) or not world.snapshots():
            return
        needed = self._recent_blobs()
        for height in expired:
            # Delete the manifest last, because after a crash it is needed to find the remaining chunks.
            unused = [blob for blob in reversed(self._snapshot_blobs_at(height)) if blob not in needed]
            for start in range(0, len(unused), DELETE_BATCH_BLOBS):
                world.delete(unused[start : start + DELETE_BATCH_BLOBS])
                if self._persistence.is_checkpoint_due:  # otherwise the WAL grows by more than is freed
                    world.checkpoint()
            world.delete_snapshot_row(height)

    def _drop_kept(self, blob_hashes: Sequence[str], *, below: int) -> None:
        """Delete the given blobs of the kept snapshots below a height, unless a later snapshot shares them."""
        world = self._world
        with world.transaction():
            released = {blob for blob, height in world.kept_heights(blob_hashes).items() if height < below}
            world.release_blobs(released)
            world.delete(released - self._recent_blobs())

    def _recent_blobs(self) -> set[str]:
        """Return the blobs of the recent snapshots, and of the newer ones that are not recorded yet."""
        recent, tip = self._world.snapshots(), self._world.tip()
        newest = recent[-1] if recent else self.first - self.first % self._interval
        newer = range(newest, 1 + (0 if tip is None else tip.height), self._interval)
        return {blob for height in {*recent, *newer} for blob in self._snapshot_blobs_at(height)}

    def _snapshot_blobs_at(self, height: int) -> Sequence[str]:
        row = self._world.block_at(height)
        return [] if row is None else snapshot_blobs(read_block(self._world, row), self._world)

    def _drop_block(self, row: BlockRow) -> None:
        """Delete the blobs and rows of a pruned block. Membership directories are always kept."""
        world = self._world
        with world.transaction():
            try:
                block = read_block(world, row)
                refs = block_refs(row, block)
                action_ids = [item.action_id for item in read_receipts(world, block)]
            except AgentWorldError as error:
                log.warning(
                    "failed to remove some blobs of pruned block %d, which remain until you run `agentworld store "
                    "gc`: %s",
                    row.height,
                    error,
                )
                refs, action_ids = [], []
            world.delete(ref.blob_hash for ref in refs if ref.blob_hash != NO_RECEIPTS)
            world.remove_block(row.height, action_ids)
            if row.height % self._interval == 0:
                world.forget_examined()  # if pruning is disabled, the blocks come back without their snapshots


async def _never_stored_elsewhere(_first: int, _last: int) -> bool:
    """Return False, so that no block is deleted. This is the default check of whether a peer has a range of blocks."""
    return False
