"""Verify pages that have an object per blob, as worlds write them before protocol version 6.

Before such a page is pruned, a copy of its index is written to ``GENESIS/verified/``. The copy tells a new node which
blocks it need not fetch. It also protects the index: nodes overwrite a page under ``blocks/`` while it fills up, so a
delayed write can replace a full page with a shorter one after we have pruned its blocks. Only full pages are ever
written to ``verified/``, so we can repair the index from it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from agentworld_client.bucket.layout import (
    PAGE_ROWS,
    ROW_BYTES,
    Row,
    blob_name,
    encode_page,
    page_name,
    read_page,
    verified_page_name,
)
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.source import MAX_PARALLEL_DOWNLOADS, BucketSource
from agentworld_core.codec import DEFAULT_LIMIT, decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, TooLarge
from agentworld_core.ledger.validate import check_committed
from agentworld_core.messages import CommitCertificate, WorldBlock
from agentworld_node.backup.reader import FIELD, RESTORE_OBJECTS
from agentworld_node.ledger.blocks import block_blob_ids
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BucketUnavailable

log = logging.getLogger(__name__)

CONCURRENT_BLOCKS = 4


@dataclass(frozen=True, kw_only=True)
class VerifiedPages:
    """Reads back and repairs the index pages of a bucket, and the objects that they list."""

    ledger: Ledger
    store: ObjectStore

    async def repair_index(self, height: int, *, is_damaged: bool) -> bool:
        """Repair the page of the bucket's block index that lists a pruned block, if it is incomplete or corrupt.

        The page is restored from the copy under ``verified/``, which was written before its blocks were pruned. Returns
        whether that copy exists.
        """
        verified = await self.rows(height)
        if not verified:
            return False
        name = page_name(self.ledger.genesis_hash, height)
        listed = await _read_rows(self.store, name)
        # Nodes may list different certificates for a block. We replace a full page only if it has failed a read.
        if listed != verified and (len(listed) < PAGE_ROWS or is_damaged):
            log.warning("restoring the block index %s from its verified copy", name)
            await ensure_object(self.store, name, encode_page(verified))
        return True

    async def rows(self, height: int) -> Sequence[Row]:
        """Return the rows of the index page that lists ``height``, from the copy that was saved before pruning.

        The result is empty if the bucket has no complete copy of that page under ``verified/``.
        """
        rows = await _read_rows(self.store, verified_page_name(self.ledger.genesis_hash, height))
        return rows if len(rows) == PAGE_ROWS else ()

    async def verify(self, first: int) -> None:
        """Ensure that the bucket has every local block of the index page that starts at height ``first``.

        Missing or corrupt objects are uploaded again. Finally, this writes the page and its verified copy.
        """
        genesis_hash = self.ledger.genesis_hash
        verified = await self.rows(first)
        listed = verified or await _read_rows(self.store, page_name(genesis_hash, first))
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
            checks = (self._verify_block(height, listed_by_height.get(height)) for height in heights)
            for result in await asyncio.gather(*checks, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                rows.append(result)
        for name in (page_name(genesis_hash, first), verified_page_name(genesis_hash, first)):
            await ensure_object(self.store, name, encode_page(rows))

    async def mark(self, first: int) -> None:
        """Write the verified copy of an index page whose blocks the caller has just read through that page."""
        name = page_name(self.ledger.genesis_hash, first)
        rows = await _read_rows(self.store, name)
        if len(rows) != PAGE_ROWS:
            raise BucketUnavailable(f"the block index {name} is incomplete", field=FIELD, remedy=RESTORE_OBJECTS)
        await ensure_object(self.store, verified_page_name(self.ledger.genesis_hash, first), encode_page(rows))

    async def _verify_block(self, height: int, listed: Row | None) -> Row:
        """Make sure that the bucket has all blobs of a block, and return the index row that refers to them."""
        row, block, blobs = await asyncio.to_thread(self._read_local, height)
        if listed is not None and listed.block != row.block:
            raise divergent_history_error(height)
        if listed is not None and listed != row and await self._is_valid_certificate(listed, block):
            # Another node has uploaded this block with the votes that it had collected.
            del blobs[row.certificate]
            row = listed
        checks = [(blob_name(blob_id), data) for blob_id, data in blobs.items()]
        for start in range(0, len(checks), MAX_PARALLEL_DOWNLOADS):
            group = checks[start : start + MAX_PARALLEL_DOWNLOADS]
            await asyncio.gather(*(ensure_object(self.store, name, data) for name, data in group))
        return row

    def _read_local(self, height: int) -> tuple[Row, WorldBlock, dict[str, bytes]]:
        """Return a local block's index row, the block, and all of its blobs that pruning deletes, by content id.

        Snapshots are left out, because a replay can recompute them.
        """
        row = Row(*self.ledger.ids_at(height))
        block = decode(WorldBlock, self.ledger.blob(row.block))
        blob_ids = block_blob_ids(block, block_id=row.block, certificate_id=row.certificate)
        return row, block, {blob_id: self.ledger.blob(blob_id) for blob_id in blob_ids}

    async def _is_valid_certificate(self, row: Row, block: WorldBlock) -> bool:
        try:
            data = await BucketSource(self.store, self.ledger.genesis_hash).blob(row.certificate, limit=DEFAULT_LIMIT)
            certificate = decode(CommitCertificate, data)
            await asyncio.to_thread(check_committed, block, certificate, self.ledger.directory_at(block.height))
        except AgentWorldError as error:
            log.warning("replacing the certificate of block %d in the bucket: %s", block.height, error)
            return False
        return True


async def count_pages(has_page: Callable[[int], Awaitable[object]], *, at_least: int, at_most: int) -> int:
    """Return the number of leading pages that satisfy ``has_page``, which gets the last height of a page.

    Pages are verified in order, so a binary search finds the last one.
    """
    while at_least < at_most:
        middle = (at_least + at_most + 1) // 2
        if await has_page(middle * PAGE_ROWS):
            at_least = middle
        else:
            at_most = middle - 1
    return at_least


async def count_verified_pages(store: ObjectStore, genesis_hash: str, *, at_most: int) -> int:
    """Return the number of pages under ``verified/``. That takes one request if the world has only block segments."""

    async def has_page(height: int) -> list[Row]:
        return await _read_rows(store, verified_page_name(genesis_hash, height))

    return await count_pages(has_page, at_least=1, at_most=at_most) if await has_page(1) else 0


async def _read_rows(store: ObjectStore, name: str) -> list[Row]:
    """Return the rows of an index page; a missing or corrupt page has none."""
    try:
        return read_page(await store.get(name, limit=PAGE_ROWS * ROW_BYTES), name)
    except (InvalidField, TooLarge) as error:
        log.warning("ignoring a corrupt page of the block index: %s", error)
        return []


async def ensure_object(store: ObjectStore, name: str, data: bytes) -> None:
    """Make sure that the bucket's object ``name`` reads back as exactly ``data``, uploading it if necessary."""
    if await _has_object(store, name, data):
        return
    await store.put(name, data)
    if not await _has_object(store, name, data):
        raise lost_write_error(name)


def lost_write_error(name: str) -> BucketUnavailable:
    """Return the error for an object that cannot be read back after its upload."""
    message = f"the bucket accepted the object {name} but does not return it intact"
    return BucketUnavailable(message, field=FIELD, remedy="check the object store")


async def _has_object(store: ObjectStore, name: str, data: bytes) -> bool:
    try:
        return await store.get(name, limit=len(data)) == data
    except TooLarge:
        return False


def divergent_history_error(height: int) -> BucketUnavailable:
    """Return the error for a bucket that belongs to another copy of the world."""
    message = f"the bucket has a different block at height {height} than this node"
    return BucketUnavailable(message, field=FIELD, remedy="point objectStore at the bucket of this copy of the world")
