"""Tests of automatic volume expansion up to ``storage.maxSize``, and of the warnings before space runs out."""

import dataclasses
from typing import Any

import pytest

from agentworld_client.nodes.status import NodeStatus
from agentworld_core.manifests.pod_template import VolumeSpec
from agentworld_operator.plan.volumes import Growth, plan_growth
from tests.unit.operator.harness import Harness, mentioning, running

pytestmark = pytest.mark.quick


NEARLY_FULL = NodeStatus(storage_used_percent=80)
NO_LIMIT = "storage.size"
NO_RESIZER = "15Gi"
GROWS = VolumeSpec(size="10Gi", max_size="40Gi")


def claim(asks_for: str, *, has: str = "", waits: str = "") -> dict[str, Any]:
    conditions = [{"type": "FileSystemResizePending", "status": "True", "message": waits}] if waits else []
    status = {"capacity": {"storage": has or asks_for}, "conditions": conditions}
    return {"spec": {"resources": {"requests": {"storage": asks_for}}}, "status": status}


@pytest.mark.parametrize(
    ("storage", "volume", "status", "plan"),
    [
        (VolumeSpec(size="10Gi"), claim("10Gi"), NEARLY_FULL, Growth(blocker=NO_LIMIT)),
        (GROWS, claim("10Gi"), NodeStatus(storage_used_percent=79), Growth()),
        (GROWS, claim("10Gi"), None, Growth()),  # The node is unreachable.
        (GROWS, claim("10Gi"), NEARLY_FULL, Growth(request="15360Mi")),
        # The node could not measure the percentage.
        (GROWS, claim("10Gi"), NodeStatus(storage_state="full"), Growth(request="15360Mi")),
        (GROWS, claim("30Gi"), NEARLY_FULL, Growth(request="40Gi")),  # The last step stops at maxSize.
        (GROWS, claim("40Gi"), NEARLY_FULL, Growth(blocker="40Gi")),
        # This claim and the next one were resized manually.
        (GROWS, claim("50Gi"), NEARLY_FULL, Growth(blocker="40Gi")),
        (GROWS, claim("20Gi"), NEARLY_FULL, Growth(request="30720Mi")),
        (GROWS, claim("1Gi", has="10Gi"), NEARLY_FULL, Growth(request="15360Mi")),  # It got more than requested.
        (GROWS, claim("15Gi", has="10Gi"), NEARLY_FULL, Growth(blocker=NO_RESIZER, may_resolve=True)),
        (
            GROWS,
            claim("15Gi", has="10Gi", waits="start the pod again"),
            NEARLY_FULL,
            Growth(blocker="start the pod again"),
        ),
        # A step is at least 1Gi.
        (VolumeSpec(size="100M", max_size="1Ti"), claim("100M"), NEARLY_FULL, Growth(request="1120Mi")),
    ],
)
def test_nearly_full_volume_grows_by_half(storage, volume, status, plan, text_snapshot):
    growth = plan_growth(storage, volume, status)
    # The expected blocker is only a name or a number that the message must contain.
    assert dataclasses.replace(growth, blocker=plan.blocker) == plan
    assert bool(growth.blocker) is bool(plan.blocker)
    assert plan.blocker in growth.blocker
    if plan.blocker:
        assert growth.blocker == text_snapshot


def sizes(harness: Harness) -> list[str]:
    names = harness.kube.names("PersistentVolumeClaim")
    claims = [harness.kube.read("PersistentVolumeClaim", name) for name in names]
    return [item["spec"]["resources"]["requests"]["storage"] for item in claims]


def finish_resizes(harness: Harness) -> None:
    """Set each volume's capacity to the size that its claim requests."""
    for name, size in zip(harness.kube.names("PersistentVolumeClaim"), sizes(harness), strict=True):
        harness.kube.merge("PersistentVolumeClaim", name, {"status": {"capacity": {"storage": size}}})


