"""Everything that a node keeps of its world, in one SQLite file.

A block is committed when one transaction has brought its row, its receipts and its blobs to the disk. All content is
stored under its content id, so whatever comes back is what was asked for, or an error. Another process may read
meanwhile, and pin what must stay.
"""

from __future__ import annotations

import contextlib
import itertools
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

from agentworld_client.events import EventKeys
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

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

WORLD = "world.sqlite"
"""Its name in a data folder."""
FORMAT = 2
"""Of the data folder: in the file's ``user_version``. Format 1 had no such file."""
_APPLICATION_ID = 0x61775732
_NOTES = (
    # By what the events of a block are found without reading it: ``mark_of`` each of their names and of their agents.
    # These are tables of their own, as a long row would be read for the short one. Blocks may lack them.
    "CREATE TABLE IF NOT EXISTS kinds (height INTEGER PRIMARY KEY, marks BLOB NOT NULL)",
    "CREATE TABLE IF NOT EXISTS agents (height INTEGER PRIMARY KEY, marks BLOB NOT NULL)",
)
_TABLES = (
    *_NOTES,
    "CREATE TABLE facts (name TEXT PRIMARY KEY, value NOT NULL) WITHOUT ROWID",
    # Where a blob is: ``size`` bytes from ``start`` on, of the plain content of a place.
    """CREATE TABLE blobs (
        hash BLOB PRIMARY KEY, place INTEGER NOT NULL, start INTEGER NOT NULL, size INTEGER NOT NULL
    ) WITHOUT ROWID""",
    # Blobs of one block are stored together, which takes half the room. ``sizes`` has the length of each, so that all
    # other tables but the small ones can be had again from this one. Compressed with zstd where that is shorter.
    "CREATE TABLE content (place INTEGER PRIMARY KEY, sizes TEXT NOT NULL, data BLOB NOT NULL)",
    # How many blobs a place still has; the last one takes the content with it.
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
    # Where an action was executed first.
    "CREATE TABLE receipts (action BLOB PRIMARY KEY, height INTEGER NOT NULL, position INTEGER NOT NULL) WITHOUT ROWID",
    "CREATE TABLE directories (epoch INTEGER PRIMARY KEY, hash BLOB NOT NULL, effective_height INTEGER NOT NULL)",
    # A node can start from a whole one; of others some blobs are gone already.
    "CREATE TABLE snapshots (height INTEGER PRIMARY KEY, whole INTEGER NOT NULL)",
    # Revocations and proofs that a validator has signed twice, as they were signed.
    "CREATE TABLE statements (kind TEXT NOT NULL, data BLOB NOT NULL, PRIMARY KEY (kind, data)) WITHOUT ROWID",
    """CREATE TABLE pins (
        hash BLOB PRIMARY KEY, kind TEXT NOT NULL, height INTEGER NOT NULL,
        note TEXT NOT NULL, added_ms INTEGER NOT NULL
    ) WITHOUT ROWID""",
    # Every blob that a pin keeps, the pinned one among them.
    """CREATE TABLE pinned (
        hash BLOB NOT NULL, pin BLOB NOT NULL, kind TEXT NOT NULL, height INTEGER NOT NULL, PRIMARY KEY (hash, pin)
    ) WITHOUT ROWID""",
    "CREATE INDEX pinned_by ON pinned (pin)",
)
# Places that one of the tables of blobs has otherwise than another one.
_AT_ODDS = (
    "SELECT place FROM (SELECT place, count(*) FROM blobs GROUP BY place EXCEPT SELECT place, blobs FROM shares)",
    "SELECT place FROM shares WHERE place NOT IN (SELECT place FROM blobs)",
    "SELECT place FROM shares WHERE place NOT IN (SELECT place FROM content)",
    "SELECT place FROM content WHERE place NOT IN (SELECT place FROM shares)",
)
_DELETE_BLOB = "DELETE FROM blobs WHERE hash = ? AND NOT EXISTS (SELECT 1 FROM pinned WHERE hash = blobs.hash)"
# The first execution of an action counts, in whatever order the blocks are stored.
# An action can be in several blocks, and its first receipt counts. The exception is a later success: a refused
# action of an unregistered actor keeps its nonce, and clients must not be told that it failed once it has taken effect.
_PUT_RECEIPT = """
INSERT INTO receipts VALUES (?, ?, ?) ON CONFLICT (action) DO UPDATE
SET height = excluded.height, position = excluded.position
WHERE ? OR (excluded.height, excluded.position) < (receipts.height, receipts.position)
"""
COMPRESSED_BYTES = 160
"""Shorter blobs are hashes, keys and signatures for the most part, which do not get shorter."""
COMPRESSION = 1
"""Level of zstd: higher ones take twice the time for a few bytes."""
MAX_PINS = 10_000
MAX_PINNED = 10_000_000
_TOGETHER = 512  # keys in one statement; every SQLite takes 999
_CACHE_KIB = 16 * 1024
_PAGE_BYTES = 4096
_LOG_BYTES = 64 * 1024 * 1024
_READ_MS = 100  # within which all have read that do so for a short time


