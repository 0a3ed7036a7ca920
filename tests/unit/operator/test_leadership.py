"""Tests of leader election and of the claims of namespaces: mutual exclusion, failover, and cost."""

import asyncio
import contextlib
import random
from typing import Any

import pytest

from agentworld_control.operator_lease import LEASE
from agentworld_core.planning.topology import TRANSFER_TO
from agentworld_operator.errors import LASTING_REJECTIONS, KubernetesError, NotLeading
from agentworld_operator.kept_lease import RETRY_SECONDS, KeptLease
from agentworld_operator.leadership import Leadership
from agentworld_operator.queue import Priority
from agentworld_operator.resources.given_metadata import NOTHING_GIVEN
from agentworld_operator.settings import Settings
from tests.effort import few_of
from tests.unit.operator.fake_kube import FakeKube
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.operating import KEY, create_controller, let_election_lapse, operating, reconciled
from tests.waiting import eventually

pytestmark = pytest.mark.quick


NAMESPACE = "default"


class Clock:
    """A clock that the test advances manually."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


class Operator:
    """One replica. It stands in for the controller and records the callbacks."""

    def __init__(self, kube: FakeKube, name: str, clock: Clock):
        self.kube = kube
        self.needed = True
        self.others: list[str] = []
        self.leadership = Leadership(kube, Settings(own_namespace="system", own_name=name), self, clock=clock)

    def has_worlds(self, _namespace: str) -> bool:
        return self.needed

    def on_leading(self, _namespace: str | None) -> None:
        pass

    async def report_other_operator(self, _namespace: str, other: str) -> None:
        self.others.append(other)

    async def report_lease_failure(self, _namespace: str, _error: KubernetesError) -> None:
        pass

    async def turn(self, *, watches: bool = True) -> bool:
        """Run the periodic work once, and return whether this operator has claimed the namespace."""
        await self.leadership.election.sync()
        if watches and (lease := self.kube.objects.get(("Lease", NAMESPACE, LEASE))):
            self.leadership.on_lease_event(lease)
        await self.leadership.claim(NAMESPACE)
        await self.leadership.sync_lease(NAMESPACE)
        return self.leadership.term(NAMESPACE) is not None

    async def prepare_write(self) -> bool:
        """Renew the namespace's Lease as a reconcile does, and return whether that has succeeded."""
        if (term := self.leadership.term(NAMESPACE)) is None:
            return False
        try:
            async with self.leadership.holding(NAMESPACE, term):
                return True
        except NotLeading:
            return False

    @property
    def may_write(self) -> bool:
        """Whether the fence of a reconcile would let a write pass."""
        if (term := self.leadership.term(NAMESPACE)) is None:
            return False
        try:
            self.leadership.check_held(NAMESPACE, term)
        except NotLeading:
            return False
        return True


class UnelectedOperator:
    """An operator without an election, which renews the Lease of the namespace all the time."""

    def __init__(self, kube: FakeKube, name: str, clock: Clock):
        self.lease = KeptLease(kube, NAMESPACE, LEASE, identity=f"system/{name}", clock=clock, given=NOTHING_GIVEN)

    async def turn(self, *, wanted: bool = True, **_: bool) -> bool:
        await self.lease.read()
        await self.lease.advance(wanted=wanted)
        return self.may_write

    prepare_write = turn

    @property
    def may_write(self) -> bool:
        return self.lease.is_held


def operators(*names: str) -> tuple[Any, ...]:
    """Return a cluster, a clock and an operator for each pod name. A name with ``unelected`` in it has no election."""
    kube, clock = FakeKube(), Clock()
    return kube, clock, *((UnelectedOperator if "unelected" in name else Operator)(kube, name, clock) for name in names)


async def seconds_until_it_leads(operator: Any, clock: Clock) -> float:
    began = clock.now
    while not await operator.turn():
        clock.now += RETRY_SECONDS
        assert clock.now - began < 120
    return clock.now - began


async def test_a_quiet_namespace_costs_no_requests():
    kube, clock, one = operators("aw-1-a")
    assert await one.turn()
    kube.writes.clear()
    kube.reads.clear()
    for _ in range(15):
        clock.now += RETRY_SECONDS
        assert await one.turn()
    assert (kube.writes, kube.reads) == ([f"patch Lease {one.leadership.election.lease.name}"] * 15, {})
    assert not one.may_write
    assert (await one.prepare_write(), one.may_write, kube.writes[15:]) == (True, True, [f"patch Lease {LEASE}"])


