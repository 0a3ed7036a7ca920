"""Large proposals between validators: what to gossip of them, and the fetching of their batches."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.blob_protocol import MAX_BLOB_RESPONSE_BYTES, Contents, GetContents, check_contents
from agentworld_core.codec import decode, encode
from agentworld_core.consensus.compact_proposals import (
    MAX_FULL_PROPOSAL_BYTES,
    MAX_OFFER_BYTES,
    MAX_PARTS,
    BatchFetch,
    OfferedBatches,
    ProposalOffer,
    encode_full_proposal,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, MalformedEncoding, NotFound
from agentworld_core.messages import ProposalBody
from agentworld_node.consensus.legacy_parts import OlderNodes
from agentworld_node.metrics import Metrics
from agentworld_node.sync.blobs import Content
from agentworld_node.util.aio import Spawner

log = logging.getLogger(__name__)

BATCH = "batch"
"""What peers are marked for here. The history comes by the same request, but it is slower and may wait."""
BATCH_SECONDS = 30.0
"""Time for a whole batch on a slow line. A peer that is silent costs less, since others are asked beside it."""


@dataclass(kw_only=True, eq=False)
class OfferExchange:
    """Offers of large proposals, and requests for their batches.

    ``admits`` says which peers are members. ``take`` gets every complete proposal with the peer that gave its batch, as
    if that peer had gossiped it whole.
    """

    content: Content
    metrics: Metrics
    admits: Callable[[str], bool]
    take: Callable[[str, bytes], object]

    def __post_init__(self) -> None:
        self._batches = OfferedBatches()
        self._spawner = Spawner()
        self._older = OlderNodes(self.content.world_id, self.content.asker.network, self._batches, self.metrics)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Serves batches, and fetches until the task group ends."""
        self._spawner.open(tasks)
        self._older.start()
        self.content.undecided = self._read

    def offer_of(self, body: ProposalBody, *, size: int) -> bytes | None:
        """Returns the offer to gossip for a proposal of this size, and serves its batch.

        Returns None for a proposal that is to be gossiped whole: a small one, or one that no offer can describe.
        """
        if size <= MAX_FULL_PROPOSAL_BYTES:
            return None
        batch = self._batches.served.get(body.block.action_root) or self._batches.serve(body.block, encode(body.batch))
        if len(batch.parts) > MAX_PARTS:
            return None
        offer = encode(ProposalOffer(body.proposal, body.block, len(batch.data), batch.parts))
        return offer if len(offer) <= MAX_OFFER_BYTES else None

    def offered(self, peer_id: str, offer: ProposalOffer) -> None:
        """Fetches the batch of a verified offer; raises HashMismatch when the peer is banned."""
        asker = self.content.asker
        if asker.scores.is_banned(peer_id, BATCH, monotonic_ms()):
            raise HashMismatch("is by a peer whose batches were wrong", field="offer", value=peer_id)
        batch = self._batches.served.get(offer.block.action_root)
        if batch is not None:
            self.take(peer_id, encode_full_proposal(offer, batch.data))
            return
        # Others than those that offered the batch may have it as well, for gossip comes from further away.
        members = filter(self.admits, asker.network.connected())
        fetch = self._batches.add_offer(peer_id, offer, members=members)
        if fetch is not None:
            self._spawner.spawn(self._fetch(fetch, len(offer.parts)), name="fetch-batch")

    def decided(self, height: int) -> None:
        """Stops fetching for a height that is decided."""
        self._batches.note_decided(height)

    async def _fetch(self, fetch: BatchFetch, parts: int) -> None:
        root = fetch.block.action_root
        question = GetContents(self.content.world_id, (root,), None)
        count = partial(self.metrics.count, "agentworld_parts_total", parts)

        async def take(peer_id: str, answer: bytes) -> tuple[str, bytes]:
            try:
                contents = decode(Contents, answer, limit=MAX_BLOB_RESPONSE_BYTES)
                if contents.pieces:
                    raise MalformedEncoding("is more than a proposal may have", field="pieces")
                return peer_id, check_contents(question, contents)[root]
            except AgentWorldError as error:
                if not isinstance(error, NotFound):
                    count(outcome="wrong")
                raise

        try:
            giver, batch = await self.content.asker.ask(
                BATCH,
                encode(question),
                take,
                peers=fetch.members,
                likely=fetch.offers,
                lacking=fetch.lacking,
                seconds=BATCH_SECONDS,
                send=partial(self._older.request, fetch.offers),
            )
        except AgentWorldError as error:
            log.debug("nobody gives the batch %s: %s", root, error)
            count(outcome="refused")
            self._batches.finish_fetch(fetch, None)
            return
        count(outcome="fetched")
        for proposal in self._batches.finish_fetch(fetch, batch):
            self.take(giver, proposal)

    def _read(self, content_id: str) -> bytes | None:
        batch = self._batches.served.get(content_id)
        if batch is None:
            return None
        self.metrics.count("agentworld_parts_total", len(batch.parts), outcome="served")
        return batch.data
