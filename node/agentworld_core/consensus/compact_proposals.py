"""Large proposals: they are gossiped without their batch, which is fetched by its content id as all other content.

This content id is the ``action_root`` of the block, so what was fetched needs no other proof.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Annotated

from agentworld_core.codec import U64, Hash, array_head, encode, items_up_to, message
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.messages import Proposal, ProposalBody, WorldBlock

LARGE_BYTES = 128 * 1024
"""Larger proposals are offered. A smaller one is sent whole, which costs less than an offer and a request."""
OFFER_BYTES = 128 * 1024
"""Largest offer. A proposal whose block alone is larger, with thousands of segments, is sent whole."""
PART_BYTES = 64 * 1024
MAX_PARTS = 16
_WHOLE = array_head(4) + bytes([ProposalBody.SCHEMA_NUMBER])  # type: ignore[attr-defined]


@message(33, "proposal_offer")
class ProposalOffer:
    """A proposal and its block; the ``action_root`` of the block is the content id by which the batch is fetched."""

    proposal: Proposal
    block: WorldBlock
    batch_bytes: U64  #: length of the encoded batch, for nodes of earlier releases
    parts: Annotated[tuple[Hash, ...], items_up_to(MAX_PARTS)]  #: content ids of its pieces of 64 KiB, for them too


@dataclass(frozen=True)
class Batch:
    """An encoded batch that this node serves, and the content ids of its parts."""

    block: WorldBlock
    data: bytes
    parts: tuple[str, ...]


@dataclass(frozen=True)
class Fetch:
    """A batch that is missing. Its offers by peer, whom to ask and who lacks it change while peers are asked."""

    block: WorldBlock
    offers: dict[str, ProposalOffer] = dataclasses.field(default_factory=dict)
    members: list[str] = dataclasses.field(default_factory=list)
    lacking: set[str] = dataclasses.field(default_factory=set)


FETCHES_PER_PEER = 2
"""Batches fetched for the offers of one peer. A new offer replaces the oldest one of the same peer."""
KEPT_PER_PROPOSER = 2
"""Batches of one proposer that this node serves: the newest ones."""


def whole(offer: ProposalOffer, batch: bytes) -> bytes:
    """Returns the encoding of the whole proposal. The batch is not decoded for it."""
    return _WHOLE + encode(offer.proposal) + encode(offer.block) + batch


class OfferedBatches:
    """The batches that this node fetches, and those that it serves, in bounded memory for each peer and proposer.

    While a height is undecided, every node that has the batch repeats its offer. So a batch that nobody gives is asked
    for again after the next offer.
    """

    def __init__(self) -> None:
        self._fetches: dict[str, Fetch] = {}
        self.kept: dict[str, Batch] = {}
        """The batches that this node serves, by content id."""

    def keep(self, block: WorldBlock, encoded: bytes) -> Batch:
        """Adds the batch of a block to those that this node serves."""
        parts = (encoded[start : start + PART_BYTES] for start in range(0, len(encoded), PART_BYTES))
        batch = self.kept[block.action_root] = Batch(block, encoded, tuple(map(content_id, parts)))
        # The bound is for each proposer, so a proposer that sends many batches displaces only its own.
        own = [root for root, kept in self.kept.items() if kept.block.proposer_id == block.proposer_id]
        for root in own[:-KEPT_PER_PROPOSER]:
            del self.kept[root]
        return batch

    def offer(self, peer_id: str, offer: ProposalOffer, *, members: Iterable[str]) -> Fetch | None:
        """Adds a verified offer of a batch that is not here, and the members that are connected now.

        Returns the fetch to begin, None when it is under way.
        """
        root = offer.block.action_root
        known = self._fetches.get(root)
        if known is None or peer_id not in known.offers:
            self._make_room(peer_id)
        fetch = self._fetches.setdefault(root, Fetch(offer.block))
        fetch.offers[peer_id] = offer
        fetch.members[:] = members
        fetch.lacking.discard(peer_id)  # the new offer says that the peer has the batch now
        return fetch if known is None else None

    def ended(self, fetch: Fetch, batch: bytes | None) -> list[bytes]:
        """Ends a fetch; returns the whole proposals for which there is a batch now."""
        root = fetch.block.action_root
        if self._fetches.get(root) is not fetch:
            return []  # it is decided, or had to make room
        del self._fetches[root]
        if batch is None:
            return []
        self.keep(fetch.block, batch)
        return list(dict.fromkeys(whole(offer, batch) for offer in fetch.offers.values()))

    def decided(self, height: int) -> None:
        """Ends all fetches up to a decided height. Its batches stay, for nodes that have not decided it yet."""
        for root in [root for root, fetch in self._fetches.items() if fetch.block.height <= height]:
            self._fetches.pop(root).members.clear()  # so that nobody else is asked
        self.kept = {root: batch for root, batch in self.kept.items() if batch.block.height >= height}

    def _make_room(self, peer_id: str) -> None:
        """Withdraws the oldest offers of a peer that is about to make one; a fetch without any offer ends."""
        mine = [root for root, fetch in self._fetches.items() if peer_id in fetch.offers]
        for root in mine[: len(mine) - FETCHES_PER_PEER + 1]:
            del self._fetches[root].offers[peer_id]
            if not self._fetches[root].offers:
                del self._fetches[root]
