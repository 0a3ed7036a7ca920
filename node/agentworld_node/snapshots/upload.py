"""Upload the snapshots that are worth their space in the bucket.

A snapshot is due when the stored blocks since the previous one outweigh the objects that it would add. The previous
snapshot and the sizes come from the bucket, so the rule holds across restarts and for any number of uploading nodes. A
snapshot that an older release has uploaded adds nothing, and only gets its entry (see ``snapshot_search``).

The node that uploads blocks also considers their snapshots. The scan and the pruner consider them again, because that
node may have crashed or lacked them, and because old snapshots can appear on disk later.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Iterable

from agentworld_client.bucket.blob_reader import BlobReader
from agentworld_client.bucket.block_segment import compress
from agentworld_client.bucket.layout import (
    SegmentName,
    last_on_page,
    parse_segment_names,
    segment_folder,
    snapshot_entry_name,
)
from agentworld_client.bucket.object_store import OBJECTS_PER_LISTING, ObjectStore
from agentworld_client.bucket.snapshot_search import list_snapshots
from agentworld_client.bucket.source import MAX_PARALLEL_SMALL_BLOCKS
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotFound, StateMismatch
from agentworld_core.ledger.snapshot import is_worth_keeping, load_manifest
from agentworld_node.backup.blob_upload import put_blob, upload_blobs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound

log = logging.getLogger(__name__)

MAX_REMEMBERED_BLOBS = 16_384
MAX_REMEMBERED_SEGMENTS = 512
INTERVALS_PER_STEP = 256
"""The snapshot intervals that one listing of entries serves. It also covers as many intervals after them."""


@dataclass(kw_only=True)
class _Tally:
    """The stored bytes of the blocks after the snapshot at ``base`` up to ``through``.

    ``snapshot_bytes`` is the size of the last rejected snapshot. Measuring one means compressing it, so the next
    measurement waits until that size would be due.
    """

    base: int
    through: int
    block_bytes: int = 0
    snapshot_bytes: int = 0

    @property
    def is_enough(self) -> bool:
        return is_worth_keeping(snapshot_bytes=self.snapshot_bytes, block_bytes=self.block_bytes)


@dataclass(eq=False, kw_only=True)
class SnapshotUploader:
    """Uploads snapshots of blocks that the bucket has. ``is_compressed`` selects the layout with segments."""

    ledger: Ledger
    store: ObjectStore
    is_compressed: bool

    def __post_init__(self) -> None:
        self._tallies: BoundedDict[int, _Tally] = BoundedDict(max_size=4)
        # Most chunks of a large state are those of the previous snapshot, and need no request.
        self._stored: BoundedDict[str, bool] = BoundedDict(max_size=MAX_REMEMBERED_BLOBS)
        self._own_segments: BoundedDict[int, tuple[int, int]] = BoundedDict(max_size=MAX_REMEMBERED_SEGMENTS)
        self._lock = asyncio.Lock()
        self._considered = 0

    @property
    def _interval(self) -> int:
        return self.ledger.genesis.parameters.snapshot_interval

    def note_segment(self, name: SegmentName, size: int) -> None:
        """Remember the size of a segment that this node has written, which saves a listing."""
        self._own_segments[name.first] = name.last, size

    def forget_uploads(self, *, intact: Iterable[str] = ()) -> None:
        """Ask the bucket again before relying on a blob, unless it is ``intact``."""
        self._stored.clear()
        self._stored.set_all((blob_id, True) for blob_id in intact)

    async def listed(self, up_to: int) -> list[int]:
        """Return the heights of the bucket's last snapshots at or below a height, in descending order."""
        return await list_snapshots(self.store, self.ledger.genesis_hash, up_to=up_to, interval=self._interval)

    async def upload_new(self, heights: range) -> None:
        """Like ``upload_due``, for the last blocks in the bucket."""
        if not heights or heights[-1] - heights[-1] % self._interval < heights.start:
            return
        # Another node may still be uploading a slightly older snapshot. We must join it, and not start a second one.
        first = max(self._considered + 1, heights.start - self.ledger.retention.snapshots * self._interval)
        await self.upload_due(range(min(first, heights.start), heights.stop), only_appends=True)
        self._considered = heights[-1]

    async def upload_due(self, heights: range, *, only_appends: bool = False) -> None:
        """Upload the snapshots at these heights that this node has and that are due.

        With ``only_appends``, those before the bucket's last snapshot are skipped.
        """
        span = INTERVALS_PER_STEP * self._interval
        for start in range(0, len(heights), span):
            async with self._lock:
                local = await asyncio.to_thread(self._local_heights, heights[start : start + span])
                listed = await self.listed(local[-1] + span) if local else []
                for height in local:
                    base = max((other for other in listed if other <= height), default=0)
                    # If the same blocks have justified a later snapshot, a second one must not be closer to it
                    # than to the previous one.
                    reach = max(2 * height - base - 1, local[-1] if only_appends else 0)
                    if not any(height <= other <= reach for other in listed) and await self.upload(height, base=base):
                        listed.append(height)

    def _local_heights(self, heights: range) -> list[int]:
        found, height = list[int](), heights.stop
        while (height := self.ledger.snapshot_before(height - 1)) in heights:
            found.append(height)
        return found[::-1]

    async def upload(self, height: int, *, base: int | None = None) -> bool:
        """Upload a snapshot, and return whether that was done. With the previous one as ``base``, it must be due."""
        tally = None if base is None else self._tally(base, height)
        try:
            if tally is not None and not await self._count_blocks(tally, height):
                return False
            new_ids = await self._find_new(await asyncio.to_thread(self._blob_ids, height))
            if tally is not None:
                tally.snapshot_bytes = await asyncio.to_thread(self._stored_size, new_ids)
                if not await self._count_blocks(tally, height):
                    return False
        except (BlobNotFound, BlobCorrupt, NotFound, StateMismatch) as error:
            log.info("not uploading the snapshot at height %d, which this node cannot read: %s", height, error)
            return False
        return await self._put(height, new_ids)

    def _tally(self, base: int, height: int) -> _Tally:
        if base not in self._tallies or self._tallies[base].through > height:
            self._tallies[base] = _Tally(base=base, through=base)
        return self._tallies[base]

    def _blob_ids(self, height: int) -> list[str]:
        block = self.ledger.block(height)
        if block is None or block.snapshot_ref is None or not self.ledger.has_blob(block.snapshot_ref):
            raise NotFound("its manifest is not stored")
        chunks = load_manifest(block.snapshot_ref, self.ledger.blob).chunks
        return [*dict.fromkeys(chunk.content_hash for chunk in chunks), block.snapshot_ref]

    async def _find_new(self, blob_ids: list[str]) -> list[str]:
        reader, new_ids = BlobReader(self.store, self.ledger.genesis_hash), list[str]()
        unknown = [blob_id for blob_id in blob_ids if blob_id not in self._stored]
        for start in range(0, len(unknown), MAX_PARALLEL_SMALL_BLOCKS):
            group = unknown[start : start + MAX_PARALLEL_SMALL_BLOCKS]
            checks = (reader.has_form(blob_id, is_compressed=self.is_compressed) for blob_id in group)
            for blob_id, exists in zip(group, await asyncio.gather(*checks), strict=True):
                if exists:
                    self._stored[blob_id] = True
                else:
                    new_ids.append(blob_id)
        return new_ids

    def _stored_size(self, blob_ids: Iterable[str]) -> int:
        return sum(len(compress(blob) if self.is_compressed else blob) for blob in map(self.ledger.blob, blob_ids))

    async def _put(self, height: int, new_ids: list[str]) -> bool:
        remaining, genesis_hash = set(new_ids), self.ledger.genesis_hash

        async def put(blob_id: str, blob: bytes) -> None:
            await put_blob(self.store, genesis_hash, blob_id=blob_id, blob=blob, is_compressed=self.is_compressed)
            self._stored[blob_id] = True
            remaining.remove(blob_id)

        # With a random order, nodes that upload the same snapshot share the work.
        await upload_blobs(self.ledger, random.sample(new_ids, len(new_ids)), put)
        if remaining:
            log.warning("the snapshot at height %d was deleted or damaged on this node during its upload", height)
            return False
        await self.store.put_or_repair(snapshot_entry_name(genesis_hash, height), f"{height}\n".encode())
        return True

    async def _count_blocks(self, tally: _Tally, height: int) -> bool:
        """Add blocks up to ``height`` to the tally until they justify its snapshot, and return whether they do."""
        while not tally.is_enough and tally.through < height:
            first = tally.through + 1
            if not self.is_compressed:
                last = min(height, last_on_page(first))
                tally.block_bytes += await asyncio.to_thread(self._uncompressed_size, range(first, last + 1))
                tally.through = last
            elif first in self._own_segments:
                last, size = self._own_segments[first]
                _add_segment(tally, range(first, last + 1), size=size, up_to=height)
            else:
                await self._count_listed_segments(tally, height)
        return tally.is_enough

    async def _count_listed_segments(self, tally: _Tally, height: int) -> None:
        genesis_hash, before = self.ledger.genesis_hash, tally.through
        after = f"{genesis_hash}/{segment_folder(before + 1)}"
        while tally.through == before:
            sizes = await self.store.sizes_after(f"{genesis_hash}/segments", after)
            for name, size in sorted(parse_segment_names(sizes).items(), key=lambda item: item[0].first):
                _add_segment(tally, range(name.first, name.last + 1), size=size, up_to=height)
            if len(sizes) < OBJECTS_PER_LISTING:
                tally.through = height
            else:
                after = max(sizes)

    def _uncompressed_size(self, heights: range) -> int:
        """Return the bytes of blocks with an object for each blob. Pruned blocks count like our oldest ones."""
        first = max(heights.start, self.ledger.first_height)
        local = range(first, min(first + len(heights), self.ledger.height + 1))
        return self._stored_size({blob_id for height in local for blob_id in self.ledger.blobs_at(height)})


def _add_segment(tally: _Tally, heights: range, *, size: int, up_to: int) -> None:
    """Add the share of a segment that is not counted yet. Segments overlap if nodes have written at once."""
    last = min(heights[-1], up_to)
    new = range(max(heights.start, tally.through + 1), last + 1)
    tally.block_bytes += size * len(new) // len(heights)
    tally.through = max(tally.through, last)
