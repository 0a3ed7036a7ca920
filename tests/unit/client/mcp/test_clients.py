"""The MCP server as third-party clients use it: schemas, guards, pauses, tokens and transcripts."""

import asyncio
import json
from contextlib import asynccontextmanager
from importlib import metadata

import aiohttp
import pytest
from mcp import Client

from agentworld.gateway import MemoryGateway
from agentworld.modules import ACCEPTS_MISTAKES
from agentworld.world import World
from agentworld_client.agent import ConnectedAgent
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.errors import GatewayUnreachable
from agentworld_client.mcp import server as mcp_server
from agentworld_client.mcp.server import serving
from agentworld_client.mcp.transcript import check
from agentworld_core.errors import HashMismatch, InvalidField, Unauthorized
from agentworld_core.hashing import content_id
from agentworld_core.ordering.rate import RateLimit
from tests.unit.client.mcp.test_server import TOWN, checked, playing
from tests.unit.client.mcp.tool_subset import assert_portable
from tests.unit.node.running import PATIENCE
from tests.waiting import eventually

pytestmark = [pytest.mark.quick, pytest.mark.real_time]

_PLAYER_WORLD = MemoryGateway.player_world
ODD_RULES = """
from typing import Any, Literal
from agentworld import on

@on("odd.walk")
def walk(state, action, way: Literal["north", "south"], größe: int, bags: list[dict[str, Any]], to: str | None = None):
    return [way, größe, bags, to]

@on("3d.unusable")
def unusable(state, action):
    pass

@on("odd.free")
def free(state, action):
    return action.payload
"""


def rule_for(kind):
    return f'from agentworld import on\n@on("{kind}")\ndef rule(state, action):\n    pass\n'


@pytest.mark.slow
async def test_tools_are_portable_and_accept_published_and_declared_field_names(rule_file, text_snapshot):
    with ACCEPTS_MISTAKES.set(True):  # a deployed module may have the kind 3d.unusable
        world = World([rule_file("odd.py", ODD_RULES)])
    async with playing(world) as call:
        for tool in (await call.client.list_tools()).tools:
            assert_portable(tool.input_schema)
            assert not tool.name[0].isdigit()
        expected = ' ["north", 2, [{"a": 1}], null]'
        assert (await call("odd_walk", way="north", grosse=2, bags_json='[{"a": 1}]')).endswith(expected)
        assert (await call("odd_walk", way="north", größe=2, bags=[{"a": 1}])).endswith(expected)
        assert "bags must be a list" in await call("odd_walk", way="north", grosse=2, bags_json="[1]")
        assert (await call("odd_free", payload_json='{"x": 1}')).endswith('{"x": 1}')
        assert (await call("odd_free", x=1)).endswith('{"x": 1}')
        await call("object_create", object_id="text", data="12")
        await call("object_create", object_id="number", data_json="12")
        assert [world.value(f"object/{name}")["data"] for name in ("text", "number")] == ["12", 12]
        for bad in ("NaN", "1.5", "1" * 30, r'"\ud800"', r'{"\ud800": 1}', "[" * 40 + "]" * 40, "[" * 600 + "]" * 600):
            assert (await call("object_create", object_id="bad", data_json=bad)).startswith("!"), bad
        assert await call("object_create", object_id="record-1", data_json="1") == text_snapshot


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "kind"), [("trade.*", "agent.leave"), ("*", "agent.leave"), ("trade.*", "object.delete")]
)
async def test_act_tool_accepts_only_its_advertised_kinds(rule_file, pattern, kind, text_snapshot):
    world = World([rule_file("odd.py", rule_for(pattern))])
    async with playing(world) as call:
        assert await call("act", kind=kind) == text_snapshot
    assert world.height == 1


@pytest.mark.slow
async def test_a_rule_for_the_kind_act_is_an_ordinary_tool(rule_file):
    async with playing(World([rule_file("odd.py", rule_for("act"))])) as call:
        assert not (await call("act")).startswith("!")


async def test_the_server_reports_its_version():
    async with World().connect(agent="ada") as ada, serving([ada]) as server:
        assert server.version == metadata.version("agent-world")


async def test_read_tool_hides_helpers_and_transcript_seals(tmp_path, text_snapshot):
    world = World()
    (bob,) = world.agents(["bob"])
    async with world.connect(agent="admin", key=world._derive_signer("governance")) as helper:
        await helper.register()
    assert world.value("agent/admin")["helper"]
    names = [f"record-{number}" for number in range(20)] + [f"stone-{number}" for number in range(9)]
    world.step(bob.action("object.create", object_id=name, data=1) for name in names)
    async with playing(world, record=tmp_path) as call:
        assert [line.partition(":")[0] for line in (await call("read", table="agents")).splitlines()] == [
            '"ada"',
            '"bob"',
        ]
        *rows, last = (await call("read", table="objects")).splitlines()
        assert [row.partition(":")[0] for row in rows] == [f'"stone-{number}"' for number in range(8)]
        assert last == text_snapshot


