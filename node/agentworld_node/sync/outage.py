"""Tell a world that has lost its quorum from a gateway or an observer that has lost the world.

All gateways lose the quorum at the same moment. If that made them unready, their Service would have no endpoint, and
clients could not even read why. A node that does not vote therefore stays ready and reports the stall. It becomes
unready only with evidence that the world runs without it, because other gateways are then likely to serve better.

Only the connections count, and not the time since the last block. An idle, paused or slow world is thus no outage.
"""

from __future__ import annotations

import enum
from collections.abc import Collection

from agentworld_core.consensus.status import STALLED_MS, format_names
from agentworld_core.membership.directory import quorum_weight, total_weight
from agentworld_core.messages import Directory

GRACE_MS = STALLED_MS
"""A loss of contact has no effect for this long, so that clients do not notice the quick restart of a validator."""


class Contact(enum.Enum):
    """A node's relation to the validators."""

    JOINED = enum.auto()
    """It is connected to a quorum."""
    APART = enum.auto()
    """It is not connected to a quorum, but knows that one is running: peers relay its heads, or it refuses the node."""
    SILENT = enum.auto()
    """It has no sign of a quorum."""


class OutageTimer:
    """Measures for how long a node has been without a quorum. The caller must call ``record`` about once a second."""

    def __init__(self) -> None:
        self.was_ready = False
        """Whether the node was ready when it lost the quorum, and has not been left behind since."""
        self._contact = Contact.JOINED
        self._since_ms = 0
        self._height = 0

    def record(self, contact: Contact, *, is_ready: bool, height: int, now_ms: int) -> None:
        """Record the node's current contact, whether it is in sync, and the height of its latest block."""
        has_new_block = height != self._height
        if contact is not self._contact or (contact is Contact.SILENT and has_new_block):
            self._contact, self._since_ms = contact, now_ms
        self._height = height
        if contact is Contact.JOINED or is_ready:
            self.was_ready = is_ready
        elif self.has_lasted(Contact.APART, now_ms=now_ms):
            self.was_ready = False

    def has_lasted(self, contact: Contact, *, now_ms: int) -> bool:
        """Return whether the node has been in this state for at least ``GRACE_MS``."""
        return contact is self._contact and now_ms - self._since_ms >= GRACE_MS


def describe_outage(directory: Directory, reachable: Collection[str]) -> str:
    """Return a message about a quorum that this node cannot reach. ``reachable`` has the ids of the running members."""
    weight = sum(member.weight for member in directory.members if member.member_id in reachable)
    missing = [member.member_id for member in directory.members if member.member_id not in reachable]
    return (
        f"this node reaches validators with {weight} of {total_weight(directory)} votes, "
        f"but a quorum needs {quorum_weight(directory)} (unreachable: {format_names(missing)})"
    )
