"""State sync: start a ledger from the latest snapshot that peers have, instead of executing all blocks before it.

This is used by a new node, and by a node that has fallen so far behind that no peer has its next block.

No peer is trusted. Starting from the genesis, each membership directory is signed by the governance of the previous
one. A quorum of the validators in the block's directory has certified the block, and the block contains the hashes of
its snapshot and results.

A node that does not execute blocks obtains all later blocks in the same way: it verifies the certificate and downloads
the results.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import aclosing
from typing import Annotated

from agentworld_client.audit.checkpoint import snapshot_heights
from agentworld_client.bucket.source import BucketSource
from agentworld_core.backoff import Backoff
from agentworld_core.blob_protocol import MAX_BLOB_BYTES, MAX_IDS
from agentworld_core.codec import Hash, decode, encode, items_up_to, message
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotFound, StateMismatch
from agentworld_core.ids import protocol
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.genesis import chain_from_snapshot
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.ledger.validate import check_committed, check_links, check_standalone
from agentworld_core.membership.directory_chain import DirectoryChain
from agentworld_core.messages import BlockBundle, Directory, GetBlocks, WorldBlock
from agentworld_core.world.modules.loading import warm_up
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import create_log_start
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.sync.peer_requests import decode_request
from agentworld_node.util.aio import start_shared_task
from agentworld_util.fetch_ahead import fetch_ahead

log = logging.getLogger(__name__)

GET_SNAPSHOT = protocol("get_snapshot")
OFFER_TIMEOUT_SECONDS = 3.0
"""The longest silence of a peer that is asked for an offer, and the least wait for it after another has answered."""
MAX_OFFER_WAIT_SECONDS = 120.0
MAX_OFFER_BYTES = 8 * 1024 * 1024
MAX_DIRECTORIES = 2**16
MAX_ATTEMPTS = 5
# A peer is no longer asked for an offer after this many retryable failures, or after one other failure.
MAX_PEER_FAILURES = 2
# The failure counts are reset after this time. Before that, a peer that had no snapshot is unlikely to have one.
FAILURE_RESET_SECONDS = 10.0

_Offer = tuple[BlockBundle, list[Directory]]
"""The verified block of a snapshot, with all membership directories."""


@message(38, "snapshot_offer")
class SnapshotOffer:
    """A node's latest block that has a snapshot, with the membership directories needed to verify its certificate."""

    bundle: BlockBundle
    #: content ids of the membership directories from epoch 2 on, in order
    directories: Annotated[tuple[Hash, ...], items_up_to(MAX_DIRECTORIES)]


