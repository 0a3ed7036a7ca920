"""Progress of a world as one node sees it: whether there is something to decide, since when, and what it waits for."""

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
from agentworld_node.util.aio import rest

LOOK_SECONDS = 1.0


@dataclass(kw_only=True, eq=False)
class Progress:
    """What a node knows of the next block, with since when there is something to decide, and the last commit."""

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
        """Notes that a block was committed now."""
        self._committed_at = monotonic_ms()

    async def run(self) -> None:
        """Looks once a second whether there is something to decide, until it is cancelled."""
        while True:
            self._look(self._view())
            await rest(LOOK_SECONDS)

    def verdict(self) -> ProgressVerdict:
        """Returns why the world moves or does not move, as far as this node can tell."""
        return verdict(self.snapshot())

    def snapshot(self) -> ConsensusSnapshot:
        """Returns all that the verdict is made of."""
        view = self._view()
        self._look(view)
        chain = self.ledger.chain
        peers = self.network.connected()
        members = chain.directory_at(chain.next_height).members
        connected = [
            member.member_id for member in members if member.peer_id in peers or member.member_id == self.node_id
        ]
        return ConsensusSnapshot(
            view=view,
            connected=tuple(connected),
            lease=None if self.lease is None else self.lease.sight(),
            leaseless=chain.parameters.leaseless,
            revocations_synced=self.revocations_synced.is_set(),
            waited_ms=self._waited_ms(),
            failure=self.failure(),
            write_problem=self.ledger.write_problem,
            abstention=self.abstention(),
            behind=self.sync.behind(),
            ahead=self.executor.ahead,
            paused=self.executor.held.now.paused,
        )

    def since_commit_ms(self) -> int | None:
        """Returns how long ago the last block was committed, None for none since the start."""
        return None if self._committed_at is None else monotonic_ms() - self._committed_at

    def _view(self) -> HeightView | None:
        """Returns what the engine says; of work that comes while this node may not vote, it hears only later."""
        view = self.engine.view()
        if view is None or view.active or view.decided or not self.executor.has_work():
            return view
        return dataclasses.replace(view, active=True)

    def _look(self, view: HeightView | None) -> None:
        # Without a quorum, a node that was started again has no view.
        if not (self.executor.has_work() if view is None else view.active):
            self._active_since = None
        elif self._active_since is None:
            self._active_since = monotonic_ms()

    def _waited_ms(self) -> int:
        if self._active_since is None:
            return 0
        return monotonic_ms() - max(self._active_since, self._committed_at or 0)
