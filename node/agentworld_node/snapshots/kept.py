"""Choose the *kept snapshots*: the sparse snapshots that stay on disk for as long as their blocks do.

Each snapshot height is *examined* once, with the rule ``is_worth_keeping``. Normally that happens when the snapshot
stops being a recent one. A node that was upgraded or has backfilled its blocks lacks the older snapshots, and
``SnapshotBuilder`` computes and examines them. The examined heights therefore form two ranges: one that starts at the
genesis, and one that ends at the recent snapshots. They are stored in the database, and merge when they meet.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.ledger.snapshot import is_worth_keeping
from agentworld_core.messages import SnapshotManifest
from agentworld_node.storage.world_file import EXAMINED, EXAMINED_FIRST, EXAMINED_LAST, FIRST, WorldFile

MIN_SNAPSHOT_BYTES = 16 * 1024
"""A smaller snapshot counts as this size. With a short interval, it would save only the replay of a few blocks."""
MAX_DAMAGED_HEIGHTS = 1024
_COUNT_BATCH_BLOCKS = 256


class KeptSnapshots:
    """The kept snapshots of a world database. The methods block, and may be called from any thread."""

    def __init__(self, world: WorldFile, *, interval: int):
        self.damaged: set[int] = set()
        """The heights of the kept snapshots that must be computed again. Peers may have kept other heights."""
        self.is_stalled = False
        """Whether the last attempt to compute the missing snapshots has failed."""
        self._world = world
        self._interval = interval
        # By the height of a kept snapshot: the height up to which the later blocks were counted, and their bytes.
        self._counts: BoundedDict[int, tuple[int, int]] = BoundedDict(max_size=16)
        self._counts_lock = threading.Lock()

    @property
    def examined(self) -> int:
        """The height up to which all snapshots since the genesis have been examined."""
        return int(self._world.fact(EXAMINED) or 0)

    @property
    def is_building(self) -> bool:
        """Whether old snapshots are missing, and will be computed unless their blocks are deleted first."""
        return not self.is_stalled and self.next_to_build() is not None

    def next_to_build(self) -> int | None:
        """Return the lowest height below the recent snapshots that is not examined yet, if the blocks start at 1."""
        height = self.examined + self._interval
        return height if self._first_height() == 1 and height < min(self._world.snapshots(), default=0) else None

    def is_kept(self, height: int) -> bool:
        """Return whether the snapshot at a height is a kept one."""
        return self._world.kept_before(height) == height

    def new_blobs(self, manifest: SnapshotManifest) -> dict[str, int]:
        """Return the sizes of those blobs of a snapshot that no kept snapshot has, by content id."""
        sizes = _blob_sizes(manifest)
        shared = self._world.kept_heights(sizes)
        return {blob_hash: size for blob_hash, size in sizes.items() if blob_hash not in shared}

    def should_keep(self, manifest: SnapshotManifest) -> bool:
        """Return whether the blocks since the previous kept snapshot are large enough to keep this one too."""
        height, snapshot_bytes = manifest.epoch, max(MIN_SNAPSHOT_BYTES, sum(self.new_blobs(manifest).values()))
        previous = max(self._world.kept_before(height), self._first_height() - 1)
        with self._counts_lock:
            counted, block_bytes = self._counts.get(previous, (previous, 0))
            if counted > height:
                counted, block_bytes = previous, 0
            while not is_worth_keeping(snapshot_bytes=snapshot_bytes, block_bytes=block_bytes):
                if counted >= height:
                    self._counts[previous] = (counted, block_bytes)
                    return False
                last = min(height, counted + _COUNT_BATCH_BLOCKS)
                counted, block_bytes = last, block_bytes + self._world.block_bytes(counted + 1, last + 1)
        return True

    def keep(self, manifest: SnapshotManifest, blobs: Mapping[str, bytes]) -> None:
        """Keep a snapshot. ``blobs`` must include each of its blobs that is not stored."""
        with self._world.transaction(durable=False):
            if manifest.epoch >= self._first_height():  # its block may just have been pruned
                self._world.put(blobs.values())
                self._world.keep_blobs(manifest.epoch, _blob_sizes(manifest))

    def mark_examined(self, height: int) -> None:
        """Record that the snapshot at a height was examined, whether or not it is kept."""
        world = self._world
        with world.transaction(durable=False):
            examined, first, last = (world.fact(name) or 0 for name in (EXAMINED, EXAMINED_FIRST, EXAMINED_LAST))
            if height < self._first_height():
                return
            if height == examined + self._interval:
                examined = height
            elif height == last + self._interval:
                last = height
            elif height > last:
                first = last = height
            if first <= examined + self._interval:
                examined = max(examined, last)
            world.set_facts(**{EXAMINED: examined, EXAMINED_FIRST: first, EXAMINED_LAST: last})

    def check(self, height: int) -> None:
        """Read the blobs whose latest kept snapshot is at a height, and note any damage."""
        if height % self._interval == 0:
            self.note_damage(self._world.missing_or_corrupt(self._world.kept_blobs(height, height + 1)))

    def note_damage(self, blob_hashes: Collection[str]) -> None:
        """Note the kept snapshots that have these unreadable blobs. Beyond the limit, a later check finds them."""
        if len(self.damaged) < MAX_DAMAGED_HEIGHTS:
            self.damaged.update(self._world.kept_heights(blob_hashes).values())

    def _first_height(self) -> int:
        return int(self._world.fact(FIRST) or 1)


def _blob_sizes(manifest: SnapshotManifest) -> dict[str, int]:
    data = encode(manifest)
    return {content_id(data): len(data)} | {chunk.content_hash: chunk.size_bytes for chunk in manifest.chunks}
