"""Track whether consensus is making progress, and collect the facts that explain a stall or a slow commit."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable

from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.schedule import ProposerSchedule
from agentworld_core.consensus.status import ConsensusSnapshot, HeightView, ProgressVerdict, verdict
from agentworld_core.dataclass import dataclass
from agentworld_core.membership.directory import find_member
from agentworld_core.messages import BlockBundle, CommitCertificate, Round
from agentworld_core.ordering.mempool import Mempool
from agentworld_core.slow_links import SAMPLE_INTERVAL_MS
from agentworld_node.consensus.executor import Executor
from agentworld_node.lease.loop import LeaseLoop
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.sync.block_sync import Synchronizer
from agentworld_node.sync.link_monitor import LinkMonitor
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms

POLL_SECONDS = SAMPLE_INTERVAL_MS / 1000
# Bounds the work for a certificate with an absurd attempt.
MAX_COUNTED_ROUNDS = 1000


@dataclass(kw_only=True, eq=False)
class Progress:
    """Tracks how long this node has been waiting for the next block, and reports why consensus is stalled.

    ``failure`` returns the node's fatal error, ``abstention`` the reason why it does not vote, and ``outage`` the
    reason why it has no quorum. They return None if there is none. ``leader`` returns the leader's id, if it is
    known.
    """

    node_id: str
    engine: ConsensusEngine
    ledger: Ledger
    network: Network
    links: LinkMonitor
    mempool: Mempool
    metrics: Metrics
    leader: Callable[[], str | None]
    lease: LeaseLoop | None
    revocations_synced: asyncio.Event
    sync: Synchronizer
    executor: Executor
    failure: Callable[[], str | None]
    abstention: Callable[[], str | None]
    outage: Callable[[], str | None] = lambda: None
    on_poll: Callable[[], None] = lambda: None
    _committed_at: int | None = None
    _active_since: int | None = None

    def __post_init__(self) -> None:
        self._parent_round = self.ledger.chain.round

    def committed(self, bundle: BlockBundle) -> None:
        """Record the time of a commit, and update its metrics. Call this before the mempool drops the actions."""
        self._committed_at = monotonic_ms()
        actions = bundle.batch.actions
        if actions and (pending := self.mempool.get(actions[0].action_id)):
            self.metrics.observe("agentworld_commit_seconds", (self._committed_at - pending.since_ms) / 1000)
        # The rounds of an old block did not fail now, and its proposers may have left or returned since.
        if bundle.certificate.attempt and bundle.block.height != self.ledger.start_height and not self.sync.behind():
            self._count_failed_rounds(bundle.certificate)
        self._parent_round = Round(bundle.block.term, bundle.block.attempt)

    def _count_failed_rounds(self, certificate: CommitCertificate) -> None:
        """Count the rounds of the certificate's term that preceded its round, by the state of their proposers."""
        schedule = ProposerSchedule(leaseless=self.ledger.chain.parameters.leaseless)
        schedule.observe(certificate.term, self.leader())
        first, directory = schedule.first_round(self._parent_round), self.ledger.directory_at(certificate.height)
        first_attempt = first.attempt if first.term == certificate.term else 0
        for attempt in range(first_attempt, min(certificate.attempt, first_attempt + MAX_COUNTED_ROUNDS)):
            name = schedule.proposer_of(
                Round(certificate.term, attempt), height=certificate.height, directory=directory
            )
            member = None if name is None else find_member(directory, name)
            is_present = member is not None and (name == self.node_id or self.sync.presence.is_alive(member))
            self.metrics.count("agentworld_failed_rounds_total", proposer="present" if is_present else "absent")

    async def run(self) -> None:
        """Once a second, sample the links, and check whether a block is pending to measure how long it has waited.

        Then call ``on_poll``. Run until canceled.
        """
        while True:
            self._update_active_since(self._view())
            self.links.sample()
            self.on_poll()
            await sleep_aligned(POLL_SECONDS)

    def verdict(self) -> ProgressVerdict:
        """Return this node's diagnosis of why the world is or is not committing blocks."""
        return verdict(self.snapshot())

    def snapshot(self) -> ConsensusSnapshot:
        """Return the current state of consensus, peers, lease and storage, from which a stall is diagnosed."""
        view = self._view()
        self._update_active_since(view)
        chain = self.ledger.chain
        peers, slow = self.network.connected(), self.links.slow
        members = chain.directory_at(chain.next_height).members
        connected = [
            member.member_id for member in members if member.peer_id in peers or member.member_id == self.node_id
        ]
        oldest = self.mempool.oldest(monotonic_ms())
        return ConsensusSnapshot(
            view=view,
            connected=tuple(connected),
            lease=None if self.lease is None else self.lease.observation(),
            leaseless=chain.parameters.leaseless,
            revocations_synced=self.revocations_synced.is_set(),
            waited_ms=self.waited_ms(),
            oldest_action_ms=0 if oldest is None else monotonic_ms() - oldest.since_ms,
            failure=self.failure(),
            write_problem=self.ledger.write_problem,
            abstention=self.abstention(),
            outage=self.outage(),
            behind=self.links.explain_lag(self.sync.behind()),
            ahead=self.executor.proposer_ahead,
            paused=self.executor.held.state.paused,
            dispute=self.executor.disputes.describe(chain.next_height),
            leader=self.leader(),
            links={member.member_id: slow[member.peer_id] for member in members if member.peer_id in slow},
        )

    def since_commit_ms(self) -> int | None:
        """Return the milliseconds since the last block commit, or None if there was none since this node started."""
        return None if self._committed_at is None else monotonic_ms() - self._committed_at

    def _view(self) -> HeightView | None:
        """Return the consensus engine's state at the current height, or None if it has not started a height yet.

        The ``active`` flag means that a block is needed. The engine does not learn of new actions while this node may
        not vote, so the flag is also set if the executor has a reason to build a block.
        """
        view = self.engine.view()
        if view is None or view.active or view.decided or not self.executor.has_work():
            return view
        return dataclasses.replace(view, active=True)

    def _update_active_since(self, view: HeightView | None) -> None:
        """Record the time since which a new block has been needed, or clear it if the world is idle."""
        # A restarted node has no view until it reaches a quorum, so ask the executor instead.
        is_active = self.executor.has_work() if view is None else view.active
        if not is_active:
            self._active_since = None
        elif self._active_since is None:
            self._active_since = monotonic_ms()

    def waited_ms(self) -> int:
        """Return for how many milliseconds a new block has been needed, or 0 if the world is idle.

        The time starts no earlier than the last commit.
        """
        if self._active_since is None:
            return 0
        return monotonic_ms() - max(self._active_since, self._committed_at or 0)
