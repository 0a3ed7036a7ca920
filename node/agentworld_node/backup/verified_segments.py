"""Read local blocks back from the segments in the bucket before they are pruned, and replace damaged segments."""

from __future__ import annotations

import asyncio
import logging

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.segment_reader import SegmentReader
from agentworld_client.bucket.source import BucketSource
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.validate import check_committed
from agentworld_core.messages import BlockBundle
from agentworld_node.backup.segment_writer import SegmentWriter, find_gaps
from agentworld_node.backup.verified_pages import divergent_history_error, lost_write_error
from agentworld_node.ledger.blocks import block_blob_ids, result_refs
from agentworld_node.ledger.ledger import Ledger

log = logging.getLogger(__name__)


def blob_ids_of(bundle: BlockBundle) -> list[str]:
    """Return the content ids of all blobs of a block, except for its snapshot, which a replay can recompute."""
    block, certificate_id = bundle.block, content_id(encode(bundle.certificate))
    return block_blob_ids(block, block_id=block_hash_of(block), certificate_id=certificate_id)


async def verify_segments(ledger: Ledger, store: ObjectStore, *, heights: range) -> dict[str, int]:
    """Ensure that a new reader gets these blocks of one page, and return the heights of their blobs by content id.

    Raises BucketUnavailable if the bucket has other blocks, or loses what is uploaded again.
    """
    source, blob_heights = BucketSource(store, ledger.genesis_hash), dict[str, int]()
    for height in heights:
        try:
            bundle = await _read_back(ledger, source, height)
        except AgentWorldError as error:
            log.warning("uploading block %d again, because it cannot be read from the bucket: %s", height, error)
            name = await _upload_again(SegmentWriter(ledger=ledger, store=store), height)
            source = BucketSource(store, ledger.genesis_hash)
            try:
                bundle = await _read_back(ledger, source, height)
            except AgentWorldError as second_error:
                raise lost_write_error(name) from second_error
        blob_heights |= dict.fromkeys(blob_ids_of(bundle), height)
    return blob_heights


async def _read_back(ledger: Ledger, source: BucketSource, height: int) -> BlockBundle:
    packed = await source.segments.block(height)
    if packed is None or packed.block_id != ledger.block_hash(height):
        raise NotFound("no segment has this block")
    bundle = await source.block(height)
    if packed.certificate_id != ledger.ids_at(height)[1]:
        # Another node has uploaded this block with the votes that it had collected.
        await asyncio.to_thread(check_committed, bundle.block, bundle.certificate, ledger.directory_at(height))
    for ref in result_refs(bundle.block):
        if ref.blob_hash not in packed.blobs:
            await source.blob(ref.blob_hash)
    return bundle


async def _upload_again(writer: SegmentWriter, height: int) -> str:
    """Overwrite the segments that have a block, or fill the gap if there is none. Returns the name of one object."""
    ledger = writer.ledger
    names = await SegmentReader(writer.store, ledger.genesis_hash).names(height)
    own = writer.without_foreign(names)
    if any(name.first <= height for name in names if name not in own and find_gaps(own, name.first, name.first)):
        raise divergent_history_error(height)
    spans = [(max(name.first, ledger.first_height), name.last) for name in own if name.first <= height <= name.last]
    spans = spans or [(height, find_gaps(own, height, ledger.height)[0][-1])]
    written = [await writer.write(first, last, replace=True) for first, last in spans]
    return written[0].path(ledger.genesis_hash)
