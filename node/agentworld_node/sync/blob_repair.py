"""Repair corrupt or missing blobs on a running node by fetching them again from peers or the bucket.

Damage is detected in two ways. The ledger reports every blob that it fails to read. In addition, a background scrub
reads all blobs that the node should have, once at startup and then every hour.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from agentworld_core.backoff import Backoff
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_node.backup.block_repair import BlockRepairer
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.blobs import BlobExchange

log = logging.getLogger(__name__)

# The initial and the maximum backoff between repair attempts. The backoff doubles after each failure. It starts low
# because the first attempt after startup fails if no peer is connected yet.
FIRST_RETRY_SECONDS = 0.5
RETRY_SECONDS = 30.0
SCRUB_INTERVAL_SECONDS = 3600.0
MAX_QUEUED_BLOBS = 1024
SCRUB_BATCH_BLOCKS = 8
# The scrub sleeps this many times as long as it reads, to leave most of the disk's capacity to commits.
SCRUB_SLEEP_FACTOR = 10


@dataclass(eq=False, kw_only=True)
class BlobRepairer:
    """Tracks the blobs that are corrupt or missing on this node's disk, and fetches them again until it succeeds."""

    ledger: Ledger
    content: BlobExchange
    blocks: BlockRepairer | None = None
    is_intact: bool = False
    """Whether the last scrub ended with all blobs present and readable. False until the first scrub has finished."""

    def __post_init__(self) -> None:
        self._damaged: dict[str, None] = {}
        self._has_work = asyncio.Event()

    @property
    def missing(self) -> int:
        """The number of blobs that are known to be corrupt or missing and have not been repaired yet."""
        return len(self._damaged)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Subscribe to the ledger's reports of damaged blobs, and run the repair and scrub loops in the task group."""
        loop = asyncio.get_running_loop()
        self.ledger.on_damaged = lambda content_hash: loop.call_soon_threadsafe(self._enqueue, content_hash)
        tasks.create_task(self._run(), name="heal-blobs")
        tasks.create_task(self._scrub_forever(), name="check-blobs")

    def _enqueue(self, content_hash: str) -> None:
        """Queue a blob for repair. If the queue is full, the blob is left for a later read or scrub to find."""
        if len(self._damaged) < MAX_QUEUED_BLOBS:
            self._damaged[content_hash] = None
            self._has_work.set()

    async def _run(self) -> None:
        backoff = Backoff(initial=FIRST_RETRY_SECONDS, maximum=RETRY_SECONDS)
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            if await self._repair(list(self._damaged), range(self.ledger.first_height, self.ledger.height + 1)):
                backoff.reset()
            else:
                await asyncio.sleep(backoff.delay)
                backoff.increase()

    async def _repair(self, damaged: Sequence[str], heights: range) -> bool:
        """Fetch damaged blobs of these heights, and return whether all were repaired. The others are queued again."""
        unrepaired: list[str] = []
        try:
            await self.content.store(damaged, self.ledger)
        except AgentWorldError as error:
            unrepaired = await asyncio.to_thread(self.ledger.missing_or_corrupt, damaged)
            if self.blocks is not None:
                unrepaired = await self.blocks.repair(unrepaired, heights)
            if unrepaired:
                log.warning("failed to fetch %d damaged blobs, will retry: %s", len(unrepaired), error)
        if len(unrepaired) < len(damaged):
            log.info("repaired %d damaged blobs", len(damaged) - len(unrepaired))
        for content_hash in damaged:
            self._damaged.pop(content_hash, None)
        for content_hash in unrepaired:
            self._enqueue(content_hash)
        return not unrepaired

    # Background scrub

    async def _scrub_forever(self) -> None:
        while True:
            try:
                self.is_intact = await self._scrub()
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                log.warning("failed to check the stored blobs: %s", error)
            await asyncio.sleep(SCRUB_INTERVAL_SECONDS if self.is_intact else RETRY_SECONDS)

    async def _scrub(self) -> bool:
        """Read the blobs of all local blocks and repair the unreadable ones; return whether all are now intact."""
        is_intact = True
        height = self.ledger.first_height
        clock = asyncio.get_running_loop().time
        while height <= self.ledger.height:
            started_at = clock()
            heights = range(height, min(height + SCRUB_BATCH_BLOCKS, self.ledger.height + 1))
            unreadable_ids = await asyncio.to_thread(self.ledger.unreadable, heights)
            if not unreadable_ids:
                await asyncio.sleep(SCRUB_SLEEP_FACTOR * (clock() - started_at))
            while unreadable_ids and await self._repair(unreadable_ids, heights):
                # A repaired snapshot manifest refers to further blobs, which we could not check without it.
                unreadable_ids = await asyncio.to_thread(self.ledger.unreadable, heights)
            if unreadable_ids:
                is_intact = False
            height = heights.stop
        return is_intact
