"""The scheduling and the status of a World's limits. The governance steps are tested in tests/unit/control."""

import asyncio
import dataclasses
from typing import Any

from agentworld_control.conditions import LIMITS_APPLIED, false, true
from agentworld_control.limits.status import LimitsStatus, Progress
from agentworld_operator.reconcile import limits
from tests.unit.operator.harness import running
from tests.unit.operator.operating import operating, time_passing


async def test_the_world_reports_each_step_and_a_new_operator_continues(monkeypatch):
    harness = await running(1, gateway={"replicas": 0}, genesis={"maxStateBytes": 2**20})
    steps: list[LimitsStatus] = []
    result, progress = false(LIMITS_APPLIED, "SignaturesMissing", "sign"), {"fuel-limit": Progress(proposal=3)}

    async def apply_limits(_client: Any, last: LimitsStatus, **_options: Any) -> LimitsStatus:
        steps.append(last)
        return dataclasses.replace(last, progress=progress, condition=result) if last.condition else LimitsStatus()

    async def state_after(seconds: int) -> dict[str, str]:
        await asyncio.sleep(seconds)
        rows = harness.status("World", "aurora")["conditions"]
        kinds = (LIMITS_APPLIED, "Reconciling", "Degraded")
        return {row["type"]: row["reason"] for row in rows if row["type"] in kinds and row["status"] == "True"}

    monkeypatch.setattr(limits, "apply_limits", apply_limits)
    async with time_passing(harness), operating(harness):
        assert (await state_after(5), steps) == ({}, []), "the limit of the genesis is never applied again"
        harness.kube.merge("World", "aurora", {"spec": {"governance": {"fuelLimit": 20_000_000}}})
        assert await state_after(5) == {"Reconciling": "SignaturesMissing"}
        result = true(LIMITS_APPLIED)
        assert await state_after(15) == {LIMITS_APPLIED: "AsExpected"}
    steps.clear()
    async with time_passing(harness), operating(harness):
        assert await state_after(20) == {LIMITS_APPLIED: "AsExpected"}
        assert (steps[0].progress, steps[0].condition) == (progress, result)
        harness.kube.merge("World", "aurora", {"spec": {"governance": {"fuelLimit": None}}})
        assert await state_after(5) == {}
        assert "limitsCheckpoint" not in harness.status("World", "aurora")
