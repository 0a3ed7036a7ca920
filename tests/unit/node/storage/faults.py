"""An in-memory disk that injects lost writes, torn writes and I/O errors, drawn from a seeded random generator.

File contents are durable only after ``sync``, and directory entries only after ``sync_dir``. In a crash, arbitrary
sectors of each unsynced write survive, and each unsynced change of a directory entry survives or is lost independently.
This is deliberately worse than most file systems.

A failed sync behaves like the Linux page cache: it drops the data that it should have written, reads still return that
data, and the next sync succeeds.
"""

from __future__ import annotations

import bisect
import errno
import os
import random
import sqlite3
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from agentworld_node.storage.filesystem import File

_NORMAL = 1  # the value of PRAGMA synchronous at which commits do not sync the write-ahead log


def _refusal(code: int) -> sqlite3.OperationalError:
    error = sqlite3.OperationalError("the disk refuses")
    error.sqlite_errorcode = code
    return error


_LOG_HEADER, _FRAME_HEADER = 32, 24


def _log_of(path: Path) -> Path:
    return path.with_name(path.name + "-wal")


def written_log(log: Path) -> tuple[bytes, int]:
    """Return the salt of an SQLite write-ahead log, and the offset at which its current frames end.

    After that offset, the file may contain stale frames with an earlier salt.
    """
    with log.open("rb", buffering=0) as file:
        header, size = file.read(_LOG_HEADER), os.fstat(file.fileno()).st_size
        frame_size, salt = _FRAME_HEADER + int.from_bytes(header[8:12], "big"), header[16:24]
        starts = range(_LOG_HEADER, size, frame_size)
        frames = bisect.bisect_left(starts, True, key=lambda start: os.pread(file.fileno(), 8, start + 8) != salt)
    return salt, min(_LOG_HEADER + frames * frame_size, size)


class PowerCut(Exception):
    """The power is off. Disk operations raise this until ``crash`` or ``kill`` is called."""


@dataclass
class _Inode:
    visible: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    used: int = 0
    # (offset, data) is a write, and (size, None) a truncation
    pending: list[tuple[int, bytes | None]] = field(default_factory=list)


def _write(content: bytearray, offset: int, data: bytes) -> None:
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def _truncate(content: bytearray, size: int) -> None:
    del content[size:]
    content.extend(bytes(size - len(content)))


