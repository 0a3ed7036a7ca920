"""Prune old blocks from a storage node after verifying them in the bucket (``spec.storage.pruneToBucket``).

The unit of pruning is one page, 256 blocks. The steps are ordered so that a crash between any two loses nothing:

1. Upload the page's snapshots that are due. Read every block of the page back from the bucket, never from a cache.
   Upload it again if it is wrong.
2. Mark the page as verified, which tells a new node that it need not fetch these blocks. The mark is the page's table
   in the ``hash_index``, or before protocol version 6 its copy among the ``verified_pages``.
3. Move the ledger's first height past the page in one transaction, then delete the blocks.

A node that has started from a snapshot lacks the old pages. If its own bucket has them, it verifies and marks them
there, and never stores them. The whole history might not fit on its disk.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from functools import partial

from agentworld_client.bucket.layout import (
    PAGE_ROWS,
    first_on_page,
    verified_page_name,
)
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.progress import silence_timeout
from agentworld_client.bucket.segment_reader import UNREADABLE
from agentworld_client.bucket.source import BucketSource
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_node.backup.bucket_state import BucketState
from agentworld_node.backup.hash_index import HashIndex, Table
from agentworld_node.backup.pruned_history import PrunedHistory
from agentworld_node.backup.reader import FIELD, RESTORE_OBJECTS
from agentworld_node.backup.segment_writer import writes_segments
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.backup.verified_pages import VerifiedPages, count_pages, divergent_history_error
from agentworld_node.backup.verified_segments import blob_ids_of, verify_segments
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.snapshots.upload import SnapshotUploader
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

POLL_SECONDS = 2.0
# The interval between spot checks of the pruned history while there is nothing to prune, and after a failure.
CHECK_SECONDS = 60.0
RETRY_SECONDS = 10.0
CHECK_TIMEOUT_SECONDS = 60.0
# A sample of a block segment costs a listing. In between, a spot check reads only the mark of the last pruned page.
SAMPLE_SECONDS = 3600.0


@dataclass(eq=False, kw_only=True)
class Pruner:
    """Frees disk space by deleting (pruning) old blocks after verifying that the backup bucket has them.

    It also keeps checking that the bucket still has the pruned blocks.
    """

    ledger: Ledger
    bucket: BucketUploader
    pruned: PrunedHistory
    _has_checked: bool = False
    _sampled_spec: ObjectStoreSpec | None = None
    _next_sample_at: float = 0.0

    @property
    def is_intact(self) -> bool:
        """Whether the last check found the pruned blocks in the configured bucket."""
        return self.bucket.state.has_pruned_blocks

    @property
    def is_enabled(self) -> bool:
        """Whether the World enables pruning and has a bucket, and this node has the role ``storage``."""
        return self.bucket.spec() is not None and self.bucket.settings.content.storage.prune_to_bucket

    @property
    def unavailable_blocks(self) -> int:
        """The number of old blocks that this node should serve, but has neither on disk nor in a working bucket.

        This is 0 unless the node has the role ``storage``, which requires it to keep the whole history.
        """
        if not self.ledger.retention.keeps_history:
            return 0
        return self.ledger.first_height - 1 - (self.pruned.height if self.is_intact else 0)

    def lowest_needed(self) -> int:
        """Return the lowest height that a storage node must have on disk, and so must fetch if it is missing.

        This is 1 if pruning is disabled. Otherwise it is the first block that pruning would keep, unless older blocks
        are neither pruned nor intact in the bucket.
        """
        if not self.is_enabled:
            return 1
        if not (self.pruned.height or self._has_checked):
            # A new node does not backfill until it has read from the bucket how much of the history is there.
            return self.ledger.first_height
        state = self.bucket.state
        if state.lacks_old_blocks or state.has_damaged_page or state.has_loss:
            return self.pruned.height + 1
        return max(self.pruned.height + 1, self._first_retained())

    def _first_retained(self) -> int:
        retained = self.ledger.retention.snapshots * self.ledger.genesis.parameters.snapshot_interval
        return first_on_page(max(1, self.ledger.height - retained))

    async def run(self) -> None:
        """Prune old blocks and spot-check the pruned ones until canceled. A bucket error suspends only the pruning."""
        state, checked_at = self.bucket.state, -math.inf
        while True:
            if state is not self.bucket.state:
                state, checked_at = self.bucket.state, -math.inf
            if not (self.is_enabled or self.pruned.height):
                self.pruned.damage.clear()
                self.pruned.damaged_table = None
                state.pruning_problem = ""
            elif time.monotonic() >= checked_at + self._check_interval() and not self.bucket.awaits_credentials:
                await self._run_once()
                checked_at = time.monotonic()
            await sleep_aligned(POLL_SECONDS)

    def _check_interval(self) -> float:
        if self.bucket.pruning_problem:
            return RETRY_SECONDS
        if self._has_checked and self._is_missing_history() and not self.pruned.is_damaged:
            # A backfill can take hours, and a copy that may not write to the bucket never gets its history.
            return CHECK_SECONDS if self.bucket.ownership.problem else RETRY_SECONDS
        has_work = self.pruned.is_damaged or self._is_missing_history() or self._next_page() is not None
        return 0.0 if has_work else CHECK_SECONDS

    def _is_missing_history(self) -> bool:
        """Return whether pruning is enabled, and some old blocks are neither on disk nor known to be pruned.

        This is the case on a new node that has started from a snapshot.
        """
        return self.is_enabled and self.ledger.first_height - 1 > self.pruned.height

    async def _run_once(self) -> None:
        state = self.bucket.state
        try:
            await self._check_and_prune()
        except AgentWorldError as error:
            if self.ledger.failure is not None:
                raise
            if str(error) != state.pruning_problem:
                log.warning("pruning is suspended: %s", error)
            state.has_pruned_blocks, state.pruning_problem = False, str(error)
        else:
            state.pruning_problem = ""

    async def _check_and_prune(self) -> None:
        """Spot-check the blocks that are already pruned, and then prune as many further blocks as possible.

        Blocks are verified in the bucket and deleted from disk in units of 256, one page of the bucket's block index.
        """
        state, spec = self.bucket.state, self.pruned.required_spec()
        with self.bucket.open_for_writing(spec) as store:
            snapshots = SnapshotUploader(ledger=self.ledger, store=store, is_compressed=writes_segments(self.ledger))
            while True:
                try:
                    async with silence_timeout(CHECK_TIMEOUT_SECONDS):
                        await self._adopt_pruned_pages(store)
                        if await self._needs_samples(store, spec):
                            await self._check_pruned(store)
                            self._sampled_spec, self._next_sample_at = spec, time.monotonic() + SAMPLE_SECONDS
                except TimeoutError:
                    message = f"the bucket {spec.bucket} did not respond within {CHECK_TIMEOUT_SECONDS:g} s"
                    raise BucketUnavailable(message, field=FIELD, remedy="check the object store") from None
                state.has_pruned_blocks = True
                await self.ledger.retention.delete_archived()  # a crash may have interrupted the last deletion
                if await self._verify_missing_page(store, state):
                    continue
                first = self._next_page()
                if first is None:
                    return
                await snapshots.upload_due(range(first, first + PAGE_ROWS))
                await self._verify_page(store, first)
                if self.bucket.state is not state or self._next_page() != first or self.pruned.damage:
                    return  # the World or the bucket has changed while we were reading
                await self.ledger.retention.prune_through(first + PAGE_ROWS - 1)
                log.info("pruned the blocks up to height %d after verifying them in the bucket", first + PAGE_ROWS - 1)

    def _next_page(self) -> int | None:
        """Return the first height of the next 256 blocks (one page of the bucket's index) that can be pruned now.

        Returns None if the node still needs one of these blocks, or if pruning is disabled or has to wait.
        """
        if not self.is_enabled or self._is_missing_history() or self.bucket.problem:
            return None
        first = first_on_page(self.ledger.first_height)
        # The node restarts from its snapshots, and the uploader appends to the last block that it has uploaded.
        must_keep = min(self.ledger.retention.oldest_snapshot, self.bucket.uploaded_height)
        if first + PAGE_ROWS > must_keep:
            return None
        # Missing old snapshots are computed from these blocks, and the bucket needs them. A full disk cannot wait.
        return first if self.ledger.write_problem or not self.ledger.kept.is_building else None

    # Blocks that are already pruned

    async def _adopt_pruned_pages(self, store: ObjectStore) -> None:
        """Record which blocks other nodes have verified and pruned, so that a new node does not fetch them."""
        if self.bucket.ownership.standing is None:
            return  # another copy of the world may have verified the last pages
        state = self.bucket.state
        if self._is_missing_history():
            last_missing = self.ledger.first_height - 1
            pages = await count_pages(
                partial(self._is_verified, store),
                at_least=self.pruned.height // PAGE_ROWS,
                at_most=math.ceil(last_missing / PAGE_ROWS),
            )
            if (readable := self.bucket.last_readable_height) is not None:
                pages = min(pages, readable // PAGE_ROWS)
            if (height := min(pages * PAGE_ROWS, last_missing)) > self.pruned.height:
                self._sampled_spec = None
                await self.ledger.retention.mark_archived(height)
        state.lacks_old_blocks = self._is_missing_history() and not await self._has_last_missing_block(store)
        # A node without blocks may yet start from a snapshot, and must then check again before it backfills.
        self._has_checked = self.ledger.first_height > 1

    async def _has_last_missing_block(self, store: ObjectStore) -> bool:
        """Return whether the bucket has the parent of this node's first block, and so the blocks before it too."""
        block = await asyncio.to_thread(self.ledger.block, self.ledger.first_height)
        try:
            source = BucketSource(store, self.ledger.genesis_hash)
            return block is not None and await source.block_id(block.height - 1) == block.prev_block_hash
        except (*UNREADABLE, InvalidField) as error:
            log.info("fetching more old blocks, because the bucket has a damaged one: %s", error)
            return False

    async def _is_verified(self, store: ObjectStore, height: int) -> bool:
        """Return whether a node has marked the page of this height as verified."""
        if await HashIndex(store, self.ledger.genesis_hash).has(Table((height - 1) // PAGE_ROWS)):
            return True
        return bool(await VerifiedPages(ledger=self.ledger, store=store).rows(height))

    async def _needs_samples(self, store: ObjectStore, spec: ObjectStoreSpec) -> bool:
        """Return whether to read some pruned blocks now, because it is time or because something may be wrong."""
        last = self.pruned.height
        is_due = not writes_segments(self.ledger) or time.monotonic() >= self._next_sample_at
        is_suspect = not self.is_intact or self.pruned.is_damaged or self.bucket.height < last
        return is_due or is_suspect or spec != self._sampled_spec or not (last and await self._is_verified(store, last))

    async def _check_pruned(self, store: ObjectStore) -> None:
        """Spot-check the pruned blocks, and raise BucketUnavailable if the bucket was emptied, replaced or damaged."""
        last = self.pruned.height
        for height in [height for height in self.pruned.damage if height > last]:
            del self.pruned.damage[height]  # the node has fetched this block again
        if not last:
            self.pruned.damaged_table = None
            return
        sample = random.randint(1, last)  # noqa: S311 - not used for security
        # If the uploader has found a gap in the index, the page at its height is the one to repair.
        gap = min(self.bucket.height + 1, last)
        source = BucketSource(store, self.ledger.genesis_hash)
        for height in dict.fromkeys([last, 1, gap, sample, *self.pruned.damage]):
            await self._repair_index(store, height)
            bundle = await self.pruned.check(source, height)
            successor = await asyncio.to_thread(self.ledger.block, height + 1)
            if successor is not None and successor.prev_block_hash != block_hash_of(bundle.block):
                raise divergent_history_error(height)
        if (table := self.pruned.damaged_table) is not None:
            await self._ensure_table(store, table)
            self.pruned.damaged_table = None

    async def _repair_index(self, store: ObjectStore, height: int) -> None:
        """Repair the index page or the table of a pruned block. Raises BucketUnavailable if that is impossible."""
        pages = VerifiedPages(ledger=self.ledger, store=store)
        if await pages.repair_index(height, is_damaged=height in self.pruned.damage):
            return
        if not writes_segments(self.ledger):
            name = verified_page_name(self.ledger.genesis_hash, height)
            message = (
                f"blocks 1 to {self.pruned.height} are pruned, but the bucket does not have them ({name} is missing)"
            )
            raise BucketUnavailable(message, field=FIELD, remedy=RESTORE_OBJECTS)
        await self._ensure_table(store, Table((height - 1) // PAGE_ROWS))

    async def _ensure_table(self, store: ObjectStore, table: Table) -> None:
        index = HashIndex(store, self.ledger.genesis_hash)
        await index.ensure(table, self.pruned.pages, read_page=partial(self._read_page, store))

    async def _read_page(self, store: ObjectStore, page: int) -> dict[str, int]:
        """Verify all blocks of a page in the bucket, and return the heights of their blobs by content id."""
        source, heights = BucketSource(store, self.ledger.genesis_hash), dict[str, int]()
        first, last = page * PAGE_ROWS + 1, (page + 1) * PAGE_ROWS
        # A node that has started from a snapshot may have the end of a page that another node has pruned.
        first_local = min(max(first, self.ledger.first_height), last + 1)
        for height in range(first, first_local):
            heights |= dict.fromkeys(blob_ids_of(await self.pruned.check(source, height)), height)
        return heights | await verify_segments(self.ledger, store, heights=range(first_local, last + 1))

    # Blocks that this node has never had

    async def _verify_missing_page(self, store: ObjectStore, state: BucketState) -> bool:
        """Verify the next missing page in the bucket, and count it as pruned. Return False if none is due."""
        first = first_on_page(self.pruned.height + 1)
        last = first + PAGE_ROWS - 1
        is_due = self._is_missing_history() and last < min(self._first_retained(), self.bucket.uploaded_height)
        state.has_damaged_page &= is_due
        if not is_due or state.lacks_old_blocks or self.bucket.problem:
            return False
        started_at = time.monotonic()
        source, heights = BucketSource(store, self.ledger.genesis_hash), dict[str, int]()
        parent_hash = block_hash_of((await self.pruned.check(source, first - 1)).block) if first > 1 else None
        for height in range(first, last + 1):
            try:
                bundle = await self.pruned.check(source, height)
            except BucketUnavailable:
                state.has_damaged_page = True
                raise
            block_hash = block_hash_of(bundle.block)
            is_linked = parent_hash in (None, bundle.block.prev_block_hash)
            if not is_linked or self.ledger.block_hash(height) not in (None, block_hash):
                raise divergent_history_error(height)
            heights |= dict.fromkeys(blob_ids_of(bundle), height)
            parent_hash = block_hash
        if writes_segments(self.ledger):
            index, page = HashIndex(store, self.ledger.genesis_hash), first // PAGE_ROWS
            await index.merge(page, partial(self._read_page, store))
            await index.add_page(page, heights)
        else:
            await VerifiedPages(ledger=self.ledger, store=store).mark(first)
        state.has_damaged_page = False
        if self.bucket.state is not state:
            return False
        await self.ledger.retention.mark_archived(min(last, self.ledger.first_height - 1))
        log.info("verified the blocks up to height %d in the bucket, instead of fetching them", last)
        await asyncio.sleep(min(time.monotonic() - started_at, RETRY_SECONDS))  # new blocks take priority
        return True

    # Blocks that are about to be pruned

    async def _verify_page(self, store: ObjectStore, first: int) -> None:
        """Ensure that the bucket has the blocks of the page that starts at ``first``, and mark it as verified."""
        pages = VerifiedPages(ledger=self.ledger, store=store)
        if not writes_segments(self.ledger) or await pages.rows(first):
            await pages.verify(first)
            return
        index, page = HashIndex(store, self.ledger.genesis_hash), first // PAGE_ROWS
        await index.merge(page, partial(self._read_page, store))
        await index.add_page(page, await self._read_page(store, page))
