"""Agents that leave or are removed, as seen by Python rules, rule tests and agent programs."""

import asyncio
import runpy

import pytest

from agentworld.testing import call
from agentworld.world import World
from agentworld_client.errors import ActionNotTaken
from agentworld_client.mcp.quoting import describe_event
from agentworld_client.mcp.transcript import Transcript
from agentworld_client.mcp.watch import WorldWatch
from agentworld_client.submit import Agent
from agentworld_core.errors import Unauthorized
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.agent_keys import rekey_payload
from tests.unit.agentworld.scripts import create_script_fixture

pytestmark = pytest.mark.quick


TOWN = """
from agentworld import agent, agents, every_beat, near, on, on_event, refuse, remove, rows

people = rows("people")


@on("agent.register")
def arrive(state, action):
    people[action.actor] = {"gold": 10}


@on("agent.leave")
def bequeath(state, action, heir: str = ""):
    if heir:
        if heir not in [other.id for other in near(*agent(action.actor).position, 5)]:
            refuse("an heir must be near")
        people[heir]["gold"] += people[action.actor]["gold"]


@on("town.spend")
def spend(state, action):
    people[action.actor]["gold"] = 0


@on("town.count")
def count(state, action):
    return [[one.id for one in agents()], [one.id for one in near(0, 0, 100)]]


@every_beat()
def starve(state):
    for name, person in people.items():
        if not person["gold"]:
            remove(name, "starved")


@on_event("agent.left")
def forget(state, event):
    people.pop(event.payload["agent_id"], None)
"""


town = create_script_fixture("town.py", TOWN)


@pytest.mark.slow
@pytest.mark.parametrize("native", [False, True])
def test_rules_can_refuse_a_departure_react_to_it_and_remove_agents(town, native):
    world = World(town, native=native)
    ada, bob = world.agents(["ada", "bob"])
    with pytest.raises(ActionNotTaken, match="an heir must be near"):
        ada.act("agent.leave", heir="eve")
    ada.act("agent.leave", heir="bob")
    assert world.rows("town", "people") == {"bob": {"gold": 20}}
    bob.act("town.spend")
    world.step(ms=1000)
    assert (world.rows("town", "people"), world.value("agent/bob")) == ({}, None)
    said = [describe_event(event) for event in world.events("agent.left")]
    assert said == ['"ada" left the world', '"bob" was removed by "town": "starved"']
    with pytest.raises(ActionNotTaken, match="has left the world"):
        bob.act("town.spend")


def test_call_reports_the_agents_that_a_rule_removes(town):
    starve = runpy.run_path(str(town))["starve"]
    answer = call(starve, {}, rows={"people": {"adam": {"gold": 0}, "bob": {"gold": 0}, "eve": {"gold": 1}}})
    assert answer.removed == {"adam": "starved", "bob": "starved"}


@pytest.mark.slow
def test_departed_agent_can_rejoin_a_fork_with_the_forks_key(town, tmp_path):
    world = World(town)
    world.agent("ada").act("agent.leave")
    world.export(tmp_path / "town.tar")
    for other in (world.fork("next"), World.from_source(tmp_path / "town.tar", seed="another")):
        assert other.value("agent/ada") is None
        assert other.agent("ada").act("town.count").results["town"] == [["ada"], ["ada"]]


async def test_helpers_are_hidden_from_rules_and_models(town, text_snapshot):
    world = World(town)
    async with (
        world.connect(agent="dev-town", key=world._derive_signer("governance")) as dev,
        world.connect(agent="ada") as me,
    ):
        await dev.register()
        await (watch := WorldWatch([me])).start()
        assert (await me.act("town.count")).results["town"] == [["ada"], ["ada"]]
        assert (await watch.players["ada"].look()) == text_snapshot
    assert [*world.rows("town", "people")] == ["ada"]
    assert world.fork("next").value("agents") == {"count": 1}


async def test_departed_agents_name_stays_bound_to_its_key(text_snapshot):
    world = World()
    async with world.connect(agent="ada") as ada, world.connect(agent="ada", key=Ed25519Signer(bytes(32))) as other:
        await ada.register()
        await ada.act("message.send", to="ada", body="a note")
        inbox = ada.inbox()
        assert (await anext(inbox)).body == "a note"
        await ada.leave()
        assert [message async for message in inbox] == []
        with pytest.raises(Unauthorized) as caught:
            await other.register()
        assert str(caught.value) == text_snapshot
        await ada.register()
    assert world.value("agent/ada") is not None


async def test_waiting_model_is_notified_when_its_agent_is_removed(town, tmp_path, text_snapshot):
    world = World(town)
    async with world.connect(agents=["ada", "bob"]) as (ada, bob):
        await (watch := WorldWatch([ada, bob])).start()
        following = asyncio.create_task(watch.follow(lambda: asyncio.sleep(0)))
        record = Transcript(tmp_path / "ada.jsonl", ada)
        try:
            await record.begin()
            await ada.act("town.spend")
            await watch.players["ada"].look()
            world.step(ms=1000)
            seen = await watch.players["ada"].wait()
            assert all(f'"{word}"' in seen for word in ("ada", "town", "starved"))
            assert seen == text_snapshot
            assert (await watch.players["bob"].look()) == text_snapshot
            record.write(answer=seen)
            await record.seal()
            await ada.register()
            await record.seal()
        finally:
            following.cancel()
            record.close()
        (sealed,) = await ada.client.state_entries("object/")
        assert sealed["value"]["data"]["lines"] == 2


DICE = """
from agentworld import choice, on

@on("dice.roll")
@on("agent.*")
def roll(state, action):
    state["calls"] = state.get("calls", 0) + 1
    return [choice([1, 2, 3, 4, 5, 6]) for _ in range(9)]
"""


@pytest.mark.slow
@pytest.mark.parametrize("fast", [False, True])
def test_a_key_change_neither_reaches_the_rules_nor_changes_the_random_numbers(save_script, fast):
    plain, changed = (World(save_script("dice.py", DICE), seed=1, fast=fast) for _ in range(2))
    ada, new_key = changed.agent("ada"), Ed25519Signer(bytes(range(32)))
    expected = [plain.agent("ada").act("dice.roll").results for _ in range(2)]
    first = ada.act("dice.roll").results
    payload = rekey_payload(
        changed.name, "ada", old_public_key=changed.value("agent/ada")["public_key"], new_signer=new_key
    )
    renewed = Agent(new_key, world_id=changed.name, actor_id="ada", clock=lambda: 0)
    receipts = changed.step(
        [ada.action("agent.rekey", **payload), ada.action("dice.roll"), renewed.act("dice.roll", {})]
    )
    assert [receipt.code for receipt in receipts] == ["", "unauthorized", ""]
    assert [first, receipts[2].results] == expected
    assert changed.module_state("dice") == plain.module_state("dice")
    assert changed.verify()
