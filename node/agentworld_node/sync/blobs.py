"""Blobs by content id, between nodes: each serves what its store has, and fetches from any peer what it lacks."""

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
AT_ONCE = 4
"""Questions of one fetch that are under way at the same time, to several peers where there are some."""
FULL_ANSWER = 16
"""Chunks of a snapshot that fill an answer; fewer ids are not worth another question."""
PIECE_ANSWER = MAX_RESPONSE_DATA_BYTES // PIECE_BYTES
"""Pieces of a large blob that fill an answer."""
SERVED_AT_ONCE = 4
"""Answers that are made at the same time. A blob is read as a whole, and may have 64 MiB."""
KEEP_SECONDS = 10.0


@dataclass(eq=False, kw_only=True)
class Content:
    """Exchange of blobs; ``read`` returns this node's own, None for each that it lacks.

    ``read_bucket`` returns the first of some blobs that the world's object store has.
    """

    world_id: str
    asker: PeerAsker
    read: Callable[[Sequence[str]], Iterable[bytes | None]] = lambda ids: [None] * len(ids)
    read_bucket: Callable[[Sequence[str]], Awaitable[dict[str, bytes]]] | None = None
    read_pruned: Callable[[Sequence[str]], Awaitable[dict[str, bytes]]] | None = None
    """Returns the first of some blobs from the pruned history, for a peer that asks for them."""
    undecided: Callable[[str], bytes | None] = lambda _content_id: None
    """Returns the batch of an undecided proposal from memory."""

    def __post_init__(self) -> None:
        self._cut: tuple[str, Pieces] | None = None  # the large blob whose pieces were asked for last
        self._cutting = asyncio.Lock()
        self._reading = asyncio.Semaphore(SERVED_AT_ONCE)
        self._forgetting: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Serves what this node has."""
        self.asker.network.serve(GET_CONTENT, self._serve)

    # Fetching

    async def fetch(self, content_ids: Iterable[str], *, whole: str | None = None) -> dict[str, bytes]:
        """Returns these blobs, or pieces of a ``whole`` one, by content id; all are in memory at once.

        Raises NotFound when every peer has answered and none has one of them, and another typed error when it may be
        found later.
        """
        found: dict[str, bytes] = {}

        async def keep(some: dict[str, bytes]) -> None:
            found.update(some)

        await self._fetch(content_ids, keep, whole)
        return found

    async def store(self, content_ids: Iterable[str], ledger: Ledger) -> None:
        """Gives a ledger those of the blobs that it lacks, as they come; raises as ``fetch`` does for the others."""
        lacking = await asyncio.to_thread(ledger.missing_or_corrupt, content_ids)
        await self._fetch(lacking, lambda found: ledger.store_blobs(found.values()), None)

    async def holders(self, blob_id: str) -> dict[str, bool | None]:
        """Returns for each connected peer whether it has a blob; None for one that did not answer.

        Each is asked for the blob itself, so that what it says is true. Of a large one it names the pieces alone.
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
        """Hands over what can be had, one answer after the other; then it raises why there is no more."""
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

        # An error ends one of these alone. So peers that do not answer are not asked for all that is left.
        for error in await asyncio.gather(*(ask() for _ in range(AT_ONCE)), return_exceptions=True):
            if error is not None:
                raise error
        if absent:
            raise NotFound("no peer has it", field="content_id", value=absent[0])

    async def _ask(self, question: GetContents, holders: set[str]) -> dict[str, bytes]:
        """Returns some of the blobs that a question names, none when every peer has answered and has none."""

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
        """Returns a large blob by its content id, from the list of pieces that a peer gave; HashMismatch if it lied."""
        pieces = await self.fetch(ids, whole=whole)
        blob = await asyncio.to_thread(b"".join, map(pieces.__getitem__, ids))
        if await asyncio.to_thread(content_id, blob) != whole:
            raise HashMismatch("is not made of these pieces", field="pieces", value=whole)
        return {whole: blob}

    # Serving

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        question = question_of(GetContents, payload, world_id=self.world_id, limit=MAX_BLOB_REQUEST_BYTES)
        # Votes wait for these, so they do not stand in line behind the history.
        batch = build_contents(map(self.undecided, question.ids[:1]))
        if any(batch.data):
            return encode(batch)
        if question.whole is None:
            found = self.read(question.ids)
        else:
            found = map((await self._pieces_of(question.whole)).get, question.ids)
        async with self._reading:
            contents = await asyncio.to_thread(build_contents, found)
        # The wait for the bucket is outside of the semaphore, or an outage would hold up the blobs that are on disk.
        if self.read_pruned and question.whole is None and not any(contents.data) and not contents.pieces:
            pruned = await self.read_pruned(question.ids)
            contents = await asyncio.to_thread(build_contents, map(pruned.get, question.ids))
        return await asyncio.to_thread(encode, contents)

    async def _pieces_of(self, blob_id: str) -> dict[str, bytes]:
        """Returns the pieces of a large blob. It is kept for a while, since they are asked for in several questions."""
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
