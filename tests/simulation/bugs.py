"""Planted bugs for mutation testing of the consensus simulator.

The oracles must detect each of them within a bounded number of seeds. Otherwise they would also miss a real bug of that
kind.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from agentworld_core.consensus import certificates, equivocation, votes
from agentworld_core.consensus import height as voting
from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.events import (
    DurableVotes,
    Effect,
    HeightStarted,
    PersistVote,
    ProposalDurable,
    ProposalValidated,
    VoteDurable,
)
from agentworld_core.consensus.height import MAX_TERM_JUMP, TermCatchUp
from agentworld_core.consensus.recovery import VoteRecovery
from agentworld_core.consensus.schedule import ProposerSchedule
from agentworld_core.errors import KeyRevoked, StateMismatch
from agentworld_core.ledger import validate
from agentworld_core.ledger.block import block_hash_of, make_block
from agentworld_core.ledger.chain import ChainState
from agentworld_core.membership.directory import quorum_weight
from agentworld_core.messages import ActionBatch, CommitCertificate, Directory, ProposalBody, Round, Vote, WorldBlock
from agentworld_core.ordering.lease import LeaseKeeper, LeaseRecord, LeaseWrite
from agentworld_core.signing import sign
from tests.simulation import chain, node
from tests.simulation.command import PlantedBug
from tests.simulation.node import SimNode
from tests.simulation.oracles import Oracles
from tests.simulation.presets import (
    changing_leader,
    changing_membership,
    five_with_a_twin,
    flapping_lease_service,
    four_and_a_liar,
    four_and_a_rare_twin,
    four_and_a_revoked_twin,
    four_and_a_whisperer,
    four_in_a_disaster,
    four_in_a_storm,
    four_on_slow_disks,
    frequent_handovers,
    losing_disks,
    one_heavy_validator,
    taking_turns_with_a_liar,
    unreliable_lease,
    unresponsive_leader,
)
from tests.simulation.world import Adjust, as_drawn

Patch = Callable[[pytest.MonkeyPatch], None]


@dataclass(frozen=True)
class Bug(PlantedBug):
    """A planted bug: either a faulty node class, or a monkeypatch that affects all nodes.

    ``where`` adjusts the scenario to enable the faults that trigger the bug, so that few seeds are enough.
    """

    node_class: type[SimNode] = SimNode
    patch: Patch = lambda _: None
    where: Adjust = as_drawn


# Storage


class VotesBeforeStoring(SimNode):
    def persist_vote(self, effect: PersistVote) -> None:
        key = self.signer_at(effect.vote.height)
        if key is not None:
            signed = sign(effect.vote, key)
            self.disk.append(PersistVote(signed, effect.lock), lambda: None)
            self.step(VoteDurable(signed))


class ProposesBeforeStoring(SimNode):
    def persist_proposal(self, body: ProposalBody) -> None:
        key = self.signer_at(body.proposal.height)
        if key is not None:
            signed = dataclasses.replace(body, proposal=sign(body.proposal, key))
            self.disk.append(signed, lambda: None)
            self.step(ProposalDurable(signed))


class ForgetsItsVotes(SimNode):
    def durable_votes(self) -> DurableVotes:
        return DurableVotes()


class ForgetsItsProposals(SimNode):
    def durable_votes(self) -> DurableVotes:
        return dataclasses.replace(self.stored, proposals=())


def forget_the_lock(patch: pytest.MonkeyPatch) -> None:
    restore = voting.HeightVoting.restore

    def without_lock(self: voting.HeightVoting, durable: DurableVotes) -> None:
        restore(self, durable)
        self.locked = self.valid = None

    patch.setattr(voting.HeightVoting, "restore", without_lock)


def ignore_reported_votes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VoteRecovery, "note_from_peer", lambda *_: False)


# Counting votes


def majority(directory: Directory) -> int:
    return sum(member.weight for member in directory.members) // 2 + 1


def majority_quorum(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(votes, "quorum_weight", majority)


def majority_quorum_unchecked(patch: pytest.MonkeyPatch) -> None:
    """Use a majority quorum and disable the certificate checks, so that the bug shows as an actual fork."""
    majority_quorum(patch)
    patch.setattr(certificates, "quorum_weight", majority)
    patch.setattr(Oracles, "_check_quorum", lambda *_, **__: None)


def quorum_minus_one(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(votes, "quorum_weight", lambda directory: quorum_weight(directory) - 1)


def count_duplicate_votes(patch: pytest.MonkeyPatch) -> None:
    add = votes.Tally.add

    def count(self: votes.Tally, vote: Vote, weight: int, *, revoked: bool = False) -> bool:
        if vote.validator_id in self._by_value.get(vote.block_hash, {}):
            self._weight_by_value[vote.block_hash] += weight
            self.weight += weight
            return True
        return add(self, vote, weight, revoked=revoked)

    patch.setattr(votes.Tally, "add", count)
    patch.setattr(ConsensusEngine, "should_process_vote", lambda *_: True)


def ignore_weights(patch: pytest.MonkeyPatch) -> None:
    begin = votes.VoteBook.__init__

    def equal(self: votes.VoteBook, directory: Directory, *, own_id: str | None) -> None:
        members = tuple(dataclasses.replace(item, weight=1) for item in directory.members)
        begin(self, dataclasses.replace(directory, members=members), own_id=own_id)

    patch.setattr(votes.VoteBook, "__init__", equal)


def keep_every_round(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(votes, "FUTURE_ROUNDS_PER_VALIDATOR", 10**9)


# Voting rules


def ignore_the_lock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(voting.HeightVoting, "_lock_allows", lambda *_: True)


def ignore_the_valid_block(patch: pytest.MonkeyPatch) -> None:
    propose = voting.HeightVoting._propose

    def propose_new_block(self: voting.HeightVoting) -> None:
        valid, self.valid = self.valid, None
        try:
            propose(self)
        finally:
            self.valid = valid

    patch.setattr(voting.HeightVoting, "_propose", propose_new_block)


def no_fencing(patch: pytest.MonkeyPatch) -> None:
    """Accept blocks and rounds of a term that is lower than the parent block's."""
    start, honest = ConsensusEngine._start_height, chain.Executions.validate

    def unfenced(self: ConsensusEngine, now_ms: int, started: HeightStarted) -> list[Effect]:
        return start(self, now_ms, dataclasses.replace(started, parent_round=Round(0, 0)))

    def lenient(self: chain.Executions, state: ChainState, block: WorldBlock, batch: ActionBatch) -> chain.Verdict:
        return honest(self, dataclasses.replace(state, round=Round(0, 0)), block, batch)

    patch.setattr(ConsensusEngine, "_start_height", unfenced)
    patch.setattr(ConsensusEngine, "highest_term", property(lambda self: self._proposers.term))
    patch.setattr(chain.Executions, "validate", lenient)
    patch.setattr(
        chain,
        "make_block",
        lambda state, *rest, **more: make_block(dataclasses.replace(state, round=Round(0, 0)), *rest, **more),
    )


