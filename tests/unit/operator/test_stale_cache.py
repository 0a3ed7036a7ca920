"""Tests that a cache which lags behind the API server causes none of the decisions that cannot be undone.

In each test the cache shows a state that calls for the decision, and the API server has one that forbids it.
"""

import asyncio
import copy
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from agentworld_core.planning.topology import TRANSFER_TO
from agentworld_operator.controller import Controller
from agentworld_operator.queue import Priority
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.operating import KEY, operating, reconciled


@asynccontextmanager
async def lagging(harness: Harness) -> AsyncIterator[Controller]:
    """Fill an operator's cache, and then let the block change the cluster unseen. Afterwards, reconcile the World."""
    async with operating(harness, relist_seconds=3600) as operator:
        await reconciled(operator)
        harness.kube.lagging = True
        yield operator
        harness.kube.writes.clear()
        # An edit would skip the cache, so that the test would pass without the fence.
        operator.queue._priorities[KEY] = Priority.CHANGE
        operator.queue.add(KEY)
        await asyncio.sleep(1)


def show(operator: Controller, obj: dict[str, Any], *, deleted: bool = False) -> None:
    """Deliver one event, while those before and after it are still on their way."""
    operator.scopes[None].on_event(obj["kind"], "DELETED" if deleted else "MODIFIED", copy.deepcopy(obj))


def changes(harness: Harness, *prefixes: str) -> list[str]:
    return [write for write in harness.kube.writes if write.startswith(prefixes)]


async def test_no_key_is_created_because_the_cache_lacks_it():
    harness = await running(1)
    before = copy.deepcopy({key: obj for key, obj in harness.kube.objects.items() if key[0] == "Secret"})
    async with lagging(harness) as operator:
        for secret in before.values():
            show(operator, secret, deleted=True)
    assert changes(harness, "create Secret", "apply", "delete", "patch Secret") == []
    assert all(harness.kube.objects[key] == obj for key, obj in before.items())
    assert harness.world["phase"] == "Ready"


@pytest.mark.parametrize("is_taken_back", [True, False])
async def test_no_genesis_is_created_for_an_edit_that_was_taken_back(is_taken_back):
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 1}, paused=True)
    async with lagging(harness) as operator:
        show(operator, harness.kube.merge("World", "aurora", {"spec": {"paused": False}}))
        harness.apply("World", "aurora", paused=is_taken_back)
    assert ("aurora-genesis" in harness.kube.names("ConfigMap")) != is_taken_back


@pytest.mark.parametrize("is_taken_back", [True, False])
async def test_no_node_gets_a_command_for_a_request_that_was_taken_back(is_taken_back):
    harness = await running(2)
    async with lagging(harness) as operator:
        show(operator, harness.kube.merge("World", "aurora", {"metadata": {"annotations": {TRANSFER_TO: "aurora-1"}}}))
        if is_taken_back:
            harness.kube.merge("World", "aurora", {"metadata": {"annotations": {TRANSFER_TO: None}}})
    assert bool(harness.nodes.transfer_recipients) != is_taken_back


async def test_no_key_is_revoked_for_an_edit_that_was_taken_back():
    harness = await running(4)
    async with lagging(harness) as operator:
        revoked = [{"keyId": harness.nodes.nodes["aurora-1"].active, "reason": "mistake"}]
        show(operator, harness.kube.merge("MembershipKey", "aurora-1", {"spec": {"revoked": revoked, "generation": 2}}))
        harness.kube.merge("MembershipKey", "aurora-1", {"spec": {"revoked": None, "generation": 1}})
    assert changes(harness, "create Secret", "apply") == ["apply Secret aurora.manifests"]
    assert not harness.nodes.submitted
    assert not any(node.revoked for node in harness.nodes.nodes.values())


async def test_no_volume_is_deleted_that_has_been_bound_in_the_meantime():
    harness = await running(1)
    too_small = {"volumeName": None, "resources": {"requests": {"storage": "1Mi"}}}
    unbound: dict[str, object] = {"spec": too_small, "status": {"phase": "Pending"}}
    unbound["metadata"] = {"annotations": {"agentworld.dev/requested-storage": "/1Mi"}}
    bound = {"spec": {"volumeName": "volume"}, "status": {"phase": "Bound"}}
    async with lagging(harness) as operator:
        show(operator, harness.kube.merge("PersistentVolumeClaim", "aurora-0", unbound))
        harness.kube.merge("PersistentVolumeClaim", "aurora-0", bound)
    assert changes(harness, "delete") == []


async def test_no_volume_is_deleted_for_a_policy_that_changed_before_an_unseen_deletion():
    harness = await running(1, deletionPolicy="Delete")
    async with operating(harness, delivers=lambda: False) as operator:
        await reconciled(operator)
        harness.kube.lagging = True
        harness.apply("World", "aurora", deletionPolicy="Retain")
        await harness.once()
        harness.kube.remove("World", "aurora")
        await operator.scopes[None].relist()
        await reconciled(operator, 0)
    assert harness.kube.names("PersistentVolumeClaim") == ["aurora-0"]


@pytest.mark.parametrize("has_lost_a_pod", [True, False])
async def test_the_next_pod_of_a_roll_is_not_deleted_while_another_one_is_unready(has_lost_a_pod):
    harness = await running(4)
    harness.apply("World", "aurora", image={"tag": "2"})
    while not (canaries := [name for name in harness.kube.names("Pod") if name.endswith(".canary")]):
        await harness.once()
    # The canary's result is withheld until the cache lags.
    passed = harness.kube.read("Pod", canaries[0])["status"]
    harness.kube.merge("Pod", canaries[0], {"status": None})
    other = next(name for name in ("aurora-1", "aurora-2") if f"{name}.canary" not in canaries)
    async with lagging(harness) as operator:
        show(operator, harness.kube.merge("Pod", canaries[0], {"status": passed}))
        if has_lost_a_pod:
            harness.kube.merge("Pod", other, {"status": {"conditions": [{"type": "Ready", "status": "False"}]}})
    assert (f"delete Pod {canaries[0].removesuffix('.canary')}" in harness.kube.writes) != has_lost_a_pod


async def test_the_status_of_a_deleted_world_does_not_land_on_its_successor():
    harness = await running(1)
    async with lagging(harness):
        world = harness.kube.objects.pop(("World", "default", "aurora"))
        harness.kube.put({**world, "metadata": {"name": "aurora", "namespace": "default"}, "status": {}})
        harness.nodes.unreachable = ["aurora-0"]
    assert "genesisHash" not in harness.world
    assert harness.condition("World", "aurora", "Ready")[0] == "False"
