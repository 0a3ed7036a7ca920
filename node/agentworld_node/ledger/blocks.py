"""Map blocks to the rows and blobs of the world database.

A stored block consists of an index row and these blobs:

- the block itself, its batch of actions, and its commit certificate;
- the results of its execution: the journal, the journal's event segments, and the receipts;
- at snapshot heights, the snapshot's manifest and chunks.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Sequence

import cbor2

from agentworld_client.query.search_keys import SearchKeys, index_keys
from agentworld_client.query.short_ids import MAX_CANDIDATES, AmbiguousId, key_range
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import Execution
from agentworld_core.ledger.journal import iter_events, receipts_blob
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.messages import (
    ActionBatch,
    BlockBundle,
    CommitCertificate,
    Receipt,
    ReceiptList,
    SnapshotManifest,
    WorldBlock,
    WorldEvent,
)
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.storage.world_file import FIRST, BlobRef, BlockRow, DirectoryRow, WorldFile

log = logging.getLogger(__name__)

NO_RECEIPTS = receipts_blob(())[0]
"""The content id of the empty receipt list. All blocks without actions share this blob."""

GENESIS, BEGUN_AT = "genesis", "begun_at"
"""Keys in the ``facts`` table.

``GENESIS`` is the hash of the genesis. ``BEGUN_AT`` is the height at which this node's ledger started, either 1 or the
height of a snapshot; the node has not executed the earlier blocks.
"""

FAILING_RULES = "failing_rules"
"""The key in the ``facts`` table for ``FailingRules.encoded``. It is only diagnostic, so it may be lost."""

ARCHIVED = "archived"
"""A key in the ``facts`` table. Its value is the height up to which blocks are verified to be in the backup bucket."""

BUNDLE_PREFIX = b"\x84" + cbor2.dumps(BlockBundle.SCHEMA_NUMBER)  # type: ignore[attr-defined]
"""The bytes that precede the encoded block, batch and certificate in the encoding of a BlockBundle."""


def find_block_row(world: WorldFile, block_hash: str) -> BlockRow | None:
    """Return the index row of the block with this hash, or None if there is no such block."""
    if not world.has(block_hash):
        return None
    try:
        height = decode(WorldBlock, world.get(block_hash), limit=MAX_BLOB_BYTES).height
    except AgentWorldError:  # the blob is damaged, or is not a block
        return None
    row = world.block_at(height)
    return row if row is not None and row.block_hash == block_hash else None


def match_blocks(world: WorldFile, digits: str, heights: range) -> list[str]:
    """Return the hashes that start with ``digits`` among the blocks at ``heights``.

    Blocks have no index of hashes, but each is a blob. Raises AmbiguousId rather than read many other blobs.
    """
    blob_ids = world.blobs_between(*key_range(digits), limit=MAX_CANDIDATES + 1)
    if len(blob_ids) > MAX_CANDIDATES:
        raise AmbiguousId(digits, blob_ids, field="block")
    rows = [find_block_row(world, blob_id) for blob_id in blob_ids]
    return [row.block_hash for row in rows if row is not None and row.height in heights]


def match_actions(world: WorldFile, digits: str, heights: range) -> list[str]:
    """Return the first few ids that start with ``digits`` among the actions at ``heights``."""
    return world.actions_between(*key_range(digits), heights=heights, limit=MAX_CANDIDATES)


def put_bundle(world: WorldFile, bundle: BlockBundle, *, execution: Execution | None = None) -> None:
    """Store a block with its batch, certificate, execution results and index rows, in one transaction.

    Without ``execution``, the results (journal, events and receipts) must be stored already. Raises BlobNotFound or
    BlobCorrupt if they are not.
    """
    block = bundle.block
    result_ids = [ref.blob_hash for ref in result_refs(block) if ref.blob_hash != NO_RECEIPTS]
    with world.transaction():
        if execution is None:
            results = world.get_all(result_ids)
            receipts = (
                read_receipts(world, block) if block.receipts_root == NO_RECEIPTS else decode_receipts(results[-1])
            )
            world.delete_for_rewrite(result_ids)  # they are stored again below, in one row with the rest of the block
            events = iter_events(block.segments, dict(zip(result_ids, results, strict=True)).__getitem__)
        else:
            results, receipts = [execution.blobs[blob_hash] for blob_hash in result_ids], execution.receipts
            events = iter(execution.events)
            if snapshot := [data for name, data in execution.blobs.items() if name not in result_ids]:
                world.put(snapshot)
        put_parts(world, bundle, results, receipts)
        world.index_events([(block.height, event_keys(bundle, events))])


def event_keys(bundle: BlockBundle, events: Iterable[WorldEvent]) -> SearchKeys:
    """Return the keys under which a block with these events is in the event index."""
    actors = {action.action_id: action.actor_id for action in bundle.batch.actions}
    return index_keys((event.kind, event.payload, actors.get(event.caused_by)) for event in events)


def put_parts(world: WorldFile, bundle: BlockBundle, results: Sequence[bytes], receipts: Sequence[Receipt]) -> None:
    """Store a block's blobs and index rows, and the membership directory that it adds, if any.

    ``results`` are the encoded execution results to store together with the block. The list may be empty or incomplete.
    """
    block, directory = bundle.block, bundle.batch.directory
    with world.transaction():
        parts = [encode(block), encode(bundle.batch), encode(bundle.certificate)]
        block_hash, batch_hash, certificate_hash, *_ = world.put([*parts, *results], together=True)
        refusals = sum(not item.ok for item in receipts)
        columns = (block.height, block_hash, batch_hash, certificate_hash, block.term, block.timestamp_ms)
        row = BlockRow(*columns, actions=len(receipts), refusals=refusals)
        superseded = find_later_successes(world, receipts)
        world.put_block(row, (item for item in receipts if item.ok or item.action_id not in superseded))
        if block.directory_change is not None and directory is not None:
            change, (directory_id,) = block.directory_change, world.put([encode(directory)])
            world.put_directory(DirectoryRow(change.epoch, directory_id, change.effective_height))


def find_later_successes(world: WorldFile, receipts: Sequence[Receipt]) -> set[str]:
    """Return the ids of the actions that ``receipts`` shows as refused, but that succeeded in a later stored block.

    An action of an unregistered actor is refused without using up its nonce, so the same action can succeed later.
    Backfill and repair store old blocks after newer ones. The caller uses the result to keep such an old refusal from
    replacing the success in the receipt index.
    """
    refused = {item.action_id: (item.height, item.position) for item in receipts if not item.ok}
    locations = world.locate_actions(refused)
    later_heights = {location[0] for action_id, location in locations.items() if location > refused[action_id]}
    succeeded: set[str] = set()
    for height in later_heights:
        if (row := world.block_at(height)) is not None:
            # A damaged or missing blob is reported by the store check. Until its repair, the first receipt is used.
            with contextlib.suppress(BlobNotFound, BlobCorrupt):
                succeeded.update(item.action_id for item in read_receipts(world, read_block(world, row)) if item.ok)
    return succeeded.intersection(refused)


def read_receipts(world: WorldFile, block: WorldBlock) -> tuple[Receipt, ...]:
    """Read the receipts of a block. Raises BlobNotFound or BlobCorrupt."""
    return decode_receipts(world.get(block.receipts_root))


def decode_receipts(data: bytes) -> tuple[Receipt, ...]:
    """Decode the blob that holds all receipts of a block."""
    return decode(ReceiptList, data, limit=MAX_BLOB_BYTES).receipts


def read_block(world: WorldFile, row: BlockRow) -> WorldBlock:
    """Read the block of an index row, without the cost of decoding its batch. Raises BlobNotFound or BlobCorrupt."""
    return decode(WorldBlock, world.get(row.block_hash), limit=MAX_BLOB_BYTES)


def read_bundle(world: WorldFile, row: BlockRow) -> BlockBundle:
    """Read the block of an index row with its batch and certificate. Raises BlobNotFound or BlobCorrupt."""
    return decode_bundle(*world.get_all(row[1:4]))


def decode_bundle(block: bytes, batch: bytes, certificate: bytes) -> BlockBundle:
    """Decode the blobs of a block, its batch and its certificate into a bundle."""
    return BlockBundle(
        decode(WorldBlock, block, limit=MAX_BLOB_BYTES),
        decode(ActionBatch, batch, limit=MAX_BLOB_BYTES),
        decode(CommitCertificate, certificate, limit=MAX_BLOB_BYTES),
    )


def block_refs(row: BlockRow, block: WorldBlock) -> list[BlobRef]:
    """Return references to all blobs of a block, including its execution results but not its snapshot."""
    return [
        BlobRef(row.block_hash, "block", row.height),
        BlobRef(row.batch_hash, "batch", row.height),
        BlobRef(row.certificate_hash, "certificate", row.height),
        *result_refs(block),
    ]


def block_blob_ids(block: WorldBlock, *, block_id: str, certificate_id: str) -> list[str]:
    """Return the content ids of the blobs in ``block_refs``, in the order in which a backup segment stores them."""
    return [block_id, certificate_id, block.action_root, *(ref.blob_hash for ref in result_refs(block))]


def result_refs(block: WorldBlock) -> list[BlobRef]:
    """Return references to the blobs that a block's execution produced: journal, event segments and receipts."""
    return [
        BlobRef(block.journal_ref, "journal", block.height),
        *(BlobRef(segment.content_hash, "segment", block.height) for segment in block.segments),
        BlobRef(block.receipts_root, "receipts", block.height),
    ]


