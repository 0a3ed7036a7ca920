"""Read data directories of format 1, which earlier releases wrote, and keep those releases out of newer ones.

A format 1 directory contains:

- ``log/``: the block log, a write-ahead log of committed blocks that is split into segment files;
- ``votes/``: a second log, with the votes and proposals that the node has signed;
- ``blobs/``: the blobs, in pack files or as one loose file each;
- ``index.sqlite`` and ``pins.sqlite``: the rows of blocks and receipts, and the pins.

Segments and packs are sequences of records. Each record starts with a CRC and a random marker that is unique to its
file. After a damaged record, the reader searches for that marker to find the next one.

The guard is a log segment whose header announces a newer format. An earlier release that finds it refuses to start.
Without the guard, that release would take a migrated directory for an empty one.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from struct import Struct
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO, NamedTuple
from zlib import crc32

from agentworld_core.hashing import content_id
from agentworld_core.ids import HASH_PATTERN
from agentworld_node.storage.errors import StorageFailed, typed_errors
from agentworld_node.storage.filesystem import FileSystem, create_dirs, write_durably
from agentworld_node.storage.world_file import WORLD_DB
from agentworld_util.own_files import delete_own, list_own

log = logging.getLogger(__name__)

VOTE, COMMIT, PROPOSAL, REVOCATION, SNAPSHOT, VOTE_LOG, LOG_START, HISTORY, EVIDENCE = 1, 2, 3, 4, 5, 6, 7, 8, 70
"""The kinds of log records.

