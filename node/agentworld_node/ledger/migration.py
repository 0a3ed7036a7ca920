"""Migrate a format 1 data directory to the current format, and salvage a damaged world database.

The migration moves the blobs first, and deletes each pack file once its blobs are durable in the world database, so it
needs little extra disk space. The other old files are deleted only at the end. Every step that grows with the history
works in batches and saves its position with each one, so a killed process resumes where it stopped.
"""

from __future__ import annotations

import dataclasses
import itertools
import logging
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any, TypeVar

import cbor2

from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.messages import BlockBundle
from agentworld_node.ledger.blocks import (
    BEGUN_AT,
    BUNDLE_PREFIX,
    FIRST,
    GENESIS,
    has_snapshot,
    put_parts,
    read_block,
    read_receipts,
)
from agentworld_node.ledger.records import EVIDENCE, RECORD_LIMIT, REVOCATION, LogStart
from agentworld_node.ledger.resume_point import ResumePoint
from agentworld_node.storage import format_v1
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound, VotesMissing, typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.votes_file import PROPOSAL, VOTE, SignedMessage, VotesFile
from agentworld_node.storage.world_file import WORLD_DB, DirectoryRow, WorldFile, split_content

log = logging.getLogger(__name__)

_Item = TypeVar("_Item", bound=tuple[Any, ...])

_MIGRATING = "migrating to data format 2"
_REBUILDING = f"rebuilding the damaged {WORLD_DB}"
BATCH_ROWS = 20_000
"""The maximum number of rows in one transaction, which limits the work that a kill can undo."""
_BATCH_BYTES = 32 * 2**20
"""The amount of blob data in one transaction. The disk needs this much free space for the WAL."""
# The scan of a damaged table gives up when it would skip this many keys at once.
_MAX_SKIP = 2**32
# Queries for the rows after a key. They read in key order, which is also the fastest order for inserting.
_LEGACY_RECEIPTS = "SELECT key(action_id), height, position FROM receipts WHERE action_id > ? ORDER BY action_id"
_LEGACY_BLOCKS = """SELECT height, key(block_hash), key(batch_hash), key(certificate_hash), term, time_ms,
    (SELECT count(*) FROM receipts WHERE height = blocks.height),
    (SELECT count(*) FROM receipts WHERE height = blocks.height AND NOT ok)
    FROM blocks WHERE height > ? ORDER BY height"""
_RECEIPTS = "SELECT * FROM receipts WHERE action > key(?) ORDER BY action"
_BLOCKS = "SELECT * FROM blocks WHERE height > ? ORDER BY height"
_LEGACY_DIRECTORIES = "SELECT epoch, key(hash), effective_height FROM directories"
_LEGACY_PINS = {
    "pins": "SELECT key(hash), kind, height, note, added_ms FROM pins",
    "pinned": "SELECT key(hash), key(pin), kind, height FROM links",
}
_BLOCK_PREFIX = b"\x96\x0d"
"""The first bytes of every encoded block."""
_STATEMENTS = {format_v1.REVOCATION: REVOCATION, format_v1.EVIDENCE: EVIDENCE}


@dataclass(frozen=True)
class _Job:
    """A migration or a rebuild in progress: the database that it fills, its saved position and its progress."""

    name: str
    world: WorldFile
    position: ResumePoint
    progress: StartupProgress

    def report(self, step: str, done: int = 0, total: int = 0) -> None:
        self.progress.report(f"{self.name}: {step}", done, total)

    @contextmanager
    def batch(self, **position: object) -> Iterator[None]:
        """Run the block in one transaction that also saves the job's resume position, and then checkpoint."""
        with self.world.transaction():
            yield
            self.position.save(**position)
        self.world.checkpoint()


