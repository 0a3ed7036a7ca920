"""Measure the space that is left for a data directory, and keep enough of it to delete data.

SQLite needs space even to delete: the changed pages go to the WAL, and the WAL can be reused only after its new pages
have been copied to the database. A node therefore stores no more blocks once the free space falls below a *reserve*.
The reserve also covers the small files with limits of their own: votes, alerts and the audit log.

Another program can still take the last byte. A part of the reserve is therefore held in a *spare file*, which is
deleted when a write fails.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from agentworld_node.storage.errors import StorageFull, typed_errors
from agentworld_node.storage.filesystem import FileSystem
from agentworld_node.storage.votes_file import VotesFile
from agentworld_node.storage.world_file import WorldFile

SPARE_FILE = "spare-space"
MAX_RESERVE_BYTES = 128 * 1024 * 1024
MAX_SPARE_BYTES = 32 * 1024 * 1024
STARTUP_BYTES = 1024 * 1024
"""The free space that a node needs to open its databases."""
SHRINK_PAGES = 64
"""The number of pages that one transaction returns to a full volume. It writes about as many to the WAL."""


class DiskSpace:
    """The space on the volume of an open data directory. A volume that reports no size is never short of space."""

    def __init__(self, world: WorldFile, votes: VotesFile, files: FileSystem):
        self.snapshot_bytes: Callable[[], int] = int
        """Returns the size of the next snapshot, which is stored in a single transaction."""
        self.is_tight = False
        """Whether the last check has found the free space close to the reserve."""
        self._base_reserve = MAX_RESERVE_BYTES
        self._world, self._votes, self._files = world, votes, files
        self._database = world.path.resolve()  # it may be a link to another volume
        self._wal = Path(f"{self._database}-wal")
        self._spare = world.data_dir / SPARE_FILE

    @property
    def max_wal_bytes(self) -> int:
        """The size of the WAL at which a checkpoint is due, so that the reserve is always enough for it."""
        return self._base_reserve // 8

    def is_short(self, *, with_margin: bool = False) -> bool:
        """Return whether less than the reserve is free. A node that has stopped needs a margin before it resumes."""
        # This runs before every commit, so a volume with plenty of space is recognized without a query.
        if (measured := self._measure_if_tight()) is None:
            return False
        free, reserve = measured
        growth_at_checkpoint = max(0, self._world.total_bytes - self._size(self._database))
        needed = reserve + self._margin if with_margin else reserve
        return free + self._size(self._spare) - growth_at_checkpoint < needed

    def room(self) -> int | None:
        """Return the number of bytes by which the data can grow until the node stops, or None if that is unknown."""
        if (measured := self._measure()) is None:
            return None
        free, reserve = measured
        reusable = (self._database, self._wal, Path(f"{self._votes.path}-wal"), self._spare)
        return free + sum(map(self._size, reusable)) - self._world.used_bytes - reserve - self._margin

    def reclaim(self, *, is_exhausted: bool = False) -> None:
        """Return the WALs to the file system, and free pages for as long as the free space is close to the reserve.

        If a write has failed (``is_exhausted``), or there is no space even for this, delete the expendable files first.
        Raises StorageFull if that is not enough.
        """
        if self._measure() is None:
            return
        with self._world.raw_connection() as connection:
            # Debian's SQLite overwrites deleted pages with zeros, which takes as much space in the WAL as it frees.
            connection.execute("PRAGMA secure_delete=FAST")
        if is_exhausted:
            delete_expendable_files(self._world.data_dir)
        try:
            try:
                self._votes.truncate_wal()
            finally:  # each of the two can make room for the other
                is_truncated = self._world.truncate_wal()
            # While another process reads from the WAL, shrinking would only make the WAL longer.
            while is_truncated and self._world.free_fraction > 0 and self._measure_if_tight():
                self._world.shrink(pages=SHRINK_PAGES)
                is_truncated = self._world.truncate_wal()
        except StorageFull:
            if is_exhausted:
                raise
            self.reclaim(is_exhausted=True)

    def needs_spare_file(self) -> bool:
        """Return whether to create the spare file. Pruning a database that is smaller than the reserve cannot help."""
        is_missing = 2 * self._size(self._spare) < self._spare_bytes
        return is_missing and self._size(self._database) >= self._base_reserve and not self._world.path.is_symlink()

    def create_spare_file(self) -> None:
        """Create or enlarge the spare file. Raises StorageFull or StorageFailed."""
        with typed_errors("reserving disk space", self._spare):
            self._files.allocate(self._spare, self._spare_bytes)

    @property
    def _spare_bytes(self) -> int:
        return min(self._base_reserve // 2, MAX_SPARE_BYTES)

    @property
    def _margin(self) -> int:
        return self._base_reserve // 4

    def _measure(self) -> tuple[int, int] | None:
        """Return the free bytes and the reserve, or None if the volume reports no size."""
        if (volume := self._files.volume(self._database)) is None:
            return None
        share = volume.size // 8
        self._base_reserve = min(MAX_RESERVE_BYTES, share)
        # A snapshot is on disk twice for a moment: in the WAL and in the database.
        return volume.free, self._base_reserve + min(2 * self.snapshot_bytes(), share)

    def _measure_if_tight(self) -> tuple[int, int] | None:
        """Update ``is_tight``, and return the free bytes and the reserve only if the two are close."""
        if (measured := self._measure()) is None:
            return None
        free, reserve = measured
        self.is_tight = free - self._size(self._wal) < 2 * reserve
        return measured if self.is_tight else None

    def _size(self, path: Path) -> int:
        with typed_errors("measuring the data directory", path):
            return self._files.size(path) or 0


def is_exhausted(data_dir: Path, files: FileSystem) -> bool:
    """Return whether the volume of a data directory has too little space for a node to start."""
    volume = files.volume(data_dir)
    return volume is not None and volume.free < STARTUP_BYTES


def delete_expendable_files(data_dir: Path) -> None:
    """Delete the spare file. The node creates it again once it has space."""
    with typed_errors("freeing disk space", data_dir):
        (data_dir / SPARE_FILE).unlink(missing_ok=True)
