"""Blocks as the world file has them: a row, the blobs that it names, and those that a snapshot consists of."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import cbor2

from agentworld_client.events import index_of
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import Execution
from agentworld_core.ledger.journal import receipts_blob
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.messages import ActionBatch, BlockBundle, CommitCertificate, Receipt, ReceiptList, WorldBlock
from agentworld_node.storage.world_file import BlobRef, BlockRow, DirectoryRow, WorldFile

log = logging.getLogger(__name__)

NO_RECEIPTS = receipts_blob(())[0]
"""All blocks without actions share this list."""

GENESIS, FIRST, BEGUN_AT = "genesis", "first", "begun_at"
"""Facts: the hash of the genesis, the height of the first block here, and of the first one that was executed here.

All blocks from the first to the last one are here. Rows below the first are what is still to be removed.
"""

ARCHIVED = "archived"
"""Fact: the height up to which blocks were verified in the bucket, by this node or another one."""

BUNDLE_HEAD = b"\x84" + cbor2.dumps(BlockBundle.SCHEMA_NUMBER)  # type: ignore[attr-defined]
"""What comes before block, batch and certificate when these are encoded as a bundle."""


def row_of(world: WorldFile, block_hash: str) -> BlockRow | None:
    """Returns the row of the block with a content id, None when there is none."""
    if not world.has(block_hash):
        return None
    try:
        height = decode(WorldBlock, world.get(block_hash), limit=MAX_BLOB_BYTES).height
    except AgentWorldError:  # it is something else
        return None
    row = world.block_at(height)
    return row if row is not None and row.block_hash == block_hash else None


def put_bundle(world: WorldFile, bundle: BlockBundle, *, execution: Execution | None = None) -> None:
    """Stores a block with its batch, certificate and results, and what follows from them.

    Results that no execution gives have been stored before. Raises BlobNotFound and BlobCorrupt else.
    """
    block = bundle.block
    own = [link.blob_hash for link in results_of(block) if link.blob_hash != NO_RECEIPTS]
    with world.transaction():
        if execution is None:
            results = world.get_all(own)
            receipts = receipts_of(world, block) if block.receipts_root == NO_RECEIPTS else decode_receipts(results[-1])
            world.delete_for_rewrite(own)  # they move to the others of their block
        else:
            results, receipts = [execution.blobs[item] for item in own], execution.receipts
            if snapshot := [data for name, data in execution.blobs.items() if name not in own]:
                world.put(snapshot)
        put_parts(world, bundle, results, receipts)
        if execution is not None:  # else it is noted when somebody looks for events
            actors = {action.action_id: action.actor_id for action in bundle.batch.actions}
            events = index_of((event.kind, event.payload, actors.get(event.caused_by)) for event in execution.events)
            world.index_events([(block.height, events)])


def put_parts(world: WorldFile, bundle: BlockBundle, results: Sequence[bytes], receipts: Sequence[Receipt]) -> None:
    """Stores a block with batch and certificate, and with as much as is known of what its execution gave."""
    block, directory = bundle.block, bundle.batch.directory
    with world.transaction():
        parts = [encode(block), encode(bundle.batch), encode(bundle.certificate)]
        block_hash, batch_hash, certificate_hash, *_ = world.put([*parts, *results], together=True)
        refusals = sum(not item.ok for item in receipts)
        place = (block.height, block_hash, batch_hash, certificate_hash, block.term, block.timestamp_ms)
        row = BlockRow(*place, actions=len(receipts), refusals=refusals)
        world.put_block(row, receipts)
        if block.directory_change is not None and directory is not None:
            change, (stored_as,) = block.directory_change, world.put([encode(directory)])
            world.put_directory(DirectoryRow(change.epoch, stored_as, change.effective_height))


def receipts_of(world: WorldFile, block: WorldBlock) -> tuple[Receipt, ...]:
    """Returns the receipts of a block; raises BlobNotFound and BlobCorrupt."""
    return decode_receipts(world.get(block.receipts_root))


def decode_receipts(data: bytes) -> tuple[Receipt, ...]:
    """Returns the receipts of a block from their one blob."""
    return decode(ReceiptList, data, limit=MAX_BLOB_BYTES).receipts


def read_block(world: WorldFile, row: BlockRow) -> WorldBlock:
    """Returns the block of a row without the cost of decoding its batch; raises BlobNotFound and BlobCorrupt."""
    return decode(WorldBlock, world.get(row.block_hash), limit=MAX_BLOB_BYTES)


def read_bundle(world: WorldFile, row: BlockRow) -> BlockBundle:
    """Returns the block of a row with batch and certificate; raises BlobNotFound and BlobCorrupt."""
    return decode_bundle(*world.get_all(row[1:4]))


def decode_bundle(block: bytes, batch: bytes, certificate: bytes) -> BlockBundle:
    """Returns a block with batch and certificate from the blob of each."""
    return BlockBundle(
        decode(WorldBlock, block, limit=MAX_BLOB_BYTES),
        decode(ActionBatch, batch, limit=MAX_BLOB_BYTES),
        decode(CommitCertificate, certificate, limit=MAX_BLOB_BYTES),
    )


def parts_of(row: BlockRow, block: WorldBlock) -> list[BlobRef]:
    """Returns the blobs that a block consists of, without its snapshot."""
    return [
        BlobRef(row.block_hash, "block", row.height),
        BlobRef(row.batch_hash, "batch", row.height),
        BlobRef(row.certificate_hash, "certificate", row.height),
        *results_of(block),
    ]


def results_of(block: WorldBlock) -> list[BlobRef]:
    """Returns those blobs of a block that its execution gave."""
    return [
        BlobRef(block.journal_ref, "journal", block.height),
        *(BlobRef(segment.content_hash, "segment", block.height) for segment in block.segments),
        BlobRef(block.receipts_root, "receipts", block.height),
    ]


def snapshot_blobs(block: WorldBlock | None, world: WorldFile) -> list[str]:
    """Returns the content ids of a block's snapshot, its manifest first; only that when it is damaged or gone."""
    reference = None if block is None else block.snapshot_ref
    if block is None or reference is None:
        return []
    try:
        manifest = load_manifest(reference, world.get)
    except AgentWorldError as error:
        log.warning("the snapshot of height %d cannot be read: %s", block.height, error)
        return [reference]
    return [reference, *(chunk.content_hash for chunk in manifest.chunks)]


def has_snapshot(block: WorldBlock, world: WorldFile) -> bool:
    """True when every blob of a block's snapshot is here."""
    if block.snapshot_ref is None or not world.has(block.snapshot_ref):
        return False
    return world.has(*snapshot_blobs(block, world))