def migrate(
    data_dir: Path, world: WorldFile, votes: VotesFile, *, reset_votes: bool = False, progress: StartupProgress
) -> None:
    """Copy the content of a format 1 data directory into the world and vote databases, or resume that.

    With ``reset_votes``, the old votes are not copied. The old blob files are deleted as they are copied, and the
    caller deletes the other files with ``install_guard``. Raises VotesMissing, before anything is changed, if the old
    vote log is missing or damaged.
    """
    with typed_errors(_MIGRATING, data_dir):
        job = _Job(_MIGRATING, world, ResumePoint(world, source=_legacy_identity(data_dir)), progress)
        if job.position.is_resumed:
            log.warning("resuming the migration of %s", data_dir)
        else:
            log.warning("%s", format_v1.migration_notice(data_dir))
        job.report("copying votes")
        if not reset_votes:
            copy_v1_votes(data_dir, votes)
        _move_blobs(data_dir, job)
        _import_blocks(data_dir, job)


def _legacy_identity(data_dir: Path) -> str:
    """Return a hash that changes if the format 1 log or index is replaced, or an old release writes to it."""
    paths = [*format_v1.segments(data_dir, format_v1.LOG), data_dir / format_v1.INDEX]
    return content_id(" ".join(LOCAL_FILES.identity(path) for path in paths if path.exists()).encode())


def _move_blobs(data_dir: Path, job: _Job) -> None:
    """Copy the blobs of each pack file or directory of loose blobs into the world database, and then delete it."""
    locations = format_v1.blob_locations(data_dir)
    names = [location.name for location in locations]
    last_copied, total = job.position.get("blobs"), job.position.get("blob_places", len(locations))
    copied_count = names.index(last_copied) + 1 if last_copied in names else 0
    job.position.save(blob_places=total)
    may_delete = True
    for index, location in enumerate(locations):
        job.report("copying blobs", max(0, total - len(locations) + index), total)
        if index >= copied_count:
            _import_blobs(location, job.world)
        # Once a pack cannot be deleted, keep all later ones too. That pack may mark a blob as deleted that a later pack
        # stores again, and a migration that restarted without the later pack would lose the blob.
        may_delete = may_delete and format_v1.try_remove(location)
        if not may_delete and index >= copied_count:
            job.position.save(blobs=location.name)


def load_v1_data(data_dir: Path, world: WorldFile) -> None:
    """Copy the blocks and blobs of a format 1 data directory into an empty database, without modifying the source."""
    job = _Job(_MIGRATING, world, ResumePoint(world, source=""), StartupProgress(log_level=logging.DEBUG))
    if (data_dir / WORLD_DB).exists():  # an interrupted migration has already moved some blobs
        _copy_blobs(data_dir / WORLD_DB, job)
    for location in format_v1.blob_locations(data_dir):
        _import_blobs(location, world)
    _import_blocks(data_dir, job)


def salvage(damaged: Path, world: WorldFile, *, source: str = "", progress: StartupProgress | None = None) -> None:
    """Copy the readable parts of a damaged world database into a new one, or resume that.

    ``source`` identifies the damaged file, so that the copy does not resume on a different one. The ``content`` table
    is enough to rebuild the blob index, and most rows of blocks and receipts.
    """
    job = _Job(_REBUILDING, world, ResumePoint(world, source=source), progress or StartupProgress())
    if job.position.get("finished"):
        return
    if not job.position.is_resumed:
        job.report("copying pins and revocations")
        with job.batch():
            for table in ("facts", "statements", "directories", "snapshots", "pins", "pinned"):
                with _skip_if_unreadable(f"a part of the table {table}"):
                    for row in format_v1.rows(damaged, f"SELECT * FROM {table}"):  # noqa: S608
                        world.insert(table, [row])
    _copy_blobs(damaged, job)
    if job.position.get("rows_are_intact") is None:
        job.position.save(rows_are_intact=_copy_index(damaged, job))
    if not job.position.get("rows_are_intact"):
        _derive_index(damaged, job)
    _delete_incomplete_blocks(job)
    job.report("checking snapshots")
    with job.batch(finished=True):
        select_usable_range(world, lowest=world.fact(FIRST) or 1, begun_at=[world.fact(BEGUN_AT) or 1])


