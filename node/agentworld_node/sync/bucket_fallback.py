"""Return of a world whose blocks no node has any more: from the copy in its bucket."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from agentworld_core.dataclass import dataclass
from agentworld_core.messages import BlockBundle
from agentworld_node.backup.uploader import Bucket
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.state_sync import SnapshotStart

log = logging.getLogger(__name__)

PATIENCE_SECONDS = 10.0
"""Before that, nodes may only be starting; they give blocks faster, and have newer ones."""
SNAPSHOT_TRIES = 3
"""So often a snapshot is asked for. One may be damaged for good, and the blocks alone are enough."""


@dataclass(eq=False, kw_only=True)
class LastCopy:
    """The bucket as one more peer of a node that lacks blocks which are known to exist."""

    ledger: Ledger
    bucket: Bucket
    snapshots: SnapshotStart
    _ask_at: float | None = None
    _has_more: bool = True
    _tries: int = SNAPSHOT_TRIES
    _gives: bool = False

    @property
    def may_help(self) -> bool:
        """True until the bucket has given all that it has, or has said that it has nothing."""
        return self._has_more and self.bucket.is_there

    @property
    def gives(self) -> bool:
        """True from the first block that the bucket gives until it has said that there are no more.

        Whoever makes blocks before that makes others in the place of those that are still there.
        """
        return self._gives and self.bucket.is_there

    async def regain(self, start: int) -> Sequence[BlockBundle]:
        """Returns some blocks from a height on; none where the ledger now begins behind them, or there are none yet."""
        now = asyncio.get_running_loop().time()
        if self._ask_at is None:
            self._ask_at = now + PATIENCE_SECONDS
        if now < self._ask_at:
            return ()
        gave, self._gives = self._gives, True  # before the ledger has begun
        if self.ledger.height == 0 and self._tries > 0 and not self.bucket.problem:
            has_begun = await self.bucket.ask(self.snapshots.begin_in_bucket)
            self._tries -= has_begun is None
            if has_begun:
                self._has_more = True
                return ()
        found = await self.bucket.ask(lambda source: source.blocks(start))
        self._has_more, self._gives = bool(found), gave if found is None else bool(found)
        if not found:
            self._ask_at = now + PATIENCE_SECONDS
            return ()
        log.info("blocks from %d on are taken from the bucket: no node has them", start)
        return found
