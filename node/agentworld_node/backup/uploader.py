"""Bucket of a world: one more holder of everything that it consists of, filled by all nodes that keep all blocks."""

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

PAUSE_SECONDS = 10.0
"""Longest pause before a look for new blocks. It is random, so that mostly one of several nodes puts them."""
CHECK_SECONDS = 3600.0
AT_ONCE = 4
"""Blobs that are read and sent at the same time; each may have 64 MiB."""
CHECKED_AT_ONCE = 64
"""So many old blobs are put again before new blocks have their turn."""
LATE_SECONDS = 60.0
"""So long blocks may be on their way to a bucket that counts as a holder."""


@dataclass(eq=False, kw_only=True)
class Bucket(BucketReader):
    """The bucket of a world as one node uses it."""

    past: BucketReader | None = None
    """The bucket from which the world was restored, where that is another one."""
    checked: ObjectStoreSpec | None = None
    """The bucket that was seen to have each blob of this node, but for those of new blocks."""
    wants_checksums: ObjectStoreSpec | None = None
    """The bucket that has refused objects without one."""
    complete_ms: int = 0
    """When the bucket was last seen to have everything that this node has."""
    has_keys: bool = False
    """Whether it has the keys of the world too."""
    pruning_problem: str = ""
    """Why the pruner cannot rely on the bucket. While it is set, the bucket does not count as a complete copy."""

    def __post_init__(self) -> None:
        self._began_ms = unix_ms()
        self._whole_at = time.monotonic()
        """When the bucket last had all blocks of this node, or the node began."""
        self._listed: tuple[ObjectStoreSpec | None, int] = (None, 0)
        self._uploaded = 0
        self._has_gap = False

    @property
    def height(self) -> int:
        """The last block up to which the bucket has all; 0 where it is not known."""
        spec, height = self._listed
        return height if spec is not None and spec == self.spec() else 0

    @property
    def uploaded_height(self) -> int:
        """The last block of this node that the bucket lists; unlike ``height``, it is never ahead of the ledger."""
        return min(self._uploaded, self.height)

    @property
    def late(self) -> str:
        """Why the newest blocks are not in the bucket, which takes them; empty while they get there soon."""
        if self.spec() is None or self.height >= self.ledger.height:
            return ""
        if self._has_gap:
            after = f" after {self.height}" if self.height else ""
            return f"no block{after} is in the bucket yet: nodes have to fetch the older ones first"
        is_late = time.monotonic() - self._whole_at > LATE_SECONDS
        return "the newest blocks are not in the bucket yet: nodes put all before them first" if is_late else ""

    @property
    def is_complete(self) -> bool:
        """True when the bucket that the World names now has all but the blocks of the last moments."""
        return self.checked is not None and self.checked == self.spec() and not self.late and not self.pruning_problem

    @property
    def age_seconds(self) -> float:
        """How old the last complete copy is, or this node where it has seen none; 0 without a bucket."""
        return 0.0 if self.spec() is None else (unix_ms() - (self.complete_ms or self._began_ms)) / 1000

    async def run(self) -> None:
        """Puts new blocks, and what else the bucket lacks, for as long as the node runs."""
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
            self.checked = None  # whoever mends a bucket may have emptied it
            await asyncio.sleep(RETRY_SECONDS if self.problem else PAUSE_SECONDS)

    @property
    def is_silent(self) -> bool:
        """True until ``run`` has found it mended."""
        return bool(self.problem)

    @property
    def is_there(self) -> bool:
        """True while there is a bucket to read, this one or the one from which the world was restored."""
        return self.spec() is not None or (self.past is not None and self.past.spec() is not None)

    async def ask(self, question: Callable[[BucketSource], Awaitable[T]]) -> T | None:
        """Returns what the bucket answers, or else the one from which the world was restored, which has the past alone.

        None without a bucket, or while something is wrong with one that may have more.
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
        """Puts the last blocks of a node that commits no more, and says so when the bucket does not take them."""
        spec = self.spec()
        if spec is None or self.ledger.height == 0:
            return
        why, newest = "", self.ledger.height
        try:
            async with asyncio.timeout(seconds):
                with self._open(spec) as index:
                    for pause in (0.0, 2 * AGAIN_SECONDS):
                        # Nodes that end together may write the same list, so it is read once more when all have.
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
        """Puts each new block, and in between what else a bucket lacks, until the World names another one."""
        check_at, lacking = time.monotonic(), None
        with self._open(spec) as index:
            await index.store.folders()  # also a node that has nothing to put says whether it could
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
                        self.complete_ms = unix_ms()  # also of a world that makes no blocks
                self.problem = ""
                await asyncio.sleep(random.random() * PAUSE_SECONDS)  # noqa: S311 - spreads work, guards nothing

    async def _put_new(self, index: BucketIndex, spec: ObjectStoreSpec) -> bool:
        """Puts the next blocks that the bucket does not list, at most a page, and lists them; True when more follow.

        A page lists blocks only when the bucket has all that belongs to them.
        """
        began, began_ms, newest = time.monotonic(), unix_ms(), self.ledger.height
        await index.put_documents()
        self.has_keys = index.has_keys
        if not index.can_grow:
            await index.begin()  # other nodes may have gone on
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
        """Returns the content ids of what belongs to some blocks; it begins anywhere, so that nodes share the work."""
        found = dict.fromkeys(blob_id for height in range(first, last + 1) for blob_id in self.ledger.blobs_at(height))
        blob_ids = list(found)
        start = random.randrange(len(blob_ids))  # noqa: S311 - spreads work, guards nothing
        genesis_ids = [self.ledger.genesis_hash] if first == 1 else []
        return [*genesis_ids, *blob_ids[start:], *blob_ids[:start]]

    async def _lacking(self, store: ObjectStore) -> AsyncIterator[list[str]]:
        """Yields every blob of this node that the bucket does not list, in small parts, some of which are empty.

        It begins anywhere, so that nodes that begin together share the work.
        """
        first = f"{random.randrange(256):02x}"  # noqa: S311 - spreads work, guards nothing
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
        async def put(blob_id: str) -> None:
            with contextlib.suppress(BlobNotFound, BlobCorrupt):  # of an old snapshot, or peers give it to this node
                blob = await asyncio.to_thread(self.ledger.blob, blob_id)
                await store.put_once(blob_name(blob_id), blob)

        for start in range(0, len(blob_ids), AT_ONCE):
            await asyncio.gather(*map(put, blob_ids[start : start + AT_ONCE]))
            self.problem = ""  # long before all is there
