"""Collect the small requests of clients into rounds, so that they share the fixed cost of verification and gossip.

A round starts in the next iteration of the event loop. A timer would collect more requests, but it would also slow down
every client that sends one request at a time.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import ActionEnvelope
from agentworld_node.action_verifier import MAX_INLINE_ACTIONS
from agentworld_node.util.aio import SMALL_BYTES


class Request[R](NamedTuple):
    """The actions that a client has sent together. See ``ClientAdmission.submit_soon``."""

    actions: Sequence[ActionEnvelope]
    source: str
    on_result: Callable[[list[R] | Exception], None]
    precheck: Callable[[], AgentWorldError | None] | None = None
    will_wait: bool = False


class Intake[R]:
    """Passes requests to ``process`` in rounds that are small enough to be verified on the event loop.

    If more requests wait than fit into a round, their sources take turns. The requests of one source keep their order.
    ``wait_until_free`` is awaited once for all requests that are queued when it returns, so that its delays do not add
    up. That wait and the rounds of those requests run inside the context ``while_busy``.

    The queue needs no limit of its own, because the HTTP server charges each request to its memory budget.
    """

    def __init__(
        self,
        process: Callable[[Sequence[Request[R]]], Awaitable[None]],
        *,
        wait_until_free: Callable[[], Awaitable[None]],
        while_busy: Callable[[], AbstractContextManager[None]] = nullcontext,
    ):
        self.is_running = False
        self._process = process
        self._wait_until_free = wait_until_free
        self._while_busy = while_busy
        self._sources: OrderedDict[str, deque[tuple[int, Request[R]]]] = OrderedDict()
        self._arrivals = itertools.count()
        self._not_empty = asyncio.Event()

    def has_requests_of(self, source: str) -> bool:
        """Return whether a request of this source is queued."""
        return source in self._sources

    def put(self, request: Request[R]) -> None:
        """Queue a request. The intake must be running."""
        queue = self._sources.get(request.source)
        if queue is None:
            queue = self._sources[request.source] = deque()
            self._not_empty.set()
        queue.append((next(self._arrivals), request))

    async def run(self, *, on_abandoned: Callable[[Request[R]], None]) -> None:
        """Process rounds until canceled. Then pass the requests that are still queued to ``on_abandoned``."""
        self.is_running = True
        try:
            while True:
                await self._not_empty.wait()
                with self._while_busy():
                    await self._process_queued()
                if not self._sources:
                    self._not_empty.clear()
        finally:
            self.is_running = False
            while self._sources:
                for request in self._take_round():
                    on_abandoned(request)

    async def _process_queued(self) -> None:
        await self._wait_until_free()
        remaining = sum(map(len, self._sources.values()))
        while remaining > 0:
            requests = self._take_round()
            remaining -= len(requests)
            await self._process(requests)
            if self._sources:
                await asyncio.sleep(0)

    def _take_round(self) -> list[Request[R]]:
        """Remove the requests of the next round, at least one, and return them in arrival order."""
        taken: list[tuple[int, Request[R]]] = []
        count = size = 0
        sources = self._sources
        while sources:
            source = next(iter(sources))
            queue = sources[source]
            for action in queue[0][1].actions:
                count += 1
                size += len(action.payload_cbor)
            if taken and (count > MAX_INLINE_ACTIONS or size > SMALL_BYTES):
                break
            taken.append(queue.popleft())
            if queue:
                sources.move_to_end(source)
            else:
                del sources[source]
        return [request for _, request in sorted(taken)]
