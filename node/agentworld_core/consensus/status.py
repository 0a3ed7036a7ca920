"""Consensus status reports: the current round, step and votes, and why the next block is or is not decided.

The reports are built from a copy of the engine's state, so their consumers cannot affect a decision.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import field
from typing import TYPE_CHECKING

from agentworld_core import slow_links
from agentworld_core.dataclass import dataclass
from agentworld_core.membership.directory import total_weight
from agentworld_core.messages import PRECOMMIT, PREVOTE, Round, Vote

if TYPE_CHECKING:
    from agentworld_core.consensus.events import LockedValue
    from agentworld_core.consensus.height import HeightVoting


@dataclass(frozen=True, kw_only=True)
class Ballot:
    """One validator's votes in this node's current round.

    ``heard`` is True if this node has received any vote from the validator at this height, in whichever round.
    """

    validator_id: str
    weight: int
    prevote: Vote | None = None
    precommit: Vote | None = None
    heard: bool = False

    def vote(self, phase: int) -> Vote | None:
        """Return the validator's first received vote in a phase (PREVOTE or PRECOMMIT), or None."""
        return self.prevote if phase == PREVOTE else self.precommit


@dataclass(frozen=True, kw_only=True)
class HeightView:
    """A read-only copy of one node's voting state at the current height.

    Blocks are identified by their hashes. Weights come from the membership directory that is active at the height.
    """

    height: int
    epoch: int
    round: Round
    own_id: str | None
    # "propose", "prevote" or "precommit"; empty on a node that does not vote.
    step: str
    # Whether the height needs a decision, because work is pending or voting has started.
    active: bool
    # Whether the block interval has passed, so that a block may be proposed.
    open: bool
    decided: bool
    # The hash of a block that a quorum has precommitted, but that this node does not have yet.
    missing_decided_block: str | None
    # Whether the members propose round-robin, because the world has no lease or the leader's attempts have failed.
    is_round_robin: bool
    # The proposer of the round, if known.
    proposer: str | None
    # The validator that may still propose in the round. None once the lease is released or has expired.
    may_propose: str | None
    # The hash of the block that is proposed in the round.
    proposal: str | None
    # Whether this node found the proposed block valid. None until it has executed the block.
    proposal_valid: bool | None
    ballots: tuple[Ballot, ...]
    quorum: int
    total: int
    locked: LockedValue | None
    valid: LockedValue | None

    def weight(self, phase: int) -> int:
        """Return the total weight of the validators whose vote in this phase has been received."""
        return sum(ballot.weight for ballot in self.ballots if ballot.vote(phase) is not None)

    def missing(self, phase: int) -> list[str]:
        """Return the ids of the validators whose vote in this phase has not been received, in directory order."""
        return [ballot.validator_id for ballot in self.ballots if ballot.vote(phase) is None]

    def is_uniform(self) -> bool:
        """Return whether every validator has weight 1, so that messages can count validators instead of weight."""
        return all(ballot.weight == 1 for ballot in self.ballots)


def view_of(voting: HeightVoting) -> HeightView:
    """Return a read-only copy of the voting state of a height, for status reports."""
    height, directory = voting.height, voting.directory
    proposal = voting.proposals.accepted(voting.round)
    block_hash = None if proposal is None else proposal.proposal.block_hash
    return HeightView(
        height=height,
        epoch=directory.epoch,
        round=voting.round,
        own_id=voting.own_id,
        step=voting.step.name.lower() if voting.is_validator else "",
        active=_is_active(voting),
        open=voting.interval_elapsed,
        decided=voting.decided,
        missing_decided_block=_missing_decided_block(voting),
        is_round_robin=voting.proposers.rotates(voting.round),
        proposer=voting.proposers.proposer_of(voting.round, height=height, directory=directory),
        may_propose=voting.proposers.active_proposer(voting.round, height=height, directory=directory),
        proposal=block_hash,
        proposal_valid=None if block_hash is None else voting.verdicts.get(block_hash),
        ballots=_ballots(voting),
        quorum=voting.book.quorum,
        total=total_weight(directory),
        locked=voting.locked,
        valid=voting.valid,
    )


def _is_active(voting: HeightVoting) -> bool:
    """Return whether the height is undecided, and actions are pending or voting has started.

    Unlike ``HeightVoting.in_progress``, this can also be True on a node that does not vote.
    """
    voting_started = voting.proposals.seen or voting.book.others_weight() >= voting.book.f_plus_1
    return not voting.decided and (voting.in_progress or voting.work_pending or voting_started)


