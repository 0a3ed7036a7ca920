"""Compute the kept snapshots that a node lacks, in the background, by replaying the events of its blocks.

They are missing after an upgrade or a backfill, and when a blob is damaged. The progress is stored after each snapshot
interval, so the work is done once, and a restart resumes at the last kept snapshot.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from agentworld_core.backoff import Backoff
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.snapshot import EncodedSnapshot, build_snapshot
from agentworld_core.world.tree import Tree
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.state_view import StateView
from agentworld_node.sync.past_states import PastStates

log = logging.getLogger(__name__)

POLL_SECONDS = 5.0
MAX_RETRY_SECONDS = 3600.0
# The builder sleeps this many times as long as it works, because new blocks take priority.
SLEEP_FACTOR = 3


@dataclass(eq=False, kw_only=True)
class SnapshotBuilder:
    """Adds the missing kept snapshots to a ledger, and replaces the damaged ones."""

    ledger: Ledger
    states: PastStates

    async def run(self) -> None:
        """Look for work until canceled."""
        backoff = Backoff(initial=POLL_SECONDS, maximum=MAX_RETRY_SECONDS)
        while True:
            await asyncio.sleep(backoff.delay)
            try:
                await self.complete()
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                log.warning("failed to compute the snapshots of old blocks, will retry: %s", error)
                self.ledger.kept.is_stalled = True
                backoff.increase()
            else:
                self.ledger.kept.is_stalled = False
                backoff.reset()

    async def complete(self) -> None:
        """Work until no kept snapshot is damaged or missing, or until the ledger stops accepting writes."""
        kept = self.ledger.kept
        for damaged_height in sorted(kept.damaged):
            kept.damaged.discard(damaged_height)  # if the repair fails, the next scrub reports it again
            if damaged_height >= self.ledger.first_height:
                repaired = await self._state_at(damaged_height)
                await self._keep(await asyncio.to_thread(self._build, repaired, since=Tree.empty()))
                log.info("repaired the snapshot at height %d", damaged_height)
        state = None
        while not self.ledger.write_problem and (height := kept.next_to_build()) is not None:
            if kept.is_kept(height):
                state = None
            else:
                state = await self._state_at(height, earlier=state)
            async with _paced():
                if state is not None and (snapshot := await asyncio.to_thread(self._build_if_worth_keeping, state)):
                    await self._keep(snapshot)
                await self.ledger.persistence.write(partial(kept.mark_examined, height))

    async def _keep(self, snapshot: EncodedSnapshot) -> None:
        await self.ledger.persistence.wait_for_room()
        await self.ledger.persistence.write(partial(self.ledger.kept.keep, snapshot.manifest, snapshot.blobs))

    async def _state_at(self, height: int, *, earlier: StateView | None = None) -> StateView:
        state = earlier if earlier is not None and earlier.height <= height else await self.states.nearest(height)
        while state.height < height:
            async with _paced():
                state = await self.states.advance(state, height)
        return state

    def _build_if_worth_keeping(self, state: StateView) -> EncodedSnapshot | None:
        snapshot = self._build(state, since=state.tree)  # encodes only the chunks that changed since the last call
        if not self.ledger.kept.should_keep(snapshot.manifest):
            return None
        if self.ledger.kept.new_blobs(snapshot.manifest).keys() <= snapshot.blobs.keys():
            return snapshot
        return self._build(state, since=Tree.empty())

    def _build(self, state: StateView, *, since: Tree) -> EncodedSnapshot:
        return build_snapshot(state.tree, world_id=self.ledger.genesis.world_id, height=state.height, since=since)


@asynccontextmanager
async def _paced() -> AsyncIterator[None]:
    clock = asyncio.get_running_loop().time
    started_at = clock()
    yield
    # The limit matters after a write that has waited a long time for disk space.
    await asyncio.sleep(SLEEP_FACTOR * min(clock() - started_at, POLL_SECONDS))
