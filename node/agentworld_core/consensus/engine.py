"""The consensus engine of a node: a state machine that decides one height after another.

The engine has no access to keys, clock, disk or network. ``step`` takes one event and returns a list of effects, like
the ``Ready`` loop of etcd's Raft library. The caller performs the effects in order and reports their results as new
events. It must report a vote or proposal as durable only after syncing it to disk.

The voting rules are in ``height``. This module adds the parts that span heights: timers, vote recovery after a start,
and the handling of messages that arrive early or late.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from agentworld_core.consensus.certificates import vote_from_certificate
from agentworld_core.consensus.equivocation import ProposalEquivocationDetector, slot_of
from agentworld_core.consensus.events import (
    BlockBuilt,
    CancelTimer,
    ConsensusSettings,
    DurableVotes,
    Effect,
    Event,
    HeightStarted,
    LeaseObserved,
    LinksObserved,
    MarkVoteRecord,
    MissingReportsWaived,
    OwnVoteHeard,
    PeersAsked,
    ProposalDurable,
    ProposalReceived,
    ProposalValidated,
    RecordEvidence,
    RequestSync,
    SetTimer,
    TimerFired,
    ValidationPostponed,
    VoteDurable,
    VoteReceived,
    VoteRecord,
    VoteReportReceived,
    WorkPending,
)
from agentworld_core.consensus.height import HeightVoting, VotingStep, check_owner
from agentworld_core.consensus.links import MAX_ROUND_TRIP_MS, value_of_quorum
from agentworld_core.consensus.recovery import RecoveryState, VoteRecovery
from agentworld_core.consensus.schedule import (
    LEADER_ATTEMPTS,
    ProposerSchedule,
    TimeoutBackoff,
    Timers,
    rotation_for_f_plus_1,
)
from agentworld_core.consensus.status import HeightView, view_of
from agentworld_core.consensus.vote_reports import MAX_REPORTED_PROPOSALS, MAX_REPORTED_VOTES, VoteReport
from agentworld_core.consensus.votes import LateVoteChecker
from agentworld_core.membership.directory import f_plus_1_weight
from agentworld_core.messages import (
    MAX_MEMBERS,
    PRECOMMIT,
    PREVOTE,
    CommitCertificate,
    Directory,
    Proposal,
    Round,
    Vote,
)


class ConsensusEngine:
    """The consensus state machine of one node, which either votes as a validator or only follows the votes.

    Safety does not depend on the network, the timers or the leader lease. It does require that a validator remembers
    its own votes across restarts. Either ``durable`` must contain every message that the validator had stored, or
    ``record`` (a summary of the votes on its disk) must be given. With a ``record``, the engine asks its peers for lost
    votes before it signs anything.

    Liveness requires a quorum of validators that can reach each other within the timeouts.
    """

    def __init__(self, settings: ConsensusSettings, durable: DurableVotes, record: VoteRecord | None = None):
        """Create the engine. Raises StateMismatch if the stored votes belong to another validator."""
        self.recovery: VoteRecovery | None = None
        if settings.validator_id is not None:
            check_owner(durable, settings.validator_id)
            self.recovery = None if record is None else VoteRecovery(settings.validator_id, record, durable)
        # The value of the last MarkVoteRecord effect (initially the value on disk), and whether this process has
        # emitted one.
        self._marked_complete = record is None or record.is_complete
        self._has_marked = False
        self.settings = settings
        self._proposers = ProposerSchedule(leaseless=settings.leaseless)
        self._timers = Timers()
        self._durable = durable
        self._voting: HeightVoting | None = None
        self._next_height_buffer = NextHeightBuffer()
        self._late_vote_checker = LateVoteChecker()
        self._proposal_checker = ProposalEquivocationDetector()
        self._backoff = TimeoutBackoff(Round(0, 0))
        self._work_pending = False
        self._links = LinksObserved()
        # The members that have missed a turn to propose, and have signed nothing since. A member that has lost its key
        # looks healthy on its links.
        self._silent_ids: set[str] = set()
        # The earliest time to propose at this height, which enforces the block interval.
        self._opens_at_ms = 0
        # A round, and the number of rebroadcasts in it.
        self._rebroadcasts: tuple[Round, int] = (Round(0, 0), 0)
        self._timer_inputs: TimerInputs | None = None  # None while no timer is running

    # Read-only state

    @property
    def height(self) -> int | None:
        """The height being decided, or None before the first HeightStarted event."""
        return self._voting.height if self._voting is not None else None

    @property
    def round(self) -> Round | None:
        """The current round, or None before the first HeightStarted event."""
        return self._voting.round if self._voting is not None else None

    @property
    def is_validator(self) -> bool:
        """Whether this node is a member of the membership directory that is active at the current height."""
        return self._voting is not None and self._voting.is_validator

    @property
    def proposer(self) -> str | None:
        """The id of the validator that may propose in the current round, or None if this node knows of none."""
        voting = self._voting
        if voting is None:
            return None
        return self._proposers.active_proposer(voting.round, height=voting.height, directory=voting.directory)

    @property
    def is_follower(self) -> bool:
        """Whether this node does not expect to propose soon.

        That is the case if it is not a validator, or if the current round belongs to another validator that holds the
        lease.
        """
        voting = self._voting
        if voting is None:
            return False
        if not voting.is_validator:
            return True
        return not self._proposers.rotates(voting.round) and self.proposer not in (None, voting.own_id)

    @property
    def highest_term(self) -> int:
        """The highest term seen in a lease, a round or the chain. A new lease must have a higher term to be usable."""
        if self._voting is None:
            return self._proposers.term
        return max(self._proposers.term, self._voting.round.term)

    @property
    def should_yield(self) -> bool:
        """Whether this node is the leader and should release its lease, because its proposals do not get through.

        This happens, for example, if it can reach the lease store but not the other validators, which then have to
        propose in its place.
        """
        voting, term = self._voting, self._proposers.term
        if voting is None or voting.own_id is None or not self._proposers.holds(voting.own_id, term):
            return False
        if voting.term_catch_up.abandoned_term is not None and term <= voting.term_catch_up.abandoned_term:
            # This validator has left the term of its lease to catch up with a higher one. If it reacquired the lease
            # above its new round, a faulty validator that lured it there could abort every round of the other
            # validators.
            return True
        if voting.round.term != term:
            return False
        # A new term aborts all rounds of the current one. The leader therefore waits until another proposer's block
        # is decided, or until the round-robin rotation has included an honest proposer.
        if voting.round.term == voting.first_round.term and voting.first_round.attempt >= LEADER_ATTEMPTS:
            return True
        return voting.in_progress and voting.round.attempt >= LEADER_ATTEMPTS + rotation_for_f_plus_1(voting.directory)

    def view(self) -> HeightView | None:
        """Return a copy of the voting state for status reports, or None before the first HeightStarted event."""
        return None if self._voting is None else view_of(self._voting)

    @property
    def recovery_state(self) -> RecoveryState:
        """Whether this validator may sign, or must wait because its disk may have lost votes before the restart.

        It is DONE for a node that needs no recovery.
        """
        return RecoveryState.DONE if self.recovery is None else self.recovery.state

    def vote_report(
        self, validator_id: str, head: CommitCertificate | None, early: Sequence[Vote | Proposal] = ()
    ) -> VoteReport | None:
        """Return the votes and proposals that this node holds of a validator that checks its disk for lost votes.

        ``head`` is the commit certificate of the last block, and the validator's precommit in it is reported too. If
        this node has restarted, no other vote is left to show that the validator's disk is outdated. ``early`` are
        verified messages that the caller is holding back until the next height. Return None before the first
        HeightStarted event.
        """
        voting = self._voting
        if voting is None:
            return None
        votes = [*self._late_vote_checker.votes_of(validator_id), *voting.book.votes_of(validator_id)]
        votes += self._next_height_buffer.votes_of(validator_id)
        votes += [item for item in early if isinstance(item, Vote) and item.validator_id == validator_id]
        if head is not None:
            votes += [vote_from_certificate(head, item) for item in head.votes if item.validator_id == validator_id]
        proposals = self._proposal_checker.proposals_of(validator_id)
        proposals += [item for item in early if isinstance(item, Proposal) and item.proposer_id == validator_id]
        return VoteReport(
            height=voting.height,
            has_voted_before=self.recovery is None or self.recovery.has_voted_before(voting.height),
            votes=tuple(sorted(votes, key=slot_of)[-MAX_REPORTED_VOTES:]),
            proposals=tuple(sorted(proposals, key=slot_of)[-MAX_REPORTED_PROPOSALS:]),
        )

    def should_process_vote(self, vote: Vote) -> bool:
        """Return whether a received vote is worth verifying and passing to ``step``.

        It is not if the vote is a duplicate, or belongs to a decided height and proves no equivocation. Most votes
        arrive more than once, so the caller runs this cheap check before it verifies the signature.
        """
        voting = self._voting
        if voting is None or vote.height > voting.height:
            return True
        if vote.height < voting.height:
            return self._late_vote_checker.proves_equivocation(vote)
        return not voting.book.contains(vote)

    # Inputs

    def step(self, now_ms: int, event: Event) -> list[Effect]:
        """Process one input event, and return the effects that the caller must perform in order.

        ``now_ms`` is the time of a monotonic clock.
        """
        effects = self._recover(event)
        if isinstance(event, HeightStarted):
            effects.extend(self._start_height(now_ms, event))
        elif isinstance(event, LeaseObserved):
            self._proposers.observe(event.term, event.holder)
            if self._voting is not None:
                self._voting.on_lease()
        elif isinstance(event, LinksObserved):
            self._links = event
        elif isinstance(event, WorkPending):
            self._work_pending = event.pending
            if self._voting is not None:
                self._voting.on_work(event.pending)
        elif self._voting is not None:
            self._note_signer(event)
            effects.extend(self._dispatch(self._voting, event))
            effects.extend(self._find_equivocation(event))
        if self._voting is not None:
            self._voting.interval_elapsed = self._voting.interval_elapsed or now_ms >= self._opens_at_ms
            self._voting.advance()
            effects.extend(self._voting.take_effects())
            busy = self._voting.in_progress
            self._backoff.note(self._voting.round, busy=busy)
            effects.extend(self._set_timers(self._voting, now_ms, busy=busy))
        return effects

    def restart_recovery(self) -> None:
        """Sign nothing more until the peers have reported this validator's votes again."""
        if self.recovery is not None:
            self.recovery.restart()
            if self._voting is not None:
                self._voting.may_sign = False

    def _recover(self, event: Event) -> list[Effect]:
        """Pass the event to vote recovery, which checks after a start whether the disk has lost this validator's votes.

        This must happen before the voting rules see the event, because it may reveal such a lost vote.
        """
        recovery = self.recovery
        if recovery is None:
            return []
        if isinstance(event, VoteDurable):
            recovery.note_stored(event.vote)
        elif isinstance(event, ProposalDurable):
            recovery.note_stored(event.body.proposal)
        if recovery.state is RecoveryState.DONE:
            return []
        effects = self._inform_recovery(recovery, event)
        if self._voting is not None:
            effects.extend(self._apply_recovery(self._voting))
        return effects

    def _inform_recovery(self, recovery: VoteRecovery, event: Event) -> list[Effect]:
        """Update vote recovery (the check for votes lost from disk) with an event, such as a peer's report.

        Return an OwnVoteHeard effect if the event is an own vote that is missing from a disk that was believed
        complete.
        """
        match event:
            case VoteReportReceived():
                recovery.note_report(event)
            case PeersAsked():
                recovery.peers_asked = True
            case MissingReportsWaived():
                recovery.is_waived = True
            case TimerFired(name) if name == f"standby:{self.height}":
                recovery.is_needed = True
            case VoteReceived(vote) if vote.validator_id == self.settings.validator_id:
                # Unknown own votes are expected if the record is known to be incomplete. Otherwise another process may
                # be using the key, which must be reported.
                was_complete = recovery.is_complete
                if recovery.note_from_peer(event) and was_complete:
                    return [OwnVoteHeard(vote)]
            case ProposalReceived(body) if body.proposal.proposer_id == self.settings.validator_id:
                recovery.note_from_peer(body.proposal)
        return []

    def _apply_recovery(self, voting: HeightVoting) -> list[Effect]:
        """Tell ``voting`` whether this validator may sign, and which own messages its disk has lost at this height.

        A flag on disk records whether the stored votes are complete. Return a MarkVoteRecord effect if that flag must
        be written.
        """
        recovery = self.recovery
        if recovery is None or recovery.state is RecoveryState.DONE:
            return []
        recovery.update(voting.height, voting.directory)
        voting.may_sign = recovery.state in (RecoveryState.REPLAYING, RecoveryState.DONE)
        for signed in recovery.forgotten_at(voting.height):
            voting.add_forgotten(signed)
        # An empty record counts as incomplete even without a marker, but only until the replay stores its first vote.
        needs_marker = recovery.state is RecoveryState.REPLAYING and not self._has_marked
        if recovery.is_complete == self._marked_complete and not needs_marker:
            return []
        self._marked_complete = recovery.is_complete
        self._has_marked = True
        return [MarkVoteRecord(recovery.is_complete, voting.height)]

    def _dispatch(self, voting: HeightVoting, event: Event) -> list[Effect]:
        match event:
            case VoteReceived(vote) if vote.height != voting.height:
                return self._handle_other_height(voting, vote.height, event)
            case ProposalReceived(body) if body.proposal.height != voting.height:
                return self._handle_other_height(voting, body.proposal.height, event)
            case VoteReceived():
                voting.on_vote(event)
            case ProposalReceived():
                voting.on_proposal(event)
            case BlockBuilt(height=height) if height == voting.height:
                voting.on_built(event)
            case ProposalValidated(height=height) if height == voting.height:
                voting.on_validated(event.block_hash, event.valid, is_vetoed=event.is_vetoed)
            case ValidationPostponed(height=height) if height == voting.height:
                voting.on_postponed(event)
            case VoteDurable(vote) if vote.height == voting.height:
                voting.on_vote_durable(vote)
            case ProposalDurable(body) if body.proposal.height == voting.height:
                voting.on_proposal_durable(body)
            case TimerFired(name) if self._timers.note_fired(name):
                self._handle_timeout(voting, name.split(":")[0])
            case _:
                pass  # a result for an already decided height, or a canceled timer
        return []

    def _note_signer(self, event: Event) -> None:
        """Give a silent member its turns back once it votes. A proposer votes too."""
        if isinstance(event, VoteReceived) and not event.revoked:
            self._silent_ids.discard(event.vote.validator_id)

    def _find_equivocation(self, event: Event) -> list[Effect]:
        if not isinstance(event, ProposalReceived | ProposalDurable):
            return []
        proof = self._proposal_checker.note(event.body.proposal)
        return [RecordEvidence(proof)] if proof is not None else []

    def _handle_timeout(self, voting: HeightVoting, kind: str) -> None:
        if kind == "pace":
            voting.interval_elapsed = True  # the caller's timer may fire slightly before its clock reaches the time
        elif kind == "rebroadcast":
            count = self._rebroadcast_count(voting)
            self._rebroadcasts = (voting.round, count + 1)
            voting.on_rebroadcast(count)
        else:
            if kind == "propose" and (proposer_id := self._unheard_proposer(voting)) is not None:
                self._silent_ids &= {member.member_id for member in voting.directory.members}
                self._silent_ids.add(proposer_id)
            voting.on_timeout(kind)

    def _start_height(self, now_ms: int, started: HeightStarted) -> list[Effect]:
        """Start voting on a new height: restore its stored votes, and apply the messages that arrived early."""
        effects: list[Effect] = []
        if self._voting is not None:
            if started.height <= self._voting.height:
                return []
            proofs = self._late_vote_checker.add(self._voting.height, self._voting.book, started.certificate)
            effects.extend(RecordEvidence(proof) for proof in proofs)
        # The block interval does not apply to the first height after the process starts.
        interval_ms = self.settings.block_interval_ms if self._voting else 0
        self._opens_at_ms = max(now_ms, self._opens_at_ms + interval_ms)
        self._rebroadcasts = (Round(0, 0), 0)
        self._proposal_checker.forget_below(started.height)
        voting = HeightVoting(self.settings, started, self._proposers)
        self._backoff = TimeoutBackoff(voting.first_round)
        voting.on_work(self._work_pending)
        self._durable = self._durable.select(lambda height: height >= started.height)
        voting.restore(self._durable.select(lambda height: height == started.height))
        effects.extend(self._apply_recovery(voting))
        for event in self._next_height_buffer.take(started.height):
            if isinstance(event, VoteReceived):
                voting.on_vote(event)
            else:
                voting.on_proposal(event)
        self._voting = voting
        return effects

    def _handle_other_height(
        self, voting: HeightVoting, height: int, event: VoteReceived | ProposalReceived
    ) -> list[Effect]:
        """Handle a vote or proposal that does not belong to the current height.

        A late vote is checked for equivocation, and a message for the next height is buffered. If the messages prove
        that this node has fallen behind, the result is a RequestSync effect.
        """
        if height < voting.height:
            proof = self._late_vote_checker.compare(event.vote) if isinstance(event, VoteReceived) else None
            return [] if proof is None else [RecordEvidence(proof)]
        if height == voting.height + 1:
            self._next_height_buffer.add(event)
        decided_height = self._next_height_buffer.note_height(voting.directory, event, current_height=voting.height)
        if decided_height is None or voting.decided:
            return []
        return [RequestSync(decided_height)]

    def _set_timers(self, voting: HeightVoting, now_ms: int, *, busy: bool) -> list[SetTimer | CancelTimer]:
        """Return the effects that start and cancel timers.

        No timer runs unless the height is in progress (``busy``).
        """
        inputs = self._current_timer_inputs(voting) if busy else None
        if inputs == self._timer_inputs:
            return []  # the common case: most votes change no timer
        self._timer_inputs = inputs
        return self._timers.reconcile({} if inputs is None else self._wanted_timers(inputs, now_ms, voting.directory))

    def _current_timer_inputs(self, voting: HeightVoting) -> TimerInputs:
        book, round_ = voting.book, voting.round
        may_hurry = self._may_hurry(voting)
        may_skip_proposal = may_hurry and voting.step is VotingStep.PROPOSE
        return TimerInputs(
            height=voting.height,
            round=round_,
            rebroadcast_count=self._rebroadcast_count(voting),
            timeouts=self._timers.timeouts,
            interval_elapsed=voting.interval_elapsed,
            step=voting.step,
            is_standby=self.recovery_state is RecoveryState.STANDBY,
            has_prevotes=book.tally(round_, PREVOTE).weight >= book.quorum,
            has_precommits=book.tally(round_, PRECOMMIT).weight >= book.quorum,
            is_proposer_absent=may_skip_proposal and self._is_proposer_absent(voting),
            is_validation_postponed=may_skip_proposal and voting.is_validation_postponed,
            are_prevotes_lost=may_hurry and voting.is_phase_lost(PREVOTE),
            are_precommits_lost=may_hurry and voting.is_phase_lost(PRECOMMIT),
        )

    def _may_hurry(self, voting: HeightVoting) -> bool:
        """Return whether this validator may cut the timeouts of a round that it expects to fail.

        The leader always gets the full timeouts, because the lease decides when to replace it. So does every
        proposer after one full rotation. Otherwise the rounds would spin while every block is rejected, and validators
        that wrongly took each other for absent would never finish a round.
        """
        if not voting.may_sign or not self._proposers.rotates(voting.round):
            return False
        return self._backoff.tries(voting.round) < len(voting.directory.members)

    def _is_proposer_absent(self, voting: HeightVoting) -> bool:
        proposer_id = self._unheard_proposer(voting)
        return proposer_id in self._links.absent or proposer_id in self._silent_ids

    def _unheard_proposer(self, voting: HeightVoting) -> str | None:
        """Return the round's proposer if it is another member, and has neither proposed nor voted at this height."""
        proposer_id = self.proposer
        if proposer_id is None or proposer_id == voting.own_id:
            return None
        is_heard = voting.book.has_valid_vote(proposer_id) or voting.proposals.accepted(voting.round) is not None
        return None if is_heard else proposer_id

    def _wanted_timers(self, inputs: TimerInputs, now_ms: int, directory: Directory) -> dict[str, int]:
        """Return the timers that should be running, as a map from timer name to delay in milliseconds.

        A name contains the height and usually the round, so a timer of an earlier round never affects the current one.
        """
        wanted: dict[str, int] = {}
        if not inputs.interval_elapsed:
            wanted[f"pace:{inputs.height}"] = self._opens_at_ms - now_ms
        round_, timeouts = inputs.round, self.settings.timeouts
        tries = self._backoff.tries(round_)
        round_key = f"{inputs.height}:{round_.term}.{round_.attempt}"
        round_trips_ms = self._links.round_trips_ms
        quorum_ms = min(value_of_quorum(directory, round_trips_ms), MAX_ROUND_TRIP_MS)
        proposer_ms = min(round_trips_ms.get(self.proposer or "", 0), MAX_ROUND_TRIP_MS)
        # The proposer learns of the work and of the last block up to one delay later, and its proposal takes another.
        propose_ms = timeouts.propose(tries) + max(proposer_ms, quorum_ms)
        vote_ms = timeouts.vote(tries) + quorum_ms
        # The timeouts of algorithm 1 (see ``height``). The propose timeout (line 21) also runs at the proposer, which
        # may fail to build a block. The prevote timeout (line 34) starts on a quorum of prevotes, and the precommit
        # timeout (line 47) on a quorum of precommits.
        if inputs.step is VotingStep.PROPOSE and inputs.interval_elapsed:
            wanted[f"propose:{round_key}"] = propose_ms
        if inputs.is_proposer_absent and inputs.interval_elapsed:
            wanted[f"absent:{round_key}"] = timeouts.absent_ms
        if inputs.is_validation_postponed:
            wanted[f"postponed:{round_key}"] = 0
        if inputs.step is VotingStep.PREVOTE and inputs.has_prevotes:
            wanted |= _vote_timer(f"prevote:{round_key}", vote_ms, is_lost=inputs.are_prevotes_lost)
        if inputs.has_precommits:
            wanted |= _vote_timer(f"precommit:{round_key}", vote_ms, is_lost=inputs.are_precommits_lost)
        if inputs.interval_elapsed:
            wanted[f"stall:{round_key}"] = 2 * (propose_ms + vote_ms)
        if inputs.is_standby:
            # Wait long enough for every member to rebroadcast, because lost messages alone may delay a decision.
            wanted[f"standby:{inputs.height}"] = timeouts.rebroadcast_longest_ms + 2 * timeouts.vote_ms
        rebroadcast_ms = timeouts.rebroadcast(inputs.rebroadcast_count) + quorum_ms
        wanted[f"rebroadcast:{round_key}:{inputs.rebroadcast_count}"] = rebroadcast_ms
        return wanted

    def _rebroadcast_count(self, voting: HeightVoting) -> int:
        round_, count = self._rebroadcasts
        return count if round_ == voting.round else 0


