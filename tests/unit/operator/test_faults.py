"""A roll and a restore end as declared, however late lists are, and whatever watches do not tell."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest

from agentworld_operator.controller import Controller
from tests.effort import few_of
from tests.unit.operator.fake_kube import Object
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_restore import BACKUP, STORE, restored
from tests.unit.operator.test_rollout import images


async def rolled() -> Harness:
    """A running World whose image was edited."""
    harness = await running(4)
    harness.apply("World", "aurora", image={"tag": "2"})
    return harness


async def brought_back() -> Harness:
    """A World on an empty cluster, with the copy of a lost one."""
    harness, _ = await restored()
    harness.apply("World", "aurora", validators={"replicas": 4}, storage=STORE, backup=BACKUP, image={"tag": "2"})
    return harness


def is_done(harness: Harness) -> bool:
    """True when the world runs as its manifest says, with the keys that it had, and nothing is left to do."""
    conditions = [harness.condition("World", "aurora", kind) for kind in ("Ready", "Progressing")]
    if conditions != [("True", "AsExpected"), ("False", "AsExpected")]:
        return False
    return images(harness) == ["node:2"] * 4 and "aurora-restored" not in harness.kube.names("Secret")


BEGIN = pytest.mark.parametrize("begin", [rolled, brought_back])


@pytest.mark.slow
@pytest.mark.parametrize("seed", few_of(range(4)))
async def test_a_restore_takes_lists_of_a_moment_ago(seed: int) -> None:
    harness = await brought_back()
    epochs, late = len(harness.nodes.chain), harness.list_late(random.Random(seed))
    for _ in range(60):
        await harness.once()
    assert late() > 10
    assert is_done(harness)
    assert len(harness.nodes.chain) == epochs, "its keys are still those of its members"


@BEGIN
@pytest.mark.parametrize("seed", few_of(range(4)))
async def test_events_that_never_come_hold_nothing_up(begin: Callable[[], Awaitable[Harness]], seed: int) -> None:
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
