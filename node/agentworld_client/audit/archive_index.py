"""Write and read the index of an archive: the offset of each block, the height of each action, and older snapshots.

An archive can only be searched from its beginning, and has only its last snapshot. Readers of format 1 reject any
additional entry, so the index is a SQLite database beside it. The archive is complete without it.

The index is not trusted. Its snapshots are verified like any others, and a verification uses nothing else of it.
"""

from __future__ import annotations

import logging
import secrets
import sqlite3
from collections.abc import Iterable
from pathlib import Path

from agentworld_client.query.short_ids import MAX_CANDIDATES, key_range
from agentworld_core.hashing import content_id
from agentworld_core.ids import is_hash
from agentworld_core.ledger.audit_files import ArchiveHeader
from agentworld_core.ledger.snapshot import MANIFEST_LIMIT, build_snapshot, is_worth_keeping, load_manifest
from agentworld_core.messages import BlockBundle
from agentworld_core.world.tree import Tree

_log = logging.getLogger(__name__)

MIN_BLOCKS = 512
"""A shorter archive is read quickly without an index, so it gets none."""

_APPLICATION_ID = b"AWX1"
_APPLICATION_ID_OFFSET = 68  # in the header of a SQLite file
_MAX_QUERY_STEPS = 1_000
_SCHEMA = f"""
PRAGMA journal_mode=OFF;
PRAGMA application_id={int.from_bytes(_APPLICATION_ID)};
BEGIN;
CREATE TABLE archive (block_hash TEXT, size INTEGER);
CREATE TABLE blocks (height INTEGER PRIMARY KEY, end_offset INTEGER);
CREATE TABLE actions (id BLOB PRIMARY KEY, height INTEGER) WITHOUT ROWID;
CREATE TABLE snapshots (height INTEGER PRIMARY KEY);
CREATE TABLE blobs (hash TEXT PRIMARY KEY, data BLOB);
"""


class IndexUnusable(Exception):
    """An index is damaged or belongs to another archive. The reader continues without it."""


def index_path(archive: Path) -> Path:
    """Return the path of an archive's index, such as ``world.tar.index``."""
    return archive.with_name(f"{archive.name}.index")


def is_index(path: Path) -> bool:
    """Return whether a path is a readable file that starts like an index."""
    try:
        if not path.is_file():  # opening a named pipe would block
            return False
        with path.open("rb") as file:
            file.seek(_APPLICATION_ID_OFFSET)
            return file.read(len(_APPLICATION_ID)) == _APPLICATION_ID
    except OSError:
        return False


class ArchiveIndex:
    """An open index. The constructor and all queries raise IndexUnusable."""

    def __init__(self, path: Path, header: ArchiveHeader, *, archive_bytes: int):
        self._header = header
        self._archive_bytes = archive_bytes
        uri = f"{path.absolute().as_uri()}?mode=ro&immutable=1"
        try:
            # SQLite counts the steps of a cached statement over all of its runs, which would reach the limit below.
            self._database = sqlite3.connect(uri, uri=True, check_same_thread=False, cached_statements=0)
        except sqlite3.Error as error:
            raise IndexUnusable(str(error)) from error
        # In a forged file, a table may be a view that never ends, or that computes a huge value.
        self._database.set_progress_handler(lambda: 1, _MAX_QUERY_STEPS)
        self._database.set_authorizer(_allow_only_reading)
        self._database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MANIFEST_LIMIT)

    def close(self) -> None:
        """Close the database."""
        self._database.close()

    def check_archive(self) -> None:
        """Check that the index was written for this archive."""
        size = self._query(int, "SELECT size FROM archive WHERE block_hash = ?", self._header.block_hash)
        if size != self._archive_bytes:
            raise IndexUnusable("it was written for an archive with other content")

    def end_of_block(self, height: int) -> int:
        """Return the offset in the archive after the entries of a block. Height 0 is the genesis."""
        offset = self._query(int, "SELECT end_offset FROM blocks WHERE height = ?", height)
        if offset is None or not 0 < offset < self._archive_bytes:
            raise IndexUnusable(f"it has no valid offset for block {height}")
        return offset

    def height_of_action(self, action_id: str) -> int | None:
        """Return the height of an action's block, or None if the action is not listed."""
        return self._query(int, "SELECT height FROM actions WHERE id = ?", bytes.fromhex(action_id))

    def match_actions(self, digits: str) -> list[str]:
        """Return the first few listed action IDs that start with ``digits``."""
        statement = "SELECT id FROM actions WHERE id BETWEEN ? AND ?"
        ids = [key.hex() for key in self._query_all(bytes, statement, key_range(digits), limit=MAX_CANDIDATES)]
        if not all(is_hash(action_id) and action_id.startswith(digits) for action_id in ids):
            raise IndexUnusable("it has an invalid action ID")
        return ids

    def snapshot_before(self, height: int, *, interval: int) -> int:
        """Return the height of the latest snapshot at or below ``height``, or 0."""
        found = self._query(int, "SELECT height FROM snapshots WHERE height <= ? ORDER BY height DESC", height) or 0
        if not 0 <= found <= height or found % interval:
            raise IndexUnusable(f"it lists a snapshot at height {found}")
        return found

    def blob(self, content_hash: str) -> bytes | None:
        """Return a manifest or chunk of a snapshot, or None if it is missing or does not match its hash."""
        data = self._query(bytes, "SELECT data FROM blobs WHERE hash = ?", content_hash)
        return data if data is not None and content_id(data) == content_hash else None

    def has_snapshot(self, reference: str) -> bool:
        """Return whether the manifest with this content hash and all of its chunks are intact."""
        data = self.blob(reference)
        return data is not None and all(
            self.blob(chunk.content_hash) for chunk in load_manifest(reference, lambda _: data).chunks
        )

    def _query[T](self, kind: type[T], statement: str, key: object) -> T | None:
        return next(iter(self._query_all(kind, statement, (key,), limit=1)), None)

    def _query_all[T](self, kind: type[T], statement: str, keys: tuple[object, ...], *, limit: int) -> list[T]:
        try:
            values = [row[0] for row in self._database.execute(f"{statement} LIMIT {limit}", keys).fetchall()]
        except (sqlite3.Error, UnicodeDecodeError, OverflowError) as error:
            raise IndexUnusable(f"it cannot be read: {error!r}") from error
        if not all(isinstance(value, kind) for value in values):
            raise IndexUnusable("it has a value of the wrong type")
        return values