def _copy_blobs(source: Path, job: _Job) -> None:
    """Copy the blobs from the readable rows of another world database's ``content`` table."""
    last_place = _highest_key(source, "content", "place")
    content = _readable_rows(source, "content", "place", after=job.position.get("content", 0))
    for rows in _batches_by_size(content, max_items=BATCH_ROWS):
        with job.batch(content=rows[-1][0]):
            for place, sizes, data in rows:
                job.report("copying blobs", place, last_place)
                job.world.put(split_content(sizes, data), together=True)


def _copy_index(damaged: Path, job: _Job) -> bool:
    """Copy the index rows of blocks, receipts, directories and snapshots, and return whether they were intact."""
    try:
        _copy_blocks(damaged, _BLOCKS, job)
        _copy_receipts(damaged, _RECEIPTS, job)
        for table in ("directories", "snapshots"):
            job.world.insert(table, format_v1.rows(damaged, f"SELECT * FROM {table}"))  # noqa: S608
    except format_v1.Unreadable as error:
        log.warning("deriving the index of blocks from their contents, because it is damaged: %s", error)
        return False
    return not has_gap(job.world)


def _derive_index(damaged: Path, job: _Job) -> None:
    """Copy the readable index rows of blocks, and derive the other index rows from the stored blocks."""
    last_height, last_place = _highest_key(damaged, "blocks", "height"), _highest_key(damaged, "content", "place")
    for rows in _batches(_readable_rows(damaged, "blocks", "height", after=job.position.get("blocks", 0))):
        job.report("copying blocks", rows[0][0], last_height)
        with job.batch(blocks=rows[-1][0]):
            job.world.insert("blocks", rows)
    content = _readable_rows(damaged, "content", "place", after=job.position.get("indexed", 0))
    for content_rows in _batches_by_size(content, max_items=BATCH_ROWS):
        with job.batch(indexed=content_rows[-1][0]):
            for place, sizes, data in content_rows:
                job.report("indexing blocks", place, last_place)
                _index_block(job.world, split_content(sizes, data))


def _copy_blocks(source: Path, query: str, job: _Job) -> None:
    """Copy the index rows of blocks that ``query`` selects from the database ``source``, in resumable batches."""
    last_height = _highest_key(source, "blocks", "height")
    for rows in _batches(format_v1.rows(source, query, job.position.get("blocks", 0))):
        job.report("copying blocks", rows[0][0], last_height)
        with job.batch(blocks=rows[-1][0]):
            job.world.insert("blocks", rows)


def _copy_receipts(source: Path, query: str, job: _Job) -> None:
    """Copy the receipt rows that ``query`` selects from the database ``source``, in resumable batches."""
    for rows in _batches(format_v1.rows(source, query, job.position.get("receipts", ""))):
        last_id = rows[-1][0]
        if not isinstance(last_id, bytes):
            raise format_v1.Unreadable("a receipt has no action id")
        with job.batch(receipts=last_id.hex()):
            job.world.insert("receipts", rows)
        # Action ids are hashes, so their first byte shows the progress of the copy.
        job.report("copying receipts", int.from_bytes(last_id[:1], "big"), 255)


def _delete_incomplete_blocks(job: _Job) -> None:
    """Delete the index rows of blocks whose block, batch or certificate blob was not copied."""
    tip = job.world.tip()
    for rows in _batches(job.world.blocks(job.position.get("checked", 0) + 1)):
        job.report("checking blocks", rows[0].height, 0 if tip is None else tip.height)
        with job.batch(checked=rows[-1].height):
            job.world.delete_incomplete_blocks(rows[0].height, rows[-1].height)


def _highest_key(source: Path, table: str, column: str) -> int:
    """Return the highest key of a table, or 0 if it cannot be read; progress is then shown without a percentage."""
    try:
        ((highest,),) = format_v1.rows(source, f"SELECT max({column}) FROM {table}")  # noqa: S608
    except format_v1.Unreadable:
        return 0
    return int(highest or 0)


