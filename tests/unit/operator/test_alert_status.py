"""Tests of the alert counters, dead letters and replay schedule in the World status."""

import dataclasses
from typing import Any

import pytest

from agentworld_client.nodes.status import AlertsState, LastAlert, ReplayState, SinkState
from tests.unit.operator.harness import START_MS, Harness, mentioning, running

pytestmark = pytest.mark.quick


ALERTS = ("True", "AsExpected")


def row(harness: Harness, name: str) -> dict[str, Any]:
    """Return a validator's row of ``status.replay``."""
    return next(row for row in harness.world["replay"] if row["targetNode"] == name)


async def test_alerts_are_counted_per_validator_and_in_total():
    harness = await running(4)
    raised = LastAlert(node_id="aurora-3", code="reconcile_diverged", raised_ms=START_MS)
    harness.nodes.alerts = {
        "aurora-0": AlertsState(accepted=7, delivered=4, pending=1, dropped=2, suppressed=5, last=(raised,)),
        "aurora-1": AlertsState(accepted=3, delivered=3),
    }
    await harness.settle()
    assert [row["targetNode"] for row in harness.world["replay"]] == ["aurora-0", "aurora-1"]
    assert harness.world["alerts"] == {
        "lastEmitted": [{"node": "aurora-3", "code": "reconcile_diverged", "time": "2026-01-01T00:00:00Z"}],
        "suppressed": 5,
        "counters": {"accepted": 10, "delivered": 7, "pending": 1, "dead": 0, "dropped": 2},
    }
    harness.nodes.unreachable = ["aurora-0"]
    await harness.settle()
    assert harness.world["alerts"]["counters"]["accepted"] == 10, "who does not answer has not forgotten its alerts"


@pytest.mark.slow
async def test_dead_letters_emit_one_event_until_all_are_delivered(text_snapshot):
    harness = await running(2)
    dead = AlertsState(accepted=2, dead=2, sinks=(SinkState(name="webhook", error="refuses connections"),))
    harness.nodes.alerts = {"aurora-1": dead}
    await harness.edit(replay={"suspend": True})
    assert harness.world["deadLetters"] == 2
    assert harness.condition("World", "aurora", "AlertsDelivered") == ("False", "DeadLettersGrowing")
    assert mentioning(harness.message("World", "aurora", "AlertsDelivered"), "aurora-1", "webhook") == text_snapshot
    for state in (dead, AlertsState(accepted=2, delivered=1, dead=1)):
        harness.nodes.alerts["aurora-1"] = state
        await harness.settle()
        assert harness.condition("World", "aurora", "AlertsDelivered") == ("False", "DeadLettersGrowing")
    assert len(harness.events("DeadLettersGrowing")) == 1
    assert harness.events("DeadLettersReplayed") == []
    harness.nodes.alerts["aurora-1"] = AlertsState(accepted=3, delivered=2, pending=1)
    await harness.settle()
    assert harness.condition("World", "aurora", "AlertsDelivered") == ALERTS
    assert len(harness.events("DeadLettersReplayed")) == 1


async def test_replay_row_follows_the_interval_and_shows_the_advisor_decision():
    harness = await running(2)
    replay = ReplayState(last_ms=START_MS, replayed=3)
    harness.nodes.alerts = {"aurora-1": AlertsState(accepted=9, dead=9, replay=replay)}
    await harness.edit(replay={"suspend": False, "interval": "24h"})
    shown = row(harness, "aurora-1")
    assert (shown["lastReplayTime"], shown["nextReplayTime"]) == ("2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z")
    assert (shown["deadLetters"], shown["replayedTotal"]) == (9, 3)
    assert "decision" not in shown, "the numbers of the World count"
    advised = dataclasses.replace(replay, decision="80 a run")
    harness.nodes.alerts["aurora-1"] = AlertsState(accepted=9, dead=9, replay=advised)
    harness.apply("World", "aurora", replay={"interval": "12h"})
    await harness.once()
    shown = row(harness, "aurora-1")
    assert shown["nextReplayTime"] == "2026-01-01T12:00:00Z"
    assert shown["decision"] == "80 a run"


async def test_alerts_with_names_that_violate_the_schema_are_left_out_of_the_status():
    harness = await running(2)
    strange = tuple(
        LastAlert(node_id=name, code=code) for name, code in (("Ä", "x"), ("aurora-0", ""), ("a", "c" * 65))
    )
    harness.nodes.alerts = {"aurora-0": AlertsState(accepted=1, delivered=1, last=strange)}
    await harness.settle()
    assert "lastEmitted" not in harness.world["alerts"]