def _allow_only_reading(operation: int, *_: object) -> int:
    return sqlite3.SQLITE_OK if operation in (sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ) else sqlite3.SQLITE_DENY


class IndexWriter:
    """Writes the index during an export. After an error, it logs a warning and does nothing more."""

    def __init__(self, archive: Path):
        self._archive = archive
        self._temporary = archive.parent / f".index.{secrets.token_hex(4)}"
        self._database: sqlite3.Connection | None = None
        self._snapshot_tree = Tree.empty()
        self._snapshot_offset = 0

    def start(self, header: ArchiveHeader, *, end_offset: int) -> None:
        """Create the database if the archive needs an index. The genesis ends at ``end_offset``."""
        if header.height < MIN_BLOCKS:
            return
        try:
            self._database = sqlite3.connect(self._temporary, isolation_level=None)
            self._database.executescript(_SCHEMA)
        except sqlite3.Error as error:
            self._give_up(error)
        self._insert("blocks VALUES (?, ?)", [(0, end_offset)])

    def add_block(self, bundle: BlockBundle, tree: Tree, *, end_offset: int) -> None:
        """Record a block whose entries end at ``end_offset``. ``tree`` is the state after it."""
        if self._database is None:
            return
        block, height = bundle.block, bundle.block.height
        self._insert("blocks VALUES (?, ?)", [(height, end_offset)])
        self._insert("actions VALUES (?, ?)", ((bytes.fromhex(a.action_id), height) for a in bundle.batch.actions))
        if block.snapshot_ref is None:
            return
        blobs = build_snapshot(tree, world_id=block.world_id, height=height, since=self._snapshot_tree).blobs
        snapshot_bytes = sum(map(len, blobs.values()))
        if is_worth_keeping(snapshot_bytes=snapshot_bytes, block_bytes=end_offset - self._snapshot_offset):
            self._insert("blobs VALUES (?, ?)", blobs.items())
            self._insert("snapshots VALUES (?)", [(height,)])
            self._snapshot_tree, self._snapshot_offset = tree, end_offset

    def finish(self, header: ArchiveHeader, *, archive_bytes: int) -> None:
        """Move the index beside the finished archive."""
        self._insert("archive VALUES (?, ?)", [(header.block_hash, archive_bytes)])
        if self._database is None:
            return
        path = index_path(self._archive)
        try:
            self._database.commit()
            self._database.close()
            if not path.exists() or is_index(path):
                self._temporary.replace(path)
            else:
                self._give_up("another file has that name")
        except (sqlite3.Error, OSError) as error:
            self._give_up(error)

    def close(self) -> None:
        """Delete an unfinished index."""
        if self._database is not None:
            self._database.close()
            self._database = None
            self._temporary.unlink(missing_ok=True)

    def _insert(self, target: str, rows: Iterable[tuple[object, ...]]) -> None:
        try:
            if self._database is not None:
                self._database.executemany(f"INSERT OR IGNORE INTO {target}", rows)
        except sqlite3.Error as error:
            self._give_up(error)

    def _give_up(self, reason: object) -> None:
        path = index_path(self._archive)
        _log.warning("the archive will be slower to read, because %s could not be written: %s", path, reason)
        self.close()
