"""Rebuild proposed batches from this node's pending actions, and serve the outlines that peers need to do the same.

See ``agentworld_core.consensus.outlines``. A proposer gossips the outline beside its compact proposal, which saves a
round trip. A node that does not get it asks for it. All of this is only a shortcut: after any failure, the caller
downloads the whole batch.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import decode, encode
from agentworld_core.consensus.compact_proposals import BatchFetch
from agentworld_core.consensus.outlines import (
    MAX_GOSSIP_BYTES,
    MAX_REQUEST_BYTES,
    MAX_RESPONSE_BYTES,
    BatchOutline,
    GetBatch,
    GossipWait,
    build_outline,
    find_actions,
    rebuild_batch,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.ids import protocol, topic
from agentworld_core.messages import MAX_MEMBERS, ActionBatch, ActionEnvelope, ProposalBody
from agentworld_node.sync.peer_requests import PeerRequester, decode_request
from agentworld_node.util.aio import offload, start_shared_task
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

GET_BATCH = protocol("get_batch")
MAX_KNOWN_BATCHES = 4
_ACTION_BYTES = 256  # the estimated size of an action
GOSSIP_POLL_SECONDS = 0.05


@dataclass(kw_only=True, eq=False)
class OutlineExchange:
    """Holds the batches of the latest proposals for peers, and rebuilds the batches that peers propose.

    ``is_member`` returns whether a peer is a member, and ``pending_actions`` this node's uncommitted actions.
    """

    world_id: str
    requester: PeerRequester
    is_member: Callable[[str], bool]
    pending_actions: Callable[[], Iterable[ActionEnvelope]]

    def __post_init__(self) -> None:
        self.batches: BoundedDict[str, ActionBatch] = BoundedDict(max_size=MAX_KNOWN_BATCHES)
        """The batches of the latest proposals that this node has sent or verified, by content id."""
        self._topic = topic(self.world_id, "consensus.outline")
        # The latest outline that each member has gossiped, and an event that is replaced whenever one arrives.
        self._gossiped: BoundedDict[str, BatchOutline] = BoundedDict(max_size=MAX_MEMBERS)
        self._arrival = asyncio.Event()

    def start(self) -> None:
        """Subscribe to the outlines of members, and register the handler for GetBatch requests."""
        self.requester.network.subscribe(self._topic, self._receive)
        self.requester.network.serve(GET_BATCH, self._serve)

    def note_proposal(self, body: ProposalBody) -> None:
        """Start to serve the batch of a proposal that this node has sent or verified."""
        self.batches[body.block.action_root] = body.batch

    def create_message(self, body: ProposalBody) -> tuple[str, bytes]:
        """Return the topic and the payload with which to gossip the outline of a proposal's batch."""
        return self._topic, encode(build_outline(body.batch, action_root=body.block.action_root))

    def note_decided(self, height: int) -> None:
        """Drop all batches but those of the last two decided heights, which a peer on a slow link may still need."""
        for root in [root for root, batch in self.batches.items() if batch.height < height - 1]:
            del self.batches[root]

    async def rebuild(self, fetch: BatchFetch) -> tuple[str, ActionBatch] | None:
        """Return the id of a peer that has helped and the verified batch. Download only the missing actions.

        Return None if that fails, for example because a pending action is forged.
        """
        root = fetch.block.action_root
        try:
            peer_id, outline = self._find_gossiped(fetch) or await self._fetch_outline(fetch)
            batch_bytes = min((offer.batch_bytes for offer in fetch.offers.values()), default=0)
            known = await self._collect_actions(outline, batch_bytes)
            if missing := [position for position, action in enumerate(known) if action is None]:
                peer_id, outline = await self._request(fetch, missing)
            return peer_id, await offload(len(known) * _ACTION_BYTES, rebuild_batch, outline, known, action_root=root)
        except AgentWorldError as error:
            log.debug("failed to rebuild batch %s: %s", root, error)
            return None

    def _find_gossiped(self, fetch: BatchFetch) -> tuple[str, BatchOutline] | None:
        """Return the outline that one of the peers that offer a batch has gossiped for it, with that peer's id."""
        for peer_id in fetch.offers:
            outline = self._gossiped.get(peer_id)
            if outline is not None and outline.action_root == fetch.block.action_root:
                return peer_id, outline
        return None

    async def _fetch_outline(self, fetch: BatchFetch) -> tuple[str, BatchOutline]:
        """Request an outline, but take the gossiped one if that arrives first. The smaller offer has overtaken it."""

        async def wait_for_gossip() -> tuple[str, BatchOutline]:
            while (found := self._find_gossiped(fetch)) is None:
                await self._arrival.wait()
            return found

        sources = [
            start_shared_task(source, name="outline") for source in (wait_for_gossip(), self._request(fetch, ()))
        ]
        try:
            await asyncio.wait(sources, return_when=asyncio.FIRST_COMPLETED)
            return next(source for source in sources if source.done()).result()
        finally:
            for source in sources:
                source.cancel()

    async def _request(self, fetch: BatchFetch, positions: Sequence[int]) -> tuple[str, BatchOutline]:
        """Ask the peers that have offered the batch for its outline, or for the actions at these positions."""

        async def parse_response(peer_id: str, response: bytes) -> tuple[str, BatchOutline]:
            decoding_cost = len(response) if positions else 0  # the ids are a single string
            return peer_id, await offload(decoding_cost, decode, BatchOutline, response, limit=MAX_RESPONSE_BYTES)

        request = encode(GetBatch(self.world_id, fetch.block.action_root, tuple(positions)))
        return await self.requester.request(GET_BATCH, request, parse_response, peers=lambda: list(fetch.offers))

    async def _collect_actions(self, outline: BatchOutline, batch_bytes: int) -> list[ActionEnvelope | None]:
        """Return the pending action for each id in an outline, or None for one that has to be requested.

        On a slow link, the proposal overtakes the gossip with its actions. Requesting them would put a second copy
        behind the first, so this waits for as long as the gossip keeps arriving.
        """
        wait = GossipWait(batch_bytes)
        while True:
            known = find_actions(outline, self.pending_actions())
            links = self.requester.network.links().values()
            if not any(link.is_receiving for link in links):
                return known
            known_bytes = sum(len(encode(action)) for action in known if action is not None)
            received_bytes = sum(link.received_bytes for link in links)
            if all(known) or not wait.lasts(monotonic_ms(), known_bytes, received_bytes=received_bytes):
                return known
            await asyncio.sleep(GOSSIP_POLL_SECONDS)

    def _receive(self, peer_id: str, payload: bytes) -> bool:
        """Keep a member's gossiped outline, and return whether the network may relay it."""
        if not self.is_member(peer_id):
            return False
        try:
            self._gossiped[peer_id] = decode(BatchOutline, payload, limit=MAX_GOSSIP_BYTES)
        except AgentWorldError as error:
            log.debug("rejected an outline from %s: %s", peer_id, error)
            return False
        self._arrival.set()
        self._arrival = asyncio.Event()
        return True

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        request = decode_request(GetBatch, payload, world_id=self.world_id, limit=MAX_REQUEST_BYTES)
        batch = self.batches.get(request.action_root)
        if batch is None:
            raise NotFound("is not the batch of a recent proposal", field="action_root", value=request.action_root)
        return encode(build_outline(batch, request.positions, action_root=request.action_root))
