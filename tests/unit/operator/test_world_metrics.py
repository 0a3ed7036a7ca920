"""The metric of the Worlds' conditions, on which the alerting rules rely."""

import asyncio
from collections import Counter

import pytest

from agentworld_operator.controller import Controller
from agentworld_operator.monitoring import OperatorMetrics
from tests.unit.operator.harness import running
from tests.unit.operator.operating import operating, reconciled
from tests.waiting import eventually

pytestmark = pytest.mark.quick


def samples(operator: Controller, name: str) -> list:
    metrics = OperatorMetrics(operator, Counter()).collect()
    return next(metric.samples for metric in metrics if metric.name == f"agentworld_operator_{name}")


def conditions(operator: Controller) -> dict[str, tuple[str, str]]:
    rows = [sample.labels for sample in samples(operator, "world_condition")]
    assert {row["world"] for row in rows} <= {"default/aurora"}
    return {row["condition"]: (row["status"], row["reason"]) for row in rows}


async def test_only_the_leader_reports_conditions_until_the_world_is_deleted():
    harness = await running(1)
    async with operating(harness) as leader:
        await reconciled(leader)
        stored = {row["type"]: (row["status"], row["reason"]) for row in harness.world["conditions"]}
        assert stored["Ready"] == ("True", "AsExpected")
        assert conditions(leader) == stored
        async with operating(harness, own_name="aw-1-b") as standby:
            await eventually(lambda: standby.cached_worlds)
            assert conditions(standby) == {}
            assert [samples(operator, "leader")[0].value for operator in (leader, standby)] == [1, 0]
        harness.kube.remove("World", "aurora")
        await eventually(lambda: not conditions(leader))
        assert samples(leader, "leader")[0].value == 1


async def test_new_leader_does_not_report_a_stored_status_as_healthy(monkeypatch):
    harness = await running(1)
    monkeypatch.setattr("agentworld_operator.controller.reconcile_world", lambda *_: asyncio.Event().wait())
    async with operating(harness) as operator:
        reported = await eventually(lambda: conditions(operator))
        assert (reported["Ready"][0], reported["Initialized"][0]) == ("Unknown", "True")
