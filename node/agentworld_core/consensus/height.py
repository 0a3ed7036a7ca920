"""The Tendermint voting rules for a single height.

Line numbers in comments refer to algorithm 1 in Buchman, Kwon and Milosevic, "The latest gossip on BFT consensus"
(2018). The paper's 2f + 1 is a quorum by weight here, its f + 1 is the smallest weight that must include an honest
validator, and nil is ``None``. A *polka* is a quorum of prevotes for one block in one round.

Unlike in the paper, a round is the pair ``(lease term, attempt)``. Safety needs only a total order of rounds, so a new
lease term is simply a higher round. The holder of the lease, the leader, proposes first. The lease affects liveness,
but never which block is decided.

Event handlers mostly just record their input. ``advance`` then applies the rules until none of them changes the state,
so the order in which messages arrive does not matter.
"""

from __future__ import annotations

import enum

from agentworld_core.codec import encode
from agentworld_core.consensus.certificates import build_certificate, round_of, valid_round
from agentworld_core.consensus.equivocation import PROPOSING
from agentworld_core.consensus.events import (
    BlockBuilt,
    BroadcastProposal,
    BroadcastVote,
    BuildBlock,
    Commit,
    ConsensusSettings,
    DurableVotes,
    Effect,
    HeightStarted,
    LockedValue,
    OwnVoteHeard,
    PersistProposal,
    PersistVote,
    ProposalReceived,
    RecordEvidence,
    RequestSync,
    ValidateProposal,
    ValidationPostponed,
    VoteReceived,
)
from agentworld_core.consensus.schedule import LEADER_ATTEMPTS, ProposerSchedule, rotation_for_f_plus_1
from agentworld_core.consensus.votes import Proposals, VoteBook
from agentworld_core.errors import StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import find_member
from agentworld_core.messages import (
    PRECOMMIT,
    PREVOTE,
    ActionBatch,
    Directory,
    Proposal,
    ProposalBody,
    Round,
    Vote,
    WorldBlock,
)


