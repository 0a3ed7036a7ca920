"""Storage errors, each with a stable code and, where one is known, a remedy."""

from __future__ import annotations

import errno
import shlex
from pathlib import Path

from agentworld_client.util.os_errors import remedy_of
from agentworld_core.errors import (
    AgentWorldError,
    Busy,
    InvalidField,
    NotAvailable,
    NotFound,
)

# EFBIG: the file may not grow (a limit of the process or of the file system), which is the same to the caller.
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class StorageFailed(AgentWorldError):
    """The disk or the file system refused an operation."""

    code = "storage_failed"
    wire = "ERR_NOT_AVAILABLE"
    http_status = 503


class BucketUnavailable(NotAvailable):
    """Pruned history cannot be read, because the bucket is unreachable, damaged or no longer configured."""

    code = "bucket_unavailable"


class StorageFull(StorageFailed):
    """There is no room left; what was stored before is intact, and the same call may succeed once there is room."""

    code = "storage_full"
    http_status = 507


class FolderLocked(StorageFailed):
    """Another process has this folder open."""

    code = "folder_locked"


class WorldFileDamaged(StorageFailed):
    """A part of the world file cannot be read."""

    code = "world_file_damaged"

    def __init__(self, reason: str, *, file: Path):
        super().__init__(
            f"the world file is damaged: {reason}",
            field="data_folder",
            value=file.parent,
            remedy="start the node again: it keeps all that can be read, and fetches the rest",
        )


class HistoryMissing(StorageFailed):
    """The blocks here begin behind block 1, and no snapshot is whole from which the node could go on."""

    code = "history_missing"

    def __init__(self, folder: Path, *, first: int):
        super().__init__(
            f"the blocks here begin with {first}, and there is no whole snapshot to start from",
            field="data_folder",
            value=folder,
            remedy=(
                "keep the folder, and start the node while its peers run: it takes one from them; or "
                f"`agentworld store repair --node-data {shlex.quote(str(folder))} --from URL` takes it from that node"
            ),
        )


class VotesMissing(StorageFailed):
    """What this node has signed is gone, or cannot be read."""

    code = "votes_missing"

    def __init__(self, path: Path, reason: str = "the file is not there"):
        super().__init__(
            f"it is not known what this node has signed: {reason}",
            field="path",
            value=path,
            remedy=(
                "put it back as it was; if it is lost, "
                f"`agentworld store repair --node-data {shlex.quote(str(path.parent))}` says what to do"
            ),
        )


class InvalidBlobHash(InvalidField):
    """The text is not a content id."""

    code = "blob_hash_invalid"
    wire = "ERR_INVALID_HASH"


class BlobNotFound(NotFound):
    """The store has no such blob."""

    code = "blob_not_found"

    def __init__(self, blob_hash: str):
        super().__init__("no such blob", field="blob_hash", value=blob_hash)
        self.blob_hash = blob_hash


class BlobCorrupt(StorageFailed):
    """The stored bytes are others; storing the blob again heals it."""

    code = "blob_corrupt"

    def __init__(self, blob_hash: str):
        super().__init__(
            "the stored bytes are others",
            field="blob_hash",
            value=blob_hash,
            remedy="a running node fetches it from its peers, and `agentworld store repair` from a replica",
        )
        self.blob_hash = blob_hash


class QueueDamaged(StorageFailed):
    """The queue of alerts is damaged; an empty one takes its place, and the old file is kept."""

    code = "queue_damaged"


class TooManyPins(Busy):
    """There are as many pins as there may be."""

    code = "too_many_pins"


def is_no_room(error: OSError) -> bool:
    """True when the operating system says that there is no room."""
    return error.errno in _FULL


def storage_error(error: OSError, *, doing: str, path: Path) -> StorageFailed:
    """Returns the typed error for what the operating system said."""
    reason = error.strerror or str(error)
    if is_no_room(error):
        return StorageFull(
            f"no room for {doing}: {reason}", field="path", value=path, remedy="free space or enlarge the volume"
        )
    remedy = remedy_of(error) or "check the disk and its mount"
    return StorageFailed(f"{doing} failed: {reason}", field="path", value=path, remedy=remedy)


class typed_errors:  # noqa: N801 - used as a function is; a generator would cost each blob more than its hash
    """Turns an OSError of the block into StorageFull or StorageFailed."""

    def __init__(self, doing: str, path: Path):
        self._doing = doing
        self._path = path

    def __enter__(self) -> None:
        """Does nothing."""

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, OSError):
            raise storage_error(error, doing=self._doing, path=self._path) from error
