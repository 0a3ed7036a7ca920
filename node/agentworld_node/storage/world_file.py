"""The world database (``world.sqlite``): a node's blocks, receipts, snapshots and pins in one SQLite file.

The database is a content-addressed blob store with index tables on top. Blocks, batches, certificates, events and
snapshot chunks are all blobs. Every read verifies a blob against its content id, so it returns the requested bytes or
raises an error. Blobs that belong together, such as the parts of one block, are concatenated and compressed in one row
of the ``content`` table. The key of that row is called a *place*.

A block is committed once a single transaction has written its row, its receipts and its blobs to disk.

The database runs in WAL mode. A second connection serves reads, so that they do not wait for a commit. Automatic
checkpoints are off, and the owner calls ``checkpoint`` in the background. Other processes may read the database and add
pins while the node runs.

We do not use a custom log with separate blob files. It would write each block three times, and would need its own
handling of corruption, torn writes and repair.
"""

from __future__ import annotations

import contextlib
import itertools
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from compression import zstd
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

from agentworld_client.query.search_keys import SearchKeys
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.errors import NewerFormat, StateMismatch, TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.ids import is_hash
from agentworld_core.messages import Receipt
from agentworld_node.storage.errors import (
    BlobCorrupt,
    BlobNotFound,
    InvalidBlobHash,
    TooManyPins,
    WorldFileDamaged,
)
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.sqlite_file import SqliteFile

WORLD_DB = "world.sqlite"
"""The file name of the world database in a data directory."""
FORMAT = 2
"""The format version of the data directory, stored in the database's ``user_version``. Format 1 had no such file."""
FIRST = "first"
"""A key in the ``facts`` table: the height of the first block that this node has. All blocks from there to the tip are
stored, and any rows below it are waiting to be deleted."""
EXAMINED, EXAMINED_FIRST, EXAMINED_LAST = "examined", "examined_first", "examined_last"
"""Keys in the ``facts`` table: the end of the first range of heights that ``KeptSnapshots`` has examined, and both ends
of the second range."""
_APPLICATION_ID = 0x61775732
# A stored database of the same format may lack these tables and the trigger.
_ADDED_TABLES = (
    # Each blob of the kept snapshots, with the height of the latest one that has it. No manifest is shared, so every
    # kept snapshot has at least one row.
    "CREATE TABLE IF NOT EXISTS kept (hash BLOB PRIMARY KEY, height INTEGER NOT NULL) WITHOUT ROWID",
    "CREATE INDEX IF NOT EXISTS kept_at ON kept (height)",
    # The event index, which finds blocks without reading them. For each block, it has a ``fingerprint`` of every event
    # name (``kinds``), agent (``agents``) and changed row (``changes``). The tables are separate, so that a search of
    # the short rows does not have to read the long ones. A block may have no entry in any of them.
    "CREATE TABLE IF NOT EXISTS kinds (height INTEGER PRIMARY KEY, marks BLOB NOT NULL)",
    "CREATE TABLE IF NOT EXISTS agents (height INTEGER PRIMARY KEY, marks BLOB NOT NULL)",
    "CREATE TABLE IF NOT EXISTS changes (height INTEGER PRIMARY KEY, marks BLOB NOT NULL)",
    # A trigger covers every statement that deletes a block. An entry that stayed could hide the events of another
    # block at that height.
    """CREATE TRIGGER IF NOT EXISTS unindexed AFTER DELETE ON blocks BEGIN
        DELETE FROM kinds WHERE height = OLD.height;
        DELETE FROM agents WHERE height = OLD.height;
        DELETE FROM changes WHERE height = OLD.height;
    END""",
)
_INDEX_TABLES = ("kinds", "agents", "changes")
"""The table for each group of ``SearchKeys``."""
_MARK_BYTES = 3
_TABLES = (
    "CREATE TABLE facts (name TEXT PRIMARY KEY, value NOT NULL) WITHOUT ROWID",
    # The location of each blob: ``size`` bytes at offset ``start`` in the uncompressed content of a place.
    """CREATE TABLE blobs (
        hash BLOB PRIMARY KEY, place INTEGER NOT NULL, start INTEGER NOT NULL, size INTEGER NOT NULL
    ) WITHOUT ROWID""",
    # The blobs of a block share a row, which halves their size on disk. ``data`` is compressed with zstd if that makes
    # it shorter. ``sizes`` lists the length of each blob, so that all other large tables can be rebuilt from this one.
    "CREATE TABLE content (place INTEGER PRIMARY KEY, sizes TEXT NOT NULL, data BLOB NOT NULL)",
    # The reference count of each place. The trigger deletes the content together with its last blob.
    "CREATE TABLE shares (place INTEGER PRIMARY KEY, blobs INTEGER NOT NULL)",
    """CREATE TRIGGER removed AFTER DELETE ON blobs BEGIN
        UPDATE shares SET blobs = blobs - 1 WHERE place = OLD.place;
        DELETE FROM content WHERE place = (SELECT place FROM shares WHERE place = OLD.place AND blobs = 0);
        DELETE FROM shares WHERE place = OLD.place AND blobs = 0;
    END""",
    """CREATE TABLE blocks (
        height INTEGER PRIMARY KEY,
        hash BLOB NOT NULL,
        batch BLOB NOT NULL,
        certificate BLOB NOT NULL,
        term INTEGER NOT NULL,
        time_ms INTEGER NOT NULL,
        actions INTEGER NOT NULL,
        refusals INTEGER NOT NULL
    )""",
    # The block and the position of each action's receipt; see _PUT_RECEIPT.
    "CREATE TABLE receipts (action BLOB PRIMARY KEY, height INTEGER NOT NULL, position INTEGER NOT NULL) WITHOUT ROWID",
    "CREATE TABLE directories (epoch INTEGER PRIMARY KEY, hash BLOB NOT NULL, effective_height INTEGER NOT NULL)",
    # A node can start from a snapshot with ``whole`` set. The other snapshots are being deleted, or miss blobs.
    "CREATE TABLE snapshots (height INTEGER PRIMARY KEY, whole INTEGER NOT NULL)",
    # Revocations and equivocation evidence, in their signed encoding.
    "CREATE TABLE statements (kind TEXT NOT NULL, data BLOB NOT NULL, PRIMARY KEY (kind, data)) WITHOUT ROWID",
    """CREATE TABLE pins (
        hash BLOB PRIMARY KEY, kind TEXT NOT NULL, height INTEGER NOT NULL,
        note TEXT NOT NULL, added_ms INTEGER NOT NULL
    ) WITHOUT ROWID""",
    # Every blob that a pin protects, including the pinned blob itself.
    """CREATE TABLE pinned (
        hash BLOB NOT NULL, pin BLOB NOT NULL, kind TEXT NOT NULL, height INTEGER NOT NULL, PRIMARY KEY (hash, pin)
    ) WITHOUT ROWID""",
    "CREATE INDEX pinned_by ON pinned (pin)",
    *_ADDED_TABLES,
)
# Queries for the places on which the tables ``blobs``, ``shares`` and ``content`` disagree.
_INCONSISTENT_PLACES = (
    "SELECT place FROM (SELECT place, count(*) FROM blobs GROUP BY place EXCEPT SELECT place, blobs FROM shares)",
    "SELECT place FROM shares WHERE place NOT IN (SELECT place FROM blobs)",
    "SELECT place FROM shares WHERE place NOT IN (SELECT place FROM content)",
    "SELECT place FROM content WHERE place NOT IN (SELECT place FROM shares)",
)
_DELETE_BLOB = """
DELETE FROM blobs WHERE hash = ?
AND NOT EXISTS (SELECT 1 FROM pinned WHERE hash = blobs.hash)
AND NOT EXISTS (SELECT 1 FROM kept WHERE hash = blobs.hash)
"""
# An action can be in several blocks. Its first receipt is the valid one, in whichever order the blocks are stored. The
# exception is a later success: a refused action of an unregistered actor keeps its nonce, and clients must not be told
# that it failed once it has taken effect.
_PUT_RECEIPT = """
INSERT INTO receipts VALUES (?, ?, ?) ON CONFLICT (action) DO UPDATE
SET height = excluded.height, position = excluded.position
WHERE ? OR (excluded.height, excluded.position) < (receipts.height, receipts.position)
"""
MIN_COMPRESSED_BYTES = 160
"""Shorter content is not compressed. It consists mostly of hashes, keys and signatures, which do not compress."""
COMPRESSION_LEVEL = 1
"""The zstd level. Higher levels take twice as long and save only a few bytes."""
MAX_PINS = 10_000
MAX_PINNED_BLOBS = 10_000_000
_QUERY_BATCH_SIZE = 512  # keys or rows per statement; every SQLite version allows 999 parameters
_RECEIPTS_PER_STATEMENT = 32  # each smaller number takes an entry in the cache of 128 prepared statements
_SMALL_CONTENT_BYTES = 32 * 1024
_CACHE_KIB = 16 * 1024
_PAGE_BYTES = 4096
_WAL_LIMIT_BYTES = 64 * 1024 * 1024
_READER_WAIT_MS = 100  # how long a checkpoint waits for readers; enough for short queries


