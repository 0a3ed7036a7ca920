"""Backfill the blocks below a node's first height, and proxy client requests for these blocks.

A ledger starts above block 1 if the node joined from a snapshot, or has deleted or pruned old blocks. In this module,
an *old block* is a block below the ledger's first height.

The backfill fetches old blocks in descending order, as far back as the node's retention policy requires. Each block is
verified against the parent hash in its successor, so it does not have to be executed. Old blocks that a client requests
are fetched from peers or the bucket, verified by their commit certificates, and not stored.

The backfill pauses before it takes the space that new blocks need.

A ledger has no gaps, so the backfill waits at a block that is damaged in the bucket and that no peer has. Such damage
does not count as a failure of the bucket, which would suspend the reads of all other blocks.
"""

from __future__ import annotations

import asyncio
import logging
import math
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Any

from agentworld_client.bucket.layout import page_name
from agentworld_client.bucket.source import BucketSource
from agentworld_client.formats.json_format import lazy_events_document
from agentworld_client.nodes.status import BACKUP_DAMAGED
from agentworld_core.backoff import Backoff
from agentworld_core.blob_protocol import (
    MAX_BLOB_BYTES,
    MAX_BLOB_REQUEST_BYTES,
    MAX_BLOB_RESPONSE_BYTES,
    Contents,
    GetContents,
    check_contents,
)
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    AgentWorldError,
    Busy,
    HashMismatch,
    MalformedEncoding,
    NotAvailable,
    NotFound,
    StateMismatch,
)
from agentworld_core.ids import protocol
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.journal import iter_events
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.ledger.validate import check_standalone
from agentworld_core.messages import (
    BlockBundle,
    Blocks,
    GetBlocks,
    Receipt,
    WorldBlock,
    WorldEvent,
)
from agentworld_node.backup.bucket_state import BucketState
from agentworld_node.backup.pruned_history import PrunedHistory
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.ledger.blocks import decode_receipts, result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.persistence import NoHeadroom
from agentworld_node.network.interface import Peer, PeerUnavailable
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.sync.blobs import GET_CONTENT, BlobExchange
from agentworld_node.sync.block_sync import BLOCKS_PER_REQUEST, BYTES_PER_RESPONSE, GET_BLOCKS
from agentworld_node.sync.peer_requests import decode_request

log = logging.getLogger(__name__)


GET_RECEIPT = protocol("get_receipt")
RETRY_SECONDS = 10.0
MAX_RETRY_SECONDS = 60.0
# The limit on client requests that are proxied concurrently. Each may hold a blob of up to 64 MiB in memory.
MAX_CONCURRENT_CLIENT_REQUESTS = 8
# The backfill holds at most this many responses in memory, until it reaches the block that links them to the ledger.
MAX_RESPONSES_PER_BATCH = 8
# The limit on the events that one call of ``journals`` holds in memory, unless the first block alone has more.
MAX_JOURNAL_BYTES = 16 * 1024 * 1024


class _BucketDamaged(NotFound):
    """The bucket works, but an object of an old block is missing or damaged."""


