"""Track whether consensus is making progress, and collect the facts that explain a stall."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.status import ConsensusSnapshot, HeightView, ProgressVerdict, verdict
from agentworld_core.dataclass import dataclass
from agentworld_node.consensus.executor import Executor
from agentworld_node.lease.loop import LeaseLoop
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_node.sync.block_sync import Synchronizer
from agentworld_node.util.aio import sleep_aligned

POLL_SECONDS = 1.0


@dataclass(kw_only=True, eq=False)
class Progress:
    """Tracks how long this node has been waiting for the next block, and reports why consensus is stalled.

    ``failure`` returns the node's fatal error, and ``abstention`` the reason why it does not vote. Both return None if
    there is none.
    """

    node_id: str
    engine: ConsensusEngine
    ledger: Ledger
    network: Network
    lease: LeaseLoop | None
    revocations_synced: asyncio.Event
    sync: Synchronizer
    executor: Executor
    failure: Callable[[], str | None]
    abstention: Callable[[], str | None]
    _committed_at: int | None = None
    _active_since: int | None = None

    def committed(self) -> None:
        """Record the current time as the time of the last block commit."""
        self._committed_at = monotonic_ms()

    async def run(self) -> None:
        """Check once a second whether a block is pending, to measure how long it has been waiting.

        Run until canceled.
        """
        while True:
            self._update_active_since(self._view())
            await sleep_aligned(POLL_SECONDS)

    def verdict(self) -> ProgressVerdict:
        """Return this node's diagnosis of why the world is or is not committing blocks."""
        return verdict(self.snapshot())

    def snapshot(self) -> ConsensusSnapshot:
        """Return the current state of consensus, peers, lease and storage, from which a stall is diagnosed."""
        view = self._view()
        self._update_active_since(view)
        chain = self.ledger.chain
        peers = self.network.connected()
        members = chain.directory_at(chain.next_height).members
        connected = [
            member.member_id for member in members if member.peer_id in peers or member.member_id == self.node_id
        ]
        return ConsensusSnapshot(
            view=view,
            connected=tuple(connected),
            lease=None if self.lease is None else self.lease.observation(),
            leaseless=chain.parameters.leaseless,
            revocations_synced=self.revocations_synced.is_set(),
            waited_ms=self._waited_ms(),
            failure=self.failure(),
            write_problem=self.ledger.write_problem,
            abstention=self.abstention(),
            behind=self.sync.behind(),
            ahead=self.executor.proposer_ahead,
            paused=self.executor.held.state.paused,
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

    def _waited_ms(self) -> int:
        """Return for how many milliseconds a new block has been needed, or 0 if the world is idle.

        The time starts no earlier than the last commit.
        """
        if self._active_since is None:
            return 0
        return monotonic_ms() - max(self._active_since, self._committed_at or 0)