def _missing_decided_block(voting: HeightVoting) -> str | None:
    """Return the hash of a block that a quorum has precommitted but this node does not have, or None."""
    if voting.decided:
        return None
    for _, block_hash in voting.book.quorum_blocks(PRECOMMIT):
        if voting.proposals.block(block_hash) is None:
            return block_hash
    return None


def _ballots(voting: HeightVoting) -> tuple[Ballot, ...]:
    prevotes, precommits = (voting.book.tally(voting.round, phase) for phase in (PREVOTE, PRECOMMIT))
    return tuple(
        Ballot(
            validator_id=member.member_id,
            weight=member.weight,
            prevote=prevotes.first_of(member.member_id),
            precommit=precommits.first_of(member.member_id),
            heard=voting.book.has_voted(member.member_id),
        )
        for member in voting.directory.members
    )


# Progress diagnosis: a machine-readable state and a human-readable message.
#
# A message never contains a waiting time or a round, and its measurements are rounded. It therefore stays the same as
# long as its cause does, and callers can compare it with the previous one. Persistent causes are checked before
# transient ones, so a world that fails every attempt for one reason reports that reason instead of its current step.

STALLED_MS = 10_000
"""A world is stalled if it has had pending work for this long without committing a block."""
SLOW_BLOCK_MS = 3000
"""A link that is merely full counts as the cause of a delay only if a block or an action has waited this long."""

# The progress states, which are a stable interface. docs/reference/conditions.md is generated from their comments, in
# which `Action` introduces the remedy.

#: Too few validators are connected to this node.
#: Action: Bring them back online, or check the network.
NO_QUORUM = "NoQuorum"

#: No validator holds the leader lease.
#: Action: Check that at least one validator is ready (`/readyz`) and can reach the API server.
NO_LEADER = "NoWriter"

#: The leader lease was edited manually, and its holder is not a validator.
#: Action: Wait until the lease expires. A validator then acquires it.
UNKNOWN_LEADER = "UnknownWriter"

#: The node cannot read the leader lease.
#: Action: Check the API server. In a local world, check the directory that contains `lease.json`.
LEASE_UNREACHABLE = "LeaseUnreachable"

#: The proposer is not connected to this node.
#: Action: Wait until the lease expires, or check the network.
LEADER_AWAY = "WriterAway"

#: The proposer has not proposed a block. After three attempts, other validators propose instead.
#: Action: Check the proposer's log.
NO_PROPOSAL = "NoProposal"

#: This node found the proposed block invalid.
#: Action: Check the node's log. If all validators report this state, check that they run the same version.
BLOCK_REFUSED = "BlockRefused"

#: Votes of the first voting phase are missing, or are for no block.
#: Action: Check the logs of the validators that the message names.
PREVOTES = "Prevotes"

#: Votes of the second voting phase are missing, or are for no block.
#: Action: Check the logs of the validators that the message names.
PRECOMMITS = "Precommits"

#: The proposal or the votes are delayed by a link that has a long round trip or too little bandwidth. The message names
#: the link and its figures.
#: Action: Check the bandwidth and the packet loss of the link. See docs/operations/sizing.md.
SLOW_LINK = "SlowLink"

#: The validators have voted for different blocks.
#: Action: If this persists, run `agentworld evidence list`.
SPLIT_VOTES = "SplitVotes"

#: The validators compute different results for the proposed block. The message names the cause, the validators on each
#: side, and their engines.
#: Action: The validators leave a disputed action or beat out. If this persists, see docs/operations/sizing.md.
RESULTS_DIFFER = "ResultsDiffer"

#: This node may have missed a revocation, so it does not vote until it has compared its revoked keys with other nodes.
#: Action: If this persists, check the node's network.
COMPARING = "ComparingRevocations"

#: This validator may have lost its vote history, so it does not sign yet.
#: Action: Start the members that the message names, or see docs/operations/disaster-recovery.md.
RECOVERING_VOTES = "RecoveringVotes"

#: A proposed block is more than a minute ahead of this node's clock. The conditions `Degraded` and `FaultTolerant` also
#: use this reason for a node whose clock differs from the majority.
#: Action: Synchronize the clocks with NTP. See docs/operations/monitoring.md.
CLOCKS_DIFFER = "ClocksDiffer"

