"""The file system operations of the storage layer, behind one class so that tests can inject disk failures.

The methods raise OSError, which their callers convert to storage errors. A file's content is durable only after
``File.sync``, and its directory entry only after ``FileSystem.sync_dir``.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import stat
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from agentworld_node.storage.errors import DataDirLocked, StorageFailed, is_disk_full
from agentworld_util.file_locks import lock_file
from agentworld_util.files import sync_directory, sync_file


class Volume(NamedTuple):
    """The size and the free space of a file system in bytes. As in ``df``, space for other users is left out."""

    size: int
    free: int


class File:
    """A file that is open for writing, or a file lock that is held until ``close``."""

    def __init__(self, descriptor: int):
        self._descriptor = descriptor

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of ``data`` at an offset. If this raises, any part of the data may have been written."""
        rest = memoryview(data)
        while rest:
            written = os.pwrite(self._descriptor, rest, offset)
            offset += written
            rest = rest[written:]

    def truncate(self, size: int) -> None:
        """Set the length of the file to ``size`` bytes."""
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        """Flush the file's content and length to disk."""
        getattr(os, "fdatasync", sync_file)(self._descriptor)

    def close(self) -> None:
        """Close the file and release any lock on it. This may be called more than once."""
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


class FileSystem:
    """The local file system, with durable writes.

    Subclasses and test doubles change the durability or inject faults.
    """

    synchronous = "FULL"
    """The value of SQLite's ``PRAGMA synchronous``. With FULL, a transaction is on disk when its commit returns."""
    max_inline_write_seconds = 0.01
    """While writes take less time than this, small ones run on the event loop, which is cheaper than using a thread."""

    def create_dir(self, path: Path) -> bool:
        """Create a directory whose parent exists. Return False if the directory existed already."""
        try:
            os.mkdir(path, 0o750)
        except FileExistsError:
            if path.is_dir():
                return False
            raise
        return True

    def names(self, path: Path) -> list[str]:
        """Return the names of a directory's entries, sorted."""
        return sorted(os.listdir(path))

    def size(self, path: Path) -> int | None:
        """Return the size of a regular file in bytes, or None if there is no regular file at the path."""
        try:
            status = path.stat()
        except FileNotFoundError, NotADirectoryError:
            return None
        return status.st_size if stat.S_ISREG(status.st_mode) else None

    def volume(self, path: Path) -> Volume | None:
        """Measure the file system that holds a path. Return None if it reports no size, as some FUSE drivers do."""
        try:
            usage = shutil.disk_usage(path)
        except OSError:
            return None
        size = usage.used + usage.free
        return Volume(size, usage.free) if size else None

    def allocate(self, path: Path, size: int) -> None:
        """Extend a file to ``size`` bytes. They are random, so that they take space on a compressing file system."""
        with path.open("ab") as file:
            while (missing := size - file.tell()) > 0:
                file.write(os.urandom(min(missing, 64 * 1024)))

    def identity(self, path: Path) -> str:
        """Return a string that distinguishes an unmodified file from any copy of it: its inode number and ctime."""
        status = path.stat()
        return f"{status.st_ino}:{status.st_ctime_ns}"

    def read(self, path: Path) -> bytes:
        """Return the content of a file."""
        return path.read_bytes()

    def create(self, path: Path) -> File:
        """Create a file and open it for writing. Raises FileExistsError if it exists."""
        return File(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o640))

    def open(self, path: Path) -> File:
        """Open an existing file for writing."""
        return File(os.open(path, os.O_RDWR))

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file atomically, replacing the target if it exists."""
        os.rename(source, target)

    def remove(self, path: Path) -> None:
        """Delete a file."""
        os.unlink(path)

    def sync_dir(self, path: Path) -> None:
        """Flush a directory's entries to disk, so that created, renamed and deleted files survive a power failure."""
        sync_directory(path)

    def commit(self, connection: sqlite3.Connection, _path: Path) -> None:
        """Commit an SQLite transaction. The connection's ``synchronous`` setting decides whether it is durable."""
        connection.execute("COMMIT")

    def lock(self, path: Path) -> File:
        """Take an exclusive lock on a file, creating it if necessary. Closing the result releases the lock.

        Raises BlockingIOError if the file is locked already.
        """
        return _lock_or_close(os.open(path, os.O_RDWR | os.O_CREAT, 0o640), shared=False)

    def lock_shared(self, path: Path) -> File:
        """Take a shared lock on a file without modifying it, which prevents others from taking the exclusive lock.

        Raises FileNotFoundError if the file does not exist, and BlockingIOError if it is locked exclusively.
        """
        return _lock_or_close(os.open(path, os.O_RDONLY | os.O_CLOEXEC), shared=True)


