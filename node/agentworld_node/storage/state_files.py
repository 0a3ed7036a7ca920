"""An on-disk cache of the world state at past heights, with one file for each cached height.

To answer a query about a past height, the node loads the nearest earlier state and replays the events from there. The
caller compares the root of a loaded state with the block's state root, so a missing or damaged file only costs time.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterable
from pathlib import Path

from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.tree import Tree, TreeLeaf, tree_from_sorted
from agentworld_node.storage.filesystem import FileSystem, write_atomically

log = logging.getLogger(__name__)

MAX_CACHE_BYTES = 64 * 1024 * 1024
"""The size limit for all files together. At the limit, the cache is thinned out, so its heights are further apart."""
MAX_STATE_BYTES = 16 * 1024 * 1024
"""The largest state that is cached, enough for about 20,000 agents. Encoding a larger one takes too much CPU time."""
_PAGE_BYTES = 4096
"""The allocation unit of file systems. Sizes are rounded up to it, because most states are smaller than one unit."""
_TEMPORARY_NAME = "new"


class StateFiles:
    """A size-limited directory of cached world states. Each file is named after its height."""

    def __init__(self, cache_dir: Path, files: FileSystem):
        self._cache_dir = cache_dir
        self._files = files
        # The disk usage by height. The dict is replaced, never mutated, because one thread reads it while another one
        # writes files.
        self._sizes: dict[int, int] | None = None

    def nearest(self, height: int) -> int:
        """Return the greatest cached height that is at most ``height``, or 0 if there is none."""
        return max((cached for cached in self._cached_sizes() if cached <= height), default=0)

    def missing(self, heights: Iterable[int]) -> list[int]:
        """Return the heights that are not cached. The input may have tens of thousands of heights."""
        cached = self._cached_sizes()
        return [height for height in heights if height not in cached]

    def has_space_for(self, tree: Tree) -> bool:
        """Return whether the state is small enough to be cached, and the cache is less than half full."""
        return tree.weight <= MAX_STATE_BYTES and 2 * sum(self._cached_sizes().values()) < MAX_CACHE_BYTES

    def put(self, height: int, tree: Tree) -> None:
        """Cache the state of a height, and evict other heights if the cache gets too large.

        The state is skipped if it is too large, or if it would be evicted immediately. A failed write is logged, not
        raised.
        """
        sizes = self._cached_sizes()
        if tree.weight > MAX_STATE_BYTES or height in sizes:
            return
        is_full = sum(sizes.values()) + max(sizes.values(), default=0) > MAX_CACHE_BYTES
        if is_full and _height_to_evict([*sizes, height]) == height:
            return
        keys, values = zip(*tree.items(), strict=True)
        data = zlib.compress(encode(TreeLeaf(keys=keys, values=values)), 1)
        try:
            self._files.create_dir(self._cache_dir)
            write_atomically(
                self._files, self._cache_dir / str(height), data, temporary=self._cache_dir / _TEMPORARY_NAME
            )
            self._sizes = {**self._cached_sizes(), height: _disk_usage(len(data))}
            self._evict()
        except (OSError, AgentWorldError) as error:
            log.warning("failed to cache the state at height %d: %s", height, error)

    def get(self, height: int) -> Tree | None:
        """Return the cached state of a height, or None if its file is missing or cannot be decoded."""
        try:
            data = zlib.decompress(self._files.read(self._cache_dir / str(height)))
            entries = decode(TreeLeaf, data, limit=2 * MAX_STATE_BYTES)
            del data  # the tree in Rust copies the entries, and three copies of a state would exceed its budget
            return tree_from_sorted(list(zip(entries.keys, entries.values, strict=True)))
        except (OSError, ValueError, zlib.error, AgentWorldError) as error:
            log.warning("failed to read the cached state at height %d: %s", height, error)
            return None

    def remove(self, height: int) -> None:
        """Delete the cached state of a height. Even if the deletion fails, the height counts as not cached."""
        self._sizes = {cached: size for cached, size in self._cached_sizes().items() if cached != height}
        try:
            self._files.remove(self._cache_dir / str(height))
        except OSError as error:
            log.warning("failed to remove the cached state at height %d: %s", height, error)

    def _cached_sizes(self) -> dict[int, int]:
        """Return the disk usage in bytes of each cached height. The first call scans the directory."""
        if self._sizes is None:
            names = [name for name in self._names() if name.isdecimal()]
            self._sizes = {int(name): _disk_usage(self._files.size(self._cache_dir / name) or 0) for name in names}
        return self._sizes

    def _names(self) -> list[str]:
        try:
            return self._files.names(self._cache_dir)
        except OSError:
            return []

    def _evict(self) -> None:
        while sum(self._cached_sizes().values()) > MAX_CACHE_BYTES and len(self._cached_sizes()) > 1:
            self.remove(_height_to_evict(self._cached_sizes()))


def _height_to_evict(heights: Iterable[int]) -> int:
    """Return the cached height to evict, so that the remaining ones stay evenly spread over the history.

    This is the height whose two neighbors are closest together. It is never the greatest height.
    """
    ordered = [0, *sorted(heights)]
    return ordered[min(range(1, len(ordered) - 1), key=lambda index: ordered[index + 1] - ordered[index - 1])]


def _disk_usage(size: int) -> int:
    """Return the space that a file of ``size`` bytes occupies on disk."""
    return -(-size // _PAGE_BYTES) * _PAGE_BYTES
