"""Tests that a World that is stuck for its own reasons does not block a new default image for other tenants."""

import pytest

from agentworld_core.planning.rollout import RolloutTurns
from tests.unit.operator.harness import Harness, mentioning, running
from tests.unit.operator.test_rollout import cordon, upgrade

pytestmark = pytest.mark.quick


MINUTE_MS = 60_000


async def wait_minutes(harness: Harness, minutes: int) -> None:
    for _ in range(minutes // 5):
        harness.now_ms += 5 * MINUTE_MS
        await harness.once()


def count_free_slots(harness: Harness) -> int:
    return sum(harness.context.turns.take(f"other/{name}", now_ms=harness.now_ms) for name in "abc")


async def start_blocked_rollout(cause: str) -> Harness:
    harness = await running(1, gateway={"replicas": 0})
    if cause == "quota":
        harness.kube.forbidden = ["create Pod aurora-0.canary"]
        harness.kube.why_forbidden = ": exceeded quota: tight"
    elif cause == "unschedulable":
        cordon(harness, "aurora-0")
    else:
        harness.nodes.bad_images = ["node:2"]
    upgrade(harness, "node:2")
    await harness.passes(3)
    return harness


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "free_slots"), [("quota", 3), ("unschedulable", 3), ("image", 2)])
async def test_a_stuck_rollout_keeps_its_slot_only_if_the_image_may_be_at_fault(cause, free_slots):
    harness = await start_blocked_rollout(cause)
    await wait_minutes(harness, 15)
    assert count_free_slots(harness) == free_slots
    await harness.once()
    assert harness.condition("World", "aurora", "Progressing") == ("True", "Rolling")
    assert harness.condition("World", "aurora", "Degraded")[0] == "True", "it still reports its own failure"


@pytest.mark.slow
async def test_a_rollout_that_lost_its_slot_needs_another_before_it_replaces_a_validator():
    harness = await start_blocked_rollout("quota")
    await wait_minutes(harness, 15)
    assert count_free_slots(harness) == 3
    harness.kube.forbidden = []
    await harness.settle()
    assert harness.nodes.restarts == ["aurora-0"]
    assert harness.condition("World", "aurora", "Progressing") == ("False", "RolloutPending")
    harness.context.turns.end("other/a")
    await harness.settle()
    assert harness.nodes.restarts == ["aurora-0", "aurora-0"]


@pytest.mark.parametrize(("is_paused", "free_slots"), [(False, 2), (True, 3)])
async def test_a_last_validator_that_fails_with_the_image_keeps_the_slot(*, is_paused, free_slots):
    harness = await running(1, gateway={"replicas": 0})
    upgrade(harness, "node:2")
    while "aurora-0" in harness.kube.names("Pod"):
        await harness.once()
    harness.nodes.slow_sync = ["aurora-0"]
    await harness.settle()
    harness.apply("World", "aurora", updateStrategy={"pause": is_paused})
    await wait_minutes(harness, 15)
    assert count_free_slots(harness) == free_slots


def get_stuck(turns: RolloutTurns, worlds: list[str], *, until_ms: int) -> None:
    """Let each World take a slot 15 minutes before ``until_ms``, and fail with the image from then on."""
    for now_ms in range(until_ms - 15 * MINUTE_MS, until_ms + 1, 5 * MINUTE_MS):
        for world in worlds:
            assert turns.take(world, now_ms=now_ms)
            turns.observe(world, outdated=("gateway",), image_fails=True, now_ms=now_ms)


def test_one_namespace_cannot_block_all_slots_but_three_can():
    turns, worlds = RolloutTurns(), ["a/0", "a/1", "a/2"]
    get_stuck(turns, worlds, until_ms=15 * MINUTE_MS)
    assert not turns.take("a/3", now_ms=15 * MINUTE_MS)
    get_stuck(turns, [*worlds, "b/0", "c/0"], until_ms=30 * MINUTE_MS)
    assert not turns.take("d/0", now_ms=30 * MINUTE_MS)


async def test_a_waiting_world_names_the_stuck_rollouts(text_snapshot):
    harness = await running(1)
    upgrade(harness, "node:2")
    get_stuck(harness.context.turns, ["a/pond", "b/lake", "c/sea"], until_ms=harness.now_ms)
    await harness.once()
    assert harness.condition("World", "aurora", "Progressing") == ("False", "RolloutPending")
    text = harness.message("World", "aurora", "Progressing")
    assert mentioning(text, "a/pond, b/lake, c/sea", "node.image") == text_snapshot