async def test_an_idle_installation_keeps_its_namespace_and_the_other_one_reports_it():
    _, clock, one, other = operators("one-1-a", "two-1-a")
    assert await one.turn()
    for _ in range(60):
        assert not await other.turn()
        clock.now += RETRY_SECONDS
        assert await one.turn()
    assert (one.others, other.others) == ([], ["system/one-1-a"])
    assert (one.leadership.held, one.leadership.held_by_others) == (1, 0)
    assert (other.leadership.held, other.leadership.held_by_others) == (0, 1)
    assert 20 <= await seconds_until_it_leads(other, clock) <= 44, "after the first one is uninstalled"
    assert not await one.turn()


@pytest.mark.parametrize(("is_clean", "seconds"), [(True, 0), (False, 20)])
async def test_the_standby_takes_over_all_namespaces_as_soon_as_it_is_elected(is_clean, seconds):
    _, clock, one, standby = operators("aw-1-a", "aw-2-b")
    await one.turn()
    first = one.leadership.term(NAMESPACE)
    assert not await standby.turn()
    if is_clean:
        await one.leadership.election.release()
    assert await seconds_until_it_leads(standby, clock) == seconds
    assert (one.may_write, standby.may_write, standby.others) == (False, True, [])
    with pytest.raises(NotLeading):
        standby.leadership.check_claimed(NAMESPACE, first)


async def test_an_upgrade_from_the_last_release_and_a_rollback_need_no_help():
    _, clock, old, new, restored = operators("aw-unelected-a", "aw-2-b", "aw-unelected-c")
    for _ in range(10):
        assert (await old.turn(), await new.turn()) == (True, False)
        clock.now += RETRY_SECONDS
    await old.turn(wanted=False)
    assert (await new.turn(), new.others) == (True, [])
    assert await seconds_until_it_leads(restored, clock) == 20
    await new.leadership.election.sync()
    assert not await new.prepare_write(), "although its watch has not told it"


async def test_replicas_without_permission_for_their_election_keep_the_lease_of_the_namespace_renewed():
    kube, clock, one, standby = operators("aw-1-a", "aw-1-b")
    kube.forbidden = [f"create Lease {one.leadership.election.lease.name}"]
    for _ in range(LASTING_REJECTIONS - 1):
        assert (await one.turn(), await standby.turn()) == (False, False), "the API server may be starting"
    for _ in range(20):
        assert (await one.turn(), await standby.turn(), one.may_write) == (True, False, True)
        clock.now += RETRY_SECONDS
    assert not kube.read("Lease", LEASE)["metadata"].get("annotations"), "the kubectl plugin must judge this Lease"
    await one.leadership.release()
    assert (await standby.turn(), standby.others) == (True, [])


@pytest.mark.parametrize("seed", few_of(range(20)))
async def test_no_two_operators_may_write_at_once_whichever_are_frozen_or_miss_events(seed):
    _, clock, *all_operators = operators("aw-1-a", "aw-1-b", "other-1-a", "aw-unelected-a")
    rng, writers, awake = random.Random(seed), set(), all_operators
    for step in range(1500):
        if step % 40 == 0:
            awake = rng.sample(all_operators, rng.randint(1, 3))
        operator = rng.choice(awake)
        await (operator.prepare_write() if rng.random() < 0.3 else operator.turn(watches=rng.random() < 0.7))
        allowed = [index for index, candidate in enumerate(all_operators) if candidate.may_write]
        assert len(allowed) <= 1
        writers.update(allowed)
        clock.now += rng.uniform(0, 2)
    assert len(writers) >= 3


async def test_lease_of_a_namespace_without_worlds_is_released():
    kube, _, one, other = operators("one-1-a", "two-1-a")
    await one.turn()
    one.needed = False
    assert await one.leadership.sync_lease(NAMESPACE) is None
    assert kube.read("Lease", LEASE)["spec"]["holderIdentity"] == ""
    assert await other.turn()


async def test_a_deleted_lease_is_created_again_in_a_new_term():
    kube, clock, one = operators("aw-1-a")
    await one.turn()
    first = one.leadership.term(NAMESPACE)
    kube.remove("Lease", LEASE)
    clock.now += RETRY_SECONDS
    assert not await one.prepare_write()
    assert (await one.turn(), one.may_write, one.leadership.term(NAMESPACE) > first) == (True, True, True)


