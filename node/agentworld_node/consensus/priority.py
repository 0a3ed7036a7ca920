"""Give block execution priority over the admission of new actions when the node is short of CPU.

Blocks are executed in a worker thread, which shares the CPU with the event loop. Clients that submit as fast as they
get responses would use most of a small CPU limit, and the block that they are all waiting for would take several times
as long. On a node with enough CPU, no action is ever delayed.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator

from agentworld_core.ledger.deadline import Clock
from agentworld_core.ledger.pacing import is_starved
from agentworld_util.clock import monotonic_ms

PROCESS_CLOCK = Clock(wall_ms=monotonic_ms, cpu_ms=lambda: time.process_time_ns() // 1_000_000)
MAX_WAIT_SECONDS = 2.0
"""The longest time for which new actions are held back, so that clients do not run into their timeouts."""


class ExecutionPriority:
    """Tracks the running block executions, and holds back new actions while one of them is starved of CPU.

    Waiting callers resume in arrival order. If an agent's later action overtook a waiting one, it could be committed
    first, and the earlier action would then be refused because of its nonce.
    """

    def __init__(self, clock: Clock = PROCESS_CLOCK) -> None:
        self._clock = clock
        # The wall-clock and CPU time at the start of each running execution.
        self._started_at: list[tuple[int, int]] = []
        self._hold_timer: asyncio.TimerHandle | None = None  # set while actions are held back
        self._released = asyncio.Event()
        self._waiter_count = 0

    @property
    def is_executing(self) -> bool:
        """Whether a block is being built or validated now."""
        return bool(self._started_at)

    @contextlib.contextmanager
    def executing(self) -> Iterator[None]:
        """Return a context manager that marks a block as being built or validated. Its exit releases held actions."""
        started_at = self._clock.wall_ms(), self._clock.cpu_ms()
        self._started_at.append(started_at)
        try:
            yield
        finally:
            self._started_at.remove(started_at)
            self._release()

    async def wait_for_starved_executions(self) -> None:
        """If a block execution is starved of CPU, wait until one finishes, but for at most ``MAX_WAIT_SECONDS``."""
        if self._hold_timer is None and self._is_starved():
            self._released.clear()
            self._hold_timer = asyncio.get_running_loop().call_later(MAX_WAIT_SECONDS, self._release)
        if self._hold_timer is None and not self._waiter_count:
            return
        self._waiter_count += 1
        try:
            if self._hold_timer is None:
                await asyncio.sleep(0)  # earlier callers have been released, and must resume first
            else:
                await self._released.wait()
        finally:
            self._waiter_count -= 1

    def _is_starved(self) -> bool:
        return any(
            is_starved(wall_ms=self._clock.wall_ms() - wall_ms, cpu_ms=self._clock.cpu_ms() - cpu_ms)
            for wall_ms, cpu_ms in self._started_at
        )

    def _release(self) -> None:
        if self._hold_timer is not None:
            self._hold_timer.cancel()
            self._hold_timer = None
            self._released.set()
