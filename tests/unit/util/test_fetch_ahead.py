"""Readers of many items share round trips between them."""

import asyncio

import pytest

from agentworld_client.audit.checkpoint import fetch_directories
from agentworld_client.audit.history import walk
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import NotFound
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_util.fetch_ahead import MAX_BATCH_BYTES, fetch_ahead
from tests.unit.client.chain_source import ChainSource, a_chain


class Distant:
    """Delays a function, and counts the round trips. Concurrent calls share one."""

    def __init__(self, fetch):
        self.round_trips = self._pending = 0
        self._fetch = fetch

    async def __call__(self, key):
        if not self._pending:
            self.round_trips += 1
        self._pending += 1
        await asyncio.sleep(0.25)
        self._pending -= 1
        return await self._fetch(key)


async def below_three(number):
    if number >= 3:
        raise NotFound("no such number")
    return number


async def test_an_error_is_raised_after_the_items_before_it():
    items = fetch_ahead(below_three, range(2**62))
    assert [await anext(items) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(NotFound):
        await anext(items)


async def test_large_items_are_fetched_in_smaller_batches():
    fetch = Distant(below_three)
    assert [item async for item in fetch_ahead(fetch, range(3), size_of=lambda _: MAX_BATCH_BYTES // 2)] == [0, 1, 2]
    assert fetch.round_trips == 2


async def test_journals_and_directories_need_one_round_trip_each():
    chain = a_chain()
    source = ChainSource(chain)
    source.blob, source.directory = Distant(source.blob), Distant(source.directory)
    steps = [step async for step in walk(source, chain_from_genesis(chain.genesis), 8)]
    assert (len(steps), source.blob.round_trips) == (8, 1)
    assert (len(await fetch_directories(source, 3)), source.directory.round_trips) == (2, 1)


async def test_state_is_listed_in_large_pages():
    paths = []

    class Gateway(GatewayClient):
        async def _json(self, path):
            paths.append(path)
            return {"entries": [{"key": "a"}], "next": None}

    for most in (None, 3):
        assert await Gateway("http://127.0.0.1:1").state_entries("", most=most) == [{"key": "a"}]
    assert [path.rpartition("=")[2] for path in paths] == ["4096", "3"]
