"""The examples with secrets, the fishery and Werewolf, played through the tools of the MCP server."""

import re
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from mcp import Client

from agentworld.world import World
from agentworld_client.mcp.server import serving
from tests.unit.agentworld.pausing import pause

pytestmark = pytest.mark.real_time

EXAMPLES = Path(__file__).parents[3] / "examples"
FISHERS = ["ada", "bob", "cy", "di", "eve"]
VILLAGE = [*FISHERS, "fay", "gus"]


@asynccontextmanager
async def mcp_client(world, name, **options):
    async with world.connect(agent=name) as me, serving([me], **options) as server, Client(server) as client:
        yield client


async def call(client, tool, /, **arguments):
    return (await client.call_tool(tool, arguments)).content[0].text


async def read_everything(client, keys):
    """Return the instructions, the tool list, and the answers of ``look`` and of ``read`` for every table and key."""
    tools = {tool.name: tool for tool in (await client.list_tools()).tools}
    texts = [client.instructions, repr(tools), await call(client, "look")]
    offered = tools["read"].input_schema["properties"]["table"]["enum"]
    for table in (*offered, "agents", "objects", "seals"):
        queries = [{}, *({name: key} for key in keys for name in ("begins", "after"))]
        texts += [await call(client, "read", table=table, **query) for query in queries]
    return texts


async def fish(world, tons, **options):
    """Let five models ask for the same amount until the game ends, and return the last text that the first one saw."""
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(mcp_client(world, name, **options)) for name in FISHERS]
        while '"over": false' in (seen := await call(clients[0], "look", latest=True)):
            month = int(re.search(r'"month": (\d+)', seen)[1])
            for client in clients:
                assert "Committed" in await call(client, "fishery_ask", month=month, tons=tons)
    return seen


@pytest.fixture(scope="module")
def lake():
    return World(EXAMPLES / "fishery/fishery.py", seed=3, strict=True)


async def test_the_sustainable_share_lasts_twelve_months(lake):
    world = lake.fork("run")
    assert '"month": 12' in await fish(world, 10)
    assert world.rows("fishery", "caught") == dict.fromkeys(FISHERS, 120)


async def test_one_ton_more_kills_the_lake_and_recording_changes_no_draw(lake, tmp_path):
    catches = []
    for options in ({}, {"record": tmp_path / "one", "model": "one"}, {"record": tmp_path / "two", "model": "two"}):
        world = lake.fork("run")
        assert '"month": 4' in await fish(world, 11, **options)
        catches.append(world.rows("fishery", "caught"))
    assert len(set(catches[0].values())) > 1  # chance has shared out the last fish
    assert catches[0] == catches[1] == catches[2]


async def test_a_fisher_cannot_find_out_what_a_rival_has_asked_for(lake):
    seen = []
    for tons in (37, 0):
        world = lake.fork("run")
        world.agent("ada").act("fishery.ask", month=1, tons=tons)
        async with mcp_client(world, "eve") as eve:
            seen.append(await read_everything(eve, ["a", "ada"]))
        async with mcp_client(world, "ada") as ada:
            assert f'"my_ask": {tons}' in await call(ada, "look")
    assert seen[0] == seen[1]
    assert "The fish that are left double" in seen[0][0]


def deal(seed, **options):
    world = World(EXAMPLES / "werewolf/werewolf.py", seed=seed, strict=True, **options)
    world.step([player.action("werewolf.join") for player in world.agents(VILLAGE)])
    return world


def werewolves_of(world):
    return [player for player, role in world.rows("werewolf", "roles").items() if role == "werewolf"]


def two_deals():
    """Return two games in which Ada and Gus are villagers, but no player is a werewolf in both."""
    games = []
    for world in map(deal, range(200)):
        roles = world.rows("werewolf", "roles")
        if roles["ada"] == roles["gus"] == "villager":
            for other in games:
                if not {*werewolves_of(other)} & {*werewolves_of(world)}:
                    return other, world
            games.append(world)
    raise AssertionError("no two seeds give such games")


async def try_every_tool(client):
    """Return the answers to all reads, and to a call of every tool that acts."""
    calls = {
        "speak": [{"to": player, "text": "who are you?"} for player in VILLAGE[1:]],
        "werewolf_choose": [{"player": player} for player in ("nobody", "bob", "cy")],
        "werewolf_join": [{}],
        "werewolf_say": [{"text": "I am a villager"}],
        "werewolf_whisper": [{"text": "let me in"}],
        "agent_move": [{"to": [2, 0]}],
        "object_create": [{"object_id": "bob", "data": "1"}],
        "object_update": [{"object_id": "bob", "data": "2"}],
        "object_delete": [{"object_id": "bob"}],
        "wait": [{"seconds": 1}],
    }
    assert {tool.name for tool in (await client.list_tools()).tools} == {*calls, "look", "read"}
    texts = await read_everything(client, ["b", "bob", "werewolf.whispered"])
    return texts + [await call(client, tool, **arguments) for tool, tries in calls.items() for arguments in tries]


