"""The role Player on a node process: the player API, the Python client, and every way in which data could leak."""

import asyncio
import dataclasses
import itertools
import json
import re

import aiohttp
import pytest

from agentworld.world import World
from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken, GatewayError
from agentworld_client.formats.json_format import document
from agentworld_client.identity.player_requests import MAX_SIGNATURE_AGE_MS, sign_request
from agentworld_client.submit import Agent
from agentworld_core.access import ClientRules
from agentworld_core.errors import Unauthorized
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.world.modules.governance import GOVERNANCE_FIELDS
from agentworld_node.api.server import OPENAPI_OPERATION, OPERATIONS
from tests import processes
from tests.integration.node.cluster_of_nodes import CLI, PATIENCE
from tests.integration.node.protected_node import GRANTS, TOKENS, ProtectedNode
from tests.sealed_bids import RESERVE, write_sealed_bids
from tests.unit.node.material import WORLD, Material, now_ms, signer

pytestmark = pytest.mark.integration

TEAM, PLAYERS = TOKENS["team"], TOKENS["players"]
BID = 987_654_321
HASH = re.compile("[0-9a-f]{64}")
_numbers = itertools.count()


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    folder = tmp_path_factory.mktemp("players")
    genesis = World(write_sealed_bids(folder))._chain.genesis
    material = Material(folder, validators=("v0",), parameters=genesis.parameters, modules=genesis.modules)
    node = ProtectedNode(folder, material=material)
    node.initial_policy = dataclasses.replace(node.initial_policy, tls=None)
    with node:
        yield node
    assert "Traceback" not in node.log.read_text()


@pytest.fixture
async def players(node):
    """Yield two new agents with the role Player. The first has sealed the bid BID, with the receipt ``sealed``."""
    names = [f"{name}{next(_numbers)}" for name in ("ada", "bob")]
    async with (
        connect(node.url, agent=names[0], key=signer(names[0]), token=PLAYERS) as ada,
        connect(node.url, agent=names[1], key=signer(names[1]), token=PLAYERS) as bob,
    ):
        await asyncio.gather(ada.register(), bob.register())
        ada.action = ada.agent.act("bids.seal", {"amount": BID})
        ada.sealed = await ada.submit(ada.action)
        yield ada, bob


async def get_signed(node, agent, path, query=None, *, method="GET", **changes):
    """Send a signed request with the Player token. ``changes`` replace parts of the signed content."""
    content = {"agent_id": agent.id, "time_ms": now_ms(), "path": path, "query": query or {}} | changes
    key, world_id = content.pop("key", agent.agent.signer), content.pop("world_id", WORLD)
    headers = sign_request(key, world_id, **{name.removeprefix("signed_"): value for name, value in content.items()})
    return await node.request(method, node.url + path, PLAYERS, params=query, headers=headers)


async def post(node, body):
    response, text = await node.request("POST", f"{node.url}/v1/actions?wait=committed", PLAYERS, json=body)
    return response.status, json.loads(text)


