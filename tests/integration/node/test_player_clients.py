"""The Python client, the CLI and the MCP server with player tokens and changing keys, against a node process."""

import asyncio
import contextlib
import dataclasses
import itertools
import json
import os
import signal
import sys

import pytest
from mcp import Client, StdioServerParameters

from agentworld_client.agent import connect
from agentworld_client.errors import GatewayError
from agentworld_client.identity.agent_keys import SEED_VARIABLE, derive_key
from agentworld_client.keys import generate, load, save
from agentworld_client.mcp.transcript import check
from agentworld_control.tickets import TICKET_LIFETIME_MS, TicketKey
from agentworld_core.access import ClientRules, PlayerRules
from agentworld_core.errors import Unauthorized
from agentworld_core.player_claims import CLOCK_SKEW_MS
from tests import processes
from tests.integration.node.protected_node import GRANTS, TOKENS, ProtectedNode
from tests.integration.test_mcp import call, first_line, mcp_process, on_http
from tests.integration.worlds import CLI, SECONDS, run_cli
from tests.unit.client.governing import assign_key
from tests.unit.node.material import WORLD, now_ms
from tests.waiting import until

pytestmark = pytest.mark.integration

KEY = TicketKey.generate()
VICTIM = (sys.executable, "-m", "tests.integration.node.rekey_victim")


def players(key: TicketKey) -> PlayerRules:
    return PlayerRules(world_name=WORLD, ticket_key=key.public_key)


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    node = ProtectedNode(tmp_path_factory.mktemp("tickets"))
    node.initial_policy = dataclasses.replace(
        node.initial_policy, tls=None, peers="Members", clients=ClientRules(tokens=GRANTS[:2]), players=players(KEY)
    )
    with node:
        yield node


def link(node, agent_id: str) -> str:
    return f"{node.url}/#token={KEY.issue(WORLD, agent_id, now_ms=now_ms())}"


async def test_the_token_names_the_agent(node):
    async with connect(link(node, "ada")) as ada:
        await ada.register()
        assert (ada.id, (await ada.view())["active"]) == ("ada", True)
    with pytest.raises(Unauthorized, match="the token is for the agent ada"):
        async with connect(link(node, "ada"), agents=["ada", "bob"]):
            pass
    with pytest.raises(TypeError, match="unless a player token names the agent"):
        async with connect(node.url, token=TOKENS["team"]):
            pass


async def test_a_stream_and_actions_survive_a_new_token_and_a_new_key_but_not_a_ban(node, tmp_path):
    token_file, next_key = tmp_path / "token", TicketKey.generate()
    token_file.write_text(KEY.issue(WORLD, "pod", now_ms=now_ms()))
    async with connect(node.url, token_file=token_file) as pod, node.client_with(TOKENS["team"]) as team:
        await pod.register()
        seen = []

        async def follow():
            async for event in pod.events(1, kind="agent.moved"):
                seen.append(event.data["to"][0])  # noqa: PERF401 - the stream does not end

        async def renew():
            token_file.write_text(next_key.issue(WORLD, "pod", now_ms=now_ms()))
            await node.apply(players=players(next_key))

        following = asyncio.create_task(follow())
        steps = itertools.count()
        for change in (renew, pod.rekey):
            changing = asyncio.create_task(change())
            while not changing.done():
                await pod.act("agent.move", to=[next(steps), 0])
            await changing
        await pod.act("agent.move", to=[last := next(steps), 0])
        await until(lambda: last in seen or following.done(), "the stream has the last move")
        assert seen == [*range(last + 1)]
        await assign_key(team, "pod", None)
        with pytest.raises(GatewayError, match="is banned from this world"):
            await asyncio.wait_for(following, SECONDS)


@pytest.mark.parametrize(("cause", "reason"), [("ban", "agent_banned"), ("expiry", "invalid_token")])
async def test_a_poll_that_no_block_ends_is_cut(node, cause, reason):
    remaining_ms = 3000 if cause == "expiry" else 3_600_000
    ticket = KEY.issue(WORLD, cause, now_ms=now_ms() - TICKET_LIFETIME_MS - CLOCK_SKEW_MS + remaining_ms)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.http_port)
    with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
        target = "/v1/player/world?after=999999&wait_s=30"
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {ticket}\r\n\r\n".encode())
        if cause == "ban":
            async with node.client_with(TOKENS["team"]) as team:
                await assign_key(team, cause, None)
        assert not (await reader.read(1000)).startswith(b"HTTP/1.1 200"), "the poll ran to its end"
    _, text = await node.request("GET", f"{node.url}/v1/player/world", ticket)
    assert json.loads(text)["error"]["reason"] == reason


