"""Rebuild the state of a world at an earlier height, on demand.

A rebuild starts from the nearest known state at or below the height: a cached state, a snapshot, a state file, or the
genesis state. It then replays the events of the following blocks, and verifies the result against the state root in the
last block.

Nodes retain only a few snapshots. To keep replays short, the state at each snapshot height is therefore also written to
a *state file*, as long as the state is small.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Iterable

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, Busy, HashMismatch, NotFound
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.genesis import genesis_state
from agentworld_core.ledger.snapshot import Fetch, load_manifest, restore_snapshot
from agentworld_core.messages import WorldBlock, WorldEvent
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.tree import Tree
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.state_view import StateView
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.storage.state_files import StateFiles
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
# The limit on states that wait to be written to files. Further states are skipped, as happens during catch-up.
MAX_QUEUED_WRITES = 4
# The delay between two background rebuilds, each of which takes about 0.1 s of CPU time.
REBUILD_DELAY_SECONDS = 1.0
# One request replays at most this many blocks, and the client must repeat it to continue. This bounds the work that is
# done for a client that has disconnected.
BLOCKS_PER_REQUEST = 4096
RETRY_AFTER_MS = 100


@dataclass(eq=False, kw_only=True)
class PastStates:
    """Rebuilds the world state at earlier heights, and caches the most recently requested states in memory."""

    ledger: Ledger
    history: HistoryFetcher
    files: StateFiles

    def __post_init__(self) -> None:
        self._cache: OrderedDict[int, StateView] = OrderedDict()
        self._rebuild_lock = asyncio.Lock()
        self._interval = self.ledger.genesis.parameters.snapshot_interval
        self._write_queue = asyncio.Queue[StateView](MAX_QUEUED_WRITES)

    def committed(self) -> None:
        """Handle a committed block: if it is at a snapshot height, queue the new world state for the on-disk cache."""
        if self.ledger.executes:
            self._queue_write(StateView.of(self.ledger.chain))

    def _queue_write(self, state: StateView) -> None:
        """Queue a state to be written to a file if it is at a snapshot height and the queue has room."""
        if state.height % self._interval == 0 and not self._write_queue.full():
            self._write_queue.put_nowait(state)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start the background tasks that write new state files and create the missing ones for earlier heights."""
        tasks.create_task(self._write_forever(), name="past-states")
        tasks.create_task(self._create_missing_files(), name="earlier-states")

    async def _create_missing_files(self) -> None:
        """Rebuild the states at earlier snapshot heights that are missing from the on-disk cache, and write them to it.

        They are missing, for example, in a copy of a data directory. This runs once at startup, and is throttled. It
        stops if the node does not have all blocks, does not execute them, or has no room for the files.
        """
        heights = range(self._interval, self.ledger.height, self._interval)
        for height in await asyncio.to_thread(self.files.missing, heights):
            if (
                self.ledger.first_height > 1
                or not self.ledger.executes
                or not self.files.has_space_for(self.ledger.chain.tree)
            ):
                return
            try:
                self._queue_write(await self._rebuild_fully(height))
            except AgentWorldError as error:
                log.warning(
                    "failed to precompute the states before height %d, so they will be rebuilt on request: %s",
                    height,
                    error,
                )
                return
            await asyncio.sleep(REBUILD_DELAY_SECONDS)

    async def _rebuild_fully(self, height: int) -> StateView:
        """Rebuild the world state at a height, however many blocks that takes.

        One attempt replays only a limited number of blocks, so this repeats it, with pauses, until it reaches the
        height.
        """
        while True:
            try:
                async with self._rebuild_lock:
                    return await self._rebuild(height)
            except Busy:  # the replay limit was reached; the next call resumes from the cached state
                await asyncio.sleep(REBUILD_DELAY_SECONDS)

    async def _write_forever(self) -> None:
        while True:
            state = await self._write_queue.get()
            await asyncio.to_thread(self.files.put, state.height, state.tree)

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
        state = await self._load_nearest(height)
        stop_height = min(height, state.height + BLOCKS_PER_REQUEST)
        while state.height < stop_height:
            blocks_to_snapshot = self._interval - state.height % self._interval
            state = await self._replay_batch(
                state, min(REPLAY_BATCH_BLOCKS, stop_height - state.height, blocks_to_snapshot)
            )
            self._queue_write(state)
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

    async def _load_nearest(self, height: int) -> StateView:
        """Return the latest state at or below ``height`` that can be loaded without a replay.

        It comes from the cache, a local or a peer's snapshot, a state file, or the genesis.
        """
        cached_height = max((candidate for candidate in self._cache if candidate <= height), default=0)
        snapshot_height = height - height % self._interval
        if (
            snapshot_height > max(cached_height, self.files.nearest(height))
            and (state := await self._load_snapshot(snapshot_height)) is not None
        ):
            return state
        while (file_height := self.files.nearest(height)) > cached_height:
            if (state := await self._load_file(file_height)) is not None:
                return state
        return self._cache[cached_height] if cached_height else await asyncio.to_thread(self._genesis_state)

    def _genesis_state(self) -> StateView:
        tree = genesis_state(self.ledger.genesis)
        return StateView(0, self.ledger.genesis_hash, tree.root, tree)

    async def _load_file(self, height: int) -> StateView | None:
        """Load the state file of a height.

        If it is unreadable or does not match the block, delete it and return None.
        """
        block = await self._block(height)
        tree = await asyncio.to_thread(self._read_file, height, block.state_root)
        if tree is not None:
            return StateView(height, block_hash_of(block), tree.root, tree)
        self.files.remove(height)
        return None

    def _read_file(self, height: int, state_root: str) -> Tree | None:
        """Read the state file of a height, and return its tree if it has the expected root, or None otherwise.

        Call this in a thread, because hashing the whole state would block the event loop.
        """
        tree = self.files.get(height)
        return tree if tree is not None and tree.root == state_root else None

    async def _block(self, height: int) -> WorldBlock:
        block = await asyncio.to_thread(self.ledger.block, height)
        return block if block is not None else (await self.history.blocks(height, limit=1))[0].block

    async def _load_snapshot(self, height: int) -> StateView | None:
        """Load the snapshot at a height from disk or from peers, or return None if it is not available."""
        try:
            block = await self._block(height)
            try:
                return await asyncio.to_thread(_restore_state, block, self.ledger.blob)
            except (BlobNotFound, BlobCorrupt):
                blobs = await self.history.snapshot(str(block.snapshot_ref))
                return await asyncio.to_thread(_restore_state, block, blobs.__getitem__)
        except AgentWorldError as error:
            log.debug("the snapshot at height %d is unavailable: %s", height, error)
            return None

    async def _replay_batch(self, state: StateView, count: int) -> StateView:
        """Replay between one and ``count`` of the blocks that follow ``state``, and return the resulting state."""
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