def never_rotate(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProposerSchedule, "rotates", lambda self, _: self.leaseless)


def never_catch_up(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TermCatchUp, "next_term", lambda *_: None)


def catch_up_without_limit(patch: pytest.MonkeyPatch) -> None:
    """Catch up toward a liar's term in repeated jumps, without any overall limit."""

    def farther(self: TermCatchUp, term: int) -> int | None:
        beyond = self._book.terms_above(term)
        self._choice_count += 1
        return min(beyond[self._choice_count % len(beyond)], term + MAX_TERM_JUMP) if beyond else None

    patch.setattr(TermCatchUp, "next_term", farther)


def never_rebroadcast(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(voting, "rebroadcast_effects", lambda *_: [])


class TakesVotesOfOtherHeights(SimNode):
    def handle_vote(self, vote: Vote) -> None:
        super().handle_vote(vote)
        if vote.height == self.chain.height:
            directory = self.chain.directory_at(vote.height)
            event = certificates.receive_vote(directory, self.revoked(), vote)
            self.step(dataclasses.replace(event, vote=dataclasses.replace(vote, height=vote.height + 1)))


class VotesWithoutExecuting(SimNode):
    def validate(self, body: ProposalBody) -> None:
        self.step(ProposalValidated(body.proposal.height, body.proposal.block_hash, True))


def verify_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(certificates, "verify", lambda *_: None)


# Blocks and actions


def trust_certificates(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(node, "check_committed", lambda *_: None)


def count_certificates_by_votes(patch: pytest.MonkeyPatch) -> None:
    """Count a validator's weight again for each of its entries in a certificate."""
    check = certificates._check_vote

    def certified(certificate: Any, directory: Directory) -> None:
        weight = sum(check(certificate, item, directory, field="votes") for item in certificate.votes)
        if weight < quorum_weight(directory):
            raise StateMismatch("needs more votes")

    def check_committed(block: WorldBlock, certificate: Any, directory: Directory) -> None:
        if certificate.block_hash != block_hash_of(block):
            raise StateMismatch("another block")
        certified(certificate, directory)

    patch.setattr(node, "check_committed", check_committed)


def ignore_the_parent(patch: pytest.MonkeyPatch) -> None:
    place, compare = validate._check_follows_head, validate._compare

    def anywhere(state: ChainState, block: WorldBlock) -> None:
        place(state, dataclasses.replace(block, prev_block_hash=state.block_hash))

    def otherwise_equal(block: WorldBlock, executed: WorldBlock) -> None:
        compare(dataclasses.replace(block, prev_block_hash=executed.prev_block_hash), executed)

    patch.setattr(validate, "_check_follows_head", anywhere)
    patch.setattr(validate, "_compare", otherwise_equal)


# Membership


class IgnoresRevocations(SimNode):
    def revoked(self) -> frozenset[str]:
        return frozenset()


class RefusesProofsUnderRevokedKeys(SimNode):
    def handle_vote(self, vote: Vote) -> None:
        if vote.height > self.chain.height and vote.key_id in self.revoked():
            raise KeyRevoked("is revoked", field="key_id", value=vote.key_id)
        super().handle_vote(vote)


class ActivatesDirectoriesEarly(SimNode):
    def start_height(self, certificate: CommitCertificate | None = None) -> None:
        height = self.chain.height + 1
        self.update_work()
        self.step(HeightStarted(height, self.chain.newest, self.chain.state.round))

    def handle_vote(self, vote: Vote) -> None:
        if vote.height == self.chain.height + 1:
            self.step(certificates.receive_vote(self.chain.newest, self.revoked(), vote))

    def handle_proposal(self, body: ProposalBody) -> None:
        if body.proposal.height == self.chain.height + 1:
            self.step(certificates.receive_proposal(self.chain.newest, self.revoked(), body))


class KeepsTheFirstDirectory(SimNode):
    def start_height(self, certificate: CommitCertificate | None = None) -> None:
        height = self.chain.height + 1
        directory = dataclasses.replace(self.chain.directory_at(height), members=self.chain.directory_at(1).members)
        self.update_work()
        self.step(HeightStarted(height, directory, self.chain.state.round))


# The lease


def hold_too_long(patch: pytest.MonkeyPatch) -> None:
    written = LeaseKeeper.note_written

    def greedy(self: LeaseKeeper, started_ms: int, record: LeaseRecord) -> None:
        written(self, started_ms + 2 * record.duration_ms, record)

    patch.setattr(LeaseKeeper, "note_written", greedy)


def take_too_early(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaseKeeper, "_duration", lambda self, record: record.duration_ms // 4)


def keep_the_term(patch: pytest.MonkeyPatch) -> None:
    write = LeaseKeeper._build_write

    def same(self: LeaseKeeper, holder: str | None, term: int) -> Any:
        return write(self, holder, 1 if self._record is None or holder is None else self._record.term)

    patch.setattr(LeaseKeeper, "_build_write", same)


# Evidence and lease handover


def forget_decided_votes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(votes.LateVoteChecker, "proves_equivocation", lambda *_: False)
    # Otherwise, in most seeds, the twins' conflicting proposals at that height would still produce evidence.
    patch.setattr(equivocation.ProposalEquivocationDetector, "note", lambda *_: None)


def build_no_evidence(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(votes, "build_evidence", lambda *_: None)


def compare_no_proposals(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(equivocation.ProposalEquivocationDetector, "note", lambda *_: None)


def hold_after_handover(patch: pytest.MonkeyPatch) -> None:
    """Keep treating the lease as held after handing it over."""
    decide = LeaseKeeper.decide

    def greedy(self: LeaseKeeper, now_ms: int, **options: Any) -> Any:
        until = self._held_until_ms
        decision = decide(self, now_ms, **options)
        if _hands_over(self, decision):
            self._held_until_ms = until
        return decision

    patch.setattr(LeaseKeeper, "decide", greedy)
    patch.setattr(LeaseKeeper, "observe", _observe_nothing_new(LeaseKeeper.observe))
    patch.setattr(LeaseKeeper, "note_written", _keep_holding(LeaseKeeper.note_written))


def _hands_over(keeper: LeaseKeeper, decision: LeaseWrite | int) -> bool:
    return isinstance(decision, LeaseWrite) and decision.holder not in (None, keeper.holder_id)


def _keep_holding(written: Callable[..., None]) -> Callable[..., None]:
    def keep(self: LeaseKeeper, started_ms: int, record: LeaseRecord) -> None:
        until = self._held_until_ms
        written(self, started_ms, record)
        if record.holder not in (None, self.holder_id):
            self._held_until_ms = until

    return keep


def _observe_nothing_new(observe: Callable[..., None]) -> Callable[..., None]:
    def keep(self: LeaseKeeper, now_ms: int, record: LeaseRecord | None) -> None:
        until = self._held_until_ms
        observe(self, now_ms, record)
        if record is not None and record.term == self._held_term + 1:
            self._held_until_ms = until

    return keep


def hand_over_in_the_same_term(patch: pytest.MonkeyPatch) -> None:
    decide = LeaseKeeper.decide

    def same(self: LeaseKeeper, now_ms: int, **options: Any) -> Any:
        decision = decide(self, now_ms, **options)
        if _hands_over(self, decision) and self._record is not None:
            return dataclasses.replace(decision, term=self._record.term)
        return decision

    patch.setattr(LeaseKeeper, "decide", same)


BUGS = (
    Bug("votes before it has stored the vote", ("SIGN",), VotesBeforeStoring),
    Bug("proposes before it has stored the proposal", ("SIGN",), ProposesBeforeStoring, where=four_on_slow_disks),
    Bug("forgets its votes in a crash", ("SIGN",), ForgetsItsVotes, where=four_in_a_storm),
    Bug("forgets its proposals in a crash", ("SIGN",), ForgetsItsProposals, where=four_on_slow_disks),
    Bug("forgets its lock in a crash", ("LOCK", "AGREEMENT"), patch=forget_the_lock, where=four_in_a_disaster),
    Bug("ignores the votes that its peers report", ("SIGN",), patch=ignore_reported_votes, where=losing_disks(3)),
    Bug("takes a majority for a quorum", ("CERTIFICATE",), patch=majority_quorum, where=five_with_a_twin),
    Bug("forks by a majority", ("AGREEMENT", "SIGN"), patch=majority_quorum_unchecked, where=five_with_a_twin),
    Bug("is content with one vote less", ("CERTIFICATE",), patch=quorum_minus_one, where=four_in_a_storm),
    Bug("counts a vote twice", ("CERTIFICATE",), patch=count_duplicate_votes, where=four_in_a_storm),
    Bug("counts heads and not weights", ("CERTIFICATE", "LIVE"), patch=ignore_weights, where=one_heavy_validator),
    Bug("keeps every round it hears of", ("BOUNDED",), patch=keep_every_round, where=four_and_a_liar("flood")),
    Bug("votes against its lock", ("LOCK", "AGREEMENT"), patch=ignore_the_lock, where=changing_leader),
    Bug("proposes anew instead of the valid block", ("LIVE",), patch=ignore_the_valid_block, where=four_in_a_disaster),
    Bug("lets lower terms pass", ("MONOTONIC",), patch=no_fencing, where=four_in_a_disaster),
    Bug("leaves all attempts to the holder", ("LIVE",), patch=never_rotate, where=unresponsive_leader),
    Bug("follows nobody", ("LIVE",), patch=never_catch_up, where=unreliable_lease),
    Bug("follows without end", ("LIVE",), patch=catch_up_without_limit, where=four_and_a_whisperer),
    Bug("never says anything again", ("LIVE",), patch=never_rebroadcast, where=four_in_a_storm),
    Bug("takes votes of other heights", ("CERTIFICATE", "SIGN"), TakesVotesOfOtherHeights, where=four_in_a_storm),
    Bug("verifies no signatures", ("CERTIFICATE",), patch=verify_nothing, where=four_and_a_liar("forged-names")),
    Bug("votes without executing", ("VALID", "ERROR"), VotesWithoutExecuting, where=taking_turns_with_a_liar),
    Bug("ignores the parent of a block", ("VALID",), patch=ignore_the_parent, where=taking_turns_with_a_liar),
    Bug(
        "trusts certificates",
        ("AGREEMENT", "CERTIFICATE"),
        patch=trust_certificates,
        where=four_and_a_liar("false-certificates"),
    ),
    Bug(
        "counts a validator twice in a certificate",
        ("AGREEMENT", "CERTIFICATE"),
        patch=count_certificates_by_votes,
        where=four_and_a_liar("false-certificates"),
    ),
    Bug("ignores revocations", ("REVOCATION",), IgnoresRevocations, where=four_and_a_revoked_twin),
    Bug("refuses proofs under revoked keys", ("LIVE",), RefusesProofsUnderRevokedKeys, where=four_and_a_revoked_twin),
    Bug(
        "applies a directory too early",
        ("CERTIFICATE", "VALID", "LIVE"),
        ActivatesDirectoriesEarly,
        where=changing_membership,
    ),
    Bug("weighs by the first directory", ("CERTIFICATE", "LIVE"), KeepsTheFirstDirectory, where=changing_membership),
    Bug("holds the lease too long", ("LEASE",), patch=hold_too_long, where=flapping_lease_service),
    Bug("takes the lease before it has expired", ("LEASE",), patch=take_too_early, where=flapping_lease_service),
    Bug(
        "forgets the votes of decided heights", ("ACCOUNTABLE",), patch=forget_decided_votes, where=four_and_a_rare_twin
    ),
    Bug("accuses nobody", ("ACCOUNTABLE",), patch=build_no_evidence, where=five_with_a_twin),
    Bug(
        "compares no proposals",
        ("ACCOUNTABLE",),
        patch=compare_no_proposals,
        where=four_and_a_liar("conflicting-proposals"),
    ),
    Bug("holds the lease that it has handed over", ("LEASE",), patch=hold_after_handover, where=frequent_handovers),
    Bug("hands over in the same term", ("MONOTONIC",), patch=hand_over_in_the_same_term, where=frequent_handovers),
    Bug(
        "takes the lease without raising the term",
        ("MONOTONIC",),
        patch=keep_the_term,
        where=flapping_lease_service,
    ),
)
