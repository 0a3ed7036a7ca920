"""Send and receive compact proposals, which are called offers on the wire.

A large proposal is gossiped without its batch of actions. Each receiver then fetches the batch by its content id from a
member that has it. The bookkeeping is in ``agentworld_core.consensus.compact_proposals``; this module does the I/O.
"""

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
"""The subject under which peers are scored for batch requests.

History is fetched with the same request type, but is slower and less urgent, so it is scored separately.
"""
BATCH_SECONDS = 30.0
"""The timeout for fetching a whole batch, long enough for a slow link.

An unresponsive peer delays the fetch by less than this, because other peers are asked in parallel.
"""


@dataclass(kw_only=True, eq=False)
class OfferExchange:
    """Converts large proposals to compact ones (offers), serves their batches, and fetches the batches of peers.

    ``is_member`` returns whether a peer is a member. ``deliver`` receives the id of the peer that supplied a batch and
    the encoded full proposal, as if that peer had gossiped it.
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
        """Start to serve batches to peers. Fetches run as tasks in ``tasks``."""
        self._spawner.open(tasks)
        self._older.start()
        self.content.undecided = self._read

    def offer_of(self, body: ProposalBody, *, size: int) -> bytes | None:
        """Return the encoded compact form of a proposal, and start to serve its batch to peers.

        ``size`` is the length of the encoded full proposal. Return None if the full proposal must be gossiped instead,
        because it is small or exceeds the limits of the compact form.
        """
        if size <= MAX_FULL_PROPOSAL_BYTES:
            return None
        batch = self._batches.served.get(body.block.action_root) or self._batches.serve(body.block, encode(body.batch))
        if len(batch.parts) > MAX_PARTS:
            return None
        offer = encode(ProposalOffer(body.proposal, body.block, len(batch.data), batch.parts))
        return offer if len(offer) <= MAX_OFFER_BYTES else None

    def offered(self, peer_id: str, offer: ProposalOffer) -> None:
        """Fetch the batch of a verified compact proposal in the background, and then deliver the full proposal.

        A batch that this node already has is delivered immediately. Raises HashMismatch if the peer is banned for
        sending invalid batches.
        """
        asker = self.content.asker
        if asker.scores.is_banned(peer_id, BATCH, monotonic_ms()):
            raise HashMismatch("is by a peer whose batches were wrong", field="offer", value=peer_id)
        batch = self._batches.served.get(offer.block.action_root)
        if batch is not None:
            self.take(peer_id, encode_full_proposal(offer, batch.data))
            return
        # Gossip is relayed, so the offer's author may not be connected to this node. Other members may have fetched the
        # batch already, so they are asked too.
        members = filter(self.admits, asker.network.connected())
        fetch = self._batches.add_offer(peer_id, offer, members=members)
        if fetch is not None:
            self._spawner.spawn(self._fetch(fetch, len(offer.parts)), name="fetch-batch")

    def decided(self, height: int) -> None:
        """Cancel the batch fetches for all heights up to this decided one."""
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
        """Return the encoded batch with this content id for a peer's request, or None if this node does not serve
        it.
        """
        batch = self._batches.served.get(content_id)
        if batch is None:
            return None
        self.metrics.count("agentworld_parts_total", len(batch.parts), outcome="served")
        return batch.data
