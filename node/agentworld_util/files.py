"""Atomic and durable file writes, and the location of the user's data directory."""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import BinaryIO


def user_data_dir() -> Path:
    """Return the directory for this user's worlds and agent keys.

    It is ``agentworld`` in XDG_DATA_HOME or ``~/.local/share``, or in ``/var/lib`` for a user without a home directory,
    such as a service account.
    """
    home = os.path.expanduser("~")
    share = os.environ.get("XDG_DATA_HOME") or ("/var/lib" if home == "~" else f"{home}/.local/share")
    return Path(share) / "agentworld"


def write_atomically(path: Path, data: bytes, *, mode: int = 0o666, replace: bool = True) -> None:
    """Write a file atomically and durably, so that it has either the old or the new content. Raise OSError.

    With ``replace=False``, an existing file raises FileExistsError.
    """
    with atomic_writer(path, mode=mode, replace=replace) as file:
        file.write(data)


@contextmanager
def atomic_writer(path: Path, *, mode: int = 0o666, replace: bool = True, durable: bool = True) -> Iterator[BinaryIO]:
    """Yield a temporary file that is moved to ``path`` if the ``with`` block succeeds, and deleted otherwise.

    Raises OSError. With ``replace=False``, an existing file raises FileExistsError. With ``durable=False``, nothing is
    synced, so the file may be damaged after a power failure.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            if durable:
                sync_file(file.fileno())
        if replace:
            temporary.replace(path)
        else:
            os.link(temporary, path)
        if durable:
            sync_directory(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


def import_fcntl() -> ModuleType | None:
    """Return the module ``fcntl``, or None on Windows, which lacks it."""
    try:
        import fcntl
    except ImportError:
        return None
    return fcntl


def sync_file(descriptor: int) -> None:
    """Flush an open file or directory to stable storage. Raise OSError."""
    fcntl = import_fcntl()
    # On macOS, fsync leaves the data in the cache of the disk, where a power cut loses it.
    if fcntl is not None and (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full_sync)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):  # such as on a network share
                raise
        else:
            return
    os.fsync(descriptor)


def make_directory(folder: Path) -> None:
    """Create a directory and its missing parents, so that they survive a power failure. Raise OSError."""
    created = [path for path in (folder, *folder.parents) if not path.exists()]
    folder.mkdir(parents=True, exist_ok=True)
    for path in created:
        sync_directory(path.parent)


def sync_directory(folder: Path) -> None:
    """Flush a directory's entries to stable storage, which syncing its files does not do. Raise OSError."""
    if not hasattr(os, "O_DIRECTORY"):
        return  # Windows can neither open nor flush a directory
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
