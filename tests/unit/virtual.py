"""An event loop whose clock jumps to the next timer when nothing else is to be done: hours in milliseconds.

Computing takes no time on this clock, so a busy machine makes nothing late. While threads work for the loop, which may
themselves wait for what it does, its clock goes on slowly. Of other threads and processes it knows nothing.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import Callable
from typing import Any

STEP_SECONDS = 0.05
SLOWNESS = 10
"""So much slower than real time passes the time of the loop while threads work: they may get little of the machine."""

real_time = time.monotonic


class _JumpingSelector(selectors.DefaultSelector):
    loop: VirtualLoop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        loop = self.loop
        loop.now += loop.turn_seconds
        ready = super().select(0)
        if ready or (timeout is not None and timeout <= 0):
            return ready
        if loop.threads_at_work:
            began = real_time()
            ready = super().select(STEP_SECONDS if timeout is None else min(timeout * SLOWNESS, STEP_SECONDS))
            loop.now += (real_time() - began) / SLOWNESS
            return ready
        if timeout is None:
            raise RuntimeError("everything waits for something that no timer brings about")
        if timeout > STEP_SECONDS:
            ready = super().select(loop.arrival_seconds)
        if not ready:
            loop.now += timeout
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """Runs coroutines, and lets the clocks of Python show its own time meanwhile."""

    turn_seconds = 0.0001
    """What each turn of the loop takes, whatever it does; or who asks without a pause would ask for ever."""
    arrival_seconds = 0.001
    """Before a longer jump, sockets get so much real time to deliver what is under way."""

    def __init__(self) -> None:
        self.now = real_time()
        self.threads_at_work = 0
        self._epoch_ns = time.time_ns() - int(self.now * 1e9)
        selector = _JumpingSelector()
        selector.loop = self
        super().__init__(selector)

    def time(self) -> float:
        return self.now

    def time_ns(self) -> int:
        """The time of day."""
        return self._epoch_ns + int(self.now * 1e9)

    def run_forever(self) -> None:
        clocks: dict[str, Callable[[], float]] = {
            "monotonic": self.time,
            "monotonic_ns": lambda: int(self.time() * 1e9),
            "time": lambda: self.time_ns() / 1e9,
            "time_ns": self.time_ns,
            # Work takes no virtual time. With the real CPU clock, the speed of this machine would change a seeded run.
            "process_time_ns": lambda: 0,
        }
        before = {name: getattr(time, name) for name in clocks}
        vars(time).update(clocks)
        try:
            super().run_forever()
        finally:
            vars(time).update(before)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        future = super().run_in_executor(executor, func, *args)
        self.threads_at_work += 1
        future.add_done_callback(self._thread_is_done)
        return future

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109 - asyncio's
        self.threads_at_work += 1  # the one that waits for the others
        await super().shutdown_default_executor()

    async def subprocess_exec(self, *_arguments: Any, **_options: Any) -> Any:
        raise RuntimeError("a test that starts processes needs the mark real_time")

    def _thread_is_done(self, _future: asyncio.Future[Any]) -> None:
        self.threads_at_work -= 1
