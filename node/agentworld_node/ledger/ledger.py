"""A node's durable ledger: it commits blocks to the data directory, and answers queries about them.

A block is committed once a single transaction has written it to disk together with its execution results, so a
committed block survives any crash. At startup, the ledger loads the newest snapshot and replays the later blocks. The
startup time therefore depends only on the number of blocks since that snapshot.

Blocks arrive in four ways:

- ``apply`` verifies, executes and commits the next block;
- ``add`` commits the next block on a node that stores blocks without executing them;
- ``begin_at`` jumps ahead to a snapshot from a peer (state sync);
- ``add_history`` stores the blocks before the first one (backfill).

Writes wait while the disk is full or another process locks a database. After any other write error, the ledger has
failed and commits nothing more.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from agentworld_client.formats.json_format import lazy_events_document
from agentworld_client.nodes.status import FuelUse
from agentworld_client.query.search_keys import SearchKeys
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.codec import array_head, decode, encode
from agentworld_core.consensus.status import WriteProblem
from agentworld_core.errors import (
    AgentWorldError,
    NonceUsed,
    NotFound,
    StateMismatch,
    Unsupported,
)
from agentworld_core.ledger.block import Execution, block_hash_of
from agentworld_core.ledger.chain import ChainLinks, ChainState, with_rekey, without_state
from agentworld_core.ledger.errors import ExecutionMismatch
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.ledger.journal import iter_events
from agentworld_core.ledger.pacing import measure_work
from agentworld_core.ledger.validate import Verified, replay_bundle
from agentworld_core.messages import (
    BlockBundle,
    Blocks,
    CommitCertificate,
    Directory,
    Equivocation,
    Genesis,
    Receipt,
    Revocation,
    WorldBlock,
    WorldEvent,
)
from agentworld_core.search_protocol import ActivitySpan
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.loading import warm_up
from agentworld_core.world.modules.sandbox import Sandbox, SandboxFault
from agentworld_core.world.state import StateDraft
from agentworld_node.ledger.action_counts import ActionCounts
from agentworld_node.ledger.blocks import (
    BEGUN_AT,
    BUNDLE_PREFIX,
    FAILING_RULES,
    GENESIS,
    block_refs,
    decode_bundle,
    decode_receipts,
    find_block_row,
    find_snapshot,
    has_snapshot,
    match_actions,
    match_blocks,
    put_bundle,
    read_block,
    result_refs,
    snapshot_blobs,
)
from agentworld_node.ledger.data_dir import DataDir
from agentworld_node.ledger.failing_rules import FailingRules
from agentworld_node.ledger.fuel_peaks import FuelPeaks
from agentworld_node.ledger.persistence import Persistence
from agentworld_node.ledger.records import (
    EVIDENCE,
    REVOCATION,
    create_log_start,
    votes_above,
)
from agentworld_node.ledger.recovery import Recovery, explain_mismatch
from agentworld_node.ledger.retention import Retention
from agentworld_node.ledger.stored_facts import StoredFacts
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.votes_file import SignedMessage
from agentworld_node.storage.world_file import FIRST, BlobEntry, BlockRow, DirectoryRow
from agentworld_node.util.aio import await_shared, start_shared_task
from agentworld_util.clock import unix_ms
from agentworld_util.os_errors import exhaustion_error

log = logging.getLogger(__name__)

MAX_CACHED_RECEIPT_BLOCKS = 64
# The encoded size of the cached receipts. Clients choose which blocks are cached, and one can have 16 MiB of results.
MAX_CACHED_RECEIPT_BYTES = 4 * 1024 * 1024
SMALL_BLOCK_ACTIONS = 64
"""A block with at most this many actions is written within a few milliseconds, so the event loop may write it."""
SMALL_MESSAGE_BYTES = 64 * 1024
"""A signed vote or proposal up to this size, including its block, is written fast enough for the event loop."""

# The encoding of a Blocks message up to the header of its list.
_BLOCKS_PREFIX = encode(Blocks(()))[:-1]


class Ledger:
    """The committed chain of one world, stored in a node's data directory.

    Queries may be called from any thread. All other methods must be called from one event loop.
    """

    def __init__(
        self,
        *,
        genesis: Genesis,
        data_dir: DataDir,
        files: FileSystem,
        recovery: Recovery,
        chain: ChainState,
        is_verified: Verified,
    ):
        self.genesis = genesis
        self.genesis_hash = genesis_hash(genesis)
        self.chain = chain
        self.executes = True
        """False on a node that has no world state, and stores blocks with results from other nodes through ``add``."""
        self._world = data_dir.world
        self._action_counts = ActionCounts(data_dir.world.count_actions, lambda: self.first_height)
        self._votes = data_dir.votes
        self.start_height = int(data_dir.world.fact(BEGUN_AT) or 1)
        """The height at which this ledger started: 1, or a snapshot's height.

        It has not executed the earlier blocks.
        """
        self._receipts: OrderedDict[int, tuple[Receipt, ...]] = OrderedDict()
        self._receipt_sizes: dict[int, int] = {}
        self._recent_receipts: dict[str, Receipt] = {}
        self._head_certificate: CommitCertificate | None = None
        self.revocations = recovery.revocations
        self.evidence = recovery.evidence
        self.durable_votes = votes_above(data_dir.votes, chain.height)
        self.vote_record = data_dir.votes.record()
        self.highest_voted_height = data_dir.votes.highest
        """The greatest height at which this node had signed a vote or proposal before it started.

        The node must not vote until it has all blocks below this height.
        """
        self._is_verified = is_verified
        self._stored_failures: str = data_dir.world.fact(FAILING_RULES) or "[]"
        self.failing_rules = FailingRules(self._stored_failures)
        self.fuel_peaks = FuelPeaks()
        self._commit_lock = asyncio.Lock()
        self._vote_marker_lock = asyncio.Lock()
        self._history_lock = (
            asyncio.Lock()
        )  # held while blocks are backfilled before the first one, or old blocks are pruned
        self._height_changed = asyncio.Event()
        self.head_work: Sequence[int] = ()
        """The work of each action of the last committed block, if this node has executed it (see ``measure_work``)."""
        self._listeners: list[Callable[[BlockBundle], None]] = []
        self.on_damaged: Callable[[str], object] = lambda _content_hash: None
        """Called, from any thread, with the content id of a blob that should be stored but is missing or corrupt."""
        self._snapshot_task: asyncio.Task[None] | None = None
        self._cleanup_task: asyncio.Task[None] | None = (
            None  # deletes old snapshots and blocks; it may wait for other nodes
        )
        self.persistence = Persistence(data_dir, files)
        self.facts = StoredFacts(data_dir.world, self.persistence)
        self.persistence.space.snapshot_bytes = lambda: self.chain.tree.weight
        data_dir.world.on_damaged = self.fail  # the next start salvages the readable data
        self._rekey: tuple[int, Directory] | None = None
        self.is_replaced_by: Callable[[Directory, int], bool] = lambda _directory, _height: False
        """Return whether a rekey's membership directory would replace this node although its key is valid at a height.

        A rekey is only meant for validators that have lost their keys, so the ledger refuses a block with such a
        directory.
        """
        self.retention = Retention(
            data_dir.world,
            self.persistence,
            interval=genesis.parameters.snapshot_interval,
            commit_lock=self._commit_lock,
            history_lock=self._history_lock,
        )
        self.kept = self.retention.kept

    @classmethod
    def open(
        cls,
        path: Path,
        genesis: Genesis,
        *,
        sandbox: Sandbox | None = None,
        files: FileSystem = LOCAL_FILES,
        is_verified: Verified = lambda _envelope_id: False,
        executes: bool = True,
        progress: StartupProgress | None = None,
    ) -> Ledger:
        """Open the ledger in a data directory: load the latest snapshot, and replay the blocks after it.

        ``sandbox`` runs the world's modules. ``is_verified`` reports the actions whose signatures need not be verified
        again. With ``executes=False``, no state is loaded and nothing is replayed.

        Raises SandboxFault if the world has modules that cannot be run, HistoryMissing if there is neither a snapshot
        nor a history from block 1, StorageFull if there is no space to rewrite lost data, and the errors of
        ``DataDir.open``.
        """
        expected_genesis = genesis_hash(genesis)
        progress = progress or StartupProgress()
        data_dir = DataDir.open(path, genesis_hash=expected_genesis, files=files, progress=progress)
        try:
            world = data_dir.world
            progress.report("loading the latest snapshot")
            recovery = Recovery(genesis, world, sandbox=sandbox)
            chain = recovery.start_chain() if executes else recovery.chain_without_state()
            snapshot_height, tip = chain.height, world.tip()
            block_count = 0 if tip is None else tip.height - snapshot_height
            replayed = recovery.replay(chain) if executes else ()
            for bundle, execution in replayed:
                progress.report(
                    "replaying the blocks after the snapshot", bundle.block.height - snapshot_height, block_count
                )
                # If the disk has lost any of the block's results, store them again.
                if world.missing_or_corrupt(execution.blobs):
                    put_bundle(world, bundle, execution=execution)
                if has_snapshot(bundle.block, world):
                    world.put_snapshot(bundle.block.height)  # the node may have stopped before it recorded the snapshot
                chain = execution.chain_after(bundle.block)
            progress.report("preparing modules and the network")
            if sandbox is not None:
                warm_up(chain.tree, sandbox)
            if world.fact(GENESIS) is None or not world.has(expected_genesis):
                with world.transaction():
                    world.put([encode(genesis)])  # the data directory alone is then enough to replay its blocks
                    world.set_facts(**{GENESIS: expected_genesis})
            ledger = cls(
                genesis=genesis, data_dir=data_dir, files=files, recovery=recovery, chain=chain, is_verified=is_verified
            )
            ledger.executes = executes
            return ledger
        except BaseException:
            data_dir.close()
            raise

    def schedule_rekey(self, height: int, directory: Directory) -> None:
        """Schedule a rekey, in which a new membership directory replaces validators whose keys are lost.

        The world's governance keys have signed ``directory``. Once the ledger is at ``height``, it applies from the
        next block on.
        """
        self._rekey = (height, directory)
        self.chain = self._with_scheduled_rekey(self.chain)

    def _with_scheduled_rekey(self, chain: ChainState) -> ChainState:
        """Return the chain with its validators replaced, if ``schedule_rekey`` has set that up for the chain's height.

        At any other height, the chain is returned unchanged.
        """
        return with_rekey(chain, self._rekey[1]) if self._rekey and chain.height == self._rekey[0] else chain

    @property
    def fuel_uses(self) -> tuple[FuelUse, ...]:
        """The most expensive recent call of each active module."""
        return self.fuel_peaks.report(self.chain.tree, now_ms=unix_ms()) if self.executes else ()

    @property
    def height(self) -> int:
        """The height of the newest committed block, or 0 if there is none."""
        return self.chain.height

    @property
    def first_height(self) -> int:
        """The height of the first block that this node has, or 1 if it has none yet."""
        return self.retention.first

    def set_size_limit(self, max_bytes: int) -> None:
        """Set the size of the world database at which the ledger reports itself as full. 0 means no limit.

        A full ledger still commits blocks that a quorum has decided. It is up to the callers to stop accepting new
        work.
        """
        self.persistence.max_bytes = max_bytes
        self.persistence.update_full_flag()

    async def wait_until_idle(self) -> None:
        """Wait for the commit in progress, the recording of its snapshot, and the deletion of old data."""
        async with self._commit_lock:
            pass
        if self._snapshot_task is not None:
            await asyncio.wait([self._snapshot_task])
        if self._cleanup_task is not None:
            await asyncio.wait([self._cleanup_task])

    def close(self) -> None:
        """Cancel background work and close the data directory. All acknowledged writes are already durable."""
        for task in (self._snapshot_task, self._cleanup_task):
            if task is not None:
                task.cancel()
        self.persistence.close()

    @property
    def full(self) -> bool:
        """Whether the disk is full, or the world database has reached its size limit."""
        return self.persistence.full

    @property
    def write_problem(self) -> WriteProblem | None:
        """The reason why the ledger temporarily accepts no new work, or None if it does accept work."""
        return self.persistence.write_problem

    @property
    def failure(self) -> AgentWorldError | None:
        """The error that has stopped the ledger permanently, or None if it is healthy."""
        return self.persistence.failure

    def fail(self, error: AgentWorldError) -> None:
        """Mark the ledger as failed, and wake the tasks in ``wait_for_failure``. Only the first error is kept."""
        self.persistence.fail(error)

    async def wait_for_failure(self) -> AgentWorldError:
        """Wait until the ledger fails permanently, and return the error."""
        return await self.persistence.wait_for_failure()

    def on_commit(self, listener: Callable[[BlockBundle], None]) -> None:
        """Register a listener that is called with each committed block, in order of height."""
        self._listeners.append(listener)

    async def wait_height(self, height: int, *, seconds: float) -> bool:
        """Wait until the block at a height is committed. Return False if ``seconds`` pass first."""
        try:
            async with asyncio.timeout(seconds):
                while self.chain.height < height:
                    await self._height_changed.wait()
        except TimeoutError:
            return False
        return True

    # Queries

    def directory_at(self, height: int) -> Directory:
        """Return the membership directory that is active at a height.

        Raises NotFound if the height is below 1, or so far ahead that a future block may still change its directory.
        """
        return self.chain.directory_at(height)

    def next_directory(self) -> Directory:
        """Return the membership directory that is active for the next block."""
        chain = self.chain
        return chain.directory_at(chain.next_height)

    def block(self, height: int) -> WorldBlock | None:
        """Return the block at a height without decoding its batch, or None if this node does not have it."""
        row = self._row_at(height)
        return None if row is None else decode(WorldBlock, self._required_blob(row.block_hash), limit=MAX_BLOB_BYTES)

    def bundle(self, height: int) -> BlockBundle | None:
        """Return the block at a height with its batch and certificate, or None if it is not committed yet.

        Raises NotFound if the height is below this node's first block.
        """
        self._check_not_pruned(height)
        parts = self._parts(height)
        return None if parts is None else decode_bundle(*parts)

    def encoded_blocks(self, start: int, *, limit: int, max_bytes: int) -> bytes:
        """Return an encoded ``Blocks`` message with consecutive blocks from height ``start`` on.

        It has at most ``limit`` blocks and about ``max_bytes`` bytes, but the first block is included even if it is
        larger. The stored blobs are concatenated without being decoded, which gives the same bytes because the encoding
        is canonical. Raises NotFound if ``start`` is below this node's first block.
        """
        self._check_not_pruned(start)
        bundles: list[bytes] = []
        size = 0
        rows = list(self._world.blocks(start, min(start + limit, self.chain.height + 1)))
        blobs = self._world.get_each(blob_hash for row in rows for blob_hash in row[1:4])
        # Each row takes three blobs from the same iterator: its block, batch and certificate.
        for row, *parts in zip(rows, blobs, blobs, blobs, strict=True):
            # If a part is unreadable, read the parts again, to report the damage and raise the right error.
            bundle = b"".join(filter(None, parts) if all(parts) else self._required_blobs(row[1:4]))
            size += len(bundle)
            if bundles and size > max_bytes:
                break
            bundles.append(BUNDLE_PREFIX + bundle)
        return _BLOCKS_PREFIX + array_head(len(bundles)) + b"".join(bundles)

    def snapshot_blocks(self) -> Iterator[WorldBlock]:
        """Yield this node's blocks at snapshot heights, newest first, whether or not their snapshots are stored."""
        interval = self.genesis.parameters.snapshot_interval
        newest = self.height - self.height % interval
        return filter(None, map(self.block, range(newest, self.first_height - 1, -interval)))

    def snapshot_before(self, height: int) -> int:
        """Return the height of the latest snapshot on this node's disk at or below ``height``, or 0."""
        return find_snapshot(self._world, min(height, self.height), interval=self.genesis.parameters.snapshot_interval)

    @property
    def may_lack_blobs(self) -> bool:
        """Whether peers may have blobs of blocks, modules or sparse snapshots that this node cannot serve itself."""
        return self.first_height > 1 or not self.executes or self.kept.next_to_build() is not None

    def count_actions(self) -> int:
        """Return the number of actions in the blocks that this node has."""
        return self._action_counts.between(self.first_height, self.height + 1)[0]

    def height_of(self, block_hash: str) -> int | None:
        """Return the height of the committed block with this hash, or None if there is no such block."""
        row = find_block_row(self._world, block_hash)
        return None if row is None or row.height > self.chain.height else row.height

    def match_blocks(self, digits: str) -> list[str]:
        """Return the hashes that start with ``digits`` among this node's committed blocks."""
        return match_blocks(self._world, digits, range(self.first_height, self.chain.height + 1))

    def match_actions(self, digits: str) -> list[str]:
        """Return the first few ids that start with ``digits`` among the actions in this node's committed blocks."""
        return match_actions(self._world, digits, range(self.first_height, self.chain.height + 1))

    def block_hash(self, height: int) -> str | None:
        """Return the hash of the committed block at a height, or None if it is not known.

        Unlike ``block``, this also finds a block below the first height, as long as its index row exists.
        """
        row = self._world.block_at(height) if height <= self.chain.height else None
        return None if row is None else row.block_hash

    def certificate(self, height: int) -> CommitCertificate | None:
        """Return the commit certificate of a height, or None if this node does not have the block."""
        # The head is announced after each commit, which would otherwise read and decompress its whole block again.
        if self._head_certificate is not None and self._head_certificate.height == height:
            return self._head_certificate
        parts = self._parts(height)
        return None if parts is None else decode(CommitCertificate, parts[2], limit=MAX_BLOB_BYTES)

    def directory(self, epoch: int | None) -> Directory | None:
        """Return the membership directory of an epoch, or None if it is unknown. ``epoch=None`` returns the latest."""
        if epoch is None:
            return self.chain.directories[-1].directory
        directories = self.chain.directories
        return directories[epoch - 1].directory if 1 <= epoch <= len(directories) else None

    def committed(self, action_ids: Sequence[str]) -> set[str]:
        """Return the subset of the action ids that are in this node's committed blocks.

        This is much cheaper than calling ``receipt`` for each action.
        """
        locations = self._world.locate_actions(action_ids)
        # Rows below the first height are being deleted, and ``receipt`` no longer returns them either.
        first, last = self.first_height, self.chain.height
        return {action_id for action_id, (height, _) in locations.items() if first <= height <= last}

    def is_recent(self, action_id: str) -> bool:
        """Return whether the in-memory receipt cache shows that an action is committed.

        This does not read the disk, so False does not prove that the action is uncommitted.
        """
        return action_id in self._recent_receipts

    def receipt(self, action_id: str) -> Receipt | None:
        """Return the receipt of a committed action, or None if the action is not in this node's blocks."""
        recent = self._recent_receipts.get(action_id)
        if recent is not None:
            return recent
        location = self._world.locate_actions([action_id]).get(action_id)
        if location is None or not self.first_height <= location[0] <= self.chain.height:
            return None
        height, position = location
        receipts = self._receipts.get(height)
        if receipts is None:
            block = self.block(height)
            if block is None:
                return None
            encoded = self._required_blob(block.receipts_root)
            receipts = decode_receipts(encoded)
            self._cache_receipts(height, receipts, size=len(encoded))
        return receipts[position]

    def check_executes(self) -> None:
        """Raise Unsupported if this node only stores blocks, and so has no world state."""
        if not self.executes:
            raise Unsupported(
                "this node only stores blocks and has no world state",
                remedy="send the request to a gateway or a validator",
            )

    def blob(self, content_hash: str) -> bytes:
        """Return a stored blob, or the code of a module, by content id. Raises BlobNotFound or BlobCorrupt."""
        try:
            return self._world.get(content_hash)
        except BlobCorrupt:
            self.kept.note_damage([content_hash])
            self.on_damaged(content_hash)
            raise
        except BlobNotFound:
            code = self.module_code(content_hash)
            if code is None:
                raise
            return code

    def each_blob(self, content_ids: Sequence[str]) -> Iterator[bytes | None]:
        """Yield the blob or module code for each content id in order, or None if it is missing or corrupt."""

        def blob_or_none(content_hash: str) -> bytes | None:
            try:
                return self.blob(content_hash)
            except BlobNotFound, BlobCorrupt:
                return None

        for content_hash, data in zip(content_ids, self._world.get_each(content_ids), strict=True):
            yield blob_or_none(content_hash) if data is None else data

    def module_code(self, content_hash: str) -> bytes | None:
        """Return the code of a module by content id, or None if it is unknown.

        Module code is stored in the world state, not as a blob of its own.
        """
        return read_artifact(StateDraft(self.chain.tree), content_hash)

    def _required_blob(self, content_hash: str) -> bytes:
        """Return a blob that a committed block refers to.

        If it is missing or corrupt, call ``on_damaged`` and raise.
        """
        try:
            return self._world.get(content_hash)
        except BlobNotFound, BlobCorrupt:
            self.on_damaged(content_hash)
            raise

    def _required_blobs(self, content_ids: Sequence[str]) -> list[bytes]:
        results = zip(content_ids, self._world.get_each(content_ids), strict=True)
        return [self._required_blob(content_hash) if data is None else data for content_hash, data in results]

    def unreadable(self, heights: Iterable[int]) -> list[str]:
        """Read all blobs of these blocks and of their retained snapshots, and return the missing and corrupt ids.

        If a block or a snapshot manifest is itself unreadable, the blobs that it refers to are unknown, and are not
        reported.
        """
        unreadable_ids = []
        for height in heights:
            self.kept.check(height)
            needed = self._needed_at(height)
            lost = self._world.missing_or_corrupt(needed)
            # If the block or its snapshot was pruned during the read, its blobs were deleted on purpose.
            if lost and self._needed_at(height) == needed:
                unreadable_ids += lost
        return unreadable_ids

    def find_damage(self, heights: range) -> dict[int, list[str]]:
        """Return the ``unreadable`` blobs by height. Intact blocks are read together, which takes far fewer queries."""
        first = self.first_height
        rows = list(self._world.blocks(max(first, heights.start), min(heights.stop, self.height + 1)))
        plain = dict[int, list[str]]()  # the blocks that need only their own blobs
        for row, data in zip(rows, self._world.get_each(row.block_hash for row in rows), strict=True):
            block = None if data is None else decode(WorldBlock, data, limit=MAX_BLOB_BYTES)
            if block is not None and block.snapshot_ref is None and row.height != first:
                plain[row.height] = [ref.blob_hash for ref in block_refs(row, block)[1:]]
        lost = set(self._world.missing_or_corrupt(blob_id for ids in plain.values() for blob_id in ids))
        others = [row.height for row in rows if row.height not in plain or not lost.isdisjoint(plain[row.height])]
        return {height: ids for height in others if (ids := self.unreadable([height]))}

    def _needed_at(self, height: int) -> list[str]:
        """Return the content ids of the blobs that this node must have for the block at a height.

        For the oldest block on this node, they include the genesis and all membership directories.
        """
        row = self._row_at(height)
        if row is None:
            return []
        hashes = [row.block_hash, row.batch_hash, row.certificate_hash]
        if height == self.first_height:
            hashes += [self.genesis_hash, *(item.hash for item in self._world.directories())]
        if self._world.missing_or_corrupt(hashes[:1]):
            return hashes
        block = read_block(self._world, row)
        hashes += [ref.blob_hash for ref in result_refs(block)]
        if height in self._world.snapshots():
            hashes += snapshot_blobs(block, self._world)
        return hashes

    def missing_or_corrupt(self, content_ids: Iterable[str]) -> list[str]:
        """Read the given blobs, and return the content ids of the missing and corrupt ones, without duplicates."""
        return self._world.missing_or_corrupt(content_ids)

    def blobs(self, after: str = "") -> Iterator[BlobEntry]:
        """Yield the content id and size of every stored blob with a greater id than ``after``, sorted by id."""
        return self._world.blobs(after)

    def blobs_at(self, height: int) -> list[str]:
        """Return the content ids of all blobs that belong to a committed block, starting with the block itself.

        This includes the membership directory that it adds, but not its snapshot. Raises StateMismatch if this node
        does not have the block.
        """
        row = self._row_at(height)
        if row is None:
            raise StateMismatch("is not committed on this node", field="height", value=height)
        block = read_block(self._world, row)
        content_ids = [ref.blob_hash for ref in block_refs(row, block)]
        if block.directory_change is not None:
            content_ids += [item.hash for item in self._world.directories(block.directory_change.epoch)]
        return content_ids

    def snapshot_blobs(self, block: WorldBlock) -> list[str]:
        """Return the content ids of a block's snapshot: its manifest, and if that is readable, its chunks."""
        return snapshot_blobs(block, self._world)

    def ids_at(self, height: int) -> tuple[str, str]:
        """Return the content ids of the block at a height and of its certificate.

        Raises NotFound if it is not stored.
        """
        row = self._row_at(height)
        if row is None:
            raise NotFound("is not committed on this node", field="height", value=height)
        return row.block_hash, row.certificate_hash

    def has_blob(self, content_hash: str) -> bool:
        """Return whether a blob is stored, without checking that it is intact."""
        return self._world.has(content_hash)

    def block_events(self, height: int) -> dict[str, Any]:
        """Return a committed block and its events as the JSON document that event subscribers receive.

        Raises NotFound if this node does not have the block.
        """
        block = self.lazy_block_events(height)
        return block | {"events": list(block["events"])}

    def lazy_block_events(self, height: int) -> dict[str, Any]:
        """Return a committed block and its events as a JSON document whose ``events`` field is an iterator.

        This is like ``block_events``, but the events are only read and decoded as the iterator advances.
        """
        bundle = self.bundle(height)
        if bundle is None:
            raise NotFound("is not committed on this node", field="height", value=height)
        receipts = self._receipts.get(height)
        if receipts is None:
            receipts = decode_receipts(self._required_blob(bundle.block.receipts_root))
        return lazy_events_document(bundle, iter_events(bundle.block.segments, self._required_blob), receipts)

    def heights_with(self, keys: SearchKeys, start: int, end: int, *, limit: int) -> list[int]:
        """Return up to ``limit`` heights in the range ``[start, end)`` that may have events matching ``keys``.

        This only consults the event index, and can return false positives. Raises NotFound if ``start`` is below the
        oldest block on this node.
        """
        heights = self._world.heights_with(keys, start, end, limit=limit)
        self._check_not_pruned(start)  # checked after the query, because blocks may be pruned while it runs
        return heights

    def unindexed_heights(self, start: int, end: int, *, limit: int) -> list[int]:
        """Return up to ``limit`` heights in the range ``[start, end)`` whose blocks lack an entry in the index."""
        return self._world.unindexed_heights(start, end, limit=limit)

    def index_events(self, entries: Sequence[tuple[int, SearchKeys]]) -> None:
        """Add blocks to the event index, given their heights and keys. Call this through ``persistence.write``."""
        self._world.index_events(entries)

    def activity(self, bounds: Sequence[int]) -> tuple[ActivitySpan, ...]:
        """Summarize the committed blocks from each of these heights to the next. Returns nothing if any is pruned."""
        spans = list[ActivitySpan]()
        for start, end in pairwise(bounds):
            if (row := self._row_at(start)) is None:
                return ()
            spans.append(ActivitySpan(row.time_ms, *self._action_counts.between(start, end)))
        return tuple(spans) if bounds[0] >= self.first_height else ()

    def journal(self, height: int) -> tuple[WorldBlock, tuple[WorldEvent, ...]]:
        """Return a committed block and its events. Raises NotFound if this node does not have the block."""
        block, events = self.lazy_journal(height)
        return block, tuple(events)

    def lazy_journal(self, height: int) -> tuple[WorldBlock, Iterator[WorldEvent]]:
        """Return a committed block and an iterator that reads and decodes its events as it advances."""
        self._check_not_pruned(height)
        block = self.block(height)
        if block is None:
            raise NotFound("is not committed on this node", field="height", value=height)
        return block, iter_events(block.segments, self._required_blob)

    def _check_not_pruned(self, height: int) -> None:
        """Raise NotFound if a height is below this node's first block."""
        if 0 < height < self.first_height:
            raise NotFound(
                f"this node only has the blocks from height {self.first_height} onward",
                field="height",
                value=height,
                remedy="use a node that stores the full history",
            )

    def _parts(self, height: int) -> tuple[bytes, bytes, bytes] | None:
        """Return the encoded block, batch and certificate at a height, or None if this node does not have them."""
        row = self._row_at(height)
        if row is None:
            return None
        block, batch, certificate = self._required_blobs(row[1:4])
        return block, batch, certificate

    def _row_at(self, height: int) -> BlockRow | None:
        """Return the index row at a height, or None if it is outside this node's range of committed blocks."""
        return self._world.block_at(height) if self.first_height <= height <= self.chain.height else None

    def _cache_receipts(self, height: int, receipts: tuple[Receipt, ...], *, size: int) -> None:
        """Cache the receipts of a block, and evict the oldest entries beyond the limits. ``size`` is in bytes."""
        self._receipts[height] = receipts
        self._receipt_sizes[height] = size
        # A repeated action is refused with a second receipt, which must not replace the original one.
        self._recent_receipts.update({item.action_id: item for item in receipts if item.code != NonceUsed.code})
        while len(self._receipts) > MAX_CACHED_RECEIPT_BLOCKS or (
            len(self._receipts) > 1 and sum(self._receipt_sizes.values()) > MAX_CACHED_RECEIPT_BYTES
        ):
            oldest_height, oldest_receipts = self._receipts.popitem(last=False)
            del self._receipt_sizes[oldest_height]
            for item in oldest_receipts:
                self._recent_receipts.pop(item.action_id, None)

    # Commits

    async def apply(self, bundle: BlockBundle, *, execution: Execution | None = None) -> bool:
        """Verify, execute and commit the next block. Return False if its height is already committed.

        If this node's own consensus engine has decided the block, the caller passes its ``execution``, and verification
        is skipped. If a check fails, the corresponding error is raised and nothing is changed. If a certified block
        executes to a different result than it states, this node disagrees with a quorum, and the ledger fails
        permanently.

        A commit that has started is completed even if the caller is canceled.
        """
        await self.persistence.wait_for_room()
        return await await_shared(start_shared_task(self._apply(bundle, execution), name="commit"))

    async def store_blobs(self, items: Iterable[bytes]) -> None:
        """Store blobs that were fetched from other nodes, without syncing.

        They become durable with the next commit, so a crash before that can lose them.
        """
        blobs = list(items)  # the write may be retried, which would find an iterator exhausted
        await self.persistence.wait_for_room()
        await self.persistence.write(lambda: self._world.put(blobs, durable=False))

    async def add(self, bundle: BlockBundle, links: ChainLinks) -> None:
        """Commit the next block without executing it. Do nothing if it is not the next block.

        This is for nodes that store blocks but keep no world state. The caller must have verified the block, and passes
        the resulting chain head as ``links``. It must also have stored the block's events and receipts, and its
        snapshot if a peer still has that. Raises BlobNotFound if the events or receipts are missing.
        """
        await self.persistence.wait_for_room()
        await await_shared(start_shared_task(self._add(bundle, links), name="commit"))

    async def _add(self, bundle: BlockBundle, links: ChainLinks) -> None:
        block = bundle.block
        async with self._commit_lock:
            if self.failure is not None:
                raise self.failure
            if links.height != self.chain.next_height:
                return
            self._check_stored(ref.blob_hash for ref in result_refs(block))
            await self.persistence.write(lambda: put_bundle(self._world, bundle))
            self.chain = self._with_scheduled_rekey(without_state(links))
            if block.snapshot_ref is not None:
                self._start_snapshot_task(block)
        self._notify_commit(bundle)

    def _check_stored(self, content_ids: Iterable[str]) -> None:
        """Raise BlobNotFound unless all of these blobs are stored."""
        if missing := self._world.missing(content_ids):
            raise BlobNotFound(missing[0])

    async def begin_at(self, chain: ChainState, bundle: BlockBundle) -> bool:
        """Jump ahead to a block whose snapshot was fetched from peers (state sync), skipping the blocks before it.

        ``chain`` is the chain at that block. Return False, and change nothing, if the jump would not skip any block.

        The caller has stored the block's results, its snapshot and the membership directories. One final transaction
        makes them durable and moves the start of the ledger, so a crash cannot leave a partial jump. Raises
        StateMismatch if the directories of ``chain`` do not extend this node's own, and BlobNotFound if a blob is
        missing.
        """
        await self.persistence.wait_for_room()
        return await await_shared(start_shared_task(self._begin_at(chain, bundle), name="begin-at-snapshot"))

    async def _begin_at(self, chain: ChainState, bundle: BlockBundle) -> bool:
        block, world = bundle.block, self._world
        async with self._history_lock, self._commit_lock:
            if self.failure is not None:
                raise self.failure
            if block.height <= self.chain.next_height:
                return False
            own_directories = self.chain.directories
            if chain.directories[: len(own_directories)] != own_directories:
                raise StateMismatch(
                    "do not match this node's membership directories", field="directories", value=len(own_directories)
                )
            directories = create_log_start(chain).directories
            needed = [*(ref.blob_hash for ref in result_refs(block)), *snapshot_blobs(block, world)]
            self._check_stored([*needed, *(item.content_hash for item in directories)])

            def write() -> None:
                with world.transaction():
                    for item in directories:
                        world.put_directory(DirectoryRow(item.epoch, item.content_hash, item.effective_height))
                    put_bundle(world, bundle)
                    world.put_snapshot(block.height)
                    world.set_facts(**{FIRST: block.height, BEGUN_AT: block.height})

            await self.persistence.write(write)
            # Update these without an await in between, because other tasks, such as the head announcer, read them
            # together.
            self.start_height = self.retention.first = block.height
            self.chain = self._with_scheduled_rekey(chain if self.executes else without_state(chain))
        self._notify_commit(bundle)
        return True

    async def rewrite(self, bundle: BlockBundle) -> None:
        """Store a damaged block again, possibly with another certificate. Do nothing if it is not in the ledger.

        The caller has verified the bundle, and has stored its execution results.
        """

        def write() -> None:
            row = self._row_at(bundle.block.height)
            if row is not None and row.block_hash == block_hash_of(bundle.block):
                with self._world.transaction():
                    self._world.delete([row.certificate_hash])
                    put_bundle(self._world, bundle)

        async with self._history_lock:
            await self.persistence.write(write)

    async def add_history(self, bundles: Sequence[BlockBundle]) -> None:
        """Backfill verified blocks, in ascending order, that end right before this node's first block.

        The caller has stored their execution results. Raises StateMismatch if the blocks are not adjacent to the first
        one, and BlobNotFound if a result is missing.
        """
        await self.persistence.wait_for_room()
        async with self._history_lock:
            if bundles[-1].block.height != self.first_height - 1:
                raise StateMismatch(
                    "the backfilled blocks must end right before this node's first block",
                    field="height",
                    value=self.first_height,
                )
            first = bundles[0].block.height
            self._check_stored(ref.blob_hash for bundle in bundles for ref in result_refs(bundle.block))

            def write() -> None:
                with self._world.transaction():
                    for bundle in bundles:
                        put_bundle(self._world, bundle)
                    self._world.set_facts(**{FIRST: first})

            await self.persistence.write(write)
            self.retention.first = first

    async def mark_vote_record(self, *, is_complete: bool, height: int) -> None:
        """Record durably whether the vote database holds everything that this validator has signed.

        A validator that may have lost votes marks it as incomplete, and recovers them from the other members. It then
        marks it as complete from ``height`` on. The next start reads the mark, so an interrupted recovery is repeated.
        """
        async with self._vote_marker_lock:
            await self.persistence.write(
                lambda: self._votes.mark(is_complete=is_complete, height=height), is_small=True
            )

    async def store_signed(self, *signed: SignedMessage) -> None:
        """Store this validator's votes and proposals durably, in one transaction. Send them only after this returns.

        Raises the ledger's failure if it has failed.
        """
        # If a vote overtook the marker of an incomplete record, a crash between them would leave it looking complete.
        async with self._vote_marker_lock:
            pass
        size = sum(len(item.message) for item in signed)
        await self.persistence.write(lambda: self._votes.put(*signed), is_small=size <= SMALL_MESSAGE_BYTES)

    async def store_revocation(self, statement: Revocation) -> None:
        """Store a key revocation durably."""
        await self.persistence.write(lambda: self._world.put_statement(REVOCATION, encode(statement)))

    async def store_revocations(self, statements: Sequence[Revocation]) -> None:
        """Store many key revocations durably, in one transaction."""

        def write() -> None:
            with self._world.transaction():
                for statement in statements:
                    self._world.put_statement(REVOCATION, encode(statement))

        await self.persistence.write(write)

    async def store_evidence(self, evidence: Equivocation) -> None:
        """Store evidence of equivocation (a validator has signed two conflicting messages) durably."""
        await self.persistence.write(lambda: self._world.put_statement(EVIDENCE, encode(evidence)))

    async def _apply(self, bundle: BlockBundle, execution: Execution | None) -> bool:
        async with self._commit_lock:
            if self.failure is not None:
                raise self.failure
            height = bundle.block.height
            if height <= self.chain.height:
                return False
            if height != self.chain.height + 1:
                raise StateMismatch("is not the next height", field="height", value=height)
            if execution is None or execution.chain.block_hash != self.chain.block_hash:
                chain = with_rekey(self.chain, bundle.batch.directory)
                if chain is not self.chain and self.is_replaced_by(chain.directories[-1].directory, height):
                    # A rekey is only for validators that have lost their keys. If a working validator accepted its own
                    # replacement, governance could create a second history of the world.
                    message = "replaces validators that have lost their keys, but this validator still has its key"
                    raise StateMismatch(message, field="batch.directory", value=height)
                execution = await self._replay(bundle)
            chain = self._with_scheduled_rekey(execution.chain_after(bundle.block))
            is_small = len(bundle.batch.actions) <= SMALL_BLOCK_ACTIONS and bundle.block.snapshot_ref is None
            self.failing_rules.record_block(bundle, execution)
            # A node that catches up must not take old calls for new ones, and a sped-up world is ahead of the clock.
            time_ms = min(bundle.block.timestamp_ms, unix_ms())
            self.fuel_peaks.record(self.chain.tree, execution.peak_fuel, time_ms=time_ms)
            await self.persistence.write(
                partial(self._store_block, bundle, execution, failures=self.failing_rules.encoded), is_small=is_small
            )
            receipts_size = len(execution.blobs.get(bundle.block.receipts_root, b""))
            self._cache_receipts(height, execution.receipts, size=receipts_size)
            self.chain = chain
            if bundle.block.snapshot_ref is not None:
                self._start_snapshot_task(bundle.block)
        self._notify_commit(bundle, measure_work(execution))
        return True

    def _store_block(self, bundle: BlockBundle, execution: Execution, *, failures: str) -> None:
        """Store an executed block. The failing rules share its transaction, so they cost no extra disk sync."""
        with self._world.transaction():
            put_bundle(self._world, bundle, execution=execution)
            if failures != self._stored_failures:
                self._world.set_facts(**{FAILING_RULES: failures})
        self._stored_failures = failures

    def _notify_commit(self, bundle: BlockBundle, work: Sequence[int] = ()) -> None:
        """Wake the tasks that wait for a height, and call the commit listeners."""
        self.head_work = work
        self._head_certificate = bundle.certificate
        self._height_changed.set()
        self._height_changed.clear()
        for listener in self._listeners:
            listener(bundle)

    async def _replay(self, bundle: BlockBundle) -> Execution:
        """Verify and execute the next block in a thread, and fail the ledger if this node cannot reproduce it."""
        try:
            return await asyncio.to_thread(replay_bundle, self.chain, bundle, verified=self._is_verified)
        except (ExecutionMismatch, SandboxFault) as error:
            # The certificate has already been verified. Either this node computes a different result than the quorum,
            # or its sandbox has failed and there is no result. In both cases it cannot continue.
            try:
                if isinstance(error, ExecutionMismatch):
                    error.remedy = await asyncio.to_thread(explain_mismatch, self.chain, bundle)
            finally:
                self.fail(error)
            raise
        except (MemoryError, RecursionError) as error:
            fault = exhaustion_error(error)
            self.fail(fault)
            raise fault from error

    # Snapshots

    def _start_snapshot_task(self, block: WorldBlock) -> None:
        if self._snapshot_task is not None and not self._snapshot_task.done():
            log.warning(
                "skipping the snapshot at height %d: the previous snapshot is still being written", block.height
            )
            return
        self._snapshot_task = asyncio.get_running_loop().create_task(self._record_snapshot(block), name="snapshot")

    async def _record_snapshot(self, block: WorldBlock) -> None:
        """Record a block's snapshot as complete, so that a restart can use it, and start deleting older data."""
        try:
            if not await asyncio.to_thread(has_snapshot, block, self._world):
                log.warning("the snapshot at height %d is incomplete", block.height)
                return
            await self.persistence.write(lambda: self._world.put_snapshot(block.height))
        except AgentWorldError as error:
            # The ledger has already been marked as failed, which notifies the waiting tasks.
            log.error("failed to write the snapshot at height %d: %s", block.height, error)  # noqa: TRY400
        else:
            if self._cleanup_task is None or self._cleanup_task.done():
                self._cleanup_task = asyncio.get_running_loop().create_task(self._clean_up(), name="remove-old")

    async def _clean_up(self) -> None:
        try:
            await self.retention.apply()
        except AgentWorldError as error:
            log.error("failed to remove old snapshots and blocks: %s", error)  # noqa: TRY400
