"""History queries of the HTTP API: past states, block ranges, event filters and timelines."""

import gzip
import json
import weakref
from typing import Any

import aiohttp
import pytest

from agentworld_client.audit.history import state_at
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import decode
from agentworld_core.world.tree import StateProof, verify_proof
from agentworld_node.snapshots import past_states
from tests.unit.node.api.test_server import Http, committed, error_of, http
from tests.unit.node.material import agent
from tests.unit.node.sync.test_state_sync import grow, join_late

__all__ = ["http"]


async def walk(http: Http, steps: int) -> None:
    """Register ada in block 1, and move her to [n, 0] in each later block n up to ``steps``."""
    ada = agent("ada")
    await committed(http, ada.act("agent.register", {"position": [1, 0]}))
    for step in range(2, steps + 1):
        await committed(http, ada.act("agent.move", {"to": [step, 0]}))


class TestPastStates:
    async def test_state_and_proof_are_served_for_every_height(self, http, node):
        await walk(http, 8)  # with snapshots at 3 and 6
        for height in (8, 2, 7, 3, 1):
            status, body = await http.get(f"/v1/state/agent/ada?height={height}&proof=1")
            assert (status, body["height"], body["value"]["position"]) == (200, height, [height, 0])
            block = node.node.ledger.block(height)
            assert (body["state_root"], body["block_hash"]) == (block.state_root, node.node.ledger.block_hash(height))
            proof = decode(StateProof, bytes.fromhex(body["proof"]))
            assert verify_proof(block.state_root, b"agent/ada", proof) == bytes.fromhex(body["value_cbor"])
        assert error_of(await http.get("/v1/state/agent/ada?height=0"))[:2] == (404, "not_found")
        async with GatewayClient(http.url) as client:
            root = (await state_at(client, await client.genesis(), 5)).root
        assert (await http.get("/v1/state?height=5"))[1]["state_root"] == root

    async def test_pages_pinned_to_a_height_come_from_the_same_state(self, http):
        await walk(http, 2)
        _, first = await http.get("/v1/state?limit=2")
        await walk(http, 0)
        await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))
        _, rest = await http.get(f"/v1/state?limit=4096&after={first['next']}&height={first['height']}")
        assert (rest["state_root"], rest["next"]) == (first["state_root"], None)
        assert "agent/bob" not in [entry["key"] for entry in rest["entries"]]

    async def test_differences_between_two_heights_are_paginated(self, http):
        await walk(http, 5)
        await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))
        _, all_of_it = await http.get("/v1/state?since=2&height=6&limit=4096")
        changed = [entry["key"] for entry in all_of_it["entries"]]
        assert [key for key in changed if key.startswith("agent/")] == ["agent/ada", "agent/bob"]
        assert "world" not in changed
        _, first = await http.get("/v1/state?prefix=agent/&since=2&height=6&limit=1")
        _, rest = await http.get(f"/v1/state?prefix=agent/&since=2&height=6&after={first['next']}")
        assert [entry["before"]["position"] for entry in first["entries"]] == [[2, 0]]
        assert [("before" in entry, entry["value"]["position"]) for entry in rest["entries"]] == [(False, [0, 0])]
        _, back = await http.get("/v1/state?prefix=agent/bob&since=6&height=2")
        assert [("value" in entry, entry["before"]["position"]) for entry in back["entries"]] == [(False, [0, 0])]

    async def test_long_replay_is_spread_over_several_requests(self, http, monkeypatch, text_snapshot):
        monkeypatch.setattr(past_states, "BLOCKS_PER_REQUEST", 1)
        await walk(http, 6)
        status, body = await http.get("/v1/state/agent/ada?height=5")
        assert (status, body["error"]["retryable"]) == (503, True)
        assert body["error"]["message"] == text_snapshot
        assert (await http.get("/v1/state/agent/ada?height=5"))[1]["value"]["position"] == [5, 0]

    async def test_future_or_negative_height_is_refused(self, http, text_snapshot):
        await walk(http, 1)
        status, body = await http.get("/v1/state?height=2")
        assert (status, body["error"]["field"]) == (404, "block")
        assert body["error"]["message"] == text_snapshot
        assert error_of(await http.get("/v1/state?height=-1")) == (400, "invalid_field", "height")

    @pytest.mark.quick
    async def test_cache_of_past_states_is_bounded(self, http, node, monkeypatch):
        monkeypatch.setattr(past_states, "MAX_CACHED_BYTES", 1)
        await walk(http, 4)
        for height in (1, 2, 3):
            assert (await http.get(f"/v1/state/agent/ada?height={height}"))[0] == 200
        assert list(node.node.past_states._cache) == [2, 3]

    async def test_gateway_fetches_pruned_blocks_from_peers(self, alone):
        (first,) = await alone.start("v0")
        await grow(alone, "v0", 13)
        gateway = await join_late(alone)
        assert gateway.node.ledger.first_height > 5
        block = first.node.ledger.block(5)
        async with aiohttp.ClientSession() as session:
            found = await Http(session, gateway.url).get("/v1/state?height=5")
            assert (found[0], found[1]["state_root"]) == (200, block.state_root)
            gateway.node.past_states._cache.clear()
            await first.stop()
            status, body = await Http(session, gateway.url).get("/v1/state?height=5")
        assert status in (404, 503), body


