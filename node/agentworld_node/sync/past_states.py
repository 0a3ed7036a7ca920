"""States of a world at earlier heights, rebuilt when somebody asks for one.

It begins at the nearest state that is known: one that was asked for, the snapshot before, one in a file, or that of the
genesis. The events since then lead to the state root that the block names.

Nodes keep few snapshots, but the state of each is written into a file, too, while it is small.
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
from agentworld_node.sync.backfill import History

log = logging.getLogger(__name__)

STATES_KEPT = 16
# The encoded size of the cached states. In memory they take two to three times as much.
BYTES_KEPT = 16 * 1024 * 1024
# Each page of a difference needs two states, so that many stay cached whatever their size.
MIN_STATES_KEPT = 2
BLOCKS_AT_ONCE = 256
# A replay holds every changed record decoded, at up to sixty times its size, until it writes the records to the tree.
REPLAYED_BYTES_AT_ONCE = 128 * 1024
"""Blocks that are replayed before their state is hashed and compared with that of the last one."""
WAITING = 4
"""States that wait to be written; while a node catches up, others are left out."""
PAUSE_SECONDS = 1.0
"""Between two such states, each of which takes a tenth of a second of a processor."""
FETCHED_AT_ONCE = 16
"""Blocks whose events come from peers together, and are in memory until they are replayed."""
BLOCKS_PER_REQUEST = 4096
"""After so many the client has to ask again, so that one who has left does not keep this node at work."""
AGAIN_MS = 100


@dataclass(eq=False, kw_only=True)
class PastStates:
    """The states before the head of a ledger; the last few that were asked for stay in memory."""

    ledger: Ledger
    history: History
    files: StateFiles

    def __post_init__(self) -> None:
        self._kept: OrderedDict[int, StateView] = OrderedDict()
        self._rebuilding = asyncio.Lock()
        self._interval = self.ledger.genesis.parameters.snapshot_interval
        self._unwritten = asyncio.Queue[StateView](WAITING)

    def committed(self) -> None:
        """Takes in that a block is committed."""
        if self.ledger.executes:
            self._write(StateView.of(self.ledger.chain))

    def _write(self, moment: StateView) -> None:
        if moment.height % self._interval == 0 and not self._unwritten.full():
            self._unwritten.put_nowait(moment)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Begins to write states into files."""
        tasks.create_task(self._write_all(), name="past-states")
        tasks.create_task(self._complete(), name="earlier-states")

    async def _complete(self) -> None:
        """Computes the states that no file has, as in a copy of a world, without haste: it happens once."""
        heights = range(self._interval, self.ledger.height, self._interval)
        for height in await asyncio.to_thread(self.files.missing, heights):
            if (
                self.ledger.first_height > 1
                or not self.ledger.executes
                or not self.files.has_space_for(self.ledger.chain.tree)
            ):
                return
            try:
                self._write(await self._rebuilt(height))
            except AgentWorldError as error:
                log.warning("the states before height %d are computed when somebody asks: %s", height, error)
                return
            await asyncio.sleep(PAUSE_SECONDS)

    async def _rebuilt(self, height: int) -> StateView:
        while True:
            try:
                async with self._rebuilding:
                    return await self._rebuild(height)
            except Busy:  # the way there is long: asked again, it goes on where it was
                await asyncio.sleep(PAUSE_SECONDS)

    async def _write_all(self) -> None:
        while True:
            moment = await self._unwritten.get()
            await asyncio.to_thread(self.files.put, moment.height, moment.tree)

    def keep(self, moment: StateView) -> None:
        """Keeps a state that will be asked for again soon."""
        self._kept[moment.height] = moment
        self._kept.move_to_end(moment.height)
        while len(self._kept) > STATES_KEPT or (
            len(self._kept) > MIN_STATES_KEPT and sum(one.tree.weight for one in self._kept.values()) > BYTES_KEPT
        ):
            self._kept.popitem(last=False)

    async def at(self, height: int) -> StateView:
        """Returns the state after a height.

        Raises NotFound for one that is not committed yet, or where a block before it is gone everywhere, and Busy when
        the way there is long: asked again, it goes on where it was.
        """
        newest = self.ledger.height
        if height > newest:
            says = f"is not committed yet; the newest height is {newest}"
            raise NotFound(says, field="block", value=height, remedy="try again later")
        async with self._rebuilding:
            found = self._kept.get(height) or await self._rebuild(height)
            self.keep(found)
        return found

    async def _rebuild(self, height: int) -> StateView:
        moment = await self._nearest(height)
        goal = min(height, moment.height + BLOCKS_PER_REQUEST)
        while moment.height < goal:
            due = self._interval - moment.height % self._interval
            moment = await self._forward(moment, min(BLOCKS_AT_ONCE, goal - moment.height, due))
            self._write(moment)
        if goal < height:
            self.keep(moment)
            says = f"the state of height {height} is being rebuilt, and is at height {goal}"
            raise Busy(says, field="height", remedy="ask again, and it goes on", retry_after_ms=AGAIN_MS)
        return moment

    async def _nearest(self, height: int) -> StateView:
        """Returns the newest state at or below a height that is there as a whole, here or at a peer."""
        kept = max((one for one in self._kept if one <= height), default=0)
        place = height - height % self._interval
        if place > max(kept, self.files.nearest(height)) and (found := await self._snapshot(place)) is not None:
            return found
        while (written := self.files.nearest(height)) > kept:
            if (found := await self._from_file(written)) is not None:
                return found
        return self._kept[kept] if kept else await asyncio.to_thread(self._first)

    def _first(self) -> StateView:
        tree = genesis_state(self.ledger.genesis)
        return StateView(0, self.ledger.genesis_hash, tree.root, tree)

    async def _from_file(self, height: int) -> StateView | None:
        """Returns the state in a file, None when it is not that of the block; then the file is removed."""
        block = await self._block(height)
        tree = await asyncio.to_thread(self._read_file, height, block.state_root)
        if tree is not None:
            return StateView(height, block_hash_of(block), tree.root, tree)
        self.files.remove(height)
        return None

    def _read_file(self, height: int, state_root: str) -> Tree | None:
        """Returns the state in a file if it has this root: to hash it all would keep the event loop waiting."""
        tree = self.files.get(height)
        return tree if tree is not None and tree.root == state_root else None

    async def _block(self, height: int) -> WorldBlock:
        block = await asyncio.to_thread(self.ledger.block, height)
        return block if block is not None else (await self.history.blocks(height, limit=1))[0].block

    async def _snapshot(self, height: int) -> StateView | None:
        """Returns the state of a snapshot, None when nobody has it any more."""
        try:
            block = await self._block(height)
            try:
                return await asyncio.to_thread(_restore, block, self.ledger.blob)
            except (BlobNotFound, BlobCorrupt):
                blobs = await self.history.snapshot(str(block.snapshot_ref))
                return await asyncio.to_thread(_restore, block, blobs.__getitem__)
        except AgentWorldError as error:
            log.debug("the snapshot of height %d is not to be had: %s", height, error)
            return None

    async def _forward(self, moment: StateView, count: int) -> StateView:
        """Returns the state after up to ``count`` more blocks, and at least one."""
        start, first = moment.height + 1, self.ledger.first_height
        if start >= first:
            heights = range(start, start + count)
            return await asyncio.to_thread(lambda: _replay(moment, map(self.ledger.lazy_journal, heights)))
        try:
            journals = await self.history.journals(start, limit=min(count, first - start, FETCHED_AT_ONCE))
        except NotFound as error:
            says = f"the state cannot be rebuilt, because block {start} is neither here nor at a peer"
            remedy = f"ask for one after height {first}, or a node that stores the whole history"
            raise NotFound(says, field="height", remedy=remedy) from error
        return await asyncio.to_thread(_replay, moment, journals)


