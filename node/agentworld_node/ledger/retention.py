"""Retention: which snapshots and blocks a ledger keeps, and the removal of all others.

The newest snapshots stay, with the blocks since the oldest of them; a node that keeps history removes only the blocks
that are verified to be in the bucket. What a pin names stays as well. What a crash leaves of snapshots and blocks that
are going, goes the next time.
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
"""Blobs that are removed in one transaction, for which the next block may have to wait."""
PAGES_AT_ONCE = 512
FREE_PART = 0.25
"""So much of the file may be free: new blocks take the room again."""


class Retention:
    """The rules of one ledger, which ``apply`` follows after each snapshot.

    While ``committing`` is held no block is committed, and while ``past`` is held none comes before the first one.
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
        """Asked before old blocks are removed, with the heights of the first and the last of them."""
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
        """The height of the last block that a storage node keeps only in the bucket, or 0."""
        return min(self._archived, self.first - 1) if self.keeps_history else 0

    @property
    def oldest_snapshot(self) -> int:
        """The height of the oldest snapshot that is here, whole or not, or 0 while no block may be removed."""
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
        """Delete the blocks up to a height below ``oldest_snapshot``; the caller has verified them in the bucket."""
        async with self._past:
            await self._persistence.write(lambda: self._world.note(**{ARCHIVED: height, FIRST: height + 1}))
            self._archived, self.first = height, height + 1
        await self.delete_archived()

    async def delete_archived(self) -> None:
        """Delete the rows and blobs that are left of pruned blocks."""
        async with self._past:
            await self._drop_blocks_below(self.archived + 1)
        await self._shrink()

    def retain(self, snapshots: int) -> None:
        """Keeps this many snapshots from now on and removes older ones, which makes room; before anything is committed.

        Where that is not possible now, the next snapshot tries again.
        """
        self.snapshots = snapshots
        try:
            self._drop_snapshots()
        except StorageFull as error:
            log.warning("old snapshots stay until the next one is made: %s", error)

    async def apply(self) -> None:
        """Removes what only old snapshots and blocks need."""
        async with self._committing:  # a block that is being committed may share what would be removed
            await self._persistence.write(self._drop_snapshots)
        if not self.keeps_history and (oldest := self.oldest_snapshot):
            async with self._past:
                # Nothing goes that only this node may have.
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
        """Removes those blobs of old snapshots that neither a retained one nor a newer block needs."""
        world, whole = self._world, self._world.snapshots()
        kept = whole[-self.snapshots :]
        if not kept:
            return
        # A node that catches up fast stores some snapshots without recording them. Their blobs would stay for ever.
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
            # The manifest, which tells what there is to remove, goes last.
            old = [blob for blob in reversed(self._snapshot_at(height)) if blob not in needed]
            for start in range(0, len(old), BLOBS_AT_ONCE):
                world.delete(old[start : start + BLOBS_AT_ONCE])
                if world.uncheckpointed_bytes > CHECKPOINT_BYTES:  # else it would take more room than it gives
                    world.checkpoint()
            world.delete_snapshot_row(height)

    def _has_manifest(self, height: int) -> bool:
        row = self._world.block_at(height)
        if row is None or self._world.missing_or_corrupt([row.block_hash]):
            return False
        reference = read_block(self._world, row).snapshot_ref
        return reference is not None and self._world.has(reference)

    def _snapshot_at(self, height: int) -> Sequence[str]:
        row = self._world.block_at(height)
        return [] if row is None else snapshot_blobs(read_block(self._world, row), self._world)

    def _drop_block(self, row: BlockRow) -> None:
        """Removes a block that is no longer counted on; directories are needed for ever."""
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
    return False
