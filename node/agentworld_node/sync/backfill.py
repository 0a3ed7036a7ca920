"""History of a world before the first block of a node: fetched as far as the node keeps it, or passed on from others.

The node fetches backwards. Each block is proven by the hash that the one behind it names, so nothing is executed. What
is only passed on to a client is proven by its certificate.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from agentworld_client.json_format import lazy_events_document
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
from agentworld_node.backup.pruned_history import READ_SECONDS, PrunedHistory
from agentworld_node.backup.uploader import Bucket
from agentworld_node.ledger.blocks import decode_receipts, result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Peer, PeerUnavailable
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.sync.blobs import GET_CONTENT, Content
from agentworld_node.sync.block_sync import BLOCKS_PER_REQUEST, BYTES_PER_ANSWER, GET_BLOCKS
from agentworld_node.sync.peer_requests import question_of

log = logging.getLogger(__name__)

T = TypeVar("T")

GET_RECEIPT = protocol("get_receipt")
RETRY_SECONDS = 10.0
CLIENTS_AT_ONCE = 8
"""Questions of clients that are passed on at the same time. An answer may hold a blob of 64 MiB."""


@dataclass(eq=False, kw_only=True)
class History:
    """The past of a ledger that does not begin with block 1.

    ``listed`` returns the peers that the node was told of.
    """

    ledger: Ledger
    content: Content
    listed: Callable[[], Iterable[Peer]] = tuple
    bucket: Bucket | None = None
    pruned: PrunedHistory | None = None
    lowest_needed: Callable[[], int] = lambda: 1
    """Returns the lowest height that a storage node must have on disk."""
    retry_seconds: float = RETRY_SECONDS

    def __post_init__(self) -> None:
        self._at_once = BLOCKS_PER_REQUEST
        self._has_recent = False  # or as many of them as it can have
        self._begun = asyncio.Event()  # set when the ledger has begun, and when it begins again
        self._for_clients = asyncio.Semaphore(CLIENTS_AT_ONCE)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Serves receipts, and fetches what the ledger keeps until the task group ends."""
        self.content.asker.network.serve(GET_RECEIPT, self._serve_receipt)
        tasks.create_task(self._run(), name="history")

    def missing(self) -> str | None:
        """Returns what clients would miss now, as text: they may ask for receipts of what others have committed."""
        if self._has_recent or self.ledger.first_height == 1:
            return None
        return f"fetching the blocks before {self.ledger.first_height}"

    # For clients

    async def blocks(self, start: int, *, limit: int) -> tuple[BlockBundle, ...]:
        """Returns blocks that this node no longer has, or not yet; raises NotFound when no peer has them either."""
        async with self._for_clients:
            return await self._before(start, limit)

    async def block_events(self, height: int) -> dict[str, Any]:
        """Returns such a block with its events, as ``Ledger.lazy_block_events`` does."""
        async with self._for_clients:
            (bundle,) = await self._before(height, 1)
            root = bundle.block.receipts_root
            blobs = await self._fetch([root, *(segment.content_hash for segment in bundle.block.segments)])

        def shown() -> dict[str, Any]:
            receipts = decode_receipts(blobs[root])
            return lazy_events_document(bundle, iter_events(bundle.block.segments, blobs.__getitem__), receipts)

        return await asyncio.to_thread(shown)

    async def journals(self, start: int, *, limit: int) -> list[tuple[WorldBlock, Iterator[WorldEvent]]]:
        """Returns such blocks with their events, from a height on, at most so many and at least one."""
        async with self._for_clients:
            blocks = [bundle.block for bundle in await self._before(start, limit)]
            blobs = await self._fetch(segment.content_hash for block in blocks for segment in block.segments)
        return [(block, iter_events(block.segments, blobs.__getitem__)) for block in blocks]

    async def snapshot(self, reference: str) -> dict[str, bytes]:
        """Returns the manifest and the chunks of a snapshot that this node does not have, by content id."""
        async with self._for_clients:
            blobs = await self._fetch([reference])
            chunks = load_manifest(reference, blobs.__getitem__).chunks
            return blobs | await self._fetch(chunk.content_hash for chunk in chunks)

    async def height_of(self, block_hash: str) -> int | None:
        """Returns the height of such a block, None when no peer has it."""
        try:
            return decode(WorldBlock, await self.blob(block_hash), limit=MAX_BLOB_BYTES).height
        except (NotFound, MalformedEncoding):
            return None

    async def receipt(self, action_id: str) -> Receipt | None:
        """Returns the receipt of an action in such a block, None when there is none.

        Raises Busy when a peer that may have it has not answered.
        """

        async def take(_peer_id: str, answer: bytes) -> Receipt:
            found = decode(Receipt, answer)
            if not 0 < found.height < self.ledger.first_height:
                raise NotFound("is of a block that this node has", field="height", value=found.height)
            (bundle,) = await self._before(found.height, 1)
            root = bundle.block.receipts_root
            listed = decode_receipts((await self._fetch([root]))[root])
            if found.action_id != action_id or found not in listed:
                raise StateMismatch("is not in the block that it names", field="action_id", value=action_id)
            return found

        question = encode(GetContents(self.ledger.genesis.world_id, (action_id,), None))
        try:
            async with self._for_clients:
                return await self.content.asker.ask(GET_RECEIPT, question, take)
        except AgentWorldError as error:
            # A storage node that has all blocks that are not pruned does not depend on its peers for the answer.
            if error.retryable and not self._older_blocks_are_pruned():
                raise Busy(f"cannot tell yet whether an older block has the action: {error}") from error
            log.debug("no peer shows the receipt of %s: %s", action_id, error)
            return None

    async def _serve_receipt(self, _peer_id: str, payload: bytes) -> bytes:
        question = question_of(
            GetContents, payload, world_id=self.ledger.genesis.world_id, limit=MAX_BLOB_REQUEST_BYTES
        )
        found = next(filter(None, map(self.ledger.receipt, question.ids[:1])), None)
        if found is None:
            raise NotFound("this node has no such receipt", field="ids")
        return encode(found)

    async def blob(self, content_hash: str) -> bytes:
        """Returns the bytes of a content id from a peer."""
        async with self._for_clients:
            return (await self._fetch([content_hash]))[content_hash]

    def _older_blocks_are_pruned(self) -> bool:
        """Return whether this node has pruned blocks, and has every later block on disk."""
        pruned_height = 0 if self.pruned is None else self.pruned.height
        return pruned_height > 0 and pruned_height == self.ledger.first_height - 1

    async def _fetch(self, content_ids: Iterable[str]) -> dict[str, bytes]:
        """Return blobs of old blocks: from the bucket if this node has pruned, and otherwise from peers."""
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
            # The only node of a world has no peer to wait for, and the bucket's answer is final.
            raise NotFound("is neither here nor in the bucket", field="content_id", value=missing[0]) from error

    async def _before(self, start: int, limit: int) -> tuple[BlockBundle, ...]:
        """Returns certified blocks before the first one here: from a height on at most so many, and at least one."""
        count = min(limit, self.ledger.first_height - start)
        if self.pruned is None or start > self.pruned.height:
            return await self._from_peers(start, count)
        try:
            return await self.pruned.blocks(start, limit=count)
        except BucketUnavailable as error:
            return await _try_peers(self._from_peers(start, count), error)

    async def _from_peers(self, start: int, count: int) -> tuple[BlockBundle, ...]:
        async def take(_peer_id: str, answer: bytes) -> tuple[BlockBundle, ...]:
            return await asyncio.to_thread(self._certified, answer, start, count)

        question = encode(GetBlocks(self.ledger.genesis.world_id, start, count))
        try:
            return await self.content.asker.ask(GET_BLOCKS, question, take)
        except AgentWorldError:
            if self.bucket is None:
                raise
            found = await self.bucket.ask(lambda source: source.blocks(start, limit=count))
            if not found:
                raise
            return await asyncio.to_thread(self._checked, found, start, count)

    def _certified(self, answer: bytes, start: int, count: int) -> tuple[BlockBundle, ...]:
        return self._checked(decode(Blocks, answer, limit=2 * BYTES_PER_ANSWER).bundles, start, count)

    def _checked(self, bundles: tuple[BlockBundle, ...], start: int, count: int) -> tuple[BlockBundle, ...]:
        if not bundles:
            raise NotFound("has no such block", field="height", value=start)
        heights = [bundle.block.height for bundle in bundles]
        if heights != list(range(start, start + len(bundles))) or len(bundles) > count:
            raise StateMismatch("are not the blocks that were asked for", field="height", value=start)
        for bundle in bundles:
            check_standalone(bundle, self.ledger.directory_at(bundle.block.height))
        return bundles

    # For the node itself

    async def is_stored_elsewhere(self, first: int, last: int) -> bool:
        """True when a node that stores the history has just given both blocks by their hashes.

        Who has them has those in between. Nodes without the role may remove them as well, and those of the first
        release do not answer: they have the blocks, but can give their events to nobody.
        """
        wanted = {one for one in map(self.ledger.block_hash, (first, last)) if one is not None}
        members = self.ledger.directory_at(self.ledger.chain.next_height).members
        storing = {member.peer_id for member in members if "storage" in member.roles}
        if self.content.asker.network.peer_id in storing:
            # Others still count on this node. Two that trust such a directory could both remove the blocks.
            return False
        storing |= {peer.peer_id for peer in self.listed() if peer.stores}
        question = GetContents(self.ledger.genesis.world_id, tuple(sorted(wanted)), None)

        async def take(peer_id: str, answer: bytes) -> None:
            missing = wanted - check_contents(question, decode(Contents, answer, limit=MAX_BLOB_RESPONSE_BYTES)).keys()
            if missing:
                # A node that has pruned the first block reads its bucket only if it has nothing else to answer with.
                again = GetContents(question.world_id, tuple(missing), None)
                await self.content.asker.ask(GET_CONTENT, encode(again), partial(_check_answer, again), peers=[peer_id])

        peers = [peer_id for peer_id in self.content.asker.network.connected() if peer_id in storing]
        try:
            await self.content.asker.ask(GET_CONTENT, encode(question), take, peers=peers)
        except AgentWorldError as error:
            log.info("the blocks from %d on stay: no node with the role storage gives them: %s", first, error)
            return False
        return True

    def committed(self, bundle: BlockBundle) -> None:
        """Takes in a committed block: the first one after a new beginning has others before it to fetch."""
        if bundle.block.height == self.ledger.start_height:
            self._has_recent = False
            self._begun.set()

    async def _run(self) -> None:
        while True:
            self._begun.clear()
            await self.complete()
            # A storage node looks again from time to time: pruning may be switched off while it runs.
            with suppress(TimeoutError):
                async with asyncio.timeout(self.retry_seconds if self._waits_for_history() else None):
                    await self._begun.wait()

    def _waits_for_history(self) -> bool:
        return self.ledger.retention.keeps_history and self.bucket is not None

    async def complete(self) -> None:
        """Returns when the ledger has the blocks that it keeps: all of them, or as many as its snapshots span."""
        while not await self.ledger.wait_height(1, seconds=self.retry_seconds):
            pass
        while self.ledger.first_height > (wanted := self._wanted()):
            began = asyncio.get_running_loop().time()
            try:
                if self.ledger.write_problem:
                    raise Busy(str(self.ledger.write_problem))
                await self._extend(wanted)
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                log.info("the blocks before %d have to wait: %s", self.ledger.first_height, error)
                self._has_recent = True
                await asyncio.sleep(self.retry_seconds)
            if self._has_recent:
                # New blocks are worth more than old ones, so these take half of the time at most.
                await asyncio.sleep(asyncio.get_running_loop().time() - began)
        self._has_recent = True

    def _wanted(self) -> int:
        """Returns the lowest height to keep now, and notes whether the recent blocks are here."""
        height, interval = self.ledger.height, self.ledger.genesis.parameters.snapshot_interval
        if self.ledger.first_height <= height - interval:
            self._has_recent = True
        if self.ledger.retention.keeps_history:
            return self.lowest_needed()
        return max(1, height - self.ledger.retention.snapshots * interval)

    async def _extend(self, lowest: int) -> None:
        """Adds some of the blocks before the first one; raises a typed error when no peer gives them."""
        end = self.ledger.first_height
        start = max(lowest, end - self._at_once)
        bundles = await self._before(start, end - start)
        if len(bundles) < end - start:
            # The answer was full before the last of them, and is of no use. So the next questions grow slowly.
            self._at_once = len(bundles)
            return
        await asyncio.to_thread(self._check_links, bundles)
        links = [link.blob_hash for bundle in bundles for link in result_refs(bundle.block)]
        await self.content.store(links, self.ledger)
        await self.ledger.add_history(bundles)
        self._at_once = min(BLOCKS_PER_REQUEST, self._at_once + 1)

    def _check_links(self, bundles: tuple[BlockBundle, ...]) -> None:
        """Raises HashMismatch unless each block is the one that the next one names."""
        following = self.ledger.block(self.ledger.first_height)
        for bundle in reversed(bundles):
            if following is None or block_hash_of(bundle.block) != following.prev_block_hash:
                height = bundle.block.height
                raise HashMismatch("is not the block that the next one names", field="height", value=height)
            following = bundle.block


async def _check_answer(question: GetContents, _peer_id: str, answer: bytes) -> None:
    """Raise NotFound unless the answer has the one blob that the question asks for."""
    if not check_contents(question, decode(Contents, answer, limit=MAX_BLOB_RESPONSE_BYTES)):
        raise NotFound("does not have the block", field="ids", value=question.ids[0])


async def _try_peers(request: Awaitable[T], bucket_error: BucketUnavailable) -> T:
    """Return a peer's answer after the bucket has failed, or raise the bucket's error, which names the real cause."""
    try:
        async with asyncio.timeout(READ_SECONDS):
            return await request
    except (AgentWorldError, TimeoutError) as error:
        raise bucket_error from error
