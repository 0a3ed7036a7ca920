"""Tests that rollouts and restores complete despite stale lists, and watches that lag and lose events."""

import asyncio
import random

import pytest

from tests.effort import few_of
from tests.unit.operator.buckets import BACKUP
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.operating import operating, time_passing
from tests.unit.operator.test_restore_handoff import STORE, restored
from tests.unit.operator.test_rollout import images


async def pending_rollout() -> Harness:
    """Return a running World whose image has just been changed."""
    harness = await running(4)
    harness.apply("World", "aurora", image={"tag": "2"})
    return harness


async def pending_restore() -> Harness:
    """Return a World on an empty cluster that is about to be restored from a backup."""
    harness, _ = await restored()
    harness.apply("World", "aurora", validators={"replicas": 2}, storage=STORE, backup=BACKUP, image={"tag": "2"})
    return harness


def is_done(harness: Harness) -> bool:
    """Return whether the World has converged on the new image and the restore Secret is gone."""
    conditions = [harness.condition("World", "aurora", kind) for kind in ("Ready", "Progressing")]
    if conditions != [("True", "AsExpected"), ("False", "AsExpected")]:
        return False
    return {*images(harness)} == {"node:2"} and "aurora-restored" not in harness.kube.names("Secret")


BEGIN = pytest.mark.parametrize("begin", [pending_rollout, pending_restore])


@pytest.mark.parametrize("seed", few_of(range(4)))
async def test_restore_completes_despite_stale_lists(seed):
    harness = await pending_restore()
    epochs, late = len(harness.nodes.chain), harness.make_lists_stale(random.Random(seed))
    await harness.passes(60)
    assert late() > 10
    assert is_done(harness)
    assert len(harness.nodes.chain) == epochs, "its keys are still those of its members"


@BEGIN
@pytest.mark.parametrize("seed", few_of(range(4)))
async def test_rollout_and_restore_complete_despite_watches_that_lag_and_lose_events(begin, seed):
    harness, rng, lags = await begin(), random.Random(seed), 0
    epochs = len(harness.nodes.chain)
    async with operating(harness, delivers=lambda: rng.random() < 0.5), time_passing(harness), asyncio.timeout(1200):
        while not is_done(harness):
            harness.kube.lagging, lags = True, lags + 1
            await asyncio.sleep(rng.uniform(0, 12))
            harness.kube.catch_up()
            await asyncio.sleep(0.1)
    assert lags > 0
    assert len(harness.nodes.chain) == epochs, "its keys are still those of its members"
