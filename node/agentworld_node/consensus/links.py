"""Observe the links to the other validators, so that consensus can adapt to them.

The decisions are in ``agentworld_core.consensus.links`` and in the engine.
"""

from __future__ import annotations

import math

from agentworld_core.consensus.events import LinksObserved
from agentworld_core.consensus.links import PreviewGate, TransferSizer, value_of_quorum
from agentworld_core.dataclass import dataclass
from agentworld_core.messages import Directory
from agentworld_core.slow_links import Link
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_node.sync.presence import Presence
from agentworld_util.clock import monotonic_ms

OBSERVE_INTERVAL_MS = 250
CONGESTED_BYTES = 16 * 1024
"""A link counts as congested while more than this is undelivered. Votes alone never reach it."""
MAX_SILENCE_MS = 3500
"""A peer that is silent for longer gets no extra time, because a live one announces its head every two seconds."""


@dataclass(kw_only=True, eq=False)
class LinkObserver:
    """Tells the consensus engine about absent members and round trips, and the proposer about slow links."""

    node_id: str
    ledger: Ledger
    network: Network
    presence: Presence
    sizer: TransferSizer
    preview_gate: PreviewGate
    _observed_ms: float = -math.inf

    def observe(self) -> LinksObserved | None:
        """Return the current state of the links, or None if the last observation is still recent."""
        now_ms, directory = monotonic_ms(), self.ledger.next_directory()
        if now_ms - self._observed_ms < OBSERVE_INTERVAL_MS or len(directory.members) == 1:
            return None
        self._observed_ms = now_ms
        links = self._live_links(directory)
        backlogs = {member_id: link.undelivered_bytes for member_id, link in links.items()}
        if value_of_quorum(directory, {self.node_id: 0, **backlogs}) > CONGESTED_BYTES:
            self.sizer.note_congestion()
        measured = {name: link.round_trip_ms for name, link in links.items() if link.round_trip_ms is not None}
        round_trips_ms = {self.node_id: 0, **measured}
        if measured:
            self.preview_gate.note_round_trip(now_ms, value_of_quorum(directory, round_trips_ms))
        return LinksObserved(absent=self._absent_members(directory), round_trips_ms=round_trips_ms)

    def is_receiving_from(self, member_id: str) -> bool:
        """Return whether a message of this member has arrived in part, and the member has not fallen silent."""
        link = self._live_links(self.ledger.next_directory()).get(member_id)
        return link is not None and link.is_receiving

    def is_absent(self, member_id: str) -> bool:
        """Return whether a member is known to be gone or behind."""
        return member_id in self._absent_members(self.ledger.next_directory())

    def _absent_members(self, directory: Directory) -> frozenset[str]:
        """Return the members that are known to be gone or behind.

        Nothing is known about a member without a peer id, or about one that has only just connected.
        """
        identified = {member.member_id for member in directory.members if member.peer_id}
        return frozenset(
            member.node_id
            for member in self.presence.members(exclude=self.node_id)
            if not member.in_step and member.node_id in identified and (member.height > 0 or not member.connected)
        )

    def _live_links(self, directory: Directory) -> dict[str, Link]:
        links = self.network.links()
        connected = {member.member_id: links[member.peer_id] for member in directory.members if member.peer_id in links}
        return {member_id: link for member_id, link in connected.items() if link.silent_ms <= MAX_SILENCE_MS}
