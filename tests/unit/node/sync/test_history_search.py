"""A node searches the blocks that it does not have through the indexes of its peers."""

import dataclasses
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.errors import InvalidField
from agentworld_core.search_protocol import MAX_COUNTED_BLOCKS, FindBlocks, FoundBlocks, GetActivity
from agentworld_node.api.player_reads import PlayerReads
from agentworld_node.ledger import event_search
from agentworld_node.network.interface import Peer
from agentworld_node.sync import history_search
from agentworld_node.sync.history_search import FIND_BLOCKS, GET_ACTIVITY
from tests.unit.node.api.test_server import Http
from tests.unit.node.material import peer_id
from tests.unit.node.running import MemoryWorld
from tests.unit.node.sync.test_state_sync import grow, join_late
from tests.waiting import eventually

RARE = "/v1/events?kind=agent.registered"
QUERIES = (RARE, "/v1/events", "/v1/events?kind=agent.*&from=3&to=11", "/v1/events?agent=nobody")


class Pair:
    """A validator with 13 blocks, and a gateway that has those from height 10 on."""

    def __init__(self, world: MemoryWorld, session: aiohttp.ClientSession):
        self.validator, self.gateway = world.nodes["v0"].node, world.nodes["g0"].node
        self.direct, self.proxied = (Http(session, world.nodes[name].url) for name in ("v0", "g0"))
        self.sent = self.gateway.network.request = AsyncMock(wraps=self.gateway.network.request)

    async def compare(self, *paths: str) -> Counter[str]:
        """Check that both nodes give the same answers, and count the gateway's requests by protocol."""
        self.sent.reset_mock()
        for path in paths:
            assert await self.proxied.get(path) == (200, (await self.direct.get(path))[1]), path
        return Counter(call.args[1].rpartition("/")[2] for call in self.sent.call_args_list)

    async def get(self, path: str) -> Any:
        return (await self.proxied.get(path))[1]


@pytest.fixture
async def pair(alone: MemoryWorld) -> AsyncIterator[Pair]:
    await alone.start("v0")
    await grow(alone, "v0", 13)
    gateway = await join_late(alone)
    gateway.node.ledger.retention.first = 10
    async with aiohttp.ClientSession() as session:
        yield Pair(alone, session)


async def test_a_gateway_answers_like_a_validator_with_few_requests(pair, monkeypatch):
    monkeypatch.setattr("agentworld_node.api.player_reads.PAGE_SECONDS", 3600)
    for path in QUERIES:
        requests = await pair.compare(path)
        assert requests["get_content"] <= 2
        assert requests["find_blocks"] == (0 if path == "/v1/events" else 1)
    timelines = [f"/v1/timeline?{query}" for query in ("", "buckets=2", "from=3&to=8&buckets=4", "from=11", "from=99")]
    await pair.compare(*timelines)
    assert not pair.gateway.ledger.unindexed_heights(10, 11, limit=1)  # a backfilled block
    player = pair.validator.ledger.bundle(1).batch.actions[0].actor_id
    page, height = await PlayerReads(pair.gateway, None, None).events(player, 1, last=13)
    assert (page, height) == await PlayerReads(pair.validator, None, None).events(player, 1, last=9)

    monkeypatch.setattr(history_search, "MAX_COUNTED_BLOCKS", 2)
    monkeypatch.setattr(history_search, "BATCH_JOURNAL_BYTES", 1)
    await pair.compare(*QUERIES, *timelines)
    monkeypatch.setattr(event_search, "BYTES_PER_REQUEST", 1)
    monkeypatch.setattr(event_search, "SEARCH_BATCH_BLOCKS", 1)
    await pair.compare(*QUERIES)


async def test_without_a_trusted_index_the_blocks_are_fetched_in_batches(pair, alone):
    for name in (FIND_BLOCKS, GET_ACTIVITY):
        del pair.validator.network._server._handlers[name]
    stranger = alone.hub.network("stranger")
    stranger.serve(FIND_BLOCKS, AsyncMock(return_value=encode(FoundBlocks(10, ()))))
    stranger.set_peers([Peer(peer_id("g0"))])
    await stranger.start()
    await eventually(lambda: "stranger" in pair.gateway.network.connected())
    assert (await pair.compare(RARE))["find_blocks"] == 1
    assert (await pair.get("/v1/timeline"))["from"] == 10
    await stranger.stop()


@pytest.mark.quick
async def test_a_part_of_the_history_does_not_pass_for_the_whole(pair):
    unknown = f"/v1/actions/{'a' * 64}"
    assert "searched" not in (await pair.get(unknown))["error"]["message"]
    pair.validator.history.lowest_needed = lambda: 5
    pair.validator.ledger.retention.first = 5  # as during a backfill
    assert "error" in await pair.get(RARE)
    await pair.compare("/v1/events?kind=agent.moved&from=5", "/v1/timeline?buckets=2")
    assert (await pair.get("/v1/timeline"))["from"] == 5
    assert "before height 5 may not have been searched" in (await pair.get(unknown))["error"]["message"]
    for path in (f"/v1/blocks/{'a' * 64}", "/v1/blocks/aaaaaaaa", "/v1/actions/aaaaaaaa"):
        assert (await pair.get(path))["error"]["reason"] == "not_indexed"


async def test_an_invalid_search_result_is_not_used(pair):
    first, second = map(pair.validator.ledger.bundle, (1, 2))
    forged = dataclasses.replace(first, block=dataclasses.replace(first.block, timestamp_ms=1))
    for end, *bundles in ((10, forged), (10, first, first), (2, second), (1,), (11,)):
        pair.validator.network.serve(FIND_BLOCKS, AsyncMock(return_value=encode(FoundBlocks(end, tuple(bundles)))))
        await pair.compare(RARE)


async def test_a_peer_searches_its_index_and_refuses_excessive_work(pair):
    ledger, search = pair.validator.ledger, pair.validator.search
    request = FindBlocks("aurora", 1, 2**64 - 1, ("agent.registered",), None)
    assert decode(FoundBlocks, await search._serve_search("", encode(request))) == FoundBlocks(14, (ledger.bundle(1),))
    for bounds in ((), (5, 3), (1, MAX_COUNTED_BLOCKS + 2)):
        with pytest.raises(InvalidField):
            await search._serve_activity("", encode(GetActivity("aurora", bounds)))


async def test_a_stream_gets_the_blocks_before_a_damaged_one(pair):
    ledger = pair.validator.ledger
    ledger._world.delete([ledger.block(4).receipts_root])
    async with pair.proxied.session.get(f"{pair.proxied.url}/v1/events?from=1&to=9") as response:
        text = await response.text()
    assert (text.count("event: block"), text.count("event: problem")) == (3, 1)