async def test_refusals_can_be_normal_results_but_an_outage_stays_an_error(tmp_path, monkeypatch, text_snapshot):
    async def unreachable(*_, **__):
        raise GatewayUnreachable("no answer")

    monkeypatch.setattr(mcp_server, "monotonic_ms", lambda: 0)
    limit = RateLimit(per_second=1, burst=3)
    async with playing(World(), refusals_as_results=True, record=tmp_path, limit=limit) as call:
        refusals = [await call("object_delete", object_id="none"), await call("agent_move")]
        with monkeypatch.context() as patch:
            patch.setattr(MemoryGateway, "player_request", unreachable)
            outage = await call("look")
        rate_limited = await call("look")
    answers = [*refusals, outage, rate_limited]
    assert [answer.startswith("!") for answer in answers] == [False, False, True, False]
    assert answers == text_snapshot
    lines = [json.loads(line) for line in (tmp_path / "ada.jsonl").read_text().splitlines()]
    assert [line["error"] for line in lines if "tool" in line] == [True, True, True]


@pytest.mark.slow
async def test_transcript_can_be_checked_against_an_archive(tmp_path):
    world, path = World([TOWN]), tmp_path / "ada.jsonl"
    async with playing(world, record=tmp_path) as call:
        await call("town_work")
    world.export(tmp_path / "world.tar")
    with ArchiveSource(tmp_path / "world.tar") as archive:
        assert await check(path, archive) == await checked(world, path)
        path.write_text(path.read_text().replace("bread", "gold"))
        with pytest.raises(HashMismatch):
            await check(path, archive)


@pytest.fixture
async def running(monkeypatch):
    """Make in-process worlds pausable. While the event is clear, submissions wait, as they do at a real gateway."""
    event, post = asyncio.Event(), MemoryGateway._post
    event.set()

    async def held_post(gateway, actions, wait):
        await event.wait()
        return await post(gateway, actions, wait)

    async def pausable_world(gateway, *arguments, **options):
        return await _PLAYER_WORLD(gateway, *arguments, **options) | {"paused": not event.is_set()}

    monkeypatch.setattr(MemoryGateway, "_post", held_post)
    monkeypatch.setattr(MemoryGateway, "player_world", pausable_world)
    monkeypatch.setattr(mcp_server, "_PAUSE_CHECK_SECONDS", 0.01, raising=False)
    return event


@pytest.mark.parametrize("is_new", [True, False])
async def test_pause_is_reported_and_one_action_is_queued_until_it_ends(running, tmp_path, is_new, text_snapshot):
    world = World()
    world.agents([] if is_new else ["ada"])
    running.clear()
    async with asyncio.timeout(PATIENCE), playing(world, record=tmp_path) as call:
        seen = await call("look")
        assert "paused" in seen
        assert [seen, await call("agent_move", to=[1, 1]), await call("agent_move", to=[2, 2])] == text_snapshot
        running.set()
        while "agent_move" not in (seen := await call("wait", seconds=45)):
            pass
        assert "paused" not in seen
        assert "[1, 1]" in seen.partition("agent_move")[2], "the outcome of the queued action is reported"
    assert [event.payload["to"] for event in world.events("agent.moved")] == [[1, 1]]
    assert (await checked(world, tmp_path / "ada.jsonl")).items() >= {"actions": 1, "unsealed": 0}.items()


async def test_server_stopped_during_a_pause_seals_its_transcript_at_the_next_start(
    running, tmp_path, caplog, text_snapshot
):
    world = World()
    async with asyncio.timeout(PATIENCE), playing(world, record=tmp_path) as call:
        running.clear()
        await call("agent_move", to=[1, 1])
    assert [record.message for record in caplog.records if record.name == mcp_server.log.name] == text_snapshot
    running.set()
    async with playing(world, record=tmp_path):
        pass
    assert not world.events("agent.moved")
    assert (await checked(world, tmp_path / "ada.jsonl"))["unsealed"] == 0


async def test_handshake_does_not_wait_for_registration_and_a_late_failure_is_raised(running, monkeypatch):
    async def serve():
        async with world.connect(agent="ada") as ada, serving([ada], wait_to_join=False) as server:
            async with Client(server) as client:
                assert (await client.list_tools()).tools
            running.set()
            await server.following

    async def taken(*_):
        await running.wait()
        raise Unauthorized("taken")

    world = World()
    monkeypatch.setattr(MemoryGateway, "player_world", _PLAYER_WORLD)
    monkeypatch.setattr(ConnectedAgent, "register", taken)
    running.clear()
    async with asyncio.timeout(PATIENCE):
        with pytest.raises(Unauthorized):
            await serve()