#: The data directory is full. The condition `Degraded` also uses this reason.
#: Action: Expand the volume or raise the limit that the message names, or enable `spec.storage.pruneToBucket`.
STORAGE_FULL = "StorageFull"

#: Another process holds the write lock of one of the node's SQLite files. The condition `Degraded` also uses this
#: reason.
#: Action: Close that program.
STORAGE_LOCKED = "StorageLocked"

#: The node has failed and cannot continue.
#: Action: Fix the cause in the message, and restart the node.
NODE_FAILED = "NodeFailed"

#: The node is starting.
STARTING = "Starting"

#: The node is fetching blocks that it missed.
#: Action: Query another node.
CATCHING_UP = "CatchingUp"

#: The node is fetching a decided block.
#: Action: If this persists, check the network.
FETCHING_BLOCK = "FetchingBlock"

#: The node is executing the proposed block.
#: Action: If this persists, give the node more or faster CPU.
JUDGING = "Judging"

#: The node is building the next block.
#: Action: If this persists, give the node more or faster CPU.
BUILDING = "Building"

#: The node is writing a decided block to disk.
#: Action: If this persists, check the disk.
COMMITTING = "Committing"

#: The next block is waiting for the block interval to pass.
PACING = "Pacing"

#: No actions are pending, and no beat (periodic timer event) is due.
IDLE = "Idle"

#: Blocks are being decided.
MOVING = "Moving"


@dataclass(frozen=True, kw_only=True)
class LeaseObservation:
    """The state of the leader lease as one node observes it.

    ``holder`` is the leader. ``expires_in_ms`` is None while there is no holder. ``unchanged_ms`` is the time since
    the holder or the term last changed. ``answers`` is True while the lease store is reachable.
    """

    holder: str | None
    term: int
    expires_in_ms: int | None = None
    unchanged_ms: int = 0
    answers: bool = True


@dataclass(frozen=True, kw_only=True)
class WriteProblem:
    """The reason why a node temporarily cannot write to its disk. ``state`` is STORAGE_FULL or STORAGE_LOCKED."""

    state: str
    cause: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}"


@dataclass(frozen=True, kw_only=True)
class ConsensusSnapshot:
    """The facts about a node from which ``verdict`` diagnoses why its world is or is not committing blocks.

    Times are milliseconds of the node's monotonic clock.
    """

    view: HeightView | None
    # The ids of the members that the node is connected to, including itself.
    connected: tuple[str, ...] = ()
    # None in a world without a lease (``leaseless``), and on a node that does not read the lease.
    lease: LeaseObservation | None = None
    leaseless: bool = False
    # False while the node may have missed a key revocation.
    revocations_synced: bool = True
    # How long work has been pending since the last commit; 0 without pending work.
    waited_ms: int = 0
    # How long the oldest action of the mempool has been waiting.
    oldest_action_ms: int = 0
    # The fatal error that has stopped the node.
    failure: str | None = None
    write_problem: WriteProblem | None = None
    # The reason why a node that does not vote has had no sign of a quorum for ``STALLED_MS``.
    outage: str | None = None
    # The reason why the node is not at the head of the chain.
    behind: str | None = None
    # The reason why the node does not vote until it has recovered its vote record.
    abstention: str | None = None
    # The proposer of a block whose timestamp is in the future according to this node's clock.
    ahead: str | None = None
    paused: bool = False
    # The disagreement for which a block of the current height has got no quorum.
    dispute: str | None = None
    # The validator that holds the lease, or that proposed the last block if the node does not read the lease.
    leader: str | None = None
    # The slow links between this node and other members, by member id.
    links: Mapping[str, slow_links.SlowLink] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class ProgressVerdict:
    """The diagnosis of why a world is or is not committing blocks.

    ``state`` is one of this module's constants, such as IDLE or NO_QUORUM, and ``message`` explains it to the user.
    ``stalled`` is True if pending work has not been committed for ``STALLED_MS``, or if the node has failed or cannot
    write. On a node that does not vote, it is also True after that time without a quorum, even if no work is pending.
    """

    state: str
    message: str
    stalled: bool = False

    def __str__(self) -> str:
        return self.message


def verdict(snapshot: ConsensusSnapshot) -> ProgressVerdict:
    """Diagnose why the world is or is not committing blocks, from the point of view of one node."""
    state, message = _diagnose(snapshot)
    always_stalled = (NODE_FAILED, STORAGE_FULL, STORAGE_LOCKED)
    is_overdue = state != IDLE and snapshot.waited_ms >= STALLED_MS
    stalled = state in always_stalled or is_overdue or snapshot.outage is not None
    return ProgressVerdict(state=state, message=message, stalled=stalled)


