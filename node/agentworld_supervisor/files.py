"""File system helpers for the world directory: atomic writes, and a check for link support."""

from __future__ import annotations

import errno
import os
import secrets
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_util.files import write_atomically


def write_file(path: Path, data: bytes, *, within: Path | None = None) -> bool:
    """Atomically write a file that only its owner can read, and return False if it already had this content.

    Missing parent directories are created, except for ``within``. If that directory is gone, FileNotFoundError is
    raised.
    """
    if _has_content(path, data):
        return False
    if not path.parent.exists():
        if within is not None:
            os.stat(within)
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_atomically(path, data, mode=0o600)
    return True


def _has_content(path: Path, data: bytes) -> bool:
    """Return whether a file contains exactly ``data``. A directory at this path is moved aside."""
    try:
        return path.read_bytes() == data
    except IsADirectoryError:
        os.replace(path, path.with_name(f"{path.name}.unusable"))
        return False
    except FileNotFoundError, PermissionError:
        return False  # an unreadable file of another user is replaced too


def check_link_support(folder: Path) -> None:
    """Raise InvalidField if the file system of ``folder`` does not support both hard and symbolic links.

    The leader's lease and the creation of key files depend on them.
    """
    probe = folder / f".links.{secrets.token_hex(4)}"
    links = [probe.with_suffix(".hard"), probe.with_suffix(".symbolic")]
    try:
        probe.touch(mode=0o600)
        os.link(probe, links[0])
        os.symlink("a text", links[1])
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS):
            raise
        raise InvalidField(
            "is on a file system that does not support hard links and symbolic links, which a world requires",
            field="--data",
            value=folder,
            remedy="use a directory on a Linux file system such as ext4, xfs or btrfs",
        ) from error
    finally:
        for path in (probe, *links):
            path.unlink(missing_ok=True)
