"""Disk cache of compiled modules.

A cache entry is machine code, so we must load only files that the current user wrote. The directory has mode 0700. Each
file must belong to the user, be writable by no other user, and start with a checksum of its key and content. Any other
file is deleted, and the module is compiled again.

The hash that names an entry leaves out the module's initial memory where ``Engine.split`` does.

The directory may be deleted at any time. A cache failure costs time, but never changes a result.
"""

from __future__ import annotations

import contextlib
import logging
import os
import stat
import time
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_core.hashing import digest
from agentworld_util.files import atomic_writer
from agentworld_util.os_errors import reason_of, remedy_of
from agentworld_util.own_files import list_own

_log = logging.getLogger(__name__)

_MAGIC = b"agentworld native 1\n"
_SUFFIX = ".native"
_ENTRY = r"[^.]+\.[^.]+\.native"
_TEMPORARY = r"\..+\.native\.[0-9a-f]{8}"
_ABANDONED_SECONDS = 600
"""The age at which a temporary file is deleted. A younger one may belong to a process that is still writing it."""


def user_cache_folder() -> Path | None:
    """Create and return the cache directory that all of this user's processes share, or None if the user has none.

    That is the case without a writable home directory. It is also the case if another user owns the place, as under
    ``sudo`` with the caller's HOME. That user could replace our directory, and could not use it afterwards.
    """
    base = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    if not os.path.isabs(base) or not _has_owners():
        return None
    folder = Path(base, "agentworld", "native-modules")
    try:
        closest = next(path for path in folder.parents if path.exists())
        if closest.stat().st_uid not in (os.geteuid(), 0):
            return None
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        _log.debug("the user has no cache of compiled modules: %s", error)
        return None
    return folder


class MachineCodeCache:
    """A directory of machine code for one engine configuration, with a size limit and LRU eviction."""

    def __init__(self, directory: Path, *, engine_id: str, limit_bytes: int):
        self._directory = directory
        self._engine_id = engine_id
        self._limit_bytes = limit_bytes
        _secure_directory(directory)

    @classmethod
    def open(cls, directory: Path, *, engine_id: str, limit_bytes: int) -> MachineCodeCache | None:
        """Open the cache in a directory, or return None if no cache can be used there.

        If the existing path is unusable, for example because another user owns it, it is renamed and a new directory is
        tried.
        """
        if not _has_owners():
            return None
        for is_first_attempt in (True, False):
            try:
                return cls(directory, engine_id=engine_id, limit_bytes=limit_bytes)
            except InvalidField as error:
                _log.warning("failed to open the cache of compiled modules: %s", error)
            if is_first_attempt:
                with contextlib.suppress(OSError):
                    directory.rename(directory.with_name(f"{directory.name}.aside-{os.urandom(4).hex()}"))
        return None

    def get(self, artifact: str) -> bytes | None:
        """Return the cached machine code for a module hash, or None. A damaged or untrusted file is deleted."""
        path = self._path(artifact)
        try:
            content = _read_trusted(path)
        except FileNotFoundError:
            return None
        except OSError as error:
            _log.warning("failed to read compiled module %s from the cache: %s", artifact, error)
            return None
        header_bytes = len(_MAGIC) + 32
        if content is not None and content[:header_bytes] == _MAGIC + self._checksum(artifact, content[header_bytes:]):
            with contextlib.suppress(OSError):  # the modification time only orders the eviction
                os.utime(path)
            return content[header_bytes:]
        _log.warning("the cache entry of module %s is damaged or untrusted; compiling the module again", artifact)
        self.drop(artifact)
        return None

    def put(self, artifact: str, machine_code: bytes) -> None:
        """Store a module's machine code, evicting older entries if necessary.

        Code that exceeds the size limit is skipped, and disk errors are only logged.
        """
        content = _MAGIC + self._checksum(artifact, machine_code) + machine_code
        if len(content) > self._limit_bytes:
            return
        try:
            if not self._directory.exists():  # the user has cleared the cache while this process was running
                _secure_directory(self._directory)
            self._evict(len(content))
            self._write(self._path(artifact), content)
        except (OSError, InvalidField) as error:
            _log.warning("failed to write compiled module %s to the cache: %s", artifact, error)

    def drop(self, artifact: str) -> None:
        """Delete a module's cache entry, if possible."""
        with contextlib.suppress(OSError):  # a file that remains is checked again when it is read
            self._path(artifact).unlink()

    def _path(self, artifact: str) -> Path:
        return self._directory / f"{artifact}.{self._engine_id[:16]}{_SUFFIX}"

    def _checksum(self, artifact: str, machine_code: bytes) -> bytes:
        """Return a digest that binds machine code to its module hash and to the engine configuration."""
        return digest(f"{artifact} {self._engine_id}\n".encode() + digest(machine_code))

    def _write(self, path: Path, content: bytes) -> None:
        # No fsync is needed, because a file that was torn by a crash fails its checksum.
        with atomic_writer(path, mode=0o600, durable=False) as file:
            file.write(content)

    def _evict(self, size: int) -> None:
        """Delete the least recently used files until ``size`` more bytes fit within the limit."""
        files = []
        for entry in list_own(self._directory, f"{_ENTRY}|{_TEMPORARY}"):
            with contextlib.suppress(FileNotFoundError):  # another process that shares the directory has deleted it
                files.append((entry.lstat(), entry))
        files.sort(key=lambda item: (item[0].st_mtime_ns, item[1]))
        total = sum(item[0].st_size for item in files)
        for status, path in files:
            if total + size <= self._limit_bytes:
                return
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
            total -= status.st_size


def _has_owners() -> bool:
    """Return whether the owner of a file can be checked. On Windows it cannot, so no machine code is cached there."""
    return hasattr(os, "geteuid")


def _secure_directory(directory: Path) -> None:
    """Create the cache directory if necessary, restrict it to the current user, and delete old temporary files.

    If its mode was not 0700, all entries are deleted, because another user may have written them. Raises InvalidField
    if the directory cannot be used.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = directory.lstat()
        if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
            raise InvalidField(
                "must be a directory owned by the user who runs the node, because machine code is loaded from it",
                field="cache_folder",
                value=directory,
            )
        if stat.S_IMODE(status.st_mode) != 0o700:
            directory.chmod(0o700)
            for entry in list_own(directory, _ENTRY):
                entry.unlink()
        for leftover in list_own(directory, _TEMPORARY):
            with contextlib.suppress(FileNotFoundError):
                if leftover.lstat().st_mtime < time.time() - _ABANDONED_SECONDS:
                    leftover.unlink()
    except OSError as error:
        message = f"cannot be used: {reason_of(error)}"
        raise InvalidField(message, field="cache_folder", value=directory, remedy=remedy_of(error)) from error


def _read_trusted(path: Path) -> bytes | None:
    """Return a file's content, or None unless it is a regular file that only the current user can have written."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
    with open(descriptor, "rb") as file:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o022:
            return None
        return file.read()
