"""Healing of a running node: blobs that its disk has damaged or lost come from its peers."""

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

FIRST_RETRY_SECONDS = 0.5
"""After the start, when no peer is connected yet; each further pause is twice as long."""
RETRY_SECONDS = 30.0
CHECK_SECONDS = 3600.0
DAMAGED_KEPT = 1024
BLOCKS_AT_ONCE = 8
REST = 10
"""How many times as long the check of the disk rests as it reads: commits need the disk more."""


@dataclass(eq=False, kw_only=True)
class BlobHealer:
    """Blobs that could not be read, until they are here again.

    It hears of some when somebody needs them, and looks for others: after the start, and then every hour.
    """

    ledger: Ledger
    content: Content
    is_whole: bool = False
    """True once everything that should be here has been read, and nothing was missing."""

    def __post_init__(self) -> None:
        self._damaged: dict[str, None] = {}
        self._found = asyncio.Event()

    @property
    def missing(self) -> int:
        """How many blobs are known to be missing."""
        return len(self._damaged)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Fetches what is found to be damaged until the task group ends."""
        loop = asyncio.get_running_loop()
        self.ledger.on_damaged = lambda content_hash: loop.call_soon_threadsafe(self._note, content_hash)
        tasks.create_task(self._run(), name="heal-blobs")
        tasks.create_task(self._check_forever(), name="check-blobs")

    def _note(self, content_hash: str) -> None:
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
        """Fetches blobs; False when some of them could not be had, which it notes."""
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

    # Check of the disk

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
        """Reads all that should be here, and fetches what is missing; True when everything is here in the end."""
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
                # The manifest of a snapshot names more.
                lost = await asyncio.to_thread(self.ledger.unreadable, heights)
            if lost:
                is_whole = False
            height = heights.stop
        return is_whole
