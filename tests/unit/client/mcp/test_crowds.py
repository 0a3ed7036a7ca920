"""Many agents in an in-process world: a turn's work does not depend on their number, and no shortcut changes a text."""

import asyncio
import cProfile
import os
import random
import threading
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from mcp import Client

from agentworld.gateway import MemoryGateway
from agentworld.world import World
from agentworld_client.events import Event
from agentworld_client.governance.client import Governor
from agentworld_client.mcp.server import serving
from agentworld_client.mcp.transcript_file import MAX_HELD_FILES
from agentworld_client.rule_failures import RuleFailed
from agentworld_core.errors import InvalidField, NotAvailable
from tests.unit.client.mcp.test_observations import COMMONS, VIEW
from tests.unit.client.mcp.test_server import checked
from tests.unit.node.running import PATIENCE

pytestmark = [pytest.mark.quick, pytest.mark.real_time]


@pytest.fixture
def create_world(rule_file):
    return lambda **options: World([rule_file("commons.py", COMMONS + VIEW)], seed=1, **({"native": True} | options))


@asynccontextmanager
async def crowd(world, count, *, shared=True, **options):
    """Yield the server of each agent by its id. They share one server, or each has its own."""
    async with world.connect(agents=[f"a{n}" for n in range(count)]) as agents, AsyncExitStack() as stack:
        servers = {}
        for group in [agents] if shared else [[agent] for agent in agents]:
            server = await stack.enter_async_context(serving(group, **options))
            servers |= {agent.id: server for agent in group}
        yield servers


def chatter(world, chance):
    """Commit a block of public and private events, some of which name an agent."""
    agents, actions = world.agents(["a0", "a1", "a2"]), []
    for agent in chance.choices(agents, k=chance.randrange(4)):
        other = chance.choice(agents).id
        text = other if chance.random() < 0.2 else str(chance.random())
        actions.append(agent.action("commons.say", text=text, times=chance.choice([1, 1, 2, 25])))
        actions.append(agent.action("commons.whisper", ear=other, text=text))
    world.step(actions)


@pytest.mark.slow
@pytest.mark.parametrize("shared", [True, False], ids=["one-server", "server-per-agent"])
async def test_function_calls_per_agent_do_not_grow_with_the_crowd(create_world, tmp_path, monkeypatch, shared):
    monkeypatch.setattr("agentworld_client.mcp.unread.PAGE_EVENTS", 2)  # so that a small crowd fills the pages

    async def count_calls(count):
        world, record = create_world(), tmp_path / str(count)
        with cProfile.Profile(subcalls=False) as profile:
            async with crowd(world, count, shared=shared, record=record, tools=["look", "*_say"]) as servers:
                for name, server in servers.items():
                    await server.call_tool_as(name, "commons_say", {"text": "hello", "times": 3})
                for name, server in servers.items():
                    assert f"{3 * (count - 1) - 2} more unread events" in await server.call_tool_as(name, "look")
            for name in servers:
                assert (await checked(world, record / f"{name}.jsonl"))["actions"] == 1
        return sum(entry.callcount for entry in profile.getstats()) / count

    await count_calls(2)  # fills the caches
    assert await count_calls(40) < 1.1 * await count_calls(10)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"fast": True, "native": False}], ids=["signed", "fast"])
@pytest.mark.parametrize("max_entries", [0, 10_000])
async def test_pages_in_any_order_have_the_events_that_a_gateway_shows(create_world, monkeypatch, options, max_entries):
    monkeypatch.setattr("agentworld.event_index.MAX_ENTRIES", max_entries)
    monkeypatch.setattr("agentworld.gateway.MAX_PAGE_BLOCKS", 3)
    world, chance = create_world(**options), random.Random(1)
    world.agent("a0").act("message.send", to="a0", body="to myself")
    for _ in range(8):
        chatter(world, chance)
    async with world.connect(agents=["a0", "a1"]) as agents:
        for agent in agents:
            expected = world.events(seen_by=agent.id)
            for start in chance.sample(range(1, world.height + 3), world.height + 2):
                events = [*map(Event.from_json, (await agent.player.events(start))["events"])]
                assert events == [event for event in expected if start <= event.height < start + 3]
                for event in events:
                    event.data.clear()  # this must not reach the next reader


@pytest.mark.slow
async def test_counting_events_gives_the_same_texts_as_reading_them_all(create_world, monkeypatch):
    monkeypatch.setattr("agentworld.gateway.MAX_PAGE_BLOCKS", 3)

    async def play():
        world, chance, texts = create_world(), random.Random(2), []
        async with crowd(world, 3) as servers:
            for _ in range(25):
                chatter(world, chance)
                for name in chance.choices([*servers], k=chance.choice([0, 0, 5])):
                    arguments = {"latest": chance.random() < 0.1}
                    texts.append(await servers[name].call_tool_as(name, "look", arguments))
            while "unread" in (text := await servers["a0"].call_tool_as("a0", "look")):
                texts.append(text)
        return [*texts, text]

    counted = await play()
    monkeypatch.setattr(MemoryGateway, "is_in_process", False)
    assert counted == await play()


