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
from agentworld_node.consensus.legacy_parts import LegacyPartExchange
from agentworld_node.metrics import Metrics
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.util.aio import Spawner

log = logging.getLogger(__name__)

BATCH_SUBJECT = "batch"
"""The category under which a peer's performance is scored when this node fetches a proposal's batch from it.

Old blocks are fetched with the same request type, but that is slower and less urgent, so it has its own category.
"""
BATCH_TIMEOUT_SECONDS = 30.0
"""The timeout for fetching a whole batch, long enough for a slow link.

An unresponsive peer delays the fetch by less than this, because other peers are asked in parallel.
"""


@dataclass(kw_only=True, eq=False)
class OfferExchange:
    """Converts large proposals to compact ones (offers), serves their batches, and fetches the batches of peers.

    ``is_member`` returns whether a peer is a member. ``deliver`` receives the id of the peer that supplied a batch and
    the encoded full proposal, as if that peer had gossiped it.
    """

    content: BlobExchange
    metrics: Metrics
    is_member: Callable[[str], bool]
    deliver: Callable[[str, bytes], object]

    def __post_init__(self) -> None:
        self._batches = OfferedBatches()
        self._spawner = Spawner()
        self._legacy = LegacyPartExchange(
            self.content.world_id, self.content.requester.network, self._batches, self.metrics
        )

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start to serve batches to peers. Fetches run as tasks in ``tasks``."""
        self._spawner.open(tasks)
        self._legacy.start()
        self.content.read_proposal_batch = self._read_batch

    def create_offer(self, body: ProposalBody, *, size: int) -> bytes | None:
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

    def receive_offer(self, peer_id: str, offer: ProposalOffer) -> None:
        """Fetch the batch of a verified compact proposal in the background, and then deliver the full proposal.

        A batch that this node already has is delivered immediately. Raises HashMismatch if the peer is banned for
        sending invalid batches.
        """
        asker = self.content.requester
        if asker.scores.is_banned(peer_id, BATCH_SUBJECT, monotonic_ms()):
            raise HashMismatch(
                "comes from a peer that is banned for sending invalid batches", field="offer", value=peer_id
            )
        batch = self._batches.served.get(offer.block.action_root)
        if batch is not None:
            self.deliver(peer_id, encode_full_proposal(offer, batch.data))
            return
        # Gossip is relayed, so the offer's author may not be connected to this node. Other members may have fetched the
        # batch already, so they are asked too.
        members = filter(self.is_member, asker.network.connected())
        fetch = self._batches.add_offer(peer_id, offer, members=members)
        if fetch is not None:
            self._spawner.spawn(self._fetch(fetch, len(offer.parts)), name="fetch-batch")

    def note_decided(self, height: int) -> None:
        """Cancel the downloads of proposed action batches up to ``height``, at which a block has been decided."""
        self._batches.note_decided(height)

    async def _fetch(self, fetch: BatchFetch, part_count: int) -> None:
        root = fetch.block.action_root
        request = GetContents(self.content.world_id, (root,), None)
        count_parts = partial(self.metrics.count, "agentworld_parts_total", part_count)

        async def parse_response(peer_id: str, response: bytes) -> tuple[str, bytes]:
            try:
                contents = decode(Contents, response, limit=MAX_BLOB_RESPONSE_BYTES)
                if contents.pieces:
                    raise MalformedEncoding("the batch exceeds the maximum size of a proposal", field="pieces")
                return peer_id, check_contents(request, contents)[root]
            except AgentWorldError as error:
                if not isinstance(error, NotFound):
                    count_parts(outcome="wrong")
                raise

        try:
            supplier_id, batch = await self.content.requester.request(
                BATCH_SUBJECT,
                encode(request),
                parse_response,
                peers=fetch.members,
                preferred=fetch.offers,
                not_found=fetch.lacking,
                seconds=BATCH_TIMEOUT_SECONDS,
                send=partial(self._legacy.request, fetch.offers),
            )
        except AgentWorldError as error:
            log.debug("failed to fetch batch %s from any peer: %s", root, error)
            count_parts(outcome="refused")
            self._batches.finish_fetch(fetch, None)
            return
        count_parts(outcome="fetched")
        for proposal in self._batches.finish_fetch(fetch, batch):
            self.deliver(supplier_id, proposal)

    def _read_batch(self, content_id: str) -> bytes | None:
        """Return the encoded batch of actions that a peer has requested, or None if this node does not serve it."""
        batch = self._batches.served.get(content_id)
        if batch is None:
            return None
        self.metrics.count("agentworld_parts_total", len(batch.parts), outcome="served")
        return batch.data
