"""Find the validators of a shared world that run, but cannot connect to each other.

Third parties relay the announcements of such validators, so both look healthy and the world commits blocks. It stops
when one more validator fails, although the number of votes suggests otherwise.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from agentworld_client.nodes.status import NodeStatus
from agentworld_control import conditions as reasons
from agentworld_control.conditions import Condition, false
from agentworld_util.text import listing

CONNECT_GRACE_MS = 30_000
"""The time that a node gets after its start to connect to all members."""


def check_party_links(statuses: Iterable[NodeStatus], remote_members: Collection[str]) -> Iterator[Condition]:
    """Yield FaultTolerant as False if a local validator has no connection to a remote member that is in sync."""
    pairs = sorted(
        f"{status.node_id} and {member.node_id}"
        for status in statuses
        if status.voting and (status.in_sync or status.awaits_quorum) and status.uptime_ms >= CONNECT_GRACE_MS
        for member in status.members
        if member.node_id in remote_members and member.in_step and not member.connected
    )
    if pairs:
        message = (
            f"these validators run, but cannot connect to each other: {listing(pairs)}. The world may stop if another"
            " validator fails. Check the addresses in spec.join, and the firewalls and NetworkPolicies of both parties"
        )
        yield false(reasons.FAULT_TOLERANT, reasons.PARTY_UNREACHABLE, message)
