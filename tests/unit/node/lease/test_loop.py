"""The lease loop allows at most one holder however the store fails, and acquires a free lease without delay."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress

import pytest

from agentworld_core.errors import NotAvailable, StateMismatch
from agentworld_core.ordering.lease import LeaseRecord, LeaseTimings, LeaseWrite
from agentworld_node.lease.loop import LeaseLoop
from tests.memory_lease import MemoryLease

TIMINGS = LeaseTimings(duration_ms=3000, renew_deadline_ms=2000, retry_period_ms=500)
DURATION, DEADLINE, RETRY = 3.0, 2.0, 0.5


class RecordingLease:
    """An in-memory lease that records all writes."""

    def __init__(self) -> None:
        self.lease = MemoryLease()
        self.writes: list[tuple[float, LeaseRecord]] = []
        self.watched = True
        self.delivers_records = False
        self.candidates: list[Candidate] = []

    def store(self) -> Store:
        return Store(self)


class Store:
    """One node's client for the lease, which a test can make slow, broken or unresponsive."""

    def __init__(self, shelf: RecordingLease):
        self.shelf = shelf
        self._store = shelf.lease.store()
        self.before: Callable[[], Awaitable[None]] = self.at_once
        self.reads = 0
        self.watch_is_dead = False
        self._delivered: LeaseRecord | None = None
        self._requested_version = 0

    async def at_once(self) -> None:
        return

    async def broken(self) -> None:
        raise NotAvailable("gone")

    async def silent(self) -> None:
        await asyncio.sleep(3600)

    async def slow(self) -> None:
        await asyncio.sleep(RETRY / 2)

    async def read(self) -> LeaseRecord | None:
        self.reads += 1
        await self.before()
        record = await self._store.read()
        self._requested_version = self.shelf.lease.version
        return record

    async def write(self, wanted: LeaseWrite) -> LeaseRecord | None:
        await self.before()
        record = await self._store.write(wanted)
        if record is not None:
            self._requested_version = int(record.version)
            self.shelf.writes.append((asyncio.get_running_loop().time(), record))
        return record

    async def changed(self) -> None:
        await (self._store.changed() if self.shelf.watched else self.silent())
        if self.watch_is_dead:
            await self.silent()
        if self.shelf.delivers_records:
            self._delivered = self.shelf.lease.record

    def watched(self) -> LeaseRecord | None:
        if self._delivered is None or int(self._delivered.version) < self._requested_version:
            return None
        return self._delivered


class Candidate:
    """A node that competes for the lease, and records each view of it with the time."""

    def __init__(self, name: str, shelf: RecordingLease, *, timings: LeaseTimings = TIMINGS, on_demand: bool = False):
        self.name = name
        self.store = shelf.store()
        self.wanted = True
        self.floor = 0
        self.views: list[tuple[float, int, str | None]] = []
        self.loop = LeaseLoop(
            node_id=name,
            store=self.store,
            timings=timings,
            on_demand=on_demand,
            wanted=lambda: self.wanted,
            term_floor=lambda: self.floor,
        )
        self.loop.on_view(self.saw)
        self.task: asyncio.Task[None] | None = None

    def saw(self, term: int, holder: str | None) -> None:
        self.views.append((asyncio.get_running_loop().time(), term, holder))

    def start(self) -> Candidate:
        self.task = asyncio.create_task(self.loop.run())
        self.store.shelf.candidates.append(self)
        return self

    async def stop(self) -> None:
        if self.task is not None:
            self.task.cancel()
            with suppress(asyncio.CancelledError):
                await self.task


async def watch(candidates: list[Candidate], seconds: float) -> None:
    """Let time pass, and assert throughout that at most one candidate believes that it holds the lease."""
    end = asyncio.get_running_loop().time() + seconds
    while asyncio.get_running_loop().time() < end:
        holders = [one.name for one in candidates if one.loop.is_held]
        assert len(holders) <= 1, holders
        await asyncio.sleep(RETRY / 20)


def holder(candidates: list[Candidate]) -> Candidate | None:
    return next((one for one in candidates if one.loop.is_held), None)


