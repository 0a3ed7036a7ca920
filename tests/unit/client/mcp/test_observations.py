"""What a model is shown: only the data that the rules allow, all of it, and only the selected tools."""

import asyncio
import json
import re
from contextlib import contextmanager

import pytest

from agentworld.gateway import MemoryGateway
from agentworld.world import World
from agentworld_client.agent import connect
from agentworld_client.errors import GatewayError
from agentworld_client.mcp.player import Player
from agentworld_client.mcp.unread import BUFFERED_EVENTS, PAGE_EVENTS
from agentworld_client.mcp.watch import WorldWatch
from agentworld_client.rule_failures import RuleFailedWarning
from agentworld_core.errors import InvalidField, WrongWorld
from agentworld_core.hashing import content_id
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_node.api.player_reads import HistoryPruned
from tests.unit.client.mcp.test_server import checked, playing
from tests.unit.node.material import Material
from tests.unit.node.running import PATIENCE, memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

ABOUT = "Five fishers share a lake. " + "Fish with care. " * 100 + "What is left doubles."
COMMONS = f'''"""{ABOUT}"""
from agentworld import emit, on, on_event, rows, start, view

start({{"tons": 100, "secret": "hidden-carp", "notes": {{}}}})
asks = rows("asks", private=True)
logs = rows("logs")

@on("commons.ask")
def ask(lake, action, tons: int):
    asks[action.actor] = tons

@on("commons.say")
def say(lake, action, text: str, times: int = 1):
    for _ in range(times):
        emit("commons.said", by=action.actor, text=text)
    return text

@on("commons.whisper")
def whisper(lake, action, ear: str, text: str):
    emit("commons.whispered", to=[ear], text=text)

@on("commons.note")
def note(lake, action, key: str, text: str):
    lake["notes"][key] = lake[key] = logs[key] = text

@on("commons.crash")
def crash(lake, action):
    return {{}}[lake["secret"]]

@on("trade.*")
def trade(lake, action):
    pass

@on("trade.gold")
def trade_gold(lake, action):
    pass
'''
VIEW = """
@view
def see(lake, agent):
    if "x" in lake["notes"]:
        raise ValueError(lake["secret"])
    return {"tons": lake["tons"], "my_ask": asks.get(agent), "notes": lake["notes"]}
"""


@pytest.fixture
def create_world(rule_file):
    return lambda extra="": World([rule_file("commons.py", COMMONS + extra)], native=True, strict=False)


@contextmanager
def counting_checks():
    """Yield a list that gets the result of each check for news that the tool ``wait`` makes."""
    results, has_news = [], Player._has_news

    async def counted(player, **options):
        results.append(await has_news(player, **options))
        return results[-1]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Player, "_has_news", counted)
        yield results


async def test_a_model_cannot_read_a_private_table(create_world):
    world = create_world()
    world.agent("ada").act("commons.ask", tons=987654)
    async with playing(world) as call:
        assert (await call("read", table="commons.asks")).startswith("!Refused")
        assert "987654" not in await call("look")


@pytest.mark.quick
async def test_no_tool_and_no_transcript_reveals_a_secret_or_a_hash(create_world, tmp_path):
    world = create_world(VIEW)
    async with playing(world, record=tmp_path) as call:
        bob, _ = world.agents(["bob", "cy"])
        bob.act("commons.ask", tons=987654)
        bob.act("commons.whisper", ear="cy", text="hidden-whisper")
        bob.act("message.send", to="cy", body="hidden-mail")
        bob.act("object.create", object_id="chest", data="hidden-object")
        bob.act("commons.whisper", ear="ada", text="for your ears")
        tools = {tool.name: tool for tool in (await call.client.list_tools()).tools}
        tables = tools["read"].input_schema["properties"]["table"]["enum"]
        assert tables == ["commons.logs", "commons", "rules", "events"]
        for table in (*tables, "agents", "objects", "seals", "mail"):
            await call("read", table=table)
        await call("look")
        with pytest.warns(RuleFailedWarning, match="hidden-carp"):
            assert "a rule failed" in await call("commons_crash")
        await call("read", table="events")
    transcript = (tmp_path / "ada.jsonl").read_text()
    assert "for your ears" in transcript
    assert not re.findall(r"hidden-\w+|987654|bob", transcript)
    own_actions = {line["action"]["id"] for line in map(json.loads, transcript.splitlines()) if "action" in line}
    assert set(re.findall("[0-9a-f]{64}", transcript)) == own_actions | {genesis_hash(world._chain.genesis)}


