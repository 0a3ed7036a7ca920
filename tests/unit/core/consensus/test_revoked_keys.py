"""Tests for votes and proposals that are signed with a revoked key.

They never lock or commit a block. They still help a validator to follow peers that acted on them before learning of the
revocation.
"""

from dataclasses import replace

import pytest

from agentworld_core.consensus.certificates import receive_proposal, receive_vote
from agentworld_core.consensus.events import BroadcastProposal, Commit, LeaseObserved, ProposalReceived, VoteReceived
from agentworld_core.errors import InvalidSignature
from agentworld_core.messages import PRECOMMIT, PREVOTE
from tests.unit.core.consensus.bench import FOUR, Bench, R, only, proposal, vote
from tests.unit.core.consensus.test_engine import sent_votes
from tests.unit.core.membership.worlds import signer

REVOKED = [signer("d").key_id]
BODY = proposal("b", R(1, 0))


def test_received_messages_are_flagged_if_their_key_is_revoked():
    mine = vote("d", R(1, 0), PREVOTE, BODY)
    assert receive_vote(FOUR, (), mine) == VoteReceived(mine)
    assert receive_vote(FOUR, REVOKED, mine) == VoteReceived(mine, revoked=True)
    assert receive_proposal(FOUR, [signer("b").key_id], BODY) == ProposalReceived(BODY, revoked=True)
    assert receive_proposal(FOUR, REVOKED, BODY) == ProposalReceived(BODY)


def test_signature_under_a_revoked_key_is_still_verified():
    with pytest.raises(InvalidSignature):
        receive_vote(FOUR, REVOKED, replace(vote("d", R(1, 0), PREVOTE, BODY), attempt=1))


def test_vote_under_a_revoked_key_neither_locks_nor_commits():
    bench = Bench()
    bench.propose(BODY)
    bench.hear(vote("b", R(1, 0), PREVOTE, BODY))
    assert sent_votes(bench.give(VoteReceived(vote("d", R(1, 0), PREVOTE, BODY), revoked=True))) == []
    bench.hear(vote("c", R(1, 0), PREVOTE, BODY), vote("b", R(1, 0), PRECOMMIT, BODY))
    assert not only(bench.give(VoteReceived(vote("d", R(1, 0), PRECOMMIT, BODY), revoked=True)), Commit)
    commit = only(bench.hear(vote("c", R(1, 0), PRECOMMIT, BODY)), Commit)[0]
    assert [item.validator_id for item in commit.certificate.votes] == ["a", "b", "c"]


def test_nil_vote_under_a_revoked_key_helps_to_end_a_round():
    bench = Bench()
    bench.fire("propose")
    bench.hear(vote("b", R(1, 0), PREVOTE, None))
    assert sent_votes(bench.give(VoteReceived(vote("d", R(1, 0), PREVOTE, None), revoked=True))) == [(PRECOMMIT, None)]


def test_vote_under_a_revoked_key_completes_the_prevote_quorum_of_a_past_round():
    """``b`` and ``c`` locked because of the vote of ``d``. This node knows of the revocation but must follow them."""
    bench = Bench()
    bench.propose(BODY)
    bench.hear(vote("b", R(1, 0), PREVOTE, BODY))
    bench.give(LeaseObserved(2, "c"))
    bench.give(VoteReceived(vote("d", R(1, 0), PREVOTE, BODY), revoked=True))
    sent = only(bench.give(LeaseObserved(3, "a")), BroadcastProposal)
    assert [item.body.block for item in sent] == [BODY.block]
    assert (sent[0].body.proposal.valid_term, sent[0].body.proposal.valid_attempt) == (1, 0)


def test_proposal_under_a_revoked_key_gets_no_vote_but_supplies_a_decided_block():
    bench = Bench()
    assert sent_votes(bench.give(ProposalReceived(BODY, revoked=True))) == []
    bench.hear(*(vote(name, R(1, 0), PRECOMMIT, BODY) for name in "bcd"))
    assert len(bench.give(ProposalReceived(BODY, revoked=True))) > 0
