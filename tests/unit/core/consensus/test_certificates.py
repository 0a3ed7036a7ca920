"""Tests for the verification of votes, proposals, commit certificates and equivocation evidence."""

import re
from dataclasses import replace

import pytest

from agentworld_core.consensus.certificates import build_certificate, check_certificate, verify_proposal, verify_vote
from agentworld_core.consensus.equivocation import build_evidence, check_equivocation
from agentworld_core.errors import (
    HashMismatch,
    InvalidField,
    InvalidSignature,
    KeyRevoked,
    StateMismatch,
    Unauthorized,
    WrongWorld,
)
from agentworld_core.membership.directory import BYZANTINE, CRASH, DirectoryChanges, revoked_key, with_keys
from agentworld_core.messages import PRECOMMIT, PREVOTE, CommitCertificate
from agentworld_core.signing import sign
from tests.unit.core.consensus.bench import FOUR, R, proposal, vote
from tests.unit.core.membership.worlds import first_directory, signer, statement, successor, without_member

BODY = proposal("b", R(1, 0))
VOTE = vote("a", R(1, 0), PREVOTE, BODY)


def certificate(*names: str) -> CommitCertificate:
    return build_certificate(vote(name, R(1, 0), PRECOMMIT, BODY) for name in names)


def test_valid_vote_proposal_and_certificate_are_accepted():
    verify_vote(FOUR, VOTE)
    verify_proposal(FOUR, BODY)
    verify_proposal(FOUR, proposal("c", R(2, 1), of=BODY, since=R(1, 0)))
    check_certificate(certificate("a", "b", "c"), FOUR)


@pytest.mark.parametrize(
    ("change", "error", "field"),
    [
        ({"world_id": "borealis"}, WrongWorld, "world_id"),
        ({"directory_epoch": 2}, StateMismatch, "directory_epoch"),
        ({"phase": 3}, InvalidField, "phase"),
        ({"validator_id": "z"}, Unauthorized, "member_id"),
        ({"validator_id": "b"}, Unauthorized, "key_id"),
        ({"height": 2}, InvalidSignature, "signature"),
        ({"term": 2}, InvalidSignature, "signature"),
        ({"attempt": 1}, InvalidSignature, "signature"),
        ({"phase": PRECOMMIT}, InvalidSignature, "signature"),
        ({"block_hash": None}, InvalidSignature, "signature"),
        ({"signature": b""}, InvalidSignature, "signature"),
    ],
)
def test_vote_with_any_changed_field_is_rejected(change, error, field):
    with pytest.raises(error) as caught:
        verify_vote(FOUR, replace(VOTE, **change))  # type: ignore[arg-type]
    assert caught.value.field == field


def test_revoked_key_is_valid_in_certificates_until_the_directory_lists_it():
    revoked = signer("a").key_id
    check_certificate(certificate("a", "b", "c"), FOUR)
    listed = successor(
        FOUR, DirectoryChanges(members=with_keys(FOUR, "a", []), revoked=[revoked_key(statement(revoked))])
    )
    with pytest.raises(KeyRevoked) as caught:
        check_certificate(replace(certificate("a", "b", "c"), directory_epoch=2), listed)
    assert caught.value.field == "votes[0].key_id"


@pytest.mark.parametrize(
    ("body", "error"),
    [
        (replace(BODY, proposal=replace(BODY.proposal, block_hash="a" * 64)), InvalidSignature),
        (
            replace(BODY, proposal=sign(replace(BODY.proposal, block_hash="a" * 64), signer("b"))),
            HashMismatch,
        ),
        (replace(BODY, proposal=sign(replace(BODY.proposal, attempt=1), signer("b"))), StateMismatch),
        (replace(BODY, block=replace(BODY.block, height=2)), StateMismatch),
        (replace(BODY, block=replace(BODY.block, directory_epoch=9)), StateMismatch),
        (replace(BODY, batch=replace(BODY.batch, height=2)), StateMismatch),
        (replace(BODY, batch=replace(BODY.batch, timestamp_ms=8)), HashMismatch),
        (proposal("c", R(2, 0), of=BODY, since=R(2, 0)), StateMismatch),
        (proposal("c", R(3, 0), of=proposal("b", R(2, 0)), since=R(1, 0)), StateMismatch),
        (replace(BODY, proposal=sign(replace(BODY.proposal, valid_term=0), signer("b"))), InvalidField),
        (replace(BODY, proposal=sign(replace(BODY.proposal, proposer_id="c"), signer("c"))), StateMismatch),
        (replace(BODY, proposal=sign(BODY.proposal, signer("c"))), Unauthorized),
    ],
)
def test_proposal_that_does_not_match_its_block_round_or_signer_is_rejected(body, error):
    with pytest.raises(error):
        verify_proposal(FOUR, body)


