"""Hold back the reads of agents that cause much work, while light agents read or act (see ``work_shares``).

Reads have their own accounts, in CPU time, because no other node needs to agree on them.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from aiohttp import web

from agentworld_core.ordering.work_shares import WORK_PER_MS, WorkShares
from agentworld_node.api.connections import Turns
from agentworld_util.clock import monotonic_ms


class ReadShares:
    """Charges agents for their reads. ``action_shares`` tells which agents are acting."""

    def __init__(self, action_shares: WorkShares):
        self._action_shares = action_shares
        self._shares = WorkShares()
        self._heavy_turns = Turns(1)

    @asynccontextmanager
    async def turn(self, request: web.Request, agent_id: str) -> AsyncIterator[None]:
        """Wait until an agent may read. Raises NoTurn after a long wait.

        Enter this before taking any slot that light agents need too.
        """
        shares, now_ms = self._shares, monotonic_ms()
        shares.note_waiting(agent_id, now_ms)
        active = itertools.chain(shares.active_agents(now_ms), self._action_shares.active_agents(now_ms))
        if agent_id not in shares.queue or not any(map(shares.is_light, active)):
            yield
            return
        async with self._heavy_turns.take(request):
            await asyncio.sleep(max(0, shares.rest_until_ms - monotonic_ms()) / 1000)
            yield

    async def run[T](
        self, agent_id: str, read: Callable[[], T], *, in_thread: Callable[[Callable[[], T]], Awaitable[T]]
    ) -> T:
        """Run a read in a thread, and charge its CPU time to an agent, even if it fails."""
        cpu_ms = 0

        def measure() -> T:
            nonlocal cpu_ms
            started_ms = _thread_ms()
            try:
                return read()
            finally:
                cpu_ms = _thread_ms() - started_ms

        try:
            return await in_thread(measure)
        finally:
            now_ms = monotonic_ms()
            self._shares.note_active([agent_id], now_ms)
            self._shares.charge([(agent_id, cpu_ms * WORK_PER_MS)], now_ms, took_ms=cpu_ms)


def _thread_ms() -> int:
    return time.thread_time_ns() // 1_000_000
