"""What nodes say about a world for others to look up: its head, and who has which blocks.

All of it is a hint from anybody. A head proves itself by its certificate, and who provides blocks is believed when the
blocks are there. A proven head stays true, so a late one does no harm: the greatest height counts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from agentworld_core.errors import StateMismatch
from agentworld_core.ids import blocks_key
from agentworld_core.ledger.genesis import check_head
from agentworld_core.messages import Directory, WorldHeadAnnounce

BLOCKS_PER_KEY = 256
"""Consecutive heights that are provided together."""


def proven_height(head: WorldHeadAnnounce, directory: Callable[[int], Directory | None]) -> int:
    """Returns the height of a head from a lookup; raises a typed error unless a quorum of its epoch committed it.

    ``directory`` returns that of an epoch, None for an unknown one.
    """
    known = directory(head.directory_epoch)
    if known is None:
        raise StateMismatch("is not known here", field="directory_epoch", value=head.directory_epoch)
    check_head(head, known)
    return head.height


def key_of_block(world_id: str, height: int) -> str:
    """Returns the key under which nodes provide the block of a height, together with its neighbours."""
    return blocks_key(world_id, height - height % BLOCKS_PER_KEY)


def keys_of_blocks(world_id: str, first: int, last: int) -> list[str]:
    """Returns the keys of all blocks between two heights, the newest first."""
    start = first - first % BLOCKS_PER_KEY
    return [blocks_key(world_id, height) for height in reversed(range(start, last + 1, BLOCKS_PER_KEY))]


class Repeated:
    """What a node says again at intervals, since others forget it; remembers when it last said what."""

    def __init__(self) -> None:
        self._said: dict[str, int] = {}

    def due(self, keys: Sequence[str], now_ms: int, *, interval_ms: int, most: int) -> list[str]:
        """Returns up to ``most`` keys to say now: new ones, then those whose interval has passed, the oldest first."""
        self._said = {key: self._said[key] for key in keys if key in self._said}
        new = [key for key in keys if key not in self._said]
        old = [key for key, said_ms in self._said.items() if now_ms - said_ms >= interval_ms]
        found = (new + sorted(old, key=self._said.__getitem__))[:most]
        self._said |= dict.fromkeys(found, now_ms)
        return found
