"""Let client requests wait until their actions are committed or dropped."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence


class CommitWaiters:
    """Lets clients wait until actions are committed or dropped, for up to ``limit`` actions in total."""

    def __init__(self, limit: int):
        self._limit = limit
        self.count = 0
        self._futures: dict[str, asyncio.Future[None]] = {}

    async def wait(self, action_ids: Sequence[str], *, seconds: float) -> None:
        """Wait until all of these actions are committed or dropped, but for at most ``seconds``.

        Return immediately if the limit on awaited actions would be exceeded. Pass only pending actions: the future of
        an action is kept until ``release`` is called for it, so any other would leak.
        """
        if not action_ids or self.count + len(action_ids) > self._limit:
            return
        self.count += len(action_ids)
        try:
            await asyncio.wait(
                [self._futures.setdefault(action_id, asyncio.Future()) for action_id in action_ids], timeout=seconds
            )
        finally:
            self.count -= len(action_ids)

    def release(self, action_ids: Iterable[str]) -> None:
        """Wake the clients that wait for these actions, which have been committed or dropped."""
        for action_id in action_ids:
            future = self._futures.pop(action_id, None)
            if future is not None:
                future.set_result(None)

    def close(self) -> None:
        """Wake all waiting clients, and make later calls of ``wait`` return immediately."""
        self._limit = 0
        self.release(list(self._futures))
