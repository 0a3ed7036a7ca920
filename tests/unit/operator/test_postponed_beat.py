"""Tests that a World that commits blocks is still degraded while its beat (the periodic timer event) is postponed."""

from __future__ import annotations

from tests.unit.operator.harness import Harness


async def test_a_world_is_degraded_while_its_beat_is_postponed() -> None:
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 1})
    harness.nodes.beat_problem = "the beat is postponed: it took longer than 2 s in module weather"
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "BeatPostponed")
    assert "module weather" in harness.message("World", "aurora", "Degraded")
    harness.nodes.beat_problem = ""
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
