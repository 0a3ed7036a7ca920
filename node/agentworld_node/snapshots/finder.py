"""Find the nearest snapshot below a height: on this node's disk, in the bucket, or on its peers.

The answer is only a hint. Its reader verifies the snapshot against the block, and asks again if it is unusable.
"""

from __future__ import annotations

import asyncio
import logging

from agentworld_core.blob_protocol import MAX_BLOB_REQUEST_BYTES
from agentworld_core.codec import decode_value, encode, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, MalformedEncoding, NotFound
from agentworld_core.ids import protocol
from agentworld_core.messages import GetBlocks
from agentworld_node.backup.pruned_history import PrunedHistory
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.sync.peer_requests import PeerRequester, decode_request

log = logging.getLogger(__name__)

FIND_SNAPSHOT = protocol("find_snapshot")
# After the first useful answer, the other peers have this long to name a nearer snapshot.
BETTER_ANSWER_SECONDS = 1.0
_MAX_RESPONSE_BYTES = 9


@dataclass(eq=False, kw_only=True)
class SnapshotFinder:
    """Answers ``snapshot_before`` for this node's clients and for its peers."""

    ledger: Ledger
    requester: PeerRequester
    pruned: PrunedHistory

    def start(self) -> None:
        """Start answering the requests of peers."""
        self.requester.network.serve(FIND_SNAPSHOT, self._serve)

    async def snapshot_before(self, height: int) -> int:
        """Return the height of the latest snapshot at or below ``height`` that this node can serve, or 0."""
        ledger = self.ledger
        height = min(height, ledger.height)
        height -= height % ledger.genesis.parameters.snapshot_interval
        try:
            found = await self._find_own(height)
        except BucketUnavailable:
            if (answer := await self._ask_peers(height)) is not None:
                return answer
            raise
        if found == height or self.pruned.height or not ledger.may_lack_blobs:
            return found
        answer = await self._ask_peers(height)
        if found or answer or ledger.first_height == 1:
            return max(found, answer or 0)
        # After a restore, the old blocks are only in the bucket until the backfill has reached them.
        in_bucket = await self.pruned.bucket.request(lambda source: source.snapshot_before(height), height=height)
        return in_bucket or 0

    async def _find_own(self, height: int) -> int:
        found = await asyncio.to_thread(self.ledger.snapshot_before, height)
        if found < height:
            found = max(found, await self.pruned.unbuilt_snapshot_before(height))
        return found or await self.pruned.snapshot_before(height)

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        request = decode_request(
            GetBlocks, payload, world_id=self.ledger.genesis.world_id, limit=MAX_BLOB_REQUEST_BYTES
        )
        return encode_value(await self._find_own(request.from_height))

    async def _ask_peers(self, height: int) -> int | None:
        """Return the best answer of the peers, or None if no peer has a snapshot and no storage node has answered.

        Peers may have kept different snapshots, or still be computing them.
        """
        answers = list[int]()
        storage = {member.peer_id for member in self.ledger.next_directory().members if "storage" in member.roles}
        deadline = asyncio.timeout(None)

        async def note_answer(peer_id: str, response: bytes) -> None:
            answer = decode_value(response, limit=_MAX_RESPONSE_BYTES)
            interval = self.ledger.genesis.parameters.snapshot_interval
            if type(answer) is not int or not 0 <= answer <= height or answer % interval:
                raise MalformedEncoding(f"must be the height of a snapshot, at most {height}", field="height")
            if answer or peer_id in storage:
                answers.append(answer)
            if answers and deadline.when() is None:
                deadline.reschedule(asyncio.get_running_loop().time() + BETTER_ANSWER_SECONDS)
            if answer < height:
                raise NotFound("no peer has this snapshot", field="height", value=height)

        request = encode(GetBlocks(self.ledger.genesis.world_id, height, 1))
        try:
            async with deadline:
                await self.requester.request(FIND_SNAPSHOT, request, note_answer, preferred=storage)
        except (AgentWorldError, TimeoutError) as error:
            log.debug("the search for the snapshot at height %d has ended: %r", height, error)
        return max(answers, default=None)
