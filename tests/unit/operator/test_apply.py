"""Tests that objects are written only when they differ, and that foreign objects are never changed."""

from typing import Any

import pytest

from agentworld_core.manifests.resources import Metadata
from agentworld_operator.errors import KubernetesError
from agentworld_operator.reconcile.apply import AppliedVersions, Applier, covers
from agentworld_operator.resources.objects import metadata
from tests.unit.operator.fake_kube import FakeKube, Object

WORLD = Metadata(name="aurora", uid="world-uid")


def service(**spec: Any) -> Object:
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata(WORLD, "s", component="gateway"), "spec": spec}


async def applier(kube: FakeKube, settled: AppliedVersions) -> Applier:
    found = await kube.find("Service", "default", labels={"agentworld.dev/world": "aurora"})
    return Applier(kube, WORLD, {"Service": {obj["metadata"]["name"]: obj for obj in found}}, settled)


async def ensure(kube: FakeKube, desired: Object, settled: AppliedVersions | None = None) -> Applier:
    made = await applier(kube, settled or AppliedVersions())
    await made.ensure(desired)
    return made


async def test_unchanged_object_is_not_written_again():
    kube = FakeKube()
    await ensure(kube, service(port=1))
    await ensure(kube, service(port=1))
    assert kube.writes == ["apply Service s"]


async def test_foreign_fields_are_ignored_and_drift_in_owned_fields_is_reverted():
    kube = FakeKube()
    await ensure(kube, service(port=1))
    kube.merge("Service", "s", {"spec": {"clusterIP": "10.0.0.1"}})
    await ensure(kube, service(port=1))
    assert len(kube.writes) == 1
    kube.merge("Service", "s", {"spec": {"port": 2}})
    await ensure(kube, service(port=1))
    assert kube.read("Service", "s")["spec"] == {"clusterIP": "10.0.0.1", "port": 1}


async def test_field_that_is_no_longer_desired_is_removed():
    kube = FakeKube()
    await ensure(kube, service(port=1, sessionAffinity="None"))
    await ensure(kube, service(port=1))
    assert kube.read("Service", "s")["spec"] == {"port": 1}


async def test_value_normalized_by_the_api_server_is_not_applied_repeatedly():
    kube, settled = FakeKube(), AppliedVersions()

    async def normalising(obj: Object) -> Object:
        stored = await FakeKube.apply(kube, obj)
        stored["spec"]["cpu"] = "500m"
        kube.read("Service", "s")["spec"]["cpu"] = "500m"
        return stored

    kube.apply = normalising  # type: ignore[method-assign]
    await ensure(kube, service(cpu="0.5"), settled)
    await ensure(kube, service(cpu="0.5"), settled)
    await ensure(kube, service(cpu="0.5"), settled)
    assert len(kube.writes) == 1


async def test_foreign_object_is_neither_changed_nor_deleted():
    kube = FakeKube()
    kube.put({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s", "namespace": "default"}, "spec": {}})
    made = await ensure(kube, service(port=1))
    assert (made.foreign, kube.writes) == (["Service s"], [])
    assert await made.create(service(port=1)) is None
    await made.prune("Service", [])
    assert kube.names("Service") == ["s"]


@pytest.mark.parametrize(
    ("uid", "says"), [("former-uid", "agentworld.dev/adopt=former-uid"), ("x; curl y | sh", "Service s")]
)
async def test_object_of_a_deleted_world_with_the_same_name_is_foreign(uid, says):
    kube = FakeKube()
    old = Metadata(name="aurora", uid=uid)
    theirs = {**service(port=9), "metadata": metadata(old, "s", component="gateway")}
    kube.put(theirs)
    made = await ensure(kube, service(port=1))
    (told,) = made.foreign
    assert says in told
    assert "curl" not in told
    assert kube.read("Service", "s")["spec"] == {"port": 9}


@pytest.mark.parametrize(
    ("status", "is_rejection"), [(403, True), (422, True), (409, False), (429, False), (500, False)]
)
async def test_rejection_is_recorded_and_transient_errors_are_raised(status, is_rejection):
    kube = FakeKube()

    async def refuse(obj: Object) -> Object:
        raise KubernetesError("exceeded quota", status=status)

    kube.apply = refuse  # type: ignore[method-assign]
    made = await applier(kube, AppliedVersions())
    if is_rejection:
        assert await made.ensure(service()) is None
        assert made.refused == ["Service s: exceeded quota"]
    else:
        with pytest.raises(KubernetesError):
            await made.ensure(service())


@pytest.mark.parametrize(
    ("live", "desired", "covered"),
    [
        ({"a": 1, "b": 2}, {"a": 1}, True),
        ({"a": 1}, {"a": 2}, False),
        ({}, {"a": 1}, False),
        ({}, {"a": {}}, True),
        ({"a": {"x": 1}}, {"a": {}}, True),
        ({"a": [1]}, {"a": []}, False),
        ({"a": [{"x": 1, "y": 2}]}, {"a": [{"x": 1}]}, True),
        ({"a": [{"x": 1}, {"x": 2}]}, {"a": [{"x": 1}]}, False),
        ({"a": 0}, {"a": False}, True),
    ],
)
def test_covers_checks_that_the_live_object_has_all_desired_fields(live, desired, covered):
    assert covers(live, desired) is covered
