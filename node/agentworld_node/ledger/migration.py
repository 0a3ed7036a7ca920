"""Brings the data folder of an earlier release into the form of this one, and what can be read of a damaged world file.

The blobs come first, and each pack goes when its blobs are on the disk; so this needs little room, and goes on where it
was killed. All else goes at the end, when nothing is needed of it any more. Every step that grows with the history
works in batches, and saves its position with each one.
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
    BUNDLE_HEAD,
    FIRST,
    GENESIS,
    has_snapshot,
    put_parts,
    read_block,
    receipts_of,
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
"""The most rows in one transaction, and so the most work that a kill undoes."""
_TOGETHER_BYTES = 32 * 2**20
"""What is written in one transaction, for which the disk needs room beside the file."""
_MAX_STEP = 2**32
# Queries for the rows after a key. They read in the order of the key, which is also the quickest order to insert in.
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
_BLOCK = b"\x96\x0d"
"""How an encoded block begins."""
_STATEMENTS = {format_v1.REVOCATION: REVOCATION, format_v1.EVIDENCE: EVIDENCE}


@dataclass(frozen=True)
class _Job:
    """A migration or a rebuild: the file that it fills, its saved position and its progress."""

    name: str
    world: WorldFile
    position: ResumePoint
    progress: StartupProgress

    def report(self, step: str, done: int = 0, total: int = 0) -> None:
        self.progress.report(f"{self.name}: {step}", done, total)

    @contextmanager
    def batch(self, **position: object) -> Iterator[None]:
        """Commit the writes inside together with the position from which the job resumes."""
        with self.world.transaction():
            yield
            self.position.save(**position)
        self.world.checkpoint()


def take_over(
    folder: Path, world: WorldFile, votes: VotesFile, *, new_votes: bool = False, progress: StartupProgress
) -> None:
    """Brings all that a folder of format 1 has into these files, but for votes if these are new.

    The blobs go from where they were; ``guard`` removes all else. Raises VotesMissing when it is not known what the
    node has signed, and then changes nothing.
    """
    with typed_errors(_MIGRATING, folder):
        job = _Job(_MIGRATING, world, ResumePoint(world, source=_legacy_identity(folder)), progress)
        if job.position.is_resumed:
            log.warning("resuming the migration of %s", folder)
        else:
            log.warning("%s", format_v1.migration_notice(folder))
        job.report("copying votes")
        if not new_votes:
            take_votes(folder, votes)
        _move_blobs(folder, job)
        _take_blocks(folder, job)


def _legacy_identity(folder: Path) -> str:
    """Return a hash that changes when the log or the index of format 1 is replaced, or an old release writes to it."""
    paths = [*format_v1.segments(folder, format_v1.LOG), folder / format_v1.INDEX]
    return content_id(" ".join(LOCAL_FILES.identity(path) for path in paths if path.exists()).encode())


def _move_blobs(folder: Path, job: _Job) -> None:
    places = format_v1.blob_locations(folder)
    names = [place.name for place in places]
    last_copied, total = job.position.get("blobs"), job.position.get("blob_places", len(places))
    copied = names.index(last_copied) + 1 if last_copied in names else 0
    job.position.save(blob_places=total)
    may_delete = True
    for index, place in enumerate(places):
        job.report("copying blobs", max(0, total - len(places) + index), total)
        if index >= copied:
            _take_blobs(place, job.world)
        # A pack that stays may mark a blob as deleted that a later pack stores again. If the migration had to start
        # again without the later pack, it would lose that blob.
        may_delete = may_delete and format_v1.try_remove(place)
        if not may_delete and index >= copied:
            job.position.save(blobs=place.name)


def fill(folder: Path, world: WorldFile) -> None:
    """Brings the same into an empty world file, and changes nothing in the folder."""
    job = _Job(_MIGRATING, world, ResumePoint(world, source=""), StartupProgress(log_level=logging.DEBUG))
    if (folder / WORLD_DB).exists():  # taking over was interrupted
        _copy_blobs(folder / WORLD_DB, job)
    for place in format_v1.blob_locations(folder):
        _take_blobs(place, world)
    _take_blocks(folder, job)


def rescue(damaged: Path, world: WorldFile, *, source: str = "", progress: StartupProgress | None = None) -> None:
    """Copy the readable parts of a damaged world file into a new one, or resume that. ``source`` identifies the file.

    The table that says where blobs are is not needed for that, and most rows of blocks and receipts are not either.
    """
    job = _Job(_REBUILDING, world, ResumePoint(world, source=source), progress or StartupProgress())
    if job.position.get("finished"):
        return
    if not job.position.is_resumed:
        job.report("copying pins and revocations")
        with job.batch():
            for table in ("facts", "statements", "directories", "snapshots", "pins", "pinned"):
                with _left_out(f"a part of the table {table}"):
                    for row in format_v1.rows(damaged, f"SELECT * FROM {table}"):  # noqa: S608
                        world.insert(table, [row])
    _copy_blobs(damaged, job)
    if job.position.get("rows_are_intact") is None:
        job.position.save(rows_are_intact=_copy_index(damaged, job))
    if not job.position.get("rows_are_intact"):
        _derive_index(damaged, job)
    _forget_incomplete(job)
    job.report("checking snapshots")
    with job.batch(finished=True):
        settle(world, lowest=world.fact(FIRST) or 1, begun_at=[world.fact(BEGUN_AT) or 1])


def _copy_blobs(damaged: Path, job: _Job) -> None:
    last_place = _highest(damaged, "content", "place")
    content = _readable(damaged, "content", "place", after=job.position.get("content", 0))
    for part in _parts(content, max_items=BATCH_ROWS):
        with job.batch(content=part[-1][0]):
            for place, sizes, data in part:
                job.report("copying blobs", place, last_place)
                job.world.put(split_content(sizes, data), together=True)


def _copy_index(damaged: Path, job: _Job) -> bool:
    """Copy the rows that index the blocks, and return whether all of them were there."""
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
    """Copy the readable rows of blocks, and derive the other rows from the blocks themselves."""
    last_height, last_place = _highest(damaged, "blocks", "height"), _highest(damaged, "content", "place")
    for rows in _batches(_readable(damaged, "blocks", "height", after=job.position.get("blocks", 0))):
        job.report("copying blocks", rows[0][0], last_height)
        with job.batch(blocks=rows[-1][0]):
            job.world.insert("blocks", rows)
    content = _readable(damaged, "content", "place", after=job.position.get("indexed", 0))
    for part in _parts(content, max_items=BATCH_ROWS):
        with job.batch(indexed=part[-1][0]):
            for place, sizes, data in part:
                job.report("indexing blocks", place, last_place)
                _put_found(job.world, split_content(sizes, data))


def _copy_blocks(source: Path, query: str, job: _Job) -> None:
    last_height = _highest(source, "blocks", "height")
    for rows in _batches(format_v1.rows(source, query, job.position.get("blocks", 0))):
        job.report("copying blocks", rows[0][0], last_height)
        with job.batch(blocks=rows[-1][0]):
            job.world.insert("blocks", rows)


def _copy_receipts(source: Path, query: str, job: _Job) -> None:
    for rows in _batches(format_v1.rows(source, query, job.position.get("receipts", ""))):
        last_id = rows[-1][0]
        if not isinstance(last_id, bytes):
            raise format_v1.Unreadable("a receipt has no action id")
        with job.batch(receipts=last_id.hex()):
            job.world.insert("receipts", rows)
        # Action ids are hashes, so their first byte shows how far the copy is.
        job.report("copying receipts", int.from_bytes(last_id[:1], "big"), 255)


def _forget_incomplete(job: _Job) -> None:
    tip = job.world.tip()
    for rows in _batches(job.world.blocks(job.position.get("checked", 0) + 1)):
        job.report("checking blocks", rows[0].height, 0 if tip is None else tip.height)
        with job.batch(checked=rows[-1].height):
            job.world.delete_incomplete_blocks(rows[0].height, rows[-1].height)


def _highest(source: Path, table: str, column: str) -> int:
    """Return the highest key of a table, or 0 if it cannot be read; progress is then shown without a percentage."""
    try:
        ((highest,),) = format_v1.rows(source, f"SELECT max({column}) FROM {table}")  # noqa: S608
    except format_v1.Unreadable:
        return 0
    return int(highest or 0)


def _readable(damaged: Path, table: str, number: str, *, after: int) -> Iterator[tuple[Any, ...]]:
    """Yields the rows of a table by their number, and passes over what cannot be read in steps that grow."""
    at, step = after + 1, 1
    while step < _MAX_STEP:
        try:
            for row in format_v1.rows(damaged, f"SELECT * FROM {table} WHERE {number} >= ? ORDER BY {number}", at):  # noqa: S608
                at, step = row[0] + 1, 1
                yield row
            return
        except format_v1.Unreadable as error:
            if step == 1:
                log.warning("a part of the table %s behind %d cannot be read: %s", table, at, error)
            at, step = at + step, 2 * step


def _put_found(world: WorldFile, blobs: Sequence[bytes]) -> None:
    """Stores the rows of a block that lies before its batch and its certificate."""
    if blobs and blobs[0].startswith(_BLOCK):
        try:
            bundle = decode(BlockBundle, BUNDLE_HEAD + b"".join(blobs[:3]), limit=RECORD_LIMIT)
            put_parts(world, bundle, (), receipts_of(world, bundle.block))
            if bundle.block.snapshot_ref is not None:
                world.put_snapshot(bundle.block.height)
        except AgentWorldError as error:
            log.info("the rows of a block must have been read, as they do not follow from its place: %s", error)


@contextmanager
def _left_out(what: str) -> Iterator[None]:
    """Goes on without what cannot be read."""
    try:
        yield
    except format_v1.Unreadable as error:
        log.warning("%s cannot be read, and is left out: %s", what, error)


def take_votes(folder: Path, votes: VotesFile) -> None:
    """Brings what a node has signed into this file; raises VotesMissing when that is not known."""
    found = format_v1.segments(folder, format_v1.VOTES)
    if not found:
        has_log = format_v1.segments(folder, format_v1.LOG) or not format_v1.blob_locations(folder)
        if not has_log or any(
            record.kind == format_v1.VOTE_LOG for record in format_v1.log_records(folder, format_v1.LOG)
        ):
            raise VotesMissing(folder / format_v1.VOTES)
        return
    known, signed, last = set(votes.above(0)), [], int(found[0].stem) - 1
    for record in format_v1.log_records(folder, format_v1.VOTES):
        if record.synced > last:  # else what is missing was never finished, and never sent
            raise VotesMissing(folder / format_v1.VOTES, f"record {last + 1} is damaged")
        last, height = record.sequence, int.from_bytes(record.data[:8], "big")
        signed.append(SignedMessage(height, PROPOSAL if record.kind == format_v1.PROPOSAL else VOTE, record.data[8:]))
    if new := [one for one in signed if one not in known]:
        votes.put(*new)


def _batches(rows: Iterable[_Item]) -> Iterator[Sequence[_Item]]:
    """Yield small rows in batches, none of which is empty."""
    remaining = iter(rows)
    while batch := list(itertools.islice(remaining, BATCH_ROWS)):
        yield batch


def _parts(items: Iterable[_Item], *, max_items: int = sys.maxsize) -> Iterator[Sequence[_Item]]:
    """Yields the items in parts, each in a transaction of its own, so that they need little room."""
    part: list[_Item] = []
    size = 0
    for item in items:
        part.append(item)
        size += len(item[-1] or b"")
        if size > _TOGETHER_BYTES or len(part) >= max_items:
            yield part
            part, size = [], 0
    if part:
        yield part


def _take_blobs(place: Path, world: WorldFile) -> None:
    for part in _parts(format_v1.blobs_in(place)):
        blobs: dict[str, bytes] = {}
        for blob in part:
            blobs.pop(blob.blob_hash, None)
            if blob.data is not None:
                blobs[blob.blob_hash] = blob.data
        with world.transaction():
            world.delete(blob.blob_hash for blob in part if blob.data is None)
            world.put_groups(_groups(world.lacking(blobs), blobs), blobs)
        world.checkpoint()


def _groups(blob_hashes: Iterable[str], data: Mapping[str, bytes]) -> Iterator[Sequence[str]]:
    """Yields a block with those parts of it that come next, and any other blob by itself."""
    group: list[str] = []
    for blob_hash in blob_hashes:
        if group and _is_part(blob_hash, group[0], data):
            group.append(blob_hash)
        else:
            yield group
            group = [blob_hash]
    yield group


def _is_part(blob_hash: str, of: str, data: Mapping[str, bytes]) -> bool:
    """True when a block names the blob, or a certificate names the block."""
    blob, block = data[blob_hash], data[of]
    if not block.startswith(_BLOCK) or blob.startswith(_BLOCK):
        return False
    return blob_hash.encode() in block or of.encode() in blob


def _take_blocks(folder: Path, job: _Job) -> None:
    """Takes all but blobs and votes: the rows that there are, and from the log what these lack."""
    world, index, pins = job.world, folder / format_v1.INDEX, folder / format_v1.PINS
    if index.exists():
        with _left_out(f"{format_v1.INDEX} of an earlier release"):
            # Blocks come last. The log supplies the receipts and the directory only of a block that has no row yet.
            _copy_receipts(index, _LEGACY_RECEIPTS, job)
            world.insert("directories", format_v1.rows(index, _LEGACY_DIRECTORIES))
            _copy_blocks(index, _LEGACY_BLOCKS, job)
    if pins.exists():
        with _left_out(f"{format_v1.PINS} of an earlier release"), world.transaction():
            for table, query in _LEGACY_PINS.items():
                world.insert(table, format_v1.rows(pins, query))
    _forget_incomplete(job)
    lowest, begun_at = _take_log(folder, job)
    job.report("checking snapshots")
    settle(world, lowest=lowest, begun_at=begun_at)


@dataclass
class _LogScan:
    """The findings in the segments of the log that have been read."""

    segments: int = 0
    lowest: int = sys.maxsize
    last: int = 0
    begun_at: list[int] = dataclasses.field(default_factory=list)
    may_begin: bool = True
    has_start: bool = False


def _take_log(folder: Path, job: _Job) -> tuple[int, Sequence[int]]:
    """Takes from the log what is not here; returns its lowest block, and those behind block 1 with which it has begun.

    These are more than one when nobody had the next block any more, and the node went on behind a gap.
    """
    spans, segments = job.world.spans(), format_v1.segments(folder, format_v1.LOG)
    scan = _LogScan(**job.position.get("log", {}))
    for segment in segments[scan.segments :]:
        for part in _parts(format_v1.segment_records(segment)):
            with job.world.transaction():
                for record in part:
                    job.report("reading the block log", scan.segments, len(segments))
                    _take_record(record, job.world, scan, spans)
            job.world.checkpoint()
        scan.segments += 1
        job.position.save(log=dataclasses.asdict(scan))
    return (scan.lowest, scan.begun_at) if scan.has_start else (1, [])


def _take_record(record: format_v1.Record, world: WorldFile, scan: _LogScan, spans: Sequence[tuple[int, int]]) -> None:
    """Store a record of the log, unless it is a block within the ``spans`` of heights that have rows already."""
    kind, data = record.kind, record.data
    if kind in (format_v1.COMMIT, format_v1.HISTORY):
        # Only the block, which is the first part of the bundle.
        _, _, height, *_ = cbor2.load(BytesIO(data[len(BUNDLE_HEAD) :]))
        scan.lowest = min(scan.lowest, height)
        if not any(first <= height <= end for first, end in spans):
            _put(world, decode(BlockBundle, data, limit=RECORD_LIMIT))
        if kind == format_v1.COMMIT:
            if scan.may_begin and height != scan.last + 1:
                scan.begun_at.append(height)
                world.put_snapshot(height)
            scan.last, scan.may_begin = height, False
    elif kind == format_v1.LOG_START:
        scan.may_begin = scan.has_start = True
        start = decode(LogStart, data, limit=RECORD_LIMIT)
        world.note(**{GENESIS: start.genesis_hash})
        for one in start.directories:
            world.put_directory(DirectoryRow(one.epoch, one.content_hash, one.effective_height))
    elif kind == format_v1.SNAPSHOT:
        world.put_snapshot(cbor2.loads(data)[1])
    elif kind in _STATEMENTS:
        world.put_statement(_STATEMENTS[kind], data)


def _put(world: WorldFile, bundle: BlockBundle) -> None:
    """Stores a block whose results are here, if they are anywhere."""
    try:
        receipts = receipts_of(world, bundle.block)
    except (BlobNotFound, BlobCorrupt):
        # A crash has taken them. The block is behind the newest snapshot, so the node executes it again.
        receipts = ()
    put_parts(world, bundle, (), receipts)


def has_gap(world: WorldFile) -> bool:
    """True when there is no row of a block behind which there are others that count."""
    spans = world.spans()
    return bool(spans) and spans[0][0] > (world.fact(FIRST) or 1)


def settle(world: WorldFile, *, lowest: int, begun_at: Sequence[int]) -> None:
    """Notes which of the blocks that are here count, and forgets those from which no start would lead on.

    They count from the last hole on if a snapshot behind it is whole. Otherwise what is behind the hole is of no use,
    and the blocks before it count, if these begin with block 1 or have such a snapshot.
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
        leading = (span for span in spans if span[0] == 1 or any(span[0] <= height <= span[1] for height in snapshots))
        first, last = next(leading, spans[0])
        world.truncate_above(last)
        begun = max((height for height in begun_at if height <= last), default=1)
        world.note(**{FIRST: lowest if first <= lowest <= last else first, BEGUN_AT: begun})
        if first == 1 and (row := world.block_at(1)) is not None:
            world.note(**{GENESIS: read_block(world, row).prev_block_hash})
