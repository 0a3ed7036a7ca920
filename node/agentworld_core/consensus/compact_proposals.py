"""Compact proposals: large proposals are gossiped without their batch of actions.

A compact proposal, called an *offer* on the wire, contains only the signed proposal and the block. Receivers rebuild
the batch from their pending actions (see ``outlines``), or else fetch it by its content id, like any other blob. That
id is the block's ``action_root``, so the data needs no further proof.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Annotated

from agentworld_core.codec import U64, Hash, array_head, encode, items_up_to, message
from agentworld_core.dataclass import dataclass
from agentworld_core.messages import Proposal, ProposalBody, WorldBlock

MAX_FULL_PROPOSAL_BYTES = 128 * 1024
"""Larger proposals are gossiped in compact form. Below this size, an offer and a request would cost more."""
MAX_FULL_FRUGAL_BYTES = 8 * 1024
"""The lower limit for a proposal that is sent again, or over congested links. There, bytes cost more than a request."""
MANY_ACTIONS = 64
"""The lower limit also applies from this many actions on, because peers have already decoded them from gossip."""
MAX_OFFER_BYTES = 128 * 1024
"""The size limit of a proposal that is gossiped without its batch of actions.

A block that refers to thousands of event segments can exceed it. The full proposal is then sent instead.
"""
MAX_OFFERED_BATCH_BYTES = 1024 * 1024
"""The size limit of the batch of a compact proposal."""
# The start of an encoded ProposalBody: the header of an array of four items, and the schema number.
_PROPOSAL_BODY_PREFIX = array_head(4) + bytes([ProposalBody.SCHEMA_NUMBER])  # type: ignore[attr-defined]


@message(33, "proposal_offer")
class ProposalOffer:
    """A compact proposal: the proposal and its block, without the batch.

    The receiver fetches the batch by its content id, which is the block's ``action_root``.
    """

    proposal: Proposal
    block: WorldBlock
    batch_bytes: U64  #: length of the encoded batch
    parts: Annotated[tuple[Hash, ...], items_up_to(16)] = ()  #: unused: sent empty, and ignored when received


@dataclass(frozen=True)
class ServedBatch:
    """An encoded batch of actions that this node serves to peers."""

    block: WorldBlock
    data: bytes


@dataclass(frozen=True)
class BatchFetch:
    """The download of a batch that peers have announced in compact proposals.

    The collections are updated while the download runs. ``offers`` has the compact proposals by peer id, ``members``
    lists the connected members that can be asked, and ``lacking`` has the peers that turned out not to have the batch.
    """

    block: WorldBlock
    offers: dict[str, ProposalOffer] = dataclasses.field(default_factory=dict)
    members: list[str] = dataclasses.field(default_factory=list)
    lacking: set[str] = dataclasses.field(default_factory=set)


FETCHES_PER_PEER = 2
"""The most batch downloads that one peer's compact proposals can keep open. A further one replaces its oldest."""
SERVED_PER_PROPOSER = 2
"""The number of batches of each proposer that this node serves. The newest ones are retained."""


def encode_full_proposal(offer: ProposalOffer, batch: bytes) -> bytes:
    """Return the encoded ProposalBody for a compact proposal and its encoded batch, without decoding the batch."""
    return _PROPOSAL_BODY_PREFIX + encode(offer.proposal) + encode(offer.block) + batch


class OfferedBatches:
    """Tracks the batches of compact proposals that this node is downloading or serving.

    Memory is bounded per peer and per proposer. Failed downloads need no retry timer: while a height is undecided,
    every node that has the batch repeats its offer, and the next offer starts a new download.
    """

    def __init__(self) -> None:
        self._fetches: dict[str, BatchFetch] = {}
        self.served: dict[str, ServedBatch] = {}
        """The batches that this node serves, by content id."""

    def serve(self, block: WorldBlock, encoded: bytes) -> ServedBatch:
        """Start serving a block's encoded batch to peers. This may evict an older batch of the same proposer."""
        batch = self.served[block.action_root] = ServedBatch(block, encoded)
        # The limit is per proposer, so a proposer that sends many batches evicts only its own.
        proposer_roots = [root for root, served in self.served.items() if served.block.proposer_id == block.proposer_id]
        for root in proposer_roots[:-SERVED_PER_PROPOSER]:
            del self.served[root]
        return batch

    def add_offer(self, peer_id: str, offer: ProposalOffer, *, members: Iterable[str]) -> BatchFetch | None:
        """Record that a peer has sent a verified compact proposal (``offer``) whose batch this node does not have.

        ``members`` are the currently connected members, which may be asked for the batch. Return the download that the
        caller must start, or None if it is already in progress.
        """
        root = offer.block.action_root
        existing = self._fetches.get(root)
        if existing is None or peer_id not in existing.offers:
            self._make_room(peer_id)
        fetch = self._fetches.setdefault(root, BatchFetch(offer.block))
        fetch.offers[peer_id] = offer
        fetch.members[:] = members
        fetch.lacking.discard(peer_id)  # the new offer says that the peer has the batch now
        return fetch if existing is None else None

    def is_fetching(self, height: int) -> bool:
        """Return whether a batch for this height is being downloaded."""
        return any(fetch.block.height == height for fetch in self._fetches.values())

    def finish_fetch(self, fetch: BatchFetch, batch: bytes | None) -> list[bytes]:
        """Finish a download, and return the encoded full proposals that the fetched batch completes.

        ``batch`` is None if the download failed. The result is empty in that case, and if the download has been
        canceled.
        """
        root = fetch.block.action_root
        if self._fetches.get(root) is not fetch:
            return []  # canceled: the height is decided, or newer offers evicted it
        del self._fetches[root]
        if batch is None:
            return []
        self.serve(fetch.block, batch)
        return list(dict.fromkeys(encode_full_proposal(offer, batch) for offer in fetch.offers.values()))

    def note_decided(self, height: int) -> None:
        """Cancel all downloads up to a decided height, and stop serving the batches of lower heights.

        The batches of the decided height are still served, because other nodes may not have decided it yet.
        """
        for root in [root for root, fetch in self._fetches.items() if fetch.block.height <= height]:
            # Without peers to ask, the running download sends no further request.
            canceled = self._fetches.pop(root)
            canceled.members.clear()
            canceled.offers.clear()
        self.served = {root: batch for root, batch in self.served.items() if batch.block.height >= height}

    def _make_room(self, peer_id: str) -> None:
        """Drop a peer's oldest compact proposals, so that one more stays within the limit per peer.

        The download of a batch is canceled if this leaves no compact proposal that announces it.
        """
        offered_roots = [root for root, fetch in self._fetches.items() if peer_id in fetch.offers]
        for root in offered_roots[: len(offered_roots) - FETCHES_PER_PEER + 1]:
            del self._fetches[root].offers[peer_id]
            if not self._fetches[root].offers:
                del self._fetches[root]
