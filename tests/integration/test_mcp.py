"""``agentworld mcp`` against a world of real processes, with the official client in its current and legacy modes."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import aiohttp
import httpx2
import pytest
from mcp import Client, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client
from mcp.types import ToolListChangedNotification
from typer.testing import CliRunner

from agentworld_cli.app import app
from agentworld_client.agent import connect
from tests import processes
from tests.integration.test_dev_command import session
from tests.integration.worlds import CLI, SECONDS, LocalWorld, run_cli, world
from tests.waiting import until

TOWN = Path(__file__).parents[2] / "examples" / "town" / "town.py"
FEAST = '\n\n@on("town.feast")\ndef feast(town, action):\n    """Gives a feast."""\n    return "cheers"\n'


@asynccontextmanager
async def mcp_process(*words):
    process = await processes.create_subprocess_exec(
        *CLI,
        "mcp",
        *map(str, words),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        limit=2**22,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def first_line(process):
    line = await asyncio.wait_for(process.stdout.readline(), SECONDS)
    assert line, await process.stderr.read()
    return json.loads(line)


async def ended(process, number):
    process.send_signal(number)
    return await asyncio.wait_for(process.wait(), SECONDS), (await process.stderr.read()).decode()


@asynccontextmanager
async def on_http(served, agent, **options):
    headers = {"Authorization": f"Bearer {served['tokens'][agent]}"}
    async with (
        httpx2.AsyncClient(headers=headers, timeout=SECONDS, trust_env=False) as http,
        Client(streamable_http_client(served["url"], http_client=http), **options) as client,
    ):
        yield client


async def call(client, tool, /, **arguments):
    answer = await client.call_tool(tool, arguments)
    assert not answer.is_error, answer.content[0].text
    return answer.content[0].text


async def test_mcp_agents_act_see_rule_changes_and_leave_verifiable_transcripts(tmp_path, monkeypatch, text_snapshot):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    rules, folder, told = tmp_path / "town.py", tmp_path / "records", {"ada": asyncio.Event(), "cleo": asyncio.Event()}
    rules.write_text(TOWN.read_text())

    def older(agent):
        async def hear(message):
            if isinstance(message, ToolListChangedNotification):
                told[agent].set()

        return {"mode": "legacy", "message_handler": hear}

    async with LocalWorld(tmp_path, world(1)) as local:
        await local.up()
        monkeypatch.setenv("AGENTWORLD_GATEWAY", local.client("aurora-gateway-0").url)
        monkeypatch.setenv("AGENTWORLD_DATA", str(local.data))
        async with session(rules, tmp_path / "dev") as dev, AsyncExitStack() as stack:
            await dev.says("town 1.0.0 is active")
            words = ("--agent", "bob,cleo,dan", "--http", 0, "--record", folder, "-o", "json")
            process = await stack.enter_async_context(mcp_process(*words))
            served = await first_line(process)
            async with on_http(served, "dan", mode="legacy") as dan:
                await dan.list_tools()  # dan disconnects before the tools change
            command = [*CLI, "mcp", "--agent", "ada", "--record", str(folder), "--model", "by hand"]
            stdio = StdioServerParameters(command=command[0], args=command[1:], env=dict(os.environ))
            async with (
                Client(stdio, **older("ada")) as ada,
                on_http(served, "bob") as bob,
                on_http(served, "cleo", **older("cleo")) as cleo,
                bob.listen(tools_list_changed=True) as changes,
            ):
                for name, client in (("ada", ada), ("bob", bob), ("cleo", cleo)):
                    assert "town_work" in [tool.name for tool in (await client.list_tools()).tools]
                    assert f'"{name}"' in (await call(client, "look")).splitlines()[0]
                await call(ada, "agent_move", to=[0, 0])  # a position that yields bread
                await call(ada, "town_work")
                await call(ada, "town_sell", goods="bread", price=12)
                assert re.search(r"town \w+ 12\b", await call(bob, "town_buy", goods="bread", most=20))
                assert '"seller": "ada"' in await call(ada, "wait")
                await call(ada, "speak", to="cleo", text="good morning")
                assert re.search('"ada".*"cleo".*"good morning"', await call(cleo, "wait"))
                for agent in ("ada", "bob"):  # the event names one of them and was caused by the other
                    followed = await run_cli("follow", "--from", "1", "--no-follow", "--agent", agent)
                    assert "town.sold" in followed.stdout

                rules.write_text(TOWN.read_text() + FEAST)
                async with asyncio.timeout(SECONDS):
                    await asyncio.gather(anext(aiter(changes)), *(event.wait() for event in told.values()))
                assert (await call(bob, "look")).splitlines()[-1] == text_snapshot
                for client in (ada, bob, cleo):
                    assert "town_feast" in [tool.name for tool in (await client.list_tools()).tools]
                    assert (await call(client, "town_feast")).endswith(' "cheers"')
            assert await ended(process, signal.SIGTERM) == (0, "")
        files = [str(folder / f"{name}.jsonl") for name in ("bob", "cleo")]
        checked = await run_cli("transcripts", *files, "-o", "json")
        assert [(one["actions"], one["unsealed"]) for one in json.loads(checked.stdout)["records"]] == [(2, 0), (1, 0)]
        # Ada's stdio client kills a server that is slow to exit, so the end of her transcript may be unsealed.
        assert (await run_cli("transcripts", str(folder))).stdout.count("record-") == 4
        assert (await run_cli("export", str(tmp_path / "world.tar"))).returncode == 0
        archived = await run_cli("transcripts", *files, "--source", str(tmp_path / "world.tar"), "-o", "json")
        assert archived.stdout == checked.stdout
        path = folder / "cleo.jsonl"
        path.write_text(path.read_text().replace("good morning", "good night"))
        changed = await run_cli("transcripts", str(path))
        assert changed.returncode == 4
        assert re.search(r"hash_mismatch.*cleo\.jsonl: .*cleo.*record-", changed.stderr), changed.stderr


async def test_server_enforces_tokens_and_rate_limits_survives_restarts_and_exits_cleanly(
    tmp_path, monkeypatch, text_snapshot
):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    async with LocalWorld(tmp_path, world(1, gateway={"replicas": 0})) as local:
        await local.up()
        monkeypatch.setenv("AGENTWORLD_GATEWAY", local.url())
        async with connect(agents=["ada", "bob"]) as (one, other):
            assert (one.id, other.id, one.client) == ("ada", "bob", other.client)
            await asyncio.gather(one.register(1, 1), other.register(2, 2))
        words = ("-a", "ada", "-a", "bob", "--rate-limit", 1, "--http", 0, "-o", "json")
        async with mcp_process(*words) as process, aiohttp.ClientSession() as http:
            served = await first_line(process)
            token = served["tokens"]["ada"]
            for status, headers in [
                (401, {}),
                (401, {"Authorization": f"Bearer {token.replace('ada.', 'bob.')}"}),
                (403, {"Authorization": f"Bearer {token}", "Origin": "http://elsewhere.test"}),
            ]:
                async with http.post(served["url"], json={}, headers=headers) as answer:
                    assert answer.status == status
            with pytest.raises(ExceptionGroup) as stranger:
                async with on_http({**served, "tokens": {"ada": "ada.wrong"}}, "ada"):
                    pass
            assert stranger.group_contains(Exception, match="Authorization: Bearer TOKEN")
            taken = await run_cli("mcp", "-a", "ada", "--http", served["url"].split(":")[2].removesuffix("/mcp"))
            assert taken.returncode == 1
            assert taken.stderr.rpartition("; ")[2] == text_snapshot
            async with on_http(served, "ada") as ada, on_http(served, "bob") as bob:

                async def is_too_fast():
                    answers = await asyncio.gather(*(ada.call_tool("look") for _ in range(8)))
                    return any("rate limit" in answer.content[0].text for answer in answers)

                await until(is_too_fast, "ada is too fast")
                assert '"bob" at [2, 2]' in (await call(bob, "look")).splitlines()[0]
                os.kill(local.note_processes()["aurora-0"], signal.SIGKILL)

                async def has_moved():
                    await bob.call_tool("agent_move", {"to": [7, 7]})
                    return "at [7, 7]" in (await bob.call_tool("look")).content[0].text

                await until(has_moved, "the world is back")
            code, says = await ended(process, signal.SIGINT)
            assert (code, "Traceback" in says) == (0, False), says
        async with mcp_process(*words, "-a", "newcomer") as process, aiohttp.ClientSession() as http:
            restarted = await first_line(process)
            assert restarted["tokens"].items() > served["tokens"].items()
            renewed = json.loads((await run_cli("mcp", "-a", "ada", "--renew", "-o", "json")).stdout)
            async with http.post(restarted["url"], json={}, headers={"Authorization": f"Bearer {token}"}) as answer:
                assert answer.status == 401
            async with on_http(restarted | renewed, "ada") as ada:
                assert '"ada"' in (await call(ada, "look")).splitlines()[0]
        async with mcp_process("-a", "ada", "--record", tmp_path) as process:
            process.stdin.write(b'{"jsonrpc": "2.0", "id": 1, "method": "ping"}\n')
            assert (await first_line(process))["id"] == 1
            assert await ended(process, signal.SIGTERM) == (0, ""), "though its input is open"
        assert (await run_cli("mcp", "-a", "ada")).returncode == 0, "at the end of its input"


@pytest.mark.parametrize(
    ("words", "token"),
    [
        pytest.param(["mcp", "-a", "ada,bob"], "--http 0", id="several-agents-on-stdio"),
        pytest.param(["mcp", "-a", "ada,ada", "--http", "0"], "ada", id="duplicate-agent"),
        pytest.param(["mcp", "-a", "ada", "--model", "small"], "--record", id="model-without-record"),
        pytest.param(["mcp", "-a", "ada", "--http", "0", "--host", "0.0.0.0"], "--tokens", id="beyond-loopback"),
        pytest.param(["transcripts", "nowhere.jsonl"], "nowhere.jsonl", id="missing-transcript"),
        pytest.param(["transcripts", str(TOWN.parent)], str(TOWN.parent), id="directory-without-transcripts"),
    ],
)
def test_invalid_arguments_are_explained(words, token, silent_gateway, text_snapshot):
    result = CliRunner().invoke(app, [*words, "--gateway", silent_gateway])
    assert (result.exit_code, token in result.stderr) == (1, True), result.stderr
    assert re.sub("No such file or directory|Is a directory", "<os error>", result.stderr) == text_snapshot


def test_missing_mcp_extra_is_reported_with_an_install_hint(silent_gateway):
    hidden = "import sys; sys.modules['mcp'] = None; from agentworld_cli import main; main()"
    command = [sys.executable, "-c", hidden, "mcp", "-a", "ada", "--gateway", silent_gateway]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, "[mcp]" in result.stderr, "Traceback" in result.stderr) == (1, True, False)


@pytest.fixture
def silent_gateway():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{silent.getsockname()[1]}"
