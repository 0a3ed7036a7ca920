"""An event loop with virtual time. When it is idle, its clock jumps to the next timer, so hours pass in milliseconds.

Computation takes no virtual time, so a busy machine causes no timeouts. While executor threads are running, the clock
advances slowly instead of jumping. It cannot stop altogether, because those threads may be waiting for the loop. The
loop is unaware of other threads and of processes.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import Callable
from typing import Any

STEP_SECONDS = 0.05
SLOWNESS = 10
"""While executor threads run, virtual time is this many times slower than real time, as they may get little CPU."""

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
    """An event loop with a virtual clock. While it runs, the clocks of the ``time`` module return virtual time too."""

    turn_seconds = 0.0001
    """The virtual duration of one loop iteration. Without it, a polling loop that never sleeps would never time out."""
    arrival_seconds = 0.001
    """The real time that sockets get to deliver data in flight before a jump of more than ``STEP_SECONDS``."""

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
        """Return the virtual wall-clock time in nanoseconds since the epoch."""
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

    # asyncio's signature
    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109
        self.threads_at_work += 1  # the helper thread that joins the executor's threads
        await super().shutdown_default_executor()

    async def subprocess_exec(self, *_arguments: Any, **_options: Any) -> Any:
        raise RuntimeError("a test that starts processes needs the mark real_time")

    def _thread_is_done(self, _future: asyncio.Future[Any]) -> None:
        self.threads_at_work -= 1