class TestReading:
    async def test_each_agent_sees_its_own_view_rows_and_events(self, players):
        ada, bob = players
        assert (await ada.view())["views"] == {"bids": {"mine": BID}}
        assert (await bob.view())["views"] == {"bids": {"mine": None}}
        assert await ada.player.rows("bids.sealed") == {"rows": {}, "more": False}
        assert await bob.player.rows("bids.sealed", prefix=ada.id) == {"rows": {}, "more": False}
        for agent, names in ((ada, ["bids.confirmed", "bids.placed"]), (bob, ["bids.placed"])):
            events = agent.events(ada.sealed.height, kind="bids.*", follow=False)
            assert [event.name async for event in events] == names
            for to, expected in ((ada.sealed.height, names), (ada.sealed.height - 1, [])):
                events = agent.events(ada.sealed.height, kind="bids.*", to=to)
                assert [event.name async for event in events] == expected

    async def test_rows_are_paged_and_keys_survive_the_query_string(self, players):
        ada, bob = players
        prefix = f"{ada.id} +&%2F/é?"
        keys = [f"{prefix}{number:02}" for number in range(40)]
        await ada.client.submit([ada.agent.act("bids.note", {"key": key}) for key in keys], wait=True)
        first = await bob.player.rows("bids.notes", prefix=prefix, limit=33)
        rest = await bob.player.rows("bids.notes", prefix=prefix, after=first["after"])
        assert ([*first["rows"]], first["more"], [*rest["rows"]], rest["more"]) == (keys[:33], True, keys[33:], False)
        with pytest.raises(GatewayError, match="not a table that players can read"):
            await bob.player.rows("agents")

    async def test_a_failed_view_is_logged_a_few_times_and_its_error_is_hidden(self, node):
        async with connect(node.url, agent="unlucky", key=signer("unlucky"), token=PLAYERS) as agent:
            await agent.register()
            views = [await agent.view() for _ in range(20)]
        assert views[0]["failed_views"] == ["bids"]
        log = node.log.read_text()
        assert RESERVE not in json.dumps(views) + log
        assert 1 <= len(re.findall("view of module bids failed for agent unlucky.*ValueError", log)) < 15

    async def test_a_poll_for_events_skips_hidden_blocks(self, players):
        ada, bob = players
        height = (await bob.client.player_world())["height"]
        assert await bob.player.events(height + 1) == {"events": [], "next": height + 1, "height": height}
        next_block = asyncio.create_task(bob.client.player_world(after=height, wait_s=30))
        next_events = asyncio.create_task(bob.player.events(height + 1, wait_s=30))
        await ada.act("agent.move", to=[5, 5])
        assert (await next_block)["height"] > height
        await ada.act("message.send", to=bob.id, body="hello")
        assert [event["kind"] for event in (await next_events)["events"]] == ["message.sent"]

    async def test_a_revocation_ends_a_poll(self, node, players):
        ada, _ = players
        poll = asyncio.create_task(get_signed(node, ada, "/v1/player/events", {"from": "999999", "wait_s": "30"}))
        await ada.view()
        await node.apply(clients=ClientRules(tokens=GRANTS[:2]))
        try:
            response, _ = await poll
        except aiohttp.ClientError:
            return
        assert response.status == 401  # aiohttp has repeated the request


class TestSignatures:
    @pytest.mark.parametrize("route", ["agent", "view", "rows", "events"])
    async def test_only_the_agents_fresh_signature_of_this_request_is_accepted(self, node, players, route):
        ada, bob = players
        path, query = f"/v1/player/{route}", {"table": "bids.sealed"} if route == "rows" else {}
        assert (await get_signed(node, ada, path, query))[0].status == 200
        for changes, reason in (
            ({"key": bob.agent.signer}, "wrong_key"),
            ({"time_ms": now_ms() - MAX_SIGNATURE_AGE_MS - 1000}, "signature_expired"),
            ({"time_ms": now_ms() + 2 * MAX_SIGNATURE_AGE_MS}, "signature_expired"),
            ({"world_id": "another"}, "bad_signature"),
            ({"signed_path": "/v1/player/world"}, "bad_signature"),
            ({"signed_query": {"table": "bids.notes"}}, "bad_signature"),
        ):
            response, body = await get_signed(node, ada, path, query, **changes)
            assert (response.status, json.loads(body)["error"]["reason"]) == (403, reason), changes
        response, body = await node.request("GET", node.url + path, TEAM, params=query)
        assert (response.status, json.loads(body)["error"]["field"]) == (400, "Agentworld-Agent")

    async def test_a_client_with_a_wrong_clock_uses_the_gateways_time(self, players, monkeypatch):
        monkeypatch.setattr("agentworld_client.gateway.unix_ms", lambda: now_ms() - 3_600_000)
        assert (await players[0].view())["active"]

    async def test_an_id_keeps_its_key_after_its_owner_has_left(self, node, players):
        ada, _ = players
        await ada.leave()
        async with connect(node.url, agent=ada.id, key=signer("heir"), token=PLAYERS) as heir:
            with pytest.raises(Unauthorized, match="different key"):
                await heir.register()
            with pytest.raises(ActionNotTaken, match="different key"):
                await heir.act("agent.register", position=[0, 0])
            with pytest.raises(GatewayError, match="different key"):
                await heir.player.events(1)
        assert not (await ada.view())["active"]
        await ada.register()
        assert (await ada.view())["active"]

    async def test_an_unregistered_agent_reads_nothing(self, node):
        async with connect(node.url, agent="stranger", key=signer("stranger"), token=PLAYERS) as stranger:
            for request in (
                stranger.view,
                lambda: stranger.player.rows("bids.notes"),
                lambda: stranger.player.events(1),
            ):
                with pytest.raises(GatewayError, match="register the agent first"):
                    await request()