class HeightVoting:
    """The Tendermint state machine for one height: round, step, lock, valid value, and the received messages.

    The engine calls an ``on_*`` handler for each event, then ``advance``, and collects the output with
    ``take_effects``.
    """

    def __init__(self, settings: ConsensusSettings, started: HeightStarted, proposers: ProposerSchedule):
        self.settings = settings
        self.height = started.height
        self.directory = started.directory
        self.proposers = proposers
        self.first_round = proposers.first_round(started.parent_round)
        validator_id = settings.validator_id
        is_member = validator_id is not None and find_member(started.directory, validator_id) is not None
        self.own_id = validator_id if is_member else None
        self.book = VoteBook(started.directory, own_id=self.own_id)
        self.proposals = Proposals()
        self.round = max(self.first_round, Round(proposers.term, 0))
        self.term_catch_up = TermCatchUp(self.book, self.round.term)
        self.step = VotingStep.PROPOSE
        self.locked: LockedValue | None = None
        self.valid: LockedValue | None = None
        self.decided = False
        # Whether the block interval has passed. This node does not propose before that.
        self.interval_elapsed = False
        self.work_pending = False
        self.own = OwnVotes()
        self.forgotten = ForgottenVotes()
        self.may_sign = True
        """False while the validator abstains, because its disk may have lost votes (see ``recovery``)."""
        self._build_requested = False
        self._built: BlockBuilt | None = None
        # Whether a block is valid, by block hash. Blocks that have not been executed yet have no entry.
        self.verdicts: dict[str, bool] = {}
        # The requested validations without a verdict, by block hash, each with its latest postponement.
        self._validating: dict[str, ValidationPostponed | None] = {}
        self._vetoed: list[str] = []
        self._sync_requested = False
        self._effects: list[Effect] = []

    @property
    def is_validator(self) -> bool:
        """Whether this node is a member of the membership directory at this height."""
        return self.own_id is not None

    @property
    def in_progress(self) -> bool:
        """Whether this validator is working on the height, because actions are pending or voting has started.

        It is False once the height is decided, and on a node that does not vote.
        """
        if self.decided or not self.is_validator:
            return False
        if self.locked is not None or self.valid is not None or self.proposals.seen:
            return True
        if self.book.others_weight() >= self.book.f_plus_1:
            return True
        return self.work_pending

    def may_propose(self) -> bool:
        """Return whether this node is the proposer of the current round, as far as it knows."""
        proposer_id = self.proposers.active_proposer(self.round, height=self.height, directory=self.directory)
        return self.own_id is not None and proposer_id == self.own_id

    @property
    def is_validation_postponed(self) -> bool:
        """Whether the current round has a proposal that this validator cannot judge for now."""
        body = self.proposals.accepted(self.round)
        return body is not None and self._validating.get(body.proposal.block_hash) is not None

    def is_phase_lost(self, phase: int) -> bool:
        """Return whether so many validators have voted nil in a phase of this round that the rest are no quorum."""
        return self.book.tally(self.round, phase).weight_of(None) >= self.book.blocking_weight

    def take_effects(self) -> list[Effect]:
        """Return and clear the effects produced since the last call. The caller must perform them in order."""
        effects, self._effects = self._effects, []
        return effects

    # Event handlers

    def restore(self, durable: DurableVotes) -> None:
        """Restore the round, lock, votes and proposals that this validator stored at this height before a restart.

        Raises StateMismatch if a precommit for a block was stored without its lock.
        """
        stored_rounds = [round_of(vote) for vote in durable.votes]
        stored_rounds += [round_of(body.proposal) for body in durable.proposals]
        self.round = max([self.round, *stored_rounds])
        for lock in durable.locks:
            self.proposals.store_block(lock.body)
            self.verdicts[lock.block_hash] = True
            for vote in lock.polka:
                self.book.add(vote, current=self.round)
            if self.locked is None or lock.round > self.locked.round:
                self.locked = self.valid = lock
        for body in durable.proposals:
            self._note_own_proposal(body)
        for vote in sorted(durable.votes, key=lambda vote: (round_of(vote), vote.phase)):
            self._note_own_vote(vote)
            # A precommit for a block implies a lock in its round (lines 38 to 40). Without the lock, this validator
            # could prevote another block, which would violate safety.
            locked_round = self.locked.round if self.locked is not None else Round(-1, 0)
            if vote.phase == PRECOMMIT and vote.block_hash is not None and round_of(vote) > locked_round:
                raise StateMismatch("the lock for a stored precommit is missing", field="locks", value=vote.block_hash)
        self.step = self.own.step(self.round)

    def add_forgotten(self, signed: VoteReceived | Proposal) -> None:
        """Record an own vote or proposal that the disk has lost, so that this validator never contradicts it."""
        if isinstance(signed, Proposal):
            self.forgotten.note_proposal(signed)
        elif self._in_scope(signed.vote) and self.book.is_eligible(signed.vote):
            self.forgotten.note_vote(signed)

    def on_lease(self) -> None:
        """Handle a change of the leader lease. A higher term starts a new round."""
        if not self.decided and self.proposers.term > self.round.term:
            self._start_round(Round(self.proposers.term, 0))
        elif self._built is not None and self._built.result is None:
            # A leader that is short of CPU may renew its lease late, and builds no block while the lease has lapsed.
            # Without another build request it would propose nothing until the round times out.
            self._build_requested = False

    def on_work(self, pending: bool) -> None:
        """Record whether there is work for a block. New work allows another build request in the same round."""
        if pending and not self.work_pending:
            self._build_requested = False
        self.work_pending = pending

    def on_proposal(self, event: ProposalReceived) -> None:
        """Handle a verified proposal for this height.

        It is accepted for voting if it comes from the proposer of the current round. It is held for later if its round
        is in the future, or if this node cannot tell yet whether its signer is that round's proposer.
        """
        body, proposal = event.body, event.body.proposal
        round_, block_hash = round_of(proposal), proposal.block_hash
        if self.decided or not self._in_scope(proposal) or body.block.term < self.first_round.term:
            return
        # If an honest validator has voted for the block, a quorum may decide it in any round. We then need the block to
        # commit it, even if this proposal is for a past round.
        if self.book.has_honest_vote(block_hash):
            self.proposals.store_block(body)
        if round_ < self.round or event.revoked:
            return
        expected_proposer = self.proposers.proposer_of(round_, height=self.height, directory=self.directory)
        if round_ == self.round and expected_proposer == proposal.proposer_id:
            self.proposals.accept(body)
        elif round_ > self.round or expected_proposer is None or self._has_honest_prevote(body):
            self.proposals.add_waiting(body)

    def on_vote(self, event: VoteReceived) -> None:
        """Count a verified vote for this height.

        Emit evidence if it conflicts with an earlier vote of its validator. Emit OwnVoteHeard if it is signed with this
        validator's key, but this validator has no record of it.
        """
        vote = event.vote
        if not self._in_scope(vote) or not self.book.is_eligible(vote):
            return
        is_own = vote.validator_id == self.own_id and (round_of(vote), vote.phase) not in self.forgotten.votes
        if is_own and self.own.note_from_peer(vote, self.round):
            self._effects.append(OwnVoteHeard(vote))
        evidence = self.book.add(vote, current=self.round, revoked=event.revoked)
        if evidence is not None:
            self._effects.append(RecordEvidence(evidence))

    def on_built(self, built: BlockBuilt) -> None:
        """Store the block that was built for the current round. It is proposed as soon as this node may propose."""
        if built.round == self.round and self._build_requested:
            self._built = built

    def on_validated(self, block_hash: str, valid: bool, *, is_vetoed: bool = False) -> None:
        """Record whether a block is valid. Results that were not requested are ignored."""
        if block_hash in self._validating:
            del self._validating[block_hash]
            self.verdicts[block_hash] = valid
            if is_vetoed:
                self._vetoed.append(block_hash)

    def on_postponed(self, event: ValidationPostponed) -> None:
        """Record that a requested validation has no verdict for now."""
        if event.block_hash in self._validating:
            self._validating[event.block_hash] = event

    def on_vote_durable(self, vote: Vote) -> None:
        """Count and broadcast an own vote that has reached the disk.

        If it were sent any earlier, a crash could make the validator forget it and sign a conflicting vote.
        """
        self._note_own_vote(vote)
        self._effects.append(BroadcastVote(vote))

    def on_proposal_durable(self, body: ProposalBody) -> None:
        """Accept an own proposal that has reached the disk, and broadcast it if its round is still current.

        If it were sent any earlier, a crash could make the validator forget it and propose a second block.
        """
        self._note_own_proposal(body)
        if round_of(body.proposal) == self.round and not self.decided:
            self._effects.append(BroadcastProposal(body))

    def on_timeout(self, kind: str) -> None:
        """Handle a timeout of the current round: absent, postponed, propose, prevote, precommit or stall."""
        if kind == "absent" and self.step is VotingStep.PROPOSE:
            # Not in the paper: the proposer is known to be absent, so give up the round in both phases at once. A nil
            # vote is always safe. If the proposer is present after all, the others can still decide its block.
            self._vote(PREVOTE, None)
            self._vote(PRECOMMIT, None)
        elif kind in ("propose", "postponed") and self.step is VotingStep.PROPOSE:
            # Lines 57 to 60: no valid proposal arrived in time, so prevote nil.
            self._vote(PREVOTE, None)
        elif kind == "prevote" and self.step is VotingStep.PREVOTE:
            # Lines 61 to 64: a quorum has prevoted, but no block got a quorum of prevotes in time, so precommit nil.
            self._vote(PRECOMMIT, None)
        elif kind == "precommit":
            # Lines 65 to 67: no block got a quorum of precommits in time, so start the next round. Not in the paper: if
            # the rotation has included an honest proposer and still got no quorum, the other validators may be in a
            # higher term, so try to join that term instead.
            rotation_attempts = self.round.attempt + 1 - LEADER_ATTEMPTS
            rotation_failed = rotation_attempts > 0 and rotation_attempts % rotation_for_f_plus_1(self.directory) == 0
            if rotation_failed and self._join_higher_term():
                return
            self._start_round(Round(self.round.term, self.round.attempt + 1))
        elif kind == "stall" and self.book.tally(self.round, PRECOMMIT).weight < self.book.quorum:
            # Not in the paper, where all validators go through the same rounds. Here they may be split across terms,
            # and then no round gets the quorum of precommits that line 47 requires for leaving it.
            self._join_higher_term()

    def on_rebroadcast(self, previous_rebroadcasts: int) -> None:
        """Resend the messages of this undecided height, which other validators may have missed."""
        self._sync_requested = False
        self._effects.extend(rebroadcast_effects(self, previous_rebroadcasts))

    def advance(self) -> None:
        """Apply the voting rules until none of them changes the state, or the height is decided."""
        while not self.decided and (
            self._decide() or self._skip_round() or self._accept_waiting() or self._update_valid() or self._take_step()
        ):
            pass

    # Voting rules. Each rule that ``advance`` calls returns whether it changed the state.

    def _decide(self) -> bool:
        # Lines 49 to 51: a quorum of precommits for a block in any round decides the height. The block need not be
        # validated here, because the quorum includes an honest validator, which precommits valid blocks only.
        for round_, block_hash in self.book.quorum_blocks(PRECOMMIT):
            body = self.proposals.block(block_hash)
            if body is None:
                if not self._sync_requested:
                    self._sync_requested = True
                    self._effects.append(RequestSync(self.height))
                continue
            certificate = build_certificate(self.book.tally(round_, PRECOMMIT).deciding_votes(block_hash))
            self.decided = True
            self._effects.append(Commit(body, certificate))
            return True
        return False

    def _skip_round(self) -> bool:
        # Lines 55 and 56: validators with f + 1 weight are in a higher round. At least one of them is honest, so it is
        # safe to skip to that round.
        reached = self.book.latest_honest_round()
        if reached is None or reached <= self.round:
            return False
        self._start_round(reached)
        return True

    def _accept_waiting(self) -> bool:
        # Lines 22 and 28 accept a proposal only from the proposer of the round. This node may learn the leader of a
        # term only after its proposal, or never. Prevotes with f + 1 weight then confirm the proposer instead.
        if self.proposals.accepted(self.round) is not None:
            return False
        expected_proposer = self.proposers.proposer_of(self.round, height=self.height, directory=self.directory)
        for body in self.proposals.waiting(self.round):
            if body.proposal.proposer_id == expected_proposer or self._has_honest_prevote(body):
                self.proposals.accept(body)
                return True
        return False

    def _update_valid(self) -> bool:
        # Lines 36, 42 and 43: the valid value is the latest block with a polka. This validator proposes it again on its
        # next turn, because other validators may be locked on it.
        for round_, block_hash in reversed(self.book.quorum_blocks(PREVOTE)):
            if round_ > self.round or (self.valid is not None and round_ <= self.valid.round):
                continue
            body = self.proposals.block(block_hash)
            if body is not None and self.verdicts.get(block_hash, True):
                self.valid = self._locked_value(round_, body)
                return True
        return False

    def _take_step(self) -> bool:
        if not self.is_validator or not self.may_sign:
            return False
        if self.step is VotingStep.PROPOSE:
            self._propose()
            return self._prevote()
        if self.step is VotingStep.PREVOTE:
            return self._precommit()
        return False

    def _propose(self) -> None:
        # Lines 14 to 19: propose the valid value if there is one, otherwise a new block. An idle world needs no block.
        if self.round in self.own.proposed or not self.interval_elapsed or not self.may_propose():
            return
        if self.forgotten.covers(self.round, PROPOSING):
            return
        if self.valid is not None:
            body = self.valid.body
            self._propose_block((body.block, body.batch), self.valid.block_hash, polka_round=self.valid.round)
        elif self._built is not None and (block_and_batch := self._built.result) is not None:
            self._propose_block(block_and_batch, content_id(encode(block_and_batch[0])), polka_round=None)
        elif not self._build_requested and (self.work_pending or self.proposals.seen):
            self._build_requested = True
            self._built = None
            self._effects.append(BuildBlock(self.height, self.round))

    def _prevote(self) -> bool:
        body = self.proposals.accepted(self.round)
        if body is None:
            return False
        block_hash, polka_round = body.proposal.block_hash, valid_round(body.proposal)
        # Line 28: before voting on a proposal that names a valid round, this node must see that round's polka itself.
        if polka_round is not None and not self.book.has_polka(polka_round, block_hash):
            return False
        # Lines 22 to 33: prevote the block if the lock allows it and it is valid, otherwise nil.
        if not self._lock_allows(block_hash, polka_round):
            self._vote(PREVOTE, None)
            return True
        if not self._forgotten_lock_allows(block_hash, polka_round):
            return False
        verdict = self._check_validity(body)
        if verdict is None:
            return False
        # Not in the paper: a veto. A nil vote is always safe, and a block that has had a polka stays possible.
        is_vetoed = polka_round is None and block_hash in self._vetoed
        self._vote(PREVOTE, block_hash if verdict and not is_vetoed else None)
        return True

    def _precommit(self) -> bool:
        prevotes = self.book.tally(self.round, PREVOTE)
        # Lines 44 to 46: on a quorum of prevotes for nil, precommit nil. An existing lock is retained.
        if prevotes.weight_with_revoked(None) >= self.book.quorum:
            self._vote(PRECOMMIT, None)
            return True
        block_hash = prevotes.block_with(self.book.quorum)
        body = self.proposals.block(block_hash) if block_hash is not None else None
        if body is None or not self._check_validity(body):
            return False
        # Lines 36 to 43: on a quorum of prevotes for a valid block, lock on it and precommit it.
        self.locked = self.valid = self._locked_value(self.round, body)
        self._vote(PRECOMMIT, body.proposal.block_hash)
        return True

    # Helpers of the rules

    def _join_higher_term(self) -> bool:
        """Move to a higher term in which another member has voted. Return whether this validator has moved."""
        term = self.term_catch_up.next_term(self.round.term)
        if term is not None:
            self._start_round(Round(term, 0))
        return term is not None

    def _start_round(self, round_: Round) -> None:
        # Lines 11 to 13. The step is derived from the own votes, because this validator may already have voted in this
        # round before a restart.
        self.round = round_
        self.step = self.own.step(round_)
        self._build_requested = False
        self._built = None
        self.book.prune(round_)
        self.proposals.prune(round_, needed=self._is_block_needed)
        self.verdicts = {
            block_hash: is_valid
            for block_hash, is_valid in self.verdicts.items()
            if self.proposals.block(block_hash) is not None
        }
        self._vetoed = [block_hash for block_hash in self._vetoed if block_hash in self.verdicts]
        # Other validators may be locked on a block whose validation has ended without a verdict, so allow another try.
        self._validating = {
            block_hash: postponed
            for block_hash, postponed in self._validating.items()
            if postponed is None or not postponed.has_ended
        }
        self.own.prune(round_)

    def _vote(self, phase: int, block_hash: str | None) -> None:
        """Enter the given phase of the current round, and vote for a block (None for nil) unless already voted.

        If a peer has reported a lost own vote for this round and phase, that vote is repeated instead.
        """
        if not self.may_sign:
            return
        self.step = VotingStep.PREVOTE if phase == PREVOTE else VotingStep.PRECOMMIT
        if self.own_id is None or (self.round, phase) in self.own.votes:
            return
        if (forgotten_vote := self.forgotten.votes.get((self.round, phase))) is not None:
            self.own.note_vote(forgotten_vote.vote)
            self.book.add(forgotten_vote.vote, current=self.round, revoked=forgotten_vote.revoked)
            self._effects.append(BroadcastVote(forgotten_vote.vote))
            return
        if self.forgotten.covers(self.round, phase):
            # The other validators may need this vote to leave the round. It must be nil, because a vote for a block
            # could contradict the lock that this validator had, or did not have, when it signed its later messages.
            block_hash = None
        # The vote is recorded before it is signed, so that no later rule can cast a second one in this round and phase.
        self.own.votes[self.round, phase] = block_hash
        vote = draft_vote(
            self.directory,
            validator_id=self.own_id,
            height=self.height,
            round_=self.round,
            phase=phase,
            block_hash=block_hash,
        )
        lock = self.locked if phase == PRECOMMIT and block_hash is not None else None
        self._effects.append(PersistVote(vote, lock))

    def _check_validity(self, body: ProposalBody) -> bool | None:
        """Return whether the proposed block is valid. If that is not known yet, request validation and return None."""
        block_hash = body.proposal.block_hash
        verdict = self.verdicts.get(block_hash)
        if verdict is None and block_hash not in self._validating:
            self._validating[block_hash] = None
            self._effects.append(ValidateProposal(body))
        return verdict

    def _lock_allows(self, block_hash: str, polka_round: Round | None) -> bool:
        # Lines 23 and 29. A polka for another block, in the round of the lock or later, proves that the locked block
        # was not decided, so it is safe to vote against the lock.
        if self.locked is None or self.locked.block_hash == block_hash:
            return True
        return polka_round is not None and self.locked.round <= polka_round

    def _forgotten_lock_allows(self, block_hash: str, polka_round: Round | None) -> bool:
        """Return whether this validator may prevote the block, given the precommits that its disk has lost.

        A precommit for a block locks the validator on that block, even if only peers remember the precommit. However,
        the prevotes that would prove the lock to other validators were lost too. If no other node has them, the lock
        would halt the world.

        The lock is therefore released when other validators with f + 1 weight prevote a different block. They overlap
        every quorum and are not locked, so the locked block was not decided. ``polka_round`` is the earlier round in
        which a quorum prevoted the block, or None.
        """
        precommit = self.forgotten.last_block_precommit()
        if precommit is None or precommit.block_hash == block_hash or self.round <= round_of(precommit):
            return True
        later_polkas = [polka_round, None if self.locked is None else self.locked.round]
        if any(round_ is not None and round_ >= round_of(precommit) for round_ in later_polkas):
            return True
        others_weight = sum(member.weight for member in self.directory.members if member.member_id != self.own_id)
        if others_weight < self.book.f_plus_1:
            return True  # this validator is a quorum by itself, and the block was lost with its disk
        return self.book.tally(self.round, PREVOTE).weight_of(block_hash) >= self.book.f_plus_1

    def _locked_value(self, round_: Round, body: ProposalBody) -> LockedValue:
        return LockedValue(round_, body, self.book.tally(round_, PREVOTE).votes(body.proposal.block_hash))

    def _propose_block(
        self, block_and_batch: tuple[WorldBlock, ActionBatch], block_hash: str, *, polka_round: Round | None
    ) -> None:
        body = draft_proposal(
            self.directory,
            block_and_batch,
            block_hash=block_hash,
            round_=self.round,
            polka_round=polka_round,
            proposer_id=self.own_id or "",
        )
        self.verdicts[block_hash] = True
        self.own.proposed[self.round] = None
        self._effects.append(PersistProposal(body))
        # Lines 22 and 28 for the proposer itself. It prevotes immediately, so that the vote shares a disk write and a
        # network message with the proposal.
        if self._lock_allows(block_hash, polka_round) and self._forgotten_lock_allows(block_hash, polka_round):
            self._vote(PREVOTE, block_hash)

    def _note_own_vote(self, vote: Vote) -> None:
        self.own.note_vote(vote)
        self.book.add(vote, current=self.round)

    def _note_own_proposal(self, body: ProposalBody) -> None:
        self.own.proposed[round_of(body.proposal)] = None
        self.verdicts[body.proposal.block_hash] = True
        self.proposals.accept(body)

    def _in_scope(self, message: Vote | Proposal) -> bool:
        """Return whether a message belongs to this world and epoch, and its lease term is not outdated.

        A term is outdated if it is lower than the term of the parent block. A world without a lease has only term 0.
        """
        if message.world_id != self.settings.world_id or message.directory_epoch != self.directory.epoch:
            return False
        if self.settings.leaseless:
            return message.term == 0
        return message.term >= self.first_round.term

    def _has_honest_prevote(self, body: ProposalBody) -> bool:
        """Return whether validators with f + 1 weight have prevoted the proposal in its round.

        At least one of them is honest, and has therefore confirmed that the proposer was entitled to propose.
        """
        prevotes = self.book.tally(round_of(body.proposal), PREVOTE)
        return prevotes.weight_of(body.proposal.block_hash) >= self.book.f_plus_1

    def _is_block_needed(self, block_hash: str) -> bool:
        own_hashes = [value.block_hash for value in (self.locked, self.valid) if value is not None]
        return block_hash in own_hashes or self.book.has_honest_vote(block_hash)