@asynccontextmanager
async def over_http(world):
    """Yield a server for ada and bob, and a function that sends a request and returns its status and session id."""
    client = {"name": "test", "version": "1"}
    params = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client}
    async with (
        world.connect(agents=["ada", "bob"]) as agents,
        serving(agents, http=0) as server,
        aiohttp.ClientSession(headers={"Accept": "application/json, text/event-stream"}) as http,
    ):

        async def request(token, method="POST", session=None):
            headers = {"Authorization": f"Bearer {token}"} | ({"Mcp-Session-Id": session} if session else {})
            body = {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": params}
            async with http.request(method, server.url, json=body, headers=headers) as response:
                return response.status, response.headers.get("Mcp-Session-Id")

        yield server, request, agents[0]


async def test_a_session_belongs_to_the_token_that_opened_it():
    async with over_http(World()) as (server, request, _):
        _, session = await request(server.tokens["ada"])
        assert (await request(server.tokens["bob"], "DELETE", session))[0] == 404
        assert (await request(server.tokens["ada"], "DELETE", session))[0] == 200


@pytest.mark.slow
async def test_a_renewal_ends_the_open_calls_and_streams_of_the_old_token(tmp_path, monkeypatch):
    from agentworld_client.mcp.tokens import renew_token

    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    world = World()
    async with over_http(world) as (server, request, ada):
        token = server.tokens["ada"]
        headers = {"Authorization": f"Bearer {token}", "Mcp-Session-Id": (await request(token))[1]}
        async with aiohttp.ClientSession(headers=headers | {"Accept": "application/json, text/event-stream"}) as http:
            (await http.post(server.url, json={"jsonrpc": "2.0", "method": "notifications/initialized"})).close()
            stream = await http.get(server.url)
            params = {"name": "wait", "arguments": {"seconds": 45, "involving_me": True}}
            call = {"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": params}
            waiting = asyncio.ensure_future(http.post(server.url, json=call))
            await eventually(lambda: server._watch.waiting)
            renew_token(ada)
            world.agent("cy").act("message.send", to="ada", body="a secret")
            async with asyncio.timeout(PATIENCE):
                answer = await waiting
                assert (stream.status, answer.status) == (200, 401)
                assert "a secret" not in await answer.text() + await stream.text()


async def test_http_answers_follow_the_rules_for_bearer_tokens():
    async with over_http(World()) as (server, request, _), aiohttp.ClientSession() as http:
        assert (await request(f" {server.tokens['ada']}"))[0] == 200
        async with http.get(server.url.replace("/mcp", "/.well-known/oauth-protected-resource")) as discovery:
            assert discovery.status == 404
        for headers, challenge in [({}, "Bearer"), ({"Authorization": "Bearer x"}, 'Bearer error="invalid_token"')]:
            async with http.post(server.url, headers=headers) as denial:
                assert denial.headers["WWW-Authenticate"] == challenge


async def test_a_token_of_an_in_process_world_does_not_follow_from_its_seed():
    from agentworld_client.mcp.tokens import current_token

    async with over_http(World(seed=7)) as (twin, _, _), over_http(World(seed=7)) as (server, request, ada):
        tokens = twin.tokens["ada"], current_token(ada, server._watch.key_scope), server.tokens["ada"]
        assert [(await request(token))[0] for token in tokens] == [401, 401, 200]


async def test_a_token_is_valid_in_one_world_until_it_is_renewed(tmp_path, monkeypatch):
    from agentworld_client.mcp.tokens import current_token, renew_token

    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr("agentworld_client.mcp.server.is_in_process", lambda _client: False)  # tokens as on nodes
    world = World()
    async with over_http(world.fork("early")) as (server, request, _):
        of_fork = server.tokens["ada"]
    async with over_http(world) as (server, request, ada):
        first, material = server.tokens["ada"], b"mcp/ada/" + ada.agent.signer.pem()
        status, session = await request(first)
        of_key_alone = f"ada.{content_id(material)[:40]}"
        assert (status, (await request(of_fork))[0], (await request(of_key_alone))[0]) == (200, 401, 401)
        material += server._watch.key_scope.encode()
        renew_token(ada)
        renewed = current_token(ada, server._watch.key_scope)
        assert [(await request(token))[0] for token in (first, renewed, server.tokens["bob"])] == [401, 200, 200]
        assert (await request(renewed, "DELETE", session))[0] == 404
    async with over_http(world.fork("other")) as (server, request, _):
        assert [(await request(token))[0] for token in (first, renewed, server.tokens["ada"])] == [401, 401, 200]
    async with over_http(world) as (server, request, _):
        assert server.tokens["ada"] == renewed
        (secret,) = tmp_path.glob("agentworld/.mcp-secrets/*")
        assert secret.stat().st_mode & 0o777 == 0o600
        assert renewed == f"ada.{content_id(material + secret.read_bytes())[:40]}", "stored secrets keep their tokens"
        secret.unlink()
        secret.mkdir()  # unreadable, also for root
        assert [(await request(token))[0] for token in (first, renewed)] == [401, 401]


@pytest.mark.parametrize("port", [True, -1, "8000"])
async def test_a_bad_port_is_refused_before_an_agent_is_registered(port, text_snapshot):
    world = World()
    with pytest.raises(InvalidField) as caught:
        async with playing(world, http=port):
            pass
    assert str(caught.value) == text_snapshot
    assert world.height == 0
