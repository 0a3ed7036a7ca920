"""An in-process world can raise its fuel limit, and names the line and the setting when a rule exceeds it."""

from __future__ import annotations

from pathlib import Path

import pytest

from agentworld.world import RuleFailed, RuleFailedWarning, World
from agentworld_client.errors import VerificationFailed

pytestmark = pytest.mark.slow

CROWD = """from agentworld import chance, every_beat, on, rows

people = rows("people")

@on("crowd.count")
def count(state, action, up_to: int):
    total = 0
    while total < up_to: total += 1
    return total

@every_beat()
def live(state):
    for number in range(10_000):
        person = people.setdefault(str(number), {"x": 0, "y": 0, "age": 0})
        person["x"], person["y"] = chance(100), chance(100)
        person["age"] += 1
"""


@pytest.fixture
def crowd(tmp_path: Path) -> Path:
    (tmp_path / "crowd.py").write_text(CROWD)
    return tmp_path / "crowd.py"


def test_one_rule_steps_ten_thousand_agents_that_have_a_row_each(crowd: Path, tmp_path: Path) -> None:
    world = World(crowd, fuel_limit=2_000_000_000, strict=True)
    world.step(ms=2_000)
    assert [person["age"] for person in world.rows("crowd", "people").values()] == [2] * 10_000
    world.export(tmp_path / "run.tar")


def test_a_failure_names_the_line_and_the_setting_and_a_fork_can_raise_the_limit(crowd: Path) -> None:
    world = World(crowd, strict=True)
    with pytest.raises(RuleFailed, match=r'(?s)raise fuel_limit.*stopped at: File "crowd.py", line 8, in count'):
        world.agent("ada").act("crowd.count", up_to=200_000)
    assert "line 8" not in str(world.events("module.call_failed"))
    generous = world.fork("generous", fuel_limit=1_000_000_000)
    for fork in (generous, generous.fork("inherits")):
        assert fork.agent("ada").act("crowd.count", up_to=200_000).results == {"crowd": 200_000}


def test_a_warning_names_the_line_at_a_beat(crowd: Path) -> None:
    with pytest.warns(RuleFailedWarning, match=r'(?s)at a beat.*stopped at: File "crowd.py", line 1[3-6], in live'):
        World(crowd).step(ms=1_000)


def test_export_explains_that_a_native_run_has_exceeded_the_fuel(crowd: Path, tmp_path: Path) -> None:
    world = World(crowd, native=True, strict=True)
    world.agent("ada").act("crowd.count", up_to=200_000)
    with pytest.raises(VerificationFailed, match=r"(?s)height 2.*CPython.*crowd.count.*fuel_limit above 10_000_000"):
        world.export(tmp_path / "run.tar")
    assert not (tmp_path / "run.tar").exists()
