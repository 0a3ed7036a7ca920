"""The inputs (events), outputs (effects) and settings of the consensus engine, as plain data.

The engine's caller owns the keys, disk, clock and network. It verifies received messages, performs the effects, and
reports their results as events. Votes are written ahead: the engine never requests the broadcast of an own message
before the caller has reported it as durable.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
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
    """The consensus timeouts in milliseconds. Each has an initial value and grows with every attempt, up to a limit.

    ``propose_ms`` should exceed the time to build and execute a block, and ``vote_ms`` the time to store a vote. The
    engine adds the observed round trips. ``absent_ms`` replaces the propose timeout if the proposer is absent. It is
    not zero, because work that the previous block has finished still looks pending at the start of a height.
    """

    propose_ms: int = 3000
    propose_step_ms: int = 1000
    absent_ms: int = 5
    vote_ms: int = 1000
    vote_step_ms: int = 500
    longest_ms: int = 30_000
    rebroadcast_ms: int = 1000
    rebroadcast_longest_ms: int = 8000

    def propose(self, attempt: int) -> int:
        """Return how many milliseconds to wait for a proposal after ``attempt`` failed attempts at the height."""
        return min(self.propose_ms + attempt * self.propose_step_ms, self.longest_ms)

    def vote(self, attempt: int) -> int:
        """Return how many milliseconds to wait for agreement on one block once a quorum has voted.

        ``attempt`` is the number of failed attempts at the height.
        """
        return min(self.vote_ms + attempt * self.vote_step_ms, self.longest_ms)

    def rebroadcast(self, previous_rebroadcasts: int) -> int:
        """Return the delay in milliseconds before the next rebroadcast. It doubles with each one, up to a limit."""
        return int(min(self.rebroadcast_ms * 2 ** min(previous_rebroadcasts, 16), self.rebroadcast_longest_ms))


@dataclass(frozen=True, kw_only=True)
class ConsensusSettings:
    """The identity and timing settings of a node's consensus engine.

    ``validator_id`` is None for a node that does not vote. In a ``leaseless`` world there is no leader, and the
    validators propose round-robin.
    """

    world_id: str
    validator_id: str | None
    leaseless: bool = False
    block_interval_ms: int = 0
    timeouts: Timeouts = field(default_factory=Timeouts)


@dataclass(frozen=True)
class LockedValue:
    """A block that a quorum prevoted in ``round``: Tendermint's locked value or valid value.

    ``polka`` holds those prevotes, which prove the quorum to other validators.
    """

    round: Round
    body: ProposalBody
    polka: tuple[Vote, ...]

    @property
    def block_hash(self) -> str:
        """The content id of the block."""
        return self.body.proposal.block_hash


@dataclass(frozen=True, kw_only=True)
class DurableVotes:
    """The signed votes, proposals and locks of this validator, as loaded from its disk at startup."""

    votes: tuple[Vote, ...] = ()
    proposals: tuple[ProposalBody, ...] = ()
    locks: tuple[LockedValue, ...] = ()

    def select(self, wanted: Callable[[int], bool]) -> DurableVotes:
        """Return a copy with only the votes, proposals and locks whose height satisfies ``wanted``."""
        return DurableVotes(
            votes=tuple(vote for vote in self.votes if wanted(vote.height)),
            proposals=tuple(body for body in self.proposals if wanted(body.proposal.height)),
            locks=tuple(lock for lock in self.locks if wanted(lock.body.proposal.height)),
        )


@dataclass(frozen=True, kw_only=True)
class VoteRecord:
    """A summary of the votes and proposals on a validator's disk, used at startup to detect lost votes.

    ``first_height`` and ``last_height`` are the range of the stored messages, or 0 if there are none. ``is_complete``
    is False for a new record, and for one that has turned out to be outdated. ``recovered_at`` is the height at which
    ``is_complete`` was last written. Messages below that height no longer matter, even if they are missing.
    """

    is_complete: bool = False
    first_height: int = 0
    last_height: int = 0
    recovered_at: int = 0


# Events: the inputs of the engine


@dataclass(frozen=True)
class HeightStarted:
    """Event: the parent block is committed and durable on this node, so voting on ``height`` can start.

    ``directory`` is the membership directory that is active at ``height``. ``parent_round`` is the round in which the
    parent was built, or (0, 0) at the first height. Messages of lower terms are fenced off. ``certificate`` is the
    parent's verified commit certificate, if the caller has it. The engine compares its votes with the received votes to
    detect equivocation.
    """

    height: int
    directory: Directory
    parent_round: Round
    certificate: CommitCertificate | None = None


@dataclass(frozen=True)
class LeaseObserved:
    """Event: the term or holder of the leader lease, as this node sees it, has changed.

    ``holder`` is None if the lease is released or has expired.
    """

    term: int
    holder: str | None


@dataclass(frozen=True, kw_only=True)
class LinksObserved:
    """Event: the latest state of this node's links, by member id. It affects only the timeouts, and may be wrong.

    ``absent`` are the members that cannot propose, because they are unreachable or far behind. ``round_trips_ms`` has
    the members that respond, including this node.
    """

    absent: frozenset[str] = frozenset()
    round_trips_ms: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class WorkPending:
    """Event: reports whether there is anything to put in a block (mempool actions or a membership change)."""

    pending: bool


@dataclass(frozen=True)
class ProposalReceived:
    """Event: a proposal has arrived and passed ``receive_proposal``.

    ``revoked`` is True if this node knows that the signing key is revoked.
    """

    body: ProposalBody
    revoked: bool = False


@dataclass(frozen=True)
class VoteReceived:
    """Event: a vote has arrived and passed ``receive_vote``.

    ``revoked`` is True if this node knows that the signing key is revoked.
    """

    vote: Vote
    revoked: bool = False


@dataclass(frozen=True)
class BlockBuilt:
    """Event: a BuildBlock effect has finished.

    ``result`` is the signed block with its batch, or None if there is nothing to propose.
    """

    height: int
    round: Round
    result: tuple[WorldBlock, ActionBatch] | None


@dataclass(frozen=True)
class ProposalValidated:
    """Event: the result of a ValidateProposal effect. ``valid`` depends only on the block, its batch and its parent.

    A validator prevotes a vetoed block only after a quorum has done so, because the others may then be locked on it.
    """

    height: int
    block_hash: str
    valid: bool
    is_vetoed: bool = False


@dataclass(frozen=True)
class ValidationPostponed:
    """Event: a ValidateProposal effect has no verdict for now, for example because the block is dated in the future.

    If the effect ``has_ended``, the engine repeats it when a later round needs the block. Otherwise its result follows.
    """

    height: int
    block_hash: str
    has_ended: bool


@dataclass(frozen=True)
class VoteDurable:
    """Event: a PersistVote effect has finished, so the signed vote is on disk and may be broadcast."""

    vote: Vote


@dataclass(frozen=True)
class ProposalDurable:
    """Event: a PersistProposal effect has finished, so the signed proposal is on disk and may be broadcast."""

    body: ProposalBody


@dataclass(frozen=True)
class TimerFired:
    """Event: the timer that a SetTimer effect started under this name has expired."""

    name: str


@dataclass(frozen=True, kw_only=True)
class VoteReportReceived:
    """Event: a peer has reported the votes of this validator that it holds, and ``verify_report`` has passed."""

    peer_id: str
    report: VoteReport
    revoked_key_ids: frozenset[str] = frozenset()


@dataclass(frozen=True)
class PeersAsked:
    """Event: every connected peer has reported which of this validator's votes it holds, or has had time to.

    A starting validator asks for these reports to find out whether its disk has lost votes.
    """


@dataclass(frozen=True)
class MissingReportsWaived:
    """Event: an administrator lets a validator whose disk has lost votes resume voting without hearing from everyone.

    Normally every member must first report which of the validator's votes it holds. After this event, the reports of a
    quorum are enough.
    """


Event = (
    HeightStarted
    | LeaseObserved
    | LinksObserved
    | WorkPending
    | ProposalReceived
    | VoteReceived
    | BlockBuilt
    | ProposalValidated
    | ValidationPostponed
    | VoteDurable
    | ProposalDurable
    | TimerFired
    | VoteReportReceived
    | PeersAsked
    | MissingReportsWaived
)


# Effects: the outputs of the engine, which the caller performs


@dataclass(frozen=True)
class BuildBlock:
    """Effect: build a block for this round on top of the last committed block, and reply with BlockBuilt."""

    height: int
    round: Round


@dataclass(frozen=True)
class ValidateProposal:
    """Effect: execute the proposed batch on its parent block, compare all roots, and reply with ProposalValidated."""

    body: ProposalBody


@dataclass(frozen=True)
class PersistVote:
    """Effect: sign the vote, store it atomically with its lock, sync the disk, and reply with VoteDurable."""

    vote: Vote
    lock: LockedValue | None


@dataclass(frozen=True)
class PersistProposal:
    """Effect: sign the proposal, store it, sync the disk, and reply with ProposalDurable."""

    body: ProposalBody


@dataclass(frozen=True)
class BroadcastVote:
    """Effect: send the vote to all members. It may be another validator's vote that this node relays."""

    vote: Vote


