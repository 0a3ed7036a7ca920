"""Consensus on one height: Tendermint.

Comments give the lines of algorithm 1 in Buchman, Kwon and Milosevic, "The latest gossip on BFT consensus" (2018). Its
2f + 1 is a quorum here, its f + 1 the least weight that includes an honest validator, and nil is ``None``.

The round is ``(lease term, attempt)``. Safety needs only the order of rounds, so a new lease term is a higher round.
The lease chooses the proposer. It affects progress, never which block is decided.

The rules are applied until none of them changes anything. The order in which messages arrive therefore does not matter.
"""

from __future__ import annotations

import enum

from agentworld_core.codec import encode
from agentworld_core.consensus.certificates import certificate_of, round_of, valid_round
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
    VoteReceived,
)
from agentworld_core.consensus.schedule import WRITER_ATTEMPTS, Proposers, rotation_for_f_plus_1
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
    """The state of one height: round, step, lock and valid value, with the votes and proposals received."""

    def __init__(self, settings: ConsensusSettings, started: HeightStarted, proposers: Proposers):
        self.settings = settings
        self.height = started.height
        self.directory = started.directory
        self.proposers = proposers
        self.first = proposers.first_round(started.parent_round)
        own = settings.validator_id
        self.own_id = own if own is not None and find_member(started.directory, own) is not None else None
        self.book = VoteBook(started.directory, own_id=self.own_id)
        self.proposals = Proposals()
        self.round = max(self.first, Round(proposers.term, 0))
        self.following = TermCatchUp(self.book, self.round.term)
        self.step = VotingStep.PROPOSE
        self.locked: LockedValue | None = None
        self.valid: LockedValue | None = None
        self.decided = False
        self.opened = False
        self.work_pending = False
        self.own = OwnVotes()
        self.forgotten = ForgottenVotes()
        self.may_sign = True
        """False while the validator abstains, because it may have forgotten votes (see ``recovery``)."""
        self._build_requested = False
        self._built: BlockBuilt | None = None
        self.verdicts: dict[str, bool] = {}
        self._validating: dict[str, None] = {}
        self._asked_sync = False
        self._effects: list[Effect] = []

    @property
    def is_validator(self) -> bool:
        """True when this node is a member at this height."""
        return self.own_id is not None

    @property
    def in_progress(self) -> bool:
        """True when the height needs a decision: actions are pending, or other validators have begun to vote."""
        if self.decided or not self.is_validator:
            return False
        if self.locked is not None or self.valid is not None or self.proposals.seen:
            return True
        if self.book.others_weight() >= self.book.honest:
            return True
        return self.work_pending

    def may_propose(self) -> bool:
        """True when this node knows itself to be the proposer of the round."""
        whose = self.proposers.live(self.round, height=self.height, directory=self.directory)
        return self.own_id is not None and whose == self.own_id

    def take_effects(self) -> list[Effect]:
        """Returns the effects since the last call. The caller must carry them out in this order."""
        effects, self._effects = self._effects, []
        return effects

    # Events

    def restore(self, durable: DurableVotes) -> None:
        """Restores the round, lock, votes and proposals that this validator stored at this height.

        Raises StateMismatch when the lock of a stored precommit is missing.
        """
        reached = [round_of(vote) for vote in durable.votes]
        reached += [round_of(body.proposal) for body in durable.proposals]
        self.round = max([self.round, *reached])
        for lock in durable.locks:
            self.proposals.keep(lock.body)
            self.verdicts[lock.block_hash] = True
            for vote in lock.polka:
                self.book.add(vote, current=self.round)
            if self.locked is None or lock.round > self.locked.round:
                self.locked = self.valid = lock
        for body in durable.proposals:
            self._note_own_proposal(body)
        for vote in sorted(durable.votes, key=lambda vote: (round_of(vote), vote.phase)):
            self._note_own_vote(vote)
            # A precommit implies a lock of its round (lines 38 to 40). Without the lock, this validator could prevote
            # another block and so break safety.
            held = self.locked.round if self.locked is not None else Round(-1, 0)
            if vote.phase == PRECOMMIT and vote.block_hash is not None and round_of(vote) > held:
                raise StateMismatch("a stored precommit lacks its lock", field="locks", value=vote.block_hash)
        self.step = self.own.step(self.round)

    def recall(self, heard: VoteReceived | Proposal) -> None:
        """Bind this validator to an own message of this height that its disk has lost and another node has kept."""
        if isinstance(heard, Proposal):
            self.forgotten.note_proposal(heard)
        elif self._in_scope(heard.vote) and self.book.counts(heard.vote):
            self.forgotten.note_vote(heard)

    def on_lease(self) -> None:
        """The writer or the term of its lease has changed. A higher term starts a higher round."""
        if not self.decided and self.proposers.term > self.round.term:
            self._start_round(Round(self.proposers.term, 0))
        elif self._built is not None and self._built.made is None:
            # A leader that is short of CPU can renew its lease too late, and builds nothing in between. Without
            # another request it would stay silent until the round times out.
            self._build_requested = False

    def on_work(self, pending: bool) -> None:
        """Actions or a directory change are pending, or no longer are."""
        if pending and not self.work_pending:
            self._build_requested = False
        self.work_pending = pending

    def on_proposal(self, event: ProposalReceived) -> None:
        """A verified proposal of this height has arrived."""
        body, proposal = event.body, event.body.proposal
        round_, block_hash = round_of(proposal), proposal.block_hash
        if self.decided or not self._in_scope(proposal) or body.block.term < self.first.term:
            return
        # An honest validator voted for the block, so a quorum may decide it in any round: keep it, whatever its round.
        if self.book.is_backed(block_hash):
            self.proposals.keep(body)
        if round_ < self.round or event.revoked:
            return
        owner = self.proposers.proposer_of(round_, height=self.height, directory=self.directory)
        if round_ == self.round and owner == proposal.proposer_id:
            self.proposals.accept(body)
        elif round_ > self.round or owner is None or self._has_honest_prevote(body):
            self.proposals.wait(body)

    def on_vote(self, event: VoteReceived) -> None:
        """A verified vote of this height has arrived."""
        vote = event.vote
        if not self._in_scope(vote) or not self.book.counts(vote):
            return
        is_own = vote.validator_id == self.own_id and (round_of(vote), vote.phase) not in self.forgotten.votes
        if is_own and self.own.note_heard(vote, self.round):
            self._effects.append(OwnVoteHeard(vote))
        evidence = self.book.add(vote, current=self.round, revoked=event.revoked)
        if evidence is not None:
            self._effects.append(RecordEvidence(evidence))

    def on_built(self, built: BlockBuilt) -> None:
        """Keep the result of a build for this round. The block is proposed as soon as this node may propose."""
        if built.round == self.round and self._build_requested:
            self._built = built

    def on_validated(self, block_hash: str, valid: bool) -> None:
        """The validity of a block is known."""
        if block_hash in self._validating:
            del self._validating[block_hash]
            self.verdicts[block_hash] = valid

    def on_vote_durable(self, vote: Vote) -> None:
        """An own vote is on disk. Only now it is counted and sent, so a crash cannot lead to a second, other vote."""
        self._note_own_vote(vote)
        self._effects.append(BroadcastVote(vote))

    def on_proposal_durable(self, body: ProposalBody) -> None:
        """An own proposal is on disk. Only now it is accepted and sent, so a crash cannot lead to a second one."""
        self._note_own_proposal(body)
        if round_of(body.proposal) == self.round and not self.decided:
            self._effects.append(BroadcastProposal(body))

    def on_timeout(self, kind: str) -> None:
        """A timeout of this round has passed: propose, prevote, precommit or stall."""
        if kind == "propose" and self.step is VotingStep.PROPOSE:
            # Lines 57 to 60: there is no valid proposal in time, so prevote nil.
            self._vote(PREVOTE, None)
        elif kind == "prevote" and self.step is VotingStep.PREVOTE:
            # Lines 61 to 64: a quorum has prevoted, but no block got a quorum of prevotes in time, so precommit nil.
            self._vote(PRECOMMIT, None)
        elif kind == "precommit":
            # Lines 65 to 67: no block got a quorum of precommits in time, so start the next round. Not in the paper:
            # when even an honest proposer of the rotation got no quorum, the other validators may be in a higher term,
            # so this one joins them.
            tried = self.round.attempt + 1 - WRITER_ATTEMPTS
            if tried <= 0 or tried % rotation_for_f_plus_1(self.directory) or not self._join_higher_term():
                self._start_round(Round(self.round.term, self.round.attempt + 1))
        elif kind == "stall" and self.book.tally(self.round, PRECOMMIT).weight < self.book.quorum:
            # Not in the paper, where all validators go through the same rounds. Here they may be in different terms,
            # and then no round gets the quorum of precommits that line 47 needs to leave it.
            self._join_higher_term()

    def on_rebroadcast(self, tick: int) -> None:
        """The height is still undecided, and other validators may have missed messages."""
        self._asked_sync = False
        self._effects.extend(what_to_repeat(self, tick))

    def advance(self) -> None:
        """Applies the rules until none of them changes anything."""
        while not self.decided and (
            self._decide() or self._skip_round() or self._accept_waiting() or self._update_valid() or self._take_step()
        ):
            pass

    # Rules; each returns whether it changed anything

    def _decide(self) -> bool:
        # Lines 49 to 51: a quorum of precommits for a block in any round decides the height. The block need not be
        # validated here, because the quorum includes an honest validator, which precommits valid blocks only.
        for round_, block_hash in self.book.agreed(PRECOMMIT):
            body = self.proposals.block(block_hash)
            if body is None:
                if not self._asked_sync:
                    self._asked_sync = True
                    self._effects.append(RequestSync(self.height))
                continue
            certificate = certificate_of(self.book.tally(round_, PRECOMMIT).deciding_votes(block_hash))
            self.decided = True
            self._effects.append(Commit(body, certificate))
            return True
        return False

    def _skip_round(self) -> bool:
        # Lines 55 and 56: f + 1 validators are in a higher round. One of them is honest, so the round can be reached.
        reached = self.book.latest_honest_round()
        if reached is None or reached <= self.round:
            return False
        self._start_round(reached)
        return True

    def _accept_waiting(self) -> bool:
        # Lines 22 and 28 take proposals of the proposer of the round only. The proposer of a term is its writer,
        # which this node may learn after the proposal, or not at all. Then prevotes of f + 1 validators prove it.
        if self.proposals.accepted(self.round) is not None:
            return False
        owner = self.proposers.proposer_of(self.round, height=self.height, directory=self.directory)
        for body in self.proposals.waiting(self.round):
            if body.proposal.proposer_id == owner or self._has_honest_prevote(body):
                self.proposals.accept(body)
                return True
        return False

    def _update_valid(self) -> bool:
        # Lines 36, 42 and 43: the valid value is the latest block with a quorum of prevotes. This validator proposes it
        # in its next turn, because others may be locked on it.
        for round_, block_hash in reversed(self.book.agreed(PREVOTE)):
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
        return self.step is VotingStep.PREVOTE and self._precommit()

    def _propose(self) -> None:
        # Lines 14 to 19: propose the valid value if there is one, otherwise a new block. An idle world needs no block.
        if self.round in self.own.proposed or not self.opened or not self.may_propose():
            return
        if self.forgotten.covers(self.round, PROPOSING):
            return
        if self.valid is not None:
            body = self.valid.body
            self._propose_block((body.block, body.batch), self.valid.block_hash, since=self.valid.round)
        elif self._built is not None and (made := self._built.made) is not None:
            self._propose_block(made, content_id(encode(made[0])), since=None)
        elif not self._build_requested and (self.work_pending or self.proposals.seen):
            self._build_requested, self._built = True, None
            self._effects.append(BuildBlock(self.height, self.round))

    def _prevote(self) -> bool:
        body = self.proposals.accepted(self.round)
        if body is None:
            return False
        block_hash, since = body.proposal.block_hash, valid_round(body.proposal)
        # Line 28: a proposal that names a valid round counts once this node has seen the quorum of prevotes itself.
        if since is not None and not self.book.has_polka(since, block_hash):
            return False
        # Lines 22 to 33: prevote the block if the lock allows it and it is valid, otherwise nil.
        if not self._lock_allows(block_hash, since):
            self._vote(PREVOTE, None)
            return True
        if not self._forgotten_lock_allows(block_hash, since):
            return False
        verdict = self._validity(body)
        if verdict is None:
            return False
        self._vote(PREVOTE, block_hash if verdict else None)
        return True

    def _precommit(self) -> bool:
        prevotes = self.book.tally(self.round, PREVOTE)
        # Lines 44 to 46: on a quorum of prevotes for nil, precommit nil. An older lock stays.
        if prevotes.proven(None) >= self.book.quorum:
            self._vote(PRECOMMIT, None)
            return True
        block_hash = prevotes.block_with(self.book.quorum)
        body = self.proposals.block(block_hash) if block_hash is not None else None
        if body is None or not self._validity(body):
            return False
        # Lines 36 to 43: on a quorum of prevotes for a valid block, lock on it and precommit it.
        self.locked = self.valid = self._locked_value(self.round, body)
        self._vote(PRECOMMIT, body.proposal.block_hash)
        return True

    # Parts of the rules

    def _join_higher_term(self) -> bool:
        term = self.following.next_term(self.round.term)
        if term is not None:
            self._start_round(Round(term, 0))
        return term is not None

    def _start_round(self, round_: Round) -> None:
        # Lines 11 to 13. The step follows from the own votes, since this validator may have voted here before a
        # restart.
        self.round = round_
        self.step = self.own.step(round_)
        self._build_requested, self._built = False, None
        self.book.prune(round_)
        self.proposals.prune(round_, needed=self._is_needed)
        self.verdicts = {key: good for key, good in self.verdicts.items() if self.proposals.block(key) is not None}
        self.own.prune(round_)

    def _vote(self, phase: int, block_hash: str | None) -> None:
        if not self.may_sign:
            return
        self.step = VotingStep.PREVOTE if phase == PREVOTE else VotingStep.PRECOMMIT
        if self.own_id is None or (self.round, phase) in self.own.votes:
            return
        if (earlier := self.forgotten.votes.get((self.round, phase))) is not None:
            self.own.note_vote(earlier.vote)
            self.book.add(earlier.vote, current=self.round, revoked=earlier.revoked)
            self._effects.append(BroadcastVote(earlier.vote))
            return
        if self.forgotten.covers(self.round, phase):
            # The others may need a vote here to leave the round. It must be nil: a block could contradict the lock
            # that this validator had, or did not have, when it signed its later messages.
            block_hash = None
        # One vote for each round and phase: recorded before it is signed, so no later rule can cast another one.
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

    def _validity(self, body: ProposalBody) -> bool | None:
        block_hash = body.proposal.block_hash
        verdict = self.verdicts.get(block_hash)
        if verdict is None and block_hash not in self._validating:
            self._validating[block_hash] = None
            self._effects.append(ValidateProposal(body))
        return verdict

    def _lock_allows(self, block_hash: str, since: Round | None) -> bool:
        # Lines 23 and 29. A quorum of prevotes for another block, in the round of the lock or later, proves that the
        # locked block was not decided, so a vote against the lock is safe.
        if self.locked is None or self.locked.block_hash == block_hash:
            return True
        return since is not None and self.locked.round <= since

    def _forgotten_lock_allows(self, block_hash: str, since: Round | None) -> bool:
        """Return whether a forgotten precommit lets this validator prevote the block.

        The precommit implies a lock, but the prevotes that prove it to the others are lost. If nobody else has them,
        the lock would stop the world. So it ends when f + 1 other validators prevote another block: they overlap every
        quorum and are not locked, so the locked block was not decided.
        """
        precommit = self.forgotten.last_block_precommit()
        if precommit is None or precommit.block_hash == block_hash or self.round <= round_of(precommit):
            return True
        later_polkas = [since, None if self.locked is None else self.locked.round]
        if any(round_ is not None and round_ >= round_of(precommit) for round_ in later_polkas):
            return True
        others_weight = sum(member.weight for member in self.directory.members if member.member_id != self.own_id)
        if others_weight < self.book.honest:
            return True  # this validator is a quorum by itself, and the block was lost with its disk
        return self.book.tally(self.round, PREVOTE).weight_of(block_hash) >= self.book.honest

    def _locked_value(self, round_: Round, body: ProposalBody) -> LockedValue:
        return LockedValue(round_, body, self.book.tally(round_, PREVOTE).votes(body.proposal.block_hash))

    def _propose_block(self, made: tuple[WorldBlock, ActionBatch], hash_: str, *, since: Round | None) -> None:
        body = draft_proposal(
            self.directory,
            made,
            block_hash=hash_,
            round_=self.round,
            since=since,
            proposer_id=self.own_id or "",
        )
        self.verdicts[hash_] = True
        self.own.proposed[self.round] = None
        self._effects.append(PersistProposal(body))
        # Lines 22 and 28, for the proposer: its prevote shares a write of the disk and a message with the proposal.
        if self._lock_allows(hash_, since) and self._forgotten_lock_allows(hash_, since):
            self._vote(PREVOTE, hash_)

    def _note_own_vote(self, vote: Vote) -> None:
        self.own.note_vote(vote)
        self.book.add(vote, current=self.round)

    def _note_own_proposal(self, body: ProposalBody) -> None:
        self.own.proposed[round_of(body.proposal)] = None
        self.verdicts[body.proposal.block_hash] = True
        self.proposals.accept(body)

    def _in_scope(self, message: Vote | Proposal) -> bool:
        if message.world_id != self.settings.world_id or message.directory_epoch != self.directory.epoch:
            return False
        if self.settings.leaseless:
            return message.term == 0
        return message.term >= self.first.term

    def _has_honest_prevote(self, body: ProposalBody) -> bool:
        """True when f + 1 validators prevoted the proposal, so an honest one knew its proposer as the writer."""
        prevotes = self.book.tally(round_of(body.proposal), PREVOTE)
        return prevotes.weight_of(body.proposal.block_hash) >= self.book.honest

    def _is_needed(self, block_hash: str) -> bool:
        held = [value.block_hash for value in (self.locked, self.valid) if value is not None]
        return block_hash in held or self.book.is_backed(block_hash)