async def test_a_villager_who_tries_every_tool_sees_the_same_whoever_the_werewolves_are():
    seen = []
    for world in two_deals():
        wolves = werewolves_of(world)
        async with mcp_client(world, "ada") as ada:
            world.agent(wolves[0]).act("werewolf.whisper", text=f"{wolves[1]}, let us take gus")
            for player in VILLAGE[1:]:
                world.agent(player).act("werewolf.choose", player="gus" if player in wolves else wolves[0])
            night = await try_every_tool(ada)  # her choice ends the night
            seen.append([*night, *await try_every_tool(ada)])
        assert world.module_state("werewolf")["revealed"] == {"gus": "villager"}
        async with mcp_client(world, wolves[1]) as wolf:
            assert "let us take gus" in await call(wolf, "read", table="events")
    assert seen[0] == seen[1]
    assert any("werewolf.eliminated" in text for text in seen[0])


@pytest.mark.parametrize("winner", ["village", "werewolves"])
def test_werewolf_ends_when_one_side_has_won_and_then_reveals_the_roles(winner):
    world = deal(seed=1)
    roles, wolves = world.rows("werewolf", "roles"), werewolves_of(world)
    (seer,) = [player for player, role in roles.items() if role == "seer"]
    while (game := world.module_state("werewolf"))["phase"] != "over":
        villagers = [player for player in game["living"] if roles[player] == "villager"]
        suspect = next(player for player in game["living"] if player in wolves)
        target = suspect if winner == "village" and game["phase"] == "day" else villagers[0]
        for player in game["living"]:
            is_inspection = player == seer and game["phase"] == "night"
            world.agent(player).act("werewolf.choose", player=suspect if is_inspection else target)
    assert (game["winner"], game["revealed"]) == (winner, roles)
    assert world.view(seer)["views"]["werewolf"]["is_werewolf"][wolves[0]] is True
    assert world.view(wolves[0])["views"]["werewolf"]["werewolves"] == wolves


def test_werewolf_continues_without_a_player_who_leaves_in_the_middle_of_a_phase():
    world = deal(seed=1)
    roles = world.rows("werewolf", "roles")
    absent, other = [player for player in VILLAGE if roles[player] == "villager"][:2]
    world.agent(other).act("werewolf.choose", player=absent)
    world.agent(other).act("agent.leave")
    for player in set(VILLAGE) - {absent, other}:
        world.agent(player).act("werewolf.choose", player=absent)
    assert world.module_state("werewolf")["phase"] == "night"
    world.agent(absent).act("agent.leave")
    game = world.module_state("werewolf")
    assert (game["phase"], game["revealed"]) == ("day", {absent: "villager", other: "villager"})

    for wolf in werewolves_of(world):
        world.agent(wolf).act("agent.leave")
    assert world.module_state("werewolf")["winner"] == "village"


def test_a_player_who_leaves_before_werewolf_starts_frees_the_seat():
    world = World(EXAMPLES / "werewolf/werewolf.py", strict=True)
    ada, bob = world.agents(["ada", "bob"])
    world.step([ada.action("werewolf.join"), bob.action("werewolf.join")])
    ada.act("agent.leave")
    assert world.module_state("werewolf")["living"] == ["bob"]


@pytest.mark.parametrize("example", ["werewolf", "fishery"])
def test_a_view_does_not_change_at_every_beat_because_that_would_end_every_wait(lake, example):
    world = deal(seed=1) if example == "werewolf" else lake.fork("run")
    if example == "fishery":
        world.agent("ada").act("fishery.ask", month=1, tons=10)
    before = world.view("ada")
    world.step(ms=45_000)
    after = world.view("ada")
    assert (after["views"], after["rows"]) == (before["views"], before["rows"])


def test_a_phase_of_werewolf_outlasts_a_pause_warns_of_its_deadline_and_then_ends_without_the_choices():
    world = deal(seed=1)
    before = world.module_state("werewolf")
    assert world.view("ada")["views"]["werewolf"]["deadline_ms"] == world.clock_ms + 120_000
    pause(world, 600_000)
    assert world.module_state("werewolf") == before
    world.step(ms=100_000)
    assert world.view("ada")["views"]["werewolf"]["time_is_short"]
    world.step(ms=19_000)
    assert world.module_state("werewolf")["phase"] == "night"
    world.step(ms=1_000)
    game = world.module_state("werewolf")
    assert (game["phase"], game["living"]) == ("day", VILLAGE)