Their payloads are, in order: StoredVote, BlockBundle, ProposalBody, Revocation, SnapshotMark, nothing, LogStart,
BlockBundle and Equivocation.
"""

LOG, VOTES, BLOBS, INDEX, PINS = "log", "votes", "blobs", "index.sqlite", "pins.sqlite"
"""The top-level names in a format 1 directory. The world database replaces all of them except the votes."""
GUARD = f"{LOG}/{1:020d}.wal"
_GUARD_MAGIC = b"AWWAL\x00\x00\x02"

_PACKS = f"{BLOBS}/packs"
_SEGMENT, _PACK, _LOOSE_DIR = r"[0-9]{20}\.wal", r"[0-9]{10}\.pack", "[0-9a-f]{2}"
OWN_FILES = (
    rf"({LOG}|{VOTES})/[0-9]{{20}}\.(wal|new|note|note\.new)|({VOTES}|{_PACKS})/lock"
    rf"|{_PACKS}/[0-9]{{10}}\.(pack|index|new)"
    rf"|{BLOBS}/({_LOOSE_DIR}/{_LOOSE_DIR}|quarantine)/{HASH_PATTERN}|{BLOBS}/tmp/{HASH_PATTERN}(\.[0-9]+){{3}}"  # noqa: S108
    r"|(index|pins)\.sqlite(-wal|-shm|-journal|\.damaged|\.is-damaged)?"
)
"""The paths of the files that format 1 uses. An administrator may keep others among them, such as index.sqlite.bak."""
_V1_DIRECTORIES = (_PACKS, BLOBS, VOTES)

_CRC_BYTES, _MAGIC_BYTES, _MARKER_BYTES = 4, 8, 8
# File headers: CRC, magic and marker. A log's header also identifies the last record of the previous segment.
_LOG_HEADER, _PACK_HEADER = Struct("<I8s8sQ32s"), Struct("<I8s8s")
# Log record: CRC of header and payload, marker, length, sequence number, last synced sequence number, kind, and hash of
# the previous record.
_LOG_RECORD = Struct("<I8sIQQI32s")
# Pack record: CRC of the header, marker, kind (stored or deleted), size, time of storage, and content id.
_PACK_RECORD = Struct("<I8sBIQ32s")
_STORED = 1
_SECTOR_BYTES = 4096
_WINDOW_BYTES = 2**20


class Record(NamedTuple):
    """A record of a format 1 log.

    ``synced`` is the sequence number of the last record that was on disk when this one was written.
    """

    sequence: int
    synced: int
    kind: int
    data: bytes


class Blob(NamedTuple):
    """A blob in a format 1 directory. ``data`` is None if the record marks the blob as deleted."""

    blob_hash: str
    data: bytes | None


def needs_migration(data_dir: Path) -> bool:
    """Return whether a data directory contains format 1 data that has not been migrated completely."""
    if _is_guarded(data_dir) and (data_dir / WORLD_DB).exists():
        return False
    # An empty directory, such as a mount point, may be left over from a migration.
    has_records = bool(segments(data_dir, LOG) or segments(data_dir, VOTES) or blob_locations(data_dir))
    return has_records or any((data_dir / name).exists() for name in (INDEX, PINS))


def check_readable(data_dir: Path) -> None:
    """Raise StorageFailed if a part of a format 1 directory exists but is inaccessible, such as a broken link.

    The migration would otherwise treat that part as empty, and then delete the rest.
    """
    for path in (data_dir / name for name in (LOG, INDEX, PINS, *_V1_DIRECTORIES)):
        with typed_errors("reading the format 1 data directory", path):
            if path.is_symlink() and not path.exists():
                raise StorageFailed(
                    f"{path.name} is a link to {path.readlink()}, which does not exist",
                    field="path",
                    value=path,
                    remedy="mount that disk and start the node again, or delete the link if its data is lost",
                )
            if path.is_dir():
                os.listdir(path)


def migration_notice(data_dir: Path) -> str:
    """Return the warning that tells the user the consequences of migrating a format 1 data directory."""
    notice = (
        f"{data_dir} will be migrated to data format 2. This cannot be undone, and earlier releases cannot open the "
        "directory afterward"
    )
    device = data_dir.stat().st_dev
    if any(location.stat().st_dev != device for location in blob_locations(data_dir) if location.exists()):
        free_mib = shutil.disk_usage(data_dir).free // 2**20
        notice += (
            f". Its blobs are on another disk ({(data_dir / BLOBS).resolve()}) and will move into {WORLD_DB}"
            f" on this one, which has {free_mib} MiB free"
        )
    return notice


def install_guard(data_dir: Path, *, files: FileSystem) -> None:
    """Make earlier releases refuse a migrated data directory, and delete the old (format 1) files.

    This writes the *guard*, a file that looks to an earlier release like a log of a newer format. Without it, that
    release would take the directory for an empty one. Call this only once the world database contains all of the old
    data.
    """
    path, was_guarded = data_dir / GUARD, _is_guarded(data_dir)
    if not was_guarded:
        header = _LOG_HEADER.pack(0, _GUARD_MAGIC, bytes(_MARKER_BYTES), 0, bytes(32))[_CRC_BYTES:]
        create_dirs(files, path.parent)
        write_durably(
            files, path, crc32(header).to_bytes(_CRC_BYTES, "little") + header, temporary=path.with_suffix(".new")
        )
    for old_file in [*data_dir.glob("*"), *data_dir.glob(f"{LOG}/*")]:
        if old_file != path and re.fullmatch(OWN_FILES, old_file.relative_to(data_dir).as_posix()):
            try_remove(old_file, data_dir)
    for name in _V1_DIRECTORIES:
        if os.path.lexists(data_dir / name):
            try_remove(data_dir / name, data_dir)
            _remove_link_or_report(data_dir / name, quiet=was_guarded)


def try_remove(path: Path, data_dir: Path) -> bool:
    """Delete a migrated file, or the migrated files in a directory, and return whether that succeeded.

    A failure is only logged, because the node no longer needs the data.
    """
    try:
        if path.is_dir():
            delete_own(path, OWN_FILES, prefix=f"{path.relative_to(data_dir).as_posix()}/")
        else:
            path.unlink()
    except OSError as error:
        log.warning("cannot delete %s: %s. It is left over from data format 1", path, error.strerror)
        return False
    return True


def _remove_link_or_report(directory: Path, *, quiet: bool) -> None:
    """Delete a link to an emptied directory. A mount point, or a directory with other files, stays and is logged."""
    if directory.is_symlink():
        with suppress(OSError):  # it is logged below
            directory.unlink()
    if os.path.lexists(directory) and not quiet:
        log.warning(
            "cannot delete %s, which is a mount point or has other files. It is left over from data format 1", directory
        )


def remove_guard(data_dir: Path, *, files: FileSystem) -> None:
    """Delete the guard, the file that marks a data directory as migrated and keeps earlier releases out, if it exists.

    This is needed if old (format 1) files were restored into a migrated directory, which must then be migrated again.
    With the guard in place, an interrupted migration would look complete.
    """
    if _is_guarded(data_dir):
        files.remove(data_dir / GUARD)
        files.sync_dir((data_dir / GUARD).parent)


def _is_guarded(data_dir: Path) -> bool:
    try:
        with (data_dir / GUARD).open("rb") as file:
            return file.read(_CRC_BYTES + len(_GUARD_MAGIC))[_CRC_BYTES:] == _GUARD_MAGIC
    except FileNotFoundError:
        return False


def segments(data_dir: Path, name: str) -> list[Path]:
    """Return the files that make up the old (format 1) write-ahead log ``name``, in order.

    The dummy segment that keeps earlier releases out of a migrated directory is left out.
    """
    return [
        path for path in list_own(data_dir / name, _SEGMENT) if path != data_dir / GUARD or not _is_guarded(data_dir)
    ]


def log_records(data_dir: Path, name: str) -> Iterator[Record]:
    """Yield the intact records of the format 1 log ``name``, in order."""
    for path in segments(data_dir, name):
        yield from segment_records(path)


def segment_records(path: Path) -> Iterator[Record]:
    """Yield the intact records of one segment file of a format 1 log, in order."""
    for (_, _, _, sequence, synced, kind, _), payload in _records(path, _LOG_HEADER, _LOG_RECORD):
        yield Record(sequence, synced, kind, payload)


def blob_locations(data_dir: Path) -> list[Path]:
    """Return the places where an old (format 1) data directory stores blobs.

    The pack files, which hold many blobs each, come first. The directories with one file per blob follow. The order
    matters: a later record for a blob overrides an earlier one.
    """
    loose = [path for path in list_own(data_dir / BLOBS, _LOOSE_DIR) if _loose_files(path)]
    return [*list_own(data_dir / _PACKS, _PACK), *loose]


def _loose_files(location: Path) -> list[Path]:
    return [path for directory in list_own(location, _LOOSE_DIR) for path in list_own(directory, HASH_PATTERN)]


def blobs_in(location: Path) -> Iterator[Blob]:
    """Yield the blobs and deletion markers in a pack file or a directory of loose blobs, skipping damaged blobs."""
    if location.is_dir():
        for path in _loose_files(location):
            with path.open("rb") as file:
                data = _read(file, 0, path.stat().st_size)
            if content_id(data) == path.name:
                yield Blob(path.name, data)
        return
    for (_, _, kind, _, _, key), data in _records(location, _PACK_HEADER, _PACK_RECORD):
        if kind != _STORED:
            yield Blob(key.hex(), None)
        elif content_id(data) == key.hex():
            yield Blob(key.hex(), data)


class Unreadable(Exception):
    """An SQLite file that is being migrated or salvaged is damaged or missing."""


def rows(path: Path, query: str, *values: object) -> Iterator[Any]:
    """Run a query on an SQLite file without modifying the file, and yield the rows.

    No other process may be using the file. The query can call ``key()`` to convert a hexadecimal hash to bytes. Raises
    Unreadable if SQLite reports an error.
    """
    path = path.resolve()  # SQLite keeps the WAL and the journal next to the target of a symbolic link
    wal, journal = (path.with_name(path.name + suffix) for suffix in ("-wal", "-journal"))
    has_wal = wal.exists() and wal.stat().st_size > 0
    # Without locking, SQLite keeps the WAL index in memory instead of creating a -shm file.
    uri_options = "mode=ro&vfs=unix-none" if has_wal else "mode=ro&immutable=1"
    with ExitStack() as stack:
        if journal.exists():  # a crash interrupted a transaction, so roll it back in a copy
            temporary_dir = stack.enter_context(TemporaryDirectory())
            shutil.copy(journal, temporary_dir)
            path, uri_options = Path(shutil.copy(path, temporary_dir)), "mode=rw"
        try:
            connection = sqlite3.connect(f"{path.absolute().as_uri()}?{uri_options}", uri=True)
            stack.enter_context(closing(connection))
            connection.execute("PRAGMA locking_mode=EXCLUSIVE")
            connection.execute("PRAGMA cell_size_check=ON")
            connection.create_function("key", 1, bytes.fromhex, deterministic=True)
            yield from connection.execute(query, values)
        except sqlite3.Error as error:
            raise Unreadable(str(error)) from error


def _records(path: Path, header: Struct, record: Struct) -> Iterator[tuple[tuple[Any, ...], bytes]]:
    """Yield the header fields and the payload of each intact record in a log segment or a pack file.

    Damaged and partly written records are skipped.
    """
    with path.open("rb") as file:
        yield from _scan(file, path.stat().st_size, header, record)


def _scan(file: BinaryIO, size: int, header: Struct, record: Struct) -> Iterator[tuple[tuple[Any, ...], bytes]]:
    """Yield the intact records of an open file of ``size`` bytes, reading it through a sliding window."""
    window, window_start = _read(file, 0, _WINDOW_BYTES), 0
    is_header_intact = int.from_bytes(window[:_CRC_BYTES], "little") == crc32(window[_CRC_BYTES : header.size])
    # If the file header is damaged, take the marker from the first record instead.
    marker_offset = _CRC_BYTES + (_MAGIC_BYTES if is_header_intact else header.size)
    marker = window[marker_offset : marker_offset + _MARKER_BYTES]
    offset = header.size
    while offset + record.size <= size:
        if offset + record.size > window_start + len(window):
            window, window_start = _read(file, offset, _WINDOW_BYTES), offset
        fields = record.unpack_from(window, offset - window_start)
        if fields[1] == marker:
            if record is _LOG_RECORD:
                length = fields[2]
            elif fields[2] == _STORED:
                length = fields[3]
            else:
                length = 0  # a deletion marker in a pack has the size of the deleted blob, but no payload
            if window_start + len(window) < offset + record.size + length <= size:
                window, window_start = _read(file, offset, max(_WINDOW_BYTES, record.size + length)), offset
            payload_start = offset - window_start + record.size
            data = window[payload_start : payload_start + length]
            crc = crc32(window[offset - window_start + _CRC_BYTES : payload_start])
            if record is _LOG_RECORD:  # the payload of a pack record is checked against its content id instead
                crc = crc32(data, crc)
            if len(data) == length and fields[0] == crc:
                yield fields, data
                offset += record.size + length
                continue
        # The record is damaged, so its length cannot be trusted. Search for the marker of the next record.
        while True:
            next_marker = window.find(marker, offset - window_start + _CRC_BYTES + 1)
            if next_marker >= 0 or window_start + len(window) >= size:
                break
            offset = window_start + len(window) - _CRC_BYTES - _MARKER_BYTES
            window, window_start = _read(file, offset, _WINDOW_BYTES), offset
        if next_marker < 0:
            return
        offset = window_start + next_marker - _CRC_BYTES


def _read(file: BinaryIO, offset: int, length: int) -> bytes:
    """Read ``length`` bytes at an offset, substituting zeros for sectors that the disk cannot read."""
    try:
        return os.pread(file.fileno(), length, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        if length <= _SECTOR_BYTES:
            return bytes(length)
    half = length // 2
    return _read(file, offset, half) + _read(file, offset + half, length - half)
