"""Locks between processes, on Unix and on Windows. The system releases a lock when its process ends.

The library filelock cannot replace this module. It has no shared ``flock``, which lets several commands read a data
directory or probe a supervisor's lock together, also on a read-only volume. On Windows it locks the first byte of a
file, so that the journal of a running study and an agent's transcript could not be read.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from agentworld_util.files import import_fcntl

_LOCKED_OFFSET = 2**31 - 2
"""The byte to lock on Windows, where a lock also blocks readers. It is far beyond the content of our files."""


def lock_file(descriptor: int, *, wait: bool, shared: bool = False) -> None:
    """Lock an open file until it is closed. Raises BlockingIOError if it is locked and ``wait`` is false.

    A ``shared`` lock excludes only an exclusive one. On Windows, every lock is exclusive, and the wait ends with
    OSError after ten seconds.
    """
    if (fcntl := import_fcntl()) is not None:
        kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        fcntl.flock(descriptor, kind if wait else kind | fcntl.LOCK_NB)
    elif sys.platform == "win32":
        import msvcrt

        position = os.lseek(descriptor, 0, os.SEEK_CUR)
        os.lseek(descriptor, _LOCKED_OFFSET, os.SEEK_SET)
        try:
            msvcrt.locking(descriptor, msvcrt.LK_LOCK if wait else msvcrt.LK_NBLCK, 1)
        except PermissionError as error:
            raise BlockingIOError(*error.args) from error
        finally:
            os.lseek(descriptor, position, os.SEEK_SET)


@contextmanager
def locked_directory(directory: Path) -> Iterator[None]:
    """Wait for the lock of a directory, and hold it in a ``with`` block. Raises OSError."""
    if hasattr(os, "O_DIRECTORY"):
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    else:  # Windows cannot open a directory
        descriptor = os.open(directory / ".agentworld.lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        lock_file(descriptor, wait=True)
        yield
    finally:
        os.close(descriptor)