def link_problem(snapshot: ConsensusSnapshot) -> str:
    """Return a message about the slow links that delay this node's blocks, or an empty string if none does.

    It does not depend on a pending block, because a distant leader makes every commit slow without stalling any.
    """
    if snapshot.leaseless:
        return _describe_links(_delaying_links(snapshot, proposers=snapshot.links), leader=None)
    return _describe_links(_delaying_links(snapshot, proposers=[snapshot.leader]), leader=snapshot.leader)


def world_verdict(reports: Iterable[tuple[int, str, ProgressVerdict]]) -> ProgressVerdict | None:
    """Combine the nodes' progress diagnoses into one for the whole world. Return None if there are none.

    Each report is (head height, node name, diagnosis). Only the nodes with the highest head are considered, because a
    node that is behind does not halt the world. The world is stalled if more than half of those nodes are. The result
    then has their most frequent state, with the message of the first such node by name, so it does not depend on the
    order of the reports.
    """
    by_name = sorted(reports, key=lambda report: report[1])
    top_height = max((height for height, _, _ in by_name), default=0)
    leading = [diagnosis for height, _, diagnosis in by_name if height == top_height]
    if not leading:
        return None
    stalled = [diagnosis for diagnosis in leading if diagnosis.stalled]
    if len(stalled) * 2 > len(leading):
        state = Counter(diagnosis.state for diagnosis in stalled).most_common(1)[0][0]
        return next(diagnosis for diagnosis in stalled if diagnosis.state == state)
    not_stalled = [diagnosis for diagnosis in leading if not diagnosis.stalled]
    if all(diagnosis.state in (IDLE, STARTING, CATCHING_UP) for diagnosis in not_stalled):
        return next((diagnosis for diagnosis in not_stalled if diagnosis.state == IDLE), not_stalled[0])
    return ProgressVerdict(state=MOVING, message="blocks are being committed")


def _diagnose(snapshot: ConsensusSnapshot) -> tuple[str, str]:
    """Return a state constant and a message that explain why the world is or is not committing blocks.

    The possible causes are checked in order of importance, and the first one that applies wins.
    """
    view = snapshot.view
    if problem := _diagnose_node(snapshot):
        return problem
    if view is None:
        return STARTING, "this node is starting"
    if view.decided:
        return COMMITTING, f"height {view.height} is decided and is being written"
    if view.missing_decided_block is not None:
        fetching = FETCHING_BLOCK, f"height {view.height} is decided; this node is fetching the block"
        return _blame_links(snapshot, fetching, proposers=snapshot.links)  # any peer may be sending it
    if not view.active:
        message = "paused: resume with `agentworld time run`" if snapshot.paused else "idle: no actions are pending"
        return IDLE, message
    return (
        _diagnose_quorum(snapshot, view)
        or _diagnose_revocations(snapshot)
        or _diagnose_abstention(snapshot)
        or _diagnose_clocks(snapshot)
        or _diagnose_dispute(snapshot)
        or _diagnose_round(snapshot, view)
    )


def _diagnose_node(snapshot: ConsensusSnapshot) -> tuple[str, str] | None:
    """Explain why this node cannot follow consensus at all. Return None if it can."""
    if snapshot.failure is not None:
        return NODE_FAILED, f"this node has failed and must be restarted: {snapshot.failure}"
    if snapshot.write_problem is not None:
        return snapshot.write_problem.state, f"this node cannot write blocks: {snapshot.write_problem}"
    if snapshot.outage is not None:
        return NO_QUORUM, f"{snapshot.outage}; it serves its last state, and accepts no actions"
    if snapshot.behind is not None:
        return CATCHING_UP, f"this node is not in sync ({snapshot.behind}); query another node"
    return None


def _diagnose_round(snapshot: ConsensusSnapshot, view: HeightView) -> tuple[str, str]:
    """Explain what the current round is waiting for, and name the slow links if that is a message from a peer."""
    state, message = _diagnose_proposer(snapshot, view) or _diagnose_votes(view)
    if state not in (NO_PROPOSAL, PREVOTES, PRECOMMITS):
        return state, message
    return _blame_links(snapshot, (state, message), proposers=[view.proposer or snapshot.leader])


