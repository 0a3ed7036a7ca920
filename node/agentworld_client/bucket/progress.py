"""Limit the time of an operation on a bucket, whatever its size and number of requests.

The object store ends its retries shortly before these limits, so that the caller gets the store's error with its
cause instead of a timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar

from agentworld_core.dataclass import dataclass

LAST_ATTEMPT_SECONDS = 1.0
"""The time before a timeout at which the last attempt of a request starts."""


@dataclass(eq=False, kw_only=True)
class _Limit:
    timeout: asyncio.Timeout
    seconds: float
    restarts: bool
    is_open: bool = True


# A context variable reaches the tasks that the operation starts, and no other user of the same store.
_limits: ContextVar[tuple[_Limit, ...]] = ContextVar("bucket_timeouts", default=())
_retries_end: ContextVar[float] = ContextVar("bucket_retries_end", default=math.inf)


def silence_timeout(seconds: float) -> contextlib.AbstractAsyncContextManager[None]:
    """Raise TimeoutError like ``asyncio.timeout``, but start the time again whenever the object store sends data."""
    return _limit(seconds, restarts=True)


def total_timeout(seconds: float) -> contextlib.AbstractAsyncContextManager[None]:
    """Raise TimeoutError like ``asyncio.timeout``."""
    return _limit(seconds, restarts=False)


@contextlib.asynccontextmanager
async def _limit(seconds: float, *, restarts: bool) -> AsyncIterator[None]:
    async with asyncio.timeout(seconds) as timeout:
        limit = _Limit(timeout=timeout, seconds=seconds, restarts=restarts)
        token = _limits.set((*_limits.get(), limit))
        try:
            yield
        finally:
            limit.is_open = False
            _limits.reset(token)


def _open_limits() -> list[_Limit]:
    # A task that was started in a block can outlive it.
    return [limit for limit in _limits.get() if limit.is_open and not limit.timeout.expired()]


def note_progress() -> None:
    """Restart every ``silence_timeout`` that encloses the caller."""
    for limit in _open_limits():
        if limit.restarts:
            limit.timeout.reschedule(asyncio.get_running_loop().time() + limit.seconds)


@contextlib.contextmanager
def limit_retries(seconds: float) -> Iterator[None]:
    """Repeat no request later than ``seconds`` from now. Unlike a timeout, this lets a running request finish."""
    token = _retries_end.set(asyncio.get_running_loop().time() + seconds)
    try:
        yield
    finally:
        _retries_end.reset(token)


def last_retry_time() -> float:
    """Return the event loop's time after which the caller allows no further attempt, or infinity."""
    deadline = min((limit.timeout.when() or math.inf for limit in _open_limits()), default=math.inf)
    return min(deadline - LAST_ATTEMPT_SECONDS, _retries_end.get())