class TestEvents:
    async def listed(self, http: Http, query: str) -> tuple[list[int], Any]:
        status, body = await http.get(f"/v1/events?{query}")
        assert status == 200, body
        return [block["height"] for block in body["blocks"]], body["next"]

    async def test_block_range_is_the_same_as_a_stream_and_as_a_list(self, http):
        await walk(http, 5)
        async with http.session.get(f"{http.url}/v1/events?from=2&to=4") as response:
            lines = (await response.text()).split("\n")
        blocks = [json.loads(line[6:]) for line in lines if line.startswith("data: ")]
        assert [block["height"] for block in blocks] == [2, 3, 4]
        assert (await http.get("/v1/events?from=2&to=4"))[1] == {"blocks": blocks, "next": None, "height": 5}
        assert await self.listed(http, "") == ([1, 2, 3, 4, 5], None)
        assert await self.listed(http, "from=5&to=99") == ([5], None)
        assert await self.listed(http, "from=6") == ([], None)
        assert error_of(await http.get("/v1/events?from=4&to=3")) == (400, "invalid_field", "to")
        # A browser reconnects whenever a stream ends. The 204 tells it that the range is complete.
        headers = {"Last-Event-ID": "4"}
        async with http.session.get(f"{http.url}/v1/events?from=2&to=4", headers=headers) as response:
            assert response.status == 204

    async def test_block_lists_the_outcome_of_each_action(self, http):
        ada = agent("ada")
        register, send = (
            ada.act("agent.register", {"position": [0, 0]}),
            ada.act("message.send", {"to": "x", "body": 1}),
        )
        await committed(http, register, send)
        (block,) = (await http.get("/v1/events"))[1]["blocks"]
        assert block["actions"] == 2
        assert block["outcomes"] == [
            {"id": register.action_id, "actor": "ada", "kind": "agent.register", "ok": True, "code": ""},
            {"id": send.action_id, "actor": "ada", "kind": "message.send", "ok": False, "code": "not_found"},
        ]

    async def test_events_are_filtered_by_kind_and_agent(self, http):
        await walk(http, 3)
        await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))
        assert await self.listed(http, "kind=agent.moved") == ([2, 3], None)
        assert await self.listed(http, "kind=agent.registered,object.*&agent=bob") == ([4], None)
        (block,) = (await http.get("/v1/events?agent=bob"))[1]["blocks"]
        assert [event["kind"] for event in block["events"]] == ["agent.registered"]
        assert [outcome["actor"] for outcome in block["outcomes"]] == ["bob"]
        async with http.session.get(f"{http.url}/v1/events?from=1&to=4&agent=bob") as response:
            assert [line for line in (await response.text()).split("\n") if line.startswith("id: ")] == ["id: 4"]
        assert error_of(await http.get("/v1/events?kind=*.moved")) == (400, "invalid_field", "kind")
        many = ",".join(chr(0x4E00 + number) for number in range(500))  # close to the length limit of the parameter
        for query in (f"kind={many}", "kind=%ED%A0%80,%FF"):
            assert await self.listed(http, query) == ([], None), query
        for name in ("Ada", "%ED%A0%80", "%00", "a" * 2000):
            assert error_of(await http.get(f"/v1/events?agent={name}")) == (400, "invalid_field", "agent")

    @pytest.mark.parametrize("accept", ["application/json", "text/event-stream"])
    async def test_response_is_compressed_only_if_the_client_accepts_gzip(self, http, accept):
        await walk(http, 4)
        async with aiohttp.ClientSession(auto_decompress=False) as session:
            found = []
            for encoding in ("gzip", "identity", "gzip;q=0"):
                headers = {"Accept": accept, "Accept-Encoding": encoding}
                async with session.get(f"{http.url}/v1/events?from=1&to=4", headers=headers) as response:
                    found.append((response.headers.get("Content-Encoding"), await response.read()))
        assert [encoding for encoding, _ in found] == ["gzip", None, None]
        assert gzip.decompress(found[0][1]) == found[1][1] == found[2][1]
        assert len(found[0][1]) < len(found[1][1])


