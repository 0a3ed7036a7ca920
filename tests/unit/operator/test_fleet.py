"""Tests of what lets one operator carry many Worlds: a quiet World costs nothing, and urgent work goes first."""

from __future__ import annotations

import asyncio
import base64
from collections import Counter
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_client.errors import GatewayUnreachable
from agentworld_operator import controller
from agentworld_operator.cache import scope
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import OWN_KINDS
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.reconcile.poll import poll_statuses
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import Harness, built_once, running
from tests.unit.operator.operating import operating, reconciled, time_passing
from tests.waiting import eventually

PAGER = {"webhook": {"url": "https://pager.example.com", "secretRef": {"name": "pager", "key": "token"}}}


def writes_since(harness: Harness, start: int) -> Counter[str]:
    """Count the writes, except those of the election."""
    return Counter(write for write in harness.kube.writes[start:] if not write.endswith(".operator"))


@built_once
async def with_referenced_secret() -> Harness:
    harness = await running(1)
    harness.kube.put(secret("pager", token=b"one"))
    await harness.edit(revocation={"delivery": {"sinks": [PAGER]}})
    return harness


def sink_token(harness: Harness) -> bytes:
    stored = harness.kube.objects.get(("Secret", "default", "aurora-sinks"), {})
    return b"".join(map(base64.b64decode, stored.get("data", {}).values()))


async def test_a_world_in_which_nothing_changes_costs_only_the_lists_of_its_scope():
    harness = await with_referenced_secret()
    async with operating(harness) as operator:
        await asyncio.sleep(10)
        start, done = len(harness.kube.writes), operator.queue.done
        harness.kube.reads.clear()
        await asyncio.sleep(600)
        assert operator.queue.done >= done + 1, "the resync reconciles it from the cache"
        assert not writes_since(harness, start)
        assert harness.kube.reads.keys() == {*OWN_KINDS}
        assert max(harness.kube.reads.values()) <= 4


async def test_a_referenced_secret_is_followed_and_an_unrelated_one_is_not_kept():
    harness = await with_referenced_secret()
    async with operating(harness) as operator:
        await reconciled(operator)
        done = operator.queue.done
        harness.kube.put(secret("unrelated", token=b"other"))
        await asyncio.sleep(1)
        assert operator.queue.done == done
        assert "unrelated" not in repr([operator.caches.references._entries, operator.caches.objects._entries])
        harness.kube.merge("Secret", "pager", {"data": {"token": base64.b64encode(b"two").decode()}})
        await eventually(lambda: b"two" in sink_token(harness), seconds=1)
        harness.kube.remove("Secret", "pager")
        await eventually(lambda: harness.events("SinkSecretMissing"), seconds=1)
        harness.kube.put(secret("pager", token=b"three"))
        await eventually(lambda: b"three" in sink_token(harness), seconds=1)


async def test_changes_during_a_gap_in_the_watches_are_found():
    harness = await with_referenced_secret()
    watch, gap = harness.kube.watch, asyncio.Event()

    async def watch_after_gap(*arguments: Any, **options: Any) -> Any:
        if options["seconds"] is None or gap.is_set():
            async for event in watch(*arguments, **options):
                yield event
        await gap.wait()
        raise KubernetesError("too old resource version", status=410)

    harness.kube.watch = watch_after_gap
    async with operating(harness) as operator:
        await reconciled(operator)
        harness.kube.merge("Secret", "pager", {"data": {"token": base64.b64encode(b"two").decode()}})
        harness.kube.remove("Role", "aurora-0")
        await asyncio.sleep(5)
        assert (b"two" in sink_token(harness), "aurora-0" in harness.kube.names("Role")) == (False, False)
        gap.set()
        await eventually(lambda: b"two" in sink_token(harness) and "aurora-0" in harness.kube.names("Role"), seconds=5)


