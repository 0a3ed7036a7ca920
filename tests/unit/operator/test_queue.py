"""Tests that the work queue coalesces keys, never processes a key concurrently, and never loses a change."""

import asyncio
import functools
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from agentworld_core.errors import Busy
from agentworld_operator.queue import YIELD_SECONDS, Priority, Reconcile, WorkQueue
from tests.waiting import eventually


class Clock:
    """A clock that the test advances manually. The queue's real waits are then either zero or endless."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


@contextmanager
def working(queue: WorkQueue[str], reconcile: Reconcile[str], *, workers: int = 4) -> Iterator[None]:
    task = asyncio.get_running_loop().create_task(queue.run(reconcile, workers=workers))
    try:
        yield
    finally:
        task.cancel()


until = functools.partial(eventually, seconds=120, pause=0)
"""Poll once per iteration of the event loop."""


async def test_key_added_repeatedly_is_processed_once():
    seen: list[str] = []

    async def reconcile(key: str) -> float | None:
        seen.append(key)
        return None

    queue: WorkQueue[str] = WorkQueue(clock=Clock())
    for key in ("a", "b", "a", "a"):
        queue.add(key)
    with working(queue, reconcile):
        await until(lambda: queue.done == 2)
    assert seen == ["a", "b"]
    assert queue.depth() == 0


async def test_key_added_while_in_progress_is_processed_afterwards_and_not_concurrently():
    gate, running, most, count = asyncio.Event(), 0, 0, 0

    async def reconcile(_key: str) -> float | None:
        nonlocal running, most, count
        running += 1
        count += 1
        most = max(most, running)
        await gate.wait()
        running -= 1
        return None

    queue: WorkQueue[str] = WorkQueue(clock=Clock())
    queue.add("a")
    with working(queue, reconcile):
        await until(lambda: count == 1)
        queue.add("a")
        queue.add("a")
        gate.set()
        await until(lambda: queue.done == 2)
    assert (count, most) == (2, 1)


async def test_different_keys_are_processed_concurrently():
    started: list[str] = []
    gate = asyncio.Event()

    async def reconcile(key: str) -> float | None:
        started.append(key)
        await gate.wait()
        return None

    queue: WorkQueue[str] = WorkQueue(clock=Clock())
    queue.add("a")
    queue.add("b")
    with working(queue, reconcile):
        await until(lambda: sorted(started) == ["a", "b"])
        gate.set()


async def test_failures_back_off_and_a_success_resets_the_backoff(caplog):
    clock, attempts = Clock(), 0

    async def reconcile(key: str) -> float | None:
        nonlocal attempts
        if key == "nudge":  # Only wakes the workers, so that they read the test's clock again.
            return None
        attempts += 1
        if attempts not in (4, 6):
            raise Busy("not now") if attempts > 1 else RuntimeError("a bug")
        return None

    queue: WorkQueue[str] = WorkQueue(clock=clock, base_delay=10, max_delay=15)
    queue.add("a")
    with working(queue, reconcile):
        await until(lambda: queue.failed == 1)
        for delay, expected in ((9.9, 1), (0.2, 2), (14.9, 2), (0.2, 3), (15.1, 4)):
            clock.now += delay
            before = queue.done
            queue.add("nudge")
            await until(partial(lambda before: queue.done > before, before))
            await until(partial(lambda expected: attempts >= expected, expected))
            assert attempts == expected
        queue.add("a")
        await until(lambda: attempts == 5)
        clock.now += 10.1
        queue.add("nudge")
        await until(lambda: attempts == 6)
    assert "a bug" in caplog.text


async def test_earliest_delay_wins_and_a_requested_requeue_is_honored():
    clock, seen = Clock(), 0

    async def reconcile(_key: str) -> float | None:
        nonlocal seen
        seen += 1
        return 50 if seen == 1 else None

    queue: WorkQueue[str] = WorkQueue(clock=clock)
    queue.add("a", delay=60)
    queue.add("a", delay=5)
    queue.add("a", delay=600)
    clock.now += 6
    queue.add("b", delay=5_000)
    assert queue.age() == pytest.approx(1)
    assert queue.depth() == 1
    with working(queue, reconcile):
        await until(lambda: queue.done == 1)
        clock.now += 51
        queue.add("nudge")
        await until(lambda: seen >= 2)


async def test_stall_time_counts_from_the_last_completed_key_and_not_from_the_oldest():
    clock, goes_on = Clock(), asyncio.Event()

    async def reconcile(key: str) -> None:
        clock.now += 100
        if key == "c":
            await goes_on.wait()

    queue: WorkQueue[str] = WorkQueue(clock=clock)
    for key in "abcd":
        queue.add(key)
    with working(queue, reconcile, workers=1):
        await until(lambda: queue.done == 2)
        await until(lambda: clock.now == 400)
        assert (queue.age(), queue.stalled()) == (300, 100)
        clock.now += 500
        assert queue.stalled() == 600


async def test_hanging_key_counts_as_stalled_only_once_it_is_added_again():
    clock, begun = Clock(), asyncio.Event()

    async def reconcile(_key: str) -> None:
        begun.set()
        await asyncio.Event().wait()

    queue: WorkQueue[str] = WorkQueue(clock=clock)
    queue.add("a")
    with working(queue, reconcile):
        await begun.wait()
        clock.now += 1_000
        assert queue.stalled() == 0
        queue.add("a")
        clock.now += 200
        queue.add("a")
        assert (queue.age(), queue.stalled()) == (200, 200)


async def test_a_free_worker_goes_to_the_group_with_the_fewest_keys_in_progress():
    started: list[str] = []

    async def reconcile(key: str) -> None:
        started.append(key)
        await asyncio.Event().wait()

    queue: WorkQueue[str] = WorkQueue(clock=Clock(), group_of=lambda key: key[0])
    for key in ("a1", "a2", "a3", "b1", "b2", "c1"):
        queue.add(key)
    with working(queue, reconcile):
        await until(lambda: len(started) == 4)
    assert started == ["a1", "b1", "c1", "a2"]


async def test_urgent_key_goes_first_but_a_long_wait_makes_up_for_any_priority():
    seen: list[str] = []

    async def reconcile(key: str) -> None:
        seen.append(key)

    clock = Clock()
    queue: WorkQueue[str] = WorkQueue(clock=clock)
    queue.add("starving", priority=Priority.RESYNC)
    clock.now += Priority.REVOCATION + 1
    for priority in Priority:
        queue.add(priority.name, priority=priority)
    queue.add("EDIT", priority=Priority.RESYNC)
    with working(queue, reconcile, workers=1):
        await until(lambda: queue.done == 6)
    assert seen == ["starving", "REVOCATION", "EDIT", "CHANGE", "TIMER", "RESYNC"]


async def test_a_resync_leaves_the_event_loop_to_an_edit_but_not_forever():
    started: dict[str, float] = {}
    clock = asyncio.get_running_loop().time

    async def reconcile(key: str) -> None:
        started[key] = clock()
        await asyncio.sleep(100 if key == "endless edit" else 1)

    queue: WorkQueue[str] = WorkQueue(clock=clock)
    with working(queue, reconcile):
        for edit, expected in (("edit", 1), ("endless edit", YIELD_SECONDS)):
            queue.add("resync", priority=Priority.RESYNC)
            queue.add(edit, priority=Priority.EDIT)
            await asyncio.sleep(50)
            assert started["resync"] - started[edit] == pytest.approx(expected, abs=0.1)
