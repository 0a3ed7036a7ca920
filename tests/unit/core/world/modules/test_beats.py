"""Beats: periodic timer events, which the kernel emits only while a module subscribes to them."""

from typing import Any

import pytest

from agentworld_core.errors import StateMismatch
from agentworld_core.messages import WorldEvent
from agentworld_core.world.kernel import StepResult, replay_events
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_core.world.state import BeatRecord
from tests.unit.core.world.modules.governed import GovernedWorld, kinds

BEATS = [{"event_kinds": ["step.beat"]}]
EVERY_MS = 10_000  # longer than the steps that install a module


def count(given: dict[str, Any]) -> Any:
    """Append the number of each beat to the state, or 0 for another event."""
    return {"new_state": given["state"] + b"%d " % given["event"]["payload"].get("beat", 0)}


def a_world(**modules: list[dict[str, Any]]) -> GovernedWorld:
    world = GovernedWorld(rules=1, beat_ms=EVERY_MS)
    for name, subscriptions in modules.items():
        world.install(name, count, kind="reducer", subscriptions=subscriptions)
    return world


def at(world: GovernedWorld, beats: float) -> StepResult:
    """Execute an empty step at this multiple of the beat interval."""
    return world.step(time_ms=int(beats * EVERY_MS))


def seen(world: GovernedWorld, module_id: str) -> bytes:
    record = ModuleStateRecord.read(world.tree, module_id)
    return b"" if record is None else record.state


def test_a_step_emits_a_beat_when_one_is_due():
    world = a_world(lake=BEATS, mill=BEATS)
    assert kinds(at(world, 0.9)) == []
    result = at(world, 1)
    assert kinds(result) == ["step.beat", "module.state_updated", "module.state_updated"]
    assert result.events[1].payload == {"beat": 1, "due_ms": 2 * EVERY_MS}
    assert kinds(at(world, 1.9)) == []
    at(world, 2.3)
    at(world, 3)
    assert seen(world, "lake") == seen(world, "mill") == b"1 2 3 "
    assert replay_events(world.first, world.events) == world.tree


def test_missed_beats_are_coalesced_into_one_after_an_outage():
    world = a_world(lake=BEATS)
    at(world, 61.5)
    assert kinds(at(world, 62.4)) == []
    at(world, 62.5)
    assert seen(world, "lake") == b"1 2 "


@pytest.mark.parametrize("others", [{}, {"log": [{"event_kinds": ["*"]}]}])
def test_there_are_no_beats_unless_a_module_subscribes_to_them_by_name(others):
    world = a_world(**others)
    assert "step.beat" not in kinds(at(world, 5))
    assert BeatRecord.read(world.tree) == BeatRecord(0, EVERY_MS, EVERY_MS)


def test_beats_start_when_a_subscriber_is_activated_and_stop_when_it_is_deactivated():
    world = a_world()
    at(world, 5)
    world.install("lake", count, kind="reducer", subscriptions=BEATS)
    assert kinds(world.step()) == ["step.beat", "module.state_updated"]
    world.decide({"deactivate": [{"module_id": "lake", "reason": "it is dry"}]})
    assert kinds(at(world, 9)) == []


def test_replay_rejects_a_beat_that_skips_a_number():
    world = a_world(lake=BEATS)
    last = world.events[-1]
    beat = WorldEvent(last.event_id + 1, last.tick, "", "step.beat", {"beat": 2, "due_ms": EVERY_MS})
    with pytest.raises(StateMismatch, match="the next beat is 1"):
        replay_events(world.tree, [beat])