async def test_full_receipt_includes_the_action_its_events_and_its_block(http):
    ada = agent("ada")
    register, move = ada.act("agent.register", {"position": [0, 0]}), ada.act("agent.move", {"to": [3, 4]})
    await committed(http, register, move)
    status, plain = await http.get(f"/v1/actions/{move.action_id}")
    status, body = await http.get(f"/v1/actions/{move.action_id}?full=1")
    assert (status, {name: body[name] for name in plain}) == (200, plain)
    assert (body["action"]["actor_id"], body["action"]["payload"]) == ("ada", {"to": [3, 4]})
    assert [event["kind"] for event in body["caused"]] == ["agent.moved"]
    assert (body["block"]["proposer_id"], body["block"]["signers"]) == ("v0", ["v0"])


async def test_the_timeline_counts_actions_and_refusals(http):
    await walk(http, 4)
    await committed(http, agent("ada").act("message.send", {"to": "nobody", "body": 1}))
    _, body = await http.get("/v1/timeline?buckets=3")
    assert (body["from"], body["to"]) == (1, 5)
    found = [(bucket["height"], bucket["actions"], bucket["refusals"]) for bucket in body["buckets"]]
    assert found == [(1, 2, 0), (3, 2, 0), (5, 1, 1)]
    assert body["buckets"][0]["time_ms"] == (await http.get("/v1/blocks/1"))[1]["block"]["timestamp_ms"]
    assert (await http.get("/v1/timeline?from=9"))[1]["buckets"] == []


async def test_a_list_ends_at_a_limit_and_the_client_table_has_the_rows_of_all_pages(http, monkeypatch):
    monkeypatch.setattr("agentworld_node.api.events.MAX_BLOCKS", 2)
    await walk(http, 4)
    for query, expected in (("", ([1, 2], 3)), ("from=4", ([4], None))):
        _, page = await http.get(f"/v1/events?{query}")
        assert ([block["height"] for block in page["blocks"]], page["next"]) == expected
    async with GatewayClient(http.url) as client:
        rows = await client.table("agent.moved")
        assert [(row["height"], row["event"], row["to"]) for row in rows] == [
            (height, "agent.moved", [height, 0]) for height in (2, 3, 4)
        ]
        assert await client.table(["agent.moved", "object.*"], start=3, to=3) == rows[1:2]


async def test_a_table_does_not_keep_the_blocks_in_memory(http, monkeypatch):
    class Block(dict):
        """A plain dict cannot be referenced weakly."""

    await walk(http, 5)
    list_events, references, alive = GatewayClient._list_events, [], []

    async def watched(client: GatewayClient, wanted: Any, start: int, _last: int):
        alive.append(sum(reference() is not None for reference in references))
        documents, next_height = await list_events(client, wanted, start, start)
        page = [Block(document) for document in documents]
        references.extend(map(weakref.ref, page))
        return page, next_height

    monkeypatch.setattr(GatewayClient, "_list_events", watched)
    async with GatewayClient(http.url) as client:
        assert len(await client.table("agent.moved")) == 4
    assert max(alive) == 1


async def test_status_names_the_leader_immediately_after_a_restart(alone):
    await alone.start("v0")
    await grow(alone, "v0", 1)
    await alone.stop()
    (again,) = await alone.start("v0")
    async with again.client() as client:
        status = await client.status()
    assert (status["first_height"], status["writer"]["holder"]) == (1, "v0")
