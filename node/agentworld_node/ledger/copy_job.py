"""Resumable bulk copies into a world database, the SQLite file that holds a node's blocks.

Two jobs share these steps: the migration of an old data directory, and the salvage of a damaged database. Both take
time in proportion to the history, and the process may be killed at any point. Each step therefore works in batches, and
commits its position in the same transaction as the batch. The source may be damaged, so a job ends by dropping
incomplete blocks and choosing a range of blocks from which the node can start.
"""

from __future__ import annotations

import itertools
import logging
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_node.ledger.blocks import BEGUN_AT, GENESIS, has_snapshot, read_block
from agentworld_node.ledger.resume_point import ResumePoint
from agentworld_node.storage import format_v1
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.world_file import FIRST, WorldFile, split_content

log = logging.getLogger(__name__)


BATCH_ROWS = 20_000
"""The maximum number of rows in one transaction, which limits the work that a kill can undo."""
_BATCH_BYTES = 32 * 2**20
"""The amount of blob data in one transaction. The disk needs this much free space for the WAL."""
# The scan of a damaged table gives up when it would skip this many keys at once.
_MAX_SKIP = 2**32
BLOCK_PREFIX = b"\x96\x0d"
"""The first bytes of every encoded block."""


@dataclass(frozen=True)
class CopyJob:
    """A resumable copy into a world database, either from an old data format or from a damaged database.

    ``world`` is the database that the job fills, and ``position`` records where to resume if the process is killed.
    """

    name: str
    world: WorldFile
    position: ResumePoint
    progress: StartupProgress

    def report(self, step: str, done: int = 0, total: int = 0) -> None:
        """Report the progress of a step under the job's name. A ``total`` of 0 means that it is unknown."""
        self.progress.report(f"{self.name}: {step}", done, total)

    @contextmanager
    def batch(self, **position: object) -> Iterator[None]:
        """Run the ``with`` body in one transaction that also saves where the job resumes, and then checkpoint the
        WAL.
        """
        with self.world.transaction():
            yield
            self.position.save(**position)
        self.world.checkpoint()


def copy_blobs(source: Path, job: CopyJob) -> None:
    """Copy the blobs from the readable rows of another world database's ``content`` table."""
    last_place = highest_key(source, "content", "place")
    for rows in content_batches(source, after=job.position.get("content", 0)):
        with job.batch(content=rows[-1][0]):
            for place, sizes, data in rows:
                job.report("copying blobs", place, last_place)
                job.world.put(split_content(sizes, data), together=True)


def copy_blocks(source: Path, query: str, job: CopyJob) -> None:
    """Copy the index rows of blocks that ``query`` selects from the database ``source``, in resumable batches."""
    last_height = highest_key(source, "blocks", "height")
    for rows in batches(format_v1.rows(source, query, job.position.get("blocks", 0))):
        job.report("copying blocks", rows[0][0], last_height)
        with job.batch(blocks=rows[-1][0]):
            job.world.insert("blocks", rows)


def copy_receipts(source: Path, query: str, job: CopyJob) -> None:
    """Copy the receipt rows that ``query`` selects from the database ``source``, in resumable batches."""
    for rows in batches(format_v1.rows(source, query, job.position.get("receipts", ""))):
        last_id = rows[-1][0]
        if not isinstance(last_id, bytes):
            raise format_v1.Unreadable("a receipt has no action id")
        with job.batch(receipts=last_id.hex()):
            job.world.insert("receipts", rows)
        # Action ids are hashes, so their first byte shows the progress of the copy.
        job.report("copying receipts", int.from_bytes(last_id[:1], "big"), 255)


def delete_incomplete_blocks(job: CopyJob) -> None:
    """Delete the index rows of blocks whose block, batch or certificate blob was not copied."""
    tip = job.world.tip()
    for rows in batches(job.world.blocks(job.position.get("checked", 0) + 1)):
        job.report("checking blocks", rows[0].height, 0 if tip is None else tip.height)
        with job.batch(checked=rows[-1].height):
            job.world.delete_incomplete_blocks(rows[0].height, rows[-1].height)


