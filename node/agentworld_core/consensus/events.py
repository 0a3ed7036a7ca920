"""Events and effects of the consensus engine, as plain data.

The caller owns keys, disk, clock and network. It verifies received messages, carries out the effects, and answers with
the next event. The engine never asks for the broadcast of a message before the caller has reported it as durable.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field

from agentworld_core.consensus.vote_reports import VoteReport
from agentworld_core.dataclass import dataclass
from agentworld_core.messages import (
    ActionBatch,
    CommitCertificate,
    Directory,
    Equivocation,
    ProposalBody,
    Round,
    Vote,
    WorldBlock,
)


@dataclass(frozen=True, kw_only=True)
class Timeouts:
    """The timeouts of a validator in milliseconds: first value, increase with each attempt, and limit.

    ``propose_ms`` should exceed the time to build, send and execute a block; ``vote_ms`` the time to send a vote.
    """

    propose_ms: int = 3000
    propose_step_ms: int = 1000
    vote_ms: int = 1000
    vote_step_ms: int = 500
    longest_ms: int = 30_000
    rebroadcast_ms: int = 1000
    rebroadcast_longest_ms: int = 8000

    def propose(self, attempt: int) -> int:
        """Returns the timeout for a proposal in this attempt."""
        return min(self.propose_ms + attempt * self.propose_step_ms, self.longest_ms)

    def vote(self, attempt: int) -> int:
        """Returns the timeout for a quorum on one block, counted from a quorum of votes, in this attempt."""
        return min(self.vote_ms + attempt * self.vote_step_ms, self.longest_ms)

    def rebroadcast(self, tick: int) -> int:
        """Returns the time before the next rebroadcast. It doubles up to its limit."""
        return int(min(self.rebroadcast_ms * 2 ** min(tick, 16), self.rebroadcast_longest_ms))


@dataclass(frozen=True, kw_only=True)
class ConsensusSettings:
    """The identity and the timing of a node; ``validator_id`` is None for a node that does not vote."""

    world_id: str
    validator_id: str | None
    leaseless: bool = False
    block_interval_ms: int = 0
    timeouts: Timeouts = field(default_factory=Timeouts)


@dataclass(frozen=True)
class LockedValue:
    """A block with a quorum of prevotes, their round, and the prevotes themselves, which prove it to others."""

    round: Round
    body: ProposalBody
    polka: tuple[Vote, ...]

    @property
    def block_hash(self) -> str:
        """The content id of the block."""
        return self.body.proposal.block_hash


@dataclass(frozen=True, kw_only=True)
class DurableVotes:
    """The signed votes and proposals of this validator, and its locks, as read back from its disk."""

    votes: tuple[Vote, ...] = ()
    proposals: tuple[ProposalBody, ...] = ()
    locks: tuple[LockedValue, ...] = ()

    def select(self, wanted: Callable[[int], bool]) -> DurableVotes:
        """Returns those of the wanted heights."""
        return DurableVotes(
            votes=tuple(vote for vote in self.votes if wanted(vote.height)),
            proposals=tuple(body for body in self.proposals if wanted(body.proposal.height)),
            locks=tuple(lock for lock in self.locks if wanted(lock.body.proposal.height)),
        )


@dataclass(frozen=True, kw_only=True)
class VoteRecord:
    """The extent of a validator's vote record on disk; both heights are 0 if it holds no signed message.

    ``is_complete`` is False for a new record, and for one that has turned out to be outdated. ``recovered_at`` is the
    height of the last MarkVoteRecord: messages below it no longer matter, even if the record does not have them.
    """

    is_complete: bool = False
    first_height: int = 0
    last_height: int = 0
    recovered_at: int = 0


# Events


@dataclass(frozen=True)
class HeightStarted:
    """The parent is committed and durable here; ``directory`` is in force at ``height``.

    ``parent_round`` is the round in which the parent block was made, (0, 0) at the first height. Lower terms are fenced
    off. ``certificate`` is the checked one of the parent, if the caller has it. Its votes are compared with the
    received ones to find equivocation.
    """

    height: int
    directory: Directory
    parent_round: Round
    certificate: CommitCertificate | None = None


@dataclass(frozen=True)
class LeaseObserved:
    """The writer lease as this node sees it now; ``holder`` is None for a released or expired lease."""

    term: int
    holder: str | None


@dataclass(frozen=True)
class WorkPending:
    """Whether the next block would have content: actions in the mempool, or a directory change."""

    pending: bool


@dataclass(frozen=True)
class ProposalReceived:
    """A verified proposal from ``receive_proposal``; ``revoked`` is True if this node knows its key to be revoked."""

    body: ProposalBody
    revoked: bool = False


@dataclass(frozen=True)
class VoteReceived:
    """A verified vote from ``receive_vote``; ``revoked`` is True if this node knows its key to be revoked."""

    vote: Vote
    revoked: bool = False


@dataclass(frozen=True)
class BlockBuilt:
    """The answer to BuildBlock: a signed block and its batch, or None without anything to propose."""

    height: int
    round: Round
    made: tuple[WorldBlock, ActionBatch] | None


@dataclass(frozen=True)
class ProposalValidated:
    """The answer to ValidateProposal. ``valid`` depends only on the block, its batch and its parent."""

    height: int
    block_hash: str
    valid: bool


@dataclass(frozen=True)
class VoteDurable:
    """The answer to PersistVote: the vote, signed, is on disk."""

    vote: Vote


@dataclass(frozen=True)
class ProposalDurable:
    """The answer to PersistProposal: the proposal, signed, is on disk."""

    body: ProposalBody


@dataclass(frozen=True)
class TimerFired:
    """The timer of this name has run out."""

    name: str


@dataclass(frozen=True, kw_only=True)
class VoteReportReceived:
    """A peer's report of this validator's votes, checked by ``verify_report``.

    ``is_supported`` is False for a member that runs a release without reports. The caller then passes an empty report
    with the greatest height that it knows of.
    """

    peer_id: str
    report: VoteReport
    revoked_key_ids: frozenset[str] = frozenset()
    is_supported: bool = True


@dataclass(frozen=True)
class PeersAsked:
    """Every connected peer has sent its vote report, or has had enough time to do so."""


@dataclass(frozen=True)
class MissingReportsWaived:
    """An administrator lets this validator sign with the vote reports of a quorum, instead of all members."""


Event = (
    HeightStarted
    | LeaseObserved
    | WorkPending
    | ProposalReceived
    | VoteReceived
    | BlockBuilt
    | ProposalValidated
    | VoteDurable
    | ProposalDurable
    | TimerFired
    | VoteReportReceived
    | PeersAsked
    | MissingReportsWaived
)


# Effects


@dataclass(frozen=True)
class BuildBlock:
    """Make a block for this round on top of the parent, and answer with BlockBuilt."""

    height: int
    round: Round


@dataclass(frozen=True)
class ValidateProposal:
    """Execute the batch on the parent, compare all roots, and answer with ProposalValidated."""

    body: ProposalBody


@dataclass(frozen=True)
class PersistVote:
    """Sign the vote, store it in one record with its lock, sync the disk, and answer with VoteDurable."""

    vote: Vote
    lock: LockedValue | None


@dataclass(frozen=True)
class PersistProposal:
    """Sign the proposal, store it, sync the disk, and answer with ProposalDurable."""

    body: ProposalBody


@dataclass(frozen=True)
class BroadcastVote:
    """Send the vote to all members. It may be the vote of another validator."""

    vote: Vote


@dataclass(frozen=True)
class BroadcastProposal:
    """Send the proposal to all members. It may be the proposal of another validator."""

    body: ProposalBody


@dataclass(frozen=True)
class SetTimer:
    """Answer with TimerFired of this name after the delay."""

    name: str
    delay_ms: int


@dataclass(frozen=True)
class CancelTimer:
    """Cancel the timer of this name."""

    name: str


@dataclass(frozen=True)
class Commit:
    """The height is decided: execute the block if necessary, store block, batch and certificate, start the next height.

    After a restart, or on a node that does not vote, this process may not have executed the block yet.
    """

    body: ProposalBody
    certificate: CommitCertificate


@dataclass(frozen=True)
class RecordEvidence:
    """Store and publish the proof of an equivocation."""

    evidence: Equivocation


@dataclass(frozen=True)
class OwnVoteHeard:
    """Log that another node sent a vote under this validator's key that is not stored here.

    Either the disk lost the vote, or the key is stolen. The vote binds this validator like a stored one.
    """

    vote: Vote


@dataclass(frozen=True)
class MarkVoteRecord:
    """Store whether the vote record is complete, for the ``VoteRecord`` of the next start."""

    is_complete: bool
    height: int


@dataclass(frozen=True)
class RequestSync:
    """Other nodes have decided ``height``, this node has not: fetch the committed blocks up to it."""

    height: int


Effect = (
    BuildBlock
    | ValidateProposal
    | PersistVote
    | PersistProposal
    | BroadcastVote
    | BroadcastProposal
    | SetTimer
    | CancelTimer
    | Commit
    | RecordEvidence
    | OwnVoteHeard
    | MarkVoteRecord
    | RequestSync
)