@pytest.mark.quick
async def test_a_kind_of_route_that_the_cluster_lacks_is_requested_only_by_a_world_that_wants_it():
    harness = await running(1)
    find, requests = harness.kube.find, []
    harness.fail_lists(KubernetesError("not found", status=404), "HTTPRoute")
    failing_find = harness.kube.find
    harness.kube.find = lambda kind, *rest, **options: requests.append(kind) or failing_find(kind, *rest, **options)
    async with operating(harness) as operator:
        await reconciled(operator)
        assert requests.count("HTTPRoute") == 1
        harness.apply("World", "aurora", gateway={"httpRoute": {"parentRefs": [{"name": "public"}]}})
        await eventually(lambda: harness.condition("World", "aurora", "Degraded") == ("True", "RouteFailed"), seconds=1)
        harness.kube.find = find
        await eventually(lambda: harness.kube.names("HTTPRoute"), seconds=6)


async def test_new_blocks_are_published_without_a_reconcile_but_a_change_of_health_causes_one():
    harness = await running(4)
    harness.nodes.commit()
    await harness.settle()
    async with operating(harness, relist_seconds=3600) as operator:
        await reconciled(operator)
        start, done = len(harness.kube.writes), operator.queue.done
        harness.kube.reads.clear()
        harness.nodes.uptime_ms = 3_600_000
        async with time_passing(harness, blocks=True):
            await asyncio.sleep(400)  # longer than the time after which an old renewal counts as a missing leader
            assert harness.nodes.height - harness.world["head"]["height"] <= 41
        written = writes_since(harness, start)
        assert (operator.queue.done, harness.kube.reads, written.total() <= 20) == (done, {}, True)
        assert written.keys() == {"status World aurora", *(f"status Validator aurora-{n}" for n in range(4))}
        async with time_passing(harness):
            await asyncio.sleep(125)
            heights = {harness.status("Validator", f"aurora-{n}")["head"]["height"] for n in range(4)}
            assert heights == {harness.world["head"]["height"]} == {harness.nodes.height}, "after the last block"
            harness.nodes.unreachable = ["aurora-1"]
            await eventually(lambda: harness.world["validators"]["ready"] == 3, seconds=21, pause=1)


async def test_a_change_that_only_the_status_shows_is_not_taken_for_progress():
    harness = await running(4)
    harness.nodes.commit(9)
    await harness.settle()
    async with operating(harness, relist_seconds=3600) as operator, time_passing(harness):
        await reconciled(operator)
        harness.nodes.height = 3
        await eventually(lambda: harness.world["phase"] == "QuorumLost", seconds=41, pause=1)


async def test_a_world_that_waits_for_a_quota_is_retried_less_and_less_often():
    harness = await running(1)
    harness.kube.forbidden = ["create Pod aurora-0"]
    harness.kube.remove("Pod", "aurora-0")
    async with operating(harness), time_passing(harness):
        await asyncio.sleep(300)
        start = len(harness.kube.writes)
        await asyncio.sleep(120)
        assert 1 <= writes_since(harness, start)["create Pod aurora-0"] <= 3
        harness.kube.forbidden = []
        await eventually(lambda: "aurora-0" in harness.kube.names("Pod"), seconds=61, pause=1)


async def test_a_scope_with_many_resources_is_listed_less_often(monkeypatch):
    harness = Harness()
    monkeypatch.setattr(controller, "reconcile_world", AsyncMock(return_value=Outcome()))
    monkeypatch.setattr(scope, "RESOURCES_PER_INTERVAL", 2)
    for number in range(10):
        put_observed(harness, "World", f"w{number}", {})
    async with operating(harness, relist_seconds=10.0):
        await asyncio.sleep(39)
        assert harness.kube.reads["World"] == 1
        await asyncio.sleep(12)
        assert harness.kube.reads["World"] == 2


def put_observed(harness: Harness, kind: str, name: str, spec: dict[str, Any]) -> None:
    """Store a resource that an operator has reconciled, in a namespace of the same name."""
    resource = manifest(kind, name, spec, namespace=name)
    harness.kube.put({**resource, "status": {"observedGeneration": 1, "phase": "Ready"}})


