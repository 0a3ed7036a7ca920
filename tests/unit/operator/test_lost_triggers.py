"""Tests that work which is due is not forgotten when a Lease, a watch or the API server is slow or fails briefly."""

import asyncio
import contextlib
import copy
from typing import Any

import pytest

from agentworld_control.operator_lease import LEASE
from agentworld_operator import controller
from agentworld_operator.errors import KubernetesError
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.resources.objects import MANAGER, WORLD_UID
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.operating import KEY, let_election_lapse, operating, reconciled
from tests.unit.operator.test_fleet import put_observed
from tests.waiting import eventually

pytestmark = pytest.mark.quick


def delay(harness: Harness, method: str, seconds: float) -> None:
    """Make each call of one method of the API server take this long."""
    send = getattr(harness.kube, method)

    async def send_slowly(*arguments: Any) -> Any:
        await asyncio.sleep(seconds)
        return await send(*arguments)

    setattr(harness.kube, method, send_slowly)


async def test_all_worlds_of_a_namespace_start_when_the_first_one_has_claimed_it(order):
    harness = Harness()
    delay(harness, "create", 0.05)
    for name in ("one", "two", "three"):
        harness.kube.put(manifest("World", name, {}))
    async with operating(harness):
        await eventually(lambda: {*order} == {"one", "two", "three"}, seconds=2)


async def test_the_polls_continue_after_the_lease_of_the_namespace_was_deleted():
    harness = await running(1)
    async with operating(harness) as operator:
        await reconciled(operator)
        harness.kube.remove("Lease", LEASE)
        await asyncio.sleep(30)
        assert (len(operator.outcomes), operator.poller.polls > 0) == (1, True)


async def test_an_edit_during_a_renewal_that_succeeds_late_is_applied(order):
    harness = Harness()
    harness.apply("World", "aurora")
    async with operating(harness, relist_seconds=3600) as operator:
        await reconciled(operator)
        delay(harness, "patch", 6)
        await eventually(lambda: operator.leadership.election.term is None, pause=0.1)
        del harness.kube.patch
        order.clear()
        harness.apply("World", "aurora", hibernated=True)
        await eventually(lambda: order, seconds=10)


async def test_a_takeover_during_a_late_renewal_is_noticed_afterwards():
    harness = await running(1)
    async with operating(harness, relist_seconds=3600) as operator:
        await reconciled(operator)
        await let_election_lapse(harness, operator)
        harness.kube.merge("Lease", LEASE, {"spec": {"holderIdentity": "other/aw-1-a", "leaseTransitions": 1}})
        await asyncio.sleep(1)
        del harness.kube.patch
        await asyncio.sleep(10)
        assert (operator.leadership.election.term, operator.leadership.held) == (1, 0)


async def test_a_deployment_continues_after_a_late_renewal(monkeypatch):
    harness, steps = await running(1), []

    async def deploy(*_: Any, **__: Any) -> float:
        steps.append("step")
        return 1.0

    monkeypatch.setattr(controller, "reconcile_modules", deploy)
    async with operating(harness, relist_seconds=3600) as operator:
        await reconciled(operator)
        await let_election_lapse(harness, operator)
        await asyncio.sleep(2)
        del harness.kube.patch
        steps.clear()
        await eventually(lambda: steps, seconds=20, pause=1)


@pytest.mark.slow
async def test_the_modules_learn_that_their_world_no_longer_fails(monkeypatch):
    harness, seen = await running(1), []

    async def fail(*_: Any) -> Outcome:
        raise KubernetesError("internal error", status=500)

    async def record_phase(*_: Any, **__: Any) -> None:
        seen.append(harness.world["phase"])

    monkeypatch.setattr(controller, "reconcile_modules", record_phase)
    async with operating(harness, relist_seconds=3600) as operator:
        await reconciled(operator)
        with monkeypatch.context() as patch:
            patch.setattr(controller, "reconcile_world", fail)
            operator.queue.add(KEY)
            await eventually(lambda: "Degraded" in seen, seconds=130, pause=1)
        await eventually(lambda: seen[-1] == "Ready", seconds=61, pause=1)