class BlockRow(NamedTuple):
    """The block of a height: content ids of block, batch and certificate, and how many actions it has and refused."""

    height: int
    block_hash: str
    batch_hash: str
    certificate_hash: str
    term: int
    time_ms: int
    actions: int
    refusals: int


class DirectoryRow(NamedTuple):
    """Which membership directory an epoch has, and from which height on it governs."""

    epoch: int
    hash: str
    effective_height: int


class BlobEntry(NamedTuple):
    """A stored blob, and how many bytes it has."""

    blob_hash: str
    size: int


class Link(NamedTuple):
    """A blob that something needs: what it is of which block."""

    blob_hash: str
    kind: str
    height: int


class Pin(NamedTuple):
    """A blob that was pinned: what it is, of which block, and why it was pinned."""

    hash: str
    kind: str
    height: int
    note: str
    added_ms: int


class WorldFile(SqliteFile):
    """The file of one node. Raises WorldFileDamaged, StorageFull, StorageFailed or Busy when the file does."""

    name = "world file"
    busy = "another process writes into the world file"
    patience_seconds = 10.0
    settings = (
        f"page_size={_PAGE_BYTES}",
        "auto_vacuum=INCREMENTAL",
        "journal_mode=WAL",
        "wal_autocheckpoint=0",  # no commit waits for what ``checkpoint`` does
        f"journal_size_limit={_LOG_BYTES}",  # while another process reads for long, it may grow much larger
        f"cache_size=-{_CACHE_KIB}",
    )

    def __init__(self, path: Path, *, uri: str = "", settings: Sequence[str] = (), files: FileSystem = LOCAL_FILES):
        """Opens or creates the file, or with a ``uri`` and other settings what ``reading`` and ``temporary`` say."""
        self._reader: sqlite3.Connection | None = None
        self._reading = threading.RLock()
        self._writer = 0  # the thread that is in a transaction
        self._synchronous = ""
        self.is_damaged = False
        self.on_damaged: Callable[[WorldFileDamaged], object] = lambda _error: None
        """Called, in any thread, when a part of the file turns out to be unreadable."""
        self.unsettled_bytes = 0
        """About how much was written since the last checkpoint."""
        self._checkpointing = threading.Lock()  # taken before the lock of the connection
        self._checkpointed_version = 0  # the data version at the end of the last checkpoint
        self._is_checkpoint_complete = False
        super().__init__(path, uri=uri, settings=settings, files=files)
        if not uri:
            if not self._rows("SELECT 1 FROM sqlite_master WHERE name = 'agents'"):  # the first files of this format
                with self.transaction() as connection:
                    for statement in _NOTES:
                        connection.execute(statement)
            # So that nobody who reads waits for the disk while somebody else writes.
            with self._typed():
                self._reader = self._connect(timeout_seconds=0)
            self._checkpointed_version = self._data_version()

    def _prepare(self) -> None:
        version = self._create_or_check(_TABLES, application_id=_APPLICATION_ID, version=FORMAT)
        if version > FORMAT:
            raise NewerFormat("the data folder", version, known=FORMAT, field=str(self._path))

    @property
    def folder(self) -> Path:
        """The data folder that it belongs to."""
        return self._path.parent

    def examine(self) -> None:
        """Reads the whole file and raises WorldFileDamaged for damage anywhere in it."""
        for check in self.integrity_checks():
            check()

    def integrity_checks(self) -> list[Callable[[], None]]:
        """Return the steps of ``examine``, so that a caller can report and resume them."""
        return [self._check_structure, *(partial(self._check_places, query) for query in _AT_ODDS)]

    def _check_structure(self) -> None:
        with self._using():
            self._check_whole()

    def _check_places(self, query: str) -> None:
        with self._using() as connection:
            if row := connection.execute(f"{query} LIMIT 1").fetchone():
                raise self._damaged(f"its tables do not agree on the blobs at place {row[0]}")

    def _damaged(self, reason: str) -> WorldFileDamaged:
        self.is_damaged, error = True, WorldFileDamaged(reason, file=self._path)
        self.on_damaged(error)
        return error

    def close(self) -> None:
        """Closes the file; closing twice does nothing."""
        with self._reading:
            if self._reader is not None:
                self._reader.close()
        super().close()

    def transaction(self, *, durable: bool = True) -> AbstractContextManager[sqlite3.Connection]:
        """Writes what is done inside as a whole, or nothing of it; one inside of another is a part of that.

        It is on the disk at the end. What need not be ``durable`` is there once a later one is.
        """
        return nullcontext(self._connection) if self._writer == threading.get_ident() else self._whole(durable=durable)

    @contextmanager
    def _whole(self, *, durable: bool) -> Iterator[sqlite3.Connection]:
        with self._lock:
            self._set_synchronous(self._files.synchronous if durable else "NORMAL")
            with self._transaction() as connection:
                self._writer, changed = threading.get_ident(), connection.total_changes
                try:
                    yield connection
                finally:
                    self._writer = 0
                    # Most keys are hashes, so each row is in another page.
                    self.unsettled_bytes += (connection.total_changes - changed) * _PAGE_BYTES

    def _set_synchronous(self, level: str) -> None:
        if self._synchronous != level:
            with self._using() as connection:
                connection.execute(f"PRAGMA synchronous={level}")
            self._synchronous = level

    def _rows(self, query: str, *values: object) -> list[Any]:
        if self._reader is None or self._writer == threading.get_ident():
            return super()._rows(query, *values)
        with self._reading, self._typed():
            return self._reader.execute(query, values).fetchall()

    def _write(self, statement: str, rows: Iterable[Sequence[object]]) -> int:
        """Executes a statement for each of these rows, and returns how many of the file's rows it has changed."""
        with self.transaction() as connection:
            return connection.executemany(statement, rows).rowcount

    @contextmanager
    def tables(self) -> Iterator[sqlite3.Connection]:
        """Yields the connection to who looks after the file, with temporary tables of his own beside these."""
        with self._using() as connection:
            yield connection

    # Room

    def checkpoint(self) -> None:
        """Moves what was written from the log of SQLite into the file, for the most part while others write on.

        The log begins anew then, unless another process reads what is in it.
        """
        self.unsettled_bytes = 0
        if self._reader is None:  # a temporary file has no log
            return
        # SQLite up to 3.51.2 can lose commits if a checkpoint starts on a log that is fully checkpointed already while
        # another connection commits (the "WAL-reset bug"). Checkpoints therefore never overlap, and one runs beside
        # the writer only if the log has new pages.
        with self._checkpointing, self._typed():
            has_new_pages = self._data_version() != self._checkpointed_version
            if self._is_checkpoint_complete and not has_new_pages:
                return
            with contextlib.closing(self._connect(timeout_seconds=_READ_MS / 1000)) as connection:
                if has_new_pages:
                    self._checkpointed_version, self._is_checkpoint_complete = self._data_version(), False
                    connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
                # Only when nothing is left and nobody is in it does the log begin anew, in the same room: so a full
                # disk still lets blobs be removed. This part is short, and writers wait, or it would hardly ever end.
                with self._lock:
                    self._checkpointed_version = self._data_version()
                    is_blocked, _, _ = connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchone()
                    self._is_checkpoint_complete = not is_blocked

    def _data_version(self) -> int:
        """Return a number that changes with every commit that writes a page, in this process or in another."""
        return int(self._rows("PRAGMA data_version")[0][0])

    @property
    def used_bytes(self) -> int:
        """How large the file is without what is free in it."""
        pages, free = self._pages()
        return (pages - free) * _PAGE_BYTES

    @property
    def free_part(self) -> float:
        """Which part of the file is free."""
        pages, free = self._pages()
        return free / max(1, pages)

    def _pages(self) -> tuple[int, int]:
        """Returns how many pages the file has, and how many of these are free."""
        ((pages, free),) = self._rows("SELECT page_count, freelist_count FROM pragma_page_count, pragma_freelist_count")
        return pages, free

    def shrink(self, *, pages: int) -> None:
        """Gives the disk back what is free in the file, at most so many pages."""
        with self.transaction() as connection:
            for _ in range(pages):  # Python would take but the first step of a pragma for them all
                connection.execute("PRAGMA incremental_vacuum(1)")
            self.unsettled_bytes += pages * _PAGE_BYTES

    # Rows that come from other files, and may have gaps

    def insert(self, table: str, rows: Iterable[Sequence[object]]) -> None:
        """Stores rows as they are, without those of which the key is here."""
        columns = self._rows("SELECT count(*) FROM pragma_table_info(?)", table)[0][0]
        self._write(f"INSERT OR IGNORE INTO {table} VALUES ({','.join('?' * columns)})", rows)  # noqa: S608

    def spans(self) -> list[tuple[int, int]]:
        """Returns the first and the last height of each sequence of blocks without a gap, the highest first."""
        query = "SELECT height FROM blocks WHERE height {} 1 NOT IN (SELECT height FROM blocks) ORDER BY height DESC"
        firsts, lasts = (self._rows(query.format(beside)) for beside in "-+")
        return [(first, last) for (first,), (last,) in zip(firsts, lasts, strict=True)]

    def forget_incomplete(self, first: int, last: int) -> None:
        """Delete the rows of blocks in a range of heights whose block, batch or certificate is not stored."""
        for part in ("hash", "batch", "certificate"):
            is_missing = f"{part} NOT IN (SELECT hash FROM blobs)"  # noqa: S608
            self._write(f"DELETE FROM blocks WHERE height BETWEEN ? AND ? AND {is_missing}", [(first, last)])  # noqa: S608

    def forget_above(self, height: int) -> None:
        """Forgets all blocks and snapshots above a height."""
        with self.transaction():
            for table in ("blocks", "receipts", "snapshots", "kinds", "agents"):
                self._write(f"DELETE FROM {table} WHERE height > ?", [(height,)])  # noqa: S608

    # Facts

    def fact(self, name: str) -> Any:
        """Returns what is noted under a name, None when nothing is."""
        rows = self._rows("SELECT value FROM facts WHERE name = ?", name)
        return rows[0][0] if rows else None

    def note(self, **facts: str | int) -> None:
        """Notes facts in place of earlier ones of the same names."""
        self._write("INSERT OR REPLACE INTO facts VALUES (?, ?)", facts.items())

    def statements(self, kind: str) -> list[bytes]:
        """Returns the signed statements of a kind."""
        return [data for (data,) in self._rows("SELECT data FROM statements WHERE kind = ?", kind)]

    def put_statement(self, kind: str, data: bytes) -> None:
        """Stores a signed statement for good."""
        self._write("INSERT OR IGNORE INTO statements VALUES (?, ?)", [(kind, data)])

    # Blobs

    def put(self, items: Iterable[bytes], *, together: bool = False, durable: bool = True) -> list[str]:
        """Stores blobs, all or none, and returns their content ids in order; what is damaged of them is healed.

        Those that will be read and removed together take less room ``together``.
        """
        named = [(content_id(data), data) for data in items]
        given = dict(named)
        if (large := max(map(len, given.values()), default=0)) > MAX_BLOB_BYTES:
            raise TooLarge(f"a blob may have {MAX_BLOB_BYTES} bytes", field="blob", value=large)
        with self.transaction(durable=durable):
            new = self.lacking(given)
            if len(new) < len(given) and (damaged := self.wrong(given.keys() - new)):
                self.forget(damaged)
                new += damaged
            if new:
                self.put_groups([new] if together else [[item] for item in new], given)
        return [blob_hash for blob_hash, _ in named]

    def put_groups(self, groups: Iterable[Sequence[str]], data: Mapping[str, bytes]) -> None:
        """Stores blobs that are not here, by their content ids; those of a group together."""
        content, shares, blobs = [], [], []
        with self.transaction() as connection:
            ((last,),) = connection.execute("SELECT COALESCE(MAX(place), 0) FROM content")
            for place, group in enumerate(filter(None, groups), last + 1):
                plain = b"".join(data[item] for item in group)
                packed = zstd.compress(plain, COMPRESSION) if len(plain) >= COMPRESSED_BYTES else plain
                content.append((place, " ".join(str(len(data[item])) for item in group), min(plain, packed, key=len)))
                shares.append((place, len(group)))
                start = 0
                for item in group:
                    blobs.append((bytes.fromhex(item), place, start, len(data[item])))
                    start += len(data[item])
            self.unsettled_bytes += sum(len(stored) for _, _, stored in content)
            connection.executemany("INSERT INTO content VALUES (?, ?, ?)", content)
            connection.executemany("INSERT INTO shares VALUES (?, ?)", shares)
            # In the order of their key, which is much quicker for many.
            connection.executemany("INSERT INTO blobs VALUES (?, ?, ?, ?)", sorted(blobs))

    def get(self, blob_hash: str) -> bytes:
        """Returns the bytes of a content id; raises BlobNotFound, and BlobCorrupt when they are others."""
        query = "SELECT start, size, sizes, data FROM blobs JOIN content USING (place) WHERE hash = ?"
        for start, size, sizes, data in self._rows(query, _key(blob_hash)):
            found = (_plain(sizes, data) or b"")[start : start + size]
            if content_id(found) != blob_hash:
                raise BlobCorrupt(blob_hash)
            return found
        raise BlobNotFound(blob_hash)

    def get_all(self, blob_hashes: Sequence[str]) -> list[bytes]:
        """Returns the bytes of content ids in order; raises as ``get`` does."""
        found = zip(blob_hashes, self.each(blob_hashes), strict=True)
        return [self.get(blob_hash) if data is None else data for blob_hash, data in found]

    def each(self, blob_hashes: Iterable[str]) -> Iterator[bytes | None]:
        """Yields the bytes of any number of content ids in order, None for one that is not stored whole.

        Of those that are stored together only the first one is read. So much is in memory at a time.
        """
        wanted = list(blob_hashes)
        rows = self._found("SELECT hash, place, start, size FROM blobs WHERE hash", map(_key, wanted))
        places = {key.hex(): where for key, *where in rows}
        here, plain = 0, b""
        for blob_hash in wanted:
            if blob_hash not in places:
                yield None
                continue
            place, start, size = places[blob_hash]
            if place != here:
                here, plain = place, self._content(place) or b""
            data = plain[start : start + size]
            # It may have been stored anew in another place meanwhile.
            yield data if content_id(data) == blob_hash else self._intact(blob_hash)

    def _intact(self, blob_hash: str) -> bytes | None:
        try:
            return self.get(blob_hash)
        except (BlobNotFound, BlobCorrupt):
            return None

    def _content(self, place: int) -> bytes | None:
        """Returns the plain content of a place, None when it is damaged."""
        rows = self._rows("SELECT sizes, data FROM content WHERE place = ?", place)
        return _plain(*rows[0]) if rows else None

    def wrong(self, blob_hashes: Iterable[str]) -> list[str]:
        """Returns those, each once, that are not stored whole: it reads all."""
        wanted = list(dict.fromkeys(blob_hashes))
        return [item for item, data in zip(wanted, self.each(wanted), strict=True) if data is None]

    def damaged(self) -> Iterator[str]:
        """Reads everything, in the order in which it lies, and yields the blobs whose bytes are others."""
        with self._typed():
            rows = self._connection.execute("SELECT place, hash, start, size FROM blobs ORDER BY place")
            for place, group in itertools.groupby(rows, key=itemgetter(0)):
                plain = self._content(place) or b""
                for _, key, start, size in group:
                    if content_id(plain[start : start + size]) != key.hex():
                        yield key.hex()

    def has(self, *blob_hashes: str) -> bool:
        """True when all of these are stored; only ``get`` proves that they are intact."""
        return not self.lacking(blob_hashes)

    def lacking(self, blob_hashes: Iterable[str]) -> list[str]:
        """Returns those, each once, that are not stored."""
        wanted = list(dict.fromkeys(blob_hashes))
        found = self._found("SELECT hash FROM blobs WHERE hash", map(_key, wanted))
        there = {key.hex() for (key,) in found}
        return [item for item in wanted if item not in there]

    def _found(self, query: str, keys: Iterable[bytes]) -> Iterator[tuple[Any, ...]]:
        """Yields the rows of a query for any number of keys."""
        wanted = list(keys)
        for start in range(0, len(wanted), _TOGETHER):
            part = wanted[start : start + _TOGETHER]
            yield from self._rows(f"{query} IN ({','.join('?' * len(part))})", *part)

    def delete(self, blob_hashes: Iterable[str]) -> int:
        """Removes blobs that no pin keeps, and returns how many."""
        return self._write(_DELETE_BLOB, ((_key(item),) for item in blob_hashes))

    def forget(self, blob_hashes: Iterable[str]) -> None:
        """Removes blobs that are stored again in the same transaction."""
        self._write("DELETE FROM blobs WHERE hash = ?", ((_key(item),) for item in blob_hashes))

    def blobs(self) -> Iterator[BlobEntry]:
        """Yields every blob without reading it, by content id; one stored or removed meanwhile may be among them."""
        last = b""
        while rows := self._rows("SELECT hash, size FROM blobs WHERE hash > ? ORDER BY hash LIMIT ?", last, _TOGETHER):
            yield from (BlobEntry(key.hex(), size) for key, size in rows)
            last = rows[-1][0]

    # Blocks

    def put_block(self, row: BlockRow, receipts: Iterable[Receipt]) -> None:
        """Stores the row of a block, and where its actions were executed."""
        with self.transaction():
            values = (row.height, *map(bytes.fromhex, row[1:4]), *row[4:])
            self._write("INSERT OR REPLACE INTO blocks VALUES (?, ?, ?, ?, ?, ?, ?, ?)", [values])
            places = ((bytes.fromhex(item.action_id), row.height, item.position, item.ok) for item in receipts)
            self._write(_PUT_RECEIPT, places)

    def block_at(self, height: int) -> BlockRow | None:
        """Returns the block of a height."""
        return self._block("WHERE height = ?", height)

    def lowest(self) -> BlockRow | None:
        """Returns the lowest block."""
        return self._block("ORDER BY height LIMIT 1")

    def tip(self) -> BlockRow | None:
        """Returns the highest block."""
        return self._block("ORDER BY height DESC LIMIT 1")

    def blocks(self, start: int, end: int = sys.maxsize) -> Iterator[BlockRow]:
        """Yields the blocks from a height to before another one."""
        query = "SELECT * FROM blocks WHERE height >= ? AND height < ? ORDER BY height LIMIT ?"
        while start < end and (rows := self._rows(query, start, end, _TOGETHER)):
            yield from map(_block_row, rows)
            start = rows[-1][0] + 1

    def _block(self, which: str, *values: object) -> BlockRow | None:
        rows = self._rows(f"SELECT * FROM blocks {which}", *values)  # noqa: S608
        return _block_row(rows[0]) if rows else None

    def count_actions(self, start: int, end: int) -> tuple[int, int]:
        """Returns how many actions the blocks from a height to before another one have, and how many were refused."""
        query = (
            "SELECT COALESCE(SUM(actions), 0), COALESCE(SUM(refusals), 0) FROM blocks WHERE height >= ? AND height < ?"
        )
        ((actions, refusals),) = self._rows(query, start, end)
        return actions, refusals

    def remove_block(self, height: int, actions: Iterable[str]) -> None:
        """Forgets the block of a height, and of its actions those that were executed in it."""
        with self.transaction():
            gone = ((bytes.fromhex(item), height) for item in actions)
            self._write("DELETE FROM receipts WHERE action = ? AND height = ?", gone)
            for table in ("blocks", "kinds", "agents"):
                self._write(f"DELETE FROM {table} WHERE height = ?", [(height,)])  # noqa: S608

    def note_events(self, notes: Iterable[tuple[int, EventKeys]]) -> None:
        """Notes by which names and agents the events of blocks, each given by its height, are found."""
        rows = [(height, *(b"".join(set(map(mark_of, some))) for some in keys)) for height, keys in notes]
        with self.transaction(durable=False):
            self._write("INSERT OR IGNORE INTO kinds VALUES (?, ?)", [(height, kinds) for height, kinds, _ in rows])
            self._write("INSERT OR IGNORE INTO agents VALUES (?, ?)", [(height, agents) for height, _, agents in rows])

    def heights_with(self, keys: EventKeys, start: int, end: int, *, most: int) -> list[int]:
        """Returns the first blocks from a height to before another one that may have such events.

        Those are a few others as well, and all of which nothing is noted.
        """
        query, marks = "SELECT height FROM blocks", list[bytes]()
        for table, some in zip(("kinds", "agents"), keys, strict=True):
            query += f" LEFT JOIN {table} USING (height)" if some else ""
        query += " WHERE height >= ? AND height < ?"
        for table, some in zip(("kinds", "agents"), keys, strict=True):
            if some:
                found = " OR ".join([f"instr({table}.marks, ?)"] * len(some))
                query += f" AND ({table}.marks IS NULL OR {found})"
                marks += map(mark_of, some)
        return [height for (height,) in self._rows(f"{query} ORDER BY height LIMIT ?", start, end, *marks, most)]

    def places_of(self, action_ids: Iterable[str]) -> dict[str, tuple[int, int]]:
        """Returns height and position of those of the actions that were executed."""
        rows = self._found("SELECT action, height, position FROM receipts WHERE action", map(_key, action_ids))
        return {action.hex(): (height, position) for action, height, position in rows}

    # Directories and snapshots

    def put_directory(self, row: DirectoryRow) -> None:
        """Stores where the directory of an epoch is; raises StateMismatch when the epoch has another one."""
        with self.transaction():
            known = next((item for item in self.directories() if item.epoch == row.epoch), row)
            if known != row:
                raise StateMismatch(f"epoch {row.epoch} has another directory here", field="directory", value=row.hash)
            self._write("INSERT OR IGNORE INTO directories VALUES (?, ?, ?)", [(row.epoch, _key(row.hash), row[2])])

    def directories(self) -> list[DirectoryRow]:
        """Returns those that blocks have carried, by epoch."""
        rows = self._rows("SELECT * FROM directories ORDER BY epoch")
        return [DirectoryRow(epoch, key.hex(), height) for epoch, key, height in rows]

    def put_snapshot(self, height: int, *, whole: bool = True) -> None:
        """Notes that the snapshot of a height is here, or that it is being removed."""
        self._write("INSERT OR REPLACE INTO snapshots VALUES (?, ?)", [(height, whole)])

    def snapshots(self, *, whole: bool = True) -> list[int]:
        """Returns the heights whose snapshots are here whole, or those that are being removed."""
        return [
            height for (height,) in self._rows("SELECT height FROM snapshots WHERE whole = ? ORDER BY height", whole)
        ]

    def forget_snapshot(self, height: int) -> None:
        """Forgets a snapshot that has been removed."""
        self._write("DELETE FROM snapshots WHERE height = ?", [(height,)])

    # Pins

    def pin(self, pin: Pin, links: Iterable[Link]) -> int:
        """Keeps a blob with everything it needs, in place of an earlier pin of it; returns how many blobs that are.

        Raises TooManyPins when there are as many pins, or blobs that they keep, as there may be.
        """
        with self.transaction():
            self.unpin(pin.hash)
            key = _key(pin.hash)
            self._write("INSERT INTO pins VALUES (?, ?, ?, ?, ?)", [(key, *pin[1:])])
            rows = ((_key(link.blob_hash), key, link.kind, link.height) for link in links)
            self._write("INSERT OR IGNORE INTO pinned VALUES (?, ?, ?, ?)", rows)
            for table, limit in (("pins", MAX_PINS), ("pinned", MAX_PINNED)):
                if self._rows(f"SELECT count(*) FROM {table}")[0][0] > limit:  # noqa: S608
                    raise TooManyPins(f"there may be {limit} {table}", field="pins", remedy="remove a pin first")
            return self.count_pinned(pin.hash)

    def unpin(self, blob_hash: str) -> None:
        """Removes a pin; what only it kept may then go."""
        with self.transaction():
            self._write("DELETE FROM pinned WHERE pin = ?", [(_key(blob_hash),)])
            self._write("DELETE FROM pins WHERE hash = ?", [(_key(blob_hash),)])

    def pins(self) -> list[Pin]:
        """Returns all pins by id."""
        return [Pin(key.hex(), *rest) for key, *rest in self._rows("SELECT * FROM pins ORDER BY hash")]

    def pinned(self) -> Iterator[Link]:
        """Yields every blob that a pin keeps, by id."""
        last = b""
        query = "SELECT hash, kind, height FROM pinned WHERE hash > ? GROUP BY hash ORDER BY hash LIMIT ?"
        while rows := self._rows(query, last, _TOGETHER):
            yield from (Link(key.hex(), kind, height) for key, kind, height in rows)
            last = rows[-1][0]

    def count_pinned(self, blob_hash: str) -> int:
        """Returns how many blobs a pin keeps."""
        return int(self._rows("SELECT count(*) FROM pinned WHERE pin = ?", _key(blob_hash))[0][0])


