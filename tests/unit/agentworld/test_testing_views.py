"""``agentworld.testing.call`` runs views, and applies the checks of a script with secrets."""

import pytest

from agentworld.testing import call
from agentworld.world import World
from tests.unit.agentworld.scripts import import_script

SCRIPT = """\
from agentworld import chance, emit, on, rows, view

BONUS = 0
asks = rows("asks", private=True)

@on("lake.tell")
def tell(state, action):
    emit("lake.told", to=action.payload["to"], asks=len(rows("asks", private=True)))

@view
def see(lake, agent):
    if agent == "vandal":
        lake.update(tons=0)
    if agent == "gambler":
        return chance(6)
    if agent == "glutton":
        return "x" * 70_000
    if agent == "idler":
        return sum(1 for _ in range(100_000))
    return {"tons": lake["tons"] + BONUS, "my_ask": asks.get(agent)}
"""


@pytest.fixture
def lake(save_script, monkeypatch):
    return import_script(save_script("lake.py", SCRIPT), monkeypatch)


def test_a_view_returns_the_observation_of_the_actor(lake):
    answer = call(lake["see"], {"tons": 9}, actor="bob", rows={"asks": {"ada": 1, "bob": 2}})
    assert (answer.result, answer.state) == ({"tons": 9, "my_ask": 2}, {"tons": 9})
    assert call(lake["see"], {"tons": 9}, BONUS=1).result == {"tons": 10, "my_ask": None}


@pytest.mark.parametrize(
    ("actor", "error", "message"),
    [
        ("vandal", TypeError, "a view is read-only"),
        ("gambler", RuntimeError, "a view cannot draw"),
        ("glutton", AssertionError, "only in a world: output_too_large"),
        ("idler", AssertionError, 'only in a world: out_of_fuel: File "lake.py", line 19, in see'),
    ],
)
def test_a_view_fails_as_in_a_world(lake, actor, error, message):
    with pytest.raises(error, match=message):
        call(lake["see"], {"tons": 9}, actor=actor)


def test_a_rule_of_a_script_with_secrets_must_address_events_with_a_list(lake):
    assert call(lake["tell"], {}, {"to": ["bob"]}).events == [("lake.told", {"to": ["bob"], "asks": 0})]
    with pytest.raises(TypeError, match="to must be a list of agent ids"):
        call(lake["tell"], {}, {"to": "bob"})


def test_a_script_may_consist_of_a_view_alone(save_script):
    path = save_script(
        "fog.py", "from agentworld import view\n@view\ndef see(state, agent):\n    return agent.upper()\n"
    )
    world = World(path, strict=True)
    world.agent("ada")
    assert world.view("ada")["views"] == {"fog": "ADA"}
