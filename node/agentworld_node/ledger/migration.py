"""Migrate a data directory from the disk format of earlier releases (format 1) to the current SQLite databases.

The migration copies the votes, then the blobs, and then the index and the block log. Each pack file of blobs is deleted
as soon as its content is durable in the world database, so little extra disk space is needed. The other old files are
deleted only at the end. Every step that grows with the history saves its position, so a killed process resumes where it
stopped.
"""

from __future__ import annotations

import dataclasses
import logging
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from io import BytesIO
from pathlib import Path

import cbor2

from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.messages import BlockBundle
from agentworld_node.ledger.blocks import (
    BUNDLE_PREFIX,
    GENESIS,
    put_parts,
    read_receipts,
)
from agentworld_node.ledger.copy_job import (
    BLOCK_PREFIX,
    CopyJob,
    batches_by_size,
    copy_blobs,
    copy_blocks,
    copy_receipts,
    delete_incomplete_blocks,
    select_usable_range,
    skip_if_unreadable,
)
from agentworld_node.ledger.records import EVIDENCE, RECORD_LIMIT, REVOCATION, LogStart
from agentworld_node.ledger.resume_point import ResumePoint
from agentworld_node.storage import format_v1
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound, VotesMissing, typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.votes_file import PROPOSAL, VOTE, SignedMessage, VotesFile
from agentworld_node.storage.world_file import WORLD_DB, DirectoryRow, WorldFile

log = logging.getLogger(__name__)

_MIGRATING = "migrating to data format 2"
# Queries for the rows after a key. They read in key order, which is also the fastest order for inserting.
_LEGACY_RECEIPTS = "SELECT key(action_id), height, position FROM receipts WHERE action_id > ? ORDER BY action_id"
_LEGACY_BLOCKS = """SELECT height, key(block_hash), key(batch_hash), key(certificate_hash), term, time_ms,
    (SELECT count(*) FROM receipts WHERE height = blocks.height),
    (SELECT count(*) FROM receipts WHERE height = blocks.height AND NOT ok)
    FROM blocks WHERE height > ? ORDER BY height"""
_LEGACY_DIRECTORIES = "SELECT epoch, key(hash), effective_height FROM directories"
_LEGACY_PINS = {
    "pins": "SELECT key(hash), kind, height, note, added_ms FROM pins",
    "pinned": "SELECT key(hash), key(pin), kind, height FROM links",
}
_STATEMENTS = {format_v1.REVOCATION: REVOCATION, format_v1.EVIDENCE: EVIDENCE}


def migrate(
    data_dir: Path, world: WorldFile, votes: VotesFile, *, reset_votes: bool = False, progress: StartupProgress
) -> None:
    """Copy the content of a format 1 data directory into the world and vote databases, or resume that.

    With ``reset_votes``, the old votes are not copied. The old blob files are deleted as they are copied, and the
    caller deletes the other files with ``install_guard``. Raises VotesMissing, before anything is changed, if the old
    vote log is missing or damaged.
    """
    with typed_errors(_MIGRATING, data_dir):
        job = CopyJob(_MIGRATING, world, ResumePoint(world, source=_legacy_identity(data_dir)), progress)
        if job.position.is_resumed:
            log.warning("resuming the migration of %s", data_dir)
        else:
            log.warning("%s", format_v1.migration_notice(data_dir))
        job.report("copying votes")
        if not reset_votes:
            copy_v1_votes(data_dir, votes)
        _move_blobs(data_dir, job)
        _import_blocks(data_dir, job)


def load_v1_data(data_dir: Path, world: WorldFile) -> None:
    """Copy the blocks and blobs of a format 1 directory into an empty database, leaving the source as is."""
    job = CopyJob(_MIGRATING, world, ResumePoint(world, source=""), StartupProgress(log_level=logging.DEBUG))
    if (data_dir / WORLD_DB).exists():  # an interrupted migration has already moved some blobs
        copy_blobs(data_dir / WORLD_DB, job)
    for location in format_v1.blob_locations(data_dir):
        _import_blobs(location, world)
    _import_blocks(data_dir, job)


def copy_v1_votes(data_dir: Path, votes: VotesFile) -> None:
    """Copy the signed votes and proposals of a format 1 data directory into the vote database.

    Raises VotesMissing if the old vote log is damaged, or if it is missing and the node may have signed messages.
    """
    segments = format_v1.segments(data_dir, format_v1.VOTES)
    if not segments:
        if _is_vote_log_lost(data_dir):
            raise VotesMissing(data_dir / format_v1.VOTES)
        return
    stored = set(votes.above(0))
    signed: list[SignedMessage] = []
    last_sequence = int(segments[0].stem) - 1
    for record in format_v1.log_records(data_dir, format_v1.VOTES):
        if record.synced > last_sequence:  # a synced record is missing; an unsynced one was never sent
            raise VotesMissing(data_dir / format_v1.VOTES, f"record {last_sequence + 1} is damaged")
        last_sequence = record.sequence
        height = int.from_bytes(record.data[:8], "big")
        kind = PROPOSAL if record.kind == format_v1.PROPOSAL else VOTE
        signed.append(SignedMessage(height, kind, record.data[8:]))
    if new_messages := [message for message in signed if message not in stored]:
        votes.put(*new_messages)


