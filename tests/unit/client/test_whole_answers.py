"""A client returns everything that was asked for, or raises."""

import contextlib

import pytest

from agentworld.gateway import MemoryGateway
from agentworld.world import World
from agentworld_client import mailbox_overflow
from agentworld_client.agent import connect
from agentworld_client.submit import Agent
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.signing import Ed25519Signer

TOWN = """
from agentworld import emit, on, rows

people = rows("people")

@on("town.join")
def join(state, action):
    people[action.actor] = 1
    emit("town.joined")
    return "welcome"
"""


@pytest.fixture
def town(tmp_path):
    (tmp_path / "town.py").write_text(TOWN)
    return tmp_path / "town.py"


async def test_a_large_table_is_read_whole(town):
    world = World(town, fast=True, rows={"town.people": dict.fromkeys(range(10_001), 1)})
    async with world.connect(agent="ada") as ada:
        await ada.register()
        assert len(await ada.client.rows("town", "people")) == 10_001
        assert len((await ada.player.rows("town.people"))["rows"]) == 10_001
        assert len(await ada.client.rows("town", "people", most=3)) == 3
        assert (await ada.player.rows("town.people", limit=3))["more"]


def send(world, numbers):
    for start in range(0, len(numbers), 20):
        world.step([world.agent("ada").action("message.send", to="bob", body=n) for n in numbers[start : start + 20]])


async def read_inbox(world, last, *, is_player=False):
    bodies = []
    async with world.connect(agent="bob") as bob, contextlib.aclosing(bob.inbox()) as inbox:
        bob.client.is_player = is_player
        while last not in bodies:
            bodies.append((await anext(inbox)).body)
    return bodies


@pytest.mark.parametrize("is_player", [False, True])
@pytest.mark.parametrize(("cleared", "count"), [(0, 300), (10, 300), (10, 266)])
async def test_the_inbox_has_the_messages_that_a_full_mailbox_has_dropped(cleared, count, is_player, monkeypatch):
    monkeypatch.setattr(mailbox_overflow, "_FIRST_RANGE_BLOCKS", 2)
    world = World(fast=True)
    bob = world.agent("bob")
    send(world, range(1, 101))
    if cleared:
        bob.act("mailbox.clear", up_to=cleared)
    send(world, range(101, count + 1))
    assert await read_inbox(world, count, is_player=is_player) == [*range(cleared + 1, count + 1)]


async def test_the_inbox_lacks_the_messages_from_before_the_agent_left():
    world = World(fast=True)
    bob = world.agent("bob")
    send(world, range(5))
    rejoin = [bob.action("agent.leave"), bob.action("agent.register", position=[0, 0])]
    world.step([*rejoin, world.agent("ada").action("message.send", to="bob", body=5)])
    send(world, range(6, 300))
    assert await read_inbox(world, 299) == [*range(5, 300)]


async def test_the_inbox_raises_if_dropped_messages_were_pruned(monkeypatch):
    world, read_events = World(fast=True), MemoryGateway.events
    world.agents(["ada", "bob"])
    send(world, range(300))

    def read_pruned(self, start, **options):
        if start < first_height:
            raise NotFound("the block was pruned")
        return read_events(self, start, **options)

    monkeypatch.setattr(MemoryGateway, "events", read_pruned)
    first_height = 2
    assert await read_inbox(world, 299) == [*range(300)]
    first_height = 3
    with pytest.raises(NotFound, match="dropped unread messages before number 21"):
        await read_inbox(world, 299)


@pytest.mark.parametrize("fast", [False, True])
async def test_events_have_their_time_and_actions_their_results(town, fast):
    world = World(town, fast=fast)
    world.step(world.agent("ada").action("town.join"), ms=1500)
    (event,) = world.events("town.joined")
    assert event.time_ms == world.events("town.joined", seen_by="ada")[0].time_ms == world.time_ms
    async with world.connect(agent="ada") as ada:
        for ada.client.is_player in (False, True):
            assert [each.time_ms async for each in ada.events(1, kind="town.joined", follow=False)] == [world.time_ms]
        ada.client.is_player = False
    assert [row["results"] for row in world.table("action.taken")] == [{"town": "welcome"}]


@pytest.mark.parametrize(("name", "similar"), [("B1", "b1"), ("buyer_1", "buyer-1"), ("", "ada")])
async def test_an_invalid_agent_id_gets_one_error_with_a_valid_one(name, similar):
    async def enter(connection):
        async with connection:
            pass

    async def call(function, *arguments, **options):
        function(*arguments, **options)

    for attempt in (
        lambda: call(Agent, Ed25519Signer(bytes(32)), world_id="aurora", actor_id=name),
        lambda: call(World().agent, name),
        lambda: call(World(fast=True).agents, [name]),
        lambda: enter(World().connect(agent=name)),
        lambda: enter(connect("http://127.0.0.1:1", agents=[name])),
    ):
        with pytest.raises(InvalidField, match=f"^agent: is not an id.*lower-case.*such as '{similar}'$") as caught:
            await attempt()
        assert caught.value.__context__ is None