# This validator's own votes and proposals at one height. Tracking them prevents equivocation.

MAX_OWN_VOTES = 64


class VotingStep(enum.IntEnum):
    """The step that a validator has reached within a Tendermint round."""

    PROPOSE = 1
    PREVOTE = 2
    PRECOMMIT = 3


def check_owner(durable: DurableVotes, validator_id: str) -> None:
    """Raise StateMismatch unless the given validator signed all votes and proposals that were loaded from disk."""
    signers = {vote.validator_id for vote in durable.votes} | {body.proposal.proposer_id for body in durable.proposals}
    if other_signers := sorted(signers - {validator_id}):
        raise StateMismatch(
            f"the database contains votes of another validator, but this node is {validator_id}",
            field="validator_id",
            value=other_signers[0],
            remedy="give each validator its own data directory",
        )


class OwnVotes:
    """Tracks the rounds and phases in which this validator has voted or proposed, so that it never signs twice.

    An entry is added as soon as the engine requests a message to be signed and stored, before it is durable.
    """

    def __init__(self) -> None:
        self.votes: dict[tuple[Round, int], str | None] = {}
        self.proposed: dict[Round, None] = {}

    def note_vote(self, vote: Vote) -> None:
        """Record an own vote, unless its round and phase already have one."""
        self.votes.setdefault((round_of(vote), vote.phase), vote.block_hash)

    def note_from_peer(self, vote: Vote, current: Round) -> bool:
        """Record an own vote that a peer has sent, and return whether it was added.

        The vote is ignored if it is already known, belongs to a round before ``current``, or exceeds the size limit.
        """
        # An unknown own vote has been lost by the disk. It is still binding, because a different vote in the same slot
        # would be equivocation. The number is bounded, because a thief with the key can sign any number of votes.
        is_new = round_of(vote) >= current and (round_of(vote), vote.phase) not in self.votes
        if is_new and len(self.votes) < MAX_OWN_VOTES:
            self.note_vote(vote)
            return True
        return False

    def step(self, round_: Round) -> VotingStep:
        """Return the step that this validator has reached in a round, judging by its own votes in that round."""
        if (round_, PRECOMMIT) in self.votes:
            return VotingStep.PRECOMMIT
        return VotingStep.PREVOTE if (round_, PREVOTE) in self.votes else VotingStep.PROPOSE

    def prune(self, current: Round) -> None:
        """Drop the votes and proposals of all rounds before ``current``."""
        self.proposed = {round_: None for round_ in self.proposed if round_ >= current}
        self.votes = {slot: block_hash for slot, block_hash in self.votes.items() if slot[0] >= current}


