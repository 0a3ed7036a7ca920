"""Restore blocks from the bucket when no peer has them.

This is the last resort of block sync, for example after all nodes have lost their volumes. A node with an empty ledger
first tries to start from a snapshot in the bucket, and then downloads the blocks after it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from agentworld_client.bucket.segment_reader import UNREADABLE
from agentworld_client.bucket.source import BucketSource
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import BlockBundle
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.state_sync import StateSync

log = logging.getLogger(__name__)

RETRY_DELAY_SECONDS = 10.0
"""The delay before the first attempt, and after each attempt that delivers no blocks. Peers may just be starting, and
they deliver newer blocks faster than the bucket.
"""
SNAPSHOT_TRIES = 3
"""The number of failed attempts to start from a snapshot in the bucket, after which all blocks are replayed instead.

The snapshot may be permanently damaged, and the blocks alone are sufficient. An outage of the bucket does not count.
"""


@dataclass(eq=False, kw_only=True)
class BucketFallback:
    """Source of blocks for a node that knows of committed blocks which no peer can deliver."""

    ledger: Ledger
    bucket: BucketUploader
    snapshots: StateSync
    _next_attempt_at: float | None = None
    _has_more: bool = True
    _snapshot_tries_left: int = SNAPSHOT_TRIES
    _restoring: bool = False
    _has_no_snapshot: bool = False
    _has_reached_end: bool = False

    @property
    def may_help(self) -> bool:
        """Whether a bucket is configured and may still hold blocks that the node is missing."""
        return self._has_more and self.bucket.is_configured

    @property
    def is_restoring(self) -> bool:
        """Whether a restore from the bucket is in progress.

        Validators must not commit blocks meanwhile, because the new blocks would conflict with the blocks that are
        still in the bucket.
        """
        lacks_inherited = self.ledger.height < self.bucket.ownership.inherited_height and not self._has_reached_end
        return (self._restoring or lacks_inherited or self.is_undecided) and self.bucket.is_configured

    @property
    def is_undecided(self) -> bool:
        """Whether a restored node has yet to learn whether the bucket has gained blocks since the restore."""
        return self.bucket.ownership.delays_votes

    @property
    def _is_at_restore_point(self) -> bool:
        """Whether the node has exactly the blocks that were restored from another bucket, and no later one is known.

        The world's own bucket may have been lost with the original world, and would then never answer.
        """
        settings = self.bucket.settings.content
        return settings.restored is not None and settings.reached <= self.ledger.height == settings.restored.height

    async def fetch_blocks(self, first_height: int) -> Sequence[BlockBundle]:
        """Download the next blocks from the backup bucket, from ``first_height`` on.

        The result is empty in three cases:

        - The retry delay, which gives peers time to deliver the blocks, has not passed yet.
        - The bucket has delivered no blocks.
        - The ledger was empty, and this call has tried to start it from a snapshot in the bucket instead.
        """
        now = asyncio.get_running_loop().time()
        if self._next_attempt_at is None:
            self._next_attempt_at = now + RETRY_DELAY_SECONDS
        if now < self._next_attempt_at:
            return ()
        # Set before the request, because starting from a snapshot already changes the ledger.
        was_restoring, self._restoring = self._restoring, True
        if self.ledger.height == 0 and self._snapshot_tries_left > 0:
            self._has_no_snapshot = False
            if await self.bucket.request(self._start_from_snapshot):
                self._has_more = True
                return ()
            if not self._has_no_snapshot:
                # With block 1 in its ledger, the node would have to replay the whole history.
                self._has_more = self._snapshot_tries_left < SNAPSHOT_TRIES
                self._restoring, self._next_attempt_at = was_restoring, now + RETRY_DELAY_SECONDS
                return ()
        blocks = await self.bucket.request(lambda source: self._read_blocks(source, first_height), height=first_height)
        if blocks and self.ledger.block_hash(first_height - 1) not in (None, blocks[0].block.prev_block_hash):
            blocks = ()  # they continue another copy of the world
        self._has_more = bool(blocks)
        if blocks is None:
            # The bucket did not answer, so it may still hold blocks. If we reported the restore as finished,
            # validators could commit new blocks at heights that the bucket already has.
            self._restoring = was_restoring and not self._is_at_restore_point
        else:
            self._restoring, self._has_reached_end = bool(blocks), not blocks
        if not blocks:
            self._next_attempt_at = now + RETRY_DELAY_SECONDS
            return ()
        log.info("fetching the blocks from height %d onward from the bucket, because no node has them", first_height)
        return blocks

    async def _start_from_snapshot(self, source: BucketSource) -> bool:
        """Try one bucket. The bucket of the restore comes second, so its outcome replaces that of the world's own."""
        self._has_no_snapshot = False
        try:
            has_started = await self.snapshots.start_from_bucket(source)
        except AgentWorldError:
            self._snapshot_tries_left -= 1
            raise
        self._has_no_snapshot = not has_started
        return has_started

    async def _read_blocks(self, source: BucketSource, first_height: int) -> Sequence[BlockBundle]:
        """Read the next blocks. Damage after its restore point does not stop a restored world, which writes nothing."""
        try:
            return await source.blocks(first_height)
        except UNREADABLE as error:
            if not self.bucket.settings.content.reached < first_height <= self.bucket.ownership.inherited_height:
                raise
            log.warning("continuing without the bucket's blocks from height %d on: %s", first_height, error)
            return ()