def _blame_links(
    snapshot: ConsensusSnapshot, diagnosis: tuple[str, str], *, proposers: Iterable[str | None]
) -> tuple[str, str]:
    """Return a diagnosis that names the slow links that delay the block, or the given one if there are none."""
    links = _delaying_links(snapshot, proposers=proposers)
    if not links:
        return diagnosis
    return SLOW_LINK, _describe_links(links, leader=None if snapshot.leaseless else snapshot.leader)


def _delaying_links(snapshot: ConsensusSnapshot, *, proposers: Iterable[str | None]) -> dict[str, slow_links.SlowLink]:
    """Return all slow links if the other members are no quorum, and otherwise only the slow links to ``proposers``."""
    is_overdue = max(snapshot.waited_ms, snapshot.oldest_action_ms) >= SLOW_BLOCK_MS
    links = {name: link for name, link in snapshot.links.items() if link.round_trip_ms or is_overdue}
    if (view := snapshot.view) is not None:
        fast = [name for name in snapshot.connected if name not in links]
        if sum(ballot.weight for ballot in view.ballots if ballot.validator_id in fast) < view.quorum:
            return links
    return {name: links[name] for name in proposers if name in links}


def _describe_links(links: Mapping[str, slow_links.SlowLink], *, leader: str | None) -> str:
    """Give the figures of one link, which is the leader's if possible, and name the others."""
    if not links:
        return ""
    first, *others = sorted(links, key=lambda name: (name != leader, name))
    peer = f"the leader {first}" if first == leader else first
    also = f" (also slow: {format_names(others)})" if others else ""
    return f"the link to {peer} is slow: {links[first].describe()}{also}; {slow_links.REMEDY}"


def _diagnose_quorum(snapshot: ConsensusSnapshot, view: HeightView) -> tuple[str, str] | None:
    reachable = [ballot for ballot in view.ballots if ballot.heard or ballot.validator_id in snapshot.connected]
    weight = sum(ballot.weight for ballot in reachable)
    if weight >= view.quorum:
        return None
    missing = format_names([ballot.validator_id for ballot in view.ballots if ballot not in reachable])
    if view.is_uniform():
        return (
            NO_QUORUM,
            (
                f"{weight} of {view.total} validators are reachable, "
                f"but a quorum needs {view.quorum} (unreachable: {missing})"
            ),
        )
    return (
        NO_QUORUM,
        (
            f"the reachable validators have weight {weight} of {view.total}, "
            f"but a quorum needs {view.quorum} (unreachable: {missing})"
        ),
    )


def _diagnose_revocations(snapshot: ConsensusSnapshot) -> tuple[str, str] | None:
    if snapshot.revocations_synced:
        return None
    return COMPARING, "this node is comparing its revocations with a quorum of members before it votes"


def _diagnose_abstention(snapshot: ConsensusSnapshot) -> tuple[str, str] | None:
    if snapshot.abstention is None:
        return None
    return RECOVERING_VOTES, f"this node is not voting yet: {snapshot.abstention}"


def _diagnose_clocks(snapshot: ConsensusSnapshot) -> tuple[str, str] | None:
    if snapshot.ahead is None:
        return None
    message = (
        f"the block from {snapshot.ahead} has a timestamp ahead of this node's clock; "
        "check that the validators' clocks are synchronized"
    )
    return CLOCKS_DIFFER, message


def _diagnose_dispute(snapshot: ConsensusSnapshot) -> tuple[str, str] | None:
    return None if snapshot.dispute is None else (RESULTS_DIFFER, snapshot.dispute)


def _diagnose_proposer(snapshot: ConsensusSnapshot, view: HeightView) -> tuple[str, str] | None:
    """Explain why the current round has no proposal yet. Return None if it has one."""
    if view.proposal is not None:
        return None
    lease = snapshot.lease
    if view.is_round_robin and not snapshot.leaseless:
        return _diagnose_rotation(lease)
    if lease is not None and not snapshot.leaseless and (problem := _diagnose_lease(lease, view)):
        return problem
    proposer_id = view.may_propose or (None if lease is None else lease.holder)
    if proposer_id is not None and proposer_id != view.own_id and proposer_id not in snapshot.connected:
        return LEADER_AWAY, f"{proposer_id} is the current proposer, but is unreachable from this node"
    if not view.open:
        return PACING, "waiting for the block interval to pass"
    if proposer_id is not None and proposer_id == view.own_id:
        if view.step in ("prevote", "precommit"):
            return NO_PROPOSAL, "this node did not build its block in time; waiting for the next attempt"
        return BUILDING, "this node is building the next block"
    return NO_PROPOSAL, f"waiting for a proposal from {proposer_id or 'the leader'}"


