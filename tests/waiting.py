"""Poll for a condition, with a deadline. A deadline only ends a hang, and no healthy run comes near it."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Callable
from typing import Any


def wait_until(
    condition: Callable[[], Any],
    what: str,
    *,
    seconds: float = 300.0,
    pause: float = 0.05,
    explain: Callable[[], object] = str,
) -> Any:
    """Poll a function until it returns a true value, and return that value.

    After ``seconds``, raise an AssertionError with the description ``what`` and the diagnostics from ``explain``.
    """
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, f"after {seconds:g} s still waiting for: {what}\n{explain()}"
        time.sleep(pause)
    return value


async def eventually(
    condition: Callable[[], Any], what: str = "the condition", *, seconds: float = 30.0, pause: float = 0.01
) -> Any:
    """Poll a function or a coroutine function like ``wait_until``. The defaults suit objects in this process."""
    deadline = time.monotonic() + seconds
    while True:
        value = condition()
        if asyncio.iscoroutine(value):
            value = await value
        if value:
            return value
        assert time.monotonic() < deadline, f"after {seconds:g} s still waiting for: {what}"
        await asyncio.sleep(pause)


until = functools.partial(eventually, seconds=200.0, pause=0.1)
"""``eventually`` for real processes, which are slow to start, and for which each poll costs a request."""
