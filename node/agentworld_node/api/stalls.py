"""Tell readers that this node is stalled, so that they can move to another gateway or know that their data is old.

A stalled node still answers reads, because all nodes are stalled when the world has lost its quorum. Its responses get
a header. Event streams and long polls may have started before the stall, so they are interrupted every few seconds: a
stream sends a comment, and a poll ends early.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from aiohttp import web

from agentworld_client.connection.transport import STALLED_HEADER
from agentworld_node.node import Node
from agentworld_node.sync.outage import GRACE_MS
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms

NOTICE_SECONDS = 3.0


class StallMonitor:
    """Decides whether the node may be missing blocks, and interrupts the waiting readers while it is."""

    def __init__(self, node: Node):
        self._node = node
        self._height, self._healthy_at_ms = node.ledger.height, monotonic_ms()
        self._is_overdue = False
        self._interrupts: set[Callable[[], object]] = set()

    def is_stalled(self) -> bool:
        """Return whether the node has no sign of a quorum, or has long been out of sync without getting a block."""
        return (self._is_overdue and self._is_stuck()) or self._node.health.availability.outage() is not None

    def _is_stuck(self) -> bool:
        return self._node.ledger.height == self._height and self._node.health.is_behind()

    async def add_header(self, _request: web.Request, response: web.StreamResponse) -> None:
        """Mark a response of a stalled node. This includes errors, because ``not_found`` may be out of date too."""
        if self.is_stalled():
            response.headers[STALLED_HEADER] = "1"

    @contextmanager
    def interrupting(self, interrupt: Callable[[], object]) -> Iterator[None]:
        """Call ``interrupt`` every ``NOTICE_SECONDS`` during a stall, and once after its end."""
        self._interrupts.add(interrupt)
        try:
            yield
        finally:
            self._interrupts.remove(interrupt)

    async def watch(self) -> None:
        """Sample the node's health until canceled."""
        is_stalled = False
        while True:
            await sleep_aligned(NOTICE_SECONDS)
            if not self._is_stuck():
                self._height, self._healthy_at_ms = self._node.ledger.height, monotonic_ms()
            self._is_overdue = monotonic_ms() - self._healthy_at_ms >= GRACE_MS + 1000 * NOTICE_SECONDS
            was_stalled, is_stalled = is_stalled, self.is_stalled()
            if was_stalled or is_stalled:
                for interrupt in self._interrupts:
                    interrupt()


STALLS: web.AppKey[StallMonitor] = web.AppKey("stalls", StallMonitor)