# Own votes and proposals of one height. They keep a validator from equivocation.

OWN_VOTES_KEPT = 64


class VotingStep(enum.IntEnum):
    """The step of this validator in its round."""

    PROPOSE = 1
    PREVOTE = 2
    PRECOMMIT = 3


def check_owner(durable: DurableVotes, validator_id: str) -> None:
    """Raises StateMismatch unless this validator signed all stored votes and proposals."""
    signers = {vote.validator_id for vote in durable.votes} | {item.proposal.proposer_id for item in durable.proposals}
    if strangers := sorted(signers - {validator_id}):
        raise StateMismatch(
            f"the log holds votes of another validator, and this one is {validator_id}",
            field="validator_id",
            value=strangers[0],
            remedy="give each validator a data folder of its own",
        )


class OwnVotes:
    """The own votes by round and phase, and the rounds of own proposals, from the request to store them on."""

    def __init__(self) -> None:
        self.votes: dict[tuple[Round, int], str | None] = {}
        self.proposed: dict[Round, None] = {}

    def note_vote(self, vote: Vote) -> None:
        """Records a vote. The first one of a round and phase stays."""
        self.votes.setdefault((round_of(vote), vote.phase), vote.block_hash)

    def note_heard(self, vote: Vote, current: Round) -> bool:
        """Records an own vote that another node sent, if it is of this round or later; returns whether it is new."""
        # A vote that this validator does not know was lost by its disk. It still binds: another vote in its place would
        # be equivocation. The number is bounded, because the holder of a stolen key can sign any number of them.
        is_new = round_of(vote) >= current and (round_of(vote), vote.phase) not in self.votes
        if is_new and len(self.votes) < OWN_VOTES_KEPT:
            self.note_vote(vote)
            return True
        return False

    def step(self, round_: Round) -> VotingStep:
        """Returns the step that the own votes of the round imply."""
        if (round_, PRECOMMIT) in self.votes:
            return VotingStep.PRECOMMIT
        return VotingStep.PREVOTE if (round_, PREVOTE) in self.votes else VotingStep.PROPOSE

    def prune(self, current: Round) -> None:
        """Forgets earlier rounds."""
        self.proposed = {past: None for past in self.proposed if past >= current}
        self.votes = {place: value for place, value in self.votes.items() if place[0] >= current}


