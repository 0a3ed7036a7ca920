"""Tell a brief lag from a node that cannot keep up.

A node that does not vote executes a block only after the validators have committed it. If a block is expensive, for
example because it makes the node compile a module, all gateways fall behind at the same moment. Marking them as not
ready would leave clients with no gateway at all, which is worse than one that is a few seconds late.
"""

from __future__ import annotations

from collections import deque

MAX_BRIEF_LAG_MS = 30_000
MAX_BRIEF_LAG_BLOCKS = 256
MAX_COMPILING_LAG_MS = 600_000
"""The limit for a node that is compiling or has just finished. With little CPU time, one module takes minutes."""


class LagTimer:
    """Measures for how long a node has known of the oldest block that it lacks."""

    def __init__(self) -> None:
        self.has_been_in_sync = False
        """Whether the node has had all known blocks at some time. Until then, no lag is brief."""
        self._learned: deque[tuple[int, int]] = deque()  # increasing heights, each with the time when it became known
        self._network_height = 0

    def record(self, network_height: int, *, height: int, now_ms: int) -> None:
        """Record that ``network_height`` is known to be committed, while the node is at ``height``."""
        while self._learned and self._learned[0][0] <= height:
            self._learned.popleft()
        if network_height <= self._network_height:
            return
        self._network_height = network_height
        if len(self._learned) > MAX_BRIEF_LAG_BLOCKS:
            now_ms = self._learned.pop()[1]  # merging the last two entries can only overstate the lag
        self._learned.append((network_height, now_ms))

    def is_brief(self, *, height: int, now_ms: int, compiled_at_ms: int | None = None) -> bool:
        """Return whether a node at ``height`` lacks only a few recent blocks, or is behind because of a compilation.

        ``compiled_at_ms`` is the last time at which the node was compiling a module.
        """
        since_ms = next((learned_ms for known, learned_ms in self._learned if known > height), now_ms)
        if compiled_at_ms is not None and now_ms - compiled_at_ms < MAX_BRIEF_LAG_MS:
            return self.has_been_in_sync and now_ms - since_ms < MAX_COMPILING_LAG_MS
        is_small = self._network_height - height <= MAX_BRIEF_LAG_BLOCKS
        return self.has_been_in_sync and is_small and now_ms - since_ms < MAX_BRIEF_LAG_MS
