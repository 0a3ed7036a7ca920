"""Exchange blobs between nodes by content id.

Every node serves the blobs in its store, and fetches missing blobs from any peer, or from the bucket if no peer
delivers them. Peers need not be trusted, because each blob is verified against its content id. A blob larger than 1 MiB
is transferred in pieces, which can come from different peers.

Each piece has its own content id. A byte range could be verified only with the whole blob, and we could not tell which
peer had corrupted it. A missing piece is no reason for a ban, because the list of pieces may be wrong.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

from agentworld_core.blob_protocol import (
    MAX_BLOB_REQUEST_BYTES,
    MAX_BLOB_RESPONSE_BYTES,
    MAX_IDS,
    MAX_RESPONSE_DATA_BYTES,
    PIECE_BYTES,
    Contents,
    GetContents,
    Pieces,
    build_contents,
    check_contents,
)
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, NotFound
from agentworld_core.hashing import content_id
from agentworld_core.ids import protocol
from agentworld_core.messages import WorldBlock
from agentworld_node.ledger.blocks import result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.peer_requests import PeerRequester, decode_request

GET_CONTENT = protocol("get_content")
# The number of concurrent requests of one fetch. They go to different peers if several are connected.
MAX_CONCURRENT_REQUESTS = 4
# This many snapshot chunks fill one response, so splitting the ids into smaller requests gains nothing.
MIN_IDS_PER_REQUEST = 16
# This many pieces of a large blob fill one response.
PIECES_PER_REQUEST = MAX_RESPONSE_DATA_BYTES // PIECE_BYTES
# The limit on responses that are built concurrently. Each reads whole blobs, which can be up to 64 MiB in size.
MAX_CONCURRENT_READS = 4
PIECE_CACHE_SECONDS = 10.0
MAX_EXPECTED_RESULTS = 8192


@dataclass(eq=False, kw_only=True)
class BlobExchange:
    """Serves this node's blobs to peers, and fetches blobs from peers or the bucket.

    ``read`` returns this node's own blobs for the given content ids, with None for each missing blob. ``read_bucket``
    is the fallback for a fetch: it returns some of the requested blobs from the world's bucket, by content id. It
    also gets the heights that ``expect_results`` has noted.
    """

    world_id: str
    requester: PeerRequester
    read: Callable[[Sequence[str]], Iterable[bytes | None]] = lambda ids: [None] * len(ids)
    read_bucket: Callable[[Sequence[str], Mapping[str, int]], Awaitable[dict[str, bytes]]] | None = None
    read_pruned: Callable[[Sequence[str]], Awaitable[dict[str, bytes]]] | None = None
    """Reads blobs for a peer from the bucket, if this node has pruned them from its disk. It may return only some."""
    read_proposal_batch: Callable[[str], bytes | None] = lambda _content_id: None
    """Looks up a content id in the pending consensus proposals, and returns that batch of actions, or None."""

    def __post_init__(self) -> None:
        # The id and the pieces of the large blob that was requested last.
        self._piece_cache: tuple[str, Pieces] | None = None
        self._piece_cache_lock = asyncio.Lock()
        self._read_slots = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._piece_cache_timer: asyncio.TimerHandle | None = None
        self._heights: BoundedDict[str, int] = BoundedDict(max_size=MAX_EXPECTED_RESULTS)

    def start(self) -> None:
        """Start answering the blob requests of peers."""
        self.requester.network.serve(GET_CONTENT, self._serve)

    # Fetching

    def expect_results(self, blocks: Iterable[WorldBlock]) -> list[str]:
        """Return the ids of these blocks' events and receipts, and note their heights, by which a bucket finds them."""
        heights = {link.blob_hash: link.height for block in blocks for link in result_refs(block)}
        self._heights.set_all(heights.items())
        return list(heights)

    async def fetch(self, content_ids: Iterable[str], *, whole: str | None = None) -> dict[str, bytes]:
        """Fetch blobs into memory without storing them, and return them by content id.

        A large blob is transferred in pieces. To fetch pieces, pass their ids as ``content_ids``, and the large blob's
        id as ``whole``.

        Raises NotFound if all peers have answered and none has one of the blobs, and another AgentWorldError if a retry
        may succeed.
        """
        blobs: dict[str, bytes] = {}

        async def collect(batch: dict[str, bytes]) -> None:
            blobs.update(batch)

        await self._fetch(content_ids, collect, whole)
        return blobs

    async def fetch_some(self, content_ids: Sequence[str]) -> dict[str, bytes]:
        """Fetch the first of these blobs, and the following ones that fit in the same response.

        Use this for ids that a peer has supplied, because it downloads a bounded amount. It raises like ``fetch``.
        """
        blobs = await self._fetch_batch(GetContents(self.world_id, tuple(content_ids[:MAX_IDS]), None), set())
        if not blobs:
            raise NotFound("not found on any peer", field="content_id", value=content_ids[0])
        return blobs if content_ids[0] in blobs else blobs | await self.fetch(content_ids[:1])

    async def store(self, content_ids: Iterable[str], ledger: Ledger) -> None:
        """Fetch the blobs that the ledger is missing, and store them in the ledger as they arrive.

        If some blobs are unavailable, the others are still stored, and the error is raised as in ``fetch``.
        """
        missing_ids = await asyncio.to_thread(ledger.missing_or_corrupt, content_ids)
        await self._fetch(missing_ids, lambda blobs: ledger.store_blobs(blobs.values()), None)

    async def holders(self, blob_id: str) -> dict[str, bool | None]:
        """Return, by peer id, whether each connected peer has a blob. The value is None if the peer did not answer.

        Each peer is asked for the blob itself, so it cannot falsely claim to have it. The exception is a large blob,
        for which the peer sends only the list of pieces.
        """
        request = GetContents(self.world_id, (blob_id,), None)
        slots = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)

        async def has_blob(_peer_id: str, response: bytes) -> bool:
            contents = await asyncio.to_thread(decode, Contents, response, limit=MAX_BLOB_RESPONSE_BYTES)
            return bool(await asyncio.to_thread(check_contents, request, contents) or contents.pieces)

        async def probe(peer_id: str) -> bool | None:
            try:
                async with slots:
                    return await self.requester.request(GET_CONTENT, encode(request), has_blob, peers=[peer_id])
            except NotFound:
                return False
            except AgentWorldError:
                return None

        peers = self.requester.network.connected()
        return dict(zip(peers, await asyncio.gather(*map(probe, peers)), strict=True))

    async def _fetch(
        self, content_ids: Iterable[str], on_blobs: Callable[[dict[str, bytes]], Awaitable[None]], whole: str | None
    ) -> None:
        """Fetch blobs with concurrent requests, and pass the blobs of each response to ``on_blobs``.

        The calls of ``on_blobs`` never overlap. An error is raised only at the end, after the available blobs have been
        delivered.
        """
        pending_ids = list(dict.fromkeys(content_ids))
        if whole:
            ids_per_request = PIECES_PER_REQUEST
        else:
            # Split the ids evenly among the concurrent requests, so that several peers share the load.
            even_share = math.ceil(len(pending_ids) / MAX_CONCURRENT_REQUESTS)
            ids_per_request = min(MAX_IDS, max(MIN_IDS_PER_REQUEST, even_share))
        holders: set[str] = set()
        unavailable_ids: list[str] = []
        delivery_lock = asyncio.Lock()

        async def worker() -> None:
            while pending_ids:
                ids = tuple(pending_ids[:ids_per_request])
                del pending_ids[:ids_per_request]
                blobs = await self._fetch_batch(GetContents(self.world_id, ids, whole), holders)
                async with delivery_lock:
                    await on_blobs(blobs)
                if blobs:
                    # The response may have been full, or another peer may have the remaining blobs.
                    pending_ids.extend(blob_id for blob_id in ids if blob_id not in blobs)
                else:
                    unavailable_ids.extend(ids)

        # An error stops only the worker that hit it, and the other workers continue. If the peers are unresponsive, all
        # workers soon stop, so we do not wait for a timeout for each remaining batch.
        for error in await asyncio.gather(*(worker() for _ in range(MAX_CONCURRENT_REQUESTS)), return_exceptions=True):
            if error is not None:
                raise error
        if unavailable_ids:
            raise NotFound("not found on any peer", field="content_id", value=unavailable_ids[0])

    async def _fetch_batch(self, request: GetContents, holders: set[str]) -> dict[str, bytes]:
        """Fetch some of the requested blobs from one peer, or else from the bucket, and return them by content id.

        The result is empty if all peers have answered and no source has any of the blobs. A peer that delivers is added
        to ``holders``, whose members are asked first.
        """

        async def parse_response(peer_id: str, response: bytes) -> dict[str, bytes]:
            contents = await asyncio.to_thread(decode, Contents, response, limit=MAX_BLOB_RESPONSE_BYTES)
            blobs = await asyncio.to_thread(check_contents, request, contents)
            if contents.pieces and not blobs:
                blobs = await self._fetch_large(request.ids[len(contents.data)], contents.pieces)
            holders.add(peer_id)
            return blobs

        try:
            return await self.requester.request(GET_CONTENT, encode(request), parse_response, preferred=holders)
        except AgentWorldError as error:
            if request.whole is not None:
                raise  # the bucket stores only complete blobs, not their pieces
            blobs = await self.read_bucket(request.ids, self._heights) if self.read_bucket else {}
            if not blobs and not isinstance(error, NotFound):
                raise
            return blobs

    async def _fetch_large(self, whole: str, piece_ids: tuple[str, ...]) -> dict[str, bytes]:
        """Fetch the pieces ``piece_ids`` of the large blob ``whole``, and return the assembled blob by its content id.

        The list of pieces comes from a peer. Raises HashMismatch if the pieces do not add up to the blob.
        """
        pieces = await self.fetch(piece_ids, whole=whole)
        blob = await asyncio.to_thread(b"".join, map(pieces.__getitem__, piece_ids))
        if await asyncio.to_thread(content_id, blob) != whole:
            raise HashMismatch("do not match the hash of the whole blob", field="pieces", value=whole)
        return {whole: blob}

    # Serving

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        """Answer a peer's blob request from memory, from disk or from the pruned history, in that order."""
        request = decode_request(GetContents, payload, world_id=self.world_id, limit=MAX_BLOB_REQUEST_BYTES)
        # The peer cannot vote until it has a proposal's batch, so that request must not queue behind disk reads.
        batch = build_contents(map(self.read_proposal_batch, request.ids[:1]))
        if any(batch.data):
            return encode(batch)
        if request.whole is None:
            blobs = self.read(request.ids)
        else:
            blobs = map((await self._pieces_of(request.whole)).get, request.ids)
        async with self._read_slots:
            contents = await asyncio.to_thread(build_contents, blobs)
        # Read the bucket outside the semaphore. Otherwise a bucket outage would block requests for blobs on disk.
        if self.read_pruned and request.whole is None and not any(contents.data) and not contents.pieces:
            pruned = await self.read_pruned(request.ids)
            contents = await asyncio.to_thread(build_contents, map(pruned.get, request.ids))
        return await asyncio.to_thread(encode, contents)

    async def _pieces_of(self, blob_id: str) -> dict[str, bytes]:
        """Return the pieces of a large local blob by their content ids, or an empty dict if the blob is missing.

        The last blob is cached for a few seconds, because a peer needs several requests to fetch all of its pieces.
        """
        async with self._piece_cache_lock:
            if self._piece_cache is None or self._piece_cache[0] != blob_id:
                (blob,) = await asyncio.to_thread(lambda: list(self.read([blob_id])))
                if blob is None and self.read_pruned:
                    blob = (await self.read_pruned([blob_id])).get(blob_id)
                if blob is None:
                    return {}
                self._piece_cache = (blob_id, await asyncio.to_thread(Pieces, blob))
            if self._piece_cache_timer is not None:
                self._piece_cache_timer.cancel()
            self._piece_cache_timer = asyncio.get_running_loop().call_later(
                PIECE_CACHE_SECONDS, self._clear_piece_cache
            )
            return self._piece_cache[1].by_id

    def _clear_piece_cache(self) -> None:
        self._piece_cache = None
