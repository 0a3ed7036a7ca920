"""Fetch many small items with one round trip for each batch, instead of one for each item."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Iterator
from contextvars import ContextVar
from typing import Any

MAX_BATCH_ITEMS = 16
MAX_BATCH_BYTES = 4 * 1024 * 1024
"""This is well below a client's share of a gateway's memory, above which the gateway closes slow connections."""


_is_sequential = ContextVar("is_sequential", default=False)


def run_synchronously[V](coroutine: Coroutine[Any, Any, V]) -> V:
    """Run a coroutine that never suspends, and return its result. This also works inside a running event loop.

    ``fetch_ahead`` starts no tasks meanwhile.
    """
    token = _is_sequential.set(True)
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: V = stop.value
        return result
    finally:
        _is_sequential.reset(token)
    raise RuntimeError("the coroutine suspended, so it cannot be run synchronously")


async def fetch_ahead[K, V](
    fetch: Callable[[K], Awaitable[V]], keys: Iterable[K], *, size_of: Callable[[K], int] = lambda _key: 0
) -> AsyncGenerator[V]:
    """Yield the result of ``fetch`` for each key, in order. An error is raised when its key has its turn.

    No request is in progress between two items, so the caller may compute for a long time, or stop early.
    """
    if _is_sequential.get():
        for key in keys:
            yield await fetch(key)
        return
    for batch in _split(keys, size_of):
        for result in await asyncio.gather(*map(fetch, batch), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            yield result


def _split[K](keys: Iterable[K], size_of: Callable[[K], int]) -> Iterator[list[K]]:
    batch: list[K] = []
    size = 0
    for key in keys:
        if batch and (len(batch) >= MAX_BATCH_ITEMS or size + size_of(key) > MAX_BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(key)
        size += size_of(key)
    if batch:
        yield batch
