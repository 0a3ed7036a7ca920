"""An in-process world handles a beat that runs out of fuel in the same way as a validator."""

import pytest

from agentworld.world import RuleFailedWarning, World

CLOCK = """from agentworld import emit, every_beat

@every_beat()
def tick(state):
    for number in range(25):
        emit("clock.due", number=number)
"""
TOWN = """from agentworld import on, on_event

@on_event("clock.due")
def endless_loop(state, event):
    while True:
        pass

@on("town.greet")
def greet(state, action):
    return "hello"
"""


def test_a_correct_action_is_not_refused_because_the_beat_used_up_the_fuel(tmp_path):
    for name, source in (("clock", CLOCK), ("town", TOWN)):
        (tmp_path / f"{name}.py").write_text(source)
    world = World([tmp_path / "clock.py", tmp_path / "town.py"], fuel_limit=10_000_000, strict=False)
    with pytest.warns(RuleFailedWarning, match=r"(?s)out_of_fuel.*in endless_loop.*step_limit_exceeded"):
        (receipt,) = world.step([world.agent("ada").action("town.greet")], ms=1000)
    assert (receipt.ok, receipt.results) == (True, {"town": "hello"})
    assert len(world.events("step.beat")) == 1