def select_usable_range(world: WorldFile, *, lowest: int, begun_at: Sequence[int]) -> None:
    """Choose the range of copied blocks that the node continues with, and delete the rows above it.

    A copy from a damaged source can have gaps. This picks the highest contiguous run of blocks from which a node can
    start: one that begins at height 1, or contains a complete snapshot. If there is no such run, the highest run is
    kept. Snapshots with missing blobs are first marked as incomplete.

    ``lowest`` is the height of the oldest block that the node had before the copy. ``begun_at`` lists the heights at
    which it started from a snapshot. Both are adjusted to the chosen range and stored.
    """
    with world.transaction():
        for height in world.snapshots():
            row = world.block_at(height)
            block = None if row is None else read_block(world, row)
            if block is None or block.snapshot_ref is None or not world.has(block.snapshot_ref):
                world.delete_snapshot_row(height)
            elif not has_snapshot(block, world):
                world.put_snapshot(height, complete=False)
        spans = world.spans() or [(1, 0)]  # without any blocks, the range is empty
        snapshots = world.snapshots()
        usable_spans = (
            (low, high) for low, high in spans if low == 1 or any(low <= height <= high for height in snapshots)
        )
        first, last = next(usable_spans, spans[0])
        world.truncate_above(last)
        start_height = max((height for height in begun_at if height <= last), default=1)
        first_height = lowest if first <= lowest <= last else first
        world.set_facts(**{FIRST: first_height, BEGUN_AT: start_height})
        if first == 1 and (row := world.block_at(1)) is not None:
            world.set_facts(**{GENESIS: read_block(world, row).prev_block_hash})


def highest_key(source: Path, table: str, column: str) -> int:
    """Return the highest key of a table, or 0 if it cannot be read; progress is then shown without a percentage."""
    try:
        ((highest,),) = format_v1.rows(source, f"SELECT max({column}) FROM {table}")  # noqa: S608
    except format_v1.Unreadable:
        return 0
    return int(highest or 0)


def readable_rows(damaged: Path, table: str, key_column: str, *, after: int) -> Iterator[tuple[Any, ...]]:
    """Yield the readable rows of a damaged table whose integer key is above ``after``, in key order.

    After a read error, the scan skips ahead in exponentially growing steps until it finds readable rows again.
    """
    query = f"SELECT * FROM {table} WHERE {key_column} >= ? ORDER BY {key_column}"  # noqa: S608
    next_key, step = after + 1, 1
    while step < _MAX_SKIP:
        try:
            for row in format_v1.rows(damaged, query, next_key):
                next_key, step = row[0] + 1, 1
                yield row
            return
        except format_v1.Unreadable as error:
            if step == 1:
                log.warning("failed to read part of the table %s after key %d: %s", table, next_key, error)
            next_key, step = next_key + step, 2 * step


@contextmanager
def skip_if_unreadable(description: str) -> Iterator[None]:
    """Log and suppress the error of a damaged SQLite file, so that a copy continues without the unreadable part.

    ``description`` names that part in the log message.
    """
    try:
        yield
    except format_v1.Unreadable as error:
        log.warning("skipping %s, which cannot be read: %s", description, error)


def content_batches(source: Path, *, after: int) -> Iterator[Sequence[tuple[Any, ...]]]:
    """Yield the readable rows of a world database's ``content`` table above the key ``after``, in batches."""
    return batches_by_size(readable_rows(source, "content", "place", after=after), max_items=BATCH_ROWS)


def batches[Item: tuple[Any, ...]](rows: Iterable[Item]) -> Iterator[Sequence[Item]]:
    """Yield small rows in non-empty batches of up to ``BATCH_ROWS``."""
    remaining = iter(rows)
    while batch := list(itertools.islice(remaining, BATCH_ROWS)):
        yield batch


def batches_by_size[Item: tuple[Any, ...]](
    items: Iterable[Item], *, max_items: int = sys.maxsize
) -> Iterator[Sequence[Item]]:
    """Yield items in batches that are limited by the size of each item's last field, its data.

    The caller writes each batch in its own transaction, which limits the extra disk space that it needs.
    """
    batch: list[Item] = []
    size = 0
    for item in items:
        batch.append(item)
        size += len(item[-1] or b"")
        if size > _BATCH_BYTES or len(batch) >= max_items:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