class CrashDisk:
    """A ``FileSystem`` with fault injection. Initially, only ``root`` exists, and it is durable."""

    synchronous = "OFF"  # this class tracks what has been synced, so a real fsync would only cost time
    max_inline_write_seconds = 0.0  # run all syncing writes in threads, which a simulator can delay and interrupt

    def __init__(self, root: Path, *, seed: int = 0, capacity: int | None = None, sector: int = 16):
        self.root = root
        self.rng = random.Random(seed)
        self.capacity = capacity
        self.sector = sector
        self.file_syncs = 0
        self.operations = 0
        self.failing_syncs = 0
        self.failing_folder_syncs = 0
        self.sync_error = errno.EIO
        self.failing_truncates = 0
        self.unreadable: set[Path] = set()
        self.synced = {
            log.with_name(log.name.removesuffix("-wal")): written_log(log) for log in root.glob("*.sqlite-wal")
        }
        self.before_sync: Callable[[], None] = lambda: None
        self.epoch = 0
        self._guard = threading.RLock()
        self._clock = 0
        self._power_at: int | None = None
        self._off = False
        self._folders = {root}
        self._durable_folders = {root}
        self._files: dict[Path, _Inode] = {}
        self._durable_files: dict[Path, _Inode] = {}
        self._renames: list[tuple[Path, _Inode | None]] = []  # unsynced changes of directory entries, in order
        self._locks: set[Path] = set()

    # Fault injection, for tests

    def cut_power_in(self, operations: int) -> None:
        """Cut the power at the end of the n-th operation from now, counted from 1.

        That operation raises ``PowerCut``.
        """
        self._power_at = self.operations + operations

    @property
    def is_off(self) -> bool:
        """Whether the power has been cut. ``crash`` and ``kill`` restore it."""
        return self._off

    def crash(self) -> None:
        """Simulate a reboot: unsynced changes may be lost, and open files and locks are released."""
        with self._guard:
            visible = self._folders
            for inode in {id(i): i for i in (*self._files.values(), *self._durable_files.values())}.values():
                self._lose(inode)
            for path, renamed in self._renames:
                if self.rng.random() < 0.5:
                    if renamed is None:
                        self._durable_files.pop(path, None)
                    else:
                        self._durable_files[path] = renamed
            self._folders = {self.root}
            for folder in sorted(self._durable_folders | visible):
                if folder.parent in self._folders and (folder in self._durable_folders or self.rng.random() < 0.5):
                    self._folders.add(folder)
            self._durable_folders = set(self._folders)
            self._durable_files = {p: i for p, i in self._durable_files.items() if p.parent in self._folders}
            self._files = dict(self._durable_files)
            self._renames.clear()
            for inode in self._files.values():
                inode.visible = bytearray(inode.durable)
            self.kill()

    def kill(self) -> None:
        """Simulate that the process is killed: open files and locks are released, but no data is lost."""
        self.epoch += 1
        self._locks.clear()
        self._power_at = None
        self._off = False

    def _lose(self, inode: _Inode) -> None:
        mode = self.rng.choice(("all", "none", "prefix", "sectors"))
        kept = self.rng.random()
        for offset, data in inode.pending:
            if mode == "none" or (mode == "prefix" and self.rng.random() > kept):
                break
            if data is None:
                if mode != "sectors" or self.rng.random() < 0.5:
                    _truncate(inode.durable, offset)
                continue
            begin = 0
            while begin < len(data):
                end = min(len(data), begin + self.sector - (offset + begin) % self.sector)
                if mode != "sectors" or self.rng.random() < 0.5:
                    _write(inode.durable, offset + begin, data[begin:end])
                if mode == "prefix" and self.rng.random() > kept:
                    break
                begin = end
        inode.pending.clear()

    def put(self, path: Path, data: bytes) -> None:
        """Set the durable contents of a file directly, to simulate data from an earlier run or damage."""
        inode = _Inode(bytearray(data), bytearray(data))
        self._files[path] = inode
        self._durable_files[path] = inode

    def used(self) -> int:
        """Return the total size of all files in bytes."""
        return sum(len(inode.visible) for inode in self._files.values())

    def tick(self) -> int:
        """Advance the disk's logical clock, and return its new value."""
        self._clock += 1
        return self._clock

    # File system operations, for the code under test

    def step(self) -> None:
        if self._off:
            raise PowerCut
        self.operations += 1

    def finish(self) -> None:
        """Cut the power after an operation if that is due. The operation takes effect, but does not return."""
        if self._power_at is not None and self.operations >= self._power_at:
            self._off = True
            raise PowerCut

    def create_dir(self, path: Path) -> bool:
        with self._guard:
            self.step()
            if path in self._folders:
                return False
            if path.parent not in self._folders:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
            self._folders.add(path)
            self.finish()
            return True

    def names(self, path: Path) -> list[str]:
        with self._guard:
            if self._off:
                raise PowerCut
            prefix = f"{path}/"
            below = (
                str(entry).removeprefix(prefix)
                for entry in (*self._files, *self._folders)
                if str(entry).startswith(prefix)
            )
            return sorted(name for name in below if "/" not in name)

    def size(self, path: Path) -> int | None:
        with self._guard:
            inode = self._files.get(path)
            return None if inode is None else len(inode.visible)

    def read(self, path: Path) -> bytes:
        with self._guard:
            if self._off:
                raise PowerCut
            if path in self.unreadable:
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            inode = self._inode(path)
            return bytes(inode.visible)

    def _inode(self, path: Path) -> _Inode:
        try:
            return self._files[path]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path)) from None

    def create(self, path: Path) -> File:
        with self._guard:
            self.step()
            if path in self._files:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
            if path.parent not in self._folders:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
            if self.capacity is not None and self.used() >= self.capacity:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            inode = self._files[path] = _Inode(used=self.tick())
            self._renames.append((path, inode))
            self.finish()
            return _CrashFile(self, inode)

    def open(self, path: Path) -> File:
        with self._guard:
            if self._off:
                raise PowerCut
            return _CrashFile(self, self._inode(path))

    def rename(self, source: Path, target: Path) -> None:
        with self._guard:
            self.step()
            inode = self._inode(source)
            del self._files[source]
            self._files[target] = inode
            self._renames += [(target, inode), (source, None)]
            self.unreadable.discard(target)
            if source in self.unreadable:
                self.unreadable.remove(source)
                self.unreadable.add(target)
            self.finish()

    def remove(self, path: Path) -> None:
        with self._guard:
            self.step()
            self._inode(path)
            del self._files[path]
            self._renames.append((path, None))
            self.unreadable.discard(path)
            self.finish()

    def sync_dir(self, path: Path) -> None:
        with self._guard:
            self.step()
            if self.failing_folder_syncs:
                self.failing_folder_syncs -= 1
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            for name, inode in self._renames:
                if name.parent == path:
                    if inode is None:
                        self._durable_files.pop(name, None)
                    else:
                        self._durable_files[name] = inode
            self._renames = [change for change in self._renames if change[0].parent != path]
            self._durable_folders |= {folder for folder in self._folders if folder.parent == path}
            self.finish()

    def volume(self, _path: Path) -> None:
        """Report no size, so that the free space of the real disk does not affect a simulation."""

    def identity(self, _path: Path) -> str:
        return ""

    def commit(self, connection: sqlite3.Connection, path: Path) -> None:
        """Commit an SQLite transaction, and record in ``synced`` how much of its write-ahead log is durable.

        SQLite databases are real files and not in memory. Data after the recorded offset may or may not survive a
        crash.
        """
        with self._guard:
            self.step()
            if self.capacity == 0:
                raise _refusal(sqlite3.SQLITE_FULL)
            self.synced.setdefault(path, (b"", 0))
            connection.execute("COMMIT")
            self.finish()  # a power cut here leaves the transaction written but not synced
            (level,) = connection.execute("PRAGMA synchronous").fetchone()
            if level != _NORMAL:
                if self.failing_syncs:
                    self.failing_syncs -= 1
                    raise _refusal(sqlite3.SQLITE_IOERR_FSYNC)
                self.file_syncs += 1
                self.synced[path] = written_log(_log_of(path))

    def cut_logs(self, folder: Path, copy: Path) -> bool:
        """Truncate the write-ahead logs in ``copy``, a copy of ``folder``, at random offsets after their last sync.

        Return whether any written data was cut off.
        """
        is_cut = False
        for path, (mark, synced) in list(self.synced.items()):
            log = _log_of(copy / path.name)
            if path.parent == folder and log.exists():
                now, written = written_log(log)
                least = synced if now == mark else min(written, _LOG_HEADER)
                kept = self.rng.choice((least, self.rng.randint(least, written), written))
                os.truncate(log, kept)
                self.synced[copy / path.name] = now, kept
                is_cut = is_cut or kept < written
        return is_cut

    def lock(self, path: Path) -> File:
        with self._guard:
            if self._off:
                raise PowerCut
            if path in self._locks:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN), str(path))
            self._locks.add(path)
            return _CrashLock(self, path)

    def lock_shared(self, path: Path) -> File:
        return self.lock(path)

    def unlock(self, path: Path) -> None:
        self._locks.discard(path)

    def write(self, inode: _Inode, offset: int, data: bytes) -> None:
        with self._guard:
            self.step()
            fits = len(data)
            if self.capacity is not None:
                free = max(0, self.capacity - self.used())
                fits = min(fits, max(0, len(inode.visible) - offset) + free)
            _write(inode.visible, offset, data[:fits])
            inode.pending.append((offset, data[:fits]))
            self.finish()
            if fits < len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def truncate(self, inode: _Inode, size: int) -> None:
        with self._guard:
            self.step()
            if self.failing_truncates:
                self.failing_truncates -= 1
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            _truncate(inode.visible, size)
            inode.pending.append((size, None))
            self.finish()

    def sync(self, inode: _Inode) -> None:
        self.before_sync()
        with self._guard:
            self.step()
            self.file_syncs += 1
            if self.failing_syncs:
                self.failing_syncs -= 1
                self._lose(inode)
                raise OSError(self.sync_error, os.strerror(self.sync_error))
            # Write only the pending changes, so that data dropped by a failed sync stays lost.
            for offset, data in inode.pending:
                if data is None:
                    _truncate(inode.durable, offset)
                else:
                    _write(inode.durable, offset, data)
            inode.pending.clear()
            self.finish()


class _CrashFile:
    def __init__(self, disk: CrashDisk, inode: _Inode):
        self._disk = disk
        self._inode = inode
        self._epoch = disk.epoch
        self._open = True

    def _usable(self) -> _Inode:
        if self._epoch != self._disk.epoch:
            raise PowerCut
        assert self._open, "file is closed"
        return self._inode

    def write_at(self, offset: int, data: bytes) -> None:
        self._disk.write(self._usable(), offset, bytes(data))

    def truncate(self, size: int) -> None:
        self._disk.truncate(self._usable(), size)

    def sync(self) -> None:
        self._disk.sync(self._usable())

    def close(self) -> None:
        self._open = False


class _CrashLock:
    def __init__(self, disk: CrashDisk, path: Path):
        self._disk = disk
        self._path = path
        self._epoch = disk.epoch

    def close(self) -> None:
        if self._epoch == self._disk.epoch:
            self._disk.unlock(self._path)
