"""Tests of what outlives a generated resource: a patch once it is acknowledged, and no field of a pruned manifest."""

import json
from typing import Any

import pytest

from agentworld_core.planning.topology import IMPLIED_LABEL
from agentworld_operator.cache.changes import relevant_part
from agentworld_operator.cache.objects import pack, unpack
from agentworld_operator.plan.edits import read_records
from agentworld_operator.plan.ownership import release_patch, without_applied
from agentworld_operator.resources.objects import MANAGER, data_of, to_base64
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.fake_kube import Object
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.managed_fields import after_apply, owners_of

VALIDATOR, KEY = ("Validator", "aurora-0"), ("MembershipKey", "aurora-0")
EDITS = [(VALIDATOR, {"weight": 2}), (KEY, {"rotation": {"interval": "48h"}})]


def patch(harness: Harness, key: tuple[str, str], spec: Object, manager: str = "kubectl-patch") -> None:
    harness.kube.merge(*key, {"spec": spec}, manager=manager)


def apply(harness: Harness, key: tuple[str, str], spec: Object, *, force: bool = False) -> None:
    applied = after_apply(harness.kube.read(*key), spec, "kustomize-controller", force=force)
    harness.kube._store((key[0], "default", key[1]), applied)


async def generate_again(harness: Harness, key: tuple[str, str]) -> dict[str, Any]:
    await harness.once()
    harness.kube.remove(*key)
    await harness.settle()
    return dict(harness.kube.read(*key)["spec"])


def is_acknowledged(harness: Harness, key: tuple[str, str]) -> bool:
    return bool(harness.status(*key)["observedGeneration"] == harness.kube.read(*key)["metadata"]["generation"])


def recorded(harness: Harness, key: tuple[str, str]) -> Any:
    record = read_records(obj for obj in harness.kube.objects.values() if obj["kind"] == "Secret").get(key)
    return record and record.fields


@pytest.mark.parametrize("manager", ["kubectl-client-side-apply", "argocd-controller", "helm", "kubectl-edit"])
@pytest.mark.parametrize(("key", "spec"), EDITS)
async def test_only_a_tool_that_applies_manifests_leaves_no_record(key, spec, manager):
    harness = await running(1)
    patch(harness, key, spec, manager)
    await harness.once()
    assert recorded(harness, key) == (spec if manager == "kubectl-edit" else None)


@pytest.mark.parametrize("mark", ["meta.helm.sh/release-name", "argocd.argoproj.io/tracking-id"])
@pytest.mark.parametrize("manager", ["terraform-provider-helm_v2.12.1_x5", "fleetagent", "kubectl-edit"])
def test_a_tool_of_any_name_is_known_by_the_annotation_that_it_manages(manager, mark):
    spec = {"suspend": True, "weight": 2}
    resource = manifest("Validator", "aurora-0", spec, labels={IMPLIED_LABEL: "true"}, annotations={mark: "worlds"})
    marked = {"f:metadata": {"f:annotations": {f"f:{mark}": {}}}, "f:spec": {"f:suspend": {}}}
    resource["metadata"]["managedFields"] = [
        {"manager": manager, "operation": "Update", "fieldsV1": marked},
        {"manager": "kubectl-patch", "operation": "Update", "fieldsV1": {"f:spec": {"f:weight": {}}}},
    ]
    assert without_applied(spec, unpack(pack(resource))) == (spec if manager == "kubectl-edit" else {"weight": 2})


@pytest.mark.parametrize("is_server_side", [True, False])
@pytest.mark.parametrize(("key", "spec"), EDITS)
async def test_a_patch_that_has_moved_into_a_manifest_is_pruned(key, spec, is_server_side):
    harness = await running(1)
    patch(harness, key, spec)
    await harness.once()
    before = relevant_part(key[0], harness.kube.read(*key))
    if is_server_side:
        apply(harness, key, spec)
    else:
        annotations = {"kubectl.kubernetes.io/last-applied-configuration": json.dumps({"spec": spec})}
        harness.kube.merge(*key, {"metadata": {"annotations": annotations}})
    assert relevant_part(key[0], harness.kube.read(*key)) != before, "the change must cause a reconcile"
    assert not spec.keys() & (await generate_again(harness, key)).keys()