class ForgottenVotes:
    """The messages that this validator signed at one height before its disk lost them, as other nodes report them."""

    def __init__(self) -> None:
        self.votes: dict[tuple[Round, int], VoteReceived] = {}
        self._last = (Round(-1, 0), PROPOSING)

    def note_vote(self, event: VoteReceived) -> None:
        """Record a vote. The first one of a round and phase stays."""
        place = (round_of(event.vote), event.vote.phase)
        self.votes.setdefault(place, event)
        self._last = max(self._last, place)

    def note_proposal(self, proposal: Proposal) -> None:
        """Record the round of a proposal."""
        self._last = max(self._last, (round_of(proposal), PROPOSING))

    def covers(self, round_: Round, phase: int) -> bool:
        """Return whether the validator had already reached this phase of the round."""
        return (round_, phase) <= self._last

    def last_block_precommit(self) -> Vote | None:
        """Return the latest precommit for a block, on which the validator was locked."""
        votes = [event.vote for event in self.votes.values()]
        precommits = [vote for vote in votes if vote.phase == PRECOMMIT and vote.block_hash is not None]
        return max(precommits, key=round_of, default=None)


# Unsigned votes and proposals. The caller signs them.


def draft_vote(
    directory: Directory, *, validator_id: str, height: int, round_: Round, phase: int, block_hash: str | None
) -> Vote:
    """Returns the unsigned vote."""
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
    made: tuple[WorldBlock, ActionBatch],
    *,
    block_hash: str,
    round_: Round,
    since: Round | None,
    proposer_id: str,
) -> ProposalBody:
    """Returns the body of an unsigned proposal; ``since`` is the earlier round in which a quorum prevoted the block."""
    block, batch = made
    proposal = Proposal(
        world_id=directory.world_id,
        height=block.height,
        term=round_.term,
        attempt=round_.attempt,
        valid_term=since.term if since is not None else None,
        valid_attempt=since.attempt if since is not None else None,
        block_hash=block_hash,
        directory_epoch=directory.epoch,
        proposer_id=proposer_id,
        key_id="",
        signature=b"",
    )
    return ProposalBody(proposal=proposal, block=block, batch=batch)


