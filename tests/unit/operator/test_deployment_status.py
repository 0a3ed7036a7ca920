"""Tests that Helm, Flux and Argo CD wait for a change, fail if it cannot happen, and accept a stopped World."""

import pytest
import yaml

from tests.unit.operator.deployment_tools import ARGOCD, SCRIPT, argo_health, verdict
from tests.unit.operator.harness import Harness, running

WORLD = ("World", "aurora")
KEY = ("MembershipKey", "aurora-0")
VALIDATOR = ("Validator", "aurora-0")
CRDS = sorted((ARGOCD.parents[1] / "crds").glob("*.yaml"))


def verdict_of(harness: Harness, resource: tuple[str, str]) -> str:
    return verdict(harness.kube.read(*resource))


async def wait(harness: Harness, resource: tuple[str, str] = WORLD) -> str:
    """Reconcile until the first result that ends ``helm --wait``, and return it."""
    for _ in range(30):
        await harness.once()
        if (result := verdict_of(harness, resource)) != "InProgress":
            return result
    return "InProgress"


async def assert_no_work_remains(harness: Harness) -> None:
    def state() -> tuple[object, ...]:
        return {name: node.uid for name, node in harness.nodes.nodes.items()}, len(harness.nodes.chain)

    before = state()
    for _ in range(3):
        await harness.once()
        assert [verdict_of(harness, resource) for resource in (WORLD, VALIDATOR, KEY)] == ["Current"] * 3
    assert state() == before


