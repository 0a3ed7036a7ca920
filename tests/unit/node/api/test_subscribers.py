"""Indexed event search and live subscriptions return the same events as a full scan, at a lower cost."""

import asyncio
import json
import random
import sqlite3
from contextlib import closing
from typing import Any

import pytest

from agentworld_client.events import EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_node.api import events, subscribers
from agentworld_node.api.subscribers import BlockRenderer
from agentworld_node.ledger.event_indexer import index_old_blocks
from agentworld_node.ledger.ledger import Ledger
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import action, register
from tests.unit.node.api.test_history_queries import walk
from tests.unit.node.api.test_server import Http, committed, http
from tests.unit.node.ledger.test_retention import grow, opened
from tests.unit.node.material import agent
from tests.unit.node.running import PATIENCE

__all__ = ["http"]

NAMES = ("ada", "bob", "cleo", "dan")
FILTERS = [
    EventFilter.of(kinds, who)
    for kinds in ("", "agent.moved", "agent.*,message.sent", "mess*", "*", "step.started", "lake.*", "agent.registered")
    for who in (None, *NAMES, "nobody")
]


def search_blocks(ledger: Ledger, wanted: EventFilter, start: int = 1) -> list[Any]:
    """Return the blocks that match a filter, read in batches as a gateway reads them."""
    texts, height = [], start
    while height <= ledger.height:
        some, height, _ = events._read_local_blocks(ledger, height, ledger.height + 1, wanted, 3)
        texts += [json.loads(text) for _, text in some]
    return texts


def check_all(ledger: Ledger) -> None:
    blocks = [ledger.block_events(height) for height in range(ledger.first_height, ledger.height + 1)]
    for wanted in FILTERS:
        assert search_blocks(ledger, wanted, ledger.first_height) == [*filter(None, map(wanted.block, blocks))], wanted


@pytest.fixture(scope="module")
def chain() -> Chain:
    """Return a chain of 40 blocks in which agents randomly move, send messages or do nothing."""
    made, chance, nonces = Chain(), random.Random(39), dict.fromkeys(NAMES, 0)
    made.commit(register("ada"), register("bob"), register("cleo"))
    while len(made.bundles) < 40:
        actions = []
        for name in chance.sample(NAMES[:3], chance.choice((0, 0, 1, 3))):
            nonces[name] += 1
            does = chance.choice([("agent.move", {"to": [1, 2]}), ("message.send", {"to": "bob", "body": 1})])
            actions.append(action(name, *does, nonces[name]))
        made.commit(*actions, *([register("dan")] if len(made.bundles) == 20 else []))
    return made


async def test_indexed_search_matches_a_full_scan(tmp_path, chain):
    ledger = opened(tmp_path, chain, keeps_history=True)
    await grow(ledger, chain, 30)
    check_all(ledger)
    ledger.close()
    # Simulate a database from a release without the index tables, then add more blocks.
    with closing(sqlite3.connect(tmp_path / "world.sqlite")) as file:
        file.executescript("DROP TABLE kinds; DROP TABLE agents")
    ledger = opened(tmp_path, chain, keeps_history=True)
    await grow(ledger, chain, 35)
    check_all(ledger)
    await index_old_blocks(ledger)
    check_all(ledger)
    ledger.close()
    ledger = opened(tmp_path, chain)
    await grow(ledger, chain)
    assert ledger.first_height > 30
    check_all(ledger)
    for table in ("kinds", "agents", "changes"):
        assert ledger._world._rows(f"SELECT min(height) FROM {table}") == [(ledger.first_height,)]
    ledger.close()


async def test_blocks_without_a_matching_event_are_not_read(tmp_path, chain, monkeypatch):
    ledger = opened(tmp_path, chain, keeps_history=True)
    await grow(ledger, chain)
    read = count_reads(ledger, monkeypatch)
    assert [block["height"] for block in search_blocks(ledger, EventFilter.of("agent.registered", "dan"))] == [21]
    assert search_blocks(ledger, EventFilter.of("lake.*", None)) == []
    assert read == [21]
    ledger.close()


