"""The reads of an agent that has caused much work wait for a turn, but only while a light agent is active."""

import itertools
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agentworld_client.agent import connect
from agentworld_client.errors import GatewayError
from agentworld_node.api import player_reads, read_shares
from tests.unit.node.material import Material
from tests.unit.node.running import memory_world


async def read_missing_table(agent):
    with pytest.raises(GatewayError, match="table"):
        await agent.player.rows("no.table")


READS = {"view": lambda agent: agent.view(), "events": lambda agent: agent.player.events(1), "rows": read_missing_table}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
async def test_expensive_reads_rest_while_another_agent_acts(tmp_path, monkeypatch, read):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    rest = AsyncMock()
    monkeypatch.setattr(read_shares, "asyncio", SimpleNamespace(sleep=rest))
    monkeypatch.setattr(read_shares, "monotonic_ms", lambda: 0)
    monkeypatch.setattr(read_shares, "_thread_ms", itertools.count(step=100).__next__)
    monkeypatch.setattr(player_reads, "CACHED_BLOCKS", 0)
    async with (
        memory_world(Material(tmp_path, validators=("v0",))) as world,
        connect(world.nodes["v0"].url, agent="ada") as ada,
        connect(world.nodes["v0"].url, agent="bob") as bob,
    ):
        await ada.register()
        await bob.register()
        for _ in range(3):
            await read(bob)
        rest.assert_not_awaited()
        await ada.act("agent.move", to=[1, 1])
        await read(bob)
        await read(ada)
        rest.assert_awaited_once_with(0.4)
