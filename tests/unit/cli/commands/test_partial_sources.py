"""Commands never present a part of a world's history or state as the whole."""

import json

from agentworld_client.gateway import GatewayClient
from tests.unit.cli.test_cli import ada, background, invoke, material, node

__all__ = ["ada", "background", "material", "node"]  # fixtures


def test_a_stalled_world_is_read_with_a_warning(node, ada, tmp_path, monkeypatch, caplog):
    invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
    assert "warning" not in json.loads(invoke("verify", "-ojson").stdout)
    monkeypatch.setattr(GatewayClient, "is_stalled", True)
    archive = tmp_path / "world.tar"
    for words in (["verify"], ["export", archive], ["compare", archive], ["fork", "--as", "b", "-d", tmp_path / "b"]):
        result = invoke(*words, "-ojson")
        assert result.exit_code == 0, result.output
        assert "ends at height 1 and may lack newer blocks" in json.loads(result.stdout)["warning"]
    assert "warning" not in json.loads(invoke("verify", "--to", 1, "-ojson").stdout)
    caplog.clear()
    assert invoke("inspect", "agent", "ada").exit_code == 0
    assert "may lack newer blocks" in caplog.text
    assert "blocks after height 1 could not be searched" in invoke("inspect", "receipt", "aaaaaaaa").stderr


def test_lists_are_read_beyond_their_first_page(node, ada, background, monkeypatch):
    async def read() -> list[object]:
        async with GatewayClient(f"http://127.0.0.1:{node.http_port}") as client:
            return [await client.state_entries(""), await client.blocks(1), await client.audit()]

    invoke("submit", *ada, "agent.register", "position=[0, 0]")
    invoke("submit", *ada, "agent.move", "to=[3, 4]")
    # The loop of an async test has virtual time, which would not wait for the node's thread.
    whole = background.do(read())
    monkeypatch.setattr("agentworld_client.gateway._MAX_PAGE_ENTRIES", 1)
    monkeypatch.setattr("agentworld_client.gateway._PAGE_ITEMS", 1)
    assert background.do(read()) == whole
    assert len(whole[1]) == node.ledger.height > 1