@pytest.fixture
async def shelf() -> AsyncIterator[RecordingLease]:
    """Provide a lease. Afterwards, check that its terms never decreased, and that no two holders shared a term."""
    shelf = RecordingLease()
    yield shelf
    for candidate in shelf.candidates:
        await candidate.stop()
    terms = [(record.term, record.holder) for _, record in shelf.writes]
    assert [term for term, _ in terms] == sorted(term for term, _ in terms)
    owners: dict[int, str] = {}
    for term, name in terms:
        if name is not None:
            assert owners.setdefault(term, name) == name


async def test_a_single_candidate_acquires_and_renews_the_lease_in_one_term(shelf):
    one = Candidate("a", shelf).start()
    await watch([one], 20)
    assert one.views == [(one.views[0][0], 1, "a")]
    assert {record.term for _, record in shelf.writes} == {1}
    times = [time for time, _ in shelf.writes]
    assert max(later - earlier for earlier, later in itertools.pairwise(times)) < DEADLINE


async def test_exactly_one_of_many_candidates_wins(shelf):
    candidates = [Candidate(name, shelf).start() for name in "abcdef"]
    for one in candidates:
        one.store.before = one.store.slow
    await watch(candidates, 30)
    winner = holder(candidates)
    assert {one.loop.view for one in candidates} == {(1, winner.name)}


@pytest.mark.parametrize("trouble", ["broken", "silent"])
async def test_a_holder_cut_off_from_the_store_steps_down_before_another_acquires_the_lease(shelf, trouble):
    first, second = Candidate("a", shelf).start(), Candidate("b", shelf)
    await watch([first], 5)
    second.start()
    await watch([first, second], 5)
    first.store.before = getattr(first.store, trouble)
    await watch([first, second], 10)
    lost = next(time for time, _, name in first.views if name is None)
    taken = next(time for time, term, name in second.views if (term, name) == (2, "b"))
    last_renewal = max(time for time, record in shelf.writes if record.holder == "a")
    assert lost <= last_renewal + DEADLINE + 0.01
    assert lost < taken
    first.store.before = first.store.at_once
    await watch([first, second], 10)
    assert first.loop.view == (2, "b")


async def test_the_lease_has_no_holder_during_a_store_outage_and_one_afterwards(shelf):
    candidates = [Candidate(name, shelf).start() for name in "abc"]
    await watch(candidates, 5)
    for one in candidates:
        one.store.before = one.store.broken
    await watch(candidates, 10)
    assert holder(candidates) is None
    for one in candidates:
        one.store.before = one.store.at_once
    await watch(candidates, 10)
    assert holder(candidates) is not None


@pytest.mark.parametrize("speed", ["at_once", "slow"])
async def test_a_released_lease_is_acquired_before_it_would_expire(shelf, speed):
    candidates = [Candidate(name, shelf).start() for name in "ab"]
    await watch(candidates, 5)
    for one in candidates:
        one.store.before = getattr(one.store, speed)
    # Release during a renewal if the store is slow, and otherwise between two renewals.
    await watch(candidates, RETRY / 2 if speed == "slow" else 1.1)
    old = holder(candidates)
    before = asyncio.get_running_loop().time()
    await old.loop.release()
    assert not old.loop.is_held
    await watch(candidates, DURATION * 0.6)
    new = holder(candidates)
    assert new is not old
    taken = next(time for time, _, name in new.views if name == new.name)
    assert taken - before < DURATION / 2, "nobody waited for the lease to expire"


@pytest.mark.parametrize("speed", ["at_once", "slow"])
async def test_a_handover_goes_to_its_target_although_other_candidates_are_waiting(shelf, speed):
    candidates = {name: Candidate(name, shelf).start() for name in "abcdef"}
    everybody = list(candidates.values())
    await watch(everybody, 5)
    for one in everybody:
        one.store.before = getattr(one.store, speed)
    for named in "fbecda":
        old = holder(everybody)
        assert old is not None
        new = candidates[named]
        if new is old:
            continue
        before = asyncio.get_running_loop().time()
        term = await old.loop.hand_over(named)
        assert not old.loop.is_held
        assert await new.loop.accept_handover() == term == old.views[-1][1]
        assert asyncio.get_running_loop().time() - before < DURATION
        await watch(everybody, 1.3)
        assert holder(everybody) is new