async def test_an_idle_server_announces_a_change_of_the_rules(create_world):
    world = create_world()
    async with (
        world.connect(agents=["author", "approver"], key=world._derive_signer("governance")) as helpers,
        crowd(world, 1) as servers,
        Client(servers["a0"]) as client,
        client.listen(tools_list_changed=True) as changes,
    ):
        author, approver = (Governor(helper.client, helper.agent) for helper in helpers)
        await asyncio.gather(author.register(), approver.register())
        number = await author.propose({"deactivate": [{"module_id": "commons", "reason": "over"}]})
        await author.shadow(number)
        await approver.approve(number)
        await author.apply(number)
        await asyncio.wait_for(anext(changes), PATIENCE)
        assert "commons_say" not in [tool.name for tool in (await client.list_tools()).tools]
    assert not world._chain.rule_listeners


async def test_no_thread_decides_the_order_of_the_seals(tmp_path, monkeypatch):
    world, threads = World(), []
    monkeypatch.setattr("agentworld_client.mcp.transcript.sync_file", lambda _: threads.append(threading.get_ident()))
    async with crowd(world, 12, record=tmp_path) as servers:
        seals = [(event.height, event.data["owner"]) for event in world.events("object.created")]
    assert seals == [(2, name) for name in servers]
    assert threads == [threading.get_ident()] * 12


@pytest.mark.slow
@pytest.mark.parametrize("shared", [True, False], ids=["one-server", "server-per-agent"])
async def test_a_few_open_files_keep_a_second_run_out_of_all_transcripts(tmp_path, shared):
    count, before = 3 * MAX_HELD_FILES, len(os.listdir("/dev/fd"))
    async with crowd(World(seed=1), count, shared=shared, record=tmp_path):
        assert len(os.listdir("/dev/fd")) <= before + MAX_HELD_FILES
        files = {path: path.read_bytes() for path in tmp_path.glob("*.jsonl")}
        with pytest.raises(InvalidField, match="locked by another process"):
            async with crowd(World(seed=1), count, shared=shared, record=tmp_path):
                pass
        assert files == {path: path.read_bytes() for path in files}


async def test_a_transcript_that_is_not_held_open_resumes_and_notices_another_writer(tmp_path, monkeypatch):
    monkeypatch.setattr("agentworld_client.mcp.transcript_file.MAX_HELD_FILES", 0)
    world, path = World(), tmp_path / "a0.jsonl"
    for lines in (1, 2):
        async with crowd(world, 1, record=tmp_path) as servers:
            assert (await checked(world, path))["lines"] == lines
            path.write_bytes(path.read_bytes() + b'{"half a')
            with pytest.raises(InvalidField, match="changed by another program"):
                servers["a0"].note("a0", answer="lost")


async def test_direct_calls_write_the_same_transcript_as_a_client(create_world, tmp_path):
    calls = [("look", {}), ("commons_ask", {"tons": 1}), ("commons_ask", {}), ("speak", {"to": "a0", "text": "hi"})] * 2
    async with crowd(create_world(), 1, record=tmp_path / "client") as servers, Client(servers["a0"]) as client:
        await client.list_tools()
        answers = [(await client.call_tool(*call)).content[0].text for call in calls]
    async with crowd(create_world(), 1, record=tmp_path / "direct") as servers:
        await servers["a0"].list_tools_as("a0")
        assert answers == [await servers["a0"].call_tool_as("a0", *call) for call in calls]
    assert (tmp_path / "direct/a0.jsonl").read_bytes() == (tmp_path / "client/a0.jsonl").read_bytes()


async def test_direct_calls_raise_errors_that_are_not_the_fault_of_a_model(create_world):
    async with AsyncExitStack() as stack:
        server = (await stack.enter_async_context(crowd(create_world(strict=True), 1)))["a0"]
        with pytest.raises(InvalidField, match="not an agent of this server"):
            await server.call_tool_as("bob", "look")
        for arguments in ({"text": b"bytes"}, {"text": float("nan")}, ["text"]):
            with pytest.raises(InvalidField, match="must be a JSON object"):
                await server.call_tool_as("a0", "commons_say", arguments)
        with pytest.raises(RuleFailed):
            await server.call_tool_as("a0", "commons_crash")
        with pytest.raises(RuleFailed):
            await stack.aclose()
    with pytest.raises(NotAvailable, match="closed"):
        await server.list_tools_as("a0")