@dataclass(eq=False, kw_only=True)
class StateSync:
    """Starts this node's ledger from a snapshot of a peer or the bucket, and offers its own snapshot to peers."""

    ledger: Ledger
    content: BlobExchange
    sandbox: Sandbox | None

    def __post_init__(self) -> None:
        self._reset_failures_at = 0.0
        self._failures = Counter[str]()  # failed requests for an offer, by peer id
        self._directories_lock = asyncio.Lock()
        self._offer_wait = Backoff(initial=OFFER_TIMEOUT_SECONDS, maximum=MAX_OFFER_WAIT_SECONDS)
        # The chunk ids of the last stored snapshot. The next snapshot shares most of them, so we skip rereading those.
        self._last_chunk_ids: frozenset[str] = frozenset()

    def start(self) -> None:
        """Start answering the requests of peers for this node's latest snapshot."""
        self.content.requester.network.serve(GET_SNAPSHOT, self._serve)

    async def start_from_peers(self) -> bool:
        """Start the ledger from the latest snapshot that a peer offers, and return whether that succeeded.

        Returns False if no peer has a complete snapshot, or if the world is shorter than two snapshot intervals.
        Executing such a short history is just as fast, and gives the node all blocks.

        A ledger that already has blocks skips ahead to the snapshot. A node with the role ``storage`` never does so,
        because it must keep the whole history without gaps.
        """
        lowest = 2 * self.ledger.genesis.parameters.snapshot_interval
        if self.ledger.height > 0:
            if self.ledger.retention.keeps_history:
                return False
            lowest = max(lowest, self.ledger.height + 2)
        now = asyncio.get_running_loop().time()
        if now >= self._reset_failures_at:
            self._failures.clear()
            self._reset_failures_at = now + FAILURE_RESET_SECONDS
        for _ in range(MAX_ATTEMPTS):
            offers = await self._collect_offers(lowest)
            may_succeed_later = any(0 < failures < MAX_PEER_FAILURES for failures in self._failures.values())
            for bundle, directories in offers:
                try:
                    return await self._start_from(bundle, directories)
                except AgentWorldError as error:
                    if self.ledger.failure is not None:
                        raise
                    log.warning("failed to use the snapshot at height %d: %s", bundle.block.height, error)
                    if error.retryable:
                        may_succeed_later = True
            if not may_succeed_later:
                return False
        return False

    async def repair_snapshot(self) -> bool:
        """Fetch the missing blobs of a snapshot of one of the ledger's own blocks, trying the latest snapshot first.

        Returns whether a snapshot is complete again.
        """
        for block in self.ledger.snapshot_blocks():
            try:
                await self._store_snapshot(block)
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                log.info("failed to fetch the snapshot at height %d: %s", block.height, error)
            else:
                log.info("repaired the snapshot at height %d", block.height)
                return True
        return False

    async def directories(self, content_ids: Sequence[str]) -> list[Directory]:
        """Fetch and verify membership directories, and return all of them from epoch 1 on.

        ``content_ids`` identify the directories from epoch 2 on. Raises an AgentWorldError if one of them is
        unavailable or is not signed by the governance of its predecessor.
        """
        async with self._directories_lock:
            return await self._load_directories(content_ids)

    async def _collect_offers(self, lowest: int) -> list[_Offer]:
        """Ask the connected peers for snapshots at height ``lowest`` or above, and return the valid offers.

        The latest offer comes first.
        """
        request = encode(GetBlocks(self.ledger.genesis.world_id, lowest, 1))
        # Ask all peers instead of only the best one, because any of them may be behind the others.
        peers = [
            peer_id
            for peer_id in self.content.requester.network.connected()
            if self._failures[peer_id] < MAX_PEER_FAILURES
        ]
        requests = {
            peer_id: start_shared_task(
                self.content.requester.request(
                    GET_SNAPSHOT, request, self._parse_offer, peers=[peer_id], seconds=OFFER_TIMEOUT_SECONDS
                ),
                name="ask-for-snapshot",
            )
            for peer_id in peers
        }
        try:
            late = await self._wait_for_offers(set(requests.values()))
        finally:
            for task in requests.values():
                task.cancel()
        offers_by_height = {}
        for peer_id, task in requests.items():
            if task in late:
                self._failures[peer_id] += 1
                continue
            try:
                bundle, directories = task.result()
            except AgentWorldError as error:
                # A busy peer gets a second chance, because executing the world from block 1 would take far longer.
                self._failures[peer_id] += 1 if error.retryable else MAX_PEER_FAILURES
            else:
                offers_by_height[bundle.block.height] = bundle, directories
        if offers_by_height:
            self._offer_wait.reset()
        elif late:
            self._offer_wait.increase()  # the only peer with a snapshot may be behind a slow link
        return [offers_by_height[height] for height in sorted(offers_by_height, reverse=True) if height >= lowest]

    async def _wait_for_offers(self, pending: set[asyncio.Task[_Offer]]) -> set[asyncio.Task[_Offer]]:
        """Wait for the requests for an offer, and return the ones that are not worth waiting for any longer.

        Once a peer has sent an offer or has said that it has none, the others have a limited time. Otherwise a peer
        that trickles its response would hold up the start of this node.
        """
        has_answer = any(failures >= MAX_PEER_FAILURES for failures in self._failures.values())
        while pending and not has_answer:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            has_answer = any(task.exception() is None or isinstance(task.exception(), NotFound) for task in done)
        if pending:
            _, pending = await asyncio.wait(pending, timeout=self._offer_wait.delay)
        return pending

    async def _parse_offer(self, _peer_id: str, response: bytes) -> _Offer:
        """Decode and verify a peer's snapshot offer, before any large blobs are fetched for it."""
        offer = await asyncio.to_thread(decode, SnapshotOffer, response, limit=MAX_OFFER_BYTES)
        directories = await self.directories(offer.directories)
        await asyncio.to_thread(_check_snapshot_block, offer.bundle, directories)
        return offer.bundle, directories

    async def start_from_bucket(self, source: BucketSource) -> bool:
        """Start the ledger from the last snapshot in the source, and return whether that succeeded.

        Returns False if the bucket has no snapshot.
        """
        tip, interval = await source.tip(), self.ledger.genesis.parameters.snapshot_interval
        directories, failure = list[Directory](), None
        async with aclosing(snapshot_heights(source, tip.height if tip else 0, interval=interval)) as heights:
            async for height in heights:
                directories = directories or await self._copy_directories(source)
                try:
                    bundle = await source.block(height)
                    await asyncio.to_thread(_check_snapshot_block, bundle, directories)
                    await self._download_snapshot(source, str(bundle.block.snapshot_ref))
                    return await self._start_from(bundle, directories)
                except AgentWorldError as error:
                    if self.ledger.failure is not None:
                        raise
                    log.warning("failed to use the bucket's snapshot at height %d: %s", height, error)
                    failure = error
        if failure is not None:
            raise failure
        return False

    async def _copy_directories(self, source: BucketSource) -> list[Directory]:
        """Store and return the bucket's membership directories, which the source has verified from the genesis on."""
        directories = await source.directories()
        for start in range(1, len(directories), MAX_IDS):
            await self.ledger.store_blobs([encode(item) for item in directories[start : start + MAX_IDS]])
        return directories

    async def _download_snapshot(self, source: BucketSource, reference: str) -> None:
        """Store a snapshot from the bucket. Through ``content``, a damaged chunk would suspend all further reads."""
        blob_ids = [reference, *await source.chunk_ids(reference)]
        async for blob in fetch_ahead(source.blob, await asyncio.to_thread(self.ledger.missing_or_corrupt, blob_ids)):
            await self.ledger.store_blobs([blob])

    async def _start_from(self, bundle: BlockBundle, directories: Sequence[Directory]) -> bool:
        """Download a verified block's snapshot, and start the ledger from it.

        Returns False if the ledger has already reached that height.
        """
        await self._store_results(bundle)
        await self._store_snapshot(bundle.block)
        chain = await asyncio.to_thread(self._restore_chain, bundle, directories)
        if not await self.ledger.begin_at(chain, bundle):
            return False
        log.info("started the ledger from the snapshot at height %d", bundle.block.height)
        return True

    async def add(self, *bundles: BlockBundle) -> None:
        """Verify and commit the next blocks on a node that does not execute blocks, and download their results.

        A height that the ledger already has is skipped, which happens if part of another peer's response was committed
        first. Raises an AgentWorldError at the first block that is invalid or whose results are unavailable.
        """
        prefetched_epoch = None
        for index, bundle in enumerate(bundles):
            if bundle.block.height <= self.ledger.height:
                continue
            if bundle.block.directory_epoch != prefetched_epoch and index + 1 < len(bundles):
                prefetched_epoch = bundle.block.directory_epoch
                await self._prefetch_results(bundles[index:])
            await self._add_block(bundle)

    async def _prefetch_results(self, bundles: Sequence[BlockBundle]) -> None:
        """Download the results of the next blocks together, which saves a round trip for each block.

        A failure is only logged, because ``_add_block`` then finds the block that causes it.
        """
        try:
            blocks = await asyncio.to_thread(self._certified_blocks, bundles)
            await self.content.store(self.content.expect_results(blocks), self.ledger)
        except AgentWorldError as error:
            if self.ledger.failure is not None:
                raise
            log.debug("failed to fetch the results from height %d onward together: %s", bundles[0].block.height, error)

    def _certified_blocks(self, bundles: Sequence[BlockBundle]) -> list[WorldBlock]:
        """Return the leading blocks that continue the ledger under its active membership directory.

        They form a hash chain, so the last certificate proves them all. Raises an AgentWorldError if it is invalid.
        Without this check, a peer could make this node download and store any data.
        """
        chain = self.ledger.chain
        directory = chain.directory_at(chain.next_height)
        blocks, parent_hash = list[WorldBlock](), chain.block_hash
        for bundle in bundles:
            if bundle.block.prev_block_hash != parent_hash or bundle.block.directory_epoch != directory.epoch:
                break
            blocks.append(bundle.block)
            parent_hash = block_hash_of(bundle.block)
        if blocks:
            check_committed(blocks[-1], bundles[len(blocks) - 1].certificate, directory)
        return blocks

    async def _add_block(self, bundle: BlockBundle) -> None:
        links = await asyncio.to_thread(check_links, self.ledger.chain, bundle)
        await self._store_results(bundle)
        try:
            await self._store_snapshot(bundle.block)
        except AgentWorldError as error:
            # Without peers, the block comes from the bucket, which has only some snapshots.
            if not isinstance(error, NotFound | BucketUnavailable) and self.content.requester.network.connected():
                raise
            log.info("the snapshot at height %d is no longer available: %s", bundle.block.height, error)
        await self.ledger.add(bundle, links)

    async def _store_results(self, bundle: BlockBundle) -> None:
        """Fetch and store a block's events and receipts, and store the membership directory that it may carry.

        The ledger needs these blobs before it can commit the block without executing it.
        """
        if bundle.batch.directory is not None:
            await self.ledger.store_blobs([encode(bundle.batch.directory)])
        await self.content.store(self.content.expect_results([bundle.block]), self.ledger)

    async def _store_snapshot(self, block: WorldBlock) -> None:
        """Fetch and store the missing parts of a block's snapshot, if the block has one."""
        if block.snapshot_ref is not None:
            await self.content.store([block.snapshot_ref], self.ledger)
            manifest = await asyncio.to_thread(load_manifest, block.snapshot_ref, self.ledger.blob)
            chunks = frozenset(chunk.content_hash for chunk in manifest.chunks)
            ids_to_check = (
                chunk_id
                for chunk_id in chunks
                if chunk_id not in self._last_chunk_ids or not self.ledger.has_blob(chunk_id)
            )
            await self.content.store(ids_to_check, self.ledger)
            self._last_chunk_ids = chunks

    async def _load_directories(self, content_ids: Sequence[str]) -> list[Directory]:
        """Load a sequence of membership directories, verifying that the governance keys of each have signed the
        next.
        """
        chain = DirectoryChain(self.ledger.genesis.directory)
        fetched = dict[str, bytes]()

        def extend(ids: Sequence[str], missing: Collection[str]) -> list[bytes]:
            """Verify the first directory and those after it that are at hand. Return the blobs that are new."""
            available = [ids[0], *itertools.takewhile(lambda item: item in fetched or item not in missing, ids[1:])]
            for blob_id in available:
                data = fetched[blob_id] if blob_id in missing else self.ledger.blob(blob_id)
                chain.append(decode(Directory, data, limit=MAX_BLOB_BYTES))
            return [fetched[blob_id] for blob_id in available if blob_id in missing]

        while ids := content_ids[len(chain.verified) - 1 : len(chain.verified) - 1 + MAX_IDS]:
            missing = await asyncio.to_thread(self.ledger.missing_or_corrupt, ids)
            # Verify each response before the next. Otherwise a peer could make us download any amount of data.
            # The first new directory comes alone, so that an invented list costs only one blob.
            if ids[0] in missing:
                fetched = await self.content.fetch_some(ids if fetched else ids[:1])
            if new := await asyncio.to_thread(extend, ids, missing):
                await self.ledger.store_blobs(new)
        return chain.verified

    def _restore_chain(self, bundle: BlockBundle, directories: Sequence[Directory]) -> ChainState:
        """Build the chain state from a stored snapshot, and load its modules into the sandbox in advance."""
        chain = chain_from_snapshot(
            self.ledger.genesis, bundle, directories=directories, fetch=self.ledger.blob, sandbox=self.sandbox
        )
        if self.sandbox is not None:
            warm_up(chain.tree, self.sandbox)
        return chain

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        request = decode_request(GetBlocks, payload, world_id=self.ledger.genesis.world_id, limit=1024)
        return await asyncio.to_thread(self._encode_offer, request.from_height)

    def _encode_offer(self, lowest: int) -> bytes:
        """Return the encoded message that offers this node's latest snapshot to a peer that wants to start from it.

        Raises NotFound if this node has no snapshot at height ``lowest`` or above.
        """
        chain = self.ledger.chain
        height = chain.height - chain.height % chain.parameters.snapshot_interval
        bundle = self.ledger.bundle(height) if height >= max(lowest, self.ledger.first_height) else None
        if bundle is None:
            raise NotFound("this node has no snapshot at or above this height", field="from_height", value=lowest)
        carried = create_log_start(chain).directories
        return encode(SnapshotOffer(bundle, tuple(item.content_hash for item in carried)))


def _check_snapshot_block(bundle: BlockBundle, directories: Sequence[Directory]) -> None:
    """Raise an AgentWorldError unless the block has a snapshot, and is certified under one of the directories."""
    block = bundle.block
    if not 1 <= block.directory_epoch <= len(directories):
        raise StateMismatch(
            "is not one of the offered membership directories", field="directory_epoch", value=block.directory_epoch
        )
    check_standalone(bundle, directories[block.directory_epoch - 1])
    if block.snapshot_ref is None:
        raise StateMismatch("the block has no snapshot", field="snapshot_ref", value=block.height)
