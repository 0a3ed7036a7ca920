"""Tests that a World keeps its instance ID, and that every copy of it gets another one."""

import copy
import dataclasses

import pytest

from agentworld_core.planning.node_config import NodeSettings
from agentworld_operator.plan.files import read_settings
from agentworld_operator.resources.objects import INSTANCE, uid_of
from tests.unit.operator.harness import Harness
from tests.unit.operator.test_adoption import delete, orphan, running


def settings(harness: Harness) -> NodeSettings:
    return read_settings(harness.kube.read("ConfigMap", "aurora-config"))


def accounts(harness: Harness) -> set[str]:
    return {uid_of(harness.kube.read("ServiceAccount", name)) for name in ("aurora-0", "aurora-gateway")}


def remove_records(harness: Harness) -> None:
    """Leave the objects as an operator before 0.5.0 has written them."""
    for obj in harness.kube.objects.values():
        obj["metadata"].get("annotations", {}).pop(INSTANCE, None)


def recreate(harness: Harness, *kinds: str, with_status: bool = False) -> None:
    """Replace the objects of these kinds, or all, by copies that have new UIDs and no owners."""
    for key in [key for key in harness.kube.objects if not kinds or key[0] in kinds]:
        obj = copy.deepcopy(harness.kube.objects.pop(key))
        obj["metadata"].pop("ownerReferences", None)
        if not with_status:
            obj.pop("status", None)
        harness.kube.put(obj)


async def adopt(harness: Harness) -> None:
    uid = harness.kube.read("ConfigMap", "aurora-genesis")["metadata"]["annotations"]["agentworld.dev/world-uid"]
    harness.now_ms += 60_000
    await harness.edit({"annotations": {"agentworld.dev/adopt": uid}}, validators={"replicas": 1})
    assert harness.condition("World", "aurora", "Ready")[0] == "True"


@pytest.mark.parametrize("event", ["status", "lost files", "restored files", "hibernation", "orphaned", "deleted"])
async def test_world_keeps_its_instance(event):
    harness = await running(1)
    before = settings(harness).instance
    assert (len(before.id), before.is_restored) == (32, False)
    match event:
        case "status":
            del harness.kube.read("World", "aurora")["status"]
        case "lost files":
            harness.kube.remove("ConfigMap", "aurora-genesis")
            harness.kube.remove("ConfigMap", "aurora-config")
        case "restored files":
            recreate(harness, "ConfigMap", "Secret")
        case "hibernation":
            harness.apply("World", "aurora", hibernated=True)
        case "orphaned":
            orphan(harness)
            await adopt(harness)
        case "deleted":
            await delete(harness)
            await adopt(harness)
    harness.restart()
    await harness.settle()
    assert settings(harness).instance == before
    assert set(settings(harness).place.accounts) == accounts(harness)


@pytest.mark.quick
@pytest.mark.parametrize("with_status", [False, True])
@pytest.mark.parametrize("has_records", [False, True])
async def test_copy_with_the_same_names_is_a_restored_instance(with_status, has_records):
    harness = await running(1)
    original = settings(harness).instance
    if not has_records:
        remove_records(harness)
    recreate(harness, with_status=with_status)
    await harness.settle()
    assert accounts(harness).isdisjoint(settings(harness).place.accounts)
    assert "agentworld.dev/adopt=" in str(harness.world["conditions"])
    await adopt(harness)
    assert settings(harness).instance.id != original.id
    assert settings(harness).instance.is_restored
    assert set(settings(harness).place.accounts) == accounts(harness)


@pytest.mark.parametrize("was_deleted", [False, True])
async def test_world_of_an_earlier_release_is_not_restored(was_deleted):
    harness = await running(1)
    remove_records(harness)
    if was_deleted:
        await delete(harness)
        await adopt(harness)
    await harness.settle()
    assert not settings(harness).instance.is_restored


@pytest.mark.parametrize("is_original_running", [True, False])
async def test_copy_leaves_the_host_name_to_a_running_original(is_original_running):
    route = {"parentRefs": [{"name": "edge"}], "hostnames": ["b.example"]}
    original = await running(1, gateway={"ingress": {"host": "a.example"}, "httpRoute": route})
    harness = original.copy()
    await original.edit(hibernated=not is_original_running)
    for obj in original.kube.objects.values():
        obj["metadata"]["namespace"] = "production"
    harness.context = dataclasses.replace(harness.context, find_named=lambda *key: [original.kube.read(*key)])
    recreate(harness)
    await adopt(harness)
    harness.restart()  # the original is out of sight from now on
    await harness.settle()
    expected = [] if is_original_running else ["aurora-gateway"]
    assert harness.kube.names("Ingress") == harness.kube.names("HTTPRoute") == expected
    await harness.edit(gateway={"ingress": {"host": "drill.example"}})
    assert harness.kube.names("Ingress") == ["aurora-gateway"]


async def test_pod_can_restart_with_the_token_of_a_deleted_account():
    harness = await running(1)
    before = accounts(harness)
    harness.kube.remove("ServiceAccount", "aurora-0")
    await harness.settle()
    assert set(settings(harness).place.accounts) == before | accounts(harness) != before
