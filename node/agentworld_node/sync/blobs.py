"""Exchange blobs between nodes by content id.

Every node serves the blobs in its store, and fetches missing blobs from any peer, or from the bucket if no peer
delivers them. Peers need not be trusted, because each blob is verified against its content id. A blob larger than 1 MiB
is transferred in pieces, which can come from different peers.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence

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
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, NotFound
from agentworld_core.hashing import content_id
from agentworld_core.ids import protocol
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.peer_requests import PeerAsker, question_of

GET_CONTENT = protocol("get_content")
# The number of concurrent requests of one fetch. They go to different peers if several are connected.
AT_ONCE = 4
# This many snapshot chunks fill one response, so splitting the ids into smaller requests gains nothing.
FULL_ANSWER = 16
# This many pieces of a large blob fill one response.
PIECE_ANSWER = MAX_RESPONSE_DATA_BYTES // PIECE_BYTES
# The limit on responses that are built concurrently. Each reads whole blobs, which can be up to 64 MiB in size.
SERVED_AT_ONCE = 4
KEEP_SECONDS = 10.0


@dataclass(eq=False, kw_only=True)
class Content:
    """Serves this node's blobs to peers, and fetches blobs from peers or the bucket.

    ``read`` returns this node's own blobs for the given content ids, with None for each missing blob. ``read_bucket``
    is the fallback for a fetch: it returns some of the requested blobs from the world's bucket, by content id.
    """

    world_id: str
    asker: PeerAsker
    read: Callable[[Sequence[str]], Iterable[bytes | None]] = lambda ids: [None] * len(ids)
    read_bucket: Callable[[Sequence[str]], Awaitable[dict[str, bytes]]] | None = None
    read_pruned: Callable[[Sequence[str]], Awaitable[dict[str, bytes]]] | None = None
    """Returns some of the blobs that a peer has requested from the history that this node has pruned to the bucket."""
    undecided: Callable[[str], bytes | None] = lambda _content_id: None
    """Returns the action batch of a proposal that is not committed yet from memory, or None for any other id."""

    def __post_init__(self) -> None:
        self._cut: tuple[str, Pieces] | None = None  # The id and the pieces of the large blob that was requested last.
        self._cutting = asyncio.Lock()
        self._reading = asyncio.Semaphore(SERVED_AT_ONCE)
        self._forgetting: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start answering the blob requests of peers."""
        self.asker.network.serve(GET_CONTENT, self._serve)

    # Fetching

    async def fetch(self, content_ids: Iterable[str], *, whole: str | None = None) -> dict[str, bytes]:
        """Fetch blobs into memory without storing them, and return them by content id.

        If ``whole`` is the content id of a large blob, ``content_ids`` refer to its pieces. Raises NotFound if all
        peers have answered and none has one of the blobs, and another AgentWorldError if a retry may succeed.
        """
        found: dict[str, bytes] = {}

        async def keep(some: dict[str, bytes]) -> None:
            found.update(some)

        await self._fetch(content_ids, keep, whole)
        return found

    async def store(self, content_ids: Iterable[str], ledger: Ledger) -> None:
        """Fetch the blobs that the ledger is missing, and store them in the ledger as they arrive.

        If some blobs are unavailable, the others are still stored, and the error is raised as in ``fetch``.
        """
        lacking = await asyncio.to_thread(ledger.missing_or_corrupt, content_ids)
        await self._fetch(lacking, lambda found: ledger.store_blobs(found.values()), None)

    async def holders(self, blob_id: str) -> dict[str, bool | None]:
        """Return, by peer id, whether each connected peer has a blob. The value is None if the peer did not answer.

        Each peer is asked for the blob itself, so it cannot falsely claim to have it. The exception is a large blob,
        for which the peer sends only the list of pieces.
        """
        question = GetContents(self.world_id, (blob_id,), None)
        at_once = asyncio.Semaphore(AT_ONCE)

        async def take(_peer_id: str, answer: bytes) -> bool:
            contents = await asyncio.to_thread(decode, Contents, answer, limit=MAX_BLOB_RESPONSE_BYTES)
            return bool(await asyncio.to_thread(check_contents, question, contents) or contents.pieces)

        async def ask(peer_id: str) -> bool | None:
            try:
                async with at_once:
                    return await self.asker.ask(GET_CONTENT, encode(question), take, peers=[peer_id])
            except NotFound:
                return False
            except AgentWorldError:
                return None

        peers = self.asker.network.connected()
        return dict(zip(peers, await asyncio.gather(*map(ask, peers)), strict=True))

    async def _fetch(
        self, content_ids: Iterable[str], keep: Callable[[dict[str, bytes]], Awaitable[None]], whole: str | None
    ) -> None:
        """Fetch blobs with concurrent requests, and pass the blobs of each response to ``on_blobs``, one call at a
        time.

        An error is raised only at the end, after the available blobs have been delivered.
        """
        left = list(dict.fromkeys(content_ids))
        if whole:
            share = PIECE_ANSWER
        else:
            # Split the ids evenly among the concurrent requests, so that several peers share the load.
            even_share = math.ceil(len(left) / AT_ONCE)
            share = min(MAX_IDS, max(FULL_ANSWER, even_share))
        holders: set[str] = set()
        absent: list[str] = []
        keeping = asyncio.Lock()

        async def ask() -> None:
            while left:
                ids = tuple(left[:share])
                del left[:share]
                found = await self._ask(GetContents(self.world_id, ids, whole), holders)
                async with keeping:
                    await keep(found)
                if found:
                    # The response may have been full, or another peer may have the remaining blobs.
                    left.extend(blob_id for blob_id in ids if blob_id not in found)
                else:
                    absent.extend(ids)

        # An error stops only the worker that hit it, and the other workers continue. If the peers are unresponsive, all
        # workers soon stop, so we do not wait for a timeout for each remaining batch.
        for error in await asyncio.gather(*(ask() for _ in range(AT_ONCE)), return_exceptions=True):
            if error is not None:
                raise error
        if absent:
            raise NotFound("no peer has it", field="content_id", value=absent[0])

    async def _ask(self, question: GetContents, holders: set[str]) -> dict[str, bytes]:
        """Fetch some of the requested blobs from one peer, or else from the bucket, and return them by content id.

        The result is empty if all peers have answered and no source has any of the blobs. A peer that delivers is added
        to ``holders``, whose members are asked first.
        """

        async def take(peer_id: str, answer: bytes) -> dict[str, bytes]:
            contents = await asyncio.to_thread(decode, Contents, answer, limit=MAX_BLOB_RESPONSE_BYTES)
            found = await asyncio.to_thread(check_contents, question, contents)
            if contents.pieces and not found:
                found = await self._fetch_large(question.ids[len(contents.data)], contents.pieces)
            holders.add(peer_id)
            return found

        try:
            return await self.asker.ask(GET_CONTENT, encode(question), take, likely=holders)
        except AgentWorldError as error:
            if question.whole is not None:
                raise  # the bucket stores only complete blobs, not their pieces
            found = await self.read_bucket(question.ids) if self.read_bucket else {}
            if not found and not isinstance(error, NotFound):
                raise
            return found

    async def _fetch_large(self, whole: str, ids: tuple[str, ...]) -> dict[str, bytes]:
        """Fetch the pieces ``piece_ids`` of the large blob ``whole``, and return the assembled blob by its content id.

        The list of pieces comes from a peer. Raises HashMismatch if the pieces do not add up to the blob.
        """
        pieces = await self.fetch(ids, whole=whole)
        blob = await asyncio.to_thread(b"".join, map(pieces.__getitem__, ids))
        if await asyncio.to_thread(content_id, blob) != whole:
            raise HashMismatch("is not made of these pieces", field="pieces", value=whole)
        return {whole: blob}

    # Serving

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        """Answer a peer's blob request from memory, from disk or from the pruned history, in that order."""
        question = question_of(GetContents, payload, world_id=self.world_id, limit=MAX_BLOB_REQUEST_BYTES)
        # The peer cannot vote until it has a proposal's batch, so that request must not queue behind disk reads.
        batch = build_contents(map(self.undecided, question.ids[:1]))
        if any(batch.data):
            return encode(batch)
        if question.whole is None:
            found = self.read(question.ids)
        else:
            found = map((await self._pieces_of(question.whole)).get, question.ids)
        async with self._reading:
            contents = await asyncio.to_thread(build_contents, found)
        # Read the bucket outside the semaphore. Otherwise a bucket outage would block requests for blobs on disk.
        if self.read_pruned and question.whole is None and not any(contents.data) and not contents.pieces:
            pruned = await self.read_pruned(question.ids)
            contents = await asyncio.to_thread(build_contents, map(pruned.get, question.ids))
        return await asyncio.to_thread(encode, contents)

    async def _pieces_of(self, blob_id: str) -> dict[str, bytes]:
        """Return the pieces of a large local blob by their content ids, or an empty dict if the blob is missing.

        The last blob is cached for a few seconds, because a peer needs several requests to fetch all of its pieces.
        """
        async with self._cutting:
            if self._cut is None or self._cut[0] != blob_id:
                (blob,) = await asyncio.to_thread(lambda: list(self.read([blob_id])))
                if blob is None and self.read_pruned:
                    blob = (await self.read_pruned([blob_id])).get(blob_id)
                if blob is None:
                    return {}
                self._cut = (blob_id, await asyncio.to_thread(Pieces, blob))
            if self._forgetting is not None:
                self._forgetting.cancel()
            self._forgetting = asyncio.get_running_loop().call_later(KEEP_SECONDS, self._forget)
            return self._cut[1].by_id

    def _forget(self) -> None:
        self._cut = None