def _lock_or_close(descriptor: int, *, shared: bool) -> File:
    try:
        lock_file(descriptor, wait=False, shared=shared)
    except OSError:
        os.close(descriptor)
        raise
    return File(descriptor)


class _UnsyncedFile(File):
    def sync(self) -> None:
        """Do nothing; ``sync_tree`` flushes the file later."""


class UnsyncedFiles(FileSystem):
    """A file system that skips all syncs, for directories that nothing relies on until ``sync_tree`` has run."""

    synchronous = "OFF"

    def create(self, path: Path) -> File:
        return _UnsyncedFile(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o640))

    def open(self, path: Path) -> File:
        return _UnsyncedFile(os.open(path, os.O_RDWR))

    def sync_dir(self, path: Path) -> None:
        """Do nothing; ``sync_tree`` flushes the directory later."""


class ResumableFiles(FileSystem):
    """The file system for a bulk job that resumes after a crash.

    SQLite syncs only at checkpoints. A power failure can then lose the latest transactions, but unlike with
    ``UnsyncedFiles``, it leaves the earlier ones intact.
    """

    synchronous = "NORMAL"


LOCAL_FILES = FileSystem()


def sync_tree(root: Path) -> None:
    """Flush all files and directories under ``root`` to disk. Raises OSError if any of them fails."""
    # One global sync is much faster than syncing file by file, but it reports no errors. The syncs that follow find
    # little left to write, and do report errors.
    os.sync()
    for parent, _, names in os.walk(root, topdown=False):
        for path in (*(os.path.join(parent, name) for name in names), parent):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                sync_file(descriptor)
            finally:
                os.close(descriptor)


def create_dirs(files: FileSystem, path: Path) -> None:
    """Create a directory and its missing parents, and flush their directory entries to disk."""
    try:
        files.create_dir(path)
    except FileNotFoundError:
        create_dirs(files, path.parent)
        files.create_dir(path)
    # Sync even if the directory existed: the process that created it may have been killed before its own sync.
    files.sync_dir(path.parent)


def write_atomically(files: FileSystem, path: Path, data: bytes, *, temporary: Path, sync: bool = False) -> None:
    """Write a file atomically, by writing ``temporary`` and renaming it. With ``sync``, flush the content first.

    A temporary file that an interrupted run has left behind is replaced.
    """
    if files.size(temporary) is not None:
        files.remove(temporary)
    file = files.create(temporary)
    try:
        file.write_at(0, data)
        if sync:
            file.sync()
    except OSError as error:
        if is_disk_full(error):  # the partial file has taken the last bytes of the disk
            files.remove(temporary)
        raise
    finally:
        file.close()
    files.rename(temporary, path)


def write_durably(files: FileSystem, path: Path, data: bytes, *, temporary: Path) -> None:
    """Write a file atomically via ``temporary``, and flush both its content and its directory entry to disk."""
    write_atomically(files, path, data, temporary=temporary, sync=True)
    files.sync_dir(path.parent)


def take_lock(lock: Callable[[Path], File], path: Path, *, activity: str) -> File:
    """Lock a file with the function ``lock``, and return the held lock.

    Raises DataDirLocked if another process holds it. ``activity`` completes the message "another process ...".
    """
    try:
        return lock(path)
    except BlockingIOError as error:
        remedy = f"stop that process first (`fuser {path}` shows its process ID)"
        raise DataDirLocked(f"another process {activity}", field="path", value=path.parent, remedy=remedy) from error


def unused_path(files: FileSystem, path: Path, label: str) -> Path:
    """Return an unused path for setting a bad file aside: ``NAME.LABEL-N`` next to it, with the lowest free N."""
    used_names = set(files.names(path.parent))
    number = next(n for n in range(1, len(used_names) + 2) if f"{path.name}.{label}-{n}" not in used_names)
    return path.with_name(f"{path.name}.{label}-{number}")


class DataDirWatch:
    """Detects that the data directory was deleted, moved or replaced while the node runs.

    It compares the device and inode number of the directory's lock file. The process must keep that file open, so that
    no other file can reuse the number.
    """

    def __init__(self, path: Path):
        self._path = path
        self._inode = self._read_inode()

    def check(self) -> None:
        """Raise StorageFailed if the path now leads to a different file, or to none.

        The node would otherwise keep writing to its open files, and that data would be lost.
        """
        if self._read_inode() != self._inode:
            raise StorageFailed(
                "was deleted, moved or replaced while the node was running",
                field="data_folder",
                value=self._path.parent.parent,
            )

    def _read_inode(self) -> tuple[int, int] | None:
        """Return the device and inode number of the file, or None if it does not exist."""
        try:
            status = self._path.stat()
        except FileNotFoundError, NotADirectoryError:
            return None
        return status.st_dev, status.st_ino