class TestWaysOut:
    async def test_no_route_header_or_error_shows_a_secret_or_a_hash(self, node, players):
        ada, bob = players
        async with node.client_with(TEAM) as operator:
            block = (await operator.block(ada.sealed.height)).block
        arguments = {
            "action_id": ada.sealed.action_id,
            "block": str(ada.sealed.height),
            "key": f"row/bids/sealed/{ada.id}",
            "hash": block.journal_ref,
            "epoch": "1",
            "name": "missing.js",
        }
        for operation, method in itertools.product((*OPERATIONS, OPENAPI_OPERATION), ("GET", "HEAD", "POST")):
            path = operation.path.format(**arguments)
            query = {"table": "bids.sealed"} if "table" in operation.query else {}
            query |= {"from": str(ada.sealed.height)} if "from" in operation.query else {}
            response, body = await get_signed(node, bob, path, query, method=method)
            answer = f"{response.raw_headers} {body}"
            assert str(BID) not in answer, path
            assert RESERVE not in answer, path
            assert not [found for found in HASH.findall(answer) if found not in path], (path, answer)

    async def test_the_metrics_of_the_internal_port_have_no_secret_and_no_hash(self, node, players):
        status, page = await node.get("/metrics")
        assert status == 200
        assert not re.search(f"{players[0].id}|{BID}|{RESERVE}|{HASH.pattern}", page)

    async def test_the_key_scope_is_too_short_to_predict_random_numbers(self, node, players):
        world = await players[0].client.player_world()
        assert world["key_scope"] == genesis_hash(node.material.genesis)[:12]
        assert set(world["description"]["modules"]["bids"]).isdisjoint({"start", "wasm_hash", "parameters"})

    async def test_the_answers_to_actions_count_no_hidden_events(self, node, players):
        ada, _ = players
        action = document(ada.agent.act("bids.seal", {"amount": 1}))
        fields = {"action_id", "status", "height", "ok", "code", "message"}
        status, single = await post(node, action)
        assert (status, set(single)) == (200, fields)
        assert await post(node, action) == (200, single | {"duplicate": True})
        assert await post(node, {"actions": [action]}) == (200, {"results": [single | {"duplicate": True}]})
        assert await ada.player.receipt(single["action_id"]) == single

    async def test_a_failed_rule_does_not_show_its_error(self, players):
        ada, _ = players
        with pytest.raises(ActionNotTaken) as refused:
            await ada.act("bids.crash")
        assert refused.value.code == "rule_failed"
        assert RESERVE not in f"{refused.value} {await ada.player.events(ada.sealed.height)}"

    async def test_a_guess_of_another_agents_action_is_not_confirmed(self, node, players):
        ada, bob = players
        never_sent = ada.agent.act("bids.seal", {"amount": BID + 1})
        own = bob.agent.act("agent.move", {"to": [1, 1]})

        async def answers(action):
            unsigned = document(dataclasses.replace(action, signature=bytes(64)))
            renamed = document(dataclasses.replace(own, action_id=action.action_id))
            results = [await post(node, unsigned), await post(node, {"actions": [unsigned, renamed]})]
            response, body = await get_signed(node, bob, f"/v1/player/actions/{action.action_id}")
            return json.dumps([*results, response.status, body]).replace(action.action_id, "ID")

        assert await answers(ada.action) == await answers(never_sent)
        assert "committed" not in await answers(ada.action)

    async def test_another_key_learns_neither_the_nonces_nor_the_receipts_of_an_agent(self, node, players):
        ada, bob = players
        answers = []
        for nonce in (ada.action.nonce, ada.action.nonce + 1):  # used and unused
            impostor = Agent(bob.agent.signer, world_id=WORLD, actor_id=ada.id, clock=lambda n=nonce: (n - 1) * 1000)
            answers.append(await post(node, document(impostor.act("bids.seal", {"amount": BID}))))
        assert answers[0] == answers[1]
        assert answers[0][0] == 403
        response, _ = await get_signed(node, ada, f"/v1/player/actions/{ada.action.action_id}", key=bob.agent.signer)
        assert response.status == 404

    async def test_governance_actions_and_their_dry_runs_are_refused(self, players):
        _, bob = players
        actions = [bob.agent.act(kind, {}) for kind in GOVERNANCE_FIELDS]
        *refused, moved = await bob.client.submit([*actions, bob.agent.act("agent.move", {"to": [2, 2]})], wait=True)
        assert {result["error"]["message"] for result in refused} == {
            "is a governance action, which the role Player cannot submit"
        }
        assert moved["ok"]


