"""Helpers for asyncio: work in threads, shared wake-ups, tasks that outlive who waits, spawning in a task group."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

SMALL_BYTES = 4 * 1024
"""What it takes to decode and check so many bytes, a few milliseconds at worst, may keep the event loop waiting.

To hand work to a thread and to be woken by its end costs some 0.2 ms of processor time, and more of waiting.
"""

P = ParamSpec("P")
T = TypeVar("T")


async def offload(size: int, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Returns what the work returns, or raises what it raises; the event loop waits only for work on few bytes."""
    if size <= SMALL_BYTES:
        return work(*args, **kwargs)
    return await asyncio.to_thread(work, *args, **kwargs)


TICK_SECONDS = 0.5
"""Parts that look at something now and then do so at multiples of this."""


async def rest(seconds: float) -> None:
    """Sleeps about so long, until a moment at which others wake as well; less than a tick is slept as it is.

    To wake an idle process costs far more than what most of its parts then do.
    """
    if seconds >= TICK_SECONDS:
        now = asyncio.get_running_loop().time()
        seconds = round((now + seconds) / TICK_SECONDS) * TICK_SECONDS - now
    await asyncio.sleep(seconds)


# Tasks that finish even when every waiter has gone.


def begin(work: Coroutine[Any, Any, T], *, name: str) -> asyncio.Task[T]:
    """Starts a task for others to wait for behind ``asyncio.shield``; the work itself notes what goes wrong.

    Tasks that still wait see how it ends. Without any, the event loop would report an error that was never retrieved.
    """
    task = asyncio.get_running_loop().create_task(work, name=name)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


# Tasks started by received messages, also while the node shuts down.


class Spawner:
    """Starts tasks in a group, once it has been given one."""

    def __init__(self) -> None:
        self._tasks: asyncio.TaskGroup | None = None

    def open(self, tasks: asyncio.TaskGroup) -> None:
        """Starts tasks in this group from now on."""
        self._tasks = tasks

    def spawn(self, work: Coroutine[Any, Any, object], *, name: str) -> None:
        """Starts the work, or drops it when the group is ending, which has cancelled all others.

        Raises RuntimeError before ``open``.
        """
        if self._tasks is None:
            work.close()
            raise RuntimeError("the role has not been started")
        try:
            self._tasks.create_task(work, name=name)
        except RuntimeError:  # this is how a group says that it is ending, and there is no way to ask
            work.close()