async def test_a_handover_to_an_absent_node_leaves_the_lease_unheld_for_one_duration(shelf):
    candidates = [Candidate(name, shelf).start() for name in "ab"]
    await watch(candidates, 5)
    old = holder(candidates)
    await old.loop.hand_over("gone")
    await watch(candidates, DURATION * 0.9)
    assert holder(candidates) is None
    await watch(candidates, DURATION)
    assert holder(candidates) is not None


async def test_a_handover_that_cannot_be_written_keeps_the_current_holder(shelf, text_snapshot):
    one, other = Candidate("a", shelf).start(), Candidate("b", shelf)
    await watch([one], 2)
    one.store.before = one.store.broken
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(one.loop.hand_over("b"), 0.5)
    one.store.before = one.store.at_once
    await watch([one], RETRY * 3)
    assert one.loop.is_held
    with pytest.raises(StateMismatch) as caught:
        await other.loop.hand_over("c")
    assert caught.value.field == "holder"
    assert str(caught.value) == text_snapshot
    assert {record.holder for _, record in shelf.writes} == {"a"}


async def test_release_by_a_non_holder_reads_once_and_writes_nothing(shelf):
    first, second = Candidate("a", shelf).start(), Candidate("b", shelf)
    await watch([first], 2)
    writes = len(shelf.writes)
    await second.loop.release()
    assert second.store.reads == 1
    assert len(shelf.writes) == writes


async def test_an_unfit_holder_releases_the_lease_and_does_not_take_it_back(shelf):
    candidates = [Candidate(name, shelf).start() for name in "ab"]
    await watch(candidates, 5)
    old = holder(candidates)
    old.wanted = False
    await watch(candidates, 2)
    old.wanted = True
    await watch(candidates, 5)
    assert holder(candidates) is not old


async def test_a_holder_reacquires_the_lease_above_the_term_floor(shelf):
    one = Candidate("a", shelf).start()
    await watch([one], 2)
    one.floor = 41
    await watch([one], 2)
    assert one.loop.view == (42, "a")


async def test_pokes_trigger_an_immediate_read_and_are_rate_limited(shelf):
    holding, watching = Candidate("a", shelf).start(), Candidate("b", shelf)
    watching.wanted = False
    watching.start()
    await watch([holding, watching], 2)
    reads = watching.store.reads
    for _ in range(1000):
        watching.loop.poke()
        await asyncio.sleep(0.001)
    assert watching.store.reads - reads <= 25
    await holding.loop.release()
    watching.loop.poke()
    await asyncio.sleep(0.1)
    assert watching.loop.view == (1, None)


async def test_only_writes_by_other_nodes_trigger_an_immediate_read(shelf):
    holding, watching = Candidate("a", shelf).start(), Candidate("b", shelf)
    watching.wanted = False
    watching.start()
    await watch([holding, watching], 5)
    renewals = len(shelf.writes)
    read, own = watching.store.reads, holding.store.reads
    await watch([holding, watching], 5)
    renewals = len(shelf.writes) - renewals
    assert renewals <= watching.store.reads - read <= 2 * renewals + 1
    assert holding.store.reads - own <= renewals + 1
    before = asyncio.get_running_loop().time()
    await holding.loop.release()
    await asyncio.sleep(0.1)
    assert watching.views[-1][1:] == (1, None)
    assert watching.views[-1][0] - before < 0.1


@pytest.mark.parametrize("watched", [True, False])
async def test_an_expired_lease_is_acquired_one_duration_after_the_last_observed_renewal(shelf, watched):
    shelf.watched = watched
    first, second = Candidate("a", shelf).start(), Candidate("b", shelf)
    await watch([first], 1.2)
    second.start()
    await watch([first, second], 5)
    await first.stop()
    last = max(time for time, record in shelf.writes if record.holder == "a")
    await watch([second], DURATION + 2 * RETRY)
    taken = next(time for time, term, name in second.views if (term, name) == (2, "b"))
    assert DURATION <= taken - last <= DURATION + (0.06 if watched else RETRY + 0.06)


