"""Storage errors, each with a stable code and, where one is known, a remedy."""

from __future__ import annotations

import errno
import shlex
from pathlib import Path

from agentworld_core.errors import (
    AgentWorldError,
    Busy,
    InvalidField,
    NotAvailable,
    NotFound,
)
from agentworld_util.os_errors import remedy_of

# EFBIG means that the file has reached a size limit of the process or the file system. The caller handles that like a
# full disk.
_DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class StorageFailed(AgentWorldError):
    """The disk or the file system has failed an operation."""

    code = "storage_failed"
    wire = "ERR_NOT_AVAILABLE"
    http_status = 503


class BucketUnavailable(NotAvailable):
    """Old blocks that are kept only in the backup bucket cannot be read: it is unreachable, damaged or not
    configured.
    """

    code = "bucket_unavailable"


class StorageFull(StorageFailed):
    """The disk is full. Data that was stored earlier is intact, and the call may succeed once space is freed."""

    code = "storage_full"
    http_status = 507


class DataDirLocked(StorageFailed):
    """Another process holds the lock on this directory."""

    code = "folder_locked"


class WorldFileDamaged(StorageFailed):
    """A part of the world database (``world.sqlite``) is corrupt or unreadable."""

    code = "world_file_damaged"

    def __init__(self, reason: str, *, file: Path):
        super().__init__(
            f"the world database is damaged: {reason}",
            field="data_folder",
            value=file.parent,
            remedy="restart the node. It keeps all readable data and fetches the rest from its peers",
        )


class HistoryMissing(StorageFailed):
    """The node cannot restore its state: its blocks start after height 1, and it has no complete snapshot."""

    code = "history_missing"

    def __init__(self, data_dir: Path, *, first_height: int):
        super().__init__(
            f"the stored blocks start at height {first_height}, and there is no complete snapshot to start from",
            field="data_folder",
            value=data_dir,
            remedy=(
                "keep the data directory, and start the node while its peers are running, so that it can fetch a "
                "snapshot from them. Alternatively, fetch one from a specific node with `agentworld store repair "
                f"--node-data {shlex.quote(str(data_dir))} --from URL`"
            ),
        )


class VotesMissing(StorageFailed):
    """The record of the votes and proposals that this node has signed is missing or unreadable."""

    code = "votes_missing"

    def __init__(self, path: Path, reason: str = "the file is missing"):
        super().__init__(
            f"cannot determine which votes this node has signed: {reason}",
            field="path",
            value=path,
            remedy=(
                "restore the file exactly as it was. If it is lost, run `agentworld store repair --node-data "
                f"{shlex.quote(str(path.parent))}` for instructions"
            ),
        )


class InvalidBlobHash(InvalidField):
    """The string is not a valid content id (64 lowercase hexadecimal digits)."""

    code = "blob_hash_invalid"
    wire = "ERR_INVALID_HASH"


class BlobNotFound(NotFound):
    """No blob is stored under the content id."""

    code = "blob_not_found"

    def __init__(self, blob_hash: str):
        super().__init__("blob not found", field="blob_hash", value=blob_hash)
        self.blob_hash = blob_hash


class BlobCorrupt(StorageFailed):
    """A stored blob does not match its content id. Storing the blob again repairs it."""

    code = "blob_corrupt"

    def __init__(self, blob_hash: str):
        super().__init__(
            "the stored blob does not match its hash",
            field="blob_hash",
            value=blob_hash,
            remedy=(
                "a running node fetches it again from its peers. For a stopped node, `agentworld store repair` "
                "fetches it from a replica"
            ),
        )
        self.blob_hash = blob_hash


class QueueDamaged(StorageFailed):
    """The alert queue's database is damaged. The node sets the file aside and starts with an empty queue."""

    code = "queue_damaged"


class TooManyPins(Busy):
    """A new pin (a protection of data from deletion) would exceed the limit on pins or on protected blobs."""

    code = "too_many_pins"


def is_disk_full(error: OSError) -> bool:
    """Return whether an OSError means that the disk is full, or that a quota or a file size limit is reached."""
    return error.errno in _DISK_FULL_ERRNOS


def storage_error(error: OSError, *, operation: str, path: Path) -> StorageFailed:
    """Convert an OSError to StorageFull or StorageFailed. ``operation`` describes the failed step in the message."""
    reason = error.strerror or str(error)
    if is_disk_full(error):
        return StorageFull(
            f"out of disk space while {operation}: {reason}",
            field="path",
            value=path,
            remedy="free up disk space or expand the volume",
        )
    remedy = remedy_of(error) or "check the disk and its mount"
    return StorageFailed(f"{operation} failed: {reason}", field="path", value=path, remedy=remedy)


class typed_errors:  # noqa: N801 - used like a function; @contextmanager would be slower
    """A context manager that converts an OSError to StorageFull or StorageFailed."""

    def __init__(self, operation: str, path: Path):
        self._operation = operation
        self._path = path

    def __enter__(self) -> None:
        """Do nothing; the conversion happens on exit."""

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, OSError):
            raise storage_error(error, operation=self._operation, path=self._path) from error