def _vote_timer(name: str, delay_ms: int, *, is_lost: bool) -> dict[str, int]:
    """Return the timer that ends a phase. A lost phase needs another name, because a running timer is not restarted."""
    return {f"{name}:lost": 0} if is_lost else {name: delay_ms}


class TimerInputs(NamedTuple):
    """The parts of the engine's state that determine which timers run. Timers are updated only if these change.

    ``timeouts`` is the number of timers that have fired. It is included so that a timer that is still needed after it
    has fired is started again.
    """

    height: int
    round: Round
    rebroadcast_count: int
    timeouts: int
    interval_elapsed: bool
    step: VotingStep
    is_standby: bool
    has_prevotes: bool
    has_precommits: bool
    is_proposer_absent: bool
    is_validation_postponed: bool
    are_prevotes_lost: bool
    are_precommits_lost: bool


# Validators do not start a height at the same time, so messages for the next height are buffered within these limits.

VOTES_PER_VALIDATOR = 8
MAX_BUFFERED_PROPOSALS = 16


class NextHeightBuffer:
    """Buffers verified votes and proposals for the next height, and detects when this node has fallen behind.

    It retains the newest few votes and the newest proposal of each validator.
    """

    def __init__(self) -> None:
        self._votes: dict[str, list[VoteReceived]] = {}
        self._proposals: dict[str, ProposalReceived] = {}
        self._heights: dict[str, int] = {}
        self._reported_height = 0

    def add(self, event: VoteReceived | ProposalReceived) -> None:
        """Buffer a vote or proposal. If the buffer is full, it can evict only messages of the same validator."""
        if isinstance(event, VoteReceived):
            if event.vote.validator_id not in self._votes and len(self._votes) >= MAX_MEMBERS:
                return
            buffered = self._votes.setdefault(event.vote.validator_id, [])
            if event not in buffered:
                buffered.append(event)
                del buffered[:-VOTES_PER_VALIDATOR]
            return
        proposer = event.body.proposal.proposer_id
        if proposer in self._proposals or len(self._proposals) < MAX_BUFFERED_PROPOSALS:
            self._proposals[proposer] = event

    def votes_of(self, validator_id: str) -> list[Vote]:
        """Return the buffered votes of a validator."""
        return [event.vote for event in self._votes.get(validator_id, [])]

    def take(self, height: int) -> list[VoteReceived | ProposalReceived]:
        """Empty the buffer and return its messages for the given height, proposals first."""
        proposals = [item for item in self._proposals.values() if item.body.proposal.height == height]
        votes = [item for buffered in self._votes.values() for item in buffered if item.vote.height == height]
        self._proposals.clear()
        self._votes.clear()
        return [*proposals, *votes]

    def note_height(
        self, directory: Directory, event: VoteReceived | ProposalReceived, *, current_height: int
    ) -> int | None:
        """Record the height of a peer's message, and return a height to sync up to if this node has fallen behind.

        A height counts as decided once so much voting weight is above it that an honest validator must be included (f +
        1). Each decided height is returned only once. Return None if there is no new one at or above
        ``current_height``.
        """
        if isinstance(event, VoteReceived):
            sender, height = event.vote.validator_id, event.vote.height
        else:
            sender, height = event.body.proposal.proposer_id, event.body.proposal.height
        weights = {member.member_id: member.weight for member in directory.members}
        if sender not in weights:
            return None
        self._heights[sender] = max(height, self._heights.get(sender, 0))
        weight = 0
        for reached_height, member_id in sorted(
            ((reached_height, member_id) for member_id, reached_height in self._heights.items()), reverse=True
        ):
            weight += weights.get(member_id, 0)
            if weight >= f_plus_1_weight(directory):
                decided_height = reached_height - 1
                if decided_height < current_height or decided_height <= self._reported_height:
                    return None
                self._reported_height = decided_height
                return decided_height
        return None
