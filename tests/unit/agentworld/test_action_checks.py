"""A strict world raises an error for a malformed action, but not for an action that an agent may well choose."""

import copy

import pytest

from agentworld.world import World
from agentworld_client.errors import ActionNotTaken
from agentworld_core.errors import InvalidField, NotFound

RULES = """
from typing import Annotated, Literal

from agentworld import on, refuse


@on("shop.bid")
def bid(state, action, price: Annotated[int, range(10)], side: Literal["buy", "sell"] = "buy", lots: list[int] = []):
    return price


@on("shop.ask")
def ask(state, action):
    return action.payload["price"] * action.payload.get("lots", 1) * ("urgent" in action.payload)


@on("shop.note")
def note(state, action):
    return dict(action.payload)


@on("shop.build")
def build(state, action):
    refuse("shop.build needs wood")
"""


@pytest.fixture(scope="module", params=[{"fast": True}, pytest.param({}, marks=pytest.mark.slow)], ids=str)
def create_world(request, save_script):
    return lambda **options: World(save_script("shop.py", RULES), **request.param, **options)


MALFORMED = [
    ("shop.bid", {"prize": 1}, "has no prize"),
    ("shop.bid", {}, "needs price"),
    ("shop.bid", {"price": 1.0}, "price must be a whole number"),
    ("shop.bid", {"price": True}, "price must be a whole number"),
    ("shop.bid", {"price": 1, "side": "Buy"}, "side must be one of"),
    ("shop.bid", {"price": 1, "lots": ["1"]}, "lots must be a list"),
    ("shop.ask", {"price": 1, "lot": 2}, "has no lot; it takes lots, price, urgent"),
    ("shop.ask", {"lots": 2}, "needs price"),
    ("agent.move", {"to": [1]}, "to must be a list"),
]


@pytest.mark.parametrize(("kind", "payload", "message"), MALFORMED)
def test_a_malformed_action_raises_even_after_valid_ones(create_world, kind, payload, message):
    world = create_world()
    ada = world.agent("ada")
    world.step([ada.action("shop.bid", price=1, **fields) for fields in ({}, {"side": "buy"}, {"lots": (1, 2)})])
    with pytest.raises(InvalidField, match=message):
        world.step([ada.action(kind, **payload)])
    with pytest.raises(InvalidField, match=message):
        copy.copy(world).agent("ada").act(kind, **payload)


@pytest.mark.quick
def test_a_refusal_stays_a_result(create_world):
    world = create_world()
    ada = world.agent("ada")
    actions = [ada.action("shop.bid", price=99), ada.action("shop.build"), ada.action("shop.note", anything=1)]
    assert [receipt.ok for receipt in world.step(actions)] == [False, False, True]
    with pytest.raises(NotFound, match=r"did you mean shop\.bid"):
        ada.act("shop.bit")


def test_a_world_that_is_not_strict_refuses_a_malformed_action(create_world):
    world = create_world(strict=False)
    ada = world.agent("ada")
    assert not any(receipt.ok for receipt in world.step([ada.action("shop.bid", prize=1), ada.action("shop.ask")]))
    with pytest.raises(ActionNotTaken, match="has no prize"):
        ada.act("shop.bid", prize=1)