@dataclass(frozen=True)
class BroadcastProposal:
    """Effect: send the proposal to all members. It may be another validator's proposal that this node relays."""

    body: ProposalBody


@dataclass(frozen=True)
class SetTimer:
    """Effect: start a timer, and reply with a TimerFired event of the same name after the delay."""

    name: str
    delay_ms: int


@dataclass(frozen=True)
class CancelTimer:
    """Effect: cancel the timer that SetTimer started under this name."""

    name: str


@dataclass(frozen=True)
class Commit:
    """Effect: store the decided block with its batch and certificate, and then start the next height.

    The caller must first execute the block if it has not done so yet, as after a restart or on a node that does not
    vote.
    """

    body: ProposalBody
    certificate: CommitCertificate


@dataclass(frozen=True)
class RecordEvidence:
    """Effect: store and publish a proof that a validator has signed conflicting messages."""

    evidence: Equivocation


@dataclass(frozen=True)
class OwnVoteHeard:
    """Effect: log that a peer sent a vote that is signed with this validator's key but missing from its disk.

    Either the disk has lost the vote or the key is stolen. The validator treats the vote as binding, like a stored one.
    """

    vote: Vote


@dataclass(frozen=True)
class MarkVoteRecord:
    """Effect: store on disk whether this validator's stored votes are complete as of ``height``, or some were lost.

    The next start reads this flag to decide how many peers it must ask for lost votes.
    """

    is_complete: bool
    height: int


@dataclass(frozen=True)
class RequestSync:
    """Effect: fetch the committed blocks up to ``height``, which other nodes have decided but this node has not."""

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