# Term catch-up: a validator joins the higher term of other members when no quorum forms in its own.
#
# Rounds never go back, so a validator that voted in a higher term stays there, even if the lease record was lost or
# edited since. Without catch-up its vote would be missing until the lease reaches that term.

TERM_STEP = 1024
"""Limit of catch-up: terms above the highest one that another honest validator has reached, or the height's first one.

Without it, a faulty validator could lead a partitioned one to terms that the others never reach, and exhaust the range
of terms, which has 31 bits in a Kubernetes Lease.
"""


class TermCatchUp:
    """The choice of a higher term at one height.

    It takes the members in higher terms in turn, so a faulty one determines only some of the choices.
    """

    def __init__(self, book: VoteBook, begun_in: int):
        """``begun_in`` is the term in which the height began at this node."""
        self._book = book
        self._begun_in = begun_in
        self._times = 0
        self.left: int | None = None
        """The latest term that this validator left in order to catch up."""

    def next_term(self, term: int) -> int | None:
        """Returns the higher term to join, None when no member is known to be in one."""
        beyond = self._book.terms_beyond(term)
        if not beyond:
            return None
        self._times += 1
        limit = max(self._begun_in, self._book.term_of_others()) + TERM_STEP
        followed = min(beyond[self._times % len(beyond)], limit)
        if followed <= term:
            return None
        self.left = term
        return followed


# Rebroadcast while a height is undecided, because gossip may lose any message.
#
# Termination in the paper needs gossip communication: every message that one honest validator has received reaches all
# honest ones. Own votes of the round are not enough for that. Validators that are behind also need the precommits that
# ended the previous round, and the valid value with its prevotes, which unlocks them (line 28).


def what_to_repeat(voting: HeightVoting, tick: int) -> list[Effect]:
    """Returns the messages to send again: at tick 0 the own ones, at later ticks also those of other validators."""
    left = voting.book.last_exit(voting.round)
    rounds = [voting.round] if left is None else [left, voting.round]
    votes: list[Vote] = []
    for round_ in rounds:
        votes.extend(_votes_of(voting, round_, own_only=tick == 0))
    effects: list[Effect] = []
    proposal = voting.proposals.accepted(voting.round)
    if proposal is not None and (tick > 0 or proposal.proposal.proposer_id == voting.own_id):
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
