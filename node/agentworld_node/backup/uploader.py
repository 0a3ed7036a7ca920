"""Back up the ledger continuously to the world's bucket.

Every storage node uploads to the same bucket, without coordination. Objects are named by their content, so uploading
one twice is harmless, and random delays and starting points keep the nodes from duplicating most of the work.

A node uploads the blobs of new blocks first, and only then lists the blocks in the index, so a listed block is always
complete. At startup and then every hour, it also runs a *full scan*, which compares all of its blobs with the bucket's
listing and uploads the missing ones. New blocks take priority over the scan.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import TypeVar

from agentworld_client.bucket.layout import PAGE_ROWS, blob_name, first_on_page
from agentworld_client.bucket.object_store import ChecksumRequired, ObjectStore, open_store
from agentworld_client.bucket.source import BucketSource, list_worlds
from agentworld_client.util.clock import unix_ms
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_node.backup.index import READ_BACK_DELAY_SECONDS, BucketIndex
from agentworld_node.backup.reader import RETRY_SECONDS, BucketReader
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.util.aio import start_shared_task

log = logging.getLogger(__name__)

T = TypeVar("T")

# The maximum delay between polls for new blocks. The delay is random, so that usually only one node uploads them.
MAX_POLL_SECONDS = 10.0
SCAN_INTERVAL_SECONDS = 3600.0
# The number of large blobs that are read and uploaded concurrently. Each can be up to 64 MiB in size.
MAX_CONCURRENT_UPLOADS = 4
# A block has about six blobs, and each takes two round trips. With few at a time, a distant bucket would fall behind.
MAX_CONCURRENT_SMALL_UPLOADS = 64
SMALL_BLOB_BYTES = 32 * 1024
# The full scan uploads at most this many blobs before it yields to new blocks.
SCAN_BATCH_SIZE = 64
# If the bucket is behind the ledger for longer than this, it no longer counts as a complete copy.
MAX_LAG_SECONDS = 60.0
# The status names at most this many other worlds in the bucket.
MAX_OTHER_WORLDS = 8


@dataclass(eq=False, kw_only=True)
class BucketUploader(BucketReader):
    """Uploads this node's ledger to the world's bucket, reports the state of the backup, and reads from it."""

    restore_bucket: BucketReader | None = None
    """The bucket from which the world was restored, if that is a different one."""
    scanned_spec: ObjectStoreSpec | None = None
    """The bucket that was last compared with all of this node's blobs.

    It has them all, except for those of new blocks.
    """
    checksum_required_spec: ObjectStoreSpec | None = None
    """The bucket that has rejected an upload without a checksum. Further uploads to it include checksums."""
    complete_ms: int = 0
    """The Unix time at which the bucket was last known to have all of this node's data, or 0 if it never was."""
    has_keys: bool = False
    """Whether the bucket has the current encrypted backup of the world's private keys."""
    pruning_problem: str = ""
    """The error that has suspended the pruning of old blocks to the bucket, or an empty string.

    While it is set, the bucket does not count as a complete copy of the ledger.
    """

    def __post_init__(self) -> None:
        self._started_ms = unix_ms()
        self._caught_up_at = time.monotonic()
        """The monotonic time at which the bucket last had all of this node's blocks; initially the startup time."""
        # The bucket that was accessed last, and the last height that its index lists.
        self._listed: tuple[ObjectStoreSpec | None, int] = (None, 0)
        # The bucket whose worlds were listed last, and the genesis hashes of the other worlds in it.
        self._other_worlds: tuple[ObjectStoreSpec | None, tuple[str, ...]] = (None, ())
        self._uploaded = 0
        self._has_gap = False  # whether the index ends below the ledger's first block, so that we cannot append

    @property
    def height(self) -> int:
        """The height up to which the bucket has all blocks, or 0 if that is not known for the configured bucket."""
        spec, height = self._listed
        return height if spec is not None and spec == self.spec() else 0

    @property
    def other_worlds(self) -> tuple[str, ...] | None:
        """The genesis hashes of other worlds of this name in the configured bucket, or None until it has been listed.

        The operator needs them to detect a new world beside a former one, if it cannot read the bucket itself.
        """
        spec, hashes = self._other_worlds
        return hashes if spec is not None and spec == self.spec() else None

    @property
    def uploaded_height(self) -> int:
        """The height of the newest block that is both in this node's ledger and listed in the bucket's index.

        ``height`` can be greater, because other nodes upload to the same bucket and may be ahead of this one.
        """
        return min(self._uploaded, self.height)

    @property
    def lag_reason(self) -> str:
        """A message that explains why the bucket is behind the ledger; empty if it is not, or only briefly."""
        if self.spec() is None or self.height >= self.ledger.height:
            return ""
        if self._has_gap:
            after = f" after {self.height}" if self.height else ""
            return (
                f"no block{after} has been uploaded to the bucket yet, because the nodes must first fetch the older "
                "blocks"
            )
        is_late = time.monotonic() - self._caught_up_at > MAX_LAG_SECONDS
        return (
            "the latest blocks have not been uploaded to the bucket yet, because older blocks are uploaded first"
            if is_late
            else ""
        )

    @property
    def is_complete(self) -> bool:
        """Whether the configured bucket is a complete copy of the ledger, apart from the blocks of the last minute."""
        return (
            self.scanned_spec is not None
            and self.scanned_spec == self.spec()
            and not self.lag_reason
            and not self.pruning_problem
        )

    @property
    def age_seconds(self) -> float:
        """The time since the bucket was last a complete copy, or since startup if it never was; 0 without a bucket."""
        return 0.0 if self.spec() is None else (unix_ms() - (self.complete_ms or self._started_ms)) / 1000

    async def run(self) -> None:
        """Upload new blocks and missing blobs until canceled. Bucket errors are recorded in ``problem`` and retried."""
        while True:
            spec = self.spec()
            try:
                if spec is not None:
                    await self._upload_continuously(spec)
                self.problem = ""
            except ChecksumRequired:
                self.checksum_required_spec = spec
                continue
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                self._record_error(error)
            self.scanned_spec = None  # the bucket may be emptied or replaced while it is being fixed
            await asyncio.sleep(RETRY_SECONDS if self.problem else MAX_POLL_SECONDS)

    @property
    def is_suspended(self) -> bool:
        """Whether reads are suspended, which lasts from a bucket error until ``run`` reaches the bucket again."""
        return bool(self.problem)

    @property
    def is_configured(self) -> bool:
        """Whether this node has a bucket to read from: the world's own, or the one from which it was restored."""
        return self.spec() is not None or (self.restore_bucket is not None and self.restore_bucket.spec() is not None)

    async def request(self, operation: Callable[[BucketSource], Awaitable[T]]) -> T | None:
        """Run ``operation`` on the world's bucket, and if that yields nothing, on the bucket it was restored from.

        The second bucket has only the history up to the restore. Returns None if there is no bucket, or if a bucket
        that may have the data has failed.
        """
        result = await super().request(operation)
        if result or self.restore_bucket is None or self.restore_bucket.spec() is None:
            return result
        older_result = await self.restore_bucket.request(operation)
        if not older_result and result is None and self.spec() is not None:
            # The world's own bucket did not answer, and may hold newer data. An empty result would claim that there is
            # nothing more to fetch.
            return None
        return older_result

    async def finish(self, *, seconds: float) -> None:
        """Upload the remaining blocks when the node shuts down, within a timeout of ``seconds``.

        A bucket error or timeout is not raised. If blocks are still missing from the bucket, a warning is logged.
        """
        spec = self.spec()
        if spec is None or self.ledger.height == 0:
            return
        failure, newest = "", self.ledger.height
        try:
            async with asyncio.timeout(seconds):
                with self._open_index(spec) as index:
                    for delay in (0.0, 2 * READ_BACK_DELAY_SECONDS):
                        # Nodes that shut down together may overwrite each other's index page, so we check it a second
                        # time, after all of them have written.
                        await asyncio.sleep(delay)
                        await index.load()
                        while await self._upload_new_blocks(index, spec):
                            pass
        except (AgentWorldError, TimeoutError) as error:
            failure = str(error) or f"the upload timed out after {seconds:g} s"
        if self.height >= newest:
            log.info("the bucket has all blocks up to %d", newest)
        else:
            log.warning(
                "the bucket lacks the blocks after %d, up to %d: %s", self.height, newest, failure or self.lag_reason
            )

    @contextlib.contextmanager
    def _open_index(self, spec: ObjectStoreSpec) -> Iterator[BucketIndex]:
        checksums = spec == self.checksum_required_spec
        with open_store(
            spec, self.secrets, self.ledger.genesis.world_id, checksums=checksums, ca_bundle=self.ca_bundle
        ) as store:
            yield BucketIndex(ledger=self.ledger, store=store, settings=self.settings)

    async def _upload_continuously(self, spec: ObjectStoreSpec) -> None:
        """Keep uploading new blocks to the bucket ``spec``, until the World configures another bucket or CA bundle.

        In between, this periodically compares all local blobs with the bucket, and uploads the missing ones. If the
        ledger has no blocks yet, it only lists the worlds in the bucket, and returns.
        """
        next_scan_at, scan, ca_bundle = time.monotonic(), None, self.ca_bundle
        with self._open_index(spec) as index:
            # This also reports an unusable bucket if there is nothing to upload yet.
            others = [name for name in await list_worlds(index.store) if name != self.ledger.genesis_hash]
            self._other_worlds = (spec, tuple(others[:MAX_OTHER_WORLDS]))
            while self.spec() == spec and self.ca_bundle == ca_bundle and self.ledger.height > 0:
                if scan is None and time.monotonic() >= next_scan_at:
                    await index.load()
                    scan = self._scan_missing_blobs(index.store)
                if await self._upload_new_blocks(index, spec):
                    continue
                if scan is not None:
                    missing_ids = await anext(scan, None)
                    if missing_ids is not None:
                        await self._upload_blobs(index.store, missing_ids)
                        continue
                    next_scan_at = time.monotonic() + SCAN_INTERVAL_SECONDS
                    scan = None
                    self.scanned_spec = spec
                    if self.height >= self.ledger.height and not self.pruning_problem:
                        self.complete_ms = unix_ms()  # keeps the backup's age low in a world that commits no blocks
                self.problem = ""
                await asyncio.sleep(random.random() * MAX_POLL_SECONDS)  # noqa: S311 - not used for security

    async def _upload_new_blocks(self, index: BucketIndex, spec: ObjectStoreSpec) -> bool:
        """Upload the next blocks that the index does not list, up to the end of a page, and add them to the index.

        Returns whether more blocks are ready to be uploaded. A block is listed only after all of its blobs are
        uploaded.
        """
        started_at, started_ms, newest = time.monotonic(), unix_ms(), self.ledger.height
        await index.upload_documents()
        self.has_keys = index.has_keys
        if not index.can_append:
            await index.load()  # other nodes may have closed the gap below our first block
        if index.height < newest and index.can_append:
            last = min(first_on_page(index.height + 1) + PAGE_ROWS - 1, newest)
            await self._upload_blobs(index.store, await asyncio.to_thread(self._blob_ids_of, index.height + 1, last))
            await index.append_through(last)
            if index.height >= newest and not self.pruning_problem:
                self.complete_ms = started_ms
        self._uploaded = index.height
        self._listed = (spec, max(index.tip, index.height))
        self._has_gap = not index.can_append
        if index.height >= newest:
            self._caught_up_at = started_at
        return index.height < newest and index.can_append

    def _blob_ids_of(self, first: int, last: int) -> list[str]:
        """Return the content ids of all blobs of the blocks ``first`` to ``last``, including the genesis for block 1.

        The list is rotated by a random offset, so that nodes that upload the same blocks share the work.
        """
        unique_ids = dict.fromkeys(
            blob_id for height in range(first, last + 1) for blob_id in self.ledger.blobs_at(height)
        )
        blob_ids = list(unique_ids)
        start = random.randrange(len(blob_ids))  # noqa: S311 - not used for security
        genesis_ids = [self.ledger.genesis_hash] if first == 1 else []
        return [*genesis_ids, *blob_ids[start:], *blob_ids[:start]]

    async def _scan_missing_blobs(self, store: ObjectStore) -> AsyncIterator[list[str]]:
        """Yield the ids of this node's blobs that are missing from the bucket, in small batches.

        The ids are compared in groups that share their first two hexadecimal digits. Each group yields at least one
        batch, even an empty one, so that the caller can upload new blocks in between. The scan starts at a random
        group, so that nodes that start together share the work.
        """
        start_prefix = f"{random.randrange(256):02x}"  # noqa: S311 - not used for security
        all_ids = itertools.chain(
            (entry.blob_hash for entry in self.ledger.blobs() if entry.blob_hash >= start_prefix),
            (entry.blob_hash for entry in self.ledger.blobs() if entry.blob_hash < start_prefix),
        )
        groups = itertools.groupby(all_ids, key=lambda blob_id: blob_id[:2])

        def next_group() -> tuple[str, list[str]] | None:
            return next(((prefix, list(blob_ids)) for prefix, blob_ids in groups), None)

        while (group := await asyncio.to_thread(next_group)) is not None:
            prefix, blob_ids = group
            remote_objects = await store.sizes(prefix)
            missing_ids = [blob_id for blob_id in blob_ids if blob_name(blob_id) not in remote_objects]
            for start in range(0, max(1, len(missing_ids)), SCAN_BATCH_SIZE):
                yield missing_ids[start : start + SCAN_BATCH_SIZE]

    async def _upload_blobs(self, store: ObjectStore, blob_ids: Sequence[str]) -> None:
        """Upload these blobs from the ledger, several at a time, skipping any that cannot be read from disk."""
        large_slots, remaining_ids = asyncio.Semaphore(MAX_CONCURRENT_UPLOADS), iter(blob_ids)

        async def upload(blob_id: str) -> None:
            async with large_slots:  # the size is unknown until the blob is read
                blob = await asyncio.to_thread(self.ledger.blob, blob_id)
                if len(blob) > SMALL_BLOB_BYTES:
                    await store.put_once(blob_name(blob_id), blob)
                    return
            await store.put_once(blob_name(blob_id), blob)

        async def upload_remaining() -> None:
            for blob_id in remaining_ids:
                # The blob may belong to a deleted snapshot. Otherwise it is damaged, and a later scan uploads it after
                # it has been repaired from peers.
                with contextlib.suppress(BlobNotFound, BlobCorrupt):
                    await upload(blob_id)
                    self.problem = ""  # the bucket works again; do not wait for the whole upload to report that

        count = min(len(blob_ids), MAX_CONCURRENT_SMALL_UPLOADS)
        workers = [start_shared_task(upload_remaining(), name="upload-blobs") for _ in range(count)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()
