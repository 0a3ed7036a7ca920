"""Committed ledger of a node: what its data folder holds survives any crash.

A block is committed when one transaction has brought it with all that its execution gave to the disk. A start goes on
from the newest snapshot, so the time it takes follows the blocks behind that alone.

Once a write has failed for another reason than a full disk, nothing more is committed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from agentworld_client.events import EventKeys
from agentworld_client.json_format import lazy_events_document
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.codec import array_head, decode, encode
from agentworld_core.consensus.events import LockedValue
from agentworld_core.consensus.status import WriteProblem
from agentworld_core.errors import (
    AgentWorldError,
    NonceUsed,
    NotFound,
    StateMismatch,
    Unsupported,
)
from agentworld_core.ledger.block import Execution
from agentworld_core.ledger.chain import ChainLinks, ChainState, with_rekey, without_state
from agentworld_core.ledger.errors import ExecutionMismatch
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.ledger.journal import iter_events
from agentworld_core.ledger.validate import Verified, replay_bundle
from agentworld_core.messages import (
    BlockBundle,
    Blocks,
    CommitCertificate,
    Directory,
    Equivocation,
    Genesis,
    ProposalBody,
    Receipt,
    Revocation,
    Vote,
    WorldBlock,
    WorldEvent,
)
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.loading import warm_up
from agentworld_core.world.modules.sandbox import Sandbox, SandboxFault
from agentworld_core.world.state import StateDraft
from agentworld_node.ledger.action_counts import ActionCounts
from agentworld_node.ledger.blocks import (
    BEGUN_AT,
    BUNDLE_HEAD,
    FIRST,
    GENESIS,
    decode_bundle,
    decode_receipts,
    has_snapshot,
    parts_of,
    put_bundle,
    read_block,
    results_of,
    row_of,
    snapshot_blobs,
)
from agentworld_node.ledger.data_dir import DataFolder
from agentworld_node.ledger.persistence import Persistence
from agentworld_node.ledger.records import EVIDENCE, REVOCATION, signed_proposal, signed_vote, start_behind, votes_above
from agentworld_node.ledger.recovery import Recovery
from agentworld_node.ledger.retention import Retention
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.votes_file import SignedMessage
from agentworld_node.storage.world_file import BlobEntry, BlockRow, DirectoryRow
from agentworld_node.util.aio import start_shared_task

log = logging.getLogger(__name__)

RECEIPT_BLOCKS_KEPT = 64
# The encoded size of the cached receipts. Clients choose which blocks are cached, and one can have 8 MiB of results.
RECEIPT_BYTES_KEPT = 4 * 1024 * 1024
SMALL_BLOCK = 64
"""Actions of a block that is written within a few milliseconds."""
SMALL_MESSAGE = 64 * 1024
"""Bytes of a vote with the block that it is about, of which the same is true."""

_LIST_OF_BLOCKS = encode(Blocks(()))[:-1]


class Ledger:
    """The chain of one world on disk. Queries may come from any thread, all else from one event loop."""

    def __init__(
        self,
        *,
        genesis: Genesis,
        folder: DataFolder,
        files: FileSystem,
        recovery: Recovery,
        chain: ChainState,
        is_verified: Verified,
    ):
        self.genesis = genesis
        self.genesis_hash = genesis_hash(genesis)
        self.chain = chain
        self.executes = True
        """Otherwise it has no state: it takes blocks by ``add``, with all that others have computed."""
        self._world = folder.world
        self._action_counts = ActionCounts(folder.world.count_actions, lambda: self.first_height)
        self._votes = folder.votes
        self.begun_at = int(folder.world.fact(BEGUN_AT) or 1)
        """The height of the block that this ledger began with; it has not executed those before it."""
        self._receipts: OrderedDict[int, tuple[Receipt, ...]] = OrderedDict()
        self._receipt_sizes: dict[int, int] = {}
        self._recent: dict[str, Receipt] = {}
        self._head_certificate: CommitCertificate | None = None
        self.revocations = recovery.revocations
        self.evidence = recovery.evidence
        self.durable_votes = votes_above(folder.votes, chain.height)
        self.vote_record = folder.votes.record()
        self.voted_on = folder.votes.highest
        """The greatest height that this node had voted on; without the blocks before it, it must not vote."""
        self._is_verified = is_verified
        self._applying = asyncio.Lock()
        self._marking = asyncio.Lock()
        self._past = asyncio.Lock()  # held while blocks before the first one come, or the first ones go
        self._grown = asyncio.Event()
        self._listeners: list[Callable[[BlockBundle], None]] = []
        self.on_damaged: Callable[[str], object] = lambda _content_hash: None
        """Called, in any thread, with the content id of a blob that should be here and cannot be read."""
        self._snapshot: asyncio.Task[None] | None = None
        self._removal: asyncio.Task[None] | None = None  # of what is old; it may wait for answers of other nodes
        self.persistence = Persistence(folder, files)
        folder.world.on_damaged = self.fail  # the next start keeps what can be read
        self._renewal: tuple[int, Directory] | None = None
        self.is_replaced_by: Callable[[Directory, int], bool] = lambda _directory, _height: False
        """Whether a directory puts others in the place of this node, which can vote at a height."""
        self.retention = Retention(
            folder.world,
            self.persistence,
            interval=genesis.parameters.snapshot_interval,
            committing=self._applying,
            past=self._past,
        )

    @classmethod
    def open(
        cls,
        folder: Path,
        genesis: Genesis,
        *,
        sandbox: Sandbox | None = None,
        files: FileSystem = LOCAL_FILES,
        is_verified: Verified = lambda _envelope_id: False,
        executes: bool = True,
        progress: StartupProgress | None = None,
    ) -> Ledger:
        """Opens the ledger of a data folder, executing again what came after the last snapshot.

        ``sandbox`` runs the modules of the world: SandboxFault is raised when there are some and it does not.
        ``is_verified`` says of which signed actions the signature need not be checked again.
        Raises what opening a data folder raises, HistoryMissing when there is nothing to begin with, and StorageFull
        when there is no room for what must be written again.
        """
        expected = genesis_hash(genesis)
        progress = progress or StartupProgress()
        opened = DataFolder.open(folder, genesis_hash=expected, files=files, progress=progress)
        try:
            world = opened.world
            progress.report("loading the latest snapshot")
            recovery = Recovery(genesis, world, sandbox=sandbox)
            chain = recovery.start_chain() if executes else recovery.chain_without_state()
            first, tip = chain.height, world.tip()
            block_count = 0 if tip is None else tip.height - first
            for bundle, execution in recovery.replay(chain) if executes else ():
                progress.report("replaying the blocks after the snapshot", bundle.block.height - first, block_count)
                # What a disk has lost of these is stored again.
                if world.missing_or_corrupt(execution.blobs):
                    put_bundle(world, bundle, execution=execution)
                if has_snapshot(bundle.block, world):
                    world.put_snapshot(bundle.block.height)  # the node has ended before it had noted that
                chain = execution.chain_after(bundle.block)
            progress.report("preparing modules and the network")
            if sandbox is not None:
                warm_up(chain.tree, sandbox)
            if world.fact(GENESIS) is None or not world.has(expected):
                with world.transaction():
                    world.put([encode(genesis)])  # so that a data folder alone is enough to execute its blocks again
                    world.note(**{GENESIS: expected})
            ledger = cls(
                genesis=genesis, folder=opened, files=files, recovery=recovery, chain=chain, is_verified=is_verified
            )
            ledger.executes = executes
            return ledger
        except BaseException:
            opened.close()
            raise

    def renew_validators(self, height: int, directory: Directory) -> None:
        """Lets this directory, which governance has signed, govern the block after a height once that is the head."""
        self._renewal = (height, directory)
        self.chain = self._renewed(self.chain)

    def _renewed(self, chain: ChainState) -> ChainState:
        return with_rekey(chain, self._renewal[1]) if self._renewal and chain.height == self._renewal[0] else chain

    @property
    def height(self) -> int:
        """The height of the newest committed block, 0 before the first."""
        return self.chain.height

    @property
    def first_height(self) -> int:
        """The height of the first block that this node has, 1 before it has any."""
        return self.retention.first

    def limit_blobs(self, max_bytes: int) -> None:
        """Makes the ledger full when the world file reaches this size; 0 means no limit.

        A full ledger still commits what a quorum has decided; it is for others to give it no new work.
        """
        self.persistence.max_bytes = max_bytes
        self.persistence.found_room()

    async def settle(self) -> None:
        """Returns when no commit and no snapshot is being written, and nothing old is being removed."""
        async with self._applying:
            pass
        if self._snapshot is not None:
            await asyncio.wait([self._snapshot])
        if self._removal is not None:
            await asyncio.wait([self._removal])

    def close(self) -> None:
        """Closes the data folder; what was acknowledged is durable already."""
        for task in (self._snapshot, self._removal):
            if task is not None:
                task.cancel()
        self.persistence.close()

    @property
    def full(self) -> bool:
        """True while the disk or the blobs take nothing more."""
        return self.persistence.full

    @property
    def write_problem(self) -> WriteProblem | None:
        """The reason why the ledger accepts no new work for now, or None if it does."""
        return self.persistence.write_problem

    @property
    def failure(self) -> AgentWorldError | None:
        """The reason why the ledger cannot go on, None while it can."""
        return self.persistence.failure

    def fail(self, error: AgentWorldError) -> None:
        """Notes that the ledger cannot go on, and wakes the tasks that wait for that; the first reason stays."""
        self.persistence.fail(error)

    async def broken(self) -> AgentWorldError:
        """Returns the reason once the ledger cannot go on."""
        return await self.persistence.broken()

    def on_commit(self, listener: Callable[[BlockBundle], None]) -> None:
        """Calls the listener after every commit, in order of height."""
        self._listeners.append(listener)

    async def wait_height(self, height: int, *, seconds: float) -> bool:
        """Waits until a height is committed; False when the time is over first."""
        try:
            async with asyncio.timeout(seconds):
                while self.chain.height < height:
                    await self._grown.wait()
        except TimeoutError:
            return False
        return True

    # Queries

    def directory_at(self, height: int) -> Directory:
        """Returns the directory that governs a height, of those that are settled."""
        return self.chain.directory_at(height)

    def block(self, height: int) -> WorldBlock | None:
        """Returns the block of a height without the cost of decoding its batch, None when it is not committed here."""
        entry = self._entry(height)
        return None if entry is None else decode(WorldBlock, self._own_blob(entry.block_hash), limit=MAX_BLOB_BYTES)

    def bundle(self, height: int) -> BlockBundle | None:
        """Returns the block of a height with its batch and certificate, None when this node has not committed it.

        Raises NotFound for a height before the first block here.
        """
        self._check_held(height)
        parts = self._parts(height)
        return None if parts is None else decode_bundle(*parts)

    def encoded_blocks(self, start: int, *, limit: int, max_bytes: int) -> bytes:
        """Returns encoded ``Blocks`` from a height on: at most ``limit``, about ``max_bytes``, but at least one.

        Equal to encoding the bundles, without decoding what is stored in its one encoding already. Raises NotFound for
        a height before the first block here.
        """
        self._check_held(start)
        found: list[bytes] = []
        size = 0
        rows = list(self._world.blocks(start, min(start + limit, self.chain.height + 1)))
        blobs = self._world.get_each(blob_hash for row in rows for blob_hash in row[1:4])
        for row, *parts in zip(rows, blobs, blobs, blobs, strict=True):
            bundle = b"".join(filter(None, parts) if all(parts) else self._own_blobs(row[1:4]))
            size += len(bundle)
            if found and size > max_bytes:
                break
            found.append(BUNDLE_HEAD + bundle)
        return _LIST_OF_BLOCKS + array_head(len(found)) + b"".join(found)

    def snapshot_blocks(self) -> Iterator[WorldBlock]:
        """Yields the blocks that have a snapshot, the newest first, whether it is here or not."""
        interval = self.genesis.parameters.snapshot_interval
        newest = self.height - self.height % interval
        return filter(None, map(self.block, range(newest, self.first_height - 1, -interval)))

    def count_actions(self) -> int:
        """Return the number of actions in the blocks that this node has."""
        return self._action_counts.between(self.first_height, self.height + 1)[0]

    def height_of(self, block_hash: str) -> int | None:
        """Returns the height of a committed block, None when there is no such block."""
        entry = row_of(self._world, block_hash)
        return None if entry is None or entry.height > self.chain.height else entry.height

    def block_hash(self, height: int) -> str | None:
        """Returns the hash of the block that this node has committed at a height, also of one that it has no more."""
        entry = self._world.block_at(height) if height <= self.chain.height else None
        return None if entry is None else entry.block_hash

    def certificate(self, height: int) -> CommitCertificate | None:
        """Returns the certificate of a committed height."""
        # The head is announced after each commit, which would otherwise read and decompress its whole block again.
        if self._head_certificate is not None and self._head_certificate.height == height:
            return self._head_certificate
        parts = self._parts(height)
        return None if parts is None else decode(CommitCertificate, parts[2], limit=MAX_BLOB_BYTES)

    def directory(self, epoch: int | None) -> Directory | None:
        """Returns a directory epoch that the ledger holds, the latest for None."""
        if epoch is None:
            return self.chain.directories[-1].directory
        return next((item.directory for item in self.chain.directories if item.directory.epoch == epoch), None)

    def committed(self, action_ids: Sequence[str]) -> set[str]:
        """Returns those of the actions that are committed here, at a small part of what asking for each would cost."""
        found = self._world.locate_actions(action_ids)
        # Rows below the first height are being deleted, and ``receipt`` no longer returns them either.
        first, last = self.first_height, self.chain.height
        return {action_id for action_id, (height, _) in found.items() if first <= height <= last}

    def is_recent(self, action_id: str) -> bool:
        """Return whether an action is known to be committed without reading the disk. False proves nothing."""
        return action_id in self._recent

    def receipt(self, action_id: str) -> Receipt | None:
        """Returns the receipt of a committed action."""
        recent = self._recent.get(action_id)
        if recent is not None:
            return recent
        found = self._world.locate_actions([action_id]).get(action_id)
        if found is None or not self.first_height <= found[0] <= self.chain.height:
            return None
        height, position = found
        receipts = self._receipts.get(height)
        if receipts is None:
            block = self.block(height)
            if block is None:
                return None
            encoded = self._own_blob(block.receipts_root)
            receipts = decode_receipts(encoded)
            self._remember_receipts(height, receipts, size=len(encoded))
        return receipts[position]

    def check_executes(self) -> None:
        """Raises Unsupported where there is no state."""
        if not self.executes:
            raise Unsupported("this node only stores blocks, and has no state", remedy="ask a gateway or a validator")

    def blob(self, content_hash: str) -> bytes:
        """Returns the bytes of a content id; raises BlobNotFound or BlobCorrupt."""
        try:
            return self._world.get(content_hash)
        except BlobCorrupt:
            self.on_damaged(content_hash)
            raise
        except BlobNotFound:
            code = self.module_code(content_hash)
            if code is None:
                raise
            return code

    def each_blob(self, content_ids: Sequence[str]) -> Iterator[bytes | None]:
        """Yields the same for any number of content ids in order, None where ``blob`` raises."""

        def one(content_hash: str) -> bytes | None:
            try:
                return self.blob(content_hash)
            except (BlobNotFound, BlobCorrupt):
                return None

        for content_hash, data in zip(content_ids, self._world.get_each(content_ids), strict=True):
            yield one(content_hash) if data is None else data

    def module_code(self, content_hash: str) -> bytes | None:
        """Returns the code of a module, which is no blob of its own but part of the state; None when that lacks it."""
        return read_artifact(StateDraft(self.chain.tree), content_hash)

    def _own_blob(self, content_hash: str) -> bytes:
        """Returns a blob that a committed block refers to, so that it is damaged also when there is none."""
        try:
            return self._world.get(content_hash)
        except (BlobNotFound, BlobCorrupt):
            self.on_damaged(content_hash)
            raise

    def _own_blobs(self, content_ids: Sequence[str]) -> list[bytes]:
        found = zip(content_ids, self._world.get_each(content_ids), strict=True)
        return [self._own_blob(content_hash) if data is None else data for content_hash, data in found]

    def unreadable(self, heights: Iterable[int]) -> list[str]:
        """Returns the content ids of what these blocks and their retained snapshots should have here, and have not.

        It reads all of it. What a block or a manifest names is known only when that is here.
        """
        found = []
        for height in heights:
            needed = self._needed_at(height)
            lost = self._world.missing_or_corrupt(needed)
            # What was removed meanwhile is not lost.
            if lost and self._needed_at(height) == needed:
                found += lost
        return found

    def _needed_at(self, height: int) -> list[str]:
        row = self._entry(height)
        if row is None:
            return []
        hashes = [row.block_hash, row.batch_hash, row.certificate_hash]
        if height == self.first_height:
            hashes += [self.genesis_hash, *(item.hash for item in self._world.directories())]
        if self._world.missing_or_corrupt(hashes[:1]):
            return hashes
        block = read_block(self._world, row)
        hashes += [link.blob_hash for link in results_of(block)]
        if height in self._world.snapshots():
            hashes += snapshot_blobs(block, self._world)
        return hashes

    def lacking(self, content_ids: Iterable[str]) -> list[str]:
        """Returns those of the blobs, each once, that are not here whole: it reads all."""
        return self._world.missing_or_corrupt(content_ids)

    def blobs(self) -> Iterator[BlobEntry]:
        """Yields what is known of every blob that is here, in the order of their content ids."""
        return self._world.blobs()

    def blobs_at(self, height: int) -> list[str]:
        """Returns the content ids of a committed block, which comes first, and of all that came with it."""
        row = self._entry(height)
        if row is None:
            raise StateMismatch("is not committed here", field="height", value=height)
        block = read_block(self._world, row)
        found = [link.blob_hash for link in parts_of(row, block)]
        if block.snapshot_ref is not None and self.has_blob(block.snapshot_ref):
            found += snapshot_blobs(block, self._world)
        if block.directory_change is not None:
            found += [item.hash for item in self._world.directories() if item.epoch == block.directory_change.epoch]
        return found

    def ids_at(self, height: int) -> tuple[str, str]:
        """Returns the content ids of a committed block that is here, and of its certificate."""
        entry = self._entry(height)
        if entry is None:
            raise NotFound("is not committed here", field="height", value=height)
        return entry.block_hash, entry.certificate_hash

    def has_blob(self, content_hash: str) -> bool:
        """True when something is stored under a content id."""
        return self._world.has(content_hash)

    def block_events(self, height: int) -> dict[str, Any]:
        """Returns a committed block with its events, as JSON for followers."""
        block = self.lazy_block_events(height)
        return block | {"events": list(block["events"])}

    def lazy_block_events(self, height: int) -> dict[str, Any]:
        """Return ``block_events`` with an iterator as ``events``, which reads and decodes them as it advances."""
        bundle = self.bundle(height)
        if bundle is None:
            raise NotFound("is not committed here", field="height", value=height)
        receipts = self._receipts.get(height)
        if receipts is None:
            receipts = decode_receipts(self._own_blob(bundle.block.receipts_root))
        return lazy_events_document(bundle, iter_events(bundle.block.segments, self._own_blob), receipts)

    def heights_with(self, keys: EventKeys, start: int, end: int, *, limit: int) -> list[int]:
        """Returns the first blocks of a span that may have such events, without reading any."""
        found = self._world.heights_with(keys, start, end, limit=limit)
        self._check_held(start)  # else some may have been removed meanwhile
        return found

    def index_events(self, notes: Sequence[tuple[int, EventKeys]]) -> None:
        """Notes by what events are found in blocks that lack this, if the disk takes it."""
        if notes and not self.write_problem and self.failure is None:
            with suppress(AgentWorldError), self._world.without_waiting():
                self._world.index_events(notes)

    def timeline(self, first: int, last: int, *, buckets: int) -> list[dict[str, int]]:
        """Returns committed blocks in spans of equal length: the first height, its time, actions and refusals."""
        found = list[dict[str, int]]()
        length = max(1, -(-(last - first + 1) // buckets))
        for start in range(first, last + 1, length):
            entry = self._world.block_at(start)
            actions, refusals = self._action_counts.between(start, min(start + length, last + 1))
            if entry is not None:  # else it has just been removed
                found.append({"height": start, "time_ms": entry.time_ms, "actions": actions, "refusals": refusals})
        return found

    def journal(self, height: int) -> tuple[WorldBlock, tuple[WorldEvent, ...]]:
        """Returns a committed block and its events."""
        block, events = self.lazy_journal(height)
        return block, tuple(events)

    def lazy_journal(self, height: int) -> tuple[WorldBlock, Iterator[WorldEvent]]:
        """Return a committed block and an iterator that reads and decodes its events as it advances."""
        self._check_held(height)
        block = self.block(height)
        if block is None:
            raise NotFound("is not committed here", field="height", value=height)
        return block, iter_events(block.segments, self._own_blob)

    def _check_held(self, height: int) -> None:
        if 0 < height < self.first_height:
            raise NotFound(
                f"this node has the blocks from height {self.first_height} on",
                field="height",
                value=height,
                remedy="ask a node that stores the whole history",
            )

    def _parts(self, height: int) -> tuple[bytes, bytes, bytes] | None:
        """Returns the encoded block, batch and certificate of a committed height."""
        entry = self._entry(height)
        if entry is None:
            return None
        block, batch, certificate = self._own_blobs(entry[1:4])
        return block, batch, certificate

    def _entry(self, height: int) -> BlockRow | None:
        return self._world.block_at(height) if self.first_height <= height <= self.chain.height else None

    def _remember_receipts(self, height: int, receipts: tuple[Receipt, ...], *, size: int) -> None:
        self._receipts[height] = receipts
        self._receipt_sizes[height] = size
        # An action that is refused because it was executed before has a second receipt; the first one counts.
        self._recent.update({item.action_id: item for item in receipts if item.code != NonceUsed.code})
        while len(self._receipts) > RECEIPT_BLOCKS_KEPT or (
            len(self._receipts) > 1 and sum(self._receipt_sizes.values()) > RECEIPT_BYTES_KEPT
        ):
            oldest_height, oldest_receipts = self._receipts.popitem(last=False)
            del self._receipt_sizes[oldest_height]
            for item in oldest_receipts:
                self._recent.pop(item.action_id, None)

    # Commits

    async def apply(self, bundle: BlockBundle, *, execution: Execution | None = None) -> bool:
        """Commits the next block; False when this node has the height already.

        Everything about the block and its certificate is checked, unless the caller hands in the execution of a block
        that its own consensus engine has decided. Raises typed errors and changes nothing when a check fails. When a
        certified block does not execute to what it says, this node and a quorum disagree, and the ledger fails.
        A commit that has begun is finished also when the caller is cancelled.
        """
        return await asyncio.shield(start_shared_task(self._apply(bundle, execution), name="commit"))

    async def store_blobs(self, items: Iterable[bytes]) -> None:
        """Stores blobs that others have given; a crash may take them before something that needs them is committed."""
        blobs = list(items)  # which may be written more than once
        await self.persistence.write(lambda: self._world.put(blobs, durable=False))

    async def add(self, bundle: BlockBundle, links: ChainLinks) -> None:
        """Commits the next block without executing it.

        The block has been checked, which gave ``links``, and all that belongs to it has been stored, but for a snapshot
        that nobody retains any more.
        """
        await asyncio.shield(start_shared_task(self._add(bundle, links), name="commit"))

    async def _add(self, bundle: BlockBundle, links: ChainLinks) -> None:
        block = bundle.block
        async with self._applying:
            if self.failure is not None:
                raise self.failure
            if links.height != self.chain.next_height:
                return
            self._check_stored(link.blob_hash for link in results_of(block))
            await self.persistence.write(lambda: put_bundle(self._world, bundle))
            self.chain = self._renewed(without_state(links))
            if block.snapshot_ref is not None:
                self._begin_snapshot(block)
        self._tell(bundle)

    def _check_stored(self, content_ids: Iterable[str]) -> None:
        """Raises BlobNotFound unless all that was stored before a block is here."""
        if missing := self._world.lacking(content_ids):
            raise BlobNotFound(missing[0])

    async def begin_at(self, chain: ChainState, bundle: BlockBundle) -> bool:
        """Begins, or begins again, with a block whose snapshot gives this chain; False when it leads no further.

        All blobs of the block, of its snapshot and of the directories have been stored. The record of the block is what
        makes the ledger begin there, and is written when all else is durable. Raises StateMismatch when the directories
        of this node are not among those of the chain.
        """
        return await asyncio.shield(start_shared_task(self._begin_at(chain, bundle), name="begin-at-snapshot"))

    async def _begin_at(self, chain: ChainState, bundle: BlockBundle) -> bool:
        block, world = bundle.block, self._world
        async with self._past, self._applying:
            if self.failure is not None:
                raise self.failure
            if block.height <= self.chain.next_height:
                return False
            known = self.chain.directories
            if chain.directories[: len(known)] != known:
                raise StateMismatch("are not those of this node", field="directories", value=len(known))
            directories = start_behind(chain).directories
            needed = [*(link.blob_hash for link in results_of(block)), *snapshot_blobs(block, world)]
            self._check_stored([*needed, *(item.content_hash for item in directories)])

            def write() -> None:
                with world.transaction():
                    for item in directories:
                        world.put_directory(DirectoryRow(item.epoch, item.content_hash, item.effective_height))
                    put_bundle(world, bundle)
                    world.put_snapshot(block.height)
                    world.note(**{FIRST: block.height, BEGUN_AT: block.height})

            await self.persistence.write(write)
            # In one step with the chain: others, such as who announces the head, read meanwhile.
            self.begun_at = self.retention.first = block.height
            self.chain = self._renewed(chain if self.executes else without_state(chain))
        self._tell(bundle)
        return True

    async def add_history(self, bundles: Sequence[BlockBundle]) -> None:
        """Stores proven blocks, in order, that come right before the first one here; their results have been stored."""
        async with self._past:
            if bundles[-1].block.height != self.first_height - 1:
                raise StateMismatch("is not the height before the first one", field="height", value=self.first_height)
            first = bundles[0].block.height
            self._check_stored(link.blob_hash for bundle in bundles for link in results_of(bundle.block))

            def write() -> None:
                with self._world.transaction():
                    for bundle in bundles:
                        put_bundle(self._world, bundle)
                    self._world.note(**{FIRST: first})

            await self.persistence.write(write)
            self.retention.first = first

    async def store_vote(self, vote: Vote, lock: LockedValue | None) -> None:
        """Makes a signed vote durable, with the lock it stands on; only then may it be sent."""
        await self._store_signed(signed_vote(vote, lock))

    async def store_proposal(self, body: ProposalBody) -> None:
        """Makes a signed proposal durable; only then may it be sent."""
        await self._store_signed(signed_proposal(body))

    async def mark_vote_record(self, *, is_complete: bool, height: int) -> None:
        """Store the outcome of the vote recovery for the next start."""
        async with self._marking:
            await self.persistence.write(
                lambda: self._votes.mark(is_complete=is_complete, height=height), is_small=True
            )

    async def _store_signed(self, signed: SignedMessage) -> None:
        # If a vote overtook the marker of an incomplete record, a crash between them would leave it looking complete.
        async with self._marking:
            pass
        await self.persistence.write(lambda: self._votes.put(signed), is_small=len(signed.message) <= SMALL_MESSAGE)

    async def store_revocation(self, statement: Revocation) -> None:
        """Makes a revocation statement durable."""
        await self.persistence.write(lambda: self._world.put_statement(REVOCATION, encode(statement)))

    async def store_evidence(self, evidence: Equivocation) -> None:
        """Makes a proof that a validator voted twice durable."""
        await self.persistence.write(lambda: self._world.put_statement(EVIDENCE, encode(evidence)))

    async def _apply(self, bundle: BlockBundle, execution: Execution | None) -> bool:
        async with self._applying:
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
                    # It would let governance make a second history of a world whose validators are there.
                    says = "replaces validators that have lost their keys, and this one has not"
                    raise StateMismatch(says, field="batch.directory", value=height)
                execution = await self._replay(bundle)
            chain = self._renewed(execution.chain_after(bundle.block))
            is_small = len(bundle.batch.actions) <= SMALL_BLOCK and bundle.block.snapshot_ref is None
            await self.persistence.write(
                partial(put_bundle, self._world, bundle, execution=execution), is_small=is_small
            )
            receipts_size = len(execution.blobs.get(bundle.block.receipts_root, b""))
            self._remember_receipts(height, execution.receipts, size=receipts_size)
            self.chain = chain
            if bundle.block.snapshot_ref is not None:
                self._begin_snapshot(bundle.block)
        self._tell(bundle)
        return True

    def _tell(self, bundle: BlockBundle) -> None:
        self._head_certificate = bundle.certificate
        self._grown.set()
        self._grown.clear()
        for listener in self._listeners:
            listener(bundle)

    async def _replay(self, bundle: BlockBundle) -> Execution:
        try:
            return await asyncio.to_thread(replay_bundle, self.chain, bundle, verified=self._is_verified)
        except (ExecutionMismatch, SandboxFault) as error:
            # The certificate has been checked before. So either the quorum says otherwise, and this node is wrong, or
            # nothing is known about the block, and without its result this node cannot go on.
            self.fail(error)
            raise

    # Snapshots

    def _begin_snapshot(self, block: WorldBlock) -> None:
        if self._snapshot is not None and not self._snapshot.done():
            log.warning("the snapshot of height %d is left out: the one before is still being written", block.height)
            return
        self._snapshot = asyncio.get_running_loop().create_task(self._write_snapshot(block), name="snapshot")

    async def _write_snapshot(self, block: WorldBlock) -> None:
        """Notes that a snapshot is here whole, so that a restart begins with it, and removes what it makes needless."""
        try:
            if not await asyncio.to_thread(has_snapshot, block, self._world):
                log.warning("the snapshot of height %d is not here whole", block.height)
                return
            await self.persistence.write(lambda: self._world.put_snapshot(block.height))
        except AgentWorldError as error:
            # The ledger has failed, and the tasks that wait for that hear of it.
            log.error("the snapshot of height %d failed: %s", block.height, error)  # noqa: TRY400
        else:
            if self._removal is None or self._removal.done():
                self._removal = asyncio.get_running_loop().create_task(self._remove_old(), name="remove-old")

    async def _remove_old(self) -> None:
        try:
            await self.retention.apply()
        except AgentWorldError as error:
            log.error("old snapshots and blocks cannot be removed: %s", error)  # noqa: TRY400