def _readable_rows(damaged: Path, table: str, key_column: str, *, after: int) -> Iterator[tuple[Any, ...]]:
    """Yield the readable rows of a damaged table whose integer key is above ``after``, in key order.

    After a read error, the scan skips ahead in exponentially growing steps until it finds readable rows again.
    """
    next_key, step = after + 1, 1
    while step < _MAX_SKIP:
        try:
            for row in format_v1.rows(
                damaged, f"SELECT * FROM {table} WHERE {key_column} >= ? ORDER BY {key_column}", next_key
            ):  # noqa: S608
                next_key, step = row[0] + 1, 1
                yield row
            return
        except format_v1.Unreadable as error:
            if step == 1:
                log.warning("a part of the table %s behind %d cannot be read: %s", table, next_key, error)
            next_key, step = next_key + step, 2 * step


def _index_block(world: WorldFile, blobs: Sequence[bytes]) -> None:
    """Rebuild the index rows of a block, if the blobs of a content row start with its block, batch and certificate."""
    if blobs and blobs[0].startswith(_BLOCK_PREFIX):
        try:
            bundle = decode(BlockBundle, BUNDLE_PREFIX + b"".join(blobs[:3]), limit=RECORD_LIMIT)
            put_parts(world, bundle, (), read_receipts(world, bundle.block))
            if bundle.block.snapshot_ref is not None:
                world.put_snapshot(bundle.block.height)
        except AgentWorldError as error:
            log.info("the rows of a block must have been read, as they do not follow from its place: %s", error)


@contextmanager
def _skip_if_unreadable(description: str) -> Iterator[None]:
    """Log and suppress an Unreadable error, so that the job continues without the part named by ``description``."""
    try:
        yield
    except format_v1.Unreadable as error:
        log.warning("%s cannot be read, and is left out: %s", description, error)


def copy_v1_votes(data_dir: Path, votes: VotesFile) -> None:
    """Copy the signed votes and proposals of a format 1 data directory into the vote database.

    Raises VotesMissing if the old vote log is damaged, or if it is missing and the node may have signed messages.
    """
    segments = format_v1.segments(data_dir, format_v1.VOTES)
    if not segments:
        has_log = format_v1.segments(data_dir, format_v1.LOG) or not format_v1.blob_locations(data_dir)
        if not has_log or any(
            record.kind == format_v1.VOTE_LOG for record in format_v1.log_records(data_dir, format_v1.LOG)
        ):
            raise VotesMissing(data_dir / format_v1.VOTES)
        return
    stored, signed, last_sequence = set(votes.above(0)), [], int(segments[0].stem) - 1
    for record in format_v1.log_records(data_dir, format_v1.VOTES):
        if record.synced > last_sequence:  # a synced record is missing; an unsynced one was never sent
            raise VotesMissing(data_dir / format_v1.VOTES, f"record {last_sequence + 1} is damaged")
        last_sequence, height = record.sequence, int.from_bytes(record.data[:8], "big")
        signed.append(SignedMessage(height, PROPOSAL if record.kind == format_v1.PROPOSAL else VOTE, record.data[8:]))
    if new_messages := [message for message in signed if message not in stored]:
        votes.put(*new_messages)


def _batches(rows: Iterable[_Item]) -> Iterator[Sequence[_Item]]:
    """Yield small rows in non-empty batches of up to ``BATCH_ROWS``."""
    remaining = iter(rows)
    while batch := list(itertools.islice(remaining, BATCH_ROWS)):
        yield batch


