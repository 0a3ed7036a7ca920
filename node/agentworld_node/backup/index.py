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
import contextlib
import dataclasses
import math
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, partial

from agentworld_client.bucket.layout import (
    DAMAGED_OBJECT_REMEDY,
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
from agentworld_client.bucket.object_store import OBJECTS_PER_LISTING, ObjectStore, OverwriteRefused
from agentworld_client.bucket.segment_reader import SegmentReader
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_core.ledger.chain import ScheduledDirectory
from agentworld_core.messages import Revocation
from agentworld_core.planning.node_config import SealedKeys
from agentworld_node.backup.blob_upload import list_blobs_to_upload, scan_missing_blobs, upload_blobs
from agentworld_node.backup.schedule import Turn
from agentworld_node.backup.segment_writer import writes_segments
from agentworld_node.backup.verified_pages import VerifiedPages
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.snapshots.upload import SnapshotUploader
from agentworld_util.fetch_ahead import fetch_ahead

# The maximum delay between writing an index page and reading it back.
READ_BACK_DELAY_SECONDS = 0.5
# With more new documents than this, as after a restart, listing the bucket is cheaper than asking for each.
MAX_SINGLE_LOOKUPS = 16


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
    _uploaded_counts: tuple[int, int] = (1, 0)  # epochs and revocations; valid unless the set above is empty

    @cached_property
    def snapshots(self) -> SnapshotUploader:
        """The uploader for the snapshots of new blocks."""
        return SnapshotUploader(ledger=self.ledger, store=self.store, is_compressed=self.follows_schedule)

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

    @property
    def is_outdated(self) -> bool:
        """Whether the ledger alone shows that this layout is superseded, which takes no request."""
        return not self.follows_schedule and writes_segments(self.ledger)

    async def is_superseded(self) -> bool:
        """Return whether blocks are waiting that must be written in a newer layout."""
        return self.height < self.ledger.height and await uses_segments(self.ledger, self.store)

    def shutdown_delays(self, _turn: Turn, /) -> list[float]:
        """Return the pause before each pass of the last upload."""
        # Nodes that shut down together may overwrite each other's page, so check it again after all have written.
        return [0.0, 2 * READ_BACK_DELAY_SECONDS]

    async def count_rows(self) -> int:
        """Return the height up to which the index pages have no gap.

        In an old world, only the last pages and a random range of the others are listed, unless they show a loss.
        """
        recent = self.ledger.height // PAGE_ROWS - OBJECTS_PER_LISTING // 2
        if recent > OBJECTS_PER_LISTING:
            sample = max(0, random.randrange(-OBJECTS_PER_LISTING, recent))  # noqa: S311 - not used for security
            stop = min(recent, sample + OBJECTS_PER_LISTING)
            height = await self._count_rows_from(recent)
            if height > recent * PAGE_ROWS and await self._count_rows_from(sample, stop=stop) >= stop * PAGE_ROWS:
                return height
        return await self._count_rows_from(0)

    async def _count_rows_from(self, page: int, *, stop: float = math.inf) -> int:
        """Return the height before the first gap from a page on. No page from ``stop`` on needs to be listed."""
        genesis_hash, height = self.ledger.genesis_hash, page * PAGE_ROWS
        while True:
            pages = await self.store.sizes_after(f"{genesis_hash}/blocks", f"{genesis_hash}/blocks/{height:012d}")
            start = height
            while (size := pages.get(page_name(genesis_hash, height + 1), 0)) == PAGE_ROWS * ROW_BYTES:
                height += PAGE_ROWS
            if len(pages) < OBJECTS_PER_LISTING or height == start or height >= stop * PAGE_ROWS:
                return height + size // ROW_BYTES

    async def upload_through(self, newest: int) -> None:
        """Upload the next blocks, up to ``newest`` or the end of a page, and then add them to the index."""
        first, last = self.height + 1, min(last_on_page(self.height + 1), newest)
        blob_ids = await asyncio.to_thread(list_blobs_to_upload, self.ledger, first, last)
        await upload_blobs(self.ledger, blob_ids, self._put_blob)
        await self.append_through(last)
        await self.snapshots.upload_new(range(first, self.height + 1))

    async def upload_missing_blobs(self) -> None:
        """Upload the blobs that a listing of a part of the bucket lacks."""
        async for missing_ids in scan_missing_blobs(self.ledger, self.store):
            await upload_blobs(self.ledger, missing_ids, self._put_blob)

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

        Returns whether any of them is new since the last call. The scan checks the content of the others.
        """
        known = len(self._uploaded_documents)
        epochs, revoked = self._uploaded_counts if known else (1, 0)
        carried, revocations = self.ledger.chain.carried, self.ledger.revocations
        counts = len(carried), len(revocations)
        documents = self.documents(carried[epochs:], revocations.in_order[revoked:])
        new = {name: content for name, content in documents if name not in self._uploaded_documents}

        async def upload(name: str) -> None:
            if not await self.store.exists(path := f"{self.ledger.genesis_hash}/{name}"):
                await self.store.put_or_repair(path, new[name]())

        if len(new) > MAX_SINGLE_LOOKUPS:
            async for _ in fetch_ahead(upload, sorted(new.keys() - await self._list_documents())):
                self.on_progress()
        else:
            for name in new:
                await upload(name)
        if len(self._uploaded_documents) == known:  # otherwise a scan has found a loss in the meantime
            self._uploaded_documents.update(new)
            self._uploaded_counts = counts
        return bool(new)

    def forget_documents(self) -> None:
        """Make the next upload look for all documents in the bucket again."""
        self._uploaded_documents.clear()

    async def _list_documents(self) -> set[str]:
        """Return the names of the membership directories and revocations in the bucket."""
        prefix = f"{self.ledger.genesis_hash}/"
        listings = [await self.store.sizes(prefix + folder) for folder in ("directories", "revocations")]
        return {path.removeprefix(prefix) for listing in listings for path in listing}

    async def _read_and_compare_page(self, height: int, newest: int) -> tuple[Sequence[Row], Mapping[int, Row]]:
        """Read the index page that contains ``height``, and verify it against this node's blocks.

        Returns the rows in the bucket, and this node's rows for the same page by height, up to ``newest``. Raises
        DivergentHistory if they name different blocks.
        """
        first, name = first_on_page(height), page_name(self.ledger.genesis_hash, height)
        data = await self.store.get(name, limit=PAGE_ROWS * ROW_BYTES)
        local_rows = await asyncio.to_thread(self._local_rows, first, min(first + PAGE_ROWS - 1, newest))
        rows = _intact_rows(data or b"", first, local_rows=local_rows)
        if len(rows) * ROW_BYTES == len(data or b""):
            return list(rows.values()), local_rows
        return await self.repair_page(first), local_rows

    async def repair_page(self, height: int, *, suspect: int = 0) -> list[Row]:
        """Replace the damaged rows of an index page and the row of the height ``suspect``, and return all rows.

        Raises InvalidField if neither this node nor the verified copy of the page has one of them.
        """
        first, name = first_on_page(height), page_name(self.ledger.genesis_hash, height)
        verified = await VerifiedPages(ledger=self.ledger, store=self.store).rows(first)
        local_rows = await asyncio.to_thread(self._local_rows, first, min(last_on_page(first), self.ledger.height))
        data = await self.store.get(name, limit=PAGE_ROWS * ROW_BYTES) or b""
        stored = _intact_rows(data, first, local_rows=local_rows)
        known = {**stored, **dict(enumerate(verified, first)), **local_rows}
        known |= {row_height: row for row_height, row in stored.items() if row_height != suspect}
        heights = range(first, max(first + math.ceil(len(data) / ROW_BYTES), first + len(verified), suspect + 1))
        if any(row_height not in known for row_height in heights):
            raise InvalidField("is not a valid block index", field=name, remedy=DAMAGED_OBJECT_REMEDY)
        rows = [known[row_height] for row_height in heights]
        if encode_page(rows) != data:
            await self._write_page(first, rows)
        return rows

    @property
    def has_keys(self) -> bool:
        """Whether the current encrypted backup of the world's private keys has been uploaded to the bucket.

        The control plane passes that backup to the node in the node's settings.
        """
        return _key_backup_name(self.settings.content.sealed) in self._uploaded_documents

    def _local_rows(self, first: int, last: int) -> Mapping[int, Row]:
        heights = range(max(first, self.ledger.first_height), last + 1)
        return {height: Row(*self.ledger.ids_at(height)) for height in heights}

    def documents(
        self, directories: Iterable[ScheduledDirectory], revocations: Iterable[Revocation]
    ) -> Iterator[tuple[str, Callable[[], bytes]]]:
        """Yield the object name and the encoder of these directories and revocations, and of the key backup.

        A restore either cannot derive these documents from the blocks, or could find them only by reading all blocks.
        """
        for item in directories:
            yield f"directories/{item.directory.epoch:06d}", partial(encode, item.directory)
        for statement in revocations:
            yield f"revocations/{statement.key_id}", partial(encode, statement)
        if (sealed := self.settings.content.sealed).name:
            yield _key_backup_name(sealed), partial(base64.b64decode, sealed.data)


def _intact_rows(data: bytes, first: int, *, local_rows: Mapping[int, Row]) -> dict[int, Row]:
    """Return the rows of an index page by height, except for damaged ones. Raises DivergentHistory for other blocks."""
    rows = dict[int, Row]()
    for height, offset in enumerate(range(0, len(data), ROW_BYTES), first):
        with contextlib.suppress(InvalidField):
            (rows[height],) = read_page(data[offset : offset + ROW_BYTES], "")
    shared = [(height, row, local_rows[height]) for height, row in rows.items() if height in local_rows]
    # Blocks form a hash chain, and a certificate names its block. A difference before a match is thus only damage.
    matches = (height for height, row, own in shared if row.block == own.block or row.certificate == own.certificate)
    last_match = max(matches, default=0)
    for height, row, own in shared:
        if height > last_match:
            raise divergence_error(f"starting at height {height}")
        if row.block != own.block:
            del rows[height]
    return rows


def _key_backup_name(sealed: SealedKeys) -> str:
    return f"keys/{sealed.name}.age"
