"""Decide whether a gateway or an observer serves clients while it has no quorum. ``outage`` explains the policy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agentworld_client.nodes.status import MAX_MISSED_BLOCKS
from agentworld_core.dataclass import dataclass
from agentworld_core.membership.directory import is_quorum
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_node.sync.backfill import HistoryFetcher
from agentworld_node.sync.block_sync import Synchronizer
from agentworld_node.sync.outage import Contact, OutageTimer, describe_outage
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms

POLL_SECONDS = 1.0


@dataclass(eq=False, kw_only=True)
class Availability:
    """Follows the contact with the validators. A validator does not run this task, and so never has an outage.

    ``is_ready`` returns whether the node is in sync, and ``has_contact`` whether it has enough peers to know that.
    """

    ledger: Ledger
    network: Network
    sync: Synchronizer
    history: HistoryFetcher
    settings: SettingsFile
    revocations_synced: asyncio.Event
    is_ready: Callable[[], bool]
    has_contact: Callable[[], bool]

    def __post_init__(self) -> None:
        self._timer = OutageTimer()
        self._has_had_quorum = False

    async def run(self) -> None:
        """Sample the contact until canceled."""
        while True:
            self.sample()
            await sleep_aligned(POLL_SECONDS)

    def sample(self) -> None:
        """Record the current contact with the validators."""
        self._has_had_quorum = self._has_had_quorum or self.revocations_synced.is_set()
        is_ready = self.is_ready() or self._has_started_in_outage()
        self._timer.record(self._contact(), is_ready=is_ready, height=self.ledger.height, now_ms=monotonic_ms())

    def outage(self) -> str | None:
        """Return why the world is stalled if the node has something to serve and no sign of a quorum, or else None."""
        if not self._timer.has_lasted(Contact.SILENT, now_ms=monotonic_ms()) or self._contact() is not Contact.SILENT:
            return None
        if not self._timer.was_ready and self.ledger.height == 0:
            return None
        return describe_outage(self.ledger.next_directory(), self._running_members())

    def serves_without_quorum(self) -> bool:
        """Return whether the node should get requests although it lacks contact."""
        if self.settings.content.reached > self.sync.network_height + MAX_MISSED_BLOCKS:
            return False  # the control plane has seen the world continue without this node
        return self._timer.was_ready

    def _has_started_in_outage(self) -> bool:
        """Return whether the node can serve the blocks on its disk, or those that the remaining validators have."""
        return self.outage() is not None and self.sync.behind() is None and self.history.missing() is None

    def _contact(self) -> Contact:
        # An external observer may be connected to a single peer, and never to a quorum.
        has_lost_quorum = self._has_had_quorum and not self.revocations_synced.is_set()
        if self.has_contact() and not has_lost_quorum:
            return Contact.JOINED
        return Contact.APART if is_quorum(self.ledger.next_directory(), self._running_members()) else Contact.SILENT

    def _running_members(self) -> list[str]:
        refusing = {refusal.refusing_id for refusal in self.network.refusals()}
        return [
            member.member_id
            for member in self.ledger.next_directory().members
            if member.peer_id in refusing or self.sync.presence.is_alive(member)
        ]
