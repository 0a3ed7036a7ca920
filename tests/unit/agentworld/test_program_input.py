"""Values and mistakes that are common in programs which drive an in-process world, in both of its modes."""

import pickle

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


@pytest.fixture(params=[False, True], ids=["kernel", "fast"])
def world(request, save_script):
    template = World(save_script("clinic.py", RULES), fast=request.param, fuel_limit=np.int64(10**8))
    template.agents(np.array(["ada", "bob"]))
    return template.fork("run")


def test_a_payload_may_hold_numpy_values_but_no_nan(world):
    value = {np.str_("who"): np.str_("bob"), "doses": np.arange(2), "nested": (np.int64(3), np.True_)}
    receipt = world.agent("ada").act("clinic.dose", value=value)
    assert receipt.results == {"clinic": {"who": "bob", "doses": [0, 1], "nested": [3, True]}}
    with pytest.raises(MalformedEncoding):
        world.agent("ada").action("clinic.dose", value=np.float64("nan"))


def test_a_step_reports_a_mistyped_kind_of_action(world):
    world = world.fork("lenient", strict=False)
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
    assert len(world.events("clinic.dosed", seen_by=ada)) == 1
    assert world.view(ada) == world.view("ada")
    with pytest.raises(NotFound, match="is not registered"):
        world.events(seen_by="adda")
    with pytest.raises(InvalidField, match="not a value of type int"):
        world.agents(range(3))


@pytest.mark.parametrize("mode", [{}, {"fast": True}, {"native": True}], ids=str)
@pytest.mark.parametrize(
    "head", ["from settings import dose_of", "def dose_of():\n import settings\n return settings.dose_of()"]
)
def test_a_world_and_its_forks_and_copies_keep_the_imports_that_it_was_created_with(tmp_path, mode, head):
    def dose(world):
        return world.agent("ada").act("clinic.dose").results["clinic"]

    rules, settings, units = (tmp_path / f"{name}.py" for name in ("clinic", "settings", "units"))
    rules.write_text(f"TIMES = 1\n{head}\n" + RULES.replace('action.payload.get("value")', "TIMES * dose_of()"))
    settings.write_text("import units\ndef dose_of(): return units.DOSE\n")
    units.write_text("DOSE = 1\n")
    world = World(rules, strict=True, **mode)
    units.write_text("DOSE = 5\n")
    assert [dose(world.fork("same")), dose(world.fork("more", TIMES=2)), dose(world.fork("new", rules))] == [1, 2, 5]
    for file in (rules, settings, units):
        file.unlink()
    assert [dose(world), dose(pickle.loads(pickle.dumps(world)).fork("most", TIMES=3))] == [1, 3]


def test_worlds_with_the_seed_none_differ():
    assert World(seed=None).agent("ada").act("agent.move", to=[1, 1]).ok
    assert World(seed=None).state_root != World(seed=None).state_root


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("randrange", "use random, uniform, randint, gauss, choice, shuffle or sample"),
        ("every_beats", "did you mean every_beat"),
        ("World", "`from agentworld.world import World`"),
        ("batch_run", "`from agentworld.experiments import batch_run`"),
        ("connect", "`from agentworld_client.agent import connect`"),
        ("xyzzy", "it has Action, Agent, "),
    ],
)
def test_importing_an_unknown_name_suggests_the_right_one_in_rules(tmp_path, name, remedy):
    for line in (f"from agentworld import on, {name}", f"import agentworld; lambda: agentworld.{name}"):
        (tmp_path / "clinic.py").write_text(line + RULES)
        with pytest.raises(InvalidField, match=f"line 1: agentworld has no {name}.*{remedy}"):
            World(tmp_path / "clinic.py", fast=True)


def test_rules_may_try_to_import_a_name_that_this_release_lacks(tmp_path):
    (tmp_path / "clinic.py").write_text("try:\n from agentworld import zipf\nexcept ImportError:\n pass" + RULES)
    assert World(tmp_path / "clinic.py", fast=True).agent("ada").act("clinic.dose").ok
