"""Thread-safe calls between the node's asyncio loop and the trio loop on which libp2p runs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Any

import trio

from agentworld_node.network.handlers import Counters

logger = logging.getLogger(__name__)


class TrioBridge(Counters):
    """Schedules calls from asyncio to trio and back, preserving their order in each direction.

    It must be created on the asyncio loop. It also serves as the Counters of the trio thread, and forwards each
    increment to the node's counters.
    """

    def __init__(self, counters: Counters):
        super().__init__()
        self.token: trio.lowlevel.TrioToken | None = None
        self._counters = counters
        self._loop = asyncio.get_running_loop()

    def add(self, name: str, amount: int = 1) -> None:
        self.to_asyncio(self._counters.add, name, amount)

    def to_asyncio(self, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call on the node's asyncio loop without waiting for it. Do nothing if the loop is closed."""
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            logger.debug("dropping a call from libp2p: the event loop is closed")

    async def run_in_asyncio(self, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call on the asyncio loop, and wait in trio until it has run.

        Waiting applies backpressure: we read from a peer no faster than the node processes its data.
        """
        done = trio.Event()
        self.to_asyncio(function, *arguments)
        self.to_asyncio(self.to_trio, done.set)
        await done.wait()

    def to_trio(self, function: Callable[..., object], *arguments: Any) -> bool:
        """Schedule a call on the trio loop without waiting for it. Return False if that loop is not running."""

        def run() -> None:
            try:
                function(*arguments)
            except Exception:  # An unhandled exception here would terminate the trio loop.
                self.add("host_failures")
                logger.exception("a call into the libp2p thread failed")

        with contextlib.suppress(trio.RunFinishedError):
            if (token := self.token) is not None:
                token.run_sync_soon(run)
                return True
        return False
