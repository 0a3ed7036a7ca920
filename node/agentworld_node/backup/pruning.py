"""Prune old blocks from a storage node after verifying them in the bucket (``spec.storage.pruneToBucket``).

The unit of pruning is one page of the block index, 256 blocks. The steps are ordered so that a crash between any two
loses nothing:

1. Read every object of the page back from the bucket and compare it with its hash. Upload it again if it is wrong.
2. Write a copy of the page to ``GENESIS/verified/``.
3. Move the ledger's first height past the page in one transaction, then delete the blocks.

The copy has two purposes. It tells a new node which blocks it need not fetch. It also protects the index: nodes
overwrite a page under ``blocks/`` while it fills up, so a delayed write can replace a full page with a shorter one
after we have pruned its blocks. Only full pages are ever written to ``verified/``, so we can repair the index from it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Sequence

from agentworld_client.bucket.layout import (
    PAGE_ROWS,
    ROW_BYTES,
    Row,
    blob_name,
    encode_page,
    first_on_page,
    page_name,
    read_page,
    verified_page_name,
)
from agentworld_client.bucket.object_store import ChecksumRequired, ObjectStore, open_store
from agentworld_client.bucket.progress import silence_timeout
from agentworld_client.bucket.source import MAX_PARALLEL_DOWNLOADS, BucketSource
from agentworld_core.codec import DEFAULT_LIMIT, decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, TooLarge
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.validate import check_committed
from agentworld_core.messages import CommitCertificate, WorldBlock
from agentworld_node.backup.pruned_history import FIELD, RESTORE_OBJECTS, PrunedHistory
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.ledger.blocks import result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

POLL_SECONDS = 2.0
# The interval between spot checks of the pruned history while there is nothing to prune, and after a failure.
CHECK_SECONDS = 60.0
RETRY_SECONDS = 10.0
CHECK_TIMEOUT_SECONDS = 60.0
CONCURRENT_BLOCKS = 4


@dataclass(eq=False, kw_only=True)
class Pruner:
    """Frees disk space by deleting (pruning) old blocks after verifying that the backup bucket has them.

    It also keeps checking that the bucket still has the pruned blocks.
    """

    ledger: Ledger
    bucket: BucketUploader
    pruned: PrunedHistory
    is_intact: bool = False
    """Whether the last check found the pruned blocks in the bucket."""
    _has_checked: bool = False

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
        """Return the lowest height that a storage node must have on disk, and so must fetch from peers if it is
        missing.

        This is 1 if pruning is disabled, and otherwise the height after the last pruned block. Until a new node has
        learned that height from the bucket, this is the first block that it already has.
        """
        if not self.is_enabled:
            return 1
        if self.pruned.height or self._has_checked:
            return self.pruned.height + 1
        # A new node does not backfill until it has read from the bucket how much of the history is pruned.
        return self.ledger.first_height

    async def run(self) -> None:
        """Prune old blocks and spot-check the pruned ones until canceled. A bucket error suspends only the pruning."""
        checked_at = -math.inf
        while True:
            if not (self.is_enabled or self.pruned.height):
                self.pruned.damage.clear()
                self.bucket.pruning_problem = ""
            elif time.monotonic() >= checked_at + self._check_interval():
                await self._run_once()
                checked_at = time.monotonic()
            await sleep_aligned(POLL_SECONDS)

    def _check_interval(self) -> float:
        if self.bucket.pruning_problem:
            return RETRY_SECONDS
        has_work = bool(self.pruned.damage) or self._is_missing_history() or self._next_page() is not None
        return 0.0 if has_work else CHECK_SECONDS

    def _is_missing_history(self) -> bool:
        """Return whether pruning is enabled, and some old blocks are neither on disk nor known to be pruned.

        This is the case on a new node that has started from a snapshot.
        """
        return self.is_enabled and self.ledger.first_height - 1 > self.pruned.height

    async def _run_once(self) -> None:
        try:
            await self._check_and_prune()
        except ChecksumRequired:
            self.bucket.checksum_required_spec = self.bucket.spec()  # the next attempt sends checksums
        except AgentWorldError as error:
            if self.ledger.failure is not None:
                raise
            if str(error) != self.bucket.pruning_problem:
                log.warning("pruning is suspended: %s", error)
            self.is_intact = False
            self.bucket.pruning_problem = str(error)
        else:
            self.bucket.pruning_problem = ""

    async def _check_and_prune(self) -> None:
        """Spot-check the blocks that are already pruned, and then prune as many further blocks as possible.

        Blocks are verified in the bucket and deleted from disk in units of 256, one page of the bucket's block index.
        """
        spec = self.pruned.required_spec()
        checksums = spec == self.bucket.checksum_required_spec
        with open_store(
            spec,
            self.bucket.secrets,
            self.ledger.genesis.world_id,
            checksums=checksums,
            ca_bundle=self.bucket.ca_bundle,
        ) as store:
            while True:
                try:
                    async with silence_timeout(CHECK_TIMEOUT_SECONDS):
                        await self._adopt_pruned_pages(store)
                        await self._check_pruned(store)
                except TimeoutError:
                    message = f"the bucket {spec.bucket} did not respond within {CHECK_TIMEOUT_SECONDS:g} s"
                    raise BucketUnavailable(message, field=FIELD, remedy="check the object store") from None
                self.is_intact = True
                await self.ledger.retention.delete_archived()  # a crash may have interrupted the last deletion
                first = self._next_page()
                if first is None:
                    return
                await self._verify_page(store, first)
                if self.bucket.spec() != spec or self._next_page() != first or self.pruned.damage:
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
        return first if first + PAGE_ROWS <= must_keep else None

    # Blocks that are already pruned

    async def _adopt_pruned_pages(self, store: ObjectStore) -> None:
        """Record which blocks other nodes have verified and pruned, so that a new node does not fetch them."""
        if self._is_missing_history():
            last_missing = self.ledger.first_height - 1
            # Pages are verified in order, so a binary search finds the last one.
            low = self.pruned.height // PAGE_ROWS
            high = math.ceil(last_missing / PAGE_ROWS)
            while low < high:
                middle = (low + high + 1) // 2
                if await self._verified_rows(store, middle * PAGE_ROWS):
                    low = middle
                else:
                    high = middle - 1
            if (height := min(low * PAGE_ROWS, last_missing)) > self.pruned.height:
                await self.ledger.retention.mark_archived(height)
        # A node without blocks may yet start from a snapshot, and must then check again before it backfills.
        self._has_checked = self.ledger.first_height > 1

    async def _check_pruned(self, store: ObjectStore) -> None:
        """Spot-check the pruned blocks, and raise BucketUnavailable if the bucket was emptied, replaced or damaged."""
        last = self.pruned.height
        for height in [height for height in self.pruned.damage if height > last]:
            del self.pruned.damage[height]  # the node has fetched this block again
        if not last:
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
                raise _divergent_history_error(height)

    async def _repair_index(self, store: ObjectStore, height: int) -> None:
        """Repair the page of the bucket's block index that lists a pruned block, if it is incomplete or corrupt.

        The page is restored from the copy under ``verified/``, which was written before its blocks were pruned. Raises
        BucketUnavailable if that copy is missing.
        """
        verified = await self._verified_rows(store, height)
        if not verified:
            name = verified_page_name(self.ledger.genesis_hash, height)
            message = (
                f"blocks 1 to {self.pruned.height} are pruned, but the bucket does not have them ({name} is missing)"
            )
            raise BucketUnavailable(message, field=FIELD, remedy=RESTORE_OBJECTS)
        name = page_name(self.ledger.genesis_hash, height)
        listed = await _read_rows(store, name)
        # Nodes may list different certificates for a block. We replace a full page only if it has failed a read.
        if listed != verified and (len(listed) < PAGE_ROWS or height in self.pruned.damage):
            log.warning("restoring the block index %s from its verified copy", name)
            await _ensure_object(store, name, encode_page(verified))

    async def _verified_rows(self, store: ObjectStore, height: int) -> Sequence[Row]:
        """Return the rows of the index page that lists ``height``, from the copy that was saved before pruning.

        The result is empty if the bucket has no complete copy of that page under ``verified/``.
        """
        rows = await _read_rows(store, verified_page_name(self.ledger.genesis_hash, height))
        return rows if len(rows) == PAGE_ROWS else ()

    # Blocks that are about to be pruned

    async def _verify_page(self, store: ObjectStore, first: int) -> None:
        """Ensure that the bucket has every local block of the index page that starts at height ``first``.

        Missing or corrupt objects are uploaded again. Finally, this writes the page and its verified copy.
        """
        genesis_hash = self.ledger.genesis_hash
        verified = await self._verified_rows(store, first)
        listed = verified or await _read_rows(store, page_name(genesis_hash, first))
        # A node that started at a snapshot in the middle of the page relies on another node for the earlier rows.
        rows = list(verified[: self.ledger.first_height - first])
        if first + len(rows) != self.ledger.first_height:
            raise BucketUnavailable(
                f"the verified index page for height {first} is missing from the bucket",
                field=FIELD,
                remedy=RESTORE_OBJECTS,
            )
        listed_by_height = dict(enumerate(listed, first))
        while len(rows) < PAGE_ROWS:
            heights = range(first + len(rows), first + min(len(rows) + CONCURRENT_BLOCKS, PAGE_ROWS))
            checks = (self._verify_block(store, height, listed_by_height.get(height)) for height in heights)
            for result in await asyncio.gather(*checks, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                rows.append(result)
        for name in (page_name(genesis_hash, first), verified_page_name(genesis_hash, first)):
            await _ensure_object(store, name, encode_page(rows))

    async def _verify_block(self, store: ObjectStore, height: int, listed: Row | None) -> Row:
        """Make sure that the bucket has all blobs of a block, and return the index row that refers to them."""
        row, block, blobs = await asyncio.to_thread(self._read_local, height)
        if listed is not None and listed.block != row.block:
            raise _divergent_history_error(height)
        if listed is not None and listed != row and await self._is_valid_certificate(store, listed, block):
            # Another node has uploaded this block with the votes that it had collected.
            del blobs[row.certificate]
            row = listed
        checks = [(blob_name(blob_id), data) for blob_id, data in blobs.items()]
        for start in range(0, len(checks), MAX_PARALLEL_DOWNLOADS):
            group = checks[start : start + MAX_PARALLEL_DOWNLOADS]
            await asyncio.gather(*(_ensure_object(store, name, data) for name, data in group))
        return row

    def _read_local(self, height: int) -> tuple[Row, WorldBlock, dict[str, bytes]]:
        """Return a local block's index row, the block, and all of its blobs that pruning deletes, by content id.

        Snapshots are left out, because a replay can recompute them.
        """
        row = Row(*self.ledger.ids_at(height))
        block = decode(WorldBlock, self.ledger.blob(row.block))
        blob_ids = [row.block, row.certificate, block.action_root, *(link.blob_hash for link in result_refs(block))]
        return row, block, {blob_id: self.ledger.blob(blob_id) for blob_id in blob_ids}

    async def _is_valid_certificate(self, store: ObjectStore, row: Row, block: WorldBlock) -> bool:
        try:
            data = await BucketSource(store, self.ledger.genesis_hash).blob(row.certificate, limit=DEFAULT_LIMIT)
            certificate = decode(CommitCertificate, data)
            await asyncio.to_thread(check_committed, block, certificate, self.ledger.directory_at(block.height))
        except AgentWorldError as error:
            log.warning("replacing the certificate of block %d in the bucket: %s", block.height, error)
            return False
        return True


async def _read_rows(store: ObjectStore, name: str) -> list[Row]:
    """Return the rows of an index page; a missing or corrupt page has none."""
    try:
        return read_page(await store.get(name, limit=PAGE_ROWS * ROW_BYTES), name)
    except (InvalidField, TooLarge) as error:
        log.warning("ignoring a corrupt page of the block index: %s", error)
        return []


async def _ensure_object(store: ObjectStore, name: str, data: bytes) -> None:
    """Make sure that the bucket's object ``name`` reads back as exactly ``data``, uploading it if necessary."""
    if await _has_object(store, name, data):
        return
    await store.put(name, data)
    if not await _has_object(store, name, data):
        message = f"the bucket accepted the object {name} but does not return it intact"
        raise BucketUnavailable(message, field=FIELD, remedy="check the object store")


async def _has_object(store: ObjectStore, name: str, data: bytes) -> bool:
    try:
        return await store.get(name, limit=len(data)) == data
    except TooLarge:
        return False


def _divergent_history_error(height: int) -> BucketUnavailable:
    message = f"the bucket has a different block at height {height} than this node"
    return BucketUnavailable(message, field=FIELD, remedy="point objectStore at the bucket of this copy of the world")