def _restore(block: WorldBlock, fetch: Fetch) -> StateView:
    tree = restore_snapshot(load_manifest(str(block.snapshot_ref), fetch), fetch)
    if tree.root != block.state_root:
        raise HashMismatch(f"the snapshot has {tree.root}", field="block.state_root", value=block.state_root)
    return StateView(block.height, block_hash_of(block), tree.root, tree)


def _replay(moment: StateView, journals: Iterable[tuple[WorldBlock, Iterable[WorldEvent]]]) -> StateView:
    """Returns the state after the next blocks; raises HashMismatch when it is not the one that the last block names."""
    tree, pending, pending_bytes = moment.tree, list[WorldEvent](), 0
    for block, events in journals:
        size = sum(segment.size_bytes for segment in block.segments)
        count = sum(segment.to_event_id - segment.from_event_id + 1 for segment in block.segments)
        for event in events:
            pending.append(event)
            pending_bytes += size // count  # the average, because measuring an event would mean encoding it again
            if pending_bytes >= REPLAYED_BYTES_AT_ONCE:
                tree, pending, pending_bytes = replay_events(tree, pending), [], 0
    tree = replay_events(tree, pending)
    if tree.root != block.state_root:
        raise HashMismatch(f"the events lead to {tree.root}", field="block.state_root", value=block.state_root)
    return StateView(block.height, block_hash_of(block), tree.root, tree)
