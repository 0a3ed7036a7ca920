"""Tests that a lost validator pod returns as it last ran, while its pending update is known to fail."""

from __future__ import annotations

from typing import Any

import pytest

from agentworld_operator.reconcile.last_run import FAILING_HASH, LAST_RUN
from agentworld_operator.resources.objects import annotation, key_dir_secret
from tests.unit.operator.harness import Harness, built_once, running

NAME = "aurora-0"
SECRET = key_dir_secret(NAME)
TEMPLATE = {"resources": {"limits": {"memory": "1Gi"}}, "env": [{"name": "A", "value": "b"}], "podLabels": {"a": "b"}}


def spec_of(harness: Harness, name: str = NAME) -> dict[str, Any]:
    return dict(harness.kube.read("Pod", name)["spec"])


def image_of(harness: Harness) -> str:
    return str(spec_of(harness)["containers"][0]["image"])


def edit_template(harness: Harness, **template: Any) -> None:
    harness.apply("World", "aurora", validators={"template": template})


async def lose(harness: Harness, name: str = NAME) -> None:
    """Remove a pod and all canaries while no operator runs."""
    for pod in harness.kube.names("Pod"):
        if pod == name or pod.endswith(".canary"):
            harness.kube.remove("Pod", pod)
    harness.restart()
    await harness.passes(4)


@built_once
async def with_typo() -> Harness:
    harness = await running(1, gateway={"replicas": 0})
    harness.nodes.bad_images = ["node:2"]
    harness.apply("World", "aurora", image={"tag": "2"})
    await harness.passes(4)
    return harness


@built_once
async def with_template(replicas: int, gateways: int) -> Harness:
    """Return a World whose validators run with TEMPLATE. A single one got it by an update, which rewrote its record."""
    harness = await running(1, gateway={"replicas": gateways}) if replicas == 1 else Harness()
    await harness.edit(validators={"replicas": replicas, "template": TEMPLATE}, gateway={"replicas": gateways})
    return harness


@pytest.mark.parametrize(
    ("mistake", "replicas", "gateways"),
    [
        *((mistake, 1, 0) for mistake in ("tag", "chart", "selector", "memory", "policy")),
        ("tag", 4, 1),
        ("policy", 4, 0),
    ],
)
async def test_lost_pod_returns_as_it_last_ran(mistake, replicas, gateways):
    harness = await with_template(replicas, gateways)
    names = [f"aurora-{number}" for number in range(replicas)]
    before, canaries = {name: spec_of(harness, name) for name in names}, [f"{name}.canary" for name in names]
    harness.nodes.bad_images = ["node:2"]
    if mistake == "tag":
        harness.apply("World", "aurora", image={"tag": "2"})
    elif mistake == "chart":
        harness.image = "node:2"
        harness.restart()
    elif mistake == "memory":
        edit_template(harness, resources={"limits": {"memory": "1Mi"}})
    else:
        edit_template(harness, nodeSelector={"disk": "sdd"})
        if mistake == "selector":
            harness.nodes.unschedulable = canaries
        else:
            harness.kube.forbidden = [f"create Pod {name}" for name in canaries]
    await harness.passes(4)
    for name in (NAME, names[-1]):
        await lose(harness, name)
        assert spec_of(harness, name) == before[name]
    assert set(names) <= set(harness.nodes.nodes)


async def test_world_that_waits_for_stuck_rollouts_keeps_its_image():
    harness = await running(1, gateway={"replicas": 0})
    harness.image = "node:2"
    harness.restart()
    for _ in range(2):
        harness.now_ms += 400_000
        for other in ("default/a", "default/b", "default/c"):
            harness.context.turns.take(other, now_ms=harness.now_ms)
            harness.context.turns.observe(other, outdated=(), image_fails=True, now_ms=harness.now_ms)
    harness.now_ms += 400_000
    await harness.passes(4)
    harness.kube.remove("Pod", NAME)
    await harness.passes(4)
    assert image_of(harness) == "node:1"


@pytest.mark.quick
async def test_evicted_pod_returns_and_is_not_restarted_when_the_typo_is_undone():
    harness = await with_typo()
    evicted = harness.kube.read("Pod", NAME)["metadata"]["uid"]
    harness.kube.merge("Pod", NAME, {"status": {"phase": "Failed", "reason": "Evicted"}})
    await harness.settle()
    returned = harness.kube.read("Pod", NAME)["metadata"]["uid"]
    assert (returned != evicted, image_of(harness)) == (True, "node:1")
    await harness.edit(image={"tag": None})
    assert harness.kube.read("Pod", NAME)["metadata"]["uid"] == returned
    assert harness.condition("World", "aurora", "Progressing")[1] == "AsExpected"
    assert not annotation(harness.kube.read("Secret", SECRET), FAILING_HASH)


async def test_returned_pod_rolls_once_the_image_exists():
    harness = await with_typo()
    await lose(harness)
    starts, harness.nodes.bad_images = len(harness.nodes.restarts), []
    await harness.settle()
    assert (image_of(harness), harness.nodes.restarts[starts:]) == ("node:2", [NAME])


@pytest.mark.parametrize("case", ["hibernation", "OnDelete", "dead end", "no record", "damaged record"])
async def test_new_template_is_used(case):
    harness = await with_typo()
    if case == "hibernation":
        harness.apply("World", "aurora", hibernated=True)
        await harness.passes(4)
        harness.apply("World", "aurora", hibernated=False)
    elif case == "OnDelete":
        harness.apply("World", "aurora", updateStrategy={"type": "OnDelete"})
    elif case == "dead end":
        harness.nodes.bad_images = ["node:1", "node:2"]
    else:
        record = None if case == "no record" else "hash [1"
        harness.kube.merge("Secret", SECRET, {"metadata": {"annotations": {LAST_RUN: record}}})
    await lose(harness)
    await harness.settle()  # This fails if two pods take turns.
    assert image_of(harness) == "node:2"


async def test_record_is_not_used_after_another_image_has_run():
    harness = await running(1, gateway={"replicas": 0})
    harness.nodes.bad_images = ["node:2"]
    harness.apply("World", "aurora", image={"tag": "3"})
    harness.kube.remove("Pod", NAME)
    await harness.once()
    harness.apply("World", "aurora", image={"tag": "2"})
    await harness.passes(4)
    assert image_of(harness) == "node:3"
    await lose(harness)
    assert image_of(harness) == "node:2", "node:1 may be unable to read the data"
