"""Compute missing or damaged snapshots by replaying the events of blocks.

Kept snapshots are missing after an upgrade or a backfill, and ``SnapshotBuilder`` computes them in the background. It
stores its progress after each snapshot interval, so a restart resumes at the last kept snapshot.

``rebuild_snapshot`` is for a recent snapshot, without which a node that has pruned cannot start. It must work before
the node has peers or a state, and so reads only from the bucket.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Collection
from functools import partial

from agentworld_client.audit.history import state_at
from agentworld_client.bucket.source import BucketSource
from agentworld_core.backoff import Backoff
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, StateMismatch
from agentworld_core.ledger.snapshot import EncodedSnapshot, build_snapshot
from agentworld_core.messages import WorldBlock
from agentworld_core.world.tree import Tree
from agentworld_node.backup.reader import BucketReader
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.state_view import StateView
from agentworld_node.snapshots.past_states import PastStates
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.util.aio import paced

log = logging.getLogger(__name__)

POLL_SECONDS = 5.0
MAX_RETRY_SECONDS = 3600.0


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
                await self._keep(await asyncio.to_thread(_encode, self.ledger, repaired.tree, damaged_height))
                log.info("repaired the snapshot at height %d", damaged_height)
        state = None
        while not self.ledger.write_problem and (height := kept.next_to_build()) is not None:
            if kept.is_kept(height):
                state = None
            else:
                state = await self._state_at(height, earlier=state)
            async with paced():
                if state is not None and (snapshot := await asyncio.to_thread(self._build_if_worth_keeping, state)):
                    await self._keep(snapshot)
                await self.ledger.persistence.write(partial(kept.mark_examined, height))

    async def _keep(self, snapshot: EncodedSnapshot) -> None:
        self.ledger.persistence.check_headroom(sum(map(len, snapshot.blobs.values())))
        await self.ledger.persistence.write(partial(self.ledger.kept.keep, snapshot.manifest, snapshot.blobs))

    async def _state_at(self, height: int, *, earlier: StateView | None = None) -> StateView:
        state = earlier if earlier is not None and earlier.height <= height else await self.states.nearest(height)
        while state.height < height:
            async with paced():
                state = await self.states.advance(state, height)
        return state

    def _build_if_worth_keeping(self, state: StateView) -> EncodedSnapshot | None:
        # This encodes only the chunks that have changed since the last call.
        snapshot = _encode(self.ledger, state.tree, state.height, since=state.tree)
        if not self.ledger.kept.should_keep(snapshot.manifest):
            return None
        if self.ledger.kept.new_blobs(snapshot.manifest).keys() <= snapshot.blobs.keys():
            return snapshot
        return _encode(self.ledger, state.tree, state.height)


async def rebuild_snapshot(bucket: BucketReader, blob_ids: Collection[str] | None = None) -> bool:
    """Rebuild the newest snapshot whose block the bucket has, and return whether there was one.

    With ``blob_ids``, only a snapshot that has one of them counts.
    """
    for block in await asyncio.to_thread(_find_snapshots, bucket.ledger, blob_ids):
        if await bucket.request(partial(_rebuild, bucket.ledger, block), height=block.height):
            return True
    return False


def _find_snapshots(ledger: Ledger, blob_ids: Collection[str] | None) -> list[WorldBlock]:
    blocks = list[WorldBlock]()
    try:
        for block in itertools.islice(ledger.snapshot_blocks(), ledger.retention.snapshots):
            parts = set(ledger.snapshot_blobs(block))
            if blob_ids is None or not parts.isdisjoint(blob_ids):
                blocks.append(block)
    except (BlobNotFound, BlobCorrupt) as error:
        log.info("a header must be repaired before its snapshot: %s", error)
    return blocks


async def _rebuild(ledger: Ledger, block: WorldBlock, source: BucketSource) -> bool:
    tip = await source.tip()
    if tip is None or tip.height < block.height:
        return False
    tree = await state_at(source, ledger.genesis, block.height)
    snapshot = await asyncio.to_thread(_encode, ledger, tree, block.height)
    if snapshot.snapshot_ref != block.snapshot_ref:
        raise StateMismatch("the bucket's blocks lead to another state", field="height", value=block.height)
    for blob_id in await asyncio.to_thread(ledger.missing_or_corrupt, snapshot.blobs):
        await ledger.store_blobs([snapshot.blobs[blob_id]])
    log.info("rebuilt the snapshot at height %d from the bucket", block.height)
    return True


def _encode(ledger: Ledger, tree: Tree, height: int, *, since: Tree | None = None) -> EncodedSnapshot:
    """Encode the snapshot of a state. It has the blobs of all chunks, or of those that have changed ``since``."""
    base = Tree.empty() if since is None else since
    return build_snapshot(tree, world_id=ledger.genesis.world_id, height=height, since=base)