class ForgottenVotes:
    """The messages that this validator signed at one height and its disk then lost, as reported by peers."""

    def __init__(self) -> None:
        self.votes: dict[tuple[Round, int], VoteReceived] = {}
        self._last_slot = (Round(-1, 0), PROPOSING)

    def note_vote(self, event: VoteReceived) -> None:
        """Record a lost vote, unless its round and phase already have one."""
        slot = (round_of(event.vote), event.vote.phase)
        self.votes.setdefault(slot, event)
        self._last_slot = max(self._last_slot, slot)

    def note_proposal(self, proposal: Proposal) -> None:
        """Record that this validator had reached the round of a lost proposal."""
        self._last_slot = max(self._last_slot, (round_of(proposal), PROPOSING))

    def covers(self, round_: Round, phase: int) -> bool:
        """Return whether this validator had already reached this phase of the round before it lost its votes."""
        return (round_, phase) <= self._last_slot

    def last_block_precommit(self) -> Vote | None:
        """Return the latest lost precommit for a block (not nil), or None. The validator was locked on that block."""
        votes = [event.vote for event in self.votes.values()]
        precommits = [vote for vote in votes if vote.phase == PRECOMMIT and vote.block_hash is not None]
        return max(precommits, key=round_of, default=None)


# Construction of unsigned votes and proposals. The engine's caller signs them.