def _diagnose_rotation(lease: LeaseObservation | None) -> tuple[str, str]:
    state, cause = NO_PROPOSAL, "the leader's attempts did not produce a block"
    if lease is not None and (problem := _diagnose_missing_holder(lease)):
        state, cause = problem
    return state, f"{cause}; the validators are taking turns proposing"


def _diagnose_missing_holder(lease: LeaseObservation) -> tuple[str, str] | None:
    if not lease.answers:
        return LEASE_UNREACHABLE, "this node cannot reach the store of the leader lease"
    if lease.holder is None:
        return NO_LEADER, "no validator holds the leader lease"
    return None


def _diagnose_lease(lease: LeaseObservation, view: HeightView) -> tuple[str, str] | None:
    if problem := _diagnose_missing_holder(lease):
        return problem
    if lease.holder not in [ballot.validator_id for ballot in view.ballots]:
        message = (
            f"the leader lease is held by {lease.holder}, which is not a validator; "
            "a validator will acquire the lease when it expires"
        )
        return UNKNOWN_LEADER, message
    return None


def _diagnose_votes(view: HeightView) -> tuple[str, str]:
    """Explain which step the voting on the current proposal is waiting for."""
    prevotes, precommits = (_weight_for_proposal(view, phase) for phase in (PREVOTE, PRECOMMIT))
    if view.proposal_valid is False:
        return (
            BLOCK_REFUSED,
            f"this node rejected the block from {view.proposer or 'the leader'} as invalid and votes for no block",
        )
    if precommits == view.quorum:
        return COMMITTING, f"height {view.height} is decided and is being written"
    if prevotes < view.quorum:
        if view.weight(PREVOTE) >= view.quorum:
            return _diagnose_failed_phase(view, PREVOTE)
        if view.proposal_valid is None and view.own_id in view.missing(PREVOTE):
            return JUDGING, f"this node is executing the block from {view.proposer or 'the leader'}"
        return PREVOTES, _describe_missing_votes(view, PREVOTE, "first-phase votes (prevotes)")
    if view.weight(PRECOMMIT) >= view.quorum:
        return _diagnose_failed_phase(view, PRECOMMIT)
    return PRECOMMITS, _describe_missing_votes(view, PRECOMMIT, "second-phase votes (precommits)")


def _diagnose_failed_phase(view: HeightView, phase: int) -> tuple[str, str]:
    """Explain why the proposal has no quorum in a phase, although a quorum has voted."""
    state, name, awaited = PREVOTES, "prevotes", "the proposal"
    if phase == PRECOMMIT:
        state, name, awaited = PRECOMMITS, "precommits", "the prevotes"
    hashes = {ballot.validator_id: vote.block_hash for ballot in view.ballots if (vote := ballot.vote(phase))}
    if any(block_hash not in (None, view.proposal) for block_hash in hashes.values()):
        return SPLIT_VOTES, f"the validators have voted for different blocks ({name}); waiting for the next attempt"
    voters = format_names([voter for voter, block_hash in hashes.items() if block_hash is None])
    cause = f"usually because {awaited} did not arrive in time"
    return state, f"{voters} voted for no block ({name}), {cause}; waiting for the next attempt"


def _weight_for_proposal(view: HeightView, phase: int) -> int:
    """Return the weight of the votes for the current proposal in a phase, capped at the quorum."""
    votes = [(ballot.weight, ballot.vote(phase)) for ballot in view.ballots]
    weight = sum(weight for weight, vote in votes if vote is not None and vote.block_hash == view.proposal)
    return min(weight, view.quorum)


def _describe_missing_votes(view: HeightView, phase: int, description: str) -> str:
    missing_weight = view.quorum - view.weight(phase)
    unit = "" if view.is_uniform() else "weight "
    absent = format_names(view.missing(phase))
    return (
        f"waiting for {description}: {unit}{missing_weight} more needed for a quorum of {view.quorum} "
        f"(missing: {absent})"
    )


def format_names(names: list[str], *, limit: int = 8) -> str:
    """Join the first ``limit`` names with commas, and count the others."""
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more
