"""A fast world does little work for a small step and for a narrow question, and gives the results of a signed one."""

import copy
import random
from unittest.mock import patch

import pytest

from agentworld.emulation.floats import compensated_sum
from agentworld.fast import actions, payload_check
from agentworld.world import World
from agentworld_client.events import EventFilter
from agentworld_core.errors import InvalidField
from agentworld_core.world.tree import Tree
from tests.unit.agentworld.scripts import create_script_fixture

pytestmark = pytest.mark.quick


MARKET = """
from typing import Literal

from agentworld import emit, every_beat, on, refuse, remove, rows, start

start({"best": {"bid": 0, "ask": 0}, "last": []})
traders = rows("traders")


@on("market.quote")
def quote(state, action, side: Literal["bid", "ask"], price: int, weight: float = 1):
    me = traders.setdefault(action.actor, {"quotes": []})
    me["quotes"].append([action.payload.pop("price"), weight, action.clock_ms])
    state["best"][side] += price
    if price % 3 == 0:
        refuse("no multiples of 3")
    state["last"] = me["quotes"]
    if price == 7:
        emit("market.trade", price=price)
        emit("market.noise")
    return state["best"]


@on("market.quit")
def quit_(state, action):
    remove(action.actor)


@every_beat()
def clear(state):
    state["last"].clear()
    emit("market.cleared")
"""


market = create_script_fixture("market.py", MARKET)


def trade(world, *, steps, per_step=1):
    """Let two agents quote, and return the receipts and the state after each step."""
    traders, rng, seen = world.agents(["ada", "bob"]), random.Random(1), []
    for _ in range(steps):
        quotes = [
            rng.choice(traders).action("market.quote", side=rng.choice(["bid", "ask"]), price=rng.randint(1, 9))
            for _ in range(per_step)
        ]
        seen.append((world.step(quotes, ms=300), world.module_state("market"), world.value("meta"), world.clock_ms))
    return seen


@pytest.mark.slow
def test_small_steps_leave_the_tree_alone_and_give_the_results_of_a_signed_world(market):
    signed, fast = World(market, seed=1), World(market, seed=1, fast=True)
    with patch.object(Tree, "update", autospec=True, side_effect=Tree.update) as update:
        seen = trade(fast, steps=30)
    assert update.call_count == 0
    assert repr(seen) == repr(trade(signed, steps=30))

    def continue_copy(world):
        world = copy.deepcopy(world)
        world.agent("bob").act("market.quit")
        world.agent("ada").act("agent.move", to=[1, 1])
        trade(world, steps=3)
        keys = ("modstate/market", "meta", "beat", "agent/ada", "agent/bob", "left/bob")
        past = [world.value(key, height=height) for height in range(world.height + 1) for key in keys]
        return past, world.history("market", "traders"), world.events()

    assert continue_copy(fast) == continue_copy(signed)
    assert fast.verify().state_root == signed.state_root


async def read_selection(world, kind):
    """Read one kind of events in the ways of a program, and as a connected agent."""
    async with world.connect(agent="ada") as ada:
        blocks = [block async for block in ada.client.events(1, to=world.height, wanted=EventFilter((kind,)))]
    stream = [[block[name] for name in ("height", "actions", "outcomes", "events")] for block in blocks]
    tables = world.table(kind), world.table(kind, agent="bob")
    return world.events(kind), world.events(kind, agent="bob", seen_by=None), tables, stream


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["market.trade", "market.cleared", "action.rejected"])
async def test_readers_compute_only_the_ids_of_the_actions_that_they_return(market, kind):
    signed, fast = World(market, seed=1), World(market, seed=1, fast=True)
    for world in (signed, fast):
        trade(world, steps=5, per_step=10)
    with patch.object(actions, "dumps", side_effect=actions.dumps) as encode_for_id:
        found = await read_selection(fast, kind)
    assert found[0]
    assert encode_for_id.call_count == sum(bool(event.caused_by) for event in found[0])
    assert found == await read_selection(signed, kind)
    assert fast.events(kind, seen_by="bob") == [event for event in signed.events(seen_by="bob") if event.name == kind]


@pytest.mark.slow
def test_payloads_of_one_form_are_checked_once_and_equal_values_of_other_types_again(market):
    world = World(market, fast=True)
    ada = world.agent("ada")
    with patch.object(payload_check, "refusal", side_effect=payload_check.refusal) as refusal:
        world.step([ada.action("market.quote", side="bid", price=price) for price in range(50)])
    assert refusal.call_count == 2, "once for the program, and once for the rule"
    for side, price in [("bid", True), ("bid", 1.0), ("buy", 1), (["bid"], 1)]:
        with pytest.raises(InvalidField):
            ada.action("market.quote", side=side, price=price)


def test_the_sum_of_floats_in_cpython_is_that_of_a_module():
    rng = random.Random(1)
    for _ in range(500):
        numbers = [rng.uniform(-1, 1) * 10 ** rng.randint(-20, 20) for _ in range(rng.randint(1, 9))]
        assert compensated_sum(numbers) == compensated_sum([0, *numbers]), "an integer selects our own loop"