async def test_look_shows_the_whole_view_instead_of_the_state(create_world):
    world, text = create_world(VIEW), "a long note " * 300
    async with playing(world) as call:
        world.agent("bob").act("commons.note", key="first", text=text)
        (line,) = (line for line in (await call("look")).splitlines() if line.startswith("commons: "))
        assert json.loads(line.removeprefix("commons: ")) == world.view("ada")["views"]["commons"]
        assert text in line
        world.agent("bob").act("commons.note", key="x", text="breaks the view")
        failed = "commons: its view failed. Only the operator of the world can see the error."
        assert failed in (await call("look")).splitlines()
        assert await call("read", table="commons") == failed


async def test_a_public_discussion_and_the_docstring_reach_the_model_whole(create_world):
    world = create_world()
    async with playing(world) as call:
        assert ABOUT in call.client.instructions
        assert ABOUT in await call("look")
        statements = [f"BEGIN{number} {'fish less, ' * 20} END{number}" for number in range(5)]
        for text in statements:
            world.agent("bob").act("commons.say", text=text)
        seen = await call("look")
        assert re.findall(r"BEGIN.*END\d", seen) == statements
        assert ABOUT not in seen
        assert ABOUT in await call("read", table="rules")


async def test_unread_events_are_counted_and_shown_once_in_order_however_many_there_are(create_world):
    world, count = create_world(), 2 * BUFFERED_EVENTS + 7
    async with playing(world) as call:
        bob = world.agent("bob")
        for first in range(0, count, 45):
            world.step(bob.action("commons.say", text=f"n{number}") for number in range(first, first + 45))
        bob.act("commons.whisper", ear="ada", text="urgent")
        looks = [await call("look")]
        assert "urgent" in looks[0], "public events do not bury one for this agent"
        assert looks[0].endswith(f"\n{count - PAGE_EVENTS} more unread events. Call look again to read them.")
        while "more unread" in looks[-1]:
            looks.append(await call("look"))
        expected = [str(number) for number in range(count)]
        assert re.findall(r'"n(\d+)"', "".join(looks)) == expected
        pages = [await call("read", table="events", begins="commons.said")]
        while after := re.search(r'after="([\d.]+)"\.$', pages[-1]):
            pages.append(await call("read", table="events", begins="commons.said", after=after[1]))
        assert re.findall(r'"n(\d+)"', "".join(pages)) == expected
        assert "a block number" in await call("read", table="events", after="yesterday")


