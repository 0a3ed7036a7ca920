"""Werewolf on real processes: a player can neither learn a secret nor hold up the others."""

import asyncio
import dataclasses
import json
import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from agentworld.world import World
from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from agentworld_client.identity.player_requests import sign_request
from agentworld_node.api.server import OPENAPI_OPERATION, OPERATIONS
from agentworld_supervisor.access_store import read_ticket_key
from tests.disruptive_player import EXPECTED_REFUSALS, disrupting
from tests.integration.node.protected_node import TOKENS, ProtectedNode
from tests.integration.worlds import LocalWorld, resource, world
from tests.unit.node.material import WORLD, Material, now_ms, signer
from tests.waiting import until

pytestmark = pytest.mark.integration

RULES = Path(__file__).parents[3] / "examples/werewolf/werewolf.py"
VILLAGE = ["ada", "bob", "cy", "di", "eve", "fay", "gus"]
TABLES = ["werewolf.roles", "werewolf.choices", "werewolf.inspected", "mail", "agents", "objects", "seals"]
CLOCKS = re.compile(r'"(height|next|time_ms|now_ms|clock_ms|clock_now_ms)": ?\d+')


@pytest.fixture
def process(tmp_path):
    genesis = World(RULES)._chain.genesis
    parameters = dataclasses.replace(genesis.parameters, random_seed="", beat_ms=0)
    material = Material(tmp_path, validators=("v0",), parameters=parameters, modules=genesis.modules)
    node = ProtectedNode(tmp_path, material=material)
    node.initial_policy = dataclasses.replace(node.initial_policy, tls=None)
    with node:
        yield node


async def try_every_route(node, player, action_id):
    """Return the status and the body of a signed request to every route, without heights and times."""
    values = {"action_id": action_id, "hash": action_id, "key:.+": "row/werewolf/roles/bob", "name": "main.js"}
    answers = {}
    for operation in (*OPERATIONS, OPENAPI_OPERATION):
        path = re.sub(r"\{(.*?)\}", lambda match: values.get(match[1], "1"), operation.path)
        queries = [{}]
        if path == "/v1/player/rows":
            queries = [{"table": table, "prefix": prefix} for table in TABLES for prefix in ("", *VILLAGE)]
        for query in queries:
            headers = sign_request(signer(player), WORLD, agent_id=player, time_ms=now_ms(), path=path, query=query)
            method = operation.route.method
            response, body = await node.request(
                method, node.url + path, TOKENS["players"], params=query, headers=headers
            )
            answers[method, path, json.dumps(query)] = response.status, CLOCKS.sub(r'"\1":0', body)
    return answers


async def test_a_villager_learns_nothing_from_any_route(node):
    async with AsyncExitStack() as stack:
        auditor = await stack.enter_async_context(GatewayClient(node.url, token=TOKENS["auditors"]))
        players = {
            name: await stack.enter_async_context(
                connect(node.url, agent=name, key=signer(name), token=TOKENS["players"])
            )
            for name in VILLAGE
        }
        await asyncio.gather(*(player.register() for player in players.values()))
        joins = dict(
            zip(VILLAGE, await asyncio.gather(*(me.act("werewolf.join") for me in players.values())), strict=True)
        )
        roles = await auditor.rows("werewolf", "roles")
        villager, wolf = (next(name for name in VILLAGE if roles[name] == role) for role in ("villager", "werewolf"))
        whisper = players[wolf].agent.act("werewolf.whisper", {"text": "tonight we feast"})
        before = await try_every_route(node, villager, whisper.action_id)

        await players[wolf].submit(whisper)
        await asyncio.gather(
            *(players[name].act("werewolf.choose", player=villager) for name in VILLAGE if name != villager)
        )
        after = await try_every_route(node, villager, whisper.action_id)
        seen_by_wolf = await try_every_route(node, wolf, whisper.action_id)
        key_scope = (await auditor.player_world())["key_scope"]

    assert after == before
    assert "tonight we feast" in repr(seen_by_wolf)
    data = {request: body for request, (status, body) in after.items() if status == 200 and "/v1/" in request[1]}
    assert {path for _, path, _ in data} == {
        f"/v1/player/{name}" for name in ("world", "agent", "view", "rows", "events")
    }
    assert json.loads(data["GET", "/v1/player/view", "{}"])["views"]["werewolf"]["my_role"] == "villager"
    # The other players are named in the list of the living, but never beside a role.
    assert not re.search(rf'"({"|".join(set(VILLAGE) - {villager})})": ?"', repr(data))
    assert '"werewolves"' not in repr(data)
    own_events = json.loads(data["GET", "/v1/player/events", "{}"])["events"]
    own_hashes = {signer(villager).public_key.hex(), key_scope, *(event["caused_by"] for event in own_events)}
    assert joins[villager].action_id in own_hashes
    assert {*re.findall("[0-9a-f]{64}", repr(data))} <= own_hashes
    assert not any(receipt.action_id in repr(data) for name, receipt in joins.items() if name != villager)


