"""Maintain the block index in the bucket of a world before protocol version 6.

Blobs in the bucket are named by their content hash, so a restore needs an index to find the block at each height. The
index consists of pages of up to 256 rows, one row per block. All storage nodes append to it without coordination. Each
node compares the existing rows with its own blocks before it writes a page, and reads the page back afterwards.

This module also uploads the documents that a restore needs besides the blocks: membership directories, key revocations
and the encrypted key backup.
"""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import random
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence

from agentworld_client.bucket.layout import (
    PAGE_ROWS,
    ROW_BYTES,
    Row,
    blob_name,
    encode_page,
    first_on_page,
    last_on_page,
    page_name,
    read_page,
)
from agentworld_client.bucket.object_store import ObjectStore, OverwriteRefused
from agentworld_client.bucket.segment_reader import SegmentReader
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable
from agentworld_core.planning.node_config import SealedKeys
from agentworld_node.backup.blob_upload import list_blobs_to_upload, scan_missing_blobs, upload_blobs
from agentworld_node.backup.schedule import Turn
from agentworld_node.backup.segment_writer import writes_segments
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger

# The maximum delay between writing an index page and reading it back.
READ_BACK_DELAY_SECONDS = 0.5


class DivergentHistory(NotAvailable):
    """The bucket holds different blocks of this world, because two copies of the world have run independently."""


def divergence_error(place: str) -> DivergentHistory:
    """Return the error for a bucket whose blocks differ from this node's blocks at ``place``."""
    message = f"the bucket contains different blocks of this world, {place}"
    remedy = "make sure that no second copy of the world is running, and use a different prefix for this copy"
    return DivergentHistory(message, field="spec.storage.objectStore", remedy=remedy)


async def uses_segments(ledger: Ledger, store: ObjectStore) -> bool:
    """Return whether new blocks must be written as segments."""
    # Readers ignore new index pages once there is a marker, so a node that lags behind the upgrade must not add any.
    return writes_segments(ledger) or await SegmentReader(store, ledger.genesis_hash).marker() is not None