def _batches_by_size(items: Iterable[_Item], *, max_items: int = sys.maxsize) -> Iterator[Sequence[_Item]]:
    """Yield items in batches that are limited by the size of each item's last field, its data.

    The caller writes each batch in its own transaction, which limits the extra disk space that it needs.
    """
    batch: list[_Item] = []
    size = 0
    for item in items:
        batch.append(item)
        size += len(item[-1] or b"")
        if size > _BATCH_BYTES or len(batch) >= max_items:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _import_blobs(location: Path, world: WorldFile) -> None:
    """Copy the blobs of a pack file or a directory of loose blobs, and apply its deletion markers."""
    for batch in _batches_by_size(format_v1.blobs_in(location)):
        blobs: dict[str, bytes] = {}
        for blob in batch:
            blobs.pop(blob.blob_hash, None)
            if blob.data is not None:
                blobs[blob.blob_hash] = blob.data
        with world.transaction():
            world.delete(blob.blob_hash for blob in batch if blob.data is None)
            world.put_groups(_group_by_block(world.missing(blobs), blobs), blobs)
        world.checkpoint()


def _group_by_block(blob_hashes: Iterable[str], data: Mapping[str, bytes]) -> Iterator[Sequence[str]]:
    """Group content ids for storage: a block with its parts that directly follow it, and any other blob alone."""
    group: list[str] = []
    for blob_hash in blob_hashes:
        if group and _belongs_to_block(blob_hash, group[0], data):
            group.append(blob_hash)
        else:
            yield group
            group = [blob_hash]
    yield group


def _belongs_to_block(blob_hash: str, block_hash: str, data: Mapping[str, bytes]) -> bool:
    """Return whether a blob belongs to the block ``block_hash``: the block refers to it, or it refers to the block."""
    blob, block = data[blob_hash], data[block_hash]
    if not block.startswith(_BLOCK_PREFIX) or blob.startswith(_BLOCK_PREFIX):
        return False
    return blob_hash.encode() in block or block_hash.encode() in blob


def _import_blocks(data_dir: Path, job: _Job) -> None:
    """Copy the format 1 index and pins, and then take any blocks that the index is missing from the block log."""
    world, index, pins = job.world, data_dir / format_v1.INDEX, data_dir / format_v1.PINS
    if index.exists():
        with _skip_if_unreadable(f"{format_v1.INDEX} of an earlier release"):
            # Copy the block rows last. The log supplies receipts and a directory only for a block that has no row yet.
            _copy_receipts(index, _LEGACY_RECEIPTS, job)
            world.insert("directories", format_v1.rows(index, _LEGACY_DIRECTORIES))
            _copy_blocks(index, _LEGACY_BLOCKS, job)
    if pins.exists():
        with _skip_if_unreadable(f"{format_v1.PINS} of an earlier release"), world.transaction():
            for table, query in _LEGACY_PINS.items():
                world.insert(table, format_v1.rows(pins, query))
    _delete_incomplete_blocks(job)
    lowest, begun_at = _import_log(data_dir, job)
    job.report("checking snapshots")
    select_usable_range(world, lowest=lowest, begun_at=begun_at)


@dataclass
class _LogScan:
    """The state of the scan of the format 1 block log. It is saved as JSON, by field name, after each segment.

    ``segments`` counts the finished segments. ``lowest`` is the lowest height of any block, and ``last`` the height of
    the latest commit. ``begun_at`` lists the heights at which the node started from a snapshot. ``may_begin`` is set
    while the next commit may be such a start, and ``has_start`` once a LOG_START record was seen.
    """

    segments: int = 0
    lowest: int = sys.maxsize
    last: int = 0
    begun_at: list[int] = dataclasses.field(default_factory=list)
    may_begin: bool = True
    has_start: bool = False


def _import_log(data_dir: Path, job: _Job) -> tuple[int, Sequence[int]]:
    """Import the records of the format 1 block log that the world database does not have yet.

    Return the height of the log's lowest block, and the heights at which the node started from a snapshot. There are
    several of these if the node once fell so far behind that no peer had its next block.
    """
    spans, segments = job.world.spans(), format_v1.segments(data_dir, format_v1.LOG)
    scan = _LogScan(**job.position.get("log", {}))
    for segment in segments[scan.segments :]:
        for records in _batches_by_size(format_v1.segment_records(segment)):
            with job.world.transaction():
                for record in records:
                    job.report("reading the block log", scan.segments, len(segments))
                    _import_record(record, job.world, scan, spans)
            job.world.checkpoint()
        scan.segments += 1
        job.position.save(log=dataclasses.asdict(scan))
    return (scan.lowest, scan.begun_at) if scan.has_start else (1, [])


