"""Read pruned blocks and blobs from the bucket, for this node's clients and for its peers.

Only nodes with the role ``storage`` have access to the bucket; gateways get pruned history through them. Blocks are
checked against their certificates and blobs against their hashes before they are returned. Nothing that is read here is
written to the data directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Iterator, Sequence
from typing import Any

from agentworld_client.bucket.layout import PAGE_ROWS
from agentworld_client.bucket.object_store import explained_errors
from agentworld_client.bucket.progress import silence_timeout
from agentworld_client.bucket.source import MAX_PARALLEL_DOWNLOADS, BucketSource
from agentworld_core.blob_protocol import MAX_RESPONSE_DATA_BYTES
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, Busy, NotAvailable, NotFound, StateMismatch
from agentworld_core.ledger.validate import check_standalone
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.messages import BlockBundle
from agentworld_node.backup.hash_index import HashIndex, Table
from agentworld_node.backup.reader import (
    FIELD,
    RESTORE_OBJECTS,
    BlobResult,
    Reused,
    download_blob,
    download_blobs,
)
from agentworld_node.backup.segment_writer import writes_segments
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.ledger.blocks import result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.util.aio import await_shared, start_shared_task

log = logging.getLogger(__name__)


# The longest silence of the bucket. A peer waits 10 s, so it gets our error message instead of a timeout.
READ_SECONDS = 8.0
# After a failed connection, requests fail immediately for this long, so that they do not pile up.
OUTAGE_SECONDS = 5.0
MAX_CONCURRENT_READS = 4
MAX_PENDING_READS = 32
MAX_BLOBS_PER_READ = 32
MAX_EXPECTED_BLOBS = 4096
MAX_DAMAGED_HEIGHTS = 64
ABANDONED_READ_SECONDS = 120.0


@contextlib.contextmanager
def _optional_read() -> Iterator[None]:
    """Only log a failure to read a snapshot, because the blocks on disk lead to the same state."""
    try:
        yield
    except AgentWorldError as error:
        log.info("not using a snapshot in the bucket: %s", error.__cause__ or error.code)


class _ResumableReads[T]:
    """Lets a read from the bucket continue after its caller has given up, and hands it to the caller's next attempt.

    A peer hears nothing while this node downloads. If the link to the bucket is slow, the peer's request times out, and
    each retry would start the same download again.
    """

    def __init__(self) -> None:
        self._abandoned: dict[Hashable, asyncio.Task[T]] = {}

    async def run(self, key: Hashable, read: Callable[[], Coroutine[Any, Any, T]]) -> T:
        task = self._abandoned.pop(key, None) or start_shared_task(read(), name="read-pruned")
        try:
            return await await_shared(task)
        except asyncio.CancelledError:
            if key in self._abandoned or len(self._abandoned) >= MAX_CONCURRENT_READS:
                task.cancel()
            else:
                self._abandoned[key] = task
                task.add_done_callback(lambda _task: self._expire(key, task))
            raise

    def _expire(self, key: Hashable, task: asyncio.Task[T]) -> None:
        """Forget a finished read: after a while, or immediately if it has failed."""

        def forget() -> None:
            if self._abandoned.get(key) is task:
                del self._abandoned[key]

        if task.cancelled() or task.exception() is not None:
            forget()
        else:
            asyncio.get_running_loop().call_later(ABANDONED_READ_SECONDS, forget)


@dataclass(eq=False, kw_only=True)
class PrunedHistory:
    """Reads and verifies the blocks that this node has pruned from its disk, which exist only in the bucket."""

    ledger: Ledger
    bucket: BucketUploader

    def __post_init__(self) -> None:
        #: Error messages by the height of a pruned block that was missing or corrupt. The pruner clears an entry.
        self.damage: dict[int, str] = {}
        #: A table of the hash index that was missing or corrupt. The pruner rebuilds it.
        self.damaged_table: Table | None = None
        self._outage, self._retry_at = "", 0.0
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._pending = 0
        self._block_reads = _ResumableReads[tuple[BlockBundle, ...]]()
        self._blob_reads = _ResumableReads[dict[str, bytes]]()
        self._readers = Reused[tuple[BucketSource, HashIndex]]()
        # Heights by blob id, for the blocks served last. A client can ask for any hash, so a missing blob counts as
        # damage only if we know that a block refers to it.
        self._expected_blobs: BoundedDict[str, int] = BoundedDict(max_size=MAX_EXPECTED_BLOBS)

    @property
    def height(self) -> int:
        """The height up to which blocks are pruned (deleted from disk and kept only in the bucket), or 0 if none
        are.
        """
        return self.ledger.retention.archived

    @property
    def pages(self) -> int:
        """The number of pages that have pruned blocks."""
        return math.ceil(self.height / PAGE_ROWS)

    @property
    def is_damaged(self) -> bool:
        """Whether a read has found damage that is not yet known to be repaired."""
        return bool(self.damage or self.damaged_table)

    async def blocks(self, start: int, *, limit: int) -> tuple[BlockBundle, ...]:
        """Download and verify pruned blocks from height ``start`` on: at least one, at most ``limit`` or about 4 MiB.

        Raises BucketUnavailable if the bucket fails or the first block is damaged, and Busy if too many reads are
        pending.
        """
        end = min(start + max(1, limit), self.height + 1)
        return await self._block_reads.run((start, end), lambda: self._download_blocks(start, end))

    async def _download_blocks(self, start: int, end: int) -> tuple[BlockBundle, ...]:
        stop_at = time.monotonic() + READ_SECONDS / 4
        bundles, size = list[BlockBundle](), 0
        async with self._reading() as (source, _):
            while (height := start + len(bundles)) < end:
                try:
                    batch = await self._read_blocks(source, height, min(MAX_PARALLEL_DOWNLOADS, end - height))
                except BucketUnavailable:
                    if not bundles:
                        raise
                    break  # the caller gets the error with its next request, which starts at this height
                for bundle in batch:
                    size += len(encode(bundle))
                    if bundles and size > MAX_RESPONSE_DATA_BYTES:
                        return tuple(bundles)
                    bundles.append(bundle)
                if time.monotonic() >= stop_at:
                    break
        return tuple(bundles)

    async def snapshot_before(self, height: int) -> int:
        """Return the height of the bucket's nearest snapshot of a pruned block at or below ``height``, or 0.

        Raises BucketUnavailable if the bucket fails, and Busy if too many reads are pending.
        """
        if not self.height:
            return 0
        async with self._reading() as (source, _):
            return await source.snapshot_before(min(height, self.height))

    async def unbuilt_snapshot_before(self, height: int) -> int:
        """Return the height of the bucket's nearest snapshot while this node has yet to compute its own, or else 0."""
        if self._lacks_snapshots(up_to=height):
            with _optional_read():
                async with self._reading() as (source, _):
                    return await source.snapshot_before(height)
        return 0

    def _lacks_snapshots(self, *, up_to: int) -> bool:
        """Return whether the bucket may have snapshots that the disk lacks, as after a restore or an upgrade."""
        lowest = self.ledger.kept.next_to_build() if self.bucket.is_configured else None
        return lowest is not None and lowest <= up_to

    async def blobs(self, blob_ids: Sequence[str]) -> dict[str, bytes]:
        """Download the first few of these blobs that the bucket has, up to about 4 MiB, and return them by content id.

        The result is empty if the disk has all blocks and their snapshots. A node that has pruned raises
        BucketUnavailable if the bucket fails or a blob of a recently served block is damaged, and Busy if too many
        reads are pending.
        """
        if self.height or self._lacks_snapshots(up_to=self.ledger.height):
            wanted_ids = tuple(blob_ids[:MAX_BLOBS_PER_READ])
            with contextlib.nullcontext() if self.height else _optional_read():
                return await self._blob_reads.run(wanted_ids, lambda: self._download_blobs(wanted_ids))
        return {}

    async def _download_blobs(self, blob_ids: Sequence[str]) -> dict[str, bytes]:
        blobs = dict[str, bytes]()
        stop_at = time.monotonic() + READ_SECONDS / 4

        def is_enough() -> bool:
            size = sum(map(len, blobs.values()))
            return size >= MAX_RESPONSE_DATA_BYTES or (size > 0 and time.monotonic() >= stop_at)

        async with self._reading() as (source, index):
            async for group in download_blobs(source, blob_ids, heights=self._expected_blobs):
                for blob_id in group:
                    result = group[blob_id]
                    if isinstance(result, NotFound) and self.height and writes_segments(self.ledger):
                        if is_enough():
                            break
                        result = await self._search(source, index, blob_id) or result
                    if isinstance(result, bytes):
                        blobs[blob_id] = result
                    elif blob_id in self._expected_blobs:
                        raise self._record_damage(self._expected_blobs[blob_id], result) from result
                    else:
                        log.debug("the bucket does not have a valid blob %s: %s", blob_id, result)
                if is_enough():
                    break
        return blobs

    async def _search(self, source: BucketSource, index: HashIndex, blob_id: str) -> BlobResult | None:
        """Download a blob whose block is unknown. Returns None if the hash index does not list it."""
        found = await index.find(blob_id, self.pages)
        if found is None:
            return None
        if isinstance(found, Table):
            self.damaged_table = found
            message = f"the object {found.path(self.ledger.genesis_hash)} is missing or corrupt in the bucket"
            raise BucketUnavailable(message, field=FIELD, remedy="retry after the node has rebuilt it")
        # The index has only the start of each hash, so it takes the block to tell damage from a made-up hash.
        await self._read_blocks(source, found, 1)
        return await download_blob(source, blob_id, height=found)

    async def check(self, source: BucketSource, height: int) -> BlockBundle:
        """Verify that a pruned block and its events and receipts are intact in the bucket, and return the block.

        If they are not, this adds the height to ``damage``, the record of damaged heights, and raises
        BucketUnavailable. A successful check removes the height from that record.
        """
        (bundle,) = await self._read_blocks(source, height, 1)
        try:
            for link in result_refs(bundle.block):
                await source.blob(link.blob_hash, height=height)
        except AgentWorldError as error:
            raise self._record_damage(height, error) from error
        self.damage.pop(height, None)
        return bundle

    async def _read_blocks(self, source: BucketSource, start: int, count: int) -> tuple[BlockBundle, ...]:
        try:
            bundles = await source.blocks(start, limit=count)
            await asyncio.to_thread(self._verify, bundles, start)
        except AgentWorldError as error:
            if count > 1:
                # Any block of the batch may be the damaged one. Reading them singly records the right height.
                return await self._read_blocks(source, start, 1)
            raise self._record_damage(start, error) from error
        links = [link for bundle in bundles for link in result_refs(bundle.block)]
        self._expected_blobs.set_all((link.blob_hash, link.height) for link in links)
        return bundles

    def _verify(self, bundles: Sequence[BlockBundle], start: int) -> None:
        if not bundles:
            raise NotFound("the block is not in the block index")
        for height, bundle in enumerate(bundles, start):
            if bundle.block.height != height:
                raise StateMismatch(f"the block index lists block {bundle.block.height} at this height")
            check_standalone(bundle, self.ledger.directory_at(height))

    def _record_damage(self, height: int, cause: AgentWorldError) -> BucketUnavailable:
        """Record that the pruned block at ``height`` is missing or corrupt, and return the error to raise."""
        detail = f"{cause.field}: {cause.message}" if cause.field else cause.message
        message = f"pruned block {height} is missing or corrupt in the bucket ({detail})"
        error = BucketUnavailable(message, field=FIELD, remedy=RESTORE_OBJECTS)
        if len(self.damage) < MAX_DAMAGED_HEIGHTS:
            self.damage[height] = str(error)
        self._readers.forget()  # a cached index page may be the damaged object
        return error

    def required_spec(self) -> ObjectStoreSpec:
        """Return the settings of the bucket that holds the pruned blocks.

        Raises BucketUnavailable if the World manifest does not configure a bucket any more.
        """
        spec = self.bucket.spec()
        if spec is None:
            message = f"is not set, but blocks 1 to {self.height} were pruned to a bucket"
            raise BucketUnavailable(message, field=FIELD, remedy="configure that bucket again")
        return spec

    @contextlib.asynccontextmanager
    async def _reading(self) -> AsyncIterator[tuple[BucketSource, HashIndex]]:
        """Provide access to the bucket for one request, enforcing the concurrency limit and the read timeout."""
        spec = self.required_spec()
        if time.monotonic() < self._retry_at:
            raise BucketUnavailable(self._outage)
        busy = Busy("too many requests are waiting for pruned history", remedy="retry later", retry_after_ms=1000)
        if self._pending >= MAX_PENDING_READS:
            raise busy
        self._pending += 1
        has_slot = False
        try:
            async with silence_timeout(READ_SECONDS), self._slots:
                has_slot = True
                with explained_errors(spec):
                    yield self._readers.get((spec, self.bucket.ca_bundle), lambda: self._open(spec))
        except TimeoutError:
            if not has_slot:
                raise busy from None
            cause = f"{FIELD}: the bucket {spec.bucket} at {spec.url} did not respond within {READ_SECONDS:g} s"
            self.bucket.suspend_reads()
            raise self._record_outage(cause) from None
        except BucketUnavailable:
            raise
        except NotAvailable as error:
            raise self._record_outage(str(error)) from error
        finally:
            self._pending -= 1

    def _open(self, spec: ObjectStoreSpec) -> tuple[BucketSource, HashIndex]:
        store = self.bucket.connect(spec)
        return BucketSource(store, self.ledger.genesis_hash), HashIndex(store, self.ledger.genesis_hash)

    def _record_outage(self, cause: str) -> BucketUnavailable:
        """Record a bucket outage, so that reads fail immediately for a few seconds, and return the error to raise."""
        self._outage = f"blocks 1 to {self.height} are pruned and cannot be read now: {cause}"
        self._retry_at = time.monotonic() + OUTAGE_SECONDS
        return BucketUnavailable(self._outage)