def _is_vote_log_lost(data_dir: Path) -> bool:
    """Return whether the vote log of an old (format 1) data directory may have been lost, given that it is absent.

    The alternative is that the node never created one. The log counts as lost if the block log records its creation, or
    if the block log is missing too although the node has stored blobs.
    """
    if not format_v1.segments(data_dir, format_v1.LOG) and format_v1.blob_locations(data_dir):
        return True  # the node has stored blobs, and the block log that would tell is lost too
    return any(record.kind == format_v1.VOTE_LOG for record in format_v1.log_records(data_dir, format_v1.LOG))


def _legacy_identity(data_dir: Path) -> str:
    """Return a hash that identifies the old (format 1) block log and index, to tell whether a migration can resume.

    The hash changes if these files are replaced, or if an earlier release writes to them.
    """
    paths = [*format_v1.segments(data_dir, format_v1.LOG), data_dir / format_v1.INDEX]
    return content_id(" ".join(LOCAL_FILES.identity(path) for path in paths if path.exists()).encode())


def _move_blobs(data_dir: Path, job: CopyJob) -> None:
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
        may_delete = may_delete and format_v1.try_remove(location, data_dir)
        if not may_delete and index >= copied_count:
            job.position.save(blobs=location.name)


def _import_blobs(location: Path, world: WorldFile) -> None:
    """Copy the blobs of a pack file or a directory of loose blobs, and apply its deletion markers."""
    for batch in batches_by_size(format_v1.blobs_in(location)):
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
    """Split content ids into groups of blobs that are compressed and stored together.

    A block forms one group with the blobs that directly follow it and belong to it. Any other blob is a group of its
    own.
    """
    group: list[str] = []
    for blob_hash in blob_hashes:
        if group and _belongs_to_block(blob_hash, group[0], data):
            group.append(blob_hash)
        else:
            yield group
            group = [blob_hash]
    yield group


def _belongs_to_block(blob_hash: str, block_hash: str, data: Mapping[str, bytes]) -> bool:
    """Return whether a blob belongs to a block, which is the case if either contains the other's hash."""
    blob, block = data[blob_hash], data[block_hash]
    if not block.startswith(BLOCK_PREFIX) or blob.startswith(BLOCK_PREFIX):
        return False
    return blob_hash.encode() in block or block_hash.encode() in blob


def _import_blocks(data_dir: Path, job: CopyJob) -> None:
    """Copy the format 1 index and pins, and then take any blocks that the index is missing from the block log."""
    world, index, pins = job.world, data_dir / format_v1.INDEX, data_dir / format_v1.PINS
    if index.exists():
        with skip_if_unreadable(f"the legacy file {format_v1.INDEX}"):
            # Copy the block rows last. The log supplies receipts and a directory only for a block that has no row yet.
            copy_receipts(index, _LEGACY_RECEIPTS, job)
            world.insert("directories", format_v1.rows(index, _LEGACY_DIRECTORIES))
            copy_blocks(index, _LEGACY_BLOCKS, job)
    if pins.exists():
        with skip_if_unreadable(f"the legacy file {format_v1.PINS}"), world.transaction():
            for table, query in _LEGACY_PINS.items():
                world.insert(table, format_v1.rows(pins, query))
    delete_incomplete_blocks(job)
    lowest, begun_at = _import_log(data_dir, job)
    job.report("checking snapshots")
    select_usable_range(world, lowest=lowest, begun_at=begun_at)


@dataclass
class _LogScan:
    """The progress of a migration through the old (format 1) block log.

    It is saved as JSON, by field name, after each segment file of the log.

    - ``segments`` counts the finished segment files.
    - ``lowest`` is the lowest height of any block, and ``last`` the height of the latest commit.
    - ``begun_at`` lists the heights at which the node started from a snapshot.
    - ``may_begin`` is set while the next commit in the log may be such a start.
    - ``has_start`` is set once the scan has seen a LOG_START record, which announces such a start.
    """

    segments: int = 0
    lowest: int = sys.maxsize
    last: int = 0
    begun_at: list[int] = dataclasses.field(default_factory=list)
    may_begin: bool = True
    has_start: bool = False


def _import_log(data_dir: Path, job: CopyJob) -> tuple[int, Sequence[int]]:
    """Import the records of the format 1 block log that the world database does not have yet.

    Return the height of the log's lowest block, and the heights at which the node started from a snapshot. There are
    several of these if the node once fell so far behind that no peer had its next block.
    """
    spans, segments = job.world.spans(), format_v1.segments(data_dir, format_v1.LOG)
    scan = _LogScan(**job.position.get("log", {}))
    for segment in segments[scan.segments :]:
        for records in batches_by_size(format_v1.segment_records(segment)):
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
    """Import a format 1 log record, unless it is a block within the already indexed ``spans`` of heights."""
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
            scan.last = height
            scan.may_begin = False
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
    except BlobNotFound, BlobCorrupt:
        # A crash has lost the receipts. The block is newer than the latest snapshot, so the node executes it again.
        receipts = ()
    put_parts(world, bundle, (), receipts)