# The default timings, on a store whose watch delivers the records, as on Kubernetes.

DEFAULTS = LeaseTimings()


@pytest.fixture
async def pair(shelf: RecordingLease) -> tuple[RecordingLease, Candidate, Candidate]:
    """A lease, its holder and a follower, just after a renewal."""
    shelf.delivers_records = True
    holding = Candidate("a", shelf, timings=DEFAULTS).start()
    await asyncio.sleep(1)
    following = Candidate("b", shelf, timings=DEFAULTS).start()
    await asyncio.sleep(7.5)
    return shelf, holding, following


Pair = tuple[RecordingLease, Candidate, Candidate]


async def test_a_watched_lease_costs_one_write_in_two_retry_periods_and_no_reads(pair):
    shelf, holding, following = pair
    reads, writes = (holding.store.reads, following.store.reads), len(shelf.writes)
    await asyncio.sleep(60)
    assert (holding.store.reads, following.store.reads) == reads
    assert len(shelf.writes) - writes == 15
    assert [view[1:] for view in holding.views] == [view[1:] for view in following.views] == [(1, "a")]


@pytest.mark.parametrize(("watch_is_dead", "lateness"), [(False, 0.06), (True, 1.06)])
async def test_a_follower_takes_over_one_duration_after_the_last_renewal(pair, watch_is_dead, lateness):
    shelf, holding, following = pair
    following.store.watch_is_dead = watch_is_dead
    await asyncio.sleep(4)
    await holding.stop()
    last = shelf.writes[-1][0]
    await asyncio.sleep(20)
    taken = next(time for time, _, name in following.views if name == "b")
    assert 15 <= taken - last <= 15 + lateness


async def test_nodes_whose_watches_die_silently_poll_and_keep_their_view(pair):
    _, holding, following = pair
    holding.store.watch_is_dead = following.store.watch_is_dead = True
    await asyncio.sleep(60)
    assert [view[1:] for view in holding.views] == [view[1:] for view in following.views] == [(1, "a")]


@pytest.mark.parametrize("watch_is_dead", [False, True])
async def test_a_holder_never_overwrites_a_write_that_it_has_not_seen(pair, watch_is_dead):
    shelf, holding, _ = pair
    holding.store.watch_is_dead = watch_is_dead
    edited = shelf.lease.write(
        LeaseWrite(holder="c", term=2, duration_ms=15_000, expected_version=str(shelf.lease.version))
    )
    await asyncio.sleep(4 if watch_is_dead else 2)
    assert (holding.loop.is_held, holding.loop.view, shelf.lease.record) == (False, (2, "c"), edited)


async def test_a_holder_keeps_the_lease_if_one_request_hangs(pair):
    _, holding, _ = pair
    holding.store.before = holding.store.silent
    await asyncio.sleep(4)
    holding.store.before = holding.store.at_once
    await asyncio.sleep(20)
    assert [view[1:] for view in holding.views] == [(1, "a")]


async def test_a_poke_reads_the_store_although_the_watch_works(pair):
    _, _, following = pair
    reads = following.store.reads
    following.loop.poke()
    await asyncio.sleep(10)
    assert following.store.reads == reads + 1


async def test_an_on_demand_lease_is_read_only_while_it_is_wanted_or_held(shelf):
    one = Candidate("a", shelf, on_demand=True)
    one.wanted = False
    one.start()
    await asyncio.sleep(20)
    assert one.store.reads == 1
    # A coordinator acquires the lease and disappears. The duration counts from the poke, and not from the demand.
    shelf.lease.write(LeaseWrite(holder="operator", term=1, duration_ms=3000, expected_version=None))
    one.loop.poke()
    await asyncio.sleep(20)
    assert one.store.reads == 2
    one.wanted = True
    await asyncio.sleep(2 * RETRY)
    assert one.loop.view == (2, "a")
    one.wanted = False
    await asyncio.sleep(2 * RETRY)
    reads = one.store.reads
    await asyncio.sleep(20)
    assert (one.store.reads, shelf.writes[-1][1].holder) == (reads, None)
