"""Agents and the MCP server as a pod runs them: with mounted Secrets, and without a writable home."""

import asyncio
import signal

import aiohttp
import pytest

from agentworld_client.agent import connect
from agentworld_client.identity.agent_keys import SEED_VARIABLE
from agentworld_core.errors import Unauthorized
from tests.integration.test_mcp import call, ended, first_line, mcp_process, on_http
from tests.integration.worlds import SECONDS, LocalWorld, output_of, world

OLD_TOKEN, NEW_TOKEN = "o" * 32, "n" * 32


async def refusal(url, token, **headers):
    """Return the status with which the server refuses a caller, or None if the request reaches the MCP layer."""
    headers["Authorization"] = f"Bearer {token}"
    async with aiohttp.ClientSession() as http, http.post(url, json={}, headers=headers) as answer:
        return answer.status if answer.status in (401, 403, 421) else None


async def test_one_seed_serves_all_clients_and_mcp_follows_its_token_files(tmp_path, monkeypatch):
    seed, tokens = tmp_path / "seed", tmp_path / "tokens"
    seed.write_text("s" * 64 + "\n")
    tokens.mkdir()
    (tokens / "ada").write_text(OLD_TOKEN + "\n")
    async with LocalWorld(tmp_path, world(1, gateway={"replicas": 0})) as local:
        await local.up()
        monkeypatch.setenv("AGENTWORLD_GATEWAY", local.url())
        monkeypatch.setenv("AGENTWORLD_TOKEN_FILE", str(local.token_file))
        monkeypatch.setenv("XDG_DATA_HOME", str(seed))  # Not even root can write below a file.
        monkeypatch.setenv(SEED_VARIABLE, str(seed))
        async with connect(agent="ada") as ada:
            await ada.register()
        await output_of("submit", "--agent", "ada", "agent.move", "to=[1,1]")

        words = ("-a", "ada", "--http", 0, "--host", "127.0.0.2", "--allow-host", "Models", "--tokens", tokens)
        async with mcp_process(*words, "-o", "json") as process:
            served = await first_line(process)
            url = served.pop("url")
            assert url.startswith("http://127.0.0.2:")
            assert served == {"token_files": {"ada": str(tokens / "ada")}}
            health_url = url.replace("/mcp", "/healthz")
            async with aiohttp.ClientSession(headers={"Host": "pod"}) as http, http.get(health_url) as answer:
                assert answer.status == 200
            assert await refusal(url, OLD_TOKEN, Host="models:8000") is None
            assert await refusal(url, OLD_TOKEN, Host="other:8000") == 421
            assert await refusal(url, OLD_TOKEN, Origin="http://other") == 403
            assert await refusal(url, NEW_TOKEN) == 401
            (tokens / "ada").write_text(NEW_TOKEN)
            async with asyncio.timeout(SECONDS):
                while await refusal(url, OLD_TOKEN) != 401:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            async with on_http({"url": url, "tokens": {"ada": NEW_TOKEN}}, "ada") as client:
                await call(client, "agent_move", to=[2, 2])
            code, log = await ended(process, signal.SIGTERM)
            assert code == 0
            assert OLD_TOKEN not in log
            assert NEW_TOKEN not in log

        seed.write_text("t" * 64)
        async with connect(agent="ada") as ada:
            with pytest.raises(Unauthorized, match=SEED_VARIABLE):
                await ada.register()