def test_a_certificate_needs_a_quorum_of_distinct_members():
    with pytest.raises(Unauthorized) as caught:
        check_certificate(certificate("a", "b"), FOUR)
    assert caught.value.field == "votes"
    good = certificate("a", "b", "c")
    with pytest.raises(InvalidField) as doubled:
        check_certificate(replace(good, votes=(*good.votes[:2], good.votes[0])), FOUR)
    assert doubled.value.field == "votes[2].validator_id"


@pytest.mark.parametrize("change", [{"height": 2}, {"term": 2}, {"attempt": 1}, {"block_hash": "a" * 64}])
def test_certificate_with_any_changed_field_is_rejected(change):
    with pytest.raises(InvalidSignature) as caught:
        check_certificate(replace(certificate("a", "b", "c"), **change), FOUR)  # type: ignore[arg-type]
    assert caught.value.field == "votes[0].signature"


def test_certificate_must_match_the_epoch_world_and_members_of_the_directory():
    good = certificate("a", "b", "c")
    with pytest.raises(StateMismatch):
        check_certificate(good, successor(FOUR, DirectoryChanges()))
    with pytest.raises(WrongWorld):
        check_certificate(replace(good, world_id="borealis"), FOUR)
    with pytest.raises(Unauthorized) as caught:
        check_certificate(replace(good, votes=(replace(good.votes[0], validator_id="z"), *good.votes[1:])), FOUR)
    assert caught.value.field == "votes[0].validator_id"


def test_certificate_is_built_only_from_precommits_of_one_round():
    prevotes = [vote(name, R(1, 0), PREVOTE, BODY) for name in "abc"]
    with pytest.raises(InvalidField):
        build_certificate(prevotes)
    with pytest.raises(InvalidField):
        build_certificate([])
    with pytest.raises(InvalidField):
        build_certificate([vote("a", R(1, 0), PRECOMMIT, BODY), vote("b", R(1, 1), PRECOMMIT, BODY)])


def test_evidence_has_a_canonical_vote_order_and_verifies():
    other = vote("a", R(1, 0), PREVOTE, None)
    found = build_evidence(VOTE, other)
    assert found == build_evidence(other, VOTE)
    check_equivocation(found, FOUR)
    with pytest.raises(StateMismatch):
        check_equivocation(replace(found, first=found.second, second=found.first), FOUR)


@pytest.mark.parametrize(
    "second",
    [VOTE, vote("a", R(1, 1), PREVOTE, None), vote("a", R(1, 0), PRECOMMIT, None), vote("b", R(1, 0), 1, None)],
)
def test_votes_that_do_not_conflict_are_rejected_as_evidence(second):
    with pytest.raises(StateMismatch):
        check_equivocation(build_evidence(VOTE, second), FOUR)


def test_forged_evidence_is_rejected():
    forged = replace(VOTE, block_hash=None)
    with pytest.raises(InvalidSignature):
        check_equivocation(build_evidence(VOTE, forged), FOUR)


def test_removed_member_cannot_vote_but_its_earlier_votes_stay_valid():
    three = successor(FOUR, DirectoryChanges(members=without_member(FOUR, "d")))
    with pytest.raises(StateMismatch) as caught:
        verify_vote(three, vote("d", R(1, 0), PREVOTE, BODY))
    assert caught.value.field == "directory_epoch"
    late = sign(replace(vote("d", R(1, 0), PREVOTE, BODY), directory_epoch=2), signer("d"))
    with pytest.raises(Unauthorized) as removed:
        verify_vote(three, late)
    assert removed.value.field == "member_id"
    check_certificate(certificate("b", "c", "d"), FOUR)
    with pytest.raises(StateMismatch):
        check_certificate(certificate("b", "c", "d"), three)


def test_proposal_from_a_non_member_is_rejected():
    with pytest.raises(Unauthorized) as caught:
        verify_proposal(FOUR, proposal("z", R(1, 0)))
    assert caught.value.field == "member_id"


@pytest.mark.parametrize(
    ("fault_model", "short", "enough"),
    [(BYZANTINE, ("a", "b"), ("a", "b", "d")), (CRASH, ("a", "d"), ("a", "b"))],
)
def test_certificate_one_weight_short_of_the_quorum_is_rejected(fault_model, short, enough):
    """With a total weight of 7, the quorum is 5 in the Byzantine fault model and 4 in the crash fault model."""
    weights = first_directory({"a": 2, "b": 2, "c": 2, "d": 1}, fault_model=fault_model)
    with pytest.raises(Unauthorized) as caught:
        check_certificate(certificate(*short), weights)
    needed = 5 if fault_model == BYZANTINE else 4
    assert caught.value.field == "votes"
    assert re.findall(r"\d+", caught.value.message) == [str(needed - 1), str(needed)]
    check_certificate(certificate(*enough), weights)