async def test_a_claimed_namespace_whose_lease_can_no_longer_be_renewed_is_reported():
    harness = await running(1)
    async with operating(harness) as operator:
        await reconciled(operator)
        await asyncio.sleep(30)
        harness.kube.forbidden = [f"patch Lease {LEASE}"]
        harness.apply("World", "aurora", hibernated=True)
        await asyncio.sleep(70)
        assert (operator.unavailable_namespaces, len(harness.events("ReconcileFailed"))) == (["default"], 1)
        harness.kube.forbidden = []
        await eventually(lambda: not operator.unavailable_namespaces, seconds=5)


async def test_one_forbidden_renewal_does_not_end_the_term_of_the_leader():
    harness = await running(1)
    async with operating(harness, relist_seconds=3600) as operator:
        await reconciled(operator)
        done, renewal = operator.queue.done, f"patch Lease {operator.leadership.election.lease.name}"
        harness.kube.writes.clear()
        harness.kube.forbidden = [renewal]
        await eventually(lambda: renewal in harness.kube.writes)
        harness.kube.forbidden = []
        await asyncio.sleep(30)
        assert (operator.leadership.election.term, operator.queue.done) == (1, done)


async def test_the_leftovers_of_a_world_are_deleted_although_a_list_has_missed_it_before_its_event():
    harness = await running(1, deletionPolicy="Delete")
    world = copy.deepcopy(harness.kube.read("World", "aurora"))
    metadata = {
        "name": "left-behind",
        "namespace": "default",
        "labels": {"app.kubernetes.io/managed-by": MANAGER},
        "annotations": {WORLD_UID: world["metadata"]["uid"]},
    }
    harness.kube.put({"apiVersion": "v1", "kind": "Secret", "metadata": metadata})
    async with operating(harness, delivers=lambda: False) as operator:
        await reconciled(operator)
        harness.kube.remove("World", "aurora")
        await operator.scopes[None].relist()
        await reconciled(operator, 0)
        operator.on_event("World", "DELETED", world)
        await eventually(lambda: "left-behind" not in harness.kube.names("Secret"), seconds=5)


async def test_after_a_failover_the_edits_that_were_applied_long_ago_do_not_go_first(order):
    harness = Harness()
    async with contextlib.AsyncExitStack() as leading:
        leader = await leading.enter_async_context(operating(harness))
        await eventually(lambda: leader.leadership.election.term)
        async with operating(harness, own_name="aw-1-b", workers=1):
            await asyncio.sleep(1)
            for number in range(10, 20):
                put_observed(harness, "World", f"w{number}", {})
            await reconciled(leader, 10)
            await leading.aclose()
            order.clear()
            harness.kube.merge("World", "w19", {"spec": {"hibernated": True}}, namespace="w19")
            await eventually(lambda: len(order) == 10)
    assert order[0] == "w19"


async def test_a_watch_that_outlasts_a_forbidden_list_is_not_reported_as_broken():
    harness = await running(1)
    async with operating(harness) as operator:
        await reconciled(operator)
        harness.fail_lists(KubernetesError("forbidden", status=403), "World")
        await operator.scopes[None].relist()
        del harness.kube.find
        for _ in range(3):
            await operator.scopes[None].relist()
        assert operator.deaf_kinds == set()


async def test_the_watches_restart_once_without_a_kind_that_has_become_forbidden():
    harness = await running(1)
    async with operating(harness) as operator:
        await reconciled(operator)
        harness.fail_lists(KubernetesError("forbidden", status=403), "AgentKey")
        for is_first in (True, False):
            operator.caches.restart_watches.clear()
            await operator.scopes[None].relist()
            assert operator.caches.restart_watches.is_set() == is_first