@dataclass(eq=False, kw_only=True)
class BucketIndex:
    """Maintains the block index in the backup bucket, which lists the hashes of the block at each height.

    It appends the blocks that this node has uploaded, and never replaces a block that is already listed.
    """

    follows_schedule = False
    """Whether blocks wait until ``schedule`` makes them due. Otherwise each poll uploads them."""

    ledger: Ledger
    store: ObjectStore
    settings: SettingsFile
    height: int = 0
    """The height up to which the index is known to list all of this node's blocks."""
    tip: int = 0
    """The last height that the index listed when it was loaded. It may be above the ledger's height."""
    first_missing: int = 0
    """A height below ``height`` from which the bucket has lost blocks, or 0 if no loss is known."""
    needs_scan: bool = False
    """Whether there is a sign that the bucket has lost objects since the last scan started."""
    has_rival: bool = False
    """Whether the last append found that another node had written a segment with some of the same blocks."""
    on_progress: Callable[[], None] = lambda: None
    """Called whenever the bucket has accepted a part of a long upload."""
    _uploaded_documents: set[str] = dataclasses.field(default_factory=set)

    async def load(self) -> None:
        """Read from the bucket how many blocks the index lists, and update ``tip`` and ``height``.

        Raises DivergentHistory if the listed blocks differ from this node's blocks.
        """
        self.tip = await self.count_rows()
        self.height = min(self.tip, self.ledger.height)
        if self.height:
            # Blocks form a hash chain, so if the last page that we share matches, all earlier pages match too.
            await self._read_and_compare_page(self.height, self.ledger.height)

    async def refresh(self) -> None:
        """Learn which blocks other nodes have written. Index pages need no request, because an append reads them."""

    async def is_superseded(self) -> bool:
        """Return whether blocks are waiting that must be written in a newer layout."""
        return self.height < self.ledger.height and await uses_segments(self.ledger, self.store)

    def shutdown_delays(self, _turn: Turn, /) -> list[float]:
        """Return the pause before each pass of the last upload."""
        # Nodes that shut down together may overwrite each other's page, so check it again after all have written.
        return [0.0, 2 * READ_BACK_DELAY_SECONDS]

    async def count_rows(self) -> int:
        """Return the height up to which the index pages have no gap."""
        genesis_hash, rows_in_full_pages = self.ledger.genesis_hash, 0
        pages = await self.store.sizes(f"{genesis_hash}/blocks")
        while (size := pages.get(page_name(genesis_hash, rows_in_full_pages + 1), 0)) == PAGE_ROWS * ROW_BYTES:
            rows_in_full_pages += PAGE_ROWS
        return rows_in_full_pages + size // ROW_BYTES

    async def upload_through(self, newest: int) -> None:
        """Upload the next blocks, up to ``newest`` or the end of a page, and then add them to the index."""
        last = min(last_on_page(self.height + 1), newest)
        blob_ids = await asyncio.to_thread(list_blobs_to_upload, self.ledger, self.height + 1, last)
        await upload_blobs(self.ledger, blob_ids, self._put_blob)
        await self.append_through(last)

    async def scan(self) -> AsyncIterator[None]:
        """Upload all of this node's blobs that the bucket lacks, and yield between the steps."""
        async for missing_ids in scan_missing_blobs(self.ledger, self.store):
            await upload_blobs(self.ledger, missing_ids, self._put_blob)
            yield

    async def _put_blob(self, blob_id: str, blob: bytes) -> None:
        await self.store.put_once(blob_name(blob_id), blob)
        self.on_progress()

    @property
    def can_append(self) -> bool:
        """Whether this node has the blocks from which the bucket's block index continues.

        It needs the last listed block, or block 1 if the index is empty. Otherwise appending would leave a gap.
        """
        return self.ledger.first_height <= max(1, self.height)

    async def append_through(self, newest: int) -> None:
        """Extend the index to the height ``newest``, and wait until reading it back confirms the new rows.

        The caller must have uploaded the blobs of these blocks. If the index has lost rows that this node cannot
        supply, this reloads the index and returns early. Raises DivergentHistory if the index lists different blocks.
        """
        while self.height < newest:
            first = first_on_page(self.height + 1)
            remote_rows, local_rows = await self._read_and_compare_page(first, newest)
            last_listed = first + len(remote_rows) - 1
            if last_listed >= min(first + PAGE_ROWS - 1, newest):
                self.height = min(first + PAGE_ROWS - 1, newest)
            elif last_listed + 1 in local_rows:
                rows = [*remote_rows, *(row for height, row in local_rows.items() if height > last_listed)]
                await self._write_page(first, rows)
                # Another node may write the same page concurrently, so read it back after a random delay.
                await asyncio.sleep(random.uniform(0.2, 1) * READ_BACK_DELAY_SECONDS)  # noqa: S311 - not used for security
            else:  # the page has lost rows for blocks that this node does not have
                await self.load()
                return

    async def _write_page(self, first: int, rows: Sequence[Row]) -> None:
        try:
            await self.store.put(page_name(self.ledger.genesis_hash, first), encode_page(rows))
        except OverwriteRefused:
            message = "the bucket refuses to overwrite the block index, which a world before protocol version 6 must do"
            remedy = "set spec.governance.rules to 6, or allow the credentials to overwrite objects"
            raise OverwriteRefused(message, field="spec.storage.objectStore", remedy=remedy) from None

    async def upload_documents(self) -> bool:
        """Upload the membership directories, key revocations and key backup that are not in the bucket yet.

        Returns whether any of them is new since the last call.
        """
        count = len(self._uploaded_documents)
        for name, data in self._documents():
            if name not in self._uploaded_documents:
                await self.store.put_once(f"{self.ledger.genesis_hash}/{name}", data)
                self._uploaded_documents.add(name)
        return len(self._uploaded_documents) > count

    async def _read_and_compare_page(self, height: int, newest: int) -> tuple[Sequence[Row], Mapping[int, Row]]:
        """Read the index page that contains ``height``, and verify it against this node's blocks.

        Returns the rows in the bucket, and this node's rows for the same page by height, up to ``newest``. Raises
        DivergentHistory if they name different blocks.
        """
        first, name = first_on_page(height), page_name(self.ledger.genesis_hash, height)
        remote_rows = read_page(await self.store.get(name, limit=PAGE_ROWS * ROW_BYTES), name)
        local_rows = await asyncio.to_thread(self._local_rows, first, min(first + PAGE_ROWS - 1, newest))
        for row_height, row in enumerate(remote_rows, first):
            if row_height in local_rows and local_rows[row_height].block != row.block:
                raise divergence_error(f"starting at height {row_height}")
        return remote_rows, local_rows

    @property
    def has_keys(self) -> bool:
        """Whether the current encrypted backup of the world's private keys has been uploaded to the bucket.

        The control plane passes that backup to the node in the node's settings.
        """
        return _key_backup_name(self.settings.content.sealed) in self._uploaded_documents

    def _local_rows(self, first: int, last: int) -> Mapping[int, Row]:
        heights = range(max(first, self.ledger.first_height), last + 1)
        return {height: Row(*self.ledger.ids_at(height)) for height in heights}

    def _documents(self) -> Iterator[tuple[str, bytes]]:
        """Yield the object name and content of each membership directory, key revocation and key backup to upload.

        A restore either cannot derive these documents from the blocks, or could find them only by reading all blocks.
        """
        for item in self.ledger.chain.carried[1:]:
            yield f"directories/{item.directory.epoch:06d}", encode(item.directory)
        for statement in self.ledger.revocations.statements:
            yield f"revocations/{statement.key_id}", encode(statement)
        if (sealed := self.settings.content.sealed).name:
            yield _key_backup_name(sealed), base64.b64decode(sealed.data)


def _key_backup_name(sealed: SealedKeys) -> str:
    return f"keys/{sealed.name}.age"