async def test_terminating_namespace_needs_no_lease_for_cleanup(monkeypatch):
    kube, _, only, other = operators("one-1-a", "two-1-a")
    await only.leadership.election.sync()

    async def create(_obj: Any) -> Any:
        raise KubernetesError("unable to create new content in namespace default: it is being terminated", status=403)

    monkeypatch.setattr(kube, "create", create)
    assert (await only.turn(), await only.prepare_write()) == (True, True)
    monkeypatch.undo()
    assert await other.turn()
    assert not await only.turn(), "in a namespace that was made again the Lease counts"


class Freeze:
    """Makes a Lease expire at its reading number ``looks`` of the clock, as if the process had been frozen there."""

    def __init__(self, harness: Harness, lease: KeptLease, looks: int):
        self.harness = harness
        self.looks = looks
        self.seen: list[int] | None = None
        self._now_ms = lease.now_ms
        lease.now_ms = self.now_ms

    def now_ms(self) -> int:
        self.looks -= 1
        if self.looks == 0:
            self.seen = self.changes()
        return self._now_ms() + (60_000 if self.looks <= 0 else 0)

    def changes(self) -> list[int]:
        """Return the numbers of API writes, of commands sent to nodes, and of revocations that the nodes hold."""
        nodes = self.harness.nodes
        sent = [*nodes.submitted, *nodes.transfer_recipients, *nodes.commands]
        return [len(self.harness.kube.writes), len(sent), sum(len(node.revoked) for node in nodes.nodes.values())]


async def new_world() -> Harness:
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 2})
    return harness


async def world_with_pending_changes() -> Harness:
    """Return a world with a pending revocation, key rotation and leader transfer."""
    harness = await running(4)
    harness.apply(
        "MembershipKey", "aurora-1", revoked=[{"keyId": harness.nodes.nodes["aurora-1"].active, "reason": "stolen"}]
    )
    harness.apply("MembershipKey", "aurora-2", generation=2)
    harness.kube.merge("World", "aurora", {"metadata": {"annotations": {TRANSFER_TO: "aurora-3"}}})
    return harness


@pytest.mark.slow
@pytest.mark.parametrize("begin", [new_world, world_with_pending_changes])
@pytest.mark.parametrize("expiring", ["election", "namespace"])
async def test_leader_frozen_at_any_point_of_a_reconcile_changes_nothing_afterwards(begin, expiring):
    # Each write reads the election's clock twice. A namespace's Lease that expires before the reconcile is renewed.
    for looks in range(1, 1000, 2) if expiring == "election" else range(3, 1000):
        harness = await begin()
        operator = create_controller(harness)
        scope, leadership = operator.scopes[None], operator.leadership
        await scope.relist()
        await scope.stop_informers()
        await leadership.election.sync()
        await leadership.claim(NAMESPACE)
        lease = leadership.election.lease if expiring == "election" else leadership._claims[NAMESPACE].lease
        freeze = Freeze(harness, lease, looks)
        operator.queue._busy[KEY] = Priority.EDIT
        await operator.reconcile(KEY)
        await scope.stop_informers()
        if freeze.seen is None:
            break
        assert freeze.changes() == freeze.seen
    assert looks > 12


@pytest.mark.slow
async def test_only_one_of_two_controllers_reconciles_and_the_other_takes_over():
    harness = await running(1)
    async with contextlib.AsyncExitStack() as first_running:
        first = await first_running.enter_async_context(operating(harness, own_name="aw-1-a"))
        await reconciled(first)
        async with operating(harness, own_name="aw-1-b") as second:
            await asyncio.sleep(60)
            assert (len(first.outcomes), len(second.outcomes), second.poller.polls) == (1, 0, 0)
            await first_running.aclose()
            await eventually(lambda: second.outcomes, seconds=5, what="the other one going on")
    assert harness.kube.read("Lease", LEASE)["spec"]["holderIdentity"] == "operators/aw-1-b"


async def test_a_late_renewal_only_postpones_the_work_that_is_due():
    harness = await running(1)
    async with operating(harness, relist_seconds=3600) as operator:
        await reconciled(operator)
        done = operator.queue.done
        await let_election_lapse(harness, operator)
        del harness.kube.patch
        await asyncio.sleep(30)
        assert (operator.queue.done, len(operator.outcomes)) == (done, 1)