def _import_record(
    record: format_v1.Record, world: WorldFile, scan: _LogScan, spans: Sequence[tuple[int, int]]
) -> None:
    """Store a record of the block log, unless it is a block within the ``spans`` of heights that already have rows."""
    kind, data = record.kind, record.data
    if kind in (format_v1.COMMIT, format_v1.HISTORY):
        # Decode only the block, which is the first part of the bundle.
        _, _, height, *_ = cbor2.load(BytesIO(data[len(BUNDLE_PREFIX) :]))
        scan.lowest = min(scan.lowest, height)
        if not any(first <= height <= end for first, end in spans):
            _import_bundle(world, decode(BlockBundle, data, limit=RECORD_LIMIT))
        if kind == format_v1.COMMIT:
            if scan.may_begin and height != scan.last + 1:
                scan.begun_at.append(height)
                world.put_snapshot(height)
            scan.last, scan.may_begin = height, False
    elif kind == format_v1.LOG_START:
        scan.may_begin = scan.has_start = True
        start = decode(LogStart, data, limit=RECORD_LIMIT)
        world.set_facts(**{GENESIS: start.genesis_hash})
        for directory in start.directories:
            world.put_directory(DirectoryRow(directory.epoch, directory.content_hash, directory.effective_height))
    elif kind == format_v1.SNAPSHOT:
        world.put_snapshot(cbor2.loads(data)[1])
    elif kind in _STATEMENTS:
        world.put_statement(_STATEMENTS[kind], data)


def _import_bundle(world: WorldFile, bundle: BlockBundle) -> None:
    """Store a block from the format 1 log, and index its receipts if their blob was migrated."""
    try:
        receipts = read_receipts(world, bundle.block)
    except (BlobNotFound, BlobCorrupt):
        # A crash has lost the receipts. The block is newer than the latest snapshot, so the node executes it again.
        receipts = ()
    put_parts(world, bundle, (), receipts)


def has_gap(world: WorldFile) -> bool:
    """Return whether the row of a block is missing between the node's first height and its highest block."""
    spans = world.spans()
    return bool(spans) and spans[0][0] > (world.fact(FIRST) or 1)


def select_usable_range(world: WorldFile, *, lowest: int, begun_at: Sequence[int]) -> None:
    """Choose the range of copied blocks that the node continues with, and delete the rows above it.

    The range is the highest contiguous run of blocks from which a node can start: one that begins at height 1, or
    contains a complete snapshot. If there is no such run, the highest run is kept. Snapshots with missing blobs are
    first marked as incomplete.

    ``lowest`` is the node's previous first height, and ``begun_at`` lists the heights at which it started from a
    snapshot. Both are adjusted to the chosen range and stored.
    """
    with world.transaction():
        for height in world.snapshots():
            row = world.block_at(height)
            block = None if row is None else read_block(world, row)
            if block is None or block.snapshot_ref is None or not world.has(block.snapshot_ref):
                world.delete_snapshot_row(height)
            elif not has_snapshot(block, world):
                world.put_snapshot(height, complete=False)
        spans, snapshots = world.spans() or [(1, 0)], world.snapshots()
        usable_spans = (
            span for span in spans if span[0] == 1 or any(span[0] <= height <= span[1] for height in snapshots)
        )
        first, last = next(usable_spans, spans[0])
        world.truncate_above(last)
        start_height = max((height for height in begun_at if height <= last), default=1)
        world.set_facts(**{FIRST: lowest if first <= lowest <= last else first, BEGUN_AT: start_height})
        if first == 1 and (row := world.block_at(1)) is not None:
            world.set_facts(**{GENESIS: read_block(world, row).prev_block_hash})