def _block_row(row: Sequence[Any]) -> BlockRow:
    height, block, batch, certificate, *rest = row
    return BlockRow(height, block.hex(), batch.hex(), certificate.hex(), *rest)


def mark_of(key: str) -> bytes:
    """Returns what stands for a name or an agent in the notes of a block; two seldom have the same."""
    return crc32(key.encode()).to_bytes(4, "big")[1:]


def _key(blob_hash: str) -> bytes:
    if not is_hash(blob_hash):
        remedy = "use 64 lower-case hexadecimal digits"
        raise InvalidBlobHash("is not a content id", field="blob_hash", value=blob_hash, remedy=remedy)
    return bytes.fromhex(blob_hash)


def blobs_of(sizes: str, data: bytes) -> list[bytes]:
    """Returns the blobs of a row of ``content``, none when it is damaged."""
    plain = _plain(sizes, data)
    ends = list(itertools.accumulate(map(int, sizes.split()))) if plain is not None else []
    return [(plain or b"")[begin:end] for begin, end in itertools.pairwise([0, *ends])]


def _plain(sizes: str, data: bytes) -> bytes | None:
    try:
        return data if len(data) == sum(map(int, sizes.split())) else zstd.decompress(data)
    except (ValueError, zstd.ZstdError):
        return None
