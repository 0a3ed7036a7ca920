"""The base class of the node's SQLite databases: connection setup, transactions and error translation.

All threads share one connection, which a lock protects. SQLite's errors are converted to the project's error classes,
so that callers can tell a full disk, a lock conflict and corruption apart.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar, Self

from agentworld_core.errors import AgentWorldError, Busy, InvalidField
from agentworld_node.storage.errors import StorageFailed, StorageFull, is_disk_full, typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.util.sqlite_version import check_sqlite_version

_COMMON_PRAGMAS = ("cell_size_check=ON", "fullfsync=ON")  # on macOS, a plain fsync only reaches the drive's cache
_PROBE_BYTES = 64 * 1024
_LOCKING_ERRORS = frozenset(
    {
        sqlite3.SQLITE_PROTOCOL,
        sqlite3.SQLITE_IOERR_LOCK,
        sqlite3.SQLITE_IOERR_SHMLOCK,
        sqlite3.SQLITE_IOERR_SHMMAP,
        sqlite3.SQLITE_IOERR_SHMOPEN,
    }
)
"""The errors that SQLite returns on network file systems that do not support locking or memory mapping."""

# Python has a name for this code only if it was built with the headers of SQLite 3.34 or newer.
_IOERR_CORRUPTFS = sqlite3.SQLITE_IOERR | 33 << 8
_READ_ERRORS = frozenset({sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, _IOERR_CORRUPTFS})
"""The errors that SQLite returns for a bad sector."""


class SqliteFile(ABC):
    """An open SQLite database that is safe to use from several threads.

    Methods raise StorageFull if the disk is full, Busy if another process holds a lock for too long, and StorageFailed
    for other errors.
    """

    name: ClassVar[str]
    """The name of the database in error messages."""
    busy_message: ClassVar[str]
    """The message of the Busy error."""
    busy_timeout_seconds: ClassVar[float]
    """The time to wait for another process to release its lock."""
    settings: ClassVar[Sequence[str]]

    def __init__(self, path: Path, *, uri: str = "", settings: Sequence[str] = (), files: FileSystem = LOCAL_FILES):
        """Open or create the database at ``path``.

        ``uri`` overrides the SQLite URI, and ``settings`` the class's PRAGMA settings. Read-only and temporary
        databases use both.
        """
        check_sqlite_version()
        self._path = path
        self._uri = uri or path.absolute().as_uri()
        self._files = files
        self._lock = threading.RLock()
        # The desired lock behavior, and the one that the connection's busy timeout currently implements.
        self._waits_for_locks = self._has_busy_timeout = True
        with self._translate_errors():
            self._connection = self._connect(
                timeout_seconds=self.busy_timeout_seconds, settings=settings or self.settings
            )
            try:
                self._prepare()
            except BaseException:
                self._connection.close()
                raise

    def _connect(self, *, timeout_seconds: float, settings: Sequence[str] = ()) -> sqlite3.Connection:
        """Open a connection. All connections to a file need the same durability: any of them may run a checkpoint."""
        connection = sqlite3.connect(
            self._uri, uri=True, timeout=self.busy_timeout_seconds, isolation_level=None, check_same_thread=False
        )
        try:
            for setting in (*settings, f"synchronous={self._files.synchronous}", *_COMMON_PRAGMAS):
                connection.execute(f"PRAGMA {setting}")
            connection.execute(f"PRAGMA busy_timeout={1000 * timeout_seconds:.0f}")
        except BaseException:
            connection.close()
            raise
        return connection

    @classmethod
    def open_read_only(cls, path: Path, *, exclusive: bool = False) -> Self:
        """Open an existing database read-only. This works while its node runs, and on read-only media.

        Pass ``exclusive`` if no process can write to the database meanwhile. SQLite then creates no files next to it.
        """
        with typed_errors(f"opening {path.name}", path):
            wal = path.with_name(path.name + "-wal")
            has_wal = wal.exists() and wal.stat().st_size > 0
        # SQLite coordinates readers and writers through a -shm file next to the database. If we cannot create files in
        # that directory, we assume that there is no writer either.
        if exclusive or not os.access(path.parent, os.W_OK):
            uri_options = "mode=ro&vfs=unix-none" if has_wal else "immutable=1"
            setting = "locking_mode=EXCLUSIVE"
        else:
            # The node may start meanwhile, so we need the -shm file. If there is no WAL yet, we open the database with
            # write access, because only then does SQLite delete the -wal and -shm files again on close.
            uri_options = "mode=ro" if has_wal else "mode=rw"
            setting = "query_only=ON"
        return cls(path, uri=f"{path.absolute().as_uri()}?{uri_options}", settings=(setting,))

    @classmethod
    def temporary(cls) -> Self:
        """Create an empty database that is deleted on close. It stays in memory until it outgrows its cache."""
        return cls(Path("temporary"), uri="file:", settings=("journal_mode=MEMORY", "cache_size=-16384"))

    @abstractmethod
    def _prepare(self) -> None:
        """Create the tables in a new database, or validate an existing one."""

    def _create_or_check(self, tables: Sequence[str], *, application_id: int, version: int = 0) -> int:
        """Create the tables if the database is empty, and return its format version.

        An existing database with a different ``application_id`` is another kind of file. It is reported as damaged,
        with the error from ``_damage_error``.
        """
        (stored_id,) = self._connection.execute("PRAGMA application_id").fetchone()
        (table_count,) = self._connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
        if stored_id == 0 and table_count == 0:
            with self._transaction() as connection:
                for statement in tables:
                    connection.execute(statement)
                connection.execute(f"PRAGMA application_id={application_id}")
                connection.execute(f"PRAGMA user_version={version}")
        elif stored_id != application_id:
            raise self._damage_error("it is a different kind of database")
        return int(self._connection.execute("PRAGMA user_version").fetchone()[0])

    @abstractmethod
    def _damage_error(self, reason: str) -> AgentWorldError:
        """Return the error to raise if the file is corrupt, or is not the expected kind of database."""

    def _run_integrity_check(self) -> None:
        """Run SQLite's integrity check on the whole file, and raise the error from ``_damage_error`` if it fails."""
        verdict = self._connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
        if verdict != "ok":
            raise self._damage_error(verdict)

    @property
    def path(self) -> Path:
        """The path of the database file."""
        return self._path

    def truncate_wal(self) -> bool:
        """Copy the WAL into the database, and release its disk space. Return False if a reader still needs it."""
        with self.without_waiting(), self._use_connection() as connection:
            is_blocked, _, _ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        return not is_blocked

    def begin_read(self) -> None:
        """Start a read transaction, so that all queries see the current content until the database is closed.

        Other processes can keep writing meanwhile.
        """
        with self._use_connection() as connection:
            connection.execute("BEGIN")
            connection.execute("SELECT count(*) FROM sqlite_master").fetchone()

    def copy_to(self, path: Path) -> None:
        """Copy the database, as this connection sees it, to a new file. The caller must sync the copy."""
        with self._use_connection() as connection, contextlib.closing(sqlite3.connect(path)) as copy:
            connection.backup(copy)

    def close(self) -> None:
        """Close the database. This may be called more than once."""
        with self._lock:
            self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextmanager
    def _use_connection(self) -> Iterator[sqlite3.Connection]:
        """Yield the connection while holding its lock, and translate SQLite's errors."""
        with self._lock, self._translate_errors():
            if self._waits_for_locks != self._has_busy_timeout:
                timeout_seconds = self.busy_timeout_seconds if self._waits_for_locks else 0
                self._connection.execute(f"PRAGMA busy_timeout={1000 * timeout_seconds:.0f}")
                self._has_busy_timeout = self._waits_for_locks
            yield self._connection

    @contextmanager
    def without_waiting(self) -> Iterator[None]:
        """Make operations inside the block raise Busy immediately instead of waiting for another process's lock."""
        with self._lock:
            self._waits_for_locks = False
            try:
                yield
            finally:
                self._waits_for_locks = True

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Run the block in a transaction, and roll back if it raises. A nested call joins the outer transaction."""
        with self._use_connection() as connection:
            if connection.in_transaction:
                yield connection
                return
            connection.execute("BEGIN IMMEDIATE")
            try:
                yield connection
                self._files.commit(connection, self._path)
            except BaseException:
                _roll_back(connection)
                raise

    def _rows(self, query: str, *values: object) -> list[Any]:
        with self._use_connection() as connection:
            return connection.execute(query, values).fetchall()

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Convert SQLite's errors in the ``with`` body to StorageFull, Busy, StorageFailed or an error for a corrupt
        file.
        """
        try:
            yield
        except OverflowError as error:
            raise InvalidField("contains an integer that is too large for SQLite", field=self.name) from error
        except sqlite3.Error as error:
            code = getattr(error, "sqlite_errorcode", None)
            primary = None if code is None else code & 0xFF
            if primary in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or code in _READ_ERRORS:
                raise self._damage_error(str(error)) from error
            if primary == sqlite3.SQLITE_FULL or (primary == sqlite3.SQLITE_IOERR and self._is_disk_full()):
                raise StorageFull(
                    "out of disk space",
                    field=self.name,
                    value=self._path,
                    remedy="free up disk space or expand the volume",
                ) from error
            if primary in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                raise Busy(self.busy_message, field=self.name, value=self._path) from error
            remedy = "check the disk and its mount, then restart the node"
            if code in _LOCKING_ERRORS:
                remedy = (
                    "use a file system that supports file locking and memory mapping, such as a local disk or a "
                    "block device"
                )
            elif primary == sqlite3.SQLITE_ERROR:
                remedy = (
                    f"SQLite {sqlite3.sqlite_version} has rejected a statement. If another program has changed the"
                    " tables, restore the file from a backup; otherwise report this as a bug"
                )
            raise StorageFailed(
                f"a database operation failed: {error}", field=self.name, value=self._path, remedy=remedy
            ) from error

    def _is_disk_full(self) -> bool:
        """Return whether the disk is full, by writing a probe file.

        SQLite sometimes reports a full disk as a generic I/O error.
        """
        probe, wal = (self._path.with_name(self._path.name + suffix) for suffix in (".room", "-wal"))
        try:
            with probe.open("wb") as file:
                # Write beyond the size of the database and its WAL, because the cause may be a limit on the file size.
                file.seek(max(path.stat().st_size for path in (self._path, wal) if path.exists()))
                file.write(bytes(_PROBE_BYTES))
        except OSError as error:
            return is_disk_full(error)
        finally:
            with contextlib.suppress(OSError):
                probe.unlink(missing_ok=True)
        return False


def _roll_back(connection: sqlite3.Connection) -> None:
    """Roll back the current transaction, unless SQLite has already done so."""
    if connection.in_transaction:
        connection.execute("ROLLBACK")
