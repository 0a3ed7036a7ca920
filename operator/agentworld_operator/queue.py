"""A deduplicating work queue with delays and exponential backoff, independent of Kubernetes.

Each key is processed by at most one worker at a time. A key that is added while it is being processed is processed once
more afterwards, so no change is missed. A key that is added several times while it waits is processed only once.

Urgent keys go first, but no key starves: a priority is a head start in seconds, which any key makes up by waiting. A
group (a tenant) falls behind with each of its keys in progress. Work that blocks the workers is detached from them and
continues in the background.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable
from contextvars import ContextVar

from agentworld_core.backoff import backoff_delay
from agentworld_core.errors import AgentWorldError

log = logging.getLogger(__name__)

type Reconcile[K] = Callable[[K], Awaitable[float | None]]
"""A function that processes one key, and returns the delay in seconds until its next run, or None for no next run."""

GROUP_PENALTY_SECONDS = 300
"""How far a key falls behind for each key of its group that is in progress."""

YIELD_SECONDS = 30.0
"""Periodic work waits for at most this long while edits are in progress, so that a stream of edits cannot starve it."""

_RELEASE_WORKER: ContextVar[Callable[[], None] | None] = ContextVar("release_worker", default=None)


class Priority(enum.IntEnum):
    """The reason why a key is queued. The value is its head start in seconds."""

    RESYNC = 0
    """Nothing is known to have changed."""
    TIMER = 60
    """The previous run has asked to be repeated."""
    CHANGE = 120
    """A pod, a node or another object that the operator manages has changed."""
    EDIT = 1_200
    """A user has edited a resource."""
    REVOCATION = 3_600
    """A user may have revoked a key or a token."""


def release_worker() -> None:
    """Let the calling work continue without its worker, because it waits for something that may take seconds."""
    if (release := _RELEASE_WORKER.get()) is not None:
        release()


class WorkQueue[K: Hashable]:
    """A queue that holds each key until it is due, and then passes it to one worker at a time.

    A key whose processing raises is retried with a backoff from ``base_delay`` to ``max_delay`` seconds. ``group_of``
    maps a key to the group that is used for fair scheduling.
    """

    def __init__(
        self,
        *,
        clock: Callable[[], float],
        base_delay: float = 0.5,
        max_delay: float = 60.0,
        group_of: Callable[[K], Hashable] = lambda key: key,
    ):
        self._clock = clock
        self._base_delay = base_delay
        self._max_delay = max_delay
        self._group_of = group_of
        self._due: dict[K, float] = {}
        """The time at which each key is due. A key that is both in progress and due is processed again afterwards."""
        self._priorities: dict[K, Priority] = {}
        self._busy: dict[K, Priority] = {}
        self._attached: list[K] = []
        """The keys in progress that occupy a worker, oldest first."""
        self._worker_freed = asyncio.Event()
        self._failures: dict[K, int] = {}
        self._wake = asyncio.Event()
        self._last_finished_at = clock()
        self.done = 0
        self.failed = 0

    def add(self, key: K, *, delay: float = 0.0, priority: Priority = Priority.TIMER) -> None:
        """Schedule a key for ``delay`` seconds from now. A waiting key keeps an earlier time or a higher priority."""
        self._priorities[key] = max(priority, self._priorities.get(key, priority))
        due = self._clock() + max(delay, 0.0)
        if key in self._due and self._due[key] <= due:
            return
        self._due[key] = due
        self._wake.set()

    def priority_of(self, key: K) -> Priority:
        """Return the priority with which a key in progress was queued."""
        return self._busy.get(key, Priority.TIMER)

    def is_pending(self, key: K) -> bool:
        """Return whether a key is due or in progress."""
        return key in self._busy or (key in self._due and self._due[key] <= self._clock())

    @property
    def is_editing(self) -> bool:
        """Whether a worker is busy with an edit. All work shares one event loop, so any other would slow it down."""
        return any(self._busy[key] >= Priority.EDIT for key in self._attached)

    def depth(self) -> int:
        """Return the number of keys that are due or in progress. Keys that are scheduled for later do not count."""
        now = self._clock()
        return len({*self._busy, *(key for key, due in self._due.items() if due <= now)})

    def age(self) -> float:
        """Return how many seconds the most overdue key is past its due time, or 0 if no key is overdue."""
        now = self._clock()
        return max((now - due for due in self._due.values() if due < now), default=0.0)

    def stalled(self) -> float:
        """Return for how many seconds a key has been overdue without any worker finishing a key."""
        return min(self.age(), self._clock() - self._last_finished_at)

    async def run(self, reconcile: Reconcile[K], *, workers: int = 4, detach_seconds: float | None = None) -> None:
        """Call ``reconcile`` for each due key, with up to ``workers`` concurrent calls, until cancelled.

        If all workers stay busy for ``detach_seconds``, the oldest call continues in the background and frees its
        worker. This adds at most one task in each such period, and none while the workers are merely loaded and keep
        finishing keys.
        """
        async with asyncio.TaskGroup() as group:
            while True:
                if len(self._attached) >= workers:
                    await self._free_worker(detach_seconds)
                key = await self._next()
                self._attached.append(key)
                group.create_task(self._work(reconcile, key))

    async def _free_worker(self, detach_seconds: float | None) -> None:
        """Wait for a worker to become free. After ``detach_seconds``, free one by detaching the oldest call from it."""
        self._worker_freed.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(detach_seconds):
                await self._worker_freed.wait()
        if not self._worker_freed.is_set():
            log.debug("%s: the reconcile is slow, continuing it in the background", self._attached.pop(0))

    async def _work(self, reconcile: Reconcile[K], key: K) -> None:
        """Process one key, and schedule it again if it asks for that or fails."""
        delay: float | None
        priority = Priority.TIMER
        _RELEASE_WORKER.set(functools.partial(self._release_worker, key))
        try:
            delay = await reconcile(key)
        except AgentWorldError as error:
            delay, priority = self._record_failure(key), self._busy[key]
            log.warning("%s: failed to reconcile: %s; retrying in %.1f s", key, error, delay)
        except Exception:
            # An unexpected error for one key must not stop the queue.
            delay, priority = self._record_failure(key), self._busy[key]
            log.exception("%s: failed to reconcile because of an unexpected error; retrying in %.1f s", key, delay)
        else:
            self.done += 1
            self._failures.pop(key, None)
        self._last_finished_at = self._clock()
        del self._busy[key]
        self._release_worker(key)
        if delay is not None:
            self.add(key, delay=delay, priority=priority)
        self._wake.set()  # the key may have become due while it was in progress

    def _release_worker(self, key: K) -> None:
        if key in self._attached:
            self._attached.remove(key)
            self._worker_freed.set()
            self._wake.set()

    async def _next(self) -> K:
        """Wait until a key is due and not in progress, then mark it as in progress and return it."""
        while True:
            now = self._clock()
            waiting = {key: due for key, due in self._due.items() if key not in self._busy}
            if self.is_editing:
                resyncs = [key for key in waiting if self._priorities[key] == Priority.RESYNC]
                waiting |= {key: waiting[key] + YIELD_SECONDS for key in resyncs}
            if ready := [key for key, due in waiting.items() if due <= now]:
                return self._take_fairly(ready)
            self._wake.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(waiting.values()) - now if waiting else None):
                    await self._wake.wait()

    def _take_fairly(self, ready: list[K]) -> K:
        """Take the key that has waited longest, counting its head start and the penalty of its group."""
        in_progress = Counter(self._group_of(key) for key in self._busy)

        def rank(key: K) -> float:
            return self._due[key] - self._priorities[key] + GROUP_PENALTY_SECONDS * in_progress[self._group_of(key)]

        chosen = min(ready, key=rank)
        del self._due[chosen]
        self._busy[chosen] = self._priorities.pop(chosen)
        return chosen

    def _record_failure(self, key: K) -> float:
        """Count a failure of the key, and return the backoff in seconds until its retry."""
        count = self._failures[key] = self._failures.get(key, 0) + 1
        self.failed += 1
        return backoff_delay(count, initial=self._base_delay, maximum=self._max_delay)
