"""An asyncio event loop on virtual time that runs several simulated processes.

Every callback belongs to a process, which has its own clocks and can be paused or killed.

Work for threads runs on the loop itself, at a single instant of virtual time. There is a random delay before the work
and another before its result is delivered. Code that runs concurrently in production can therefore run before the work,
between the work and its result, or afterwards.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import random
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from tests.unit.node.storage.faults import PowerCut
from tests.unit.virtual import VirtualLoop

EPOCH_MS = 1_700_000_000_000
"""The base of every simulated wall clock, in Unix milliseconds."""
WORK_SECONDS = (0.0, 0.0002, 0.004)
"""The minimum, the usual maximum and the rare maximum of the delays before thread work and before its result."""
SLOW_WORK_PROBABILITY = 0.1


class Process:
    """One run of a node's process. Its callbacks are deferred while it is paused, and do not run after it has ended."""

    def __init__(self, loop: SimulatedLoop, name: str, *, rate: float = 1.0, skew_ms: int = 0):
        self.loop = loop
        self.name = name
        self.rate = rate
        self.skew_ms = skew_ms
        self.slowness = 1.0
        self.alive = True
        self.tasks: set[asyncio.Task[Any]] = set()
        self.on_power_cut: Callable[[], None] = lambda: None
        self._paused = False
        self._deferred: list[asyncio.Handle] = []
        self.context = contextvars.copy_context()
        self.context.run(PROCESS.set, self)

    @property
    def is_paused(self) -> bool:
        return self._paused

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task that belongs to this process, regardless of the calling context."""
        return self.loop.create_task(work, context=self.context)

    def pause(self) -> None:
        """Suspend the process, as SIGSTOP does."""
        self._paused = True

    def resume(self) -> None:
        """Resume the process, and run the deferred callbacks in order."""
        self._paused = False
        deferred, self._deferred = self._deferred, []
        self.loop.schedule_deferred(deferred)

    def end(self) -> None:
        """Kill the process. Its tasks are abandoned without running any cleanup."""
        self.alive = False

    def clean_up(self) -> None:
        """Cancel the remaining tasks and let them unwind. Call this only when the run is over."""
        self.alive, self._paused = True, False
        for task in self.tasks:
            task.cancel()
        self.resume()

    def admits(self, handle: asyncio.Handle) -> bool:
        """Return whether the callback may run now. If not, defer it."""
        if self.alive and not self._paused:
            return True
        self._deferred.append(handle)
        return False


PROCESS: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)


class _Handle(asyncio.Handle):
    """A callback that runs only while its process is alive and not paused."""

    _context: contextvars.Context

    def _run(self) -> None:
        process = self._context.get(PROCESS)
        if process is None or process.admits(self):
            super()._run()


class _TimerHandle(asyncio.TimerHandle):
    """A timer that runs only while its process is alive and not paused."""

    _context: contextvars.Context
    _scheduled: bool

    def _run(self) -> None:
        process = self._context.get(PROCESS)
        if process is None or process.admits(self):
            super()._run()


class SimulatedTask(asyncio.Task[Any]):
    """A task that is hashed by its creation order instead of its address, so that sets of tasks are deterministic."""

    def __init__(self, *arguments: Any, number: int, process: Process | None, **options: Any):
        self._number = number
        self.process = process
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class SimulatedLoop(VirtualLoop):
    """Runs simulated processes in one thread. All timing variation comes from the seeded random generator."""

    turn_seconds = 0.0

    _selector: Any
    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self.began = self.now = 1000.0
        self.events = 0
        self._rng = rng
        self._tasks_made = 0
        self.set_task_factory(self._make_task)
        self._selector.select = self._jump

    def time(self) -> float:
        """Return the calling process's monotonic time, which includes its clock drift."""
        process = PROCESS.get()
        return self.now if process is None else self.began + (self.now - self.began) * process.rate

    def time_ns(self) -> int:
        """Return the calling process's wall-clock time, which includes its skew."""
        process = PROCESS.get()
        skew = 0 if process is None else process.skew_ms
        return (EPOCH_MS + skew) * 1_000_000 + int(self.time() * 1e9)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        owner = PROCESS.get() if context is None else context.get(PROCESS)
        caller = PROCESS.get()
        # ``when`` is a time on the caller's clock, but the owner's clock rate determines how long the delay lasts.
        delay = when - self.time()
        rate = 1.0 if owner is None or caller is None else owner.rate
        timer = _TimerHandle(self.now + delay / rate, callback, args, self, context)
        heapq.heappush(self._scheduled, timer)
        timer._scheduled = True  # as BaseEventLoop.call_at does
        return timer

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Run ``func`` on the loop after a random delay, and deliver its result after another."""
        future: asyncio.Future[Any] = self.create_future()
        process = PROCESS.get()

        def work() -> None:
            if future.cancelled():
                return
            result, failure = None, None
            try:
                result = func(*args)
            except PowerCut:
                if process is not None:
                    process.on_power_cut()
                return
            except Exception as error:  # noqa: BLE001 - delivered through the future
                failure = error
            self.call_later(self._work_delay(process), settle, result, failure)

        def settle(result: Any, failure: Exception | None) -> None:
            if future.done():
                return
            if failure is not None:
                future.set_exception(failure)
            else:
                future.set_result(result)

        self.call_later(self._work_delay(process), work)
        return future

    def schedule_deferred(self, handles: list[asyncio.Handle]) -> None:
        """Schedule callbacks that were deferred while their process was paused."""
        self._ready.extend(handle for handle in handles if not handle.cancelled())

    def _work_delay(self, process: Process | None) -> float:
        shortest, usual, longest = WORK_SECONDS
        seconds = (
            self._rng.uniform(usual, longest)
            if self._rng.random() < SLOW_WORK_PROBABILITY
            else self._rng.uniform(shortest, usual)
        )
        return seconds if process is None else seconds * process.slowness

    def _call_soon(self, callback: Any, args: Any, context: Any) -> asyncio.Handle:
        self.events += 1
        handle = _Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def _jump(self, timeout: float | None) -> list[Any]:
        """Advance to the next timer. There are no sockets or threads, so polling them would only cost system calls."""
        if timeout is None:
            raise RuntimeError("everything waits for something that no timer brings about")
        self.now += timeout
        return []

    def _write_to_self(self) -> None:
        """Do nothing, because there is no real selector to wake up."""

    def _make_task(self, _loop: Any, work: Any, **options: Any) -> asyncio.Task[Any]:
        self._tasks_made += 1
        context = options.get("context")
        process = PROCESS.get() if context is None else context.get(PROCESS)
        task = SimulatedTask(work, loop=self, number=self._tasks_made, process=process, **options)
        if process is not None:
            process.tasks.add(task)
            task.add_done_callback(process.tasks.discard)
        return task
