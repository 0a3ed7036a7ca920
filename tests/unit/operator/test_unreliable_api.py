"""Tests that rollouts and restores complete despite stale lists and lost watch events."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest

from agentworld_operator.controller import Controller
from tests.effort import few_of
from tests.unit.operator.fake_kube import Object
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_restore_handoff import BACKUP, STORE, restored
from tests.unit.operator.test_rollout import images


async def pending_rollout() -> Harness:
    """Return a running World whose image has just been changed."""
    harness = await running(4)
    harness.apply("World", "aurora", image={"tag": "2"})
    return harness


async def pending_restore() -> Harness:
    """Return a World on an empty cluster that is about to be restored from a backup."""
    harness, _ = await restored()
    harness.apply("World", "aurora", validators={"replicas": 4}, storage=STORE, backup=BACKUP, image={"tag": "2"})
    return harness


def is_done(harness: Harness) -> bool:
    """Return whether the World has converged on the new image and the restore Secret is gone."""
    conditions = [harness.condition("World", "aurora", kind) for kind in ("Ready", "Progressing")]
    if conditions != [("True", "AsExpected"), ("False", "AsExpected")]:
        return False
    return images(harness) == ["node:2"] * 4 and "aurora-restored" not in harness.kube.names("Secret")


BEGIN = pytest.mark.parametrize("begin", [pending_rollout, pending_restore])


@pytest.mark.slow
@pytest.mark.parametrize("seed", few_of(range(4)))
async def test_restore_completes_despite_stale_lists(seed: int) -> None:
    harness = await pending_restore()
    epochs, late = len(harness.nodes.chain), harness.make_lists_stale(random.Random(seed))
    for _ in range(60):
        await harness.once()
    assert late() > 10
    assert is_done(harness)
    assert len(harness.nodes.chain) == epochs, "its keys are still those of its members"


@BEGIN
@pytest.mark.parametrize("seed", few_of(range(4)))
async def test_rollout_and_restore_complete_despite_lost_watch_events(
    begin: Callable[[], Awaitable[Harness]], seed: int
) -> None:
    harness, rng = await begin(), random.Random(seed)
    driver, lost = Controller(harness.context), 0

    def tell(event: str, obj: Object) -> None:
        nonlocal lost
        if rng.random() < 0.5:
            driver.on_event(obj["kind"], event, obj)
        else:
            lost += 1

    harness.kube.on_change = tell
    task = asyncio.create_task(driver.run())
    try:
        async with asyncio.timeout(1200):
            while not is_done(harness):
                await asyncio.sleep(1)
                harness.now_ms += 1000
                harness.nodes.step()
    finally:
        task.cancel()
    assert lost > 10
