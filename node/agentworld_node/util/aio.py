"""Helpers for asyncio: offloading work to threads, coalescing timers, and starting background tasks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

SMALL_BYTES = 4 * 1024
"""Inputs up to this size are decoded and checked on the event loop, which takes a few milliseconds at worst.

A handoff to a thread and back costs about 0.2 ms of CPU time, and more in latency.
"""


async def offload[**P, T](size: int, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call ``work`` and return its result: in a thread if its input ``size`` exceeds SMALL_BYTES, otherwise inline."""
    if size <= SMALL_BYTES:
        return work(*args, **kwargs)
    return await asyncio.to_thread(work, *args, **kwargs)


TICK_SECONDS = 0.5
"""Periodic tasks wake up at multiples of this interval."""


async def sleep_aligned(seconds: float) -> None:
    """Sleep for about ``seconds``, rounding the wake-up time to a multiple of TICK_SECONDS.

    Waking an idle process costs far more than the work of most periodic tasks, so we let them wake together. A duration
    below one tick is not rounded.
    """
    if seconds >= TICK_SECONDS:
        now = asyncio.get_running_loop().time()
        seconds = round((now + seconds) / TICK_SECONDS) * TICK_SECONDS - now
    await asyncio.sleep(seconds)


def start_shared_task[T](work: Coroutine[Any, Any, T], *, name: str) -> asyncio.Task[T]:
    """Start a task that callers await through ``await_shared``, so that it finishes even if they are canceled.

    Callers that are still waiting receive its result or exception. If none is left, asyncio's "exception was never
    retrieved" warning is suppressed, so ``work`` must record its own failures.
    """
    task = asyncio.get_running_loop().create_task(work, name=name)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


async def await_shared[T](task: asyncio.Future[T]) -> T:
    """Return the result of a shared task. ``asyncio.shield`` would log its failure again if the caller is canceled."""
    if not task.done():
        await asyncio.wait([task])
    return task.result()


class Spawner:
    """Starts tasks in a task group from message handlers, which may still be called while the node shuts down."""

    def __init__(self) -> None:
        self._tasks: asyncio.TaskGroup | None = None

    def open(self, tasks: asyncio.TaskGroup) -> None:
        """Set the task group in which ``spawn`` starts tasks."""
        self._tasks = tasks

    def spawn(self, work: Coroutine[Any, Any, object], *, name: str) -> None:
        """Start a task, or discard the coroutine if the group is shutting down and has canceled its other tasks.

        Raises RuntimeError if ``open`` has not been called.
        """
        if self._tasks is None:
            work.close()
            raise RuntimeError("the role has not been started")
        try:
            self._tasks.create_task(work, name=name)
        except RuntimeError:  # the group is shutting down; TaskGroup has no way to check that beforehand
            work.close()


def complete_future(future: asyncio.Future[Any], outcome: object) -> None:
    """Complete a future with a result or an exception, unless it is already done."""
    if future.done():
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


@asynccontextmanager
async def paced() -> AsyncIterator[None]:
    """Sleep after a step of background work for three times as long as it took, because new blocks take priority."""
    clock = asyncio.get_running_loop().time
    started_at = clock()
    yield
    # The limit matters after a write that has waited a long time for disk space.
    await asyncio.sleep(3 * min(clock() - started_at, 5))
