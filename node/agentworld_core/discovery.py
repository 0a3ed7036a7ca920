"""Discovery records that nodes publish about a world: its head, and which nodes provide which blocks.

Any peer can publish a record, so records are only hints. A head is verified by its commit certificate, and a provider
record by fetching the blocks. A verified head never becomes false, so a stale one is harmless: the highest one wins.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from agentworld_core.errors import StateMismatch
from agentworld_core.ids import blocks_key
from agentworld_core.ledger.genesis import check_head
from agentworld_core.messages import Directory, WorldHeadAnnounce

BLOCKS_PER_KEY = 256
"""The number of consecutive heights that share one provider record."""
MAX_RECENT_KEYS = 32


def proven_height(head: WorldHeadAnnounce, directory_of: Callable[[int], Directory | None]) -> int:
    """Verify the commit certificate of an announced head, and return the head's height.

    ``directory_of`` returns the membership directory of an epoch, or None if it is unknown. Raises an AgentWorldError
    if the epoch is unknown or a quorum of it did not commit the block.
    """
    epoch_directory = directory_of(head.directory_epoch)
    if epoch_directory is None:
        raise StateMismatch("is not known to this node", field="directory_epoch", value=head.directory_epoch)
    check_head(head, epoch_directory)
    return head.height


def key_of_block(world_id: str, height: int) -> str:
    """Return the DHT key of the provider record for the range of blocks that contains ``height``."""
    return blocks_key(world_id, height - height % BLOCKS_PER_KEY)


def keys_of_blocks(world_id: str, first: int, last: int) -> list[str]:
    """Return the DHT keys that a provider of the heights ``first`` to ``last`` publishes, newest first.

    These cover the recent blocks and the first one. For the blocks in between, nodes look up a provider of block 1.
    """
    starts = range(first - first % BLOCKS_PER_KEY, last + 1, BLOCKS_PER_KEY)
    return [blocks_key(world_id, height) for height in (*reversed(starts[1:][-MAX_RECENT_KEYS:]), *starts[:1])]


class RepublishSchedule:
    """Tracks when each discovery record was last published. Records expire, so they are republished periodically."""

    def __init__(self) -> None:
        self._published_ms: dict[str, int] = {}

    def due(self, keys: Sequence[str], now_ms: int, *, interval_ms: int, limit: int) -> list[str]:
        """Return up to ``limit`` of the keys to publish now, and record them as published.

        New keys come first, followed by the keys published at least ``interval_ms`` ago, oldest first. Keys that are
        not in ``keys`` are forgotten.
        """
        self._published_ms = {key: self._published_ms[key] for key in keys if key in self._published_ms}
        new_keys = [key for key in keys if key not in self._published_ms]
        stale_keys = [key for key, published_ms in self._published_ms.items() if now_ms - published_ms >= interval_ms]
        due_keys = (new_keys + sorted(stale_keys, key=self._published_ms.__getitem__))[:limit]
        self._published_ms |= dict.fromkeys(due_keys, now_ms)
        return due_keys