def draft_vote(
    directory: Directory, *, validator_id: str, height: int, round_: Round, phase: int, block_hash: str | None
) -> Vote:
    """Build a vote with an empty key id and signature. ``block_hash`` is None for a nil vote."""
    return Vote(
        world_id=directory.world_id,
        height=height,
        term=round_.term,
        attempt=round_.attempt,
        phase=phase,
        block_hash=block_hash,
        directory_epoch=directory.epoch,
        validator_id=validator_id,
        key_id="",
        signature=b"",
    )


def draft_proposal(
    directory: Directory,
    block_and_batch: tuple[WorldBlock, ActionBatch],
    *,
    block_hash: str,
    round_: Round,
    polka_round: Round | None,
    proposer_id: str,
) -> ProposalBody:
    """Build a proposal of a block, with an empty key id and signature.

    ``polka_round`` is the earlier round in which a quorum prevoted the block, or None for a new block.
    """
    block, batch = block_and_batch
    proposal = Proposal(
        world_id=directory.world_id,
        height=block.height,
        term=round_.term,
        attempt=round_.attempt,
        valid_term=polka_round.term if polka_round is not None else None,
        valid_attempt=polka_round.attempt if polka_round is not None else None,
        block_hash=block_hash,
        directory_epoch=directory.epoch,
        proposer_id=proposer_id,
        key_id="",
        signature=b"",
    )
    return ProposalBody(proposal=proposal, block=block, batch=batch)


