"""Append blocks to a bucket as segments.

Not every store has conditional writes, so an append has three steps:

1. Upload the segment. Its name has the hash of its last block, so it replaces no other blocks.
2. List its page, and stop if a segment has other blocks. Of two copies of a world that write at once, at least one sees
   the other, so at most one gets past this step.
3. Write the head. From then on readers ignore a contradicting segment, and the blocks count as backed up.

A delayed write can set the head back, but only to a block of the same chain. Readers therefore look past it.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Sequence

from agentworld_client.bucket.layout import (
    PAGE_ROWS,
    Head,
    SegmentName,
    encode_head,
    head_name,
)
from agentworld_client.bucket.segment_reader import UNREADABLE, SegmentReader
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable
from agentworld_node.backup.index import READ_BACK_DELAY_SECONDS, BucketIndex, divergence_error
from agentworld_node.backup.schedule import Turn
from agentworld_node.backup.segment_scan import SegmentScan
from agentworld_node.backup.segment_writer import SegmentWriter, find_gaps

log = logging.getLogger(__name__)

# Some stores accept only one write per second to an object, so a node that catches up writes the head less often.
MAX_SEGMENTS_PER_HEAD = 16


@dataclass(eq=False, kw_only=True)
class SegmentIndex(BucketIndex):
    """Continues the bucket's chain with segments, after the index pages that it may have from an older protocol."""

    follows_schedule = True

    def __post_init__(self) -> None:
        self._writer = SegmentWriter(ledger=self.ledger, store=self.store)
        self._has_head = False
        self._seen_head: Head | None = None

    def _new_reader(self) -> SegmentReader:
        return SegmentReader(self.store, self.ledger.genesis_hash)

    async def load(self) -> None:
        """Find the end of the confirmed blocks. Raises DivergentHistory if the bucket has other blocks."""
        reader = self._new_reader()
        head, names = await reader.head(), await reader.last_names()
        if self._has_head and head is None:
            self._suspect_loss()
        self._has_head = head is not None
        # A segment is only written after the block before it was confirmed.
        tip = max((name.first - 1 for name in names), default=0)
        if head is not None:
            self._compare(head.height, head.block_id)
        if head is not None and names:
            tip = max(tip, min(head.height, names[0].last))
        else:
            await super().load()
            tip = max(tip, self.tip)
        await self._adopt(tip, head)
        await self._check_conflicts(names, self.ledger.height, confirmed=self.height)

    async def refresh(self) -> None:
        """Learn from the head which blocks other nodes have written."""
        head = await self._new_reader().head()
        if head is None and self._has_head:
            await self.load()
        elif head is not None:
            self._has_head = True
            self._compare(head.height, head.block_id)
            # If the bucket has lost its last segments, the head still names their blocks.
            if head != self._seen_head:
                await self._adopt(max(self.tip, head.height), head)

    async def is_superseded(self) -> bool:
        """Return False, because segments are the newest layout."""
        return False

    def shutdown_delays(self, turn: Turn, /) -> list[float]:
        """Return one pause, with which the last writer goes first if all nodes shut down together."""
        return [0.0 if turn.streak else turn.draw * READ_BACK_DELAY_SECONDS]

    async def upload_through(self, newest: int) -> None:
        """Append some or all of the blocks up to ``newest``. Raises DivergentHistory if the bucket has others."""
        if self.height < self.tip:  # this node was behind the bucket
            await self._adopt(self.tip, self._seen_head)
            return
        name = await self._append(self.height, newest)
        for _ in range(MAX_SEGMENTS_PER_HEAD - 1):
            if name.last < newest:
                name = await self._append(name.last, newest)
        await self.store.put(head_name(self.ledger.genesis_hash), encode_head(Head(name.last, name.block_id)))
        self.height = self.tip = name.last
        self.on_progress()
        self._has_head = True

    async def _append(self, confirmed: int, newest: int) -> SegmentName:
        """Upload the segment after the height ``confirmed``, and check it against the listing of its page."""
        name = await self._writer.write(confirmed + 1, newest)
        names = await self._new_reader().names(name.first)
        if name not in names:
            message = f"the bucket accepted the object {name.relative_path} but does not list it"
            raise NotAvailable(message, field="spec.storage.objectStore", remedy="check the object store")
        await self._check_conflicts(names, name.last, confirmed=confirmed)
        self.has_rival = any(other != name and other.last > confirmed for other in names)
        if self._has_head and await self._has_lost(confirmed, names):
            self.first_missing = 1  # until the scan has found out how much is lost
            self._suspect_loss()
        return name

    async def _has_lost(self, confirmed: int, names: Sequence[SegmentName]) -> bool:
        """Return whether the block ``confirmed`` seems to be gone, given the segments of the next block's page."""
        if confirmed % PAGE_ROWS:
            return bool(find_gaps(names, confirmed, confirmed))
        # Reading the head is cheaper than listing the previous page.
        return confirmed == self.height and await self._new_reader().head() is None

    def _suspect_loss(self) -> None:
        """Check all objects again, because the bucket may have been emptied."""
        self.needs_scan = True
        self._uploaded_documents.clear()
        self._writer = SegmentWriter(ledger=self.ledger, store=self.store)

    async def _adopt(self, tip: int, head: Head | None) -> None:
        """Record that the bucket has the blocks up to ``tip``, after comparing the last one that this node has."""
        height = min(tip, self.ledger.height)
        if height >= self.ledger.first_height and (head is None or head.height != height):
            try:
                if block := await self._new_reader().block(height):
                    self._compare(height, block.block_id)
            except UNREADABLE as error:
                log.warning("%s", error)
        if head is not None:
            self._compare(head.height, head.block_id)
        self.tip, self.height, self._seen_head = tip, height, head

    def _differs(self, height: int, block_id: str | None) -> bool:
        return block_id is not None and self.ledger.block_hash(height) not in (None, block_id)

    def _compare(self, height: int, block_id: str) -> None:
        if self._differs(height, block_id):
            raise divergence_error(f"at height {height}")

    async def _check_conflicts(self, names: Sequence[SegmentName], last: int, *, confirmed: int) -> None:
        """Raise DivergentHistory if a segment continues the ``confirmed`` blocks differently, up to height ``last``."""
        reader = self._new_reader()
        for name in names:
            shared = min(name.last, last)
            if shared < max(name.first, confirmed + 1):
                continue
            if not self._differs(shared, await reader.block_id_in(name, shared)):
                continue
            # A segment that contradicts a confirmed block has lost its race, and its writer has stopped.
            if name.first > confirmed or not self._differs(confirmed, await reader.block_id_in(name, confirmed)):
                raise divergence_error(f"in {name.relative_path}")

    def scan(self) -> AsyncIterator[None]:
        """Upload lost objects again, and yield between the steps."""
        self._writer = SegmentWriter(ledger=self.ledger, store=self.store)  # it forgets the uploaded blobs
        return SegmentScan(self, self._writer).run()
