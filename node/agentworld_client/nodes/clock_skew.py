"""Detect clock skew from the offsets that one node has measured to its peers.

No machine knows the true time, so every result is relative: it names a clock and the nodes that it differs from.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping

from agentworld_core.dataclass import dataclass
from agentworld_util.text import listing

# Validators do not vote on a block that is more than 60 s ahead of their clock. Warn at half of that.
MAX_SKEW_MS = 30_000
REMEDY = "synchronize the clocks (NTP)"


@dataclass(frozen=True, kw_only=True)
class ClockSkew:
    """The clock of ``node_id`` is ``ahead_ms`` ahead of the clocks of ``others``, or behind them if it is negative."""

    node_id: str
    ahead_ms: int
    others: tuple[str, ...]

    def describe(self, clock: str = "") -> str:
        """Return a sentence that describes the skew. ``clock`` replaces the default subject, "the clock of NODE"."""
        subject = clock or f"the clock of {self.node_id}"
        preposition = " of" if self.ahead_ms > 0 else ""
        return f"{subject} is {describe_offset(self.ahead_ms)}{preposition} {listing(self.others)}"

    def describe_at(self, node_id: str) -> str:
        """Return a sentence about the skew for the node ``node_id`` to report. It calls its own clock "this node"."""
        return self.describe(f"the clock of this node ({node_id})" if node_id == self.node_id else "")


def find_skews(node_id: str, offsets_ms: Mapping[str, int]) -> list[ClockSkew]:
    """Return the clocks that differ from the majority; ``offsets_ms`` is how far each peer is ahead of ``node_id``.

    If there is no majority, as with two machines, the node names its own clock, which its administrator can check.
    """
    ahead = sorted(name for name, offset in offsets_ms.items() if offset > MAX_SKEW_MS)
    behind = sorted(name for name, offset in offsets_ms.items() if offset < -MAX_SKEW_MS)
    differing = sorted([*ahead, *behind])
    agreeing = sorted({node_id, *offsets_ms}.difference(differing))
    largest_group = max(ahead, behind, key=len)
    if len(largest_group) >= len(agreeing):
        offset = statistics.median_low(offsets_ms[name] for name in largest_group)
        return [ClockSkew(node_id=node_id, ahead_ms=-offset, others=tuple(largest_group))]
    return [ClockSkew(node_id=name, ahead_ms=offsets_ms[name], others=tuple(agreeing)) for name in differing]


def describe_offset(ahead_ms: int) -> str:
    """Format a clock offset, as in "10 minutes ahead".

    The offset is rounded, so that the message of a Kubernetes condition does not change with every measurement.
    """
    seconds = abs(ahead_ms) / 1000
    direction = "ahead" if ahead_ms > 0 else "behind"
    for unit, unit_seconds in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 1.75 * unit_seconds:
            return f"{round(seconds / unit_seconds)} {unit} {direction}"
    return f"{5 * round(seconds / 5)} seconds {direction}"
