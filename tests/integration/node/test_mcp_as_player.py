"""The MCP server with a token of the role Player, against a node process."""

import json
import re
import signal

from agentworld_client.gateway import GatewayClient
from agentworld_client.mcp.transcript import check
from tests.integration.node.protected_node import TOKENS
from tests.integration.test_mcp import call, ended, first_line, mcp_process, on_http


async def test_server_plays_records_and_restarts_with_a_player_token(node, tmp_path, monkeypatch):
    await node.apply(tls=None)
    records = tmp_path / "records"
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.setenv("AGENTWORLD_TOKEN", TOKENS["players"])
    words = ("-g", node.url, "-a", "ada,bob", "--http", 0, "--record", records, "--tools=-object_*", "-o", "json")
    for greeting in ("good morning", "good evening"):
        async with mcp_process(*words) as process:
            served = await first_line(process)
            async with on_http(served, "ada") as ada, on_http(served, "bob") as bob:
                names = [tool.name for tool in (await ada.list_tools()).tools]
                assert names == ["look", "wait", "read", "speak", "agent_move"]
                await call(ada, "speak", to="bob", text=greeting)
                assert re.findall(r"good \w+", await call(bob, "wait")) == [greeting]
            assert await ended(process, signal.SIGTERM) == (0, "")
    async with GatewayClient(node.url, token=TOKENS["auditors"]) as auditor:
        assert (await check(records / "ada.jsonl", auditor)).items() >= {"actions": 2, "unsealed": 0}.items()
    transcript = (records / "ada.jsonl").read_text()
    own_actions = {line["action"]["id"] for line in map(json.loads, transcript.splitlines()) if "action" in line}
    assert set(re.findall("[0-9a-f]{64}", transcript)) == own_actions
