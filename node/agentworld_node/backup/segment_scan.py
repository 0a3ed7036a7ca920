"""Find and repair the segments that a bucket has lost."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import random
from collections.abc import AsyncIterator, Iterator

from agentworld_client.bucket import layout
from agentworld_client.bucket.layout import (
    PAGES_PER_FOLDER,
    SegmentName,
    first_on_page,
    parse_segment_names,
    segment_folder,
)
from agentworld_client.bucket.segment_reader import UNREADABLE, SegmentReader
from agentworld_core.errors import NotFound, StateMismatch
from agentworld_node.backup.index import BucketIndex
from agentworld_node.backup.segment_writer import SegmentWriter, find_gaps
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound

log = logging.getLogger(__name__)

MAX_SCANNED_BLOCKS = 256
_scans = itertools.count(random.randrange(2**32))  # noqa: S311 - not used for security


class SegmentScan:
    """One scan of a bucket with segments."""

    def __init__(self, index: BucketIndex, writer: SegmentWriter) -> None:
        self._index, self._writer = index, writer
        self.ledger, self.store = index.ledger, index.store

    async def run(self) -> AsyncIterator[None]:
        """Upload lost objects again, and yield between the steps.

        To keep the cost constant, one scan covers the newest folder of 1,000 pages, and one other folder in turn.
        Blocks that only the index pages list are in no segment either, so this also repacks them.
        """
        await self._writer.write_documents()
        through, span = self._index.height, PAGES_PER_FOLDER * layout.PAGE_ROWS
        folders = range(1, max(1, through) + 1, span)
        suspect = self._index.first_missing or folders[next(_scans) % len(folders)]
        missing = list[range]()
        for first in sorted({suspect - (suspect - 1) % span, folders[-1]}):
            async for gap in self._scan_folder(first, min(through, first + span - 1)):
                missing += [gap] if gap else []
                yield
        if missing:
            listed = await self._index.count_rows()
            missing = [range(max(gap.start, listed + 1), gap.stop) for gap in missing]
        if not self._index.needs_scan:  # otherwise an append has found another gap meanwhile
            self._index.first_missing = min((gap.start for gap in missing if gap), default=0)
        snapshot_height = through - through % self.ledger.genesis.parameters.snapshot_interval
        if snapshot_height >= self.ledger.first_height:
            with _skipping_lost_blocks():
                await self._writer.write_separate_blobs(snapshot_height)

    async def _scan_folder(self, first: int, last: int) -> AsyncIterator[range]:
        """Repair the heights of one folder of pages. Yield after each step the heights that it could not repair."""
        folder = f"{self.ledger.genesis_hash}/{segment_folder(first).rpartition('/')[0]}"
        sizes = await self.store.sizes(folder)
        names = await asyncio.to_thread(lambda: self._writer.without_foreign(parse_segment_names(sizes)))
        for gap in find_gaps(names, first, last):
            local = range(max(gap.start, self.ledger.first_height), gap.stop)
            yield range(gap.start, min(local.start, gap.stop))
            for page in range(first_on_page(local.start), local.stop, layout.PAGE_ROWS) if local else ():
                unrepaired = range(max(page, local.start), min(page + layout.PAGE_ROWS, local.stop))
                with _skipping_lost_blocks():
                    await self._writer.fill_page(page, through=local[-1])
                    unrepaired = range(0)
                yield unrepaired
        names = [name for name in names if self.ledger.first_height <= name.first and name.last <= last]
        # A block that is too large for a segment is alone in it.
        singles = [name.first for name in names if name.first == name.last]
        for height in random.sample(singles, min(len(singles), MAX_SCANNED_BLOCKS)):
            with _skipping_lost_blocks():
                await self._writer.write_separate_blobs(height)
            yield range(0)
        if names:
            await self._replace_if_damaged(names[0])  # every restore starts by reading the last segment

    async def _replace_if_damaged(self, name: SegmentName) -> None:
        try:
            await SegmentReader(self.store, self.ledger.genesis_hash).read(name)
        except UNREADABLE as error:
            log.warning("uploading a segment again: %s", error)
            with _skipping_lost_blocks():
                first = name.first
                while first <= name.last:
                    first = (await self._writer.write(first, name.last)).last + 1


@contextlib.contextmanager
def _skipping_lost_blocks() -> Iterator[None]:
    """Let the scan continue if a local block is damaged, or has just been pruned."""
    try:
        yield
    except (BlobNotFound, BlobCorrupt, NotFound, StateMismatch) as error:
        log.warning("the scan of the bucket skips a block: %s", error)
