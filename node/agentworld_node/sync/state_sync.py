"""Start of a ledger at the newest snapshot that peers have, instead of block 1 or one that nobody has any more.

Nothing is taken on trust. Governance has signed the directories one after the other, beginning with that of the
genesis; a quorum of them has signed the block, and the block names all that belongs to its snapshot.

A node that executes nothing takes the blocks after it in the same way.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from typing import Annotated

from agentworld_client.bucket.source import BucketSource
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.codec import Hash, decode, encode, items_up_to, message
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotFound, StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.ids import protocol
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.genesis import chain_from_snapshot
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.ledger.validate import check_links, check_standalone
from agentworld_core.membership.directory import check_next_directory
from agentworld_core.messages import BlockBundle, Directory, GetBlocks, WorldBlock
from agentworld_core.world.modules.loading import warm_up
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.ledger.blocks import result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import create_log_start
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.sync.blobs import Content
from agentworld_node.sync.peer_requests import question_of

log = logging.getLogger(__name__)

GET_SNAPSHOT = protocol("get_snapshot")
OFFER_SECONDS = 3.0
OFFER_BYTES = 8 * 1024 * 1024
MAX_DIRECTORIES = 2**16
ATTEMPTS = 5
MAX_PEER_FAILURES = 2
ASK_AGAIN_SECONDS = 10.0


@message(38, "snapshot_offer")
class SnapshotOffer:
    """The newest block of a node that has a snapshot, with what it takes to check its certificate."""

    bundle: BlockBundle
    directories: Annotated[tuple[Hash, ...], items_up_to(MAX_DIRECTORIES)]  #: content ids from epoch 2 on, in order


@dataclass(eq=False, kw_only=True)
class SnapshotStart:
    """The start of this node's ledger at a snapshot, and what other nodes need for theirs."""

    ledger: Ledger
    content: Content
    sandbox: Sandbox | None

    def __post_init__(self) -> None:
        self._forget_at = 0.0  # until then the world grows little, and who had no snapshot to offer still has none
        self._useless = Counter[str]()  # these peers count 2, and those that have failed to answer once 1
        self._proving = asyncio.Lock()
        self._chunks: frozenset[str] = frozenset()  # of the last snapshot that was stored; the next one shares most

    def start(self) -> None:
        """Offers the newest snapshot of this node to others."""
        self.content.asker.network.serve(GET_SNAPSHOT, self._serve)

    async def begin(self) -> bool:
        """Lets the ledger begin at a snapshot; False when no peer has a whole one, or the world is still short.

        Executing less than two intervals of blocks takes no longer, and gives the node the whole history. One that has
        blocks begins again behind them, and never does so while it keeps the history, which would then have a gap.
        """
        lowest = 2 * self.ledger.genesis.parameters.snapshot_interval
        if self.ledger.height > 0:
            if self.ledger.retention.keeps_history:
                return False
            lowest = max(lowest, self.ledger.height + 2)
        now = asyncio.get_running_loop().time()
        if now >= self._forget_at:
            self._useless.clear()
            self._forget_at = now + ASK_AGAIN_SECONDS
        for _ in range(ATTEMPTS):
            offers = await self._offers(lowest)
            may_succeed_later = any(0 < failures < MAX_PEER_FAILURES for failures in self._useless.values())
            for bundle, directories in offers:
                try:
                    return await self._begin_at(bundle, directories)
                except AgentWorldError as error:
                    if self.ledger.failure is not None:
                        raise
                    log.warning("the snapshot of height %d cannot be used: %s", bundle.block.height, error)
                    if error.retryable:
                        may_succeed_later = True
            if not may_succeed_later:
                return False
        return False

    async def refill(self) -> bool:
        """Fetches what has been lost of the newest snapshot that the log names and a peer has; False when none has."""
        for block in self.ledger.snapshot_blocks():
            try:
                await self._store_snapshot(block)
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                log.info("the snapshot of height %d cannot be had now: %s", block.height, error)
            else:
                log.info("the snapshot of height %d is whole again", block.height)
                return True
        return False

    async def directories(self, content_ids: Sequence[str]) -> list[Directory]:
        """Returns all directories from epoch 1 on, or raises a typed error; the content ids are from epoch 2 on."""
        async with self._proving:
            return await self._directories(content_ids)

    async def _offers(self, lowest: int) -> list[tuple[BlockBundle, list[Directory]]]:
        """Returns proven blocks from a height on that have a snapshot, the newest first, with all directories."""
        question = encode(GetBlocks(self.ledger.genesis.world_id, lowest, 1))
        # All are asked, because any of them may be behind the others.
        peers = [
            peer_id for peer_id in self.content.asker.network.connected() if self._useless[peer_id] < MAX_PEER_FAILURES
        ]
        answers = await asyncio.gather(
            *(
                self.content.asker.ask(GET_SNAPSHOT, question, self._take, peers=[peer_id], seconds=OFFER_SECONDS)
                for peer_id in peers
            ),
            return_exceptions=True,
        )
        found = {}
        for peer_id, answer in zip(peers, answers, strict=True):
            if isinstance(answer, tuple):
                found[answer[0].block.height] = answer
            elif isinstance(answer, AgentWorldError):
                # Who is busy is asked once more: to execute the world from block 1 on takes far longer.
                self._useless[peer_id] += 1 if answer.retryable else MAX_PEER_FAILURES
            else:
                raise answer
        return [found[height] for height in sorted(found, reverse=True) if height >= lowest]

    async def _take(self, _peer_id: str, answer: bytes) -> tuple[BlockBundle, list[Directory]]:
        """Proves what a peer offers, before anything large is fetched."""
        return await self._proven(await asyncio.to_thread(decode, SnapshotOffer, answer, limit=OFFER_BYTES))

    async def _proven(self, offer: SnapshotOffer) -> tuple[BlockBundle, list[Directory]]:
        block = offer.bundle.block
        directories = await self.directories(offer.directories)
        if not 1 <= block.directory_epoch <= len(directories):
            raise StateMismatch("is not among the directories", field="directory_epoch", value=block.directory_epoch)
        await asyncio.to_thread(check_standalone, offer.bundle, directories[block.directory_epoch - 1])
        if block.snapshot_ref is None:
            raise StateMismatch("the block has no snapshot", field="snapshot_ref", value=block.height)
        return offer.bundle, directories

    async def begin_in_bucket(self, source: BucketSource) -> bool:
        """Lets the ledger begin at the newest snapshot in the bucket of the world; False while that is still short."""
        tip, interval = await source.tip(), self.ledger.genesis.parameters.snapshot_interval
        height = 0 if tip is None else tip.height - tip.height % interval
        if height < 2 * interval:
            return False
        signed = (await source.directories())[1:]
        offer = SnapshotOffer(await source.block(height), tuple(content_id(encode(item)) for item in signed))
        return await self._begin_at(*await self._proven(offer))

    async def _begin_at(self, bundle: BlockBundle, directories: Sequence[Directory]) -> bool:
        await self._store_results(bundle)
        await self._store_snapshot(bundle.block)
        chain = await asyncio.to_thread(self._restore, bundle, directories)
        if not await self.ledger.begin_at(chain, bundle):
            return False
        log.info("the ledger begins at height %d, with a snapshot", bundle.block.height)
        return True

    async def add(self, bundle: BlockBundle) -> None:
        """Commits the next block of a ledger that executes nothing, with all that others have computed.

        Does nothing when this node has the height already: a part of another peer's answer may have been committed.
        """
        if bundle.block.height <= self.ledger.height:
            return
        links = await asyncio.to_thread(check_links, self.ledger.chain, bundle)
        await self._store_results(bundle)
        try:
            await self._store_snapshot(bundle.block)
        except (NotFound, BucketUnavailable) as error:
            log.info("the snapshot of height %d is no longer retained: %s", bundle.block.height, error)
        await self.ledger.add(bundle, links)

    async def _store_results(self, bundle: BlockBundle) -> None:
        """Stores what the ledger needs before it takes a block: its directory, and what its execution gave."""
        if bundle.batch.directory is not None:
            await self.ledger.store_blobs([encode(bundle.batch.directory)])
        await self.content.store([link.blob_hash for link in result_refs(bundle.block)], self.ledger)

    async def _store_snapshot(self, block: WorldBlock) -> None:
        if block.snapshot_ref is not None:
            await self.content.store([block.snapshot_ref], self.ledger)
            manifest = await asyncio.to_thread(load_manifest, block.snapshot_ref, self.ledger.blob)
            chunks = frozenset(chunk.content_hash for chunk in manifest.chunks)
            new = (one for one in chunks if one not in self._chunks or not self.ledger.has_blob(one))
            await self.content.store(new, self.ledger)
            self._chunks = chunks

    async def _directories(self, content_ids: Sequence[str]) -> list[Directory]:
        """Checks that the governance of each directory has signed the next one."""
        found = [self.ledger.genesis.directory]
        for blob_id in content_ids:
            is_here = not self.ledger.missing_or_corrupt([blob_id])
            # One at a time: before it is checked, nothing bounds what a peer may name.
            data = self.ledger.blob(blob_id) if is_here else (await self.content.fetch([blob_id]))[blob_id]
            directory = decode(Directory, data, limit=MAX_BLOB_BYTES)
            check_next_directory(found[-1], directory)
            if not is_here:
                await self.ledger.store_blobs([data])
            found.append(directory)
        return found

    def _restore(self, bundle: BlockBundle, directories: Sequence[Directory]) -> ChainState:
        chain = chain_from_snapshot(
            self.ledger.genesis, bundle, directories=directories, fetch=self.ledger.blob, sandbox=self.sandbox
        )
        if self.sandbox is not None:
            warm_up(chain.tree, self.sandbox)
        return chain

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        question = question_of(GetBlocks, payload, world_id=self.ledger.genesis.world_id, limit=1024)
        return await asyncio.to_thread(self._offer, question.from_height)

    def _offer(self, lowest: int) -> bytes:
        chain = self.ledger.chain
        height = chain.height - chain.height % chain.parameters.snapshot_interval
        bundle = self.ledger.bundle(height) if height >= max(lowest, self.ledger.first_height) else None
        if bundle is None:
            raise NotFound("this node has no snapshot from this height on", field="from_height", value=lowest)
        carried = create_log_start(chain).directories
        return encode(SnapshotOffer(bundle, tuple(item.content_hash for item in carried)))
