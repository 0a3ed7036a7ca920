"""Send and receive compact proposals, which are called offers on the wire.

A large proposal is gossiped without its batch of actions. Each receiver rebuilds the batch from its pending actions
(see ``outlines``), or else fetches it by its content id from a member that has it.

The bookkeeping is in ``agentworld_core.consensus.compact_proposals``; this module does the I/O.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable

from agentworld_core.blob_protocol import MAX_BLOB_RESPONSE_BYTES, Contents, GetContents, check_contents
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import decode, encode
from agentworld_core.consensus.compact_proposals import (
    MANY_ACTIONS,
    MAX_FULL_FRUGAL_BYTES,
    MAX_FULL_PROPOSAL_BYTES,
    MAX_OFFER_BYTES,
    MAX_OFFERED_BATCH_BYTES,
    BatchFetch,
    OfferedBatches,
    ProposalOffer,
    encode_full_proposal,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, MalformedEncoding, NotFound
from agentworld_core.messages import ActionEnvelope, ProposalBody
from agentworld_node.consensus.outlines import MAX_KNOWN_BATCHES, OutlineExchange
from agentworld_node.metrics import Metrics
from agentworld_node.sync.blobs import GET_CONTENT, BlobExchange
from agentworld_node.util.aio import Spawner
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

BATCH_SUBJECT = "batch"
"""The category under which a peer's performance is scored when this node fetches a proposal's batch from it.

Old blocks are fetched with the same request type, but that is slower and less urgent, so it has its own category.
"""


@dataclass(kw_only=True, eq=False)
class OfferExchange:
    """Converts large proposals to compact ones (offers), serves their batches, and fetches the batches of peers.

    ``is_member`` returns whether a peer is a member. ``deliver`` receives the id of the peer that supplied a batch and
    the encoded full proposal, as if that peer had gossiped it. ``pending_actions`` returns the uncommitted actions.
    """

    content: BlobExchange
    metrics: Metrics
    is_member: Callable[[str], bool]
    deliver: Callable[[str, bytes], object]
    pending_actions: Callable[[], Iterable[ActionEnvelope]]

    def __post_init__(self) -> None:
        self._batches = OfferedBatches()
        self.rebuilt: BoundedDict[bytes, ProposalBody] = BoundedDict(max_size=MAX_KNOWN_BATCHES)
        """The latest proposals that were rebuilt from pending actions, by their encoding. They need no decoding."""
        self._spawner = Spawner()
        self.outlines = OutlineExchange(
            world_id=self.content.world_id,
            requester=self.content.requester,
            is_member=self.is_member,
            pending_actions=self.pending_actions,
        )

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start to serve batches to peers. Fetches run as tasks in ``tasks``."""
        self._spawner.open(tasks)
        self.outlines.start()
        self.content.read_proposal_batch = self._read_batch

    def is_fetching(self, height: int) -> bool:
        """Return whether the batch of a proposal for this height is on its way."""
        return self._batches.is_fetching(height)

    def create_offer(self, body: ProposalBody, *, size: int, is_frugal: bool = False) -> bytes | None:
        """Return the encoded compact form of a proposal, and start to serve its batch to peers.

        ``size`` is the length of the encoded full proposal. Return None if the full proposal must be gossiped instead,
        because it is small or exceeds the limits of the compact form. ``is_frugal`` lowers the size that counts as
        small.
        """
        is_frugal = is_frugal or len(body.batch.actions) >= MANY_ACTIONS
        if size <= MAX_FULL_PROPOSAL_BYTES and (not is_frugal or size <= MAX_FULL_FRUGAL_BYTES):
            return None
        batch = self._batches.served.get(body.block.action_root) or self._batches.serve(body.block, encode(body.batch))
        if len(batch.data) > MAX_OFFERED_BATCH_BYTES:
            return None
        offer = encode(ProposalOffer(body.proposal, body.block, len(batch.data)))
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
        root = offer.block.action_root
        batch = self._batches.served.get(root)
        if batch is None and root in self.outlines.batches:  # the proposal has arrived in full before
            batch = self._batches.serve(offer.block, encode(self.outlines.batches[root]))
        if batch is not None:
            self.deliver(peer_id, encode_full_proposal(offer, batch.data))
            return
        # Gossip is relayed, so the offer's author may not be connected to this node. Other members may have fetched the
        # batch already, so they are asked too.
        members = filter(self.is_member, asker.network.connected())
        fetch = self._batches.add_offer(peer_id, offer, members=members)
        if fetch is not None:
            self._spawner.spawn(self._fetch(fetch), name="fetch-batch")

    def note_decided(self, height: int) -> None:
        """Cancel the downloads of proposed action batches up to ``height``, at which a block has been decided."""
        self._batches.note_decided(height)
        self.outlines.note_decided(height)
        self.rebuilt.clear()

    async def _fetch(self, fetch: BatchFetch) -> None:
        root = fetch.block.action_root
        try:
            rebuilt = await self._rebuild(fetch)
            supplier_id, batch = rebuilt or await self._download(fetch)
        except AgentWorldError as error:
            log.debug("failed to fetch batch %s from any peer: %s", root, error)
            self._count("refused")
            self._batches.finish_fetch(fetch, None)
            return
        self._count("fetched")
        for proposal in self._batches.finish_fetch(fetch, batch):
            self.deliver(supplier_id, proposal)

    async def _rebuild(self, fetch: BatchFetch) -> tuple[str, bytes] | None:
        """Rebuild a batch from the pending actions, and return the same as ``_download``, or None if that fails."""
        if (rebuilt := await self.outlines.rebuild(fetch)) is None:
            return None
        supplier_id, batch = rebuilt
        for offer in fetch.offers.values():
            self.rebuilt[encode_full_proposal(offer, encode(batch))] = ProposalBody(offer.proposal, offer.block, batch)
        return supplier_id, encode(batch)

    async def _download(self, fetch: BatchFetch) -> tuple[str, bytes]:
        """Download a whole batch from the members that respond best, and return its supplier's id and the batch."""
        root = fetch.block.action_root
        request = GetContents(self.content.world_id, (root,), None)

        async def parse_response(peer_id: str, response: bytes) -> tuple[str, bytes]:
            try:
                contents = decode(Contents, response, limit=MAX_BLOB_RESPONSE_BYTES)
                if contents.pieces:
                    raise MalformedEncoding("the batch exceeds the maximum size of a proposal", field="pieces")
                return peer_id, check_contents(request, contents)[root]
            except AgentWorldError as error:
                if not isinstance(error, NotFound):
                    self._count("wrong")
                raise

        return await self.content.requester.request(
            GET_CONTENT,
            encode(request),
            parse_response,
            peers=fetch.members,
            preferred=fetch.offers,
            not_found=fetch.lacking,
            subject=BATCH_SUBJECT,
        )

    def _read_batch(self, content_id: str) -> bytes | None:
        """Return the encoded batch of actions that a peer has requested, or None if this node does not serve it."""
        batch = self._batches.served.get(content_id)
        if batch is None:
            return None
        self._count("served")
        return batch.data

    def _count(self, outcome: str) -> None:
        self.metrics.count("agentworld_proposal_batches_total", outcome=outcome)
