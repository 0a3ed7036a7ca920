"""Append blocks to a bucket as segments.

Not every store has conditional writes, so an append has three steps:

1. Upload the segment. Its name has the hash of its last block, so it replaces no other blocks.
2. List its page, and stop if a segment has other blocks. Of two copies of a world that write at once, at least one sees
   the other, so at most one gets past this step.
3. Write a confirmation. From then on readers ignore a contradicting segment, and the blocks count as backed up.

A confirmation is named after its first block, so the other nodes can read the next one without a listing. Nodes that
write at once may end at different blocks of the same chain. A node therefore also looks after the ends of its rivals,
and readers look past the last confirmation.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from agentworld_client.bucket.layout import (
    PAGE_ROWS,
    Head,
    SegmentName,
    confirmation_name,
    encode_head,
    head_name,
    last_on_page,
)
from agentworld_client.bucket.object_store import OverwriteRefused
from agentworld_client.bucket.segment_reader import UNREADABLE, SegmentReader
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable
from agentworld_node.backup.index import READ_BACK_DELAY_SECONDS, BucketIndex, divergence_error
from agentworld_node.backup.schedule import Turn
from agentworld_node.backup.segment_writer import SegmentWriter, find_gaps

log = logging.getLogger(__name__)

# A node that catches up confirms the segments of a page together.
MAX_SEGMENTS_PER_HEAD = 16
MAX_RIVALS = 3


@dataclass(eq=False, kw_only=True)
class SegmentIndex(BucketIndex):
    """Continues the bucket's chain with segments, after the index pages that it may have from an older protocol."""

    follows_schedule = True

    def __post_init__(self) -> None:
        self._writer = SegmentWriter(ledger=self.ledger, store=self.store, on_written=self.snapshots.note_segment)
        self._has_marker = False
        self._seen_head: Head | None = None
        self._last_written = 0
        self._rival_ends: list[int] = []
        # After a loss of the last segments, the confirmations up to this height do not prove that their blocks exist.
        self._lost_through = 0

    def _new_reader(self) -> SegmentReader:
        return SegmentReader(self.store, self.ledger.genesis_hash)

    async def load(self) -> None:
        """Find the end of the confirmed blocks. Raises DivergentHistory if the bucket has other blocks."""
        reader = self._new_reader()
        (head, names), marker = await reader.end(), await reader.marker()
        if self._has_marker and marker is None:
            self._suspect_loss()
        self._has_marker = marker is not None
        # A segment is only written after the block before it was confirmed.
        tip = max((name.first - 1 for name in names), default=0)
        if head is not None:
            self._compare(head.height, head.block_id)
        # Without the marker, the last segment is appended again, which also writes the marker.
        if head is not None and marker is not None and names:
            tip = max(tip, min(head.height, names[0].last))
        else:
            await super().load()
            tip = max(tip, self.tip)
        if head is not None and head.height > tip:
            self._lost_through = max(head.height, self.ledger.height)
        await self._adopt(tip, head)
        await self._check_conflicts(names, self.ledger.height, confirmed=self.height)

    async def refresh(self) -> None:
        """Learn the next blocks that another node has confirmed. More may follow them."""
        if self._seen_head is not None and not self._has_marker:
            return  # the next append replaces the lost marker
        if self.tip < self._lost_through:
            return
        reader = self._new_reader()
        for end in dict.fromkeys([self.tip, *self._rival_ends]):
            head = await reader.confirmation(end + 1)
            while head is not None and head.height < self.tip:
                head = await reader.confirmation(head.height + 1)
            if head is not None and head.height > self.tip:
                break
        else:
            # The confirmations may not continue this node's tip, after a change of layout or the loss of all objects.
            is_sole_writer = self.tip == self._last_written > 0 and not self.has_rival
            head = None if is_sole_writer else await reader.marker()
        if head is not None and head.height > self.tip:
            self._has_marker, self._rival_ends = True, []  # the marker is written before the first confirmation
            await self._adopt(head.height, head)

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
        first, last = self.height + 1, self.height
        for remaining in reversed(range(MAX_SEGMENTS_PER_HEAD)):
            name = await self._append(last, newest)
            last = name.last
            if last in (newest, last_on_page(last)) or not remaining:
                await self._confirm(self.height + 1, Head(last, name.block_id))
                self.height = self.tip = self._last_written = last
                self.on_progress()
            if last == newest:
                break
        await self.snapshots.upload_new(range(first, last + 1))

    async def _confirm(self, first: int, head: Head) -> None:
        """Confirm the blocks of one page from ``first`` to ``head``, as far as no other node has done so."""
        reader, data = self._new_reader(), encode_head(head)

        async def has_marker() -> bool:
            return await reader.marker() is not None

        if not (self._has_marker or await has_marker()):
            await self.store.put_or_repair(head_name(self.ledger.genesis_hash), data, is_intact=has_marker)
        self._has_marker = True
        while first <= head.height:
            name = confirmation_name(self.ledger.genesis_hash, first)
            other = await reader.confirmation(first) if self.has_rival else None
            if other is None:
                try:
                    await self.store.put(name, data)
                except OverwriteRefused:
                    other = await reader.confirmation(first)
                    if other is None:
                        await self.store.put_or_repair(name, data)
            if other is None:
                return
            self._compare(other.height, other.block_id)
            first = other.height + 1

    async def _append(self, confirmed: int, newest: int) -> SegmentName:
        """Upload the segment after the height ``confirmed``, and check it against the listing of its page."""
        name = await self._writer.write(confirmed + 1, newest)
        names = await self._new_reader().names(name.first)
        if name not in names:
            message = f"the bucket accepted the object {name.relative_path} but does not list it"
            raise NotAvailable(message, field="spec.storage.objectStore", remedy="check the object store")
        await self._check_conflicts(names, name.last, confirmed=confirmed)
        self._rival_ends = [other.last for other in names if other != name and other.last > confirmed][:MAX_RIVALS]
        self.has_rival = bool(self._rival_ends)
        if self._has_marker and await self._has_lost(confirmed, names):
            self.first_missing = 1  # until the scan has found out how much is lost
            self._suspect_loss()
        return name

    async def _has_lost(self, confirmed: int, names: Sequence[SegmentName]) -> bool:
        """Return whether the block ``confirmed`` seems to be gone, given the segments of the next block's page."""
        if confirmed % PAGE_ROWS:
            return bool(find_gaps(names, confirmed, confirmed))
        # Reading the marker is cheaper than listing the previous page.
        return confirmed == self.height and await self._new_reader().marker() is None

    def _suspect_loss(self) -> None:
        """Check all objects again, because the bucket may have been emptied."""
        self.needs_scan = True
        self._has_marker = False
        self.forget_documents()
        self.snapshots.forget_uploads()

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
