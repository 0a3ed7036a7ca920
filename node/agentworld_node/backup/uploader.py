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
from agentworld_client.bucket.source import BucketSource
from agentworld_client.util.clock import unix_ms
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_node.backup.index import AGAIN_SECONDS, BucketIndex
from agentworld_node.backup.reader import RETRY_SECONDS, BucketReader
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound

log = logging.getLogger(__name__)

T = TypeVar("T")

# The maximum delay between polls for new blocks. The delay is random, so that usually only one node uploads them.
PAUSE_SECONDS = 10.0
CHECK_SECONDS = 3600.0
# The number of blobs that are read and uploaded concurrently. Each can be up to 64 MiB in size.
AT_ONCE = 4
# The full scan uploads at most this many blobs before it yields to new blocks.
CHECKED_AT_ONCE = 64
# If the bucket is behind the ledger for longer than this, it no longer counts as a complete copy.
LATE_SECONDS = 60.0


@dataclass(eq=False, kw_only=True)
class Bucket(BucketReader):
    """Uploads this node's ledger to the world's bucket, reports the state of the backup, and reads from it."""

    past: BucketReader | None = None
    """The bucket from which the world was restored, if that is a different one."""
    checked: ObjectStoreSpec | None = None
    """The bucket for which the last full scan has finished. It has all of this node's blobs except for new blocks."""
    wants_checksums: ObjectStoreSpec | None = None
    """The bucket that has rejected an upload without a checksum. Further uploads to it include checksums."""
    complete_ms: int = 0
    """The Unix time at which the bucket was last known to have all of this node's data, or 0 if it never was."""
    has_keys: bool = False
    """Whether the bucket also has the current key backup."""
    pruning_problem: str = ""
    """Why the pruner cannot rely on the bucket. While it is set, the bucket does not count as a complete copy."""

    def __post_init__(self) -> None:
        self._began_ms = unix_ms()
        self._whole_at = time.monotonic()
        """The monotonic time at which the bucket last had all of this node's blocks; initially the startup time."""
        self._listed: tuple[ObjectStoreSpec | None, int] = (None, 0)
        self._uploaded = 0
        self._has_gap = False

    @property
    def height(self) -> int:
        """The height up to which the bucket has all blocks, or 0 if that is not known for the configured bucket."""
        spec, height = self._listed
        return height if spec is not None and spec == self.spec() else 0

    @property
    def uploaded_height(self) -> int:
        """The last of this node's blocks that the bucket lists. Unlike ``height``, it is never ahead of the ledger."""
        return min(self._uploaded, self.height)

    @property
    def late(self) -> str:
        """A message that explains why the bucket is behind the ledger; empty if it is not, or only briefly."""
        if self.spec() is None or self.height >= self.ledger.height:
            return ""
        if self._has_gap:
            after = f" after {self.height}" if self.height else ""
            return f"no block{after} is in the bucket yet: nodes have to fetch the older ones first"
        is_late = time.monotonic() - self._whole_at > LATE_SECONDS
        return "the newest blocks are not in the bucket yet: nodes put all before them first" if is_late else ""

    @property
    def is_complete(self) -> bool:
        """Whether the configured bucket is a complete copy of the ledger, apart from the blocks of the last minute."""
        return self.checked is not None and self.checked == self.spec() and not self.late and not self.pruning_problem

    @property
    def age_seconds(self) -> float:
        """The time since the bucket was last a complete copy, or since startup if it never was; 0 without a bucket."""
        return 0.0 if self.spec() is None else (unix_ms() - (self.complete_ms or self._began_ms)) / 1000

    async def run(self) -> None:
        """Upload new blocks and missing blobs until canceled. Bucket errors are recorded in ``problem`` and retried."""
        while True:
            spec = self.spec()
            try:
                if spec is not None:
                    await self._fill(spec)
                self.problem = ""
            except ChecksumRequired:
                self.wants_checksums = spec
                continue
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                self._note(error)
            self.checked = None  # the bucket may be emptied or replaced while it is being fixed
            await asyncio.sleep(RETRY_SECONDS if self.problem else PAUSE_SECONDS)

    @property
    def is_silent(self) -> bool:
        """Whether reads are suspended, which lasts from a bucket error until ``run`` reaches the bucket again."""
        return bool(self.problem)

    @property
    def is_there(self) -> bool:
        """Whether this node has a bucket to read from: the world's own, or the one from which it was restored."""
        return self.spec() is not None or (self.past is not None and self.past.spec() is not None)

    async def ask(self, question: Callable[[BucketSource], Awaitable[T]]) -> T | None:
        """Run ``operation`` on the world's bucket, and if that yields nothing, on the bucket it was restored from.

        The second bucket has only the history up to the restore. Returns None if there is no bucket, or if a bucket
        that may have the data has failed.
        """
        answer = await super().ask(question)
        if answer or self.past is None or self.past.spec() is None:
            return answer
        older = await self.past.ask(question)
        if not older and answer is None and self.spec() is not None:
            # The world's own bucket did not answer, and may hold newer data. An empty result would claim that there is
            # nothing more to fetch.
            return None
        return older

    async def finish(self, *, seconds: float) -> None:
        """Upload the remaining blocks when the node shuts down, within a timeout of ``seconds``.

        A bucket error or timeout is not raised. If blocks are still missing from the bucket, a warning is logged.
        """
        spec = self.spec()
        if spec is None or self.ledger.height == 0:
            return
        why, newest = "", self.ledger.height
        try:
            async with asyncio.timeout(seconds):
                with self._open(spec) as index:
                    for pause in (0.0, 2 * AGAIN_SECONDS):
                        # Nodes that shut down together may overwrite each other's index page, so we check it a second
                        # time, after all of them have written.
                        await asyncio.sleep(pause)
                        await index.begin()
                        while await self._put_new(index, spec):
                            pass
        except (AgentWorldError, TimeoutError) as error:
            why = str(error) or f"it did not take them within {seconds:g} s"
        if self.height >= newest:
            log.info("the bucket has all blocks up to %d", newest)
        else:
            log.warning("the bucket lacks the blocks after %d, up to %d: %s", self.height, newest, why or self.late)

    @contextlib.contextmanager
    def _open(self, spec: ObjectStoreSpec) -> Iterator[BucketIndex]:
        checksums = spec == self.wants_checksums
        with open_store(spec, self.secrets, self.ledger.genesis.world_id, checksums=checksums) as store:
            yield BucketIndex(ledger=self.ledger, store=store, settings=self.settings)

    async def _fill(self, spec: ObjectStoreSpec) -> None:
        """Upload new blocks, and run the periodic full scan in between, until the World configures another bucket.

        Returns after a connectivity check if the ledger has no blocks yet.
        """
        check_at, lacking = time.monotonic(), None
        with self._open(spec) as index:
            await index.store.folders()  # report an unusable bucket even if there is nothing to upload yet
            while self.spec() == spec and self.ledger.height > 0:
                if lacking is None and time.monotonic() >= check_at:
                    await index.begin()
                    lacking = self._lacking(index.store)
                if await self._put_new(index, spec):
                    continue
                if lacking is not None:
                    some = await anext(lacking, None)
                    if some is not None:
                        await self._put(index.store, some)
                        continue
                    check_at = time.monotonic() + CHECK_SECONDS
                    lacking = None
                    self.checked = spec
                    if self.height >= self.ledger.height and not self.pruning_problem:
                        self.complete_ms = unix_ms()  # keeps the backup's age low in a world that commits no blocks
                self.problem = ""
                await asyncio.sleep(random.random() * PAUSE_SECONDS)  # noqa: S311 - not used for security

    async def _put_new(self, index: BucketIndex, spec: ObjectStoreSpec) -> bool:
        """Upload the next blocks that the index does not list, up to the end of a page, and add them to the index.

        Returns whether more blocks are ready to be uploaded. A block is listed only after all of its blobs are
        uploaded.
        """
        began, began_ms, newest = time.monotonic(), unix_ms(), self.ledger.height
        await index.put_documents()
        self.has_keys = index.has_keys
        if not index.can_grow:
            await index.begin()  # other nodes may have closed the gap below our first block
        if index.height < newest and index.can_grow:
            last = min(first_on_page(index.height + 1) + PAGE_ROWS - 1, newest)
            await self._put(index.store, await asyncio.to_thread(self._blobs_of, index.height + 1, last))
            await index.note(last)
            if index.height >= newest and not self.pruning_problem:
                self.complete_ms = began_ms
        self._uploaded = index.height
        self._listed = (spec, max(index.tip, index.height))
        self._has_gap = not index.can_grow
        if index.height >= newest:
            self._whole_at = began
        return index.height < newest and index.can_grow

    def _blobs_of(self, first: int, last: int) -> list[str]:
        """Return the content ids of all blobs of the blocks ``first`` to ``last``, including the genesis for block 1.

        The list is rotated by a random offset, so that nodes that upload the same blocks share the work.
        """
        found = dict.fromkeys(blob_id for height in range(first, last + 1) for blob_id in self.ledger.blobs_at(height))
        blob_ids = list(found)
        start = random.randrange(len(blob_ids))  # noqa: S311 - not used for security
        genesis_ids = [self.ledger.genesis_hash] if first == 1 else []
        return [*genesis_ids, *blob_ids[start:], *blob_ids[:start]]

    async def _lacking(self, store: ObjectStore) -> AsyncIterator[list[str]]:
        """Yield the ids of this node's blobs that are missing from the bucket, in small batches.

        Each hash prefix yields at least one batch, even an empty one, so that the caller can upload new blocks in
        between. The scan starts at a random prefix, so that nodes that start together share the work.
        """
        first = f"{random.randrange(256):02x}"  # noqa: S311 - not used for security
        everything = itertools.chain(
            (entry.blob_hash for entry in self.ledger.blobs() if entry.blob_hash >= first),
            (entry.blob_hash for entry in self.ledger.blobs() if entry.blob_hash < first),
        )
        parts = itertools.groupby(everything, key=lambda blob_id: blob_id[:2])

        def next_part() -> tuple[str, list[str]] | None:
            return next(((part, list(blob_ids)) for part, blob_ids in parts), None)

        while (found := await asyncio.to_thread(next_part)) is not None:
            part, blob_ids = found
            there = await store.sizes(part)
            lacking = [blob_id for blob_id in blob_ids if blob_name(blob_id) not in there]
            for start in range(0, max(1, len(lacking)), CHECKED_AT_ONCE):
                yield lacking[start : start + CHECKED_AT_ONCE]

    async def _put(self, store: ObjectStore, blob_ids: Sequence[str]) -> None:
        """Upload these blobs from the ledger, a few at a time, skipping any that cannot be read from disk."""

        async def put(blob_id: str) -> None:
            # The blob may belong to a deleted snapshot. Otherwise it is damaged, and a later scan uploads it after it
            # has been repaired from peers.
            with contextlib.suppress(BlobNotFound, BlobCorrupt):
                blob = await asyncio.to_thread(self.ledger.blob, blob_id)
                await store.put_once(blob_name(blob_id), blob)

        for start in range(0, len(blob_ids), AT_ONCE):
            await asyncio.gather(*map(put, blob_ids[start : start + AT_ONCE]))
            self.problem = ""  # the bucket works again; do not wait for the whole upload to report that