def count_reads(ledger: Ledger, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    read, block_events = [], ledger.lazy_block_events

    def reading(height: int) -> dict[str, Any]:
        read.append(height)
        return block_events(height)

    monkeypatch.setattr(ledger, "lazy_block_events", reading)
    return read


def test_renderer_filters_module_events_by_their_emitted_kind():
    def event(kind: str, cause: str, payload: dict[str, Any]) -> dict[str, Any]:
        return {"event_id": 1, "tick": 1, "caused_by": cause, "kind": kind, "payload": payload}

    block = {
        "height": 1,
        "outcomes": [{"id": name, "actor": "bob", "ok": ok} for name, ok in (("a", True), ("b", True), ("a", False))],
        "events": [
            event("module.emitted", "a", {"kind": "lake.fish.caught", "payload": {"agent": "ada"}}),
            event("module.emitted", "b", {"kind": "lake", "payload": None}),
            event("agent.moved", "b", {"agent_id": "ada", "to": [1, 2]}),
        ],
    }
    text = BlockRenderer(block)
    for kinds in ("lake", "lake.*", "lake.fish.*", "lake.fish.c*", "la*", "module.emitted", "module.*", "fish.*", "."):
        for who in (None, "ada", "bob"):
            wanted = EventFilter.of(kinds, who)
            shown = text.render(wanted)
            assert (None if shown is None else json.loads(shown)) == wanted.block(block), wanted


def test_slow_subscriber_gets_no_block_beyond_its_range():
    follower = subscribers.Subscriber(EventFilter(), 1, 2, try_retain=lambda _text: True)
    for height in (1, 2, 3):
        follower.deliver(height, BlockRenderer({"height": height, "outcomes": [], "events": []}))
    assert [height for height, _ in follower.queue] == [1, 2]


def test_nothing_is_queued_for_an_agent_stream_that_is_blocked_on_sending():
    follower = subscribers.Subscriber(EventFilter((), "ada"), 1, 9, try_retain=lambda _text: True)
    follower.is_sending = True
    moved = {"event_id": 1, "tick": 1, "caused_by": "", "kind": "agent.moved", "payload": {"agent_id": "ada"}}
    follower.deliver(1, BlockRenderer({"height": 1, "outcomes": [], "events": [moved]}))
    assert (follower.queue, follower.is_behind, follower.next_height) == ([], True, 1)


class TestLiveStreams:
    async def test_agent_stream_is_not_compressed(self, http):
        for query, encoding in (("", "gzip"), ("?agent=ada", None)):
            async with http.session.get(f"{http.url}/v1/events{query}", headers={"Accept-Encoding": "gzip"}) as answer:
                assert answer.headers.get("Content-Encoding") == encoding

    async def follow(self, http: Http, query: str) -> list[dict[str, Any]]:
        async with asyncio.timeout(PATIENCE), http.session.get(f"{http.url}/v1/events?{query}") as response:
            lines = (await response.text()).split("\n")
        return [json.loads(line[6:]) for line in lines if line.startswith("data: ")]

    @pytest.mark.parametrize("most", [subscribers.MAX_QUEUED_BYTES, -1])
    async def test_each_subscriber_gets_the_new_blocks_that_match_its_filter(self, http, monkeypatch, most):
        monkeypatch.setattr(subscribers, "MAX_QUEUED_BYTES", most)  # with -1, subscribers read from the ledger
        queries = ["", "&agent=ada", "&agent=bob", "&kind=agent.moved", "&kind=agent.*&agent=bob", "&kind=lake.*"]
        waiting = [asyncio.create_task(self.follow(http, f"from=2&to=5{query}")) for query in queries]
        await walk(http, 4)
        await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))
        for query, blocks in zip(queries, await asyncio.gather(*waiting), strict=True):
            assert blocks == (await http.get(f"/v1/events?from=2&to=5{query}"))[1]["blocks"], query

    async def test_block_is_read_once_and_wakes_only_matching_subscribers(self, http, node, monkeypatch):
        read, woken = count_reads(node.node.ledger, monkeypatch), []
        monkeypatch.setattr(
            subscribers.Subscriber, "wake", lambda one: (woken.append(one.event_filter.agent), one.wakeup.set())
        )
        answers = [await http.session.get(f"{http.url}/v1/events?agent={name}") for name in ("ada", "ada", "bob")]
        for answer in answers:
            assert await answer.content.readline() == b": alive\n"
        await walk(http, 3)
        for answer in answers[:2]:
            lines = b""
            while b"id: 3\n" not in lines:
                lines += await asyncio.wait_for(answer.content.readline(), PATIENCE)
        assert (read, set(woken)) == ([1, 2, 3], {"ada"})
        for answer in answers:
            answer.close()

    async def test_client_receives_only_the_events_of_its_agent(self, http):
        await walk(http, 1)
        await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))
        async with GatewayClient(http.url) as client:
            # Without an end height, the client reads the stream instead of the list.
            block = await asyncio.wait_for(anext(client.events(1, wanted=EventFilter((), "bob"))), PATIENCE)
        assert (block["height"], [event["kind"] for event in block["events"]]) == (2, ["agent.registered"])

    async def test_client_search_of_past_events_reads_only_matching_blocks(self, http, node, monkeypatch):
        await walk(http, 2)
        await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))
        await committed(http, agent("cleo").act("agent.register", {"position": [0, 0]}))
        read = count_reads(node.node.ledger, monkeypatch)
        async with GatewayClient(http.url) as client:
            (block,) = [block async for block in client.events(1, to=4, wanted=EventFilter((), "bob"))]
        assert (block["height"], [event["kind"] for event in block["events"]], read) == (3, ["agent.registered"], [3])