class BlockRow(NamedTuple):
    """The index row of a block: the content ids of its parts, and the numbers of its actions and refused actions."""

    height: int
    block_hash: str
    batch_hash: str
    certificate_hash: str
    term: int
    time_ms: int
    actions: int
    refusals: int


class DirectoryRow(NamedTuple):
    """The content id of an epoch's membership directory, and the height at which it becomes active."""

    epoch: int
    hash: str
    effective_height: int


class BlobEntry(NamedTuple):
    """The content id of a stored blob, and its uncompressed size in bytes."""

    blob_hash: str
    size: int


class BlobRef(NamedTuple):
    """A reference to a required blob, with its role (such as ``batch`` or ``chunk``) and the height of its block."""

    blob_hash: str
    kind: str
    height: int


class Pin(NamedTuple):
    """A blob that an administrator has protected from deletion, with its role, its block's height and a comment."""

    hash: str
    kind: str
    height: int
    note: str
    added_ms: int


class WorldFile(SqliteFile):
    """The SQLite database with a node's blobs, block index and pins. It is safe to use from several threads.

    Methods raise WorldFileDamaged if the file is corrupt, and otherwise StorageFull, StorageFailed or Busy.
    """

    name = "world file"
    busy_message = "another process is writing to the world database"
    busy_timeout_seconds = 10.0
    settings = (
        f"page_size={_PAGE_BYTES}",
        "auto_vacuum=INCREMENTAL",
        "journal_mode=WAL",
        "wal_autocheckpoint=0",  # ``checkpoint`` runs in the background, so no commit has to wait for one
        f"journal_size_limit={_WAL_LIMIT_BYTES}",  # the WAL can grow much larger during a long read by another process
        f"cache_size=-{_CACHE_KIB}",
    )

    def __init__(self, path: Path, *, uri: str = "", settings: Sequence[str] = (), files: FileSystem = LOCAL_FILES):
        """Open or create the database at ``path``.

        ``uri`` overrides the SQLite URI, and ``settings`` the class's PRAGMA settings. Read-only and temporary
        databases use both.
        """
        self._reader: sqlite3.Connection | None = None
        self._reader_lock = threading.RLock()
        self._writer_thread = 0  # the id of the thread that is in a transaction, or 0
        self._synchronous = ""
        self.is_damaged = False
        self.on_damaged: Callable[[WorldFileDamaged], object] = lambda _error: None
        """Called, from any thread, when a part of the database turns out to be unreadable."""
        self.uncheckpointed_bytes = 0
        """An estimate of the bytes that were written to the WAL since the last checkpoint."""
        self._checkpoint_lock = threading.Lock()  # acquired before the connection's lock
        self._checkpointed_version = 0  # the data version at the end of the last checkpoint
        self._is_checkpoint_complete = False
        super().__init__(path, uri=uri, settings=settings, files=files)
        if not uri:
            if not all(map(self._schema_has, ("kept", "unindexed", *_INDEX_TABLES))):
                with self.transaction() as connection:
                    for statement in _ADDED_TABLES:
                        connection.execute(statement)
            # With a connection of their own, reads do not wait while a write is being synced.
            with self._translate_errors():
                self._reader = self._connect(timeout_seconds=0)
            self._checkpointed_version = self._data_version()

    def _schema_has(self, name: str) -> bool:
        """Return whether there is a table or a trigger of this name."""
        return bool(self._rows("SELECT 1 FROM sqlite_master WHERE name = ?", name))

    def _prepare(self) -> None:
        version = self._create_or_check(_TABLES, application_id=_APPLICATION_ID, version=FORMAT)
        if version > FORMAT:
            raise NewerFormat("the data directory", version, known=FORMAT, field=str(self._path))

    @property
    def data_dir(self) -> Path:
        """The data directory that contains the database."""
        return self._path.parent

    def check_integrity(self) -> None:
        """Check the structure of the whole database. Raises WorldFileDamaged if any part is corrupt."""
        for check in self.integrity_checks():
            check()

    def integrity_checks(self) -> list[Callable[[], None]]:
        """Return the steps of the full integrity check, so that a caller can report progress and resume."""
        return [self._check_structure, *(partial(self._check_places, query) for query in _INCONSISTENT_PLACES)]

    def _check_structure(self) -> None:
        with self._use_connection():
            self._run_integrity_check()

    def _check_places(self, query: str) -> None:
        with self._use_connection() as connection:
            if row := connection.execute(f"{query} LIMIT 1").fetchone():
                raise self._damage_error(f"its tables are inconsistent for the blobs at position {row[0]}")

    def _damage_error(self, reason: str) -> WorldFileDamaged:
        error = WorldFileDamaged(reason, file=self._path)
        self.is_damaged = True
        self.on_damaged(error)
        return error

    def close(self) -> None:
        """Close both connections. This may be called more than once."""
        # A checkpoint has a third connection. If that closed last, it would delete the WAL while the caller moves it.
        with self._checkpoint_lock, self._reader_lock:
            if self._reader is not None:
                self._reader.close()
        super().close()

    def transaction(self, *, durable: bool = True) -> AbstractContextManager[sqlite3.Connection]:
        """Return a context manager that runs its block in one transaction. A nested call joins the outer one.

        The transaction is on disk when the block ends. With ``durable=False``, the commit is not synced, and only
        becomes durable with the next durable transaction.
        """
        return (
            nullcontext(self._connection)
            if self._writer_thread == threading.get_ident()
            else self._outer_transaction(durable=durable)
        )

    @contextmanager
    def _outer_transaction(self, *, durable: bool) -> Iterator[sqlite3.Connection]:
        with self._lock:
            self._set_synchronous(self._files.synchronous if durable else "NORMAL")
            with self._transaction() as connection:
                changes_before = connection.total_changes
                self._writer_thread = threading.get_ident()
                try:
                    yield connection
                finally:
                    self._writer_thread = 0
                    # Most keys are hashes, so each changed row is usually on a different page.
                    self.uncheckpointed_bytes += (connection.total_changes - changes_before) * _PAGE_BYTES

    def _set_synchronous(self, level: str) -> None:
        if self._synchronous != level:
            with self._use_connection() as connection:
                connection.execute(f"PRAGMA synchronous={level}")
            self._synchronous = level

    def _rows(self, query: str, *values: object) -> list[Any]:
        """Run a query on the read connection. Inside a transaction, use the write connection, to see its changes."""
        if self._reader is None or self._writer_thread == threading.get_ident():
            return super()._rows(query, *values)
        with self._reader_lock, self._translate_errors():
            return self._reader.execute(query, values).fetchall()

    def _write(self, statement: str, rows: Iterable[Sequence[object]]) -> int:
        """Execute a statement once for each row of parameters, and return the number of changed rows."""
        with self.transaction() as connection:
            return connection.executemany(statement, rows).rowcount

    @contextmanager
    def raw_connection(self) -> Iterator[sqlite3.Connection]:
        """Yield the write connection with its lock held, for maintenance code that runs its own SQL."""
        with self._use_connection() as connection:
            yield connection

    # Checkpoints and disk space

    def checkpoint(self) -> None:
        """Copy the WAL into the database file, mostly without blocking writers.

        The WAL is then reset, unless another process is still reading from it.
        """
        self.uncheckpointed_bytes = 0
        if self._reader is None:  # a temporary database has no WAL
            return
        # SQLite up to 3.51.2 can lose commits if a checkpoint starts on a WAL that is already fully checkpointed while
        # another connection commits (the "WAL-reset bug"). Checkpoints therefore never overlap, and one runs
        # concurrently with the writer only if the WAL has new pages.
        with self._checkpoint_lock, self._translate_errors():
            has_new_pages = self._data_version() != self._checkpointed_version
            if self._is_checkpoint_complete and not has_new_pages:
                return
            with contextlib.closing(self._connect(timeout_seconds=_READER_WAIT_MS / 1000)) as connection:
                if has_new_pages:
                    self._checkpointed_version = self._data_version()
                    self._is_checkpoint_complete = False
                    connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
                # SQLite reuses the WAL's space only once all of it is checkpointed and no connection is using it. That
                # reuse lets us delete blobs even on a full disk. This second pass is short, and it blocks our writers,
                # because under constant writes it would hardly ever catch up.
                with self._lock:
                    self._checkpointed_version = self._data_version()
                    is_blocked, _, _ = connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchone()
                    self._is_checkpoint_complete = not is_blocked

    def truncate_wal(self) -> bool:
        self.checkpoint()  # does most of the work without blocking this process's queries
        with self._checkpoint_lock, self._lock, self._reader_lock:
            return super().truncate_wal()

    def _data_version(self) -> int:
        """Return a number that changes with every commit that writes a page, in this process or in another."""
        return int(self._rows("PRAGMA data_version")[0][0])

    @property
    def total_bytes(self) -> int:
        """The size that the database file has after the next checkpoint."""
        return self._pages()[0] * _PAGE_BYTES

    @property
    def used_bytes(self) -> int:
        """The size of the database in bytes, excluding its free pages."""
        pages, free = self._pages()
        return (pages - free) * _PAGE_BYTES

    @property
    def free_fraction(self) -> float:
        """The fraction of the database's pages that are free, from 0 to 1."""
        pages, free = self._pages()
        return free / max(1, pages)

    def _pages(self) -> tuple[int, int]:
        """Return the total number of pages in the database, and the number of free pages."""
        ((pages, free),) = self._rows("SELECT page_count, freelist_count FROM pragma_page_count, pragma_freelist_count")
        return pages, free

    def shrink(self, *, pages: int) -> None:
        """Return up to ``pages`` free pages to the file system, with an incremental vacuum."""
        with self.transaction() as connection:
            for _ in range(pages):  # Python runs only the first step of a pragma, which frees one page
                connection.execute("PRAGMA incremental_vacuum(1)")
            self.uncheckpointed_bytes += pages * _PAGE_BYTES

    # Rows that are copied from other databases, and may have gaps

    def insert(self, table: str, rows: Iterable[Sequence[object]]) -> None:
        """Insert raw rows into a table, skipping each row whose key exists already."""
        columns = self._rows("SELECT count(*) FROM pragma_table_info(?)", table)[0][0]
        self._write(f"INSERT OR IGNORE INTO {table} VALUES ({','.join('?' * columns)})", rows)  # noqa: S608

    def spans(self) -> list[tuple[int, int]]:
        """Return the first and last height of each contiguous range of stored blocks, highest range first."""
        query = "SELECT height FROM blocks WHERE height {} 1 NOT IN (SELECT height FROM blocks) ORDER BY height DESC"
        firsts, lasts = (self._rows(query.format(sign)) for sign in "-+")
        return [(first, last) for (first,), (last,) in zip(firsts, lasts, strict=True)]

    def delete_incomplete_blocks(self, first: int, last: int) -> None:
        """Delete the rows of blocks in a range of heights whose block, batch or certificate blob is missing."""
        for part in ("hash", "batch", "certificate"):
            is_missing = f"{part} NOT IN (SELECT hash FROM blobs)"  # noqa: S608
            self._write(f"DELETE FROM blocks WHERE height BETWEEN ? AND ? AND {is_missing}", [(first, last)])  # noqa: S608

    def truncate_above(self, height: int) -> None:
        """Delete the rows of all blocks, receipts and snapshots above a height. Their blobs are kept."""
        with self.transaction():
            for table in ("blocks", "receipts", "snapshots"):
                self._write(f"DELETE FROM {table} WHERE height > ?", [(height,)])  # noqa: S608
            if previous := self.kept_before(height):  # it may share chunks with the later ones
                self._write("UPDATE kept SET height = ? WHERE height > ?", [(previous, height)])
            self._write("DELETE FROM kept WHERE height > ?", [(height,)])
            self.forget_examined()

    # Facts (the node's own key-value metadata) and signed statements

    def fact(self, name: str) -> Any:
        """Return the value of a metadata key in the ``facts`` table, or None if it is not set."""
        rows = self._rows("SELECT value FROM facts WHERE name = ?", name)
        return rows[0][0] if rows else None

    def set_facts(self, **facts: str | int) -> None:
        """Set metadata keys in the ``facts`` table, replacing their previous values."""
        self._write("INSERT OR REPLACE INTO facts VALUES (?, ?)", facts.items())

    def statements(self, kind: str) -> list[bytes]:
        """Return the encoded signed statements of a kind: revocations or equivocation evidence."""
        return [data for (data,) in self._rows("SELECT data FROM statements WHERE kind = ?", kind)]

    def put_statement(self, kind: str, data: bytes) -> None:
        """Store an encoded revocation or piece of evidence permanently. A duplicate is ignored."""
        self._write("INSERT OR IGNORE INTO statements VALUES (?, ?)", [(kind, data)])

    # Blobs

    def put(self, items: Iterable[bytes], *, together: bool = False, durable: bool = True) -> list[str]:
        """Store blobs in one transaction, and return their content ids in order.

        A blob that is already stored is skipped, or replaced if it is corrupt. With ``together``, the new blobs are
        compressed as one row, which saves space for blobs that are read and deleted together. Raises TooLarge if a blob
        exceeds the size limit.
        """
        identified = [(content_id(data), data) for data in items]
        blobs = dict(identified)
        if (largest := max(map(len, blobs.values()), default=0)) > MAX_BLOB_BYTES:
            raise TooLarge(f"must be at most {MAX_BLOB_BYTES} bytes", field="blob", value=largest)
        with self.transaction(durable=durable):
            new_ids = self.missing(blobs)
            if len(new_ids) < len(blobs) and (damaged := self.missing_or_corrupt(blobs.keys() - new_ids)):
                self.delete_for_rewrite(damaged)
                new_ids += damaged
            if new_ids:
                self.put_groups([new_ids] if together else [[item] for item in new_ids], blobs)
        return [blob_hash for blob_hash, _ in identified]

    def put_groups(self, groups: Iterable[Sequence[str]], data: Mapping[str, bytes]) -> None:
        """Store groups of blobs, compressing each group together as one row of the ``content`` table.

        ``groups`` lists content ids, and ``data`` maps them to their bytes. None of the blobs may be stored already.
        """
        content, shares, blobs = [], [], []
        with self.transaction() as connection:
            ((last_place,),) = connection.execute("SELECT COALESCE(MAX(place), 0) FROM content")
            for place, group in enumerate(filter(None, groups), last_place + 1):
                plain = b"".join(data[blob_hash] for blob_hash in group)
                compressed = zstd.compress(plain, COMPRESSION_LEVEL) if len(plain) >= MIN_COMPRESSED_BYTES else plain
                content.append(
                    (place, " ".join(str(len(data[blob_hash])) for blob_hash in group), min(plain, compressed, key=len))
                )
                shares.append((place, len(group)))
                start = 0
                for blob_hash in group:
                    blobs.append((bytes.fromhex(blob_hash), place, start, len(data[blob_hash])))
                    start += len(data[blob_hash])
            self.uncheckpointed_bytes += sum(len(stored) for _, _, stored in content)
            connection.executemany("INSERT INTO content VALUES (?, ?, ?)", content)
            connection.executemany("INSERT INTO shares VALUES (?, ?)", shares)
            # Inserting many rows is much faster in key order.
            connection.executemany("INSERT INTO blobs VALUES (?, ?, ?, ?)", sorted(blobs))

    def get(self, blob_hash: str) -> bytes:
        """Return a blob. Raises BlobNotFound if it is missing, and BlobCorrupt if it does not match its content id."""
        query = "SELECT start, size, sizes, data FROM blobs JOIN content USING (place) WHERE hash = ?"
        for start, size, sizes, data in self._rows(query, _key(blob_hash)):
            blob = (_decompress(sizes, data) or b"")[start : start + size]
            if content_id(blob) != blob_hash:
                raise BlobCorrupt(blob_hash)
            return blob
        raise BlobNotFound(blob_hash)

    def get_all(self, blob_hashes: Sequence[str]) -> list[bytes]:
        """Return the blobs with these content ids, in order. Raises BlobNotFound or BlobCorrupt."""
        results = zip(blob_hashes, self.get_each(blob_hashes), strict=True)
        return [self.get(blob_hash) if data is None else data for blob_hash, data in results]

    def get_each(self, blob_hashes: Iterable[str]) -> Iterator[bytes | None]:
        """Yield the blob for each content id in order, or None if it is missing or corrupt.

        Consecutive blobs in the same content row share one read. Only one content row is in memory at a time.
        """
        wanted = list(blob_hashes)
        places = self._locate_blobs(wanted)
        loaded_place, plain = 0, b""
        for blob_hash in wanted:
            if blob_hash not in places:
                yield None
                continue
            place, start, size = places[blob_hash]
            if place != loaded_place:
                loaded_place, plain = place, self._content(place) or b""
            data = plain[start : start + size]
            # On a mismatch, read the blob again: another thread may have moved it to a different place meanwhile.
            yield data if content_id(data) == blob_hash else self._get_or_none(blob_hash)

    def get_small(self, blob_hashes: Iterable[str], contents: dict[int, bytes]) -> dict[str, bytes]:
        """Return those of many blobs that are intact and in small content rows, by content id, with few queries.

        ``contents`` caches the uncompressed rows between calls. The caller reads all other blobs with ``get``.
        """
        places = self._locate_blobs(blob_hashes)
        uncached = {place for place, _, _ in places.values()} - contents.keys()
        query = f"SELECT place, sizes, data FROM content WHERE length(data) <= {_SMALL_CONTENT_BYTES} AND place"  # noqa: S608
        for place, sizes, data in self._rows_for_keys(query, uncached):
            if len(plain := _decompress(sizes, data) or b"") <= _SMALL_CONTENT_BYTES:
                contents[place] = plain
        blobs = {name: contents.get(place, b"")[start : start + size] for name, (place, start, size) in places.items()}
        return {blob_hash: data for blob_hash, data in blobs.items() if content_id(data) == blob_hash}

    def _locate_blobs(self, blob_hashes: Iterable[str]) -> dict[str, tuple[int, int, int]]:
        """Return the place, offset and size of each of these blobs that is stored."""
        rows = self._rows_for_keys("SELECT hash, place, start, size FROM blobs WHERE hash", map(_key, blob_hashes))
        return {key.hex(): (place, start, size) for key, place, start, size in rows}

    def _get_or_none(self, blob_hash: str) -> bytes | None:
        try:
            return self.get(blob_hash)
        except BlobNotFound, BlobCorrupt:
            return None

    def _content(self, place: int) -> bytes | None:
        """Return the uncompressed data of a content row, or None if the row is missing or cannot be decompressed."""
        rows = self._rows("SELECT sizes, data FROM content WHERE place = ?", place)
        return _decompress(*rows[0]) if rows else None

    def missing_or_corrupt(self, blob_hashes: Iterable[str]) -> list[str]:
        """Read the given blobs, and return the content ids of the missing and corrupt ones, without duplicates."""
        wanted = list(dict.fromkeys(blob_hashes))
        return [item for item, data in zip(wanted, self.get_each(wanted), strict=True) if data is None]

    def scan_for_corruption(self) -> Iterator[str]:
        """Read all blobs in storage order, and yield the content ids of the corrupt ones."""
        with self._translate_errors():
            rows = self._connection.execute("SELECT place, hash, start, size FROM blobs ORDER BY place")
            for place, group in itertools.groupby(rows, key=itemgetter(0)):
                plain = self._content(place) or b""
                for _, key, start, size in group:
                    if content_id(plain[start : start + size]) != key.hex():
                        yield key.hex()

    def has(self, *blob_hashes: str) -> bool:
        """Return whether all of these blobs are stored. This does not read them, so they may still be corrupt."""
        return not self.missing(blob_hashes)

    def missing(self, blob_hashes: Iterable[str]) -> list[str]:
        """Return the content ids that are not stored, without duplicates. This does not read any blob."""
        wanted = list(dict.fromkeys(blob_hashes))
        rows = self._rows_for_keys("SELECT hash FROM blobs WHERE hash", map(_key, wanted))
        stored = {key.hex() for (key,) in rows}
        return [item for item in wanted if item not in stored]

    def _rows_for_keys(self, query: str, keys: Iterable[bytes | int]) -> Iterator[tuple[Any, ...]]:
        """Yield the rows of ``query IN (keys)``, splitting the keys over as many statements as necessary."""
        wanted = list(keys)
        for start in range(0, len(wanted), _QUERY_BATCH_SIZE):
            batch = wanted[start : start + _QUERY_BATCH_SIZE]
            yield from self._rows(f"{query} IN ({','.join('?' * len(batch))})", *batch)

    def delete(self, blob_hashes: Iterable[str]) -> int:
        """Delete the given blobs, except for pinned and kept ones, and return the number of deleted blobs."""
        return self._write(_DELETE_BLOB, ((_key(item),) for item in blob_hashes))

    def delete_for_rewrite(self, blob_hashes: Iterable[str]) -> None:
        """Delete blobs even if they are pinned. The caller must store them again in the same transaction."""
        self._write("DELETE FROM blobs WHERE hash = ?", ((_key(item),) for item in blob_hashes))

    def blobs(self, after: str = "") -> Iterator[BlobEntry]:
        """Yield the content id and size of every blob with a greater id than ``after``, sorted by id.

        A blob that is stored or deleted during the iteration may or may not be included.
        """
        last = bytes.fromhex(after)
        while rows := self._rows(
            "SELECT hash, size FROM blobs WHERE hash > ? ORDER BY hash LIMIT ?", last, _QUERY_BATCH_SIZE
        ):
            yield from (BlobEntry(key.hex(), size) for key, size in rows)
            last = rows[-1][0]

    def blobs_between(self, low: bytes, high: bytes, *, limit: int) -> list[str]:
        """Return up to ``limit`` content ids from ``low`` to ``high``, inclusive."""
        rows = self._rows("SELECT hash FROM blobs WHERE hash BETWEEN ? AND ? LIMIT ?", low, high, limit)
        return [key.hex() for (key,) in rows]

    # Blocks

    def put_block(self, row: BlockRow, receipts: Iterable[Receipt]) -> None:
        """Store the index row of a block, and the height and position of each of its receipts."""
        with self.transaction():
            values = (row.height, *map(bytes.fromhex, row[1:4]), *row[4:])
            self._write("INSERT OR REPLACE INTO blocks VALUES (?, ?, ?, ?, ?, ?, ?, ?)", [values])
            locations = [(bytes.fromhex(item.action_id), row.height, item.position, item.ok) for item in receipts]
            locations.sort()
            if self._insert_new_receipts([location[:3] for location in locations]) < len(locations):
                self._write(_PUT_RECEIPT, locations)

    def _insert_new_receipts(self, rows: Sequence[tuple[bytes, int, int]]) -> int:
        """Insert the locations of the actions that have none yet, and return their number.

        Each statement releases the GIL, and a busy node takes long to return it. One statement therefore has many rows.
        """
        size = min(len(rows), _RECEIPTS_PER_STATEMENT) or 1
        padded = [*rows, *rows[: -len(rows) % size]]  # the repeated rows are ignored
        groups = ([*itertools.chain(*padded[start : start + size])] for start in range(0, len(padded), size))
        return self._write(f"INSERT OR IGNORE INTO receipts VALUES {','.join(['(?, ?, ?)'] * size)}", groups)  # noqa: S608

    def block_at(self, height: int) -> BlockRow | None:
        """Return the row of the block at a height, or None if it is not stored."""
        return self._block("WHERE height = ?", height)

    def lowest(self) -> BlockRow | None:
        """Return the row of the lowest stored block, or None if there are no blocks."""
        return self._block("ORDER BY height LIMIT 1")

    def tip(self) -> BlockRow | None:
        """Return the row of the highest stored block, or None if there are no blocks."""
        return self._block("ORDER BY height DESC LIMIT 1")

    def blocks(self, start: int, end: int = sys.maxsize) -> Iterator[BlockRow]:
        """Yield the rows of the blocks from height ``start`` up to ``end``, exclusive."""
        query = "SELECT * FROM blocks WHERE height >= ? AND height < ? ORDER BY height LIMIT ?"
        while start < end and (rows := self._rows(query, start, end, _QUERY_BATCH_SIZE)):
            yield from map(_block_row, rows)
            start = rows[-1][0] + 1

    def blocks_at(self, heights: Iterable[int]) -> list[BlockRow]:
        """Return the rows of the stored blocks at these heights, in ascending order."""
        return sorted(map(_block_row, self._rows_for_keys("SELECT * FROM blocks WHERE height", heights)))

    def _block(self, clause: str, *values: object) -> BlockRow | None:
        rows = self._rows(f"SELECT * FROM blocks {clause}", *values)  # noqa: S608
        return _block_row(rows[0]) if rows else None

    def count_actions(self, start: int, end: int) -> tuple[int, int]:
        """Return the numbers of actions and of refused actions from height ``start`` up to ``end``, exclusive."""
        query = (
            "SELECT COALESCE(SUM(actions), 0), COALESCE(SUM(refusals), 0) FROM blocks WHERE height >= ? AND height < ?"
        )
        ((actions, refusals),) = self._rows(query, start, end)
        return actions, refusals

    def block_bytes(self, start: int, end: int) -> int:
        """Return the uncompressed size of the blocks from height ``start`` up to ``end``, exclusive, with results."""
        query = (
            "SELECT sizes FROM blocks JOIN blobs USING (hash) JOIN content USING (place) "
            "WHERE height >= ? AND height < ?"
        )
        rows = self._rows(query, start, end)
        return sum(int(size) for (sizes,) in rows for size in sizes.split() if size.isdecimal())

    def remove_block(self, height: int, action_ids: Iterable[str]) -> None:
        """Delete the index rows of the block at a height, but not its blobs.

        ``action_ids`` lists the block's actions. Their receipt rows are deleted only if they point to this block.
        """
        with self.transaction():
            rows = ((bytes.fromhex(action_id), height) for action_id in action_ids)
            self._write("DELETE FROM receipts WHERE action = ? AND height = ?", rows)
            self._write("DELETE FROM blocks WHERE height = ?", [(height,)])

    def index_events(self, entries: Sequence[tuple[int, SearchKeys]]) -> None:
        """Add blocks to the event index. Each entry is a height, with the keys of that block."""
        with self.transaction(durable=False):
            for group, table in enumerate(_INDEX_TABLES):
                rows = [(b"".join(set(map(fingerprint, keys[group]))), height) for height, keys in entries]
                # The block may have been pruned since it was read.
                self._write(f"INSERT OR REPLACE INTO {table} SELECT height, ? FROM blocks WHERE height = ?", rows)  # noqa: S608

    def index_omits(self, height: int, keys: SearchKeys) -> bool:
        """Return whether the block at a height has an entry in the event index that lacks one of these keys."""
        for table, names in zip(_INDEX_TABLES, keys, strict=True):
            if not self._has_index_table(table):
                continue
            for (marks,) in self._rows(f"SELECT CAST(marks AS BLOB) FROM {table} WHERE height = ?", height):  # noqa: S608
                listed = {marks[start : start + _MARK_BYTES] for start in range(0, len(marks), _MARK_BYTES)}
                if not listed.issuperset(map(fingerprint, names)):
                    return True
        return False

    def _has_index_table(self, table: str) -> bool:
        """Return whether a table of the event index exists. A read-only database of an earlier release may lack it."""
        return self._reader is not None or self._schema_has(table)

    def unindexed_heights(self, start: int, end: int, *, limit: int) -> list[int]:
        """Return up to ``limit`` heights in the range ``[start, end)`` whose blocks lack an entry in the index."""
        joins = " ".join(f"LEFT JOIN {table} USING (height)" for table in _INDEX_TABLES)
        is_missing = " OR ".join(f"{table}.height IS NULL" for table in _INDEX_TABLES)
        return self._select_heights(joins, [is_missing], start, end, limit)

    def heights_with(self, keys: SearchKeys, start: int, end: int, *, limit: int) -> list[int]:
        """Return up to ``limit`` heights in the range ``[start, end)`` that may have events matching ``keys``.

        The result can include false positives: the event index stores only short hashes of the keys, and a block
        without an index entry always matches.
        """
        joins, conditions, fingerprints = list[str](), list[str](), list[bytes]()
        for table, names in zip(_INDEX_TABLES, keys, strict=True):
            if names and self._has_index_table(table):
                joins.append(f"LEFT JOIN {table} USING (height)")
                has_mark = f"instr(CAST({table}.marks AS BLOB), ?)"  # one flipped bit makes a blob a text
                conditions.append(" OR ".join([f"{table}.marks IS NULL", *[has_mark] * len(names)]))
                fingerprints += map(fingerprint, names)
        return self._select_heights(" ".join(joins), conditions, start, end, *fingerprints, limit)

    def _select_heights(self, joins: str, conditions: Sequence[str], *values: object) -> list[int]:
        where = " AND ".join(["height >= ? AND height < ?", *(f"({condition})" for condition in conditions)])
        query = f"SELECT height FROM blocks {joins} WHERE {where} ORDER BY height LIMIT ?"  # noqa: S608
        return [height for (height,) in self._rows(query, *values)]

    def count_blocks(self, start: int, end: int) -> int:
        """Return the number of stored blocks from height ``start`` up to ``end``, exclusive."""
        return int(self._rows("SELECT count(*) FROM blocks WHERE height >= ? AND height < ?", start, end)[0][0])

    def locate_actions(self, action_ids: Iterable[str]) -> dict[str, tuple[int, int]]:
        """Return the height and batch position of each executed action, by action id. Unknown actions are omitted."""
        rows = self._rows_for_keys("SELECT action, height, position FROM receipts WHERE action", map(_key, action_ids))
        return {action.hex(): (height, position) for action, height, position in rows}

    def actions_between(self, low: bytes, high: bytes, *, heights: range, limit: int) -> list[str]:
        """Return up to ``limit`` action ids from ``low`` to ``high``, inclusive, that were executed at ``heights``."""
        query = "SELECT action FROM receipts WHERE action BETWEEN ? AND ? AND height >= ? AND height < ? LIMIT ?"
        return [action.hex() for (action,) in self._rows(query, low, high, heights.start, heights.stop, limit)]

    # Membership directories and snapshots

    def put_directory(self, row: DirectoryRow) -> None:
        """Record the membership directory of an epoch. Raises StateMismatch if the epoch has a different one."""
        with self.transaction():
            existing = next(iter(self.directories(row.epoch)), row)
            if existing != row:
                raise StateMismatch(
                    f"a different membership directory is already stored for epoch {row.epoch}",
                    field="directory",
                    value=row.hash,
                )
            self._write("INSERT OR IGNORE INTO directories VALUES (?, ?, ?)", [(row.epoch, _key(row.hash), row[2])])

    def directories(self, epoch: int | None = None) -> list[DirectoryRow]:
        """Return the rows of the membership directories after the genesis, oldest first, or only that of ``epoch``."""
        if epoch is None:
            rows = self._rows("SELECT * FROM directories ORDER BY epoch")
        else:
            rows = self._rows("SELECT * FROM directories WHERE epoch = ?", epoch)
        return [DirectoryRow(epoch, key.hex(), height) for epoch, key, height in rows]

    def put_snapshot(self, height: int, *, complete: bool = True) -> None:
        """Record that the snapshot at a height is complete, or with ``complete=False`` that it is being deleted."""
        self._write("INSERT OR REPLACE INTO snapshots VALUES (?, ?)", [(height, complete)])

    def snapshots(self, *, complete: bool = True) -> list[int]:
        """Return the heights of the recent snapshots in ascending order, or with ``complete=False`` expired ones."""
        return [
            height for (height,) in self._rows("SELECT height FROM snapshots WHERE whole = ? ORDER BY height", complete)
        ]

    def delete_snapshot_row(self, height: int) -> None:
        """Delete the row of a snapshot. The caller deletes its blobs."""
        self._write("DELETE FROM snapshots WHERE height = ?", [(height,)])

    def snapshot_before(self, height: int) -> int:
        """Return the height of the latest recent or kept snapshot at or below ``height``, or 0."""
        ((recent,),) = self._rows("SELECT max(height) FROM snapshots WHERE whole AND height <= ?", height)
        return max(recent or 0, self.kept_before(height))

    def kept_before(self, height: int) -> int:
        """Return the height of the latest kept snapshot at or below ``height``, or 0."""
        if not self._schema_has("kept"):  # a read-only database of an earlier release
            return 0
        return self._rows("SELECT max(height) FROM kept WHERE height <= ?", height)[0][0] or 0

    def keep_blobs(self, height: int, blob_hashes: Iterable[str]) -> None:
        """Record the manifest and chunks of a kept snapshot, which protects them from deletion."""
        statement = "INSERT INTO kept VALUES (?, ?) ON CONFLICT (hash) DO UPDATE SET height = max(height, ?)"
        self._write(statement, ((_key(item), height, height) for item in blob_hashes))

    def release_blobs(self, blob_hashes: Iterable[str]) -> None:
        """Undo ``keep_blobs``. The caller deletes the blobs."""
        self._write("DELETE FROM kept WHERE hash = ?", ((_key(item),) for item in blob_hashes))

    def kept_blobs(self, start: int, end: int, *, limit: int = -1) -> list[str]:
        """Return the blobs whose latest kept snapshot is at a height from ``start`` up to ``end``, exclusive."""
        rows = self._rows("SELECT hash FROM kept WHERE height >= ? AND height < ? LIMIT ?", start, end, limit)
        return [key.hex() for (key,) in rows]

    def kept_heights(self, blob_hashes: Iterable[str]) -> dict[str, int]:
        """Return the height of the latest kept snapshot that has each blob. Other blobs are omitted."""
        rows = self._rows_for_keys("SELECT hash, height FROM kept WHERE hash", map(_key, blob_hashes))
        return {key.hex(): height for key, height in rows}

    def forget_examined(self) -> None:
        """Make the node look for missing kept snapshots again, once it has all blocks."""
        self._write("DELETE FROM facts WHERE name = ?", [(EXAMINED,), (EXAMINED_FIRST,), (EXAMINED_LAST,)])

    # Pins

    def pin(self, pin: Pin, links: Iterable[BlobRef]) -> int:
        """Store a pin that protects the blobs in ``links`` from deletion, and return the number of these blobs.

        An earlier pin of the same blob is replaced. Raises TooManyPins if the number of pins or of protected blobs
        would exceed its limit.
        """
        with self.transaction():
            self.unpin(pin.hash)
            key = _key(pin.hash)
            self._write("INSERT INTO pins VALUES (?, ?, ?, ?, ?)", [(key, *pin[1:])])
            rows = ((_key(link.blob_hash), key, link.kind, link.height) for link in links)
            self._write("INSERT OR IGNORE INTO pinned VALUES (?, ?, ?, ?)", rows)
            for table, limit in (("pins", MAX_PINS), ("pinned", MAX_PINNED_BLOBS)):
                if self._rows(f"SELECT count(*) FROM {table}")[0][0] > limit:  # noqa: S608
                    raise TooManyPins(
                        f"the limit of {limit} {'pins' if table == 'pins' else 'pinned blobs'} would be exceeded",
                        field="pins",
                        remedy="remove a pin first",
                    )
            return self.count_pinned(pin.hash)

    def unpin(self, blob_hash: str) -> None:
        """Delete a pin. The blobs that no other pin protects can then be deleted."""
        with self.transaction():
            self._write("DELETE FROM pinned WHERE pin = ?", [(_key(blob_hash),)])
            self._write("DELETE FROM pins WHERE hash = ?", [(_key(blob_hash),)])

    def pins(self) -> list[Pin]:
        """Return all pins, with which administrators protect blobs from deletion, sorted by content id."""
        return [Pin(key.hex(), *rest) for key, *rest in self._rows("SELECT * FROM pins ORDER BY hash")]

    def pinned(self) -> Iterator[BlobRef]:
        """Yield every blob that a pin protects, once each, sorted by content id."""
        last = b""
        query = "SELECT hash, kind, height FROM pinned WHERE hash > ? GROUP BY hash ORDER BY hash LIMIT ?"
        while rows := self._rows(query, last, _QUERY_BATCH_SIZE):
            yield from (BlobRef(key.hex(), kind, height) for key, kind, height in rows)
            last = rows[-1][0]

    def count_pinned(self, blob_hash: str) -> int:
        """Return the number of blobs that a pin protects."""
        return int(self._rows("SELECT count(*) FROM pinned WHERE pin = ?", _key(blob_hash))[0][0])


