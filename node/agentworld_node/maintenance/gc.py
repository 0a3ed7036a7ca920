"""Garbage collection: delete the blobs that no block, retained snapshot or pin refers to.

Blobs are deleted in batches, each of which returns some space to the file system. Deleting needs space for the WAL, so
the batches get smaller while the disk is full. If a crash interrupts the collection, the next one finishes it.
"""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import StateMismatch
from agentworld_node.ledger.data_dir import DataDir, check_data_dir, read_stopped_world
from agentworld_node.maintenance.inventory import Amount, Inventory
from agentworld_node.storage.errors import StorageFull
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.world_file import WorldFile

MAX_BATCH_SIZE = 4096
"""The maximum number of blobs that one transaction deletes, and of database pages that it releases."""


@dataclass(frozen=True, kw_only=True)
class CollectReport:
    """The result of a garbage collection: the blobs that were deleted (or would be), and the blobs left."""

    removed: Amount
    left: Amount
    max_bytes: int | None
    dry_run: bool

    @property
    def is_over_limit(self) -> bool:
        """Whether the remaining blobs, all of which are required, still exceed ``max_bytes``."""
        return self.max_bytes is not None and self.left.bytes > self.max_bytes

    def as_dict(self) -> dict[str, object]:
        """Return the report as a JSON-serializable dict."""
        return {"over_limit": self.is_over_limit, **dataclasses.asdict(self)}


def collect(
    path: Path, *, max_bytes: int | None = None, dry_run: bool = False, files: FileSystem = LOCAL_FILES
) -> CollectReport:
    """Delete the unreferenced blobs in the data directory of a stopped node, and return a report.

    With ``max_bytes``, blobs are deleted oldest first, and only until the total size is within that limit. Raises
    StateMismatch if the manifest of a retained snapshot is unreadable, because its chunks would look unreferenced, and
    the errors of opening the data directory.
    """
    check_data_dir(path)
    open_world = read_stopped_world if dry_run else _open_for_writing
    with open_world(path, files=files) as world:
        inventory = Inventory(world)
        if inventory.unreadable_snapshots:
            height = inventory.unreadable_snapshots[0]
            raise StateMismatch(
                f"cannot determine which blobs are unreferenced, because the snapshot at height {height} cannot be "
                "read",
                field="--node-data",
                value=path,
                remedy=f"repair it first: agentworld store repair --node-data {shlex.quote(str(path))}",
            )
        before = inventory.amount()
        removed = inventory.select_garbage(None if max_bytes is None else before.bytes - max_bytes)
        if not dry_run:
            _delete_selected(world, inventory)
    left = Amount(before.blobs - removed.blobs, before.bytes - removed.bytes)
    return CollectReport(removed=removed, left=left, max_bytes=max_bytes, dry_run=dry_run)


def _delete_selected(world: WorldFile, inventory: Inventory) -> None:
    """Delete the blobs that the inventory has selected, and return all free pages to the file system."""
    batch_size = MAX_BATCH_SIZE
    may_have_more = True
    while may_have_more or world.free_fraction > 0:
        try:
            with world.transaction(durable=False):
                blob_hashes = inventory.pop_garbage(batch_size)
                may_have_more = bool(blob_hashes)
                world.delete(blob_hashes)
                world.shrink(pages=batch_size)
        except StorageFull:
            if batch_size == 1:
                raise
            batch_size = max(1, batch_size // 4)
        else:
            batch_size = min(2 * batch_size, MAX_BATCH_SIZE)
        world.checkpoint()


@contextmanager
def _open_for_writing(path: Path, *, files: FileSystem) -> Iterator[WorldFile]:
    with DataDir.open(path, files=files) as data_dir:
        yield data_dir.world
