"""Tests for detecting a validator that proposes two blocks in one round, in bounded memory."""

import dataclasses

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.equivocation import (
    PROPOSING,
    ROUNDS_PER_PROPOSER,
    EvidenceSet,
    ProposalEquivocationDetector,
    build_evidence,
    check_equivocation,
    offender_of,
    phase_name,
    slot_of,
)
from agentworld_core.consensus.events import HeightStarted, RecordEvidence
from agentworld_core.errors import AgentWorldError, InvalidSignature, MalformedEncoding, StateMismatch
from agentworld_core.messages import PREVOTE, Equivocation
from tests.unit.core.consensus.bench import FOUR, Bench, R, only, proposal, vote

ONE, OTHER = proposal("b", R(1, 0), mark="one"), proposal("b", R(1, 0), mark="other")
PROOF = build_evidence(ONE.proposal, OTHER.proposal)


def test_conflicting_proposal_is_recorded_as_evidence_once():
    bench = Bench()
    assert not only(bench.propose(ONE), RecordEvidence)
    assert not only(bench.propose(ONE), RecordEvidence)
    assert [item.evidence for item in only(bench.propose(OTHER), RecordEvidence)] == [PROOF]
    assert not only(bench.propose(proposal("b", R(1, 0), mark="third")), RecordEvidence)
    check_equivocation(PROOF, FOUR)
    assert (offender_of(PROOF), phase_name(PROOF)) == ("b", "proposal")
    assert slot_of(PROOF.first) == (1, 1, 0, PROPOSING)


def test_conflict_is_detected_out_of_turn_and_at_the_next_height():
    bench = Bench()
    for height in (1, 2):
        bench.propose(proposal("d", R(9, 2), mark="one", height=height))
        found = only(bench.propose(proposal("d", R(9, 2), mark="other", height=height)), RecordEvidence)
        assert [offender_of(item.evidence) for item in found] == ["d"]


def test_reproposing_a_block_in_a_later_round_is_not_evidence():
    bench = Bench()
    bench.propose(ONE)
    assert not only(bench.propose(proposal("b", R(1, 1), since=R(1, 0), of=ONE)), RecordEvidence)


def test_detector_memory_is_bounded_and_cleared_after_a_decision():
    offers = ProposalEquivocationDetector()
    for attempt in range(500):
        offers.note(dataclasses.replace(ONE.proposal, attempt=attempt))
    assert len(offers._seen["b"]) == ROUNDS_PER_PROPOSER
    bench = Bench()
    bench.propose(ONE)
    bench.propose(OTHER)
    bench.give(HeightStarted(2, FOUR, R(1, 0)))
    assert (bench.engine._proposal_checker._seen, bench.engine._proposal_checker._reported) == ({}, {})


def test_proposal_and_vote_evidence_are_stored_separately_and_round_trip():
    votes = build_evidence(*(vote("b", R(1, 0), PREVOTE, value) for value in (ONE, None)))
    held = EvidenceSet([PROOF, votes])
    assert len(held) == 2
    assert decode(Equivocation, encode(PROOF)) == PROOF
    assert decode(Equivocation, encode(votes)) == votes


@pytest.mark.parametrize(
    ("proof", "kind"),
    [
        (Equivocation(ONE.proposal, ONE.proposal), StateMismatch),
        (Equivocation(PROOF.second, PROOF.first), StateMismatch),
        (Equivocation(PROOF.first, dataclasses.replace(PROOF.second, attempt=1)), InvalidSignature),
        (Equivocation(PROOF.first, proposal("b", R(1, 1), mark="x").proposal), StateMismatch),
        (Equivocation(PROOF.first, proposal("c", R(1, 0), mark="x").proposal), StateMismatch),
        (Equivocation(ONE.proposal, vote("b", R(1, 0), PREVOTE, OTHER)), StateMismatch),
        (Equivocation(PROOF.first, dataclasses.replace(PROOF.second, world_id="mars")), AgentWorldError),
    ],
)
def test_invalid_proposal_evidence_is_rejected(proof, kind):
    with pytest.raises(kind):
        check_equivocation(proof, FOUR)


def test_evidence_can_contain_only_votes_and_proposals():
    with pytest.raises(MalformedEncoding) as refused:
        encode(Equivocation(ONE, ONE))  # type: ignore[arg-type]
    assert refused.value.field == "first"
    for inner in ("8114f6", "80", "f6", "810180"):
        with pytest.raises(MalformedEncoding):
            decode(Equivocation, bytes.fromhex("83181d" + inner + inner))
