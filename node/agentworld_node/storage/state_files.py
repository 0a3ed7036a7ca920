"""States of earlier heights in files: shortcuts to the heights behind them.

Whoever reads one compares its root with that of the block, so nothing relies on what the files hold, nor on their being
there.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterable
from pathlib import Path

from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.tree import Tree, TreeLeaf, tree_from_sorted
from agentworld_node.storage.filesystem import FileSystem, put_file

log = logging.getLogger(__name__)

ROOM_BYTES = 64 * 1024 * 1024
"""What all files may take. When it is full, they lie further apart from then on."""
LARGEST_STATE = 16 * 1024 * 1024
"""That of some 20,000 agents. Larger ones would keep a processor busy for too long, and are left out."""
_PAGE_BYTES = 4096
"""File systems give no file less, and most states are smaller."""
_TEMPORARY = "new"


class StateFiles:
    """A folder with a file for each of some heights."""

    def __init__(self, folder: Path, files: FileSystem):
        self._folder = folder
        self._files = files
        # Replaced and never changed, as one thread reads it while another one writes.
        self._sizes: dict[int, int] | None = None

    def nearest(self, height: int) -> int:
        """Returns the newest height up to this one that has a file, 0 when there is none."""
        return max((one for one in self._known() if one <= height), default=0)

    def lacking(self, heights: Iterable[int]) -> list[int]:
        """Returns those of some heights that have no file; there may be tens of thousands."""
        known = self._known()
        return [height for height in heights if height not in known]

    def takes(self, tree: Tree) -> bool:
        """True when there is room for many states like this one."""
        return tree.weight <= LARGEST_STATE and 2 * sum(self._known().values()) < ROOM_BYTES

    def put(self, height: int, tree: Tree) -> None:
        """Keeps a state, unless it is large or there is no room so near to others; where that fails, it is left out."""
        known = self._known()
        is_full = sum(known.values()) + max(known.values(), default=0) > ROOM_BYTES
        if tree.weight > LARGEST_STATE or height in known or (is_full and _crowded([*known, height]) == height):
            return
        keys, values = zip(*tree.items(), strict=True)
        data = zlib.compress(encode(TreeLeaf(keys=keys, values=values)), 1)
        try:
            self._files.make_folder(self._folder)
            put_file(self._files, self._folder / str(height), data, temporary=self._folder / _TEMPORARY)
            self._sizes = {**self._known(), height: _room_of(len(data))}
            self._make_room()
        except (OSError, AgentWorldError) as error:
            log.warning("the state of height %d is not kept: %s", height, error)

    def get(self, height: int) -> Tree | None:
        """Returns the state in the file of a height, None where it cannot be read."""
        try:
            data = zlib.decompress(self._files.read(self._folder / str(height)))
            entries = decode(TreeLeaf, data, limit=2 * LARGEST_STATE)
            del data  # the tree in Rust copies the entries, and three copies of a state would exceed its budget
            return tree_from_sorted(list(zip(entries.keys, entries.values, strict=True)))
        except (OSError, ValueError, zlib.error, AgentWorldError) as error:
            log.warning("the file of the state of height %d cannot be read: %s", height, error)
            return None

    def remove(self, height: int) -> None:
        """Removes a file, which is not read again in any case."""
        self._sizes = {one: size for one, size in self._known().items() if one != height}
        try:
            self._files.remove(self._folder / str(height))
        except OSError as error:
            log.warning("the file of the state of height %d cannot be removed: %s", height, error)

    def _known(self) -> dict[int, int]:
        if self._sizes is None:
            names = [name for name in self._names() if name.isdecimal()]
            self._sizes = {int(name): _room_of(self._files.size(self._folder / name) or 0) for name in names}
        return self._sizes

    def _names(self) -> list[str]:
        try:
            return self._files.names(self._folder)
        except OSError:
            return []

    def _make_room(self) -> None:
        while sum(self._known().values()) > ROOM_BYTES and len(self._known()) > 1:
            self.remove(_crowded(self._known()))


def _crowded(heights: Iterable[int]) -> int:
    """Returns the one of several heights whose neighbours lie nearest to each other; it is never the newest."""
    places = [0, *sorted(heights)]
    return places[min(range(1, len(places) - 1), key=lambda at: places[at + 1] - places[at - 1])]


def _room_of(size: int) -> int:
    return -(-size // _PAGE_BYTES) * _PAGE_BYTES
