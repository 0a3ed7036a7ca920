"""Tests that a policy which protects one of a World's objects does not stop the repair of its pods."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.operator.harness import running


@pytest.mark.parametrize(
    ("kind", "edit"),
    [
        ("Service", {"observers": {"replicas": 0}}),
        ("Deployment", {"observers": {"replicas": 0}}),
        ("NetworkPolicy", {"network": {"networkPolicy": False}}),
    ],
)
async def test_a_lost_pod_returns_although_an_object_cannot_be_deleted(kind: str, edit: dict[str, Any]) -> None:
    harness = await running(1, observers={"replicas": 1})
    harness.kube.admit = lambda verb, other, _name: "protected" if (verb, other) == ("delete", kind) else ""
    harness.apply("World", "aurora", **edit)
    harness.kube.remove("Pod", "aurora-0")
    for _ in range(4):
        await harness.once()
    assert "aurora-0" in harness.kube.names("Pod")
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ObjectsRefused")
    assert f"rejected {kind} aurora-" in harness.message("World", "aurora", "Degraded")

    harness.kube.admit = lambda *_: ""
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded")[0] == "False"


async def test_a_lost_pod_returns_although_a_rotation_cannot_store_its_progress() -> None:
    harness = await running(4)
    harness.kube.admit = lambda verb, _kind, name: "protected" if (verb, name) == ("update", "aurora-0-g2") else ""
    harness.apply("MembershipKey", "aurora-0", generation=2)
    for _ in range(12):
        await harness.once()
    harness.kube.remove("Pod", "aurora-3")
    await harness.once()
    assert "aurora-3" in harness.kube.names("Pod")
    assert "rejected Secret aurora-0-g2" in harness.message("World", "aurora", "Degraded")

    harness.kube.admit = lambda *_: ""
    await harness.settle()
    assert harness.status("MembershipKey", "aurora-0")["activeGeneration"] == 2