def _block_row(row: Sequence[Any]) -> BlockRow:
    height, block, batch, certificate, *rest = row
    return BlockRow(height, block.hex(), batch.hex(), certificate.hex(), *rest)


def fingerprint(key: str) -> bytes:
    """Return the three-byte hash that represents a key in the event index.

    Collisions are rare, and only cause false positives.
    """
    return crc32(key.encode()).to_bytes(4, "big")[-_MARK_BYTES:]


def _key(blob_hash: str) -> bytes:
    """Convert a content id to its binary database key. Raises InvalidBlobHash if it is malformed."""
    if not is_hash(blob_hash):
        remedy = "use 64 lowercase hexadecimal digits"
        raise InvalidBlobHash("is not a valid content ID", field="blob_hash", value=blob_hash, remedy=remedy)
    return bytes.fromhex(blob_hash)


def split_content(sizes: str, data: bytes) -> list[bytes]:
    """Split a row of the ``content`` table into its blobs. Return an empty list if it cannot be decompressed."""
    plain = _decompress(sizes, data)
    if plain is None:
        return []
    ends = itertools.accumulate(map(int, sizes.split()))
    return [plain[begin:end] for begin, end in itertools.pairwise([0, *ends])]


def _decompress(sizes: str, data: bytes) -> bytes | None:
    """Return the uncompressed data of a content row, or None if it is damaged.

    The data is compressed exactly if its length differs from the sum of ``sizes``.
    """
    try:
        return data if len(data) == sum(map(int, sizes.split())) else zstd.decompress(data)
    except ValueError, zstd.ZstdError:
        return None
