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
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.blobs import Content

log = logging.getLogger(__name__)

# The initial and the maximum backoff between repair attempts. The backoff doubles after each failure. It starts low
# because the first attempt after startup fails if no peer is connected yet.
FIRST_RETRY_SECONDS = 0.5
RETRY_SECONDS = 30.0
CHECK_SECONDS = 3600.0
DAMAGED_KEPT = 1024
BLOCKS_AT_ONCE = 8
# The scrub sleeps this many times as long as it reads, to leave most of the disk's capacity to commits.
REST = 10


@dataclass(eq=False, kw_only=True)
class BlobHealer:
    """Tracks the blobs that are corrupt or missing on this node's disk, and fetches them again until it succeeds."""

    ledger: Ledger
    content: Content
    is_whole: bool = False
    """Whether the last scrub ended with all blobs present and readable. False until the first scrub has finished."""

    def __post_init__(self) -> None:
        self._damaged: dict[str, None] = {}
        self._found = asyncio.Event()

    @property
    def missing(self) -> int:
        """The number of blobs that are known to be corrupt or missing and have not been repaired yet."""
        return len(self._damaged)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Subscribe to the ledger's reports of damaged blobs, and run the repair and scrub loops in the task group."""
        loop = asyncio.get_running_loop()
        self.ledger.on_damaged = lambda content_hash: loop.call_soon_threadsafe(self._note, content_hash)
        tasks.create_task(self._run(), name="heal-blobs")
        tasks.create_task(self._check_forever(), name="check-blobs")

    def _note(self, content_hash: str) -> None:
        """Queue a blob for repair. If the queue is full, the blob is left for a later read or scrub to find."""
        if len(self._damaged) < DAMAGED_KEPT:
            self._damaged[content_hash] = None
            self._found.set()

    async def _run(self) -> None:
        backoff = Backoff(initial=FIRST_RETRY_SECONDS, maximum=RETRY_SECONDS)
        while True:
            await self._found.wait()
            self._found.clear()
            if await self._heal(list(self._damaged)):
                backoff.reset()
            else:
                await asyncio.sleep(backoff.delay)
                backoff.increase()

    async def _heal(self, damaged: Sequence[str]) -> bool:
        """Fetch the damaged blobs again, and return whether all were repaired. The others are queued for a retry."""
        lost: list[str] = []
        try:
            await self.content.store(damaged, self.ledger)
        except AgentWorldError as error:
            lost = await asyncio.to_thread(self.ledger.missing_or_corrupt, damaged)
            log.warning("%d damaged blobs cannot be had now: %s", len(lost), error)
        if len(lost) < len(damaged):
            log.info("%d damaged blobs are here again", len(damaged) - len(lost))
        for content_hash in damaged:
            self._damaged.pop(content_hash, None)
        for content_hash in lost:
            self._note(content_hash)
        return not lost

    # Background scrub

    async def _check_forever(self) -> None:
        while True:
            try:
                self.is_whole = await self._check()
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                log.warning("the blobs cannot be checked now: %s", error)
            await asyncio.sleep(CHECK_SECONDS if self.is_whole else RETRY_SECONDS)

    async def _check(self) -> bool:
        """Read the blobs of all local blocks and repair the unreadable ones; return whether all are now intact."""
        is_whole = True
        height = self.ledger.first_height
        clock = asyncio.get_running_loop().time
        while height <= self.ledger.height:
            began = clock()
            heights = range(height, min(height + BLOCKS_AT_ONCE, self.ledger.height + 1))
            lost = await asyncio.to_thread(self.ledger.unreadable, heights)
            if not lost:
                await asyncio.sleep(REST * (clock() - began))
            while lost and await self._heal(lost):
                # A repaired snapshot manifest refers to further blobs, which we could not check without it.
                lost = await asyncio.to_thread(self.ledger.unreadable, heights)
            if lost:
                is_whole = False
            height = heights.stop
        return is_whole