async def test_the_cli_acts_reads_and_replaces_its_key_with_a_link(node):
    address, nonce = link(node, "cleo"), str(now_ms() * 1000 + 10**7)

    async def run(*words, code=0):
        result = await run_cli(*words, "-g", address)
        assert result.returncode == code, result.stderr
        assert address.partition("=")[2] not in result.stdout + result.stderr
        return result.stdout + result.stderr

    receipt = json.loads(await run("submit", "agent.move", "to=[1,0]", "-o", "json"))
    once = await run("submit", "--nonce", nonce, "agent.move", "to=[2,0]")
    assert "cleo.pem" in json.loads(await run("keys", "rotate", "-o", "json"))["file"]
    assert await run("submit", "--nonce", nonce, "agent.move", "to=[2,0]") == once
    assert "View of cleo" in await run("inspect", "view")
    rows = (await run("events", "agent.moved", "-o", "json")).splitlines()
    assert [json.loads(row)["to"] for row in rows] == [[1, 0], [2, 0]]
    assert (json.loads(rows[0])["action_id"], json.loads(rows[0])["action_agent"]) == (receipt["action_id"], "cleo")
    assert await run("events", "module.rows_changed", "nonces.used", "-o", "json") == await run(
        "events", "none", "-ojson"
    )
    assert "cannot read the history of rows" in await run("events", "--row", "secrets/cleo", code=1)
    assert "must be a height" in await run("events", "--from", "2 hours ago", code=1)
    assert "cleo moved to [2, 0]" in await run("follow", "--from", "1", "--no-follow")
    assert "the token is for the agent cleo" in await run("submit", "-a", "bob", "agent.leave", code=1)
    latest = json.loads(await run("submit", "agent.move", "to=[3,0]", "-o", "json"))
    assert latest["height"] > receipt["height"]
    assert "committed" in await run("inspect", "receipt", latest["action_id"])
    assert "secrets that a player may not see" in await run("debug", latest["action_id"], code=1)


async def test_mcp_serves_the_agent_of_the_token_across_a_change_of_its_key(node, tmp_path):
    address = link(node, "model")
    words = ["mcp", "-g", address, "--record", str(tmp_path)]
    stdio = StdioServerParameters(command=CLI[0], args=[*CLI[1:], *words], env=dict(os.environ))
    async with Client(stdio) as client:
        await call(client, "agent_move", to=[1, 1])
        async with connect(address) as owner:
            await owner.rekey()
        await call(client, "agent_move", to=[2, 2])
    async with mcp_process(*words[1:], "--http", 0, "-o", "json") as server, node.client_with(TOKENS["team"]) as team:
        async with on_http(await first_line(server), "model") as client:
            assert '"model" at [2, 2]' in await call(client, "look")
            assert (await check(tmp_path / "model.jsonl", team))["actions"] == 2
            await assign_key(team, "model", generate().public_key)
            assert "does not have your agent's current key" in (await client.call_tool("look", {})).content[0].text
        await assign_key(team, "model", None)
        assert await asyncio.wait_for(server.wait(), SECONDS) == 1
        assert "is banned from this world" in (await server.stdout.read() + await server.stderr.read()).decode()


@pytest.mark.parametrize("place", ["file", "seed"])
async def test_a_kill_at_any_step_of_a_change_keeps_the_identity(node, tmp_path, monkeypatch, place):
    """The key store is a directory of key files, so it needs no case of its own."""
    outcomes = []
    for step in itertools.count(1):
        address, folder = link(node, f"{place}-{step}"), tmp_path / str(step)
        save(generate(), folder / "key.pem")
        key_files = [folder / "key.pem"] if place == "file" else []
        (folder / "seed").write_text("o" * 64)
        monkeypatch.setenv(SEED_VARIABLE, str(folder / "seed"))
        async with connect(address, key=next(iter(key_files), None)) as agent:
            await agent.register()
            old_key = agent.agent.signer.key_id
        (folder / "seed").rename(folder / "previous")
        (folder / "seed").write_text("n" * 64)
        victim = await processes.create_subprocess_exec(*VICTIM, address, str(step), *key_files)
        code = await victim.wait()
        assert code in (0, -signal.SIGKILL)
        async with connect(address, key=next(iter(key_files), None)) as agent:
            await agent.act("agent.move", to=[1, 1])
            stored = load(*key_files) if key_files else derive_key("n" * 64, agent.id)
            assert agent.agent.signer.key_id == stored.key_id
            outcomes.append(stored.key_id != old_key)
        if code == 0:
            break
    assert outcomes == ([False] * 4 + [True] * 6 if place == "file" else [True] * 3)
