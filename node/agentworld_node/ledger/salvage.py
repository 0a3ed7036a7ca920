"""Copy the readable parts of a damaged world database into a new one.

The blobs are copied straight from the ``content`` table, and each one is stored under its recomputed hash. The
index rows of blocks and receipts are copied if they are intact, and are otherwise derived from the blocks. The node
later fetches any lost blocks and blobs from its peers.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from agentworld_core.codec import decode
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import BlockBundle
from agentworld_node.ledger.blocks import BEGUN_AT, BUNDLE_PREFIX, put_parts, read_receipts
from agentworld_node.ledger.copy_job import (
    BLOCK_PREFIX,
    CopyJob,
    batches,
    content_batches,
    copy_blobs,
    copy_blocks,
    copy_receipts,
    delete_incomplete_blocks,
    highest_key,
    readable_rows,
    select_usable_range,
    skip_if_unreadable,
)
from agentworld_node.ledger.records import RECORD_LIMIT
from agentworld_node.ledger.resume_point import ResumePoint
from agentworld_node.storage import format_v1
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.world_file import FIRST, WORLD_DB, WorldFile, split_content

log = logging.getLogger(__name__)

_REBUILDING = f"rebuilding the damaged {WORLD_DB}"
# Queries for the rows after a key. They read in key order, which is also the fastest order for inserting.
_RECEIPTS = "SELECT * FROM receipts WHERE action > key(?) ORDER BY action"
_BLOCKS = "SELECT * FROM blocks WHERE height > ? ORDER BY height"


def salvage(damaged: Path, world: WorldFile, *, source: str = "", progress: StartupProgress | None = None) -> None:
    """Copy the readable parts of a damaged world database into a new one, or resume that.

    ``source`` identifies the damaged file, so that the copy does not resume on a different one. The ``content`` table
    is enough to rebuild the blob index, and most rows of blocks and receipts.
    """
    job = CopyJob(_REBUILDING, world, ResumePoint(world, source=source), progress or StartupProgress())
    if job.position.get("finished"):
        return
    if not job.position.is_resumed:
        job.report("copying pins and revocations")
        with job.batch():
            for table in ("facts", "statements", "directories", "snapshots", "kept", "pins", "pinned"):
                with skip_if_unreadable(f"part of the table {table}"):
                    for row in format_v1.rows(damaged, f"SELECT * FROM {table}"):  # noqa: S608
                        world.insert(table, [row])
    copy_blobs(damaged, job)
    if job.position.get("rows_are_intact") is None:
        job.position.save(rows_are_intact=_copy_index(damaged, job))
    if not job.position.get("rows_are_intact"):
        _derive_index(damaged, job)
    delete_incomplete_blocks(job)
    job.report("checking snapshots")
    with job.batch(finished=True):
        select_usable_range(world, lowest=world.fact(FIRST) or 1, begun_at=[world.fact(BEGUN_AT) or 1])


def has_gap(world: WorldFile) -> bool:
    """Return whether the row of a block is missing between the node's first height and its highest block."""
    spans = world.spans()
    return bool(spans) and spans[0][0] > (world.fact(FIRST) or 1)


def _copy_index(damaged: Path, job: CopyJob) -> bool:
    """Copy the index rows of blocks, receipts, directories and snapshots, and return whether they were intact."""
    try:
        copy_blocks(damaged, _BLOCKS, job)
        copy_receipts(damaged, _RECEIPTS, job)
        for table in ("directories", "snapshots"):
            job.world.insert(table, format_v1.rows(damaged, f"SELECT * FROM {table}"))  # noqa: S608
    except format_v1.Unreadable as error:
        log.warning("the block index is damaged, rebuilding it from the stored blocks: %s", error)
        return False
    return not has_gap(job.world)


def _derive_index(damaged: Path, job: CopyJob) -> None:
    """Copy the readable index rows of blocks, and derive the other index rows from the stored blocks."""
    last_height, last_place = highest_key(damaged, "blocks", "height"), highest_key(damaged, "content", "place")
    for rows in batches(readable_rows(damaged, "blocks", "height", after=job.position.get("blocks", 0))):
        job.report("copying blocks", rows[0][0], last_height)
        with job.batch(blocks=rows[-1][0]):
            job.world.insert("blocks", rows)
    for content_rows in content_batches(damaged, after=job.position.get("indexed", 0)):
        with job.batch(indexed=content_rows[-1][0]):
            for place, sizes, data in content_rows:
                job.report("indexing blocks", place, last_place)
                _index_block(job.world, split_content(sizes, data))


def _index_block(world: WorldFile, blobs: Sequence[bytes]) -> None:
    """Rebuild a block's index rows, if ``blobs`` starts with a block, its batch and its certificate."""
    if blobs and blobs[0].startswith(BLOCK_PREFIX):
        try:
            bundle = decode(BlockBundle, BUNDLE_PREFIX + b"".join(blobs[:3]), limit=RECORD_LIMIT)
            put_parts(world, bundle, (), read_receipts(world, bundle.block))
            if bundle.block.snapshot_ref is not None:
                world.put_snapshot(bundle.block.height)
        except AgentWorldError as error:
            log.info(
                "failed to derive a block's index rows from its blobs, relying on the rows that were copied: %s", error
            )
