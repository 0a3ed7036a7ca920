"""Repair damaged blocks on this node's disk from the segments in the bucket, which are found by height."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from agentworld_client.bucket.source import BucketSource
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotFound, StateMismatch
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.validate import check_standalone
from agentworld_node.backup.segment_writer import writes_segments
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.ledger.blocks import result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound

SEARCH_BATCH_BLOCKS = 256
MAX_REMEMBERED_BLOBS = 2048


@dataclass(eq=False, kw_only=True)
class BlockRepairer:
    """Replaces a damaged block as a whole, because the bucket may have another certificate than this node had."""

    ledger: Ledger
    bucket: BucketUploader
    rebuild_snapshot: Callable[[Sequence[str]], Awaitable[bool]]
    """Rebuilds a recent snapshot that has one of the given blobs, and returns whether there was one."""

    def __post_init__(self) -> None:
        # A retry does not repeat a search through all headers. None stands for a blob that was not found.
        self._heights: BoundedDict[str, int | None] = BoundedDict(max_size=MAX_REMEMBERED_BLOBS)

    async def repair(self, blob_ids: Sequence[str], heights: range) -> list[str]:
        """Restore the blocks among ``heights`` to which these blobs belong, as far as the bucket has them.

        Returns the blobs that are still damaged. A certificate that was replaced by another is not.
        """
        if self.bucket.is_configured and await self.rebuild_snapshot(blob_ids):
            blob_ids = await asyncio.to_thread(self.ledger.missing_or_corrupt, blob_ids)
        if not (self.bucket.is_configured and writes_segments(self.ledger)):
            return list(blob_ids)
        is_quick = len(heights) <= SEARCH_BATCH_BLOCKS
        unknown = {blob_id for blob_id in blob_ids if is_quick or blob_id not in self._heights}
        while unknown and heights:
            found = await asyncio.to_thread(self._find, unknown, heights[-SEARCH_BATCH_BLOCKS:])
            self._heights.set_all(found.items())
            unknown, heights = unknown - found.keys(), heights[:-SEARCH_BATCH_BLOCKS]
        self._heights.set_all((blob_id, None) for blob_id in unknown)
        replaced = set[str]()
        for height in sorted(set(filter(None, map(self._heights.get, blob_ids)))):
            if await self.bucket.request(partial(self._restore, height), height=height):
                replaced |= {blob_id for blob_id in blob_ids if self._heights.get(blob_id) == height}
                replaced -= set(await asyncio.to_thread(self.ledger.unreadable, [height]))
        return await asyncio.to_thread(self.ledger.missing_or_corrupt, set(blob_ids) - replaced)

    def _find(self, blob_ids: set[str], heights: range) -> dict[str, int]:
        found = dict[str, int]()
        for height in heights:
            try:
                ids = self.ledger.blobs_at(height)
            except BlobNotFound, BlobCorrupt:
                ids = self.ledger.unreadable([height])
                for blob_id in set(ids) - blob_ids:  # the header is damaged, and may refer to the blobs that we seek
                    self.ledger.on_damaged(blob_id)
            except NotFound, StateMismatch:
                continue  # pruned meanwhile
            found |= dict.fromkeys(blob_ids.intersection(ids), height)
        return found

    async def _restore(self, height: int, source: BucketSource) -> bool:
        bundle = next(iter(await source.blocks(height, limit=1)), None)
        if bundle is None or block_hash_of(bundle.block) != self.ledger.block_hash(height):
            return False
        await asyncio.to_thread(check_standalone, bundle, self.ledger.directory_at(height))
        for ref in result_refs(bundle.block):
            await self.ledger.store_blobs([await source.blob(ref.blob_hash, height=height)])
        await self.ledger.rewrite(bundle)
        return True
