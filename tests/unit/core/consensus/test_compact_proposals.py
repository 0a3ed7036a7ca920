"""Tests for compact proposals, which omit their batch: fetching and serving the batches in bounded memory."""

import dataclasses
import functools
import random

import pytest

from agentworld_core.codec import encode
from agentworld_core.consensus.certificates import verify_compact_proposal
from agentworld_core.consensus.compact_proposals import (
    FETCHES_PER_PEER,
    SERVED_PER_PROPOSER,
    BatchFetch,
    OfferedBatches,
    ProposalOffer,
    encode_full_proposal,
)
from agentworld_core.errors import HashMismatch
from agentworld_core.hashing import content_id
from agentworld_core.signing import sign
from tests.unit.core.consensus.bench import FOUR, R, proposal
from tests.unit.core.membership.worlds import signer


@functools.cache
def compact_proposal(mark: int = 0, *, height: int = 1, proposer: str = "a") -> tuple[ProposalOffer, bytes]:
    """Return a compact proposal and its batch.

    The batch is random bytes, because the code under test never parses it.
    """
    data = random.Random(mark).randbytes(1000)
    body = proposal(proposer, R(1, 0), height=height, mark=str(mark))
    block = dataclasses.replace(body.block, action_root=content_id(data))
    return ProposalOffer(body.proposal, block, len(data)), data


def start_fetch(batches: OfferedBatches, peer_id: str, offer: ProposalOffer) -> BatchFetch:
    fetch = batches.add_offer(peer_id, offer, members=("pa", "pb"))
    assert fetch is not None
    return fetch


class TestCompactProposals:
    def test_compact_proposal_with_its_batch_encodes_as_the_full_proposal(self):
        body = proposal("b", R(1, 0))
        assert encode_full_proposal(ProposalOffer(body.proposal, body.block, 0), encode(body.batch)) == encode(body)

    def test_compact_proposal_with_a_different_block_is_rejected(self):
        body = proposal("b", R(1, 0))
        verify_compact_proposal(FOUR, body.proposal, body.block)
        with pytest.raises(HashMismatch):
            verify_compact_proposal(
                FOUR, sign(dataclasses.replace(body.proposal, block_hash="a" * 64), signer("b")), body.block
            )

    def test_batch_is_fetched_once_for_all_proposals_that_share_it(self):
        batches = OfferedBatches()
        offer, data = compact_proposal()
        again = dataclasses.replace(offer, proposal=dataclasses.replace(offer.proposal, attempt=1))
        fetch = start_fetch(batches, "pa", offer)
        fetch.lacking.update(("pb", "pc"))
        assert batches.add_offer("pb", again, members=("pa", "pb", "pd")) is None
        assert (list(fetch.offers), fetch.members, fetch.lacking) == (["pa", "pb"], ["pa", "pb", "pd"], {"pc"})
        assert batches.finish_fetch(fetch, data) == [
            encode_full_proposal(offer, data),
            encode_full_proposal(again, data),
        ]
        assert batches.served[offer.block.action_root].data == data


class TestMemoryLimits:
    def test_flooding_peer_evicts_only_its_own_fetches(self):
        batches = OfferedBatches()
        honest, data = compact_proposal(1000)
        mine = start_fetch(batches, "pb", honest)
        batches.add_offer("pa", honest, members=())
        flood = [start_fetch(batches, "pa", compact_proposal(mark)[0]) for mark in range(20)]
        given = [mark for mark, fetch in enumerate(flood) if batches.finish_fetch(fetch, compact_proposal(mark)[1])]
        assert given == list(range(20))[-FETCHES_PER_PEER:]
        assert batches.finish_fetch(mine, data) == [encode_full_proposal(honest, data)]

    def test_only_the_newest_batches_of_each_proposer_are_served(self):
        batches = OfferedBatches()
        made = [compact_proposal(99, proposer="b"), *map(compact_proposal, range(5))]
        for offer, data in made:
            batches.serve(offer.block, data)
        newest = made[-SERVED_PER_PROPOSER:]
        assert list(batches.served) == [offer.block.action_root for offer, _ in (made[0], *newest)]

    def test_decided_height_cancels_fetches_and_is_served_until_the_next_decision(self):
        batches = OfferedBatches()
        offer, data = compact_proposal()
        later, next_data = compact_proposal(5, height=2)
        now, then = start_fetch(batches, "pb", offer), start_fetch(batches, "pa", later)
        own, own_data = compact_proposal(6)
        batches.serve(own.block, own_data)
        batches.note_decided(1)
        assert not now.members, "nobody else is asked"
        assert batches.finish_fetch(now, data) == []
        assert len(batches.served) == 1
        assert batches.finish_fetch(then, next_data) == [encode_full_proposal(later, next_data)]
        batches.note_decided(2)
        assert len(batches.served) == 1
        batches.note_decided(3)
        assert not batches.served
