"""Removal of blobs that no block, retained snapshot or pin needs.

It goes in steps, as small as the room on the disk wants them, each of which gives it some back. What a crash leaves
goes the next time.
"""

from __future__ import annotations

import dataclasses
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import StateMismatch
from agentworld_node.ledger.data_dir import STATES, DataDir, check_data_dir, read_stopped_world
from agentworld_node.maintenance.inventory import Amount, Inventory
from agentworld_node.storage.errors import StorageFull
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.world_file import WorldFile

AT_ONCE = 4096
"""Blobs, and pages of the file, that go in one step."""


@dataclass(frozen=True, kw_only=True)
class CollectReport:
    """What was removed, or would be in a dry run, and what is left.

    ``quarantine_removed`` is empty and ``packs_rewritten`` is 0: only earlier releases had others there.
    """

    removed: Amount
    left: Amount
    quarantine_removed: Amount = Amount()
    max_bytes: int | None
    dry_run: bool
    packs_rewritten: int = 0

    @property
    def is_over_limit(self) -> bool:
        """True when what is needed is more than the limit."""
        return self.max_bytes is not None and self.left.bytes > self.max_bytes

    def as_dict(self) -> dict[str, object]:
        """Returns plain data for JSON."""
        return {"over_limit": self.is_over_limit, **dataclasses.asdict(self)}


def collect(
    path: Path, *, max_bytes: int | None = None, dry_run: bool = False, files: FileSystem = LOCAL_FILES
) -> CollectReport:
    """Removes what nothing needs; with a limit only until no more bytes are stored, those first that came first.

    Raises what opening the folder raises, and StateMismatch when what is needed cannot be found out.
    """
    check_data_dir(path)
    with read_stopped_world(path, files=files) if dry_run else _opened(path, files=files) as world:
        inventory = Inventory(world)
        if inventory.unread:
            raise StateMismatch(
                f"what may go cannot be found out: the snapshot of height {inventory.unread[0]} cannot be read",
                field="--node-data",
                value=path,
                remedy=f"mend it first: agentworld store repair --node-data {shlex.quote(str(path))}",
            )
        before = inventory.amount()
        removed = inventory.choose(None if max_bytes is None else before.bytes - max_bytes)
        if not dry_run:
            _remove(world, inventory)
    left = Amount(before.blobs - removed.blobs, before.bytes - removed.bytes)
    return CollectReport(removed=removed, left=left, max_bytes=max_bytes, dry_run=dry_run)


def _remove(world: WorldFile, inventory: Inventory) -> None:
    """Removes what was chosen, and gives the disk what is free in the file."""
    step, names = AT_ONCE, [""]
    while names or world.free_fraction > 0:
        try:
            with world.transaction(durable=False):
                names = inventory.take(step)
                world.delete(names)
                world.shrink(pages=step)
        except StorageFull:
            if step == 1:
                raise
            step = max(1, step // 4)
        else:
            step = min(2 * step, AT_ONCE)
        world.checkpoint()


@contextmanager
def _opened(path: Path, *, files: FileSystem) -> Iterator[WorldFile]:
    """Opens the folder for removals, on a full disk without the saved states, which the node computes again."""
    try:
        folder = DataDir.open(path, files=files)
    except StorageFull:
        if not (path / STATES).exists():
            raise
        shutil.rmtree(path / STATES)
        folder = DataDir.open(path, files=files)
    with folder:
        yield folder.world