def snapshot_blobs(block: WorldBlock | None, world: WorldFile) -> list[str]:
    """Return the content ids of a block's snapshot: first the manifest, then the chunks.

    If the manifest is missing or damaged, only its id is returned. The list is empty if the block has no snapshot.
    """
    reference = None if block is None else block.snapshot_ref
    if block is None or reference is None:
        return []
    try:
        manifest = load_manifest(reference, world.get)
    except AgentWorldError as error:
        log.warning("failed to read the snapshot at height %d: %s", block.height, error)
        return [reference]
    return [reference, *(chunk.content_hash for chunk in manifest.chunks)]


def has_snapshot(block: WorldBlock, world: WorldFile) -> bool:
    """Return whether a block has a snapshot whose manifest and chunks are all stored."""
    if block.snapshot_ref is None or not world.has(block.snapshot_ref):
        return False
    return world.has(*snapshot_blobs(block, world))


def stored_manifest(world: WorldFile, height: int) -> SnapshotManifest | None:
    """Return the manifest of the snapshot at a height, or None if it or its block is not stored or is corrupt."""
    row = world.block_at(height)
    try:
        reference = None if row is None else read_block(world, row).snapshot_ref
        return None if reference is None else load_manifest(reference, world.get)
    except BlobNotFound, BlobCorrupt:
        return None


def find_snapshot(world: WorldFile, height: int, *, interval: int) -> int:
    """Return the height of the latest snapshot at or below ``height`` that is stored with its block, or 0."""
    tip = world.tip()
    height = max(0, min(height, 0 if tip is None else tip.height))
    latest = height - height % interval
    found = world.snapshot_before(latest)
    if found < latest and stored_manifest(world, latest) is not None:
        found = latest  # it is pinned, or not recorded yet
    return found if found >= (world.fact(FIRST) or 1) else 0
