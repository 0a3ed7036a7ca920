"""Priority of block execution over new actions, on a node that is short of CPU.

Blocks are executed in a worker thread, which shares the CPU with the event loop. Clients that submit as fast as they
get answers would take most of a small CPU limit, and the block that they all wait for would take several times as long.
On a node with enough CPU nothing ever waits here.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator

from agentworld_client.clock import monotonic_ms
from agentworld_core.ledger.deadline import Clock
from agentworld_core.ledger.pacing import is_starved

PROCESS_CLOCK = Clock(wall_ms=monotonic_ms, cpu_ms=lambda: time.process_time_ns() // 1_000_000)
MAX_WAIT_SECONDS = 2.0
"""New actions wait at most this long, so that clients do not run into their timeouts."""


class ExecutionPriority:
    """Track the running block executions, and hold back new actions while one of them is starved of CPU."""

    def __init__(self, clock: Clock = PROCESS_CLOCK) -> None:
        self._clock = clock
        self._started_at: dict[asyncio.Future[None], tuple[int, int]] = {}

    @contextlib.contextmanager
    def executing(self) -> Iterator[None]:
        """Mark the time in which a block is built or validated."""
        finished = asyncio.get_running_loop().create_future()
        self._started_at[finished] = self._clock.wall_ms(), self._clock.cpu_ms()
        try:
            yield
        finally:
            del self._started_at[finished]
            finished.set_result(None)

    async def wait_for_starved_executions(self) -> None:
        """Return when the executions that are starved of CPU have finished, or after ``MAX_WAIT_SECONDS``."""
        starved = [
            finished
            for finished, (wall_ms, cpu_ms) in self._started_at.items()
            if is_starved(wall_ms=self._clock.wall_ms() - wall_ms, cpu_ms=self._clock.cpu_ms() - cpu_ms)
        ]
        if starved:
            await asyncio.wait(starved, timeout=MAX_WAIT_SECONDS)