# Term catch-up: if no quorum forms in its own term, a validator joins a higher term in which other members have voted.
#
# Rounds never decrease, so a validator that has voted in a higher term stays there, even if the lease record has since
# been lost or edited. Without catch-up, its vote would be missing until the lease reaches that term.

MAX_TERM_JUMP = 1024
"""The most lease terms that a validator skips when it joins other members in a higher term.

The count starts at the highest term that an honest peer has reached, or at the height's initial term if that is higher.
Without this limit, a faulty validator could lure a partitioned one to terms that the others never reach. It could also
exhaust the range of terms, which has 31 bits in a Kubernetes Lease.
"""


class TermCatchUp:
    """Chooses the higher term that a validator joins when no quorum forms in its own term.

    It cycles through the members that have voted in higher terms, so a faulty member controls only some of the choices.
    """

    def __init__(self, book: VoteBook, initial_term: int):
        """Create the state for one height. ``initial_term`` is the term in which this node started that height."""
        self._book = book
        self._initial_term = initial_term
        self._choice_count = 0
        self.abandoned_term: int | None = None
        """The latest term that this validator has left in order to catch up, or None."""

    def next_term(self, term: int) -> int | None:
        """Return the term to join after ``term``, or None if no member is known to be in a reachable higher term."""
        higher_terms = self._book.terms_above(term)
        if not higher_terms:
            return None
        self._choice_count += 1
        limit = max(self._initial_term, self._book.term_of_others()) + MAX_TERM_JUMP
        target_term = min(higher_terms[self._choice_count % len(higher_terms)], limit)
        if target_term <= term:
            return None
        self.abandoned_term = term
        return target_term


