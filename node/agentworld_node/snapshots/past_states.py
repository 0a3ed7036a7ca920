"""Rebuild the state of a world at an earlier height, on demand.

A rebuild starts from the nearest known state at or below the height: a cached state, a snapshot, or the genesis state.
It then replays the events of the following blocks, and verifies the result against the state root in the last block.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Iterable
from contextlib import aclosing

from agentworld_client.audit.checkpoint import snapshot_heights
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, Busy, HashMismatch, NotFound
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.genesis import genesis_state
from agentworld_core.ledger.snapshot import Fetch, load_manifest, restore_snapshot
from agentworld_core.messages import WorldBlock, WorldEvent
from agentworld_core.world.kernel import replay_events
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.state_view import StateView
from agentworld_node.snapshots.finder import SnapshotFinder
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.sync.backfill import HistoryFetcher

log = logging.getLogger(__name__)

MAX_CACHED_STATES = 16
# The limit on the total encoded size of the cached states. In memory they take two to three times as much.
MAX_CACHED_BYTES = 16 * 1024 * 1024
# Each page of a state diff needs two states, so two stay cached regardless of their size.
MIN_CACHED_STATES = 2
# The number of blocks that are replayed before the state is hashed and compared with the last block's state root.
REPLAY_BATCH_BLOCKS = 256
# A replay holds every changed record decoded, at up to sixty times its size, until it writes the records to the tree.
REPLAY_BATCH_BYTES = 128 * 1024
# One request replays at most this many blocks, and the client must repeat it to continue. This bounds the work that is
# done for a client that has disconnected.
BLOCKS_PER_REQUEST = 4096
RETRY_AFTER_MS = 100


@dataclass(eq=False, kw_only=True)
class PastStates:
    """Rebuilds the world state at earlier heights, and caches the most recently requested states in memory."""

    ledger: Ledger
    history: HistoryFetcher
    finder: SnapshotFinder

    def __post_init__(self) -> None:
        self._cache: OrderedDict[int, StateView] = OrderedDict()
        self._rebuild_lock = asyncio.Lock()
        self._interval = self.ledger.genesis.parameters.snapshot_interval

    def cache(self, state: StateView) -> None:
        """Add a state to the LRU cache, because a client is likely to request it again soon."""
        self._cache[state.height] = state
        self._cache.move_to_end(state.height)
        while len(self._cache) > MAX_CACHED_STATES or (
            len(self._cache) > MIN_CACHED_STATES
            and sum(cached.tree.weight for cached in self._cache.values()) > MAX_CACHED_BYTES
        ):
            self._cache.popitem(last=False)

    async def at(self, height: int) -> StateView:
        """Return the world state after the block at ``height``, rebuilding it if it is not cached.

        Raises NotFound if the height is not committed yet, or if a block that the replay needs is not available
        anywhere. Raises Busy if the replay is too long for one request; the next call resumes where this one stopped.
        """
        newest = self.ledger.height
        if height > newest:
            message = f"is not committed yet; the latest height is {newest}"
            raise NotFound(message, field="block", value=height, remedy="try again later")
        async with self._rebuild_lock:
            state = self._cache.get(height) or await self._rebuild(height)
            self.cache(state)
        return state

    async def _rebuild(self, height: int) -> StateView:
        """Rebuild the state at ``height`` by replaying events from the nearest known state.

        If that takes more than ``BLOCKS_PER_REQUEST`` blocks, this caches the progress and raises Busy.
        """
        state = await self.nearest(height)
        stop_height = min(height, state.height + BLOCKS_PER_REQUEST)
        while state.height < stop_height:
            state = await self.advance(state, stop_height)
        if stop_height < height:
            self.cache(state)
            message = f"the state at height {height} is still being rebuilt and has reached height {stop_height}"
            raise Busy(
                message,
                field="height",
                remedy="repeat the request to continue the rebuild",
                retry_after_ms=RETRY_AFTER_MS,
            )
        return state

    async def nearest(self, height: int) -> StateView:
        """Return the latest state at or below ``height`` that can be loaded without a replay."""
        cached_height = max((candidate for candidate in self._cache if candidate <= height), default=0)
        cached = self._cache.get(cached_height)
        heights = snapshot_heights(self.finder, height, interval=self._interval, above=cached_height)
        async with aclosing(heights):
            async for snapshot_height in heights:
                if (state := await self._load_snapshot(snapshot_height)) is not None:
                    return state
        if cached is not None:
            return cached
        return await asyncio.to_thread(self._genesis_state)

    def _genesis_state(self) -> StateView:
        tree = genesis_state(self.ledger.genesis)
        return StateView(0, self.ledger.genesis_hash, tree.root, tree)

    async def _block(self, height: int) -> WorldBlock:
        block = await asyncio.to_thread(self.ledger.block, height)
        return block if block is not None else (await self.history.blocks(height, limit=1))[0].block

    async def _load_snapshot(self, height: int) -> StateView | None:
        """Load the snapshot at a height from disk or from peers, or return None if it is not available."""
        try:
            block = await self._block(height)
            try:
                return await asyncio.to_thread(_restore_state, block, self.ledger.blob)
            except BlobNotFound, BlobCorrupt:
                blobs = await self.history.snapshot(str(block.snapshot_ref))
                return await asyncio.to_thread(_restore_state, block, blobs.__getitem__)
        except AgentWorldError as error:
            log.debug("the snapshot at height %d is unavailable: %s", height, error)
            return None

    async def advance(self, state: StateView, height: int) -> StateView:
        """Replay one batch of the blocks after ``state``, up to ``height`` at most, and return the resulting state."""
        count = min(REPLAY_BATCH_BLOCKS, height - state.height)
        start, first = state.height + 1, self.ledger.first_height
        if start >= first:
            heights = range(start, start + count)
            return await asyncio.to_thread(lambda: _replay(state, map(self.ledger.lazy_journal, heights)))
        try:
            journals = await self.history.journals(start, limit=min(count, first - start))
        except NotFound as error:
            message = f"cannot rebuild the state, because neither this node nor its peers have block {start}"
            remedy = f"request a state after height {first}, or use a node that stores the full history"
            raise NotFound(message, field="height", remedy=remedy) from error
        return await asyncio.to_thread(_replay, state, journals)


def _restore_state(block: WorldBlock, fetch: Fetch) -> StateView:
    """Load the state from a block's snapshot, and raise HashMismatch if it does not have the block's state root."""
    tree = restore_snapshot(load_manifest(str(block.snapshot_ref), fetch), fetch)
    if tree.root != block.state_root:
        raise HashMismatch(
            f"does not match the snapshot's state root {tree.root}", field="block.state_root", value=block.state_root
        )
    return StateView(block.height, block_hash_of(block), tree.root, tree)


def _replay(state: StateView, journals: Iterable[tuple[WorldBlock, Iterable[WorldEvent]]]) -> StateView:
    """Apply the events of the given blocks to ``state``, and return the resulting state.

    Raises HashMismatch if the result does not match the state root in the last block.
    """
    tree, pending, pending_bytes = state.tree, list[WorldEvent](), 0
    for block, events in journals:
        size = sum(segment.size_bytes for segment in block.segments)
        count = sum(segment.to_event_id - segment.from_event_id + 1 for segment in block.segments)
        for event in events:
            pending.append(event)
            pending_bytes += size // count  # the average, because measuring an event would mean encoding it again
            if pending_bytes >= REPLAY_BATCH_BYTES:
                tree, pending, pending_bytes = replay_events(tree, pending), [], 0
    tree = replay_events(tree, pending)
    if tree.root != block.state_root:
        raise HashMismatch(
            f"does not match the state root {tree.root} that results from the block's events",
            field="block.state_root",
            value=block.state_root,
        )
    return StateView(block.height, block_hash_of(block), tree.root, tree)