def manifests(*more):
    # Blocks are small and slow, so that the flood stays a backlog and a busy machine does not count as lost blocks.
    settings = {
        "gateway": {"access": {"players": {}}},
        "consensus": {"blockInterval": "500ms", "maxActions": 8},
        "genesis": {"maxStateBytes": 256 * 1024},
    }
    source = {"configMapRef": {"name": "rules"}, "entry": RULES.name}
    rules = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "rules"},
        "data": {RULES.name: RULES.read_text()},
    }
    return [world(1, **settings), resource("WorldModule", "werewolf", world="aurora", source=source), rules, *more]


async def count_blocks_waited(player, kind, /, **payload):
    """Act, and return the number of blocks from before the request to the one that has the action."""
    height = (await player.client.player_world())["height"]
    return (await player.act(kind, **payload)).height - height


async def play_phase(players):
    """Let all living players choose a werewolf by day and another player at night. Return their waits in blocks."""
    views = {name: (await player.view())["views"]["werewolf"] for name, player in players.items()}
    game = views[VILLAGE[0]]
    is_day = game["phase"] == "day"
    targets = [name for name in game["living"] if (views[name]["my_role"] == "werewolf") == is_day]
    return await asyncio.gather(
        *(count_blocks_waited(players[name], "werewolf.choose", player=targets[0]) for name in game["living"])
    )


@pytest.mark.long
async def test_seven_players_with_tickets_finish_a_game_although_an_eighth_disrupts_it_until_its_ban(tmp_path):
    async with LocalWorld(tmp_path, *manifests()) as local, AsyncExitStack() as stack:
        state = await local.up()
        ticket_key = read_ticket_key(local.data)
        tickets = {name: ticket_key.issue("aurora", name, now_ms=now_ms()) for name in (*VILLAGE, "mallory")}
        players = {
            name: await stack.enter_async_context(
                connect(state.gateway, agent=name, key=signer(name), token=tickets[name])
            )
            for name in VILLAGE
        }
        await asyncio.gather(*(player.register() for player in players.values()))
        undisturbed = await asyncio.gather(
            *(count_blocks_waited(me, "agent.move", to=[1, 1]) for me in players.values())
        )

        async with disrupting(state.gateway, tickets["mallory"], victim="ada") as mallory:
            for player in players.values():
                player.client.patience = 0  # no request of theirs may be refused, even once
            waits = await asyncio.gather(*(count_blocks_waited(me, "werewolf.join") for me in players.values()))
            for _ in range(3):
                waits += await play_phase(players)
            assert mallory.refusals == EXPECTED_REFUSALS
            assert {"pooled", "agent_quota", "rate_limited"} <= mallory.flood_outcomes
            assert max(waits) <= max(undisturbed) + 3

            await local.apply(
                *manifests(resource("AgentKey", "mallory", world="aurora", agentId="mallory", banned=True))
            )
            await until(lambda: mallory.is_banned, "the gateway refuses the banned player")

        await play_phase(players)
        assert (await players["ada"].view())["views"]["werewolf"]["winner"] == "village"