# Rebroadcast while a height is undecided, because gossip may lose any message.
#
# The paper's termination proof assumes that every message that one honest validator receives eventually reaches all
# honest validators. Resending the own votes of the current round is not enough for that. Validators that are behind
# also need the precommits that ended the previous round, and the valid value with its polka, which unlocks them (line
# 28).


def rebroadcast_effects(voting: HeightVoting, previous_rebroadcasts: int) -> list[Effect]:
    """Return the effects that resend the proposals and votes of an undecided height, because gossip may lose them.

    They cover the current round and the last finished round. The first rebroadcast resends only this validator's own
    messages of those rounds, and later ones also relay the messages of other validators. The latest block that a quorum
    has prevoted (Tendermint's *valid value*) is always resent, together with those prevotes.
    """
    finished_round = voting.book.last_finished_round(voting.round)
    rounds = [voting.round] if finished_round is None else [finished_round, voting.round]
    votes: list[Vote] = []
    for round_ in rounds:
        votes.extend(_votes_of(voting, round_, own_only=previous_rebroadcasts == 0))
    effects: list[Effect] = []
    proposal = voting.proposals.accepted(voting.round)
    if proposal is not None and (previous_rebroadcasts > 0 or proposal.proposal.proposer_id == voting.own_id):
        effects.append(BroadcastProposal(proposal))
    if voting.valid is not None:
        votes.extend(voting.valid.polka)
        if proposal is None or proposal.proposal.block_hash != voting.valid.block_hash:
            effects.append(BroadcastProposal(voting.valid.body))
    effects.extend(BroadcastVote(vote) for vote in _distinct(votes))
    return effects


def _votes_of(voting: HeightVoting, round_: Round, *, own_only: bool) -> list[Vote]:
    votes = [vote for phase in (PREVOTE, PRECOMMIT) for vote in voting.book.tally(round_, phase).all_votes()]
    return [vote for vote in votes if not own_only or vote.validator_id == voting.own_id]


def _distinct(votes: list[Vote]) -> list[Vote]:
    return list({(v.validator_id, v.term, v.attempt, v.phase, v.block_hash): v for v in votes}.values())