@dataclass(eq=False, kw_only=True)
class HistoryFetcher:
    """Fetches the blocks that are older than the oldest one on this node, to store them or to answer clients.

    A node is missing such blocks if it has joined from a snapshot, or has deleted them. ``listed_peers`` returns the
    peers that are configured in the node's peers file.
    """

    ledger: Ledger
    content: BlobExchange
    listed_peers: Callable[[], Iterable[Peer]] = tuple
    bucket: BucketUploader | None = None
    pruned: PrunedHistory | None = None
    lowest_needed: Callable[[], int] = lambda: 1
    """Returns the lowest height that a storage node must have on disk."""
    retry_seconds: float = RETRY_SECONDS

    def __post_init__(self) -> None:
        self._seconds_per_block = 0.0  # since the last failure
        self._batch_size = BLOCKS_PER_REQUEST
        self._next_block_bytes = 0  # known only after that block has not fitted
        self.pause = ""
        """A message that says why the backfill has paused for lack of space, or an empty string."""
        # Whether the last snapshot interval of blocks is on disk, or the backfill can get no further for now.
        self._has_recent_blocks = False
        self._ledger_started = asyncio.Event()  # set whenever the ledger starts from a snapshot or from block 1
        self._client_slots = asyncio.Semaphore(MAX_CONCURRENT_CLIENT_REQUESTS)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start serving receipts to peers, and run the backfill in the task group."""
        self.content.requester.network.serve(GET_RECEIPT, self._serve_receipt)
        tasks.create_task(self._run(), name="history")

    def missing(self) -> str | None:
        """Return a message for the readiness check while recent blocks are still being backfilled, or else None.

        A node that has started from a snapshot does not have the blocks just before it. It needs them to be ready,
        because clients may ask for the receipts of actions that other nodes have just committed.
        """
        if self._has_recent_blocks or self.ledger.first_height == 1:
            return None
        return f"fetching the blocks before height {self.ledger.first_height}"

    @property
    def _bucket_state(self) -> BucketState:
        return BucketState(spec=None) if self.bucket is None else self.bucket.state

    @property
    def damage(self) -> str:
        """A message that names the object in the bucket at which the backfill waits, or an empty string."""
        return self._bucket_state.backfill_damage

    @property
    def blocks_left(self) -> int:
        """The number of old blocks that a storage node with a bucket has yet to fetch, and 0 on other nodes."""
        if self.bucket is None or not self.bucket.is_configured:
            return 0
        if self.ledger.height == 0:
            return self.bucket.settings.content.reached
        pruned_height = self.pruned.height if self.pruned is not None and self.lowest_needed() > 1 else 0
        return max(0, self.ledger.first_height - 1 - pruned_height)

    @property
    def time_left_ms(self) -> int:
        """The estimated time for ``blocks_left``, rounded up to minutes, or 0 while the backfill makes no progress."""
        return 60_000 * math.ceil(self.blocks_left * self._seconds_per_block / 60)

    # Requests on behalf of clients

    async def blocks(self, start: int, *, limit: int) -> tuple[BlockBundle, ...]:
        """Fetch between one and ``limit`` verified blocks from height ``start`` on, below the ledger's first height.

        Raises NotFound if no peer has them either.
        """
        async with self._client_slots:
            return await self._fetch_blocks(start, limit)

    async def block_events(self, height: int) -> dict[str, Any]:
        """Fetch a block below the ledger's first height, and return its JSON document with events and receipts.

        The result has the same format as that of ``Ledger.lazy_block_events``.
        """
        return (await self.with_events(await self.blocks(height, limit=1)))[0]

    async def with_events(self, bundles: Sequence[BlockBundle]) -> list[dict[str, Any]]:
        """Fetch the events and receipts of verified old blocks, and return their documents as in ``block_events``."""
        if not bundles:
            return []
        journal_ids = {bundle.block.journal_ref for bundle in bundles}
        result_ids = self.content.expect_results(bundle.block for bundle in bundles)
        async with self._client_slots:
            blobs = await self._fetch_blobs(blob_id for blob_id in result_ids if blob_id not in journal_ids)

        def build_document(bundle: BlockBundle) -> dict[str, Any]:
            receipts = decode_receipts(blobs[bundle.block.receipts_root])
            return lazy_events_document(bundle, iter_events(bundle.block.segments, blobs.__getitem__), receipts)

        return await asyncio.to_thread(lambda: list(map(build_document, bundles)))

    async def journals(self, start: int, *, limit: int) -> list[tuple[WorldBlock, Iterator[WorldEvent]]]:
        """Fetch between one and ``limit`` blocks below the ledger's first height, each paired with its events."""
        async with self._client_slots:
            blocks = [bundle.block for bundle in await self._fetch_blocks(start, limit)]
            totals = accumulate(sum(segment.size_bytes for segment in block.segments) for block in blocks)
            del blocks[max(1, bisect_right(list(totals), MAX_JOURNAL_BYTES)) :]
            blobs = await self._fetch_blobs(segment.content_hash for block in blocks for segment in block.segments)
        return [(block, iter_events(block.segments, blobs.__getitem__)) for block in blocks]

    async def snapshot(self, reference: str) -> dict[str, bytes]:
        """Fetch a snapshot from peers or the bucket, and return its manifest and chunks by content id.

        ``reference`` is the content id of the snapshot's manifest.
        """
        async with self._client_slots:
            blobs = await self._fetch_blobs([reference])
            chunks = load_manifest(reference, blobs.__getitem__).chunks
            return blobs | await self._fetch_blobs(chunk.content_hash for chunk in chunks)

    async def height_of(self, block_hash: str) -> int | None:
        """Return the height of the block with this hash, by fetching it from peers or the bucket; None if not found."""
        try:
            return decode(WorldBlock, await self.blob(block_hash), limit=MAX_BLOB_BYTES).height
        except NotFound, MalformedEncoding:
            return None

    async def receipt(self, action_id: str) -> Receipt | None:
        """Fetch and verify the receipt of an action that was committed below the ledger's first height.

        Returns None if no peer has such a receipt. Raises Busy if a peer that may have it has not answered.
        """

        async def verify_receipt(_peer_id: str, response: bytes) -> Receipt:
            receipt = decode(Receipt, response)
            if not 0 < receipt.height < self.ledger.first_height:
                raise NotFound("is not below this node's first block", field="height", value=receipt.height)
            (bundle,) = await self._fetch_blocks(receipt.height, 1)
            root = bundle.block.receipts_root
            block_receipts = decode_receipts((await self._fetch_blobs([root]))[root])
            if receipt.action_id != action_id or receipt not in block_receipts:
                raise StateMismatch(
                    "is not in the block that the receipt refers to", field="action_id", value=action_id
                )
            return receipt

        request = encode(GetContents(self.ledger.genesis.world_id, (action_id,), None))
        try:
            async with self._client_slots:
                return await self.content.requester.request(GET_RECEIPT, request, verify_receipt)
        except AgentWorldError as error:
            if (backfilled := self.ledger.receipt(action_id)) is not None:
                return backfilled  # its block has arrived in the meantime, so the answers of the peers were refused
            # A storage node that has every block that is not pruned does not wait for unresponsive peers: it reports
            # that there is no receipt.
            if error.retryable and not self._older_blocks_are_pruned():
                raise Busy(f"cannot determine yet whether an older block contains the action: {error}") from error
            log.debug("failed to fetch the receipt of %s from any peer: %s", action_id, error)
            return None

    async def _serve_receipt(self, _peer_id: str, payload: bytes) -> bytes:
        """Answer a peer's request with the receipt of the first requested action id, or raise NotFound."""
        request = decode_request(
            GetContents, payload, world_id=self.ledger.genesis.world_id, limit=MAX_BLOB_REQUEST_BYTES
        )
        receipt = next(filter(None, map(self.ledger.receipt, request.ids[:1])), None)
        if receipt is None:
            raise NotFound("receipt not found on this node", field="ids")
        return encode(receipt)

    async def blob(self, content_hash: str) -> bytes:
        """Fetch the blob with this content id from peers or the bucket, without storing it."""
        async with self._client_slots:
            return (await self._fetch_blobs([content_hash]))[content_hash]

    def _older_blocks_are_pruned(self) -> bool:
        """Return whether all blocks that are missing from this node's disk were pruned, and so are in the bucket.

        Returns False if the node has not pruned any block.
        """
        pruned_height = 0 if self.pruned is None else self.pruned.height
        return pruned_height > 0 and pruned_height == self.ledger.first_height - 1

    async def _fetch_blobs(self, content_ids: Iterable[str]) -> dict[str, bytes]:
        """Fetch blobs of old blocks by content id: from the bucket first if this node has pruned, then from peers."""
        if self.pruned is None or not self.pruned.height:
            return await self.content.fetch(content_ids)
        blobs, missing = dict[str, bytes](), list(content_ids)
        try:
            while missing and (batch := await self.pruned.blobs(missing)):
                blobs |= batch
                missing = [blob_id for blob_id in missing if blob_id not in batch]
        except BucketUnavailable as error:
            return blobs | await _try_peers(self.content.fetch(missing), error)
        try:
            return blobs | await self.content.fetch(missing)
        except PeerUnavailable as error:
            # The only node of a world has no peer to wait for, so a blob that the bucket does not have is missing.
            raise NotFound("not found on this node or in the bucket", field="content_id", value=missing[0]) from error

    async def _fetch_blocks(self, start: int, limit: int) -> tuple[BlockBundle, ...]:
        """Fetch between one and ``limit`` verified blocks from height ``start`` on, below the ledger's first height.

        Pruned blocks are requested from the bucket first, and all other blocks from peers first.
        """
        count = min(limit, self.ledger.first_height - start)
        if self.pruned is None or start > self.pruned.height:
            bundles = await self._fetch_blocks_from_peers(start, count)
            self.content.expect_results(bundle.block for bundle in bundles)
            return bundles
        try:
            return await self.pruned.blocks(start, limit=count)
        except BucketUnavailable as error:
            return await _try_peers(self._fetch_blocks_from_peers(start, count), error)

    async def _fetch_blocks_from_peers(self, start: int, count: int) -> tuple[BlockBundle, ...]:
        """Fetch up to ``count`` verified blocks from peers, and fall back to the bucket if no peer delivers them."""

        async def parse_response(_peer_id: str, response: bytes) -> tuple[BlockBundle, ...]:
            return await asyncio.to_thread(self._decode_blocks, response, start, count)

        async def read_blocks(source: BucketSource) -> tuple[BlockBundle, ...]:
            if bundles := await source.blocks(start, limit=count):
                return await asyncio.to_thread(self._verify_blocks, bundles, start, count)
            if (tip := await source.tip()) is not None and start <= tip.height:
                name, remedy = page_name(source.genesis_hash, start), "restore the object from a copy of the bucket"
                raise NotFound(f"does not list block {start}", field=name, remedy=remedy)
            return ()

        request = encode(GetBlocks(self.ledger.genesis.world_id, start, count))
        try:
            return await self.content.requester.request(GET_BLOCKS, request, parse_response)
        except AgentWorldError as error:
            if bundles := await self._read_bucket(read_blocks, start):
                return bundles
            if isinstance(error, NotFound):
                error.remedy = error.remedy or "after a restore, wait until the nodes have fetched the history"
            raise

    async def _read_bucket[T](self, read: Callable[[BucketSource], Awaitable[T]], height: int) -> T | None:
        """Return the result of ``read`` for a block, or None if no bucket answers. Raises _BucketDamaged."""
        errors = list[AgentWorldError]()

        async def attempt(source: BucketSource) -> T | None:
            try:
                return await read(source)
            except NotAvailable:
                raise
            except AgentWorldError as error:
                errors.append(error)
                return None

        result = None if self.bucket is None else await self.bucket.request(attempt, height=height)
        if errors and not result:
            raise _BucketDamaged(f"{BACKUP_DAMAGED}: {errors[-1]}") from errors[-1]
        return result

    def _decode_blocks(self, response: bytes, start: int, count: int) -> tuple[BlockBundle, ...]:
        return self._verify_blocks(decode(Blocks, response, limit=2 * BYTES_PER_RESPONSE).bundles, start, count)

    def _verify_blocks(self, bundles: tuple[BlockBundle, ...], start: int, count: int) -> tuple[BlockBundle, ...]:
        """Return the blocks after verifying that they have the requested heights and valid commit certificates."""
        if not bundles:
            raise NotFound("block not found on the peer", field="height", value=start)
        heights = [bundle.block.height for bundle in bundles]
        if heights != list(range(start, start + len(bundles))) or len(bundles) > count:
            raise StateMismatch("the peer returned different blocks than requested", field="height", value=start)
        for bundle in bundles:
            check_standalone(bundle, self.ledger.directory_at(bundle.block.height))
        return bundles

    # Retention and backfill of this node's ledger

    async def is_stored_elsewhere(self, first: int, last: int) -> bool:
        """Return whether a storage node has the blocks ``first`` to ``last``, so that this node may delete them.

        As proof, a connected node with the role ``storage`` must deliver the first and the last block by their hashes.
        A node that has both also has the blocks in between. Nodes without the role are not asked, because they may
        delete the blocks too.
        """
        block_hashes = {
            block_hash for block_hash in map(self.ledger.block_hash, (first, last)) if block_hash is not None
        }
        members = self.ledger.next_directory().members
        storage_peer_ids = {member.peer_id for member in members if "storage" in member.roles}
        if self.content.requester.network.peer_id in storage_peer_ids:
            # The membership directory still lists this node as a storage node, so other nodes rely on it. Two such
            # nodes could each find the blocks on the other, and then both delete them.
            return False
        storage_peer_ids |= {peer.peer_id for peer in self.listed_peers() if peer.stores}
        request = GetContents(self.ledger.genesis.world_id, tuple(sorted(block_hashes)), None)

        async def verify_response(peer_id: str, response: bytes) -> None:
            missing = (
                block_hashes - check_contents(request, decode(Contents, response, limit=MAX_BLOB_RESPONSE_BYTES)).keys()
            )
            if missing:
                # A node that has pruned the first block reads from its bucket only if it has none of the requested
                # blobs on disk, so ask for that block alone.
                second_request = GetContents(request.world_id, tuple(missing), None)
                await self.content.requester.request(
                    GET_CONTENT, encode(second_request), partial(_require_blob, second_request), peers=[peer_id]
                )

        peers = [peer_id for peer_id in self.content.requester.network.connected() if peer_id in storage_peer_ids]
        try:
            await self.content.requester.request(GET_CONTENT, encode(request), verify_response, peers=peers)
        except AgentWorldError as error:
            log.info(
                "not pruning the blocks from height %d onward: failed to fetch them from any node with the storage "
                "role: %s",
                first,
                error,
            )
            return False
        return True

    def committed(self, bundle: BlockBundle) -> None:
        """Handle a committed block. If the ledger has just jumped to this block's snapshot, restart the backfill."""
        if bundle.block.height == self.ledger.start_height:
            self._has_recent_blocks = False
            self._ledger_started.set()

    async def _run(self) -> None:
        while True:
            self._ledger_started.clear()
            await self.complete()
            # A storage node rechecks periodically, because it must backfill if pruning is disabled while it runs.
            with suppress(TimeoutError):
                async with asyncio.timeout(self.retry_seconds if self._must_recheck() else None):
                    await self._ledger_started.wait()

    def _must_recheck(self) -> bool:
        return self.ledger.retention.keeps_history and self.bucket is not None

    async def complete(self) -> None:
        """Backfill until the ledger has all the blocks that it must retain, retrying after errors.

        A node with the role ``storage`` retains every block, except for those that are pruned to the bucket. Other
        nodes retain only the last few snapshot intervals, one for each snapshot that they keep.
        """
        while not await self.ledger.wait_height(1, seconds=self.retry_seconds):
            pass
        backoff = Backoff(initial=self.retry_seconds, maximum=MAX_RETRY_SECONDS)
        retried_height = 0
        while True:
            bucket_state = self._bucket_state
            try:
                await self._backfill()
                break
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                if isinstance(error, _BucketDamaged):
                    self._batch_size = 1  # the later blocks of the batch may be intact
                    if retried_height != self.ledger.first_height:
                        retried_height = self.ledger.first_height
                        continue
                if not self.damage:
                    backoff.reset()
                self._note_failure(error, bucket_state)
            await asyncio.sleep(backoff.delay)
            backoff.increase()
        self._has_recent_blocks, self._bucket_state.backfill_damage, self.pause = True, "", ""

    def _note_failure(self, error: AgentWorldError, bucket_state: BucketState) -> None:
        self._has_recent_blocks, self._seconds_per_block = True, 0.0
        pause = f"paused fetching the blocks before height {self.ledger.first_height}, because {error}"
        was_paused, self.pause = self.pause, pause if isinstance(error, NoHeadroom) else ""
        if self.pause:
            log.log(logging.DEBUG if was_paused else logging.WARNING, "%s", pause)
        elif not isinstance(error, _BucketDamaged):
            log.info("failed to backfill the blocks before height %d, will retry: %s", self.ledger.first_height, error)
        elif str(error) != bucket_state.backfill_damage:
            bucket_state.backfill_damage = str(error)
            log.warning("cannot fetch the blocks before height %d, because %s", self.ledger.first_height, error)

    async def _backfill(self) -> None:
        """Fetch batches down to the target height, and measure the rate. Raises at the first failure."""
        clock = asyncio.get_running_loop().time
        started_at, start_height = clock(), self.ledger.first_height
        while self.ledger.first_height > (target_height := self._target_height()):
            batch_started_at = clock()
            self.ledger.persistence.check_headroom(self._next_block_bytes)
            if self.ledger.write_problem:
                raise Busy(str(self.ledger.write_problem))
            await self._backfill_batch(target_height)
            if (fetched := start_height - self.ledger.first_height) > 0:
                self._bucket_state.backfill_damage, self._seconds_per_block = "", (clock() - started_at) / fetched
                self.pause = ""
            if self._has_recent_blocks:
                # New blocks take priority over old ones. Sleep as long as this round took, so that the backfill uses at
                # most half of the time.
                await asyncio.sleep(clock() - batch_started_at)

    def _target_height(self) -> int:
        """Return the height down to which the backfill must fetch blocks now.

        This also records whether the node has the blocks of the last snapshot interval, which it needs to be ready.
        """
        height, interval = self.ledger.height, self.ledger.genesis.parameters.snapshot_interval
        if self.ledger.first_height <= height - interval:
            self._has_recent_blocks = True
        if self.ledger.retention.keeps_history:
            return 1 if self._has_only_replica() else self.lowest_needed()
        return max(1, height - self.ledger.retention.snapshots * interval)

    def _has_only_replica(self) -> bool:
        """Return whether the world was restored from another bucket, and its own has never said what is pruned."""
        if self.bucket is None or self.bucket.settings.content.restored is None or self.ledger.retention.archived:
            return False
        # A short outage must not start the download of a history that the node would prune.
        return self.bucket.ownership.is_bucket_lost

    async def _backfill_batch(self, lowest: int) -> None:
        """Fetch and store one batch of blocks directly below the ledger's first height, down to ``lowest`` at most.

        Raises an AgentWorldError if neither a peer nor the bucket delivers them.
        """
        end = self.ledger.first_height
        start = max(lowest, end - self._batch_size)
        bundles, responses = await self._fetch_blocks(start, end - start), 1
        while True:
            # Aim at half of the limit, so that somewhat larger blocks still fit.
            self._batch_size = min(BLOCKS_PER_REQUEST, len(bundles) * MAX_RESPONSES_PER_BATCH // (2 * responses))
            if len(bundles) == end - start:
                break
            if len(bundles) * MAX_RESPONSES_PER_BATCH < (end - start) * responses:
                return  # the blocks are too large for this batch, so retry with the smaller one
            bundles += await self._fetch_blocks(start + len(bundles), end - start - len(bundles))
            responses += 1
        await asyncio.to_thread(self._verify_hash_chain, bundles)
        if not await self._fits(bundles):
            return
        links = self.content.expect_results(bundle.block for bundle in bundles)
        try:
            await self.content.store(links, self.ledger)
        except AgentWorldError:
            await self._find_damaged_result(bundles)
            raise
        await self.ledger.add_history(bundles)

    async def _fits(self, bundles: Sequence[BlockBundle]) -> bool:
        """Return whether a batch leaves room for new blocks. If not, the next one is smaller or has to wait."""
        size = await asyncio.to_thread(lambda: sum(map(_estimate_size, bundles)))
        try:
            self.ledger.persistence.check_headroom(size)
        except NoHeadroom:
            self._batch_size = max(1, len(bundles) // 2)
            self._next_block_bytes = size if len(bundles) == 1 else 0
            return False
        self._next_block_bytes = 0
        return True

    async def _find_damaged_result(self, bundles: tuple[BlockBundle, ...]) -> None:
        """Raise _BucketDamaged if the bucket lacks the last of the events and receipts that could not be fetched."""
        links = (link for bundle in reversed(bundles) for link in result_refs(bundle.block))
        if missing := next((link for link in links if not self.ledger.has_blob(link.blob_hash)), None):
            height = missing.height
            await self._read_bucket(lambda source: source.blob(missing.blob_hash, height=height), height)

    def _verify_hash_chain(self, bundles: tuple[BlockBundle, ...]) -> None:
        """Raise HashMismatch unless the blocks form a hash chain that leads to the ledger's first block."""
        following = self.ledger.block(self.ledger.first_height)
        for bundle in reversed(bundles):
            if following is None or block_hash_of(bundle.block) != following.prev_block_hash:
                height = bundle.block.height
                raise HashMismatch(
                    "the block's hash does not match the parent hash in the next block", field="height", value=height
                )
            following = bundle.block


def _estimate_size(bundle: BlockBundle) -> int:
    """Return an upper estimate of a block's size on disk. Its receipts and index rows are smaller than its actions."""
    return 2 * len(encode(bundle)) + sum(segment.size_bytes for segment in bundle.block.segments)


async def _require_blob(request: GetContents, _peer_id: str, response: bytes) -> None:
    """Raise NotFound unless the response contains the single blob that was requested."""
    if not check_contents(request, decode(Contents, response, limit=MAX_BLOB_RESPONSE_BYTES)):
        raise NotFound("block not found on the peer", field="ids", value=request.ids[0])


async def _try_peers[T](request: Awaitable[T], bucket_error: BucketUnavailable) -> T:
    """Await a request to peers as a fallback after a read from the bucket has failed.

    If the peers fail too, this raises ``bucket_error``, because the bucket's failure is the real cause.
    """
    try:
        return await request
    except AgentWorldError as error:
        raise bucket_error from error