class TestClient:
    async def test_two_programs_with_one_key_act_exactly_once(self, node, players):
        ada, bob = players
        async with connect(node.url, agent=ada.id, key=ada.agent.signer, token=PLAYERS) as second:
            await second.act("message.send", to=bob.id, body=1)
        action = ada.agent.act("message.send", {"to": bob.id, "body": 2})  # its nonce is below the second program's
        first, again = await ada.submit(action), await ada.submit(action)
        assert first.action_id == again.action_id != action.action_id
        assert [mail["body"] for mail in (await bob.player.rows("mail"))["rows"].values()] == [1, 2]

    async def test_the_inbox_has_waiting_and_new_messages_and_ends_on_leaving(self, players):
        ada, bob = players
        await ada.act("message.send", to=bob.id, body="waiting")
        bodies = []
        async with asyncio.timeout(PATIENCE):
            async for message in bob.inbox():
                bodies.append(message.body)
                await (ada.act("message.send", to=bob.id, body="new") if len(bodies) == 1 else bob.leave())
        assert bodies == ["waiting", "new"]

    async def test_a_player_finds_the_key_that_was_stored_with_another_role(self, node):
        async with connect(node.url, agent="stored", token=TEAM) as before:
            await before.register()
        await node.apply(clients=ClientRules(anonymous="Player"))
        async with connect(node.url, agent="stored", token="") as after:
            assert after.client.is_player
            assert (await after.view())["active"]

    def test_the_command_line_submits_and_explains_that_it_cannot_read(self, node, monkeypatch):
        monkeypatch.setenv("AGENTWORLD_TOKEN", PLAYERS)
        monkeypatch.setenv("AGENTWORLD_GATEWAY", node.url)
        submitted, followed, viewed = (
            processes.run([*CLI, *words])
            for words in (
                ["submit", "--agent", "typist", "bids.seal", "amount=5"],
                ["follow"],
                ["inspect", "view", "typist"],
            )
        )
        assert (submitted.returncode, submitted.stderr) == (0, "")
        assert "committed" in submitted.stdout
        assert followed.returncode == 1
        assert (viewed.returncode, '{"mine": 5}' in viewed.stdout) == (0, True)
        assert "the role Player can read only an agent's own view" in " ".join(followed.stderr.split())
