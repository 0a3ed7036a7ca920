"""Tests of leader election per namespace: mutual exclusion, failover, and reporting a competing operator."""

import asyncio
import dataclasses
from contextlib import suppress
from typing import Any

import pytest

from agentworld_core.planning.topology import TRANSFER_TO
from agentworld_operator.controller import Controller, WorldKey
from agentworld_operator.errors import KubernetesError, NotLeading
from agentworld_operator.leadership import LEASE, TIMINGS, Leadership
from agentworld_operator.settings import Settings
from tests.unit.operator.fake_kube import FakeKube
from tests.unit.operator.harness import Harness, running
from tests.waiting import eventually

NAMESPACE = "default"
KEY = WorldKey(NAMESPACE, "aurora")
RETRY = TIMINGS.retry_period_ms / 1000


class Clock:
    """A clock that the test advances manually."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


class Operator:
    """One candidate for the Lease. It stands in for the controller and records the callbacks."""

    def __init__(self, kube: FakeKube, name: str, clock: Clock):
        self.needed = True
        self.led = 0
        self.others: list[str] = []
        self.leadership = Leadership(kube, name, self, clock=clock)
        self.leadership.join(NAMESPACE)

    def has_worlds(self, _namespace: str) -> bool:
        return self.needed

    def on_lease_acquired(self, _namespace: str) -> None:
        self.led += 1

    async def report_other_operator(self, _namespace: str, other: str) -> None:
        self.others.append(other)

    async def report_lease_failure(self, _namespace: str, _error: KubernetesError) -> None:
        pass

    async def turn(self) -> bool:
        """Try once to acquire or renew the Lease, and return whether this operator is the leader."""
        await self.leadership.sync_lease(NAMESPACE)
        return self.leads

    @property
    def leads(self) -> bool:
        return self.leadership.term(NAMESPACE) is not None


def two_operators() -> tuple[FakeKube, Clock, Operator, Operator]:
    kube, clock = FakeKube(), Clock()
    return kube, clock, Operator(kube, "one", clock), Operator(kube, "two", clock)


async def test_one_operator_leads_and_the_other_reports_the_leader() -> None:
    _, clock, one, other = two_operators()
    assert await one.turn()
    for _ in range(8):
        assert not await other.turn()
        clock.now += RETRY
        assert await one.turn()
    assert (one.led, other.led, one.others, other.others) == (1, 0, [], ["one"])
    assert (one.leadership.held, one.leadership.held_by_others) == (1, 0)
    assert (other.leadership.held, other.leadership.held_by_others) == (0, 1)


async def test_released_lease_is_taken_over_immediately_with_a_new_term() -> None:
    _, _, one, other = two_operators()
    await one.turn()
    first = one.leadership.term(NAMESPACE)
    assert not await other.turn()
    await one.leadership.release()
    assert not one.leads
    assert await other.turn()
    assert first is not None
    with pytest.raises(NotLeading):
        other.leadership.check(NAMESPACE, first)


async def test_failover_after_a_crash_waits_until_the_old_leader_has_timed_out() -> None:
    _, clock, one, other = two_operators()
    await one.turn()
    await other.turn()
    began = clock.now
    while not await other.turn():
        clock.now += 0.5
        assert not (one.leads and other.leads)
        assert clock.now - began < 60
    assert not one.leads
    assert not await one.turn()


async def test_lease_of_a_namespace_without_worlds_is_released() -> None:
    kube, _, one, other = two_operators()
    await one.turn()
    one.needed = False
    assert await one.leadership.sync_lease(NAMESPACE) is None
    assert kube.read("Lease", LEASE)["spec"]["holderIdentity"] == ""
    assert await other.turn()


async def test_terminating_namespace_needs_no_lease_for_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    kube, clock = FakeKube(), Clock()

    async def create(_obj: Any) -> Any:
        raise KubernetesError("unable to create new content in namespace default: it is being terminated", status=403)

    monkeypatch.setattr(kube, "create", create)
    only = Operator(kube, "one", clock)
    assert await only.turn()
    monkeypatch.undo()
    assert await Operator(kube, "two", clock).turn()
    assert not await only.turn(), "in a namespace that was made again the Lease counts"


async def test_next_pod_of_the_same_deployment_is_not_reported_as_another_operator() -> None:
    kube, clock = FakeKube(), Clock()
    one, other, third = (
        Operator(kube, f"operators/{name}", clock) for name in ("aw-5f6-abcde", "aw-7c8-fghij", "aw-two-7c8-klmno")
    )
    await one.turn()
    for _ in range(8):
        for waiting in (other, third):
            assert not await waiting.turn()
        clock.now += RETRY
        await one.turn()
    assert (other.others, other.leadership.held_by_others) == ([], 0)
    assert (third.others, third.leadership.held_by_others) == (["operators/aw-5f6-abcde"], 1)


class FreezingClock(Clock):
    """A clock that jumps a minute ahead at read number ``looks``, as if the process had been frozen."""

    def __init__(self, harness: Harness, looks: int):
        super().__init__()
        self.harness = harness
        self.looks = looks
        self.seen: list[int] | None = None

    def __call__(self) -> float:
        self.looks -= 1
        if self.looks == 0:
            self.now += 60
            self.seen = self.changes()
        return super().__call__()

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
    """Return a world with a pending revocation, key rotation and sequencer transfer."""
    harness = await running(4)
    harness.apply(
        "MembershipKey", "aurora-1", revoked=[{"keyId": harness.nodes.nodes["aurora-1"].active, "reason": "stolen"}]
    )
    harness.apply("MembershipKey", "aurora-2", generation=2)
    harness.kube.merge("World", "aurora", {"metadata": {"annotations": {TRANSFER_TO: "aurora-3"}}})
    return harness


@pytest.mark.slow
@pytest.mark.parametrize("begin", [new_world, world_with_pending_changes])
async def test_leader_frozen_at_any_point_of_a_reconcile_changes_nothing_afterwards(begin: Any) -> None:
    looks, passes = 0, 0
    while True:
        looks += 1
        harness = await begin()
        clock = FreezingClock(harness, 0)
        driver = Controller(harness.context, clock=clock)
        driver.leadership.join(NAMESPACE)
        driver._known_keys.add(KEY)
        await driver.leadership.sync_lease(NAMESPACE)
        clock.looks = looks
        await driver._reconcile(KEY)
        if clock.seen is None:
            break
        assert clock.changes() == clock.seen
        passes += 1
    assert passes > 10


@pytest.mark.slow
async def test_only_one_of_two_controllers_reconciles_and_the_other_takes_over() -> None:
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 1})
    drivers = [
        Controller(dataclasses.replace(harness.context, settings=settings))
        for settings in (Settings(own_name=name, poll_seconds=0.01, relist_seconds=0.05) for name in ("one", "two"))
    ]
    tasks = [asyncio.create_task(driver.run()) for driver in drivers]

    def is_ready() -> bool:
        harness.nodes.step()
        return harness.world.get("phase") == "Ready"

    try:
        await eventually(is_ready)
        first = next(index for index, driver in enumerate(drivers) if driver.worlds)
        assert drivers[1 - first].worlds == 0
        tasks[first].cancel()
        with suppress(asyncio.CancelledError):
            await tasks[first]
        await eventually(lambda: drivers[1 - first].worlds == 1, what="the other one going on")
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
