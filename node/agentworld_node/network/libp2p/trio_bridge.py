"""The ways between the node's event loop and that of trio, on which libp2p runs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Any

import trio

from agentworld_node.network.handlers import Counters

logger = logging.getLogger(__name__)


class Loops(Counters):
    """Calls from one loop into the other, which keep their order; what trio counts here goes to the node's counters."""

    def __init__(self, counters: Counters):
        super().__init__()
        self.token: trio.lowlevel.TrioToken | None = None
        self._counters = counters
        self._loop = asyncio.get_running_loop()

    def add(self, name: str, amount: int = 1) -> None:
        self.to_node(self._counters.add, name, amount)

    def to_node(self, function: Callable[..., object], *arguments: Any) -> None:
        """Has the node's loop call something; nothing happens when the loop is gone."""
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            logger.debug("the event loop has ended")

    async def in_node(self, function: Callable[..., object], *arguments: Any) -> None:
        """Returns, in trio, when the node's loop has called something: a peer is read no faster than it is served."""
        done = trio.Event()
        self.to_node(function, *arguments)
        self.to_node(self.to_trio, done.set)
        await done.wait()

    def to_trio(self, function: Callable[..., object], *arguments: Any) -> bool:
        """Has trio call something; False when it does not run."""

        def run() -> None:
            try:
                function(*arguments)
            except Exception:  # Whatever is raised here would end the trio loop.
                self.add("host_failures")
                logger.exception("a call into the thread of libp2p failed")

        with contextlib.suppress(trio.RunFinishedError):
            if (token := self.token) is not None:
                token.run_sync_soon(run)
                return True
        return False