@pytest.mark.quick
async def test_a_revocation_and_a_rotation_outlive_their_manifest():
    harness = await running(4)
    permanent = {"generation": 2, "revoked": [{"keyId": harness.status(*KEY)["activeKeyId"], "reason": "leaked"}]}
    harness.apply("World", "aurora", paused=True)
    apply(harness, KEY, {**permanent, "rotation": {"interval": "48h"}})
    await harness.once()
    assert recorded(harness, KEY) == permanent


async def test_a_patch_that_is_invalid_without_the_manifest_goes_with_it():
    harness = await running(1)
    apply(harness, KEY, {"rotation": {"overlap": "1m"}})
    patch(harness, KEY, {"rotation": {"interval": "1h"}, "generation": 2})
    spec = await generate_again(harness, KEY)
    assert (spec["generation"], spec.get("rotation")) == (2, None)


@pytest.mark.parametrize(("key", "spec"), EDITS)
async def test_a_record_of_0_6_0_brings_back_a_patch_that_an_apply_can_change(key, spec):
    harness = await running(1)
    patch(harness, key, spec)
    await harness.once()
    name, uid = f"aurora.{key[0].lower()}.aurora-0", harness.kube.read(*key)["metadata"]["uid"]
    assert data_of(harness.kube.read("Secret", name)).keys() == {"edits.json"}
    former = {
        "fields": spec,
        "kind": key[0],
        "name": "aurora-0",
        "uid": uid if key == VALIDATOR else "",
        "unsigned": [],
    }
    harness.kube.merge("Secret", name, {"data": {"edits.json": to_base64(json.dumps(former).encode())}})
    harness.kube.remove(*key)
    await harness.settle()
    assert spec.items() <= harness.kube.read(*key)["spec"].items()
    apply(harness, key, {"weight": 3} if key == VALIDATOR else {"rotation": {"interval": "72h"}})


async def test_the_operator_keeps_no_field_of_a_resource_that_it_has_restored():
    harness = Harness()
    created = await harness.kube.create(manifest("Validator", "extra", {"world": "aurora", "weight": 2}))
    released = await harness.kube.patch("Validator", "default", "extra", release_patch(created) or {})
    assert owners_of(released) == {(MANAGER, "Update"): {("f:world",)}}
    assert release_patch(released) is None


async def test_the_cache_keeps_field_managers_only_where_a_manifest_was_applied():
    harness = await running(1)
    patch(harness, VALIDATOR, {"weight": 2})
    assert "managedFields" not in unpack(pack(harness.kube.read(*VALIDATOR)))["metadata"]
    apply(harness, VALIDATOR, {"suspend": True})
    assert unpack(pack(harness.kube.read(*VALIDATOR))) == harness.kube.read(*VALIDATOR)


@pytest.mark.parametrize("is_taken_back", [False, True])
@pytest.mark.parametrize(("key", "spec"), EDITS)
async def test_an_edit_is_acknowledged_once_it_is_recorded(key, spec, is_taken_back):
    harness = await running(1)
    if is_taken_back:
        patch(harness, key, spec)
        await harness.settle()
    harness.kube.admit = lambda _verb, _kind, name: (
        "exceeded quota" if name.startswith(f"aurora.{key[0].lower()}.") else ""
    )
    patch(harness, key, dict.fromkeys(spec) if is_taken_back else spec)
    await harness.passes(8)
    assert not is_acknowledged(harness, key)
    assert harness.condition(*key, "Stalled") == ("True", "ObjectsRefused")
    assert f"Secret aurora.{key[0].lower()}.aurora-0" in harness.message(*key, "Degraded")

    harness.kube.admit = lambda *_: ""
    await harness.once()
    assert is_acknowledged(harness, key)
    assert recorded(harness, key) == (None if is_taken_back else spec)


@pytest.mark.quick
async def test_a_record_that_cannot_be_updated_does_not_undo_a_later_edit():
    harness = await running(1)
    patch(harness, VALIDATOR, {"weight": 2})
    await harness.once()
    harness.kube.admit = lambda _verb, _kind, name: "denied" if name.startswith("aurora.validator.") else ""
    assert (await generate_again(harness, VALIDATOR))["weight"] == 2
    patch(harness, VALIDATOR, {"weight": None})
    await harness.once()
    assert "weight" not in harness.kube.read(*VALIDATOR)["spec"]


async def test_a_key_that_a_quota_refuses_is_not_retried_every_second():
    harness = await running(1)
    harness.kube.forbidden = ["create Secret aurora-0-g2"]
    patch(harness, KEY, {"generation": 2})
    outcome = await harness.once()
    assert outcome.is_waiting
    assert outcome.requeue_seconds != 1