def test_every_kind_has_a_status_default_and_the_health_check():
    expected = {}
    for path in CRDS:
        spec = yaml.load(path.read_text(encoding="utf-8"), yaml.CSafeLoader)["spec"]
        default = spec["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]["default"]
        assert verdict({"metadata": {"generation": 1}, "status": default}) == "InProgress"
        expected[f"resource.customizations.health.{spec['group']}_{spec['names']['kind']}"] = SCRIPT
    assert yaml.safe_load((ARGOCD / "argocd-cm.yaml").read_text(encoding="utf-8"))["data"] == expected


async def test_a_key_that_is_created_before_its_world_waits_for_it():
    harness = Harness()
    harness.apply(*KEY, world="aurora", validator="aurora-0")
    await harness.once()
    assert harness.condition(*KEY, "Reconciling") == ("True", "WorldMissing")
    harness.apply(*WORLD, validators={"replicas": 1})
    assert await wait(harness) == "Current"
    await assert_no_work_remains(harness)


@pytest.mark.parametrize(
    "edit",
    [
        {"image": {"tag": "2"}},
        {"validators": {"replicas": 2}},
        {"gateway": {"replicas": 2}},
        {"gateway": {"template": {"resources": {"requests": {"cpu": "20m"}}}}},
        {"hibernated": True},
    ],
    ids=["image", "validators", "gateways", "gateway_template", "hibernation"],
)
async def test_an_edit_is_in_progress_until_no_work_remains(edit):
    harness = await running(1)
    harness.apply(*WORLD, **edit)
    await harness.once()
    assert harness.condition(*WORLD, "Reconciling")[0] == "True"
    assert await wait(harness) == "Current"
    await assert_no_work_remains(harness)


async def update_validator_and_disconnect(kind: str) -> tuple[Harness, str]:
    """Replace the only validator so quickly that a follower, which loses its only peer, keeps its Ready pod."""
    harness, pod = await running(1, gateway={"replicas": 1}, observers={"replicas": 1}), f"aurora-{kind}-0"
    old_uid = harness.nodes.nodes["aurora-0"].uid
    harness.apply(*WORLD, validators={"template": {"resources": {"requests": {"cpu": "11m"}}}})
    harness.nodes.slow_sync, harness.nodes.readiness = [pod], {pod: True}
    await harness.passes(10)
    assert harness.nodes.nodes["aurora-0"].uid != old_uid
    assert verdict_of(harness, VALIDATOR) == "Current"
    return harness, pod


@pytest.mark.parametrize("kind", ["gateway", "observer"])
async def test_an_update_waits_for_a_disconnected_follower_whose_pod_is_still_ready(kind):
    harness, pod = await update_validator_and_disconnect(kind)
    assert verdict_of(harness, WORLD) == "InProgress"
    assert pod in harness.message(*WORLD, "Reconciling")
    harness.nodes.slow_sync = []
    assert await wait(harness) == "Current"
    await assert_no_work_remains(harness)


async def test_an_update_waits_for_the_result_of_a_probe_that_failed_just_before_the_gateway_reconnected():
    harness, pod = await update_validator_and_disconnect("gateway")
    harness.nodes.slow_sync = []
    harness.nodes.step()
    harness.nodes.readiness = {pod: False}  # the kubelet reports this after the next reconcile has listed the pods
    outcome = await harness.once()
    assert verdict_of(harness, WORLD) == "InProgress"
    assert outcome.requeue_seconds == 5  # if no probe has failed, no event ends the wait
    harness.nodes.readiness = {}
    await harness.once()
    assert (verdict_of(harness, WORLD), harness.world["phase"]) == ("InProgress", "Starting")
    await harness.once()
    assert (verdict_of(harness, WORLD), harness.world["phase"]) == ("Current", "Ready")


@pytest.mark.parametrize(("name", "step"), [("aurora-0", "Overlap"), ("aurora-governance", "AsExpected")])
async def test_a_rotation_is_reached_when_the_new_key_signs(name, step):
    harness, key = await running(1), ("MembershipKey", name)
    for generation in (2, 3):
        harness.apply(*key, generation=generation, rotation={"overlap": "1h"})
        assert await wait(harness, key) == "Current"
        assert harness.status(*key)["activeGeneration"] == generation
        assert harness.condition(*key, "Rotating")[1] == step


async def test_a_revocation_is_reached_when_all_nodes_have_it_and_stays_so_in_hibernation():
    harness = await running(1)
    key_id = harness.status(*KEY)["activeKeyId"]
    harness.apply(*KEY, revoked=[{"keyId": key_id}])
    assert await wait(harness, KEY) == "Current"
    assert all(key_id in node.revoked for node in harness.nodes.nodes.values())
    await harness.settle()
    harness.apply(*WORLD, hibernated=True)
    assert await wait(harness) == "Current"
    harness.restart()
    await assert_no_work_remains(harness)


async def test_a_revocation_of_an_unknown_key_fails():
    harness = await running(1)
    harness.apply(*KEY, revoked=[{"keyId": "0" * len(harness.status(*KEY)["activeKeyId"])}])
    assert await wait(harness, KEY) == "Failed"
    assert harness.condition(*KEY, "Stalled") == ("True", "UnknownKey")


@pytest.mark.parametrize("field", ["paused", "hibernated"])
async def test_a_stopped_world_postpones_a_rotation_but_fails_a_revocation(field):
    harness = await running(1)
    await harness.edit(**{field: True})
    harness.apply(*KEY, generation=2)
    assert await wait(harness, KEY) == "Current"
    harness.apply(*KEY, revoked=[{"keyId": harness.status(*KEY)["activeKeyId"]}])
    await harness.once()
    harness.now_ms += 300_000
    assert await wait(harness, KEY) == "Failed"


@pytest.mark.parametrize("field", ["paused", "hibernated"])
async def test_a_world_that_is_created_stopped_is_reached_but_not_ready(field):
    harness = Harness()
    harness.apply(*WORLD, validators={"replicas": 1}, **{field: True})
    assert await wait(harness) == "Current"
    assert harness.condition(*WORLD, "Ready") == ("", "")
    assert argo_health(harness.kube.read(*WORLD))["message"].startswith(field.capitalize())
    harness.apply(*WORLD, **{field: False})
    assert await wait(harness) == "Current"
    assert harness.condition(*WORLD, "Ready")[0] == "True"


async def test_a_suspended_validator_stays_a_member_and_is_reached_after_its_pod_has_stopped():
    harness = await running(4)
    harness.apply(*VALIDATOR, suspend=True)
    await harness.once()
    assert verdict_of(harness, VALIDATOR) == "InProgress"
    assert await wait(harness, VALIDATOR) == "Current"
    assert harness.condition(*VALIDATOR, "Reconciling") == ("False", "Suspended")
    await assert_no_work_remains(harness)
    assert ("aurora-0" in harness.kube.names("Pod"), "aurora-0" in harness.members) == (False, True)
    assert (harness.status(*VALIDATOR)["phase"], harness.condition(*WORLD, "Ready")[0]) == ("Suspended", "True")


@pytest.mark.parametrize(("deleted_at", "expected"), [("2026-01-01T00:00:00Z", "InProgress"), (None, "Current")])
async def test_hibernation_waits_for_an_ended_pod_only_if_it_is_terminating(deleted_at, expected):
    harness = await running(1)
    name = "aurora-0" if deleted_at else "aurora-gateway-0"  # an evicted pod of a Deployment may stay for days
    pod = harness.kube.read("Pod", name)
    await harness.edit(hibernated=True)
    harness.kube.put({**pod, "status": {"phase": "Succeeded" if deleted_at else "Failed"}})
    harness.kube.read("Pod", name)["metadata"]["deletionTimestamp"] = deleted_at
    await harness.once()
    assert verdict_of(harness, WORLD) == expected


async def test_an_update_outside_its_window_is_reached():
    harness = await running(1)
    harness.apply(*WORLD, image={"tag": "2"}, updateStrategy={"window": {"start": "22:00", "end": "23:00"}})
    assert await wait(harness) == "Current"
    assert harness.condition(*WORLD, "Progressing") == ("False", "RolloutPending")
    await assert_no_work_remains(harness)


@pytest.mark.parametrize("gateways", [1, 0], ids=["gateway", "canary"])
async def test_a_bad_image_fails_and_its_correction_succeeds(gateways):
    harness = await running(1, gateway={"replicas": gateways})
    harness.nodes.bad_images = ["node:bad"]
    harness.apply(*WORLD, image={"tag": "bad"})
    assert await wait(harness) == "Failed"
    assert argo_health(harness.kube.read(*WORLD))["message"].startswith("ImagePullFailed: ")
    assert harness.condition(*WORLD, "QuorumAvailable")[0] == "True"
    harness.apply(*WORLD, image={"tag": "2"})
    assert await wait(harness) == "Current"


async def test_an_outage_fails_after_five_minutes_even_if_the_operator_restarts():
    harness = await running(1)
    harness.nodes.unreachable = list(harness.nodes.nodes)
    await harness.once()
    harness.restart()
    harness.now_ms += 280_000
    assert (await harness.once()).requeue_seconds == 15
    assert verdict_of(harness, WORLD) == verdict_of(harness, VALIDATOR) == "InProgress"
    harness.now_ms += 10_000
    await harness.once()
    assert verdict_of(harness, WORLD) == verdict_of(harness, VALIDATOR) == "Failed"


async def test_an_invalid_spec_fails_at_once_and_leaves_unchecked_members_unknown():
    harness = await running(1, hibernated=True)
    harness.apply(*WORLD, sequencer={"leaseDuration": "1s"})
    await harness.once()
    assert [verdict_of(harness, item) for item in (WORLD, VALIDATOR, KEY)] == ["Failed", "Current", "Current"]
    harness.lose_last_valid()
    await harness.once()
    assert [verdict_of(harness, item) for item in (WORLD, VALIDATOR, KEY)] == ["Failed", "InProgress", "InProgress"]


async def test_a_warning_is_shown_without_failing_a_deployment():
    harness = await running(1)
    harness.nodes.state_bytes, harness.nodes.state_limit_bytes = 90, 100
    assert await wait(harness) == "Current"
    assert argo_health(harness.kube.read(*WORLD))["message"].startswith("StateNearlyFull: ")