async def test_after_a_restart_a_revocation_goes_first_and_an_edit_second(order):
    harness = Harness()
    for number in range(10, 40):
        put_observed(harness, "World", f"w{number}", {})
    put_observed(harness, "World", "w40", {"gateway": {"access": {"tokens": [{"name": "team"}]}}})
    put_observed(harness, "MembershipKey", "w35", {"world": "w35"})
    harness.kube.merge("World", "w30", {"spec": {"hibernated": True}}, namespace="w30")
    harness.kube.merge("MembershipKey", "w35", {"spec": {"revoked": [{"keyId": "ab"}]}}, namespace="w35")
    async with operating(harness, workers=1):
        await eventually(lambda: len(order) == 5)
        harness.kube.merge("World", "w39", {"spec": {"hibernated": True}}, namespace="w39")
        harness.kube.put(manifest("Secret", "token", {}, namespace="w40"))
        await eventually(lambda: len(order) == 31)
    assert (order[:2], order[5:7]) == (["w35", "w30"], ["w40", "w39"])


async def test_worlds_whose_nodes_hang_do_not_delay_the_others(monkeypatch):
    harness, finished = Harness(), []

    async def time_out(_address: str) -> Any:
        await asyncio.sleep(3)
        raise GatewayUnreachable("timed out")

    async def reconcile_world(context: Any, _namespace: str, name: str) -> Outcome:
        if name != "w99":
            await poll_statuses(context, [PodState(name=name, uid=name, address="10.0.0.1:8080")])
        finished.append(name)
        return Outcome()

    harness.nodes.signed_status = time_out
    monkeypatch.setattr(controller, "reconcile_world", reconcile_world)
    for number in (*range(10, 50), 99):
        put_observed(harness, "World", f"w{number}", {})
    async with operating(harness) as operator:
        await reconciled(operator, 41)
        assert finished[0] == "w99"
        finished.clear()
        for number in (*range(10, 50), 99):
            harness.kube.merge("World", f"w{number}", {"spec": {"hibernated": True}}, namespace=f"w{number}")
        await asyncio.sleep(0.1)
        assert finished == ["w99"], "nodes that are known to hang occupy no worker at all"


async def test_the_caches_are_current_within_seconds_after_an_outage_of_the_api_server():
    harness = await running(1, gateway={"ingress": {"host": "world.example.com"}})
    watch, loop, answered = harness.kube.watch, asyncio.get_running_loop(), Counter()
    back_at = loop.time() + 45

    async def watch_restarting_server(query: Any, *arguments: Any, **options: Any) -> Any:
        if options["seconds"] is not None:
            if loop.time() < back_at:
                raise KubernetesError("connection refused", status=0)
            answered[query] += 1
            if answered[query] <= 2:
                raise KubernetesError("the server is starting", status=403 if answered[query] == 1 else 410)
        async for event in watch(query, *arguments, **options):
            yield event

    harness.kube.watch = watch_restarting_server
    async with operating(harness):
        await asyncio.sleep(45 + 22)
        harness.kube.remove("Role", "aurora-0")
        harness.kube.remove("Ingress", "aurora-gateway")
        await eventually(lambda: harness.kube.names("Role") and harness.kube.names("Ingress"), seconds=1)


async def test_a_revocation_after_the_start_of_a_large_fleet_does_not_wait_for_the_others(order):
    harness = Harness()
    for number in range(10, 30):
        put_observed(harness, "MembershipKey", f"w{number}", {"world": f"w{number}"})
    async with operating(harness, workers=1):
        await eventually(lambda: order)
        harness.kube.merge("MembershipKey", "w29", {"spec": {"revoked": [{"keyId": "ab"}]}}, namespace="w29")
        await eventually(lambda: len(order) == 2)
    assert order[1] == "w29"
