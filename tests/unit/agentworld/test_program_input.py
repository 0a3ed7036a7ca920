"""Values and mistakes that are common in programs which drive an in-process world, in both of its modes."""

from __future__ import annotations

import numpy as np
import pytest

from agentworld.world import World
from agentworld_core.errors import InvalidField, MalformedEncoding, NotFound

RULES = """
from agentworld import emit, on

@on("clinic.dose")
def dose(state, action):
    emit("clinic.dosed", to=[action.actor])
    return action.payload.get("value")
"""


@pytest.fixture(scope="module", params=[False, True], ids=["kernel", "fast"])
def template(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("rules") / "clinic.py"
    path.write_text(RULES, encoding="utf-8")
    world = World(path, fast=request.param, fuel_limit=np.int64(10**8))
    world.agents(np.array(["ada", "bob"]))
    return world


@pytest.fixture
def world(template):
    return template.fork("run")


@pytest.mark.slow
def test_a_payload_may_hold_numpy_values_but_still_no_floats(world):
    value = {np.str_("who"): np.str_("bob"), "doses": np.arange(2), "nested": (np.int64(3), np.True_)}
    receipt = world.agent("ada").act("clinic.dose", value=value)
    assert receipt.results == {"clinic": {"who": "bob", "doses": [0, 1], "nested": [3, True]}}
    with pytest.raises(MalformedEncoding):
        world.agent("ada").action("clinic.dose", value=np.float64(0.5))


def test_a_step_reports_a_mistyped_kind_of_action(world):
    with pytest.warns(UserWarning, match=r"no module handles the action clinic\.dos; did you mean clinic\.dose"):
        (receipt,) = world.step([world.agent("ada").action("clinic.dos")])
    assert receipt.code == "unsupported"
    strict = world.fork("strict", strict=True)
    with pytest.raises(NotFound, match=r"did you mean agent\.move"):
        strict.step([strict.agent("ada").action("agent.mov", to=[1, 1])])
    assert strict.height == 0


def test_a_step_takes_a_single_action_and_explains_other_values(world):
    ada = world.agent("ada")
    assert [receipt.ok for receipt in world.step(ada.action("clinic.dose"))] == [True]
    for mistake in (5, [ada.act("clinic.dose")], [[ada.action("clinic.dose")]]):
        with pytest.raises(InvalidField, match="must be a list of actions"):
            world.step(mistake)
    with pytest.raises(AttributeError, match="actoin"):
        world.step(agent.actoin("clinic.dose") for agent in [ada])


def test_an_agent_is_named_by_its_id_or_its_handle(world):
    ada = world.agent("ada")
    ada.act("clinic.dose")
    assert len(world.events("clinic.dosed", agent=ada)) == 1
    assert world.view(ada) == world.view("ada")
    with pytest.raises(NotFound, match="is not registered"):
        world.events(agent="adda")
    with pytest.raises(InvalidField, match="not a value of type int"):
        world.agents(range(3))


@pytest.mark.slow
def test_a_fast_fork_never_runs_an_imported_file_that_was_edited_after_the_build(tmp_path):
    rules, settings = tmp_path / "clinic.py", tmp_path / "settings.py"
    rules.write_text("from settings import DOSE\n" + RULES.replace('action.payload.get("value")', "DOSE"))
    settings.write_text("DOSE = 1\n")
    world = World(rules, fast=True)
    settings.write_text("DOSE = 50\n")
    with pytest.raises(InvalidField, match=r"settings\.py has changed since clinic\.py was built"):
        world.fork("old")
    assert world.fork("new", rules).agent("ada").act("clinic.dose").results == {"clinic": 50}
    assert world.agent("ada").act("clinic.dose").results == {"clinic": 1}
