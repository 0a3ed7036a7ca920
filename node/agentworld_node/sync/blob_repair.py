"""Repair corrupt or missing blobs on a running node by fetching them again from peers or the bucket.

Damage is detected in two ways. The ledger reports every blob that it fails to read. In addition, a background scrub
reads all blobs that the node should have, in rounds at a small constant rate. A round descends from the head, so it
ends however fast the world grows.

Every blob was verified when it was stored. A node therefore counts as a copy once it has read its newest blocks and
those that it knows to be damaged. Only after a sign of widespread damage must it first finish a round, at a high rate.

Known damage is tracked by height, because a blob is no longer needed once its block or snapshot is deleted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from agentworld_core.backoff import Backoff
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_node.backup.block_repair import BlockRepairer
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.scrub_record import ScrubRecord
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

# The initial and the maximum backoff between repair attempts. The backoff doubles after each failure. It starts low
# because the first attempt after startup fails if no peer is connected yet.
FIRST_RETRY_SECONDS = 0.5
RETRY_SECONDS = 30.0
MAX_QUEUED_BLOBS = 1024
MAX_DAMAGED_BLOCKS = 256
STARTUP_BLOCKS = 256
SCRUB_BATCH_BLOCKS = 32
SCRUB_STEP_SECONDS = 10.0
MIN_ROUND_SECONDS = 1200.0
"""A short history is read only this often."""
# The scrub also sleeps this many times as long as it reads, to leave most of the disk's capacity to commits.
SCRUB_SLEEP_FACTOR = 10
WIDESPREAD_BLOCKS = 16
"""This many newly damaged blocks in one round suggest that the blocks which were not read yet are damaged too."""


@dataclass(eq=False, kw_only=True)
class BlobRepairer:
    """Tracks the blobs that are corrupt or missing on this node's disk, and fetches them again until it succeeds."""

    ledger: Ledger
    content: BlobExchange
    blocks: BlockRepairer | None = None

    def __post_init__(self) -> None:
        record = self.ledger.facts.scrub_record
        self._position, self._urgent_rounds = record.position, record.urgent_rounds
        self._damaged = dict.fromkeys(record.blobs)  # blobs whose heights are unknown
        self._damaged_at: dict[int, list[str]] = {height: [] for height in record.heights}
        self._findings = 0  # in this round
        self._next_round_at = 0.0
        self._has_checked_newest = False
        self._has_work, self._must_locate = asyncio.Event(), asyncio.Event()
        self._save_lock = asyncio.Lock()

    @property
    def is_intact(self) -> bool:
        """Whether the check at startup has finished, and the scrub neither knows nor suspects any damage."""
        return self._has_checked_newest and not self._urgent_rounds and not self._damaged_at

    @property
    def missing(self) -> int:
        """The number of blobs that are known to be corrupt or missing and have not been repaired yet."""
        return len(set(self._damaged).union(*self._damaged_at.values()))

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Subscribe to the ledger's reports of damaged blobs, and run the repair and scrub loops in the task group."""
        loop = asyncio.get_running_loop()
        self.ledger.on_damaged = lambda content_hash: loop.call_soon_threadsafe(self._enqueue, content_hash)
        tasks.create_task(self._repeat(self._repair_known), name="heal-blobs")
        tasks.create_task(self._repeat(self._locate), name="locate-blobs")
        tasks.create_task(self._repeat(self._scrub), name="check-blobs")

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await work()
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                log.warning("failed to check the stored blobs: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _save(self) -> None:
        """Store the position and the findings, unless they are unchanged or the ledger cannot write now."""
        async with self._save_lock:
            record = ScrubRecord(
                position=self._position,
                urgent_rounds=self._urgent_rounds,
                heights=tuple(self._damaged_at),
                blobs=tuple(self._damaged),
            )
            if record != self.ledger.facts.scrub_record and not self.ledger.write_problem:
                await self.ledger.facts.save_scrub_record(record)

    # Repair

    def _enqueue(self, content_hash: str) -> None:
        """Queue a blob for repair. If the queue is full, the blob is left for a later read or scrub to find."""
        is_located = any(content_hash in blob_ids for blob_ids in self._damaged_at.values())
        if len(self._damaged) < MAX_QUEUED_BLOBS and not is_located:
            self._damaged[content_hash] = None
            self._has_work.set()

    async def _repair_known(self) -> None:
        """Retry the repair of all known damage until none is left, and then wait for more."""
        backoff = Backoff(initial=FIRST_RETRY_SECONDS, maximum=RETRY_SECONDS)
        while self._damaged or self._damaged_at:
            await self._save()
            if reported := list(self._damaged):
                unrepaired = await self._repair(reported, range(self.ledger.first_height, self.ledger.height + 1))
                for blob_id in set(reported).difference(unrepaired):
                    self._damaged.pop(blob_id, None)
                if unrepaired:
                    self._must_locate.set()
            for start in sorted({height - height % SCRUB_BATCH_BLOCKS for height in self._damaged_at}):
                await self._check(range(start, start + SCRUB_BATCH_BLOCKS))
            await self._save()
            if self._damaged or self._damaged_at:
                await asyncio.sleep(backoff.delay)
                backoff.increase()
        self._has_work.clear()
        await self._has_work.wait()

    async def _repair(self, damaged: Sequence[str], heights: range) -> list[str]:
        """Fetch damaged blobs of these heights, and return the ones that are still damaged."""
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
        return unrepaired

    async def _locate(self) -> None:
        """Find the heights of the reported blobs that could not be repaired, and forget those that no block needs."""
        await self._must_locate.wait()
        self._must_locate.clear()
        sought, last = set(self._damaged), self.ledger.height
        while last >= self.ledger.first_height and not sought.isdisjoint(self._damaged):
            await asyncio.sleep(SCRUB_SLEEP_FACTOR * await self._check(_batch_ending_at(last)))
            last -= SCRUB_BATCH_BLOCKS
        for blob_id in sought:
            self._damaged.pop(blob_id, None)
        await self._save()

    # Background scrub

    async def _scrub(self) -> None:
        """Do the check at startup, or the next step of a round."""
        now = asyncio.get_running_loop().time()
        if not self._has_checked_newest:
            self._next_round_at = now + MIN_ROUND_SECONDS
            await self._check_newest()
        elif self._position or self._urgent_rounds or now >= self._next_round_at:
            if not self._position:
                self._position, self._findings, self._next_round_at = self.ledger.height, 0, now + MIN_ROUND_SECONDS
            await self._advance()
        if not self._urgent_rounds:
            await sleep_aligned(SCRUB_STEP_SECONDS)

    async def _check_newest(self) -> None:
        """Check the newest blocks, and the first one, which includes the genesis and the membership directories."""
        first, last = self.ledger.first_height, self.ledger.height
        unread = last - STARTUP_BLOCKS
        await self._check(range(unread + 1, last + 1))
        if unread >= first:
            await self._check(range(first, first + 1))
            self._position = min(last, self._position or unread)
        self._has_checked_newest = True

    async def _advance(self) -> None:
        position, was_urgent = self._position, self._urgent_rounds > 0
        seconds = await self._check(_batch_ending_at(position))
        if self._urgent_rounds and not was_urgent:
            return  # the round starts again
        self._position = position - SCRUB_BATCH_BLOCKS
        if self._position < self.ledger.first_height:
            self._position, self._findings, self._urgent_rounds = 0, 0, max(0, self._urgent_rounds - 1)
        await self._save()
        await asyncio.sleep(SCRUB_SLEEP_FACTOR * seconds)
        if self._urgent_rounds and not self._position:
            await asyncio.sleep(RETRY_SECONDS)

    async def _check(self, heights: range) -> float:
        """Read the blobs of these blocks, record and repair their damage, and return the seconds of the first read."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        damage = await asyncio.to_thread(self.ledger.find_damage, heights)
        seconds = clock() - started_at
        while True:
            self._record(heights, damage)
            await self._save()
            blob_ids = sorted(set[str]().union(*damage.values()))
            if not blob_ids or len(await self._repair(blob_ids, heights)) == len(blob_ids):
                break
            # A repaired block or snapshot manifest refers to further blobs, which we could not check without it.
            damage = await asyncio.to_thread(self.ledger.find_damage, heights)
        if damage:
            self._has_work.set()
            if len(self._damaged_at) >= MAX_DAMAGED_BLOCKS:
                self._urgent_rounds = 2  # only the next round can find the damage for which there is no room
        return seconds

    def _record(self, heights: range, damage: dict[int, list[str]]) -> None:
        """Replace the known damage at these heights. A blob that several blocks share is recorded for one of them."""
        previous = self._damaged_at
        self._damaged_at = {height: blob_ids for height, blob_ids in previous.items() if height not in heights}
        located = set[str]().union(*self._damaged_at.values())
        for height, blob_ids in damage.items():
            if not located.issuperset(blob_ids) and len(self._damaged_at) < MAX_DAMAGED_BLOCKS:
                self._damaged_at[height] = blob_ids[:MAX_QUEUED_BLOBS]
                located.update(blob_ids)
        for blob_id in located.intersection(self._damaged):
            del self._damaged[blob_id]
        self._findings += len(self._damaged_at.keys() - previous.keys())
        if self._findings >= WIDESPREAD_BLOCKS and not self._urgent_rounds:
            log.warning("found %d damaged blocks; checking all blocks now", self._findings)
            self._position, self._urgent_rounds = 0, 1


def _batch_ending_at(height: int) -> range:
    return range(height + 1 - SCRUB_BATCH_BLOCKS, height + 1)