@pytest.mark.slow
async def test_volumes_grow_in_steps_and_reaching_the_limit_is_reported(text_snapshot):
    template = {"storage": {"size": "10Gi", "maxSize": "20Gi"}}
    harness = Harness()
    await harness.edit(validators={"replicas": 4, "template": template})
    finish_resizes(harness)
    restarts = len(harness.nodes.restarts)
    harness.nodes.used_percent = {"aurora-0": 85, "aurora-2": 99}
    await harness.settle()
    assert sizes(harness) == ["15360Mi", "10Gi", "15360Mi", "10Gi"]
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected"), "they are growing"
    finish_resizes(harness)
    await harness.settle()
    assert sizes(harness) == ["20Gi", "10Gi", "20Gi", "10Gi"]
    finish_resizes(harness)
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "VolumeNearlyFull")
    says = harness.message("World", "aurora", "Degraded")
    assert mentioning(says, "aurora-0", "storage.maxSize", "20Gi", "aurora-2") == text_snapshot
    assert len(harness.nodes.restarts) == restarts
    harness.nodes.used_percent = {}
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert sizes(harness) == ["20Gi", "10Gi", "20Gi", "10Gi"], "a volume never shrinks"


async def test_storage_class_without_expansion_is_reported_before_the_volume_is_full(text_snapshot):
    harness = Harness()
    storage = {"size": "10Gi", "maxSize": "20Gi"}
    await harness.edit(validators={"replicas": 1, "template": {"storage": storage}})
    harness.kube.forbidden = ["patch PersistentVolumeClaim aurora-0"]
    harness.nodes.used_percent = {"aurora-0": 80}
    await harness.passes(3)
    assert harness.condition("World", "aurora", "Degraded") == ("True", "VolumeNearlyFull")
    says = harness.message("World", "aurora", "Degraded")
    assert "patch PersistentVolumeClaim aurora-0 is forbidden" in says
    assert "docs/operations/scaling.md" in says
    assert says == text_snapshot
    assert harness.outcome.requeue_seconds is not None, "a person may allow it, and nothing tells of that"


async def test_without_a_limit_no_volume_grows_but_a_nearly_full_one_is_reported():
    harness = await running(1)
    harness.nodes.used_percent = {"aurora-0": 99}
    await harness.settle()
    assert sizes(harness) == ["10Gi"]
    assert harness.condition("World", "aurora", "Degraded") == ("True", "VolumeNearlyFull")
    assert harness.condition("Validator", "aurora-0", "Degraded") == ("True", "VolumeNearlyFull")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("storage", "used_percent", "reason"),
    [({"maxSize": "20Gi"}, 99, "VolumeNearlyFull"), ({"size": "15Gi"}, 10, "VolumeStuck")],
)
async def test_a_resize_that_does_not_finish_is_reported_after_five_minutes(
    storage, used_percent, reason, text_snapshot
):
    harness = await running(1)
    finish_resizes(harness)
    harness.apply("World", "aurora", validators={"template": {"storage": storage}})
    harness.nodes.used_percent = {"aurora-0": used_percent}
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert 0 < (harness.outcome.requeue_seconds or 0) <= 300
    harness.restart()
    harness.now_ms += 300_000
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("True", reason)
    assert mentioning(harness.message("World", "aurora", "Degraded"), "15") == text_snapshot
    finish_resizes(harness)
    harness.nodes.used_percent = {}
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    await harness.edit(validators={"template": {"storage": {"size": "18Gi"}}})
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected"), "each resize has its deadline"


async def test_a_claim_that_stays_terminating_is_reported_after_five_minutes():
    harness = await running(1)
    protection = {"metadata": {"finalizers": ["kubernetes.io/pvc-protection"]}}
    harness.kube.merge("PersistentVolumeClaim", "aurora-0", protection)
    harness.kube.remove("PersistentVolumeClaim", "aurora-0")
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    harness.now_ms += 300_000
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "VolumeStuck")


@pytest.mark.slow
async def test_a_world_is_degraded_from_80_percent_of_its_state_limit():
    harness = await running(1)
    harness.nodes.state_bytes, harness.nodes.state_limit_bytes = 799, 1000
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    harness.nodes.state_bytes = 800
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "StateNearlyFull")
    assert "agentworld proposal state-limit" in harness.message("World", "aurora", "Degraded")


async def test_the_world_shows_the_shortest_forecast_and_ignores_its_drift():
    harness, day = await running(1), 86_400
    shown = []
    for seconds in (70 * day + 5, 68 * day, 30 * day, None):
        harness.nodes.seconds_left = seconds
        await harness.settle()
        shown.append(harness.world["storage"].get("secondsLeft"))
    assert shown == [70 * day, 70 * day, 30 * day, None]
