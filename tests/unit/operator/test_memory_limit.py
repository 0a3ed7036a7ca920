"""Tests that a validator is not replaced by a pod whose memory limit is too low for it."""

from typing import Any

import pytest

from agentworld_operator.plan.memory_limit import explain_low_memory_limit
from tests.unit.operator.harness import Harness, running

MIB = 1024 * 1024


def resources(limit: str | None) -> dict[str, Any]:
    return {"limits": {"memory": limit}} if limit else {}


def set_limit(harness: Harness, limit: str) -> None:
    harness.apply("World", "aurora", validators={"template": {"resources": resources(limit)}})


@pytest.mark.parametrize(
    ("before", "after", "peak_mib", "fits"),
    [
        ("1Gi", "256Mi", 300, False),
        (None, "256Mi", 300, False),
        ("1Gi", "64Mi", 0, False),
        ("1Gi", "256Mi", 0, True),
        ("1Gi", "300Mi", 300, True),
        ("1Gi", None, 300, True),
        ("1Gi", "1024Mi", 1030, True),
        ("32Mi", "64Mi", 0, True),
    ],
)
def test_only_a_lowered_limit_must_exceed_the_peak(before, after, peak_mib, fits):
    problem = explain_low_memory_limit(resources(before), resources(after), peak_bytes=peak_mib * MIB)
    assert (not problem) is fits


async def test_only_validator_keeps_running_until_the_limit_fits():
    harness = await running(1)
    harness.nodes.peak_memory_bytes, old_uid = 300 * MIB, harness.uids()["aurora-0"]
    set_limit(harness, "256Mi")
    await harness.settle()
    harness.now_ms += 60_000
    await harness.settle()
    assert harness.uids()["aurora-0"] == old_uid
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    assert "limit of 256Mi. Raise resources.limits.memory" in harness.message("World", "aurora", "Stalled")

    set_limit(harness, "512Mi")
    await harness.settle()
    assert harness.uids()["aurora-0"] != old_uid
    assert harness.condition("World", "aurora", "Stalled")[0] != "True"


async def test_limit_that_admission_gives_the_canary_counts(monkeypatch):
    harness = await running(1)
    harness.nodes.peak_memory_bytes, old_uid, step = 300 * MIB, harness.uids()["aurora-0"], harness.nodes.step

    def step_with_limit_range() -> None:
        if canary := harness.kube.objects.get(("Pod", "default", "aurora-0.canary")):
            canary["spec"]["containers"][0]["resources"] = resources("64Mi")
        step()

    monkeypatch.setattr(harness.nodes, "step", step_with_limit_range)
    await harness.edit(validators={"template": {"resources": {"requests": {"cpu": "50m"}}}})
    assert harness.uids()["aurora-0"] == old_uid
    assert "limit of 64Mi" in harness.message("World", "aurora", "Progressing")
