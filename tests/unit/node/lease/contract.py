"""The contract of a lease store, as checks that the tests of each implementation run."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from agentworld_core.errors import NotAvailable
from agentworld_core.ordering.lease import LeaseRecord, LeaseTimings, LeaseWrite
from agentworld_node.lease.interface import LeaseStore
from agentworld_node.lease.loop import LeaseLoop
from tests.unit.node.running import PATIENCE
from tests.waiting import eventually

DURATION_MS = 15_000
TIMINGS = LeaseTimings(duration_ms=60_000, renew_deadline_ms=45_000, retry_period_ms=300)
"""Long enough that the lease never expires during a test, even on a busy machine."""
QUIET_SECONDS = 0.5
"""If a store reports no change for this long, we assume that it has none to report."""


@dataclasses.dataclass(frozen=True)
class LeaseLocation:
    """The location of a lease that has never been held. Each call of ``store`` returns a client for another node."""

    store: Callable[[], LeaseStore]
    cut_off: Callable[[], None]
    """Make the location unreachable for all clients."""


Check = Callable[[LeaseLocation], Awaitable[None]]


def wanted(holder: str | None, term: int, after: LeaseRecord | None, *, duration_ms: int = DURATION_MS) -> LeaseWrite:
    """Return a write that replaces the record ``after``, or creates the first record if that is None."""
    version = None if after is None else after.version
    return LeaseWrite(holder=holder, term=term, duration_ms=duration_ms, expected_version=version)


async def written(store: LeaseStore, holder: str | None, term: int) -> LeaseRecord:
    """Read the lease, replace it, and return the new record. The write must succeed."""
    record = await store.write(wanted(holder, term, await store.read()))
    assert record is not None
    return record


async def an_absent_lease_is_read_as_none(place: LeaseLocation) -> None:
    assert await place.store().read() is None


async def only_the_first_write_succeeds_without_an_expected_version(place: LeaseLocation) -> None:
    one, other = place.store(), place.store()
    assert await other.write(dataclasses.replace(wanted("b", 1, None), expected_version="1")) is None
    first = await one.write(wanted("a", 1, None))
    assert first is not None
    assert await one.write(wanted("a", 2, None)) is None
    assert await other.write(wanted("b", 2, None)) is None
    assert await other.read() == first


async def a_write_is_visible_to_all_clients(place: LeaseLocation) -> None:
    one, other = place.store(), place.store()
    taken = await one.write(wanted("a", 3, await one.read()))
    assert taken is not None
    assert (taken.holder, taken.term, taken.duration_ms) == ("a", 3, DURATION_MS)
    assert await one.read() == await other.read() == taken
    shorter = await other.write(wanted("b", 4, taken, duration_ms=1000))
    assert shorter is not None
    assert (shorter.holder, shorter.term, shorter.duration_ms) == ("b", 4, 1000)
    assert await one.read() == shorter


async def a_released_lease_has_no_holder_and_keeps_its_term(place: LeaseLocation) -> None:
    one = place.store()
    await written(one, "a", 7)
    released = await written(one, None, 7)
    assert (released.holder, released.term) == (None, 7)
    assert await place.store().read() == released


async def every_write_changes_the_version(place: LeaseLocation) -> None:
    one = place.store()
    versions = [(await written(one, "a", 1)).version for _ in range(5)]
    assert len(set(versions)) == 5


async def a_write_that_expects_an_older_version_is_refused(place: LeaseLocation) -> None:
    one, other = place.store(), place.store()
    first = await written(one, "a", 1)
    assert await other.read() == first
    second = await written(one, "a", 1)
    assert await other.write(wanted("b", 2, first)) is None
    assert await one.write(wanted("a", 2, first)) is None
    assert await other.read() == second


async def a_lower_term_is_refused(place: LeaseLocation) -> None:
    one, other = place.store(), place.store()
    taken = await written(one, "a", 5)
    assert await other.read() == taken
    assert await other.write(wanted("b", 4, taken)) is None
    assert await one.write(wanted(None, 4, taken)) is None
    assert await one.read() == taken


async def exactly_one_of_twenty_concurrent_writes_succeeds(place: LeaseLocation) -> None:
    stores = {f"v{number}": place.store() for number in range(20)}
    records = await asyncio.gather(*(store.read() for store in stores.values()))
    wishes = [wanted(name, 1, record) for name, record in zip(stores, records, strict=True)]
    outcomes = await asyncio.gather(
        *(store.write(wish) for store, wish in zip(stores.values(), wishes, strict=True)),
    )
    won = [outcome for outcome in outcomes if outcome is not None]
    assert len(won) == 1
    assert await place.store().read() == won[0]


async def a_watcher_is_notified_only_of_writes(place: LeaseLocation) -> None:
    one, watching = place.store(), place.store()
    await written(one, "a", 1)
    async with asyncio.timeout(PATIENCE):
        await watching.changed()  # the first call reports the current record
    for term in range(2, 4):
        told = await _start_blocked_watch(watching)
        record = await written(one, "a", term)
        async with asyncio.timeout(PATIENCE):
            await told
        assert await watching.read() == record
    told = await _start_blocked_watch(watching)
    told.cancel()
    with pytest.raises(asyncio.CancelledError):
        await told


async def _start_blocked_watch(store: LeaseStore) -> asyncio.Task[None]:
    """Return a task that is blocked in ``changed``, after draining repeated notifications of earlier writes."""
    for _ in range(3):
        told = asyncio.create_task(store.changed())
        await asyncio.wait({told}, timeout=QUIET_SECONDS)
        if not told.done():
            return told
        await told
    raise AssertionError("it tells of changes although nobody writes")


async def an_unreachable_store_raises_not_available(place: LeaseLocation) -> None:
    one = place.store()
    record = await written(one, "a", 1)
    place.cut_off()
    for store in (one, place.store()):
        with pytest.raises(NotAvailable):
            await store.read()
    with pytest.raises(NotAvailable):
        await one.write(wanted("a", 1, record))


async def one_of_three_candidates_holds_the_lease_and_another_after_a_release(place: LeaseLocation) -> None:
    loops = [
        LeaseLoop(node_id=name, store=place.store(), timings=TIMINGS, wanted=lambda: True, term_floor=lambda: 0)
        for name in ("v0", "v1", "v2")
    ]

    def holder_all_know() -> LeaseLoop | None:
        holding = [loop for loop in loops if loop.is_held]
        assert len(holding) <= 1
        return holding[0] if holding and len({loop.view for loop in loops}) == 1 else None

    tasks = [asyncio.create_task(loop.run()) for loop in loops]
    try:
        first = await eventually(holder_all_know, what="a holder")
        assert first.view[0] == 1
        await first.release()
        assert not first.is_held
        second = await eventually(holder_all_know, what="another holder")
        assert second is not first
        assert second.view[0] == 2
    finally:
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


COMMON_CHECKS: tuple[Check, ...] = (
    a_write_is_visible_to_all_clients,
    a_released_lease_has_no_holder_and_keeps_its_term,
    every_write_changes_the_version,
    a_write_that_expects_an_older_version_is_refused,
    a_lower_term_is_refused,
    exactly_one_of_twenty_concurrent_writes_succeeds,
    a_watcher_is_notified_only_of_writes,
    one_of_three_candidates_holds_the_lease_and_another_after_a_release,
)
CREATION_CHECKS: tuple[Check, ...] = (
    an_absent_lease_is_read_as_none,
    only_the_first_write_succeeds_without_an_expected_version,
)
"""These do not apply to Kubernetes, where the operator creates the Lease and nodes are not allowed to."""
OUTAGE_CHECKS: tuple[Check, ...] = (an_unreachable_store_raises_not_available,)
"""These do not apply to the in-memory store, which exists as long as the nodes do."""