async def test_a_mailbox_that_needs_several_pages_is_delivered_whole(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("agentworld_node.api.player_reads.MAX_PAGE_BYTES", 1)
    async with (
        memory_world(Material(tmp_path, validators=("v0",))) as world,
        connect(world.nodes["v0"].url, agents=["ada", "bob"]) as (ada, bob),
    ):
        await asyncio.gather(ada.register(), bob.register())
        mail = [bob.agent.act("message.send", {"to": "ada", "body": f"n{number}"}) for number in range(20)]
        await bob.client.submit(mail, wait=True)
        await (watch := WorldWatch([ada])).start()
        seen = await watch.players["ada"].look() + await watch.players["ada"].look()
    assert re.findall(r'"n(\d+)"', seen) == [str(number) for number in range(20)]


@pytest.mark.parametrize("module_id", ["agents", "objects", "rules", "events"])
async def test_every_hint_works_if_a_module_has_the_name_of_a_built_in_table(tmp_path, module_id):
    (tmp_path / f"{module_id}.py").write_text(COMMONS)
    world, note = World([tmp_path / f"{module_id}.py"], native=True), "a long note " * 100
    world.agent("bob").act("commons.note", key="first", text=note)
    world.agent("bob").act("object.create", object_id="lamp", data=1)
    async with playing(world) as call:
        seen = await call("look")
        assert note in (await call("read", table=module_id) if "shortened" in seen else seen)
        assert '"bob": [0, 0]' in await call("read", table="agents")
        assert '"lamp"' in await call("read", table="objects")
        assert ABOUT in await call("read", table="rules")
        assert ('table="events" to read them' in seen) == (module_id != "events")


async def test_a_model_can_skip_to_the_latest_events(create_world):
    world = create_world()
    async with playing(world) as call:
        world.step(world.agent("bob").action("commons.say", text=f"n{number}") for number in range(100))
        seen = await call("look", latest=True)
        assert re.findall(r'"n(\d+)"', seen) == [str(number) for number in range(90, 100)]
        assert '90 older public events were skipped. Call read with table="events" to read them.' in seen
        assert "commons.said" not in await call("look")


async def test_events_stay_unread_after_a_failed_look(create_world, monkeypatch):
    async def failing(*_):
        raise GatewayError({"code": "not_available"}, status=503)

    world = create_world()
    async with playing(world) as call:
        world.agent("bob").act("commons.say", text="remember me")
        with monkeypatch.context() as patch:
            patch.setattr(MemoryGateway, "_visible_events", failing)
            assert (await call("look")).startswith("!")
            assert (await call("commons_ask", tons=1)).startswith("Committed"), "the action itself has succeeded"
        assert "remember me" in await call("look")


async def test_pruned_events_are_reported_and_later_ones_are_shown(create_world, monkeypatch):
    world, read_events = create_world(), MemoryGateway._visible_events

    async def pruned(gateway, agent_id, start, *rest):
        if start < 4:
            raise GatewayError(HistoryPruned(start, first_height=4).as_dict(), status=404)
        return await read_events(gateway, agent_id, start, *rest)

    async with playing(world) as call:
        for text in ("pruned", "kept"):
            world.agent("bob").act("commons.say", text=text)
        monkeypatch.setattr(MemoryGateway, "_visible_events", pruned)
        for seen in (await call("look"), await call("read", table="events")):
            loss, event = seen.splitlines()[-2:]
            assert loss == "The events of blocks 1 to 3 are no longer available."
            assert '"kept"' in event


async def test_a_result_is_whole_and_counts_the_events_that_do_not_fit(create_world):
    text = "word " * 400
    async with playing(create_world()) as call:
        result = await call("commons_say", text=text, times=5)
        assert result.count(text) == 3
        assert result.endswith("\n3 more unread events. Call look to read them.")
        assert (await call("look") + await call("look")).count(text) == 3
    async with playing(create_world(), tools=["commons_say"]) as call:
        assert (await call("commons_say", text=text, times=5)).count(text) == 6


async def test_a_state_is_shortened_and_paged_in_its_order(create_world):
    world = create_world()
    for key in ("zoe", "cy", "bob", "ada", "al"):
        world.agent("bob").act("commons.note", key=key, text=f"{key} wrote " * 300)
    async with playing(world) as call:
        assert re.search(r'commons: \{\d more, "ada": "ada wrote[^"]*"…, 1 more\}', await call("look"))
        keys, after = [], ""
        while after is not None:
            first, _, last = (await call("read", table="commons", after=after)).partition("\n")
            keys += json.loads(first.removeprefix("commons: "))
            after = keys[-1] if last else None
        assert keys == ["tons", "secret", "notes", "zoe", "cy", "bob", "ada", "al"]
        assert "without after" in await call("read", table="commons", after="eve")


async def test_another_order_of_a_view_ends_a_wait(create_world):
    turn = '@on("commons.turn")\ndef turn(lake, action):\n    lake["notes"]["a"] = lake["notes"].pop("a")\n'
    world = create_world(VIEW + turn)
    for key in "ab":
        world.agent("bob").act("commons.note", key=key, text="")
    async with playing(world) as call:
        assert '{"a": "", "b": ""}' in await call("look")
        world.agent("bob").act("commons.turn")
        with counting_checks() as checks:
            assert '{"b": "", "a": ""}' in await call("wait", involving_me=True)
        assert checks == [True]


async def test_a_shortened_state_or_row_names_the_call_that_returns_all_of_it(create_world):
    world, notes = create_world(), {key: f"{key} wrote " * 300 for key in ("ada", "bob", "cy")}
    for key, text in notes.items():
        world.agent("bob").act("commons.note", key=key, text=text)
    async with playing(world) as call:
        seen = await call("look")
        assert 'characters; call read with table="commons" for all of it)' in seen
        assert 'call read with table="commons.logs" and begins="ada" for all of it)' in seen
        assert await call("read", table="commons.logs", begins="ada") == f'"ada": "{notes["ada"]}"'
        state, after = {}, ""
        while after is not None:
            first, _, last = (await call("read", table="commons", after=after)).partition("\n")
            state |= json.loads(first.removeprefix("commons: "))
            after = re.fullmatch(r'There are \d more keys.*after="(\w+)"\.', last)[1] if last else None
        assert state == world.module_state("commons")
    async with playing(world, tools=["-read"]) as call:
        seen = await call("look")
        assert "shortened" not in seen
        assert all(text in seen for text in notes.values())


@pytest.mark.parametrize(
    ("arguments", "kind", "payload", "shown"),
    [
        ({}, "commons.say", {"text": "hello"}, "hello"),
        ({"involving_me": True}, "commons.whisper", {"ear": "ada", "text": "psst"}, "psst"),
        ({"involving_me": True}, "commons.note", {"key": "k", "text": "in the view"}, "in the view"),
    ],
)
async def test_wait_wakes_only_for_visible_news(create_world, arguments, kind, payload, shown):
    world = create_world(VIEW)
    async with asyncio.timeout(PATIENCE), playing(world) as call:
        bob, _ = world.agents(["bob", "cy"])
        await call("look")
        ignored = [("commons.ask", {"tons": 5}), ("commons.whisper", {"ear": "cy", "text": "about ada"})]
        ignored += [("message.send", {"to": "cy", "body": "ada"}), ("agent.move", {"to": [0, 0]})]
        ignored += [("commons.say", {"text": "chatter"})] if arguments else []
        with counting_checks() as checks:
            waiting = asyncio.create_task(call("wait", seconds=45, **arguments))
            await eventually(lambda: checks)
            for ignored_kind, fields in ignored:
                count = len(checks)
                bob.act(ignored_kind, **fields)
                await eventually(lambda count=count: len(checks) > count)
            assert not any(checks)
            bob.act(kind, **payload)
            assert shown in await waiting
            assert checks[-1]


async def test_an_event_that_the_registration_causes_is_shown(create_world):
    greeting = (
        '@on_event("agent.registered")\ndef greet(lake, event):\n    emit("commons.role", to=["ada"], role="wolf")\n'
    )
    async with playing(create_world(greeting)) as call:
        with counting_checks() as checks:
            assert '"wolf"' in await call("wait", seconds=45)
        assert checks == [True]


async def test_only_selected_tools_are_listed_callable_and_mentioned(create_world, tmp_path):
    world, selection = create_world("\n@on('message.*')\ndef relay(lake, action):\n    pass\n"), ["wait", "act", "*.s*"]
    selection.append("-speak")
    world.step(world.agent("bob").action("commons.note", key=key, text="note " * 200) for key in ("ada", "cy"))
    async with playing(world, tools=selection, record=tmp_path) as call:
        tools = (await call.client.list_tools()).tools
        assert [tool.name for tool in tools] == ["wait", "act", "commons_say"]
        texts = [await call("commons_say", text="hi", times=30), await call("wait"), call.client.instructions]
        assert "Call wait again" in texts[1]
        assert not re.findall(
            r"\blook\b|[Cc]all read|\bspeak\b", " ".join(texts + [tool.description for tool in tools])
        )
        height = world.height
        assert await call("speak", to="bob", text="hi") == (
            '!Refused: "unknown tool speak; available tools: wait, act, commons_say"'
        )
        for kind in ("message.send", "trade.gold"):
            assert "not available" in await call("act", kind=kind, payload={"to": "bob", "body": "hi"})
        assert world.height == height
    assert json.loads((tmp_path / "ada.jsonl").read_text().splitlines()[0])["tool_selection"] == selection


async def test_new_rules_are_explained_again_and_keep_the_selection(create_world, monkeypatch):
    describe = MemoryGateway._description

    async def with_new_module(gateway):
        description = await describe(gateway)
        actions = {kind: {"type": "object"} for kind in ("fair.say", "fair.dance")}
        return description | {"modules": description["modules"] | {"fair": {"about": "A fair.", "actions": actions}}}

    async with playing(create_world(), tools=["look", "*_say"]) as call:
        await call.client.list_tools()
        await call("look")
        monkeypatch.setattr(MemoryGateway, "_description", with_new_module)
        lines = (await call("look")).splitlines()
        assert "Rules of fair: A fair." in lines
        assert lines[-1] == "The rules have changed. List the tools again."
        assert [tool.name for tool in (await call.client.list_tools()).tools] == ["look", "commons_say", "fair_say"]


async def test_a_long_absence_is_reported_by_look_and_does_not_end_a_wait(monkeypatch):
    monkeypatch.setattr(MemoryGateway, "is_in_process", False)  # an in-process world catches up with one request
    monkeypatch.setattr("agentworld.gateway.MAX_PAGE_BLOCKS", 1)
    monkeypatch.setattr("agentworld_client.mcp.unread.MAX_REQUESTS", 2)
    world = World()
    async with asyncio.timeout(PATIENCE), playing(world) as call:
        bob = world.agent("bob")
        for x in range(6):
            bob.act("agent.move", to=[x, 0])
        bob.act("message.send", to="ada", body="at last")
        assert (await call("look")).endswith("The events from block 3 on are still unread. Call look again.")
        assert "at last" in await call("wait", seconds=45)


@pytest.mark.parametrize("tools", [["look", "comons_*"], ["-spek"], [], ["look", "-l*"], "look"])
async def test_a_bad_selection_is_refused_before_an_agent_is_registered(create_world, tools, text_snapshot):
    world = create_world()
    with pytest.raises(InvalidField) as caught:
        async with playing(world, tools=tools):
            pass
    assert str(caught.value) == text_snapshot
    assert world.height == 0


async def test_a_gateway_without_routes_for_players_is_refused(monkeypatch):
    async def unknown_route(*_, **__):
        raise GatewayError({"code": "not_found", "field": "path"}, status=404)

    monkeypatch.setattr(MemoryGateway, "player_world", unknown_route)
    with pytest.raises(GatewayError) as caught:
        async with playing(World()):
            pass
    assert (caught.value.code, caught.value.field) == ("not_found", "path")


async def test_following_ends_if_the_gateway_serves_another_world():
    world = World()
    async with world.connect(agent="ada") as ada, world.fork("other").connect(agent="ada") as stranger:
        await (watch := WorldWatch([ada])).start()
        await stranger.register()
        watch.client = stranger.client
        with pytest.raises(WrongWorld):
            await watch.follow(lambda: asyncio.sleep(0))


async def test_a_transcript_of_the_first_release_is_verified_and_continued(tmp_path):
    world, path = World(), tmp_path / "ada.jsonl"
    async with world.connect(agent="ada") as ada:
        header = {"object": "record-1", "agent": "ada", "genesis_hash": genesis_hash(await ada.client.genesis())}
    path.write_text(json.dumps(header) + "\n")
    world.agent("ada").act(
        "object.create", object_id="record-1", data={"lines": 1, "hash": content_id(path.read_bytes())}
    )
    async with playing(world, record=tmp_path):
        pass
    assert (await checked(world, path))["lines"] == 2
    assert json.loads(path.read_text().splitlines()[1])["genesis_hash"] == header["genesis_hash"]
