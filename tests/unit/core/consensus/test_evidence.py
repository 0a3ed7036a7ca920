"""Tests for evidence of double voting: the bounded evidence set, and self-contained evidence files."""

import dataclasses

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.consensus import equivocation as evidence_module
from agentworld_core.consensus.equivocation import (
    MAX_PROOFS_PER_VALIDATOR,
    Evidence,
    EvidenceSet,
    build_evidence,
    evidence_id,
)
from agentworld_core.consensus.height import draft_vote
from agentworld_core.errors import (
    AgentWorldError,
    HashMismatch,
    InvalidSignature,
    StateMismatch,
    WrongWorld,
)
from agentworld_core.ledger.audit_files import EvidenceFile, check_evidence_file
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.messages import PRECOMMIT, Directory, Equivocation, Round
from agentworld_core.signing import Ed25519Signer, sign
from tests.unit.node.material import make_genesis, member, next_epoch, signer

GENESIS = make_genesis()
SECOND = next_epoch(GENESIS.directory, members=[member(name) for name in ("v0", "v1", "v2")])


def proof(
    name: str = "v1", *, height: int = 5, directory: Directory = GENESIS.directory, key: Ed25519Signer | None = None
) -> Equivocation:
    """Return evidence that a validator precommitted both a block and nil in the same round."""
    votes = [
        sign(
            draft_vote(
                directory, validator_id=name, height=height, round_=Round(2, 1), phase=PRECOMMIT, block_hash=value
            ),
            key or signer(name),
        )
        for value in ("a" * 64, None)
    ]
    return build_evidence(*votes)


class TestEvidenceSet:
    def test_set_keeps_one_proof_per_slot_and_a_limited_number_per_validator(self):
        held = EvidenceSet([proof()])
        assert held.add(proof()) is False
        other = dataclasses.replace(proof(), second=dataclasses.replace(proof().second, block_hash="c" * 64))
        assert not held.would_add(other), "the place is proven already"
        for height in range(6, 20):
            held.add(proof(height=height))
        assert len(held) == MAX_PROOFS_PER_VALIDATOR
        assert held.add(proof("v2")), "one cheat leaves room for another"

    def test_total_number_of_proofs_is_bounded(self, monkeypatch):
        monkeypatch.setattr(evidence_module, "MAX_EVIDENCE", 2)
        held = EvidenceSet(proof(name) for name in ("v0", "v1", "v2"))
        assert len(held) == 2

    def test_sets_with_different_proofs_for_the_same_slot_converge(self):
        third = dataclasses.replace(proof(), second=dataclasses.replace(proof().second, block_hash="c" * 64))
        one, two = EvidenceSet([proof(), proof("v2")]), EvidenceSet([third])
        assert one.hash != two.hash, "one lacks what the other has"
        two.add(proof("v2"))
        assert not any(one.would_add(item) for _, item in two.items())
        assert one.hash == two.hash

    def test_sets_hash_the_same_once_a_validator_has_the_maximum_number_of_proofs(self):
        one = EvidenceSet(proof(height=height) for height in range(1, MAX_PROOFS_PER_VALIDATOR + 1))
        two = EvidenceSet(proof(height=height) for height in range(101, MAX_PROOFS_PER_VALIDATOR + 100))
        assert one.hash != two.hash
        two.add(proof(height=1))
        assert one.hash == two.hash

    def test_all_full_sets_hash_the_same(self, monkeypatch):
        monkeypatch.setattr(evidence_module, "MAX_EVIDENCE", 2)
        assert EvidenceSet([proof(), proof("v2")]).hash == EvidenceSet([proof("v0"), proof("v2")]).hash

    def test_set_is_independent_of_insertion_order_and_finds_proofs_by_id(self):
        one, two = EvidenceSet([proof(), proof("v2")]), EvidenceSet([proof("v2"), proof()])
        assert one.as_message("aurora") == two.as_message("aurora")
        assert one.hash == two.hash != EvidenceSet([proof()]).hash
        assert one.get(evidence_id(proof())) == proof()
        assert one.get("0" * 64) is None
        assert decode(Evidence, encode(one.as_message("aurora"))).items == tuple(item for _, item in one.items())


class TestEvidenceFile:
    def test_evidence_file_verifies_against_the_genesis(self):
        file = EvidenceFile(genesis=GENESIS, directories=(), evidence=proof())
        assert check_evidence_file(decode(EvidenceFile, encode(file))) == GENESIS.directory
        assert check_evidence_file(file, trusted_genesis=genesis_hash(GENESIS)) == GENESIS.directory

    def test_later_epoch_is_verified_through_the_chain_of_directories(self):
        file = EvidenceFile(genesis=GENESIS, directories=(SECOND,), evidence=proof(directory=SECOND))
        assert check_evidence_file(file) == SECOND

    @pytest.mark.parametrize(
        ("file", "kind", "field"),
        [
            (EvidenceFile(GENESIS, (), proof(directory=SECOND)), StateMismatch, "evidence.first.directory_epoch"),
            (EvidenceFile(GENESIS, (SECOND,), proof()), StateMismatch, "evidence.first.directory_epoch"),
            (
                EvidenceFile(GENESIS, (dataclasses.replace(SECOND, reason="mine"),), proof(directory=SECOND)),
                InvalidSignature,
                "signatures[0].signature",
            ),
            (EvidenceFile(GENESIS, (SECOND,), proof("v3", directory=SECOND)), AgentWorldError, "member_id"),
            (EvidenceFile(GENESIS, (), proof(key=signer("v2"))), AgentWorldError, "key_id"),
            (
                EvidenceFile(
                    GENESIS, (), dataclasses.replace(proof(), first=dataclasses.replace(proof().first, term=7))
                ),
                InvalidSignature,
                "signature",
            ),
            (EvidenceFile(GENESIS, (), Equivocation(proof().first, proof().first)), StateMismatch, "second"),
            (
                EvidenceFile(GENESIS, (), dataclasses.replace(
                    proof(), first=dataclasses.replace(proof().first, world_id="mars"))),
                WrongWorld,
                "evidence.first.world_id",
            ),
        ],
    )  # fmt: skip
    def test_invalid_evidence_file_is_rejected_with_its_field(self, file, kind, field):
        with pytest.raises(kind) as refused:
            check_evidence_file(file)
        assert refused.value.field == field

    def test_file_whose_genesis_is_not_the_trusted_one_is_rejected(self):
        file = EvidenceFile(genesis=GENESIS, directories=(), evidence=proof())
        with pytest.raises(HashMismatch):
            check_evidence_file(file, trusted_genesis="0" * 64)
