"""Limit the time for which an operation on a bucket receives nothing, whatever its size and number of requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar

# A context variable reaches the tasks that the operation starts, and no other user of the same store.
_restarts: ContextVar[tuple[Callable[[], None], ...]] = ContextVar("bucket_timeouts", default=())


@contextlib.asynccontextmanager
async def silence_timeout(seconds: float) -> AsyncIterator[None]:
    """Raise TimeoutError like ``asyncio.timeout``, but start the time again whenever the object store sends data."""
    is_open = True

    def restart() -> None:
        # A task that was started in the block can outlive it.
        if is_open and not deadline.expired():
            deadline.reschedule(asyncio.get_running_loop().time() + seconds)

    async with asyncio.timeout(seconds) as deadline:
        token = _restarts.set((*_restarts.get(), restart))
        try:
            yield
        finally:
            is_open = False
            _restarts.reset(token)


def note_progress() -> None:
    """Restart every ``silence_timeout`` that encloses the caller."""
    for restart in _restarts.get():
        restart()
