"""Files of the stores, behind one class, so that tests can inject disk failures.

Everything raises OSError; the stores turn it into typed errors. Nothing here is durable until ``sync`` (contents) and
``sync_directory`` (names) have returned.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
import stat
from collections.abc import Callable
from pathlib import Path

from agentworld_client.util.files import sync_directory, sync_file
from agentworld_node.storage.errors import FolderLocked, StorageFailed


class File:
    """A file open for writing, or a lock that is held until it is closed."""

    def __init__(self, descriptor: int):
        self._descriptor = descriptor

    def write_at(self, offset: int, data: bytes) -> None:
        """Writes all bytes at the offset; when it raises, any part of them may have been written."""
        rest = memoryview(data)
        while rest:
            written = os.pwrite(self._descriptor, rest, offset)
            offset += written
            rest = rest[written:]

    def truncate(self, size: int) -> None:
        """Makes the file exactly this long."""
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        """Returns when contents and length are on the disk."""
        getattr(os, "fdatasync", sync_file)(self._descriptor)

    def close(self) -> None:
        """Gives it back; closing twice is allowed."""
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


class FileSystem:
    """What the stores need of the operating system's files."""

    synchronous = "FULL"
    """What SQLite calls a transaction that is on the disk when it has ended."""
    quick_seconds = 0.01
    """What a sync may take to be done on the event loop, which is cheaper than handing it to a thread."""

    def make_folder(self, path: Path) -> bool:
        """Creates one folder in an existing one; False when it was there."""
        try:
            os.mkdir(path, 0o750)
        except FileExistsError:
            if path.is_dir():
                return False
            raise
        return True

    def names(self, path: Path) -> list[str]:
        """Returns the sorted names in a folder."""
        return sorted(os.listdir(path))

    def size(self, path: Path) -> int | None:
        """Returns the length of a regular file, None when there is none."""
        try:
            facts = path.stat()
        except (FileNotFoundError, NotADirectoryError):
            return None
        return facts.st_size if stat.S_ISREG(facts.st_mode) else None

    def identity(self, path: Path) -> str:
        """Returns what tells a file that is never changed from every copy of it."""
        facts = path.stat()
        return f"{facts.st_ino}:{facts.st_ctime_ns}"

    def read(self, path: Path) -> bytes:
        """Returns the whole file."""
        return path.read_bytes()

    def create(self, path: Path) -> File:
        """Creates a file that must not exist, open for writing."""
        return File(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o640))

    def open(self, path: Path) -> File:
        """Opens an existing file for writing."""
        return File(os.open(path, os.O_RDWR))

    def rename(self, source: Path, target: Path) -> None:
        """Moves a file atomically, replacing the target."""
        os.rename(source, target)

    def remove(self, path: Path) -> None:
        """Removes a file."""
        os.unlink(path)

    def sync_folder(self, path: Path) -> None:
        """Returns when the names in the folder are on the disk."""
        sync_directory(path)

    def commit(self, connection: sqlite3.Connection, _path: Path) -> None:
        """Ends a transaction of an SQLite file, which is on the disk as far as the connection's settings say."""
        connection.execute("COMMIT")

    def lock(self, path: Path) -> File:
        """Takes the lock file for as long as the result is open; BlockingIOError when another one holds it."""
        return _locked(os.open(path, os.O_RDWR | os.O_CREAT, 0o640), fcntl.LOCK_EX)

    def lock_to_read(self, path: Path) -> File:
        """Keeps others from taking the lock file, which is not changed; FileNotFoundError when there is none."""
        return _locked(os.open(path, os.O_RDONLY | os.O_CLOEXEC), fcntl.LOCK_SH)


def _locked(descriptor: int, kind: int) -> File:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return File(descriptor)


class _UnsyncedFile(File):
    def sync(self) -> None:
        """Leaves it to ``sync_tree``."""


class UnsyncedFiles(FileSystem):
    """The file system without syncs, for folders that are not relied on before ``sync_tree`` has returned."""

    synchronous = "OFF"

    def create(self, path: Path) -> File:
        return _UnsyncedFile(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o640))

    def open(self, path: Path) -> File:
        return _UnsyncedFile(os.open(path, os.O_RDWR))

    def sync_folder(self, path: Path) -> None:
        """Leaves it to ``sync_tree``."""


class ResumableFiles(FileSystem):
    """The file system for a bulk job that resumes after a crash.

    SQLite syncs only at checkpoints. A power failure can then lose the latest transactions, but unlike with
    ``UnsyncedFiles``, it leaves the earlier ones intact.
    """

    synchronous = "NORMAL"


LOCAL_FILES = FileSystem()


def sync_tree(folder: Path) -> None:
    """Returns when everything below the folder is on the disk; raises OSError when any of it is not."""
    # All at once first, which is what makes it fast; then each file, because only that reports errors.
    os.sync()
    for place, _, names in os.walk(folder, topdown=False):
        for path in (*(os.path.join(place, name) for name in names), place):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                sync_file(descriptor)
            finally:
                os.close(descriptor)


def make_folders(files: FileSystem, path: Path) -> None:
    """Creates a folder and those above it, and returns when their names are on the disk."""
    try:
        files.make_folder(path)
    except FileNotFoundError:
        make_folders(files, path.parent)
        files.make_folder(path)
    # Also when it was there: the process that created it may have been killed before its name was on the disk.
    files.sync_folder(path.parent)


def put_file(files: FileSystem, path: Path, data: bytes, *, temporary: Path, sync: bool = False) -> None:
    """Puts a file in place whole or not at all; its bytes are synced if asked for.

    It is written under a temporary name, where a run that was interrupted may have left another one.
    """
    if files.size(temporary) is not None:
        files.remove(temporary)
    file = files.create(temporary)
    try:
        file.write_at(0, data)
        if sync:
            file.sync()
    finally:
        file.close()
    files.rename(temporary, path)


def put_durably(files: FileSystem, path: Path, data: bytes, *, temporary: Path) -> None:
    """Does what ``put_file`` does, and returns when the bytes and the name are on the disk."""
    put_file(files, path, data, temporary=temporary, sync=True)
    files.sync_folder(path.parent)


def take_lock(lock: Callable[[Path], File], path: Path, *, what: str) -> File:
    """Takes a lock file; raises FolderLocked, which says ``what`` another process does, when that holds it."""
    try:
        return lock(path)
    except BlockingIOError as error:
        remedy = f"stop it first (`fuser {path}` names it)"
        raise FolderLocked(f"another process {what}", field="path", value=path.parent, remedy=remedy) from error


def free_name(files: FileSystem, path: Path, why: str) -> Path:
    """Returns where a file that is no use can be set aside: beside it, as ``NAME.WHY-1`` or the next that is free."""
    taken = set(files.names(path.parent))
    number = next(n for n in range(1, len(taken) + 2) if f"{path.name}.{why}-{n}" not in taken)
    return path.with_name(f"{path.name}.{why}-{number}")


class HeldFile:
    """A file that this process has open for as long as it uses a folder, so that no other file can have its number."""

    def __init__(self, path: Path):
        self._path = path
        self._number = self._look()

    def check(self) -> None:
        """Raises StorageFailed when the folder is another one now: what is written to the open files is lost."""
        if self._look() != self._number:
            raise StorageFailed(
                "was deleted, moved or replaced while the node ran", field="data_folder", value=self._path.parent.parent
            )

    def _look(self) -> tuple[int, int] | None:
        try:
            found = self._path.stat()
        except (FileNotFoundError, NotADirectoryError):
            return None
        return found.st_dev, found.st_ino
