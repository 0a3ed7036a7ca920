"""Commands never present a part of a world's history or state as the whole."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from agentworld_client.formats import entry_limit
from agentworld_client.gateway import GatewayClient
from agentworld_node.node import Node
from tests.unit.cli.test_cli import Background, ada, background, invoke, material, node

__all__ = ["ada", "background", "material", "node"]  # fixtures

pytestmark = pytest.mark.slow


def test_a_stalled_world_is_read_with_a_warning(
    node: Node, ada: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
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


def test_the_default_limit_of_entries_is_not_silent(
    node: Node, background: Background, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def read(most: int | None) -> int:
        async with GatewayClient(f"http://127.0.0.1:{node.http_port}") as client:
            return len(await client.state_entries("", most=most))

    # The loop of an async test has virtual time, which would not wait for the node's thread.
    monkeypatch.setattr(entry_limit, "DEFAULT_MOST", 1)
    assert background.do(read(None)) > 1
    assert "most=None" not in caplog.text
    background.do(read(1))
    assert "most=None" in caplog.text
