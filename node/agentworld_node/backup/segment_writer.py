"""Pack this node's blocks into segments, and upload them together with the blobs that are stored separately.

Separate blobs are those that readers request by hash alone (the genesis and membership directories), and
the parts of a block that is larger than a segment. They are uploaded first, so a segment in the bucket is complete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from agentworld_client.bucket.block_segment import (
    MAX_SEGMENT_BYTES,
    PackedBlock,
    compressed_limit,
    decode_segment,
    encode_segment,
    packed_size,
)
from agentworld_client.bucket.layout import SegmentName, first_on_page, last_on_page
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.segment_reader import SegmentReader
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotFound
from agentworld_core.messages import WorldBlock
from agentworld_core.world.state import read_rules
from agentworld_node.backup.blob_upload import put_blob, upload_blobs
from agentworld_node.ledger.blocks import block_blob_ids
from agentworld_node.ledger.ledger import Ledger

SEGMENTS_VERSION = 6
"""The first protocol version that only releases which read segments can run."""


def writes_segments(ledger: Ledger) -> bool:
    """Return whether the world's protocol version guarantees that all of its nodes can read segments."""
    chain = ledger.chain
    # A node that only stores blocks has no state from which to read the version.
    upgrade = chain.directory_at(chain.height).rules if chain.height else 0
    return max(chain.parameters.rules, read_rules(chain.tree), upgrade) >= SEGMENTS_VERSION


def find_gaps(names: Iterable[SegmentName], first: int, last: int) -> list[range]:
    """Return the heights from ``first`` to ``last`` that none of these segments has."""
    gaps = []
    for name in sorted(names, key=lambda name: name.first):
        gaps.append(range(first, min(name.first, last + 1)))
        first = max(first, name.last + 1)
    return [gap for gap in (*gaps, range(first, last + 1)) if gap]


@dataclass(eq=False, kw_only=True)
class SegmentWriter:
    """Uploads blocks of the ledger as segments. The caller must know that the bucket has no other chain."""

    ledger: Ledger
    store: ObjectStore
    on_written: Callable[[SegmentName, int], None] = lambda _name, _size: None
    """Called with the name and the stored size of each segment."""

    async def write(self, first: int, last: int, *, replace: bool = False) -> SegmentName:
        """Upload one segment from height ``first`` on. It ends before ``last`` if it is full or its page ends.

        With ``replace``, separate blobs are uploaded even if they exist. Raises an AgentWorldError if a block
        is damaged on this node.
        """
        blocks, separate_ids = await asyncio.to_thread(self._pack, first, min(last, last_on_page(first)))
        await upload_blobs(self.ledger, list(dict.fromkeys(separate_ids)), partial(self._put_blob, replace=replace))
        name = SegmentName(first, blocks[-1].height, blocks[-1].block_id)
        path, limit = name.path(self.ledger.genesis_hash), compressed_limit(MAX_SEGMENT_BYTES)
        is_intact = partial(self.store.has_intact, path, partial(decode_segment, name=name), limit=limit)
        data = await asyncio.to_thread(encode_segment, blocks)
        await self.store.put_or_repair(path, data, is_intact=is_intact)
        self.on_written(name, len(data))
        return name

    async def fill_page(self, height: int, *, through: int) -> None:
        """Upload the local blocks up to ``through`` that are on the page of ``height``, but in no segment."""
        names = await SegmentReader(self.store, self.ledger.genesis_hash).names(height)
        start = max(first_on_page(height), self.ledger.first_height)
        for gap in find_gaps(self.without_foreign(names), start, min(through, last_on_page(height))):
            first = gap.start
            while first in gap:
                first = (await self.write(first, gap[-1])).last + 1

    def without_foreign(self, names: Iterable[SegmentName]) -> list[SegmentName]:
        """Return the segments except those that are known to come from another copy of the world."""
        return [name for name in names if self.ledger.block_hash(name.last) in (None, name.block_id)]

    def _pack(self, first: int, last: int) -> tuple[list[PackedBlock], list[str]]:
        """Return the blocks of one segment, and the ids of their separate blobs."""
        blocks, size = list[PackedBlock](), 0
        separate_ids = [self.ledger.genesis_hash] if first == 1 else []
        for height in range(first, last + 1):
            block, ids, full_size = self._pack_block(height)
            size += full_size
            if blocks and size > MAX_SEGMENT_BYTES:
                break
            blocks.append(block)
            separate_ids += ids
        return blocks, separate_ids

    def _pack_block(self, height: int) -> tuple[PackedBlock, list[str], int]:
        """Return the part of a block that fits into a segment, the ids of its other blobs, and its whole size."""
        block_id, certificate_id = self.ledger.ids_at(height)
        header = decode(WorldBlock, self.ledger.blob(block_id))
        ids = block_blob_ids(header, block_id=block_id, certificate_id=certificate_id)
        blobs, size = dict[str, bytes](), 0
        for blob_id, blob in zip(ids, self.ledger.each_blob(ids), strict=True):
            if blob is None:
                self.ledger.on_damaged(blob_id)
                raise NotFound(
                    f"block {height} cannot be uploaded, because it is damaged on this node",
                    remedy="wait until the node has repaired it from its peers",
                )
            size += packed_size([blob])
            if size <= MAX_SEGMENT_BYTES:
                blobs[blob_id] = blob
        separate_ids = [blob_id for blob_id in self.ledger.blobs_at(height) if blob_id not in blobs]
        return PackedBlock(height, block_id, certificate_id, header.prev_block_hash, blobs), separate_ids, size

    async def _put_blob(self, blob_id: str, blob: bytes, *, replace: bool) -> None:
        genesis_hash = self.ledger.genesis_hash
        await put_blob(self.store, genesis_hash, blob_id=blob_id, blob=blob, is_compressed=True, replace=replace)
