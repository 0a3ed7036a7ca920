"""The HTTP API of a node: every endpoint and its error responses."""

import asyncio
import dataclasses
import functools
import io
import json
import logging
import re
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import jsonschema  # type: ignore[import-untyped]
import pytest

from agentworld_client.errors import GatewayError
from agentworld_client.formats.json_format import document
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import decode, encode
from agentworld_core.hashing import content_id
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.messages import (
    ActionEnvelope,
    Actions,
    BlockBundle,
    Blocks,
    Directory,
    Genesis,
    Revocations,
    WorldHeadAnnounce,
)
from agentworld_core.ordering import mempool
from agentworld_core.ordering.mempool import RETRY_AFTER_MS
from agentworld_core.signing import sign
from agentworld_core.world.actions import sign_action
from agentworld_node.api import limits, subscribers
from agentworld_node.api.openapi import openapi_document
from agentworld_node.api.server import OPERATIONS, build_app
from tests.effort import few_of
from tests.prerequisites import needs_linux
from tests.unit.node.api.routes import outcomes
from tests.unit.node.material import agent, make_genesis, next_epoch, registrations, revocation, signer
from tests.unit.node.running import PATIENCE, MemoryWorld, RunningNode
from tests.waiting import eventually

LARGE_BODY = b"x" * (limits.PIECE_BYTES + 1)
CBOR = "application/cbor"
DOCUMENT = openapi_document(OPERATIONS)


@functools.cache
def find_validator(method: str, known_path: str | None, status: int, kind: str) -> jsonschema.protocols.Validator:
    """Return the validator for a response in the OpenAPI document. An unknown path can only have an error."""
    responses = DOCUMENT["paths"][known_path or "/v1/head"][method if known_path else "get"]["responses"]
    content = ((known_path and responses.get(str(status))) or responses["default"])["content"]
    assert kind in content, f"{method} {known_path}: {status} with {kind}"
    schema = content[kind].get("schema", {})
    jsonschema.Draft202012Validator.check_schema(schema)
    return jsonschema.Draft202012Validator({**schema, "components": DOCUMENT["components"]})


def check_documented(method: str, path: str, status: int, kind: str, body: bytes) -> None:
    """Assert that a response matches the OpenAPI document, so that a generated client could parse it."""
    paths = (known for known, methods in DOCUMENT["paths"].items() if method in methods)
    known = next((item for item in paths if re.fullmatch(re.sub(r"\{\w+\}", ".+", item), urlsplit(path).path)), None)
    validator = find_validator(method, known, status, kind)
    if validator.schema.keys() != {"components"}:
        validator.validate(json.loads(body) if kind == "application/json" else body.decode())


class Http:
    """A plain HTTP client that checks every response against the OpenAPI document."""

    def __init__(self, session: aiohttp.ClientSession, url: str):
        self.session = session
        self.url = url

    async def get(self, path: str, *, accept: str = "application/json") -> tuple[int, Any]:
        async with self.session.get(self.url + path, headers={"Accept": accept}) as response:
            body = await response.read()
            if path != "/openapi.json":
                check_documented("get", path, response.status, response.content_type, body)
            return response.status, body if accept == CBOR and response.status == 200 else json.loads(body)

    async def post(self, path: str, body: bytes | dict[str, Any], *, kind: str = "") -> tuple[int, Any]:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        kind = kind or (CBOR if isinstance(body, bytes) else "application/json")
        async with self.session.post(self.url + path, data=data, headers={"Content-Type": kind}) as response:
            answer = await response.read()
            check_documented("post", path, response.status, response.content_type, answer)
            return response.status, json.loads(answer)


@pytest.fixture
async def http(node: RunningNode) -> AsyncIterator[Http]:
    async with aiohttp.ClientSession() as session:
        yield Http(session, node.url)


def error_of(answer: tuple[int, Any]) -> tuple[int, str, str | None]:
    status, body = answer
    assert set(body) == {"error"}, body
    assert {"code", "message", "retryable"} <= set(body["error"])
    return status, body["error"]["code"], body["error"].get("field")


async def committed(http: Http, *actions: ActionEnvelope) -> list[dict[str, Any]]:
    status, body = await http.post("/v1/actions?wait=committed", encode(Actions(tuple(actions))))
    assert status == 200
    assert [item["status"] for item in body["results"]] == ["committed"] * len(actions), body
    return list(body["results"])


class TestSubmit:
    async def test_single_cbor_action_is_pooled_and_then_committed(self, http):
        action = agent("ada").act("agent.register", {"position": [0, 0]})
        status, body = await http.post("/v1/actions", encode(action))
        assert (status, body) in (
            (202, {"action_id": action.action_id, "status": "pooled", "accepted_at_ms": body.get("accepted_at_ms")}),
            (200, {**body, "status": "committed"}),
        )
        status, body = await http.post("/v1/actions?wait=committed", encode(action))
        assert (status, body["status"], body["duplicate"]) == (200, "committed", True)
        status, body = await http.get(f"/v1/actions/{action.action_id}")
        assert (status, body["status"], body["height"], body["ok"]) == (200, "committed", 1, True)
        assert await http.get(f"/v1/actions/{action.action_id[:9].upper()}") == (status, body)

    async def test_actions_are_accepted_as_json_and_duplicates_get_the_original_receipt(self, http):
        ada, bob = agent("ada"), agent("bob")
        one = ada.act("agent.register", {"position": [0, 0]})
        status, body = await http.post("/v1/actions?wait=committed", document(one))
        assert (status, body["status"], body["ok"]) == (200, "committed", True)
        two = bob.act("agent.register", {"position": [1, 1]})
        status, body = await http.post("/v1/actions?wait=committed", {"actions": [document(one), document(two)]})
        assert status == 200
        assert [item["action_id"] for item in body["results"]] == [one.action_id, two.action_id]
        assert [item.get("duplicate", False) for item in body["results"]] == [True, False]
        receipts = [result | {"duplicate": True} for result in body["results"]]
        assert await committed(http, two, one) == receipts[::-1]

    async def test_tampered_action_is_refused(self, http):
        for change, *expected in [
            ({"signature": bytes(64)}, 401, "invalid_signature", "signature"),
            ({"payload_hash": "a" * 64}, 400, "hash_mismatch", "payload_hash"),
            ({"action_id": "a" * 64}, 400, "hash_mismatch", "action_id"),
            ({"nonce": 3}, 400, "hash_mismatch", "action_id"),
        ]:
            action = dataclasses.replace(agent("ada").act("agent.register", {"position": [0, 0]}), **change)
            assert error_of(await http.post("/v1/actions", encode(action))) == tuple(expected), change

    async def test_signed_but_invalid_action_is_refused_with_the_field(self, http):
        await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))
        for change, *expected in [
            ({"world_id": "other"}, 400, "wrong_world", "world_id"),
            ({"nonce": 2**63}, 400, "invalid_field", "nonce"),
            ({"timestamp_ms": 2**53}, 400, "invalid_field", "timestamp_ms"),
            ({"actor_id": "stranger", "action_kind": "agent.move"}, 403, "unauthorized", "actor_id"),
            ({"actor_id": "bob", "action_kind": "agent.fly"}, 400, "unsupported", "payload_cbor"),
            ({"payload_cbor": b"\xa0", "payload_hash": content_id(b"\xa0")}, 400, "invalid_field", "payload_cbor"),
            ({"payload_cbor": b"\xff", "payload_hash": content_id(b"\xff")}, 400, "invalid_field", "payload_cbor"),
        ]:
            actor = change.get("actor_id", "ada")
            action = dataclasses.replace(agent(actor).act("agent.register", {"position": [0, 0]}), **change)
            answer = await http.post("/v1/actions", encode(sign_action(action, signer(actor))))
            assert error_of(answer) == tuple(expected), change

    async def test_wrong_key_and_used_nonce_are_refused(self, http, text_snapshot):
        ada = agent("ada")
        register = ada.act("agent.register", {"position": [0, 0]})
        await committed(http, register)
        forged = sign_action(ada.act("agent.move", {"to": [1, 1]}), signer("eve"))
        assert error_of(await http.post("/v1/actions", encode(forged))) == (403, "unauthorized", "public_key")
        reused = dataclasses.replace(ada.act("agent.move", {"to": [1, 1]}), nonce=register.nonce)
        answer = await http.post("/v1/actions", encode(sign_action(reused, signer("ada"))))
        assert error_of(answer) == (409, "nonce_used", "nonce")
        assert answer[1]["error"]["message"] == text_snapshot

    async def test_body_that_is_not_an_action_is_refused(self, http):
        for body in (b"", b"\x81", b"\xff" * 100, encode(Actions(())) + b"\x00", b"\x9f" * 5000):
            assert error_of(await http.post("/v1/actions", body))[:2] == (400, "malformed_encoding"), body
        not_objects = b"{", b"\xff\xfe", b"[" * 100_000, b"[]", b"3", b"1" * 10_000
        objects = b'{"actions": {}}', b'{"actions": [3]}', b'{"actions": [{"world_id": "w"}]}', b'{"wrold_id": "w"}'
        for body in (*not_objects, *objects):
            answer = await http.post("/v1/actions", body, kind="application/json")
            assert error_of(answer)[:2] == (400, "invalid_field"), body
        for kind in ("text/plain", "application/octet-stream"):
            assert error_of(await http.post("/v1/actions", b"x", kind=kind))[:2] == (415, "unsupported")
        assert await http.post("/v1/actions", encode(Actions(()))) == (200, {"results": []})

    async def test_json_error_names_the_invalid_field(self, http):
        good = document(agent("ada").act("agent.register", {"position": [0, 0]}))
        for field, value in (("signature", "zz"), ("nonce", "7"), ("nonce", -1), ("nonce", 1.5), ("payload_cbor", 7)):
            answer = await http.post("/v1/actions", {"actions": [{**good, field: value}]})
            status, _, named = error_of(answer)
            assert status == 400
            assert named.endswith(field), named

    async def test_invalid_query_parameter_is_refused(self, http):
        body = encode(agent("ada").act("agent.register", {"position": [0, 0]}))
        for field, value in (("wait", "soon"), *(("timeout_s", text) for text in ("0", "121", "x", "-1", "1e3", ""))):
            assert error_of(await http.post(f"/v1/actions?{field}={value}", body)) == (400, "invalid_field", field)

    async def test_a_body_that_is_too_large_is_refused(self, http):
        for path in ("/v1/actions", "/control/v1/directories"):
            data = io.BytesIO(bytes(limits.MAX_BODY_BYTES + 1))
            async with http.session.post(http.url + path, data=data, headers={"Content-Type": CBOR}) as response:
                assert error_of((response.status, await response.json()))[:2] == (413, "too_large")

    async def test_stalled_body_times_out(self, http):

        async def never() -> AsyncIterator[bytes]:
            yield b"x"
            await asyncio.Event().wait()

        request = http.session.post(f"{http.url}/v1/actions", data=never(), headers={"Content-Type": CBOR})
        async with request as response:
            assert error_of((response.status, await response.json()))[:2] == (504, "timed_out")

    async def test_concurrent_body_reads_are_limited(self, http, monkeypatch):
        monkeypatch.setattr(limits, "MAX_CONCURRENT_BODIES", 0)
        answer = await http.post("/v1/actions", LARGE_BODY)
        assert error_of(answer)[:2] == (503, "busy")
        assert answer[1]["error"]["retryable"] is True
        assert error_of(await http.post("/v1/actions", b"x"))[:2] == (400, "malformed_encoding"), "it needs no slot"

    @needs_linux("the loopback address 127.0.0.2")
    async def test_stalled_bodies_block_only_their_own_address(self, http, monkeypatch):
        monkeypatch.setattr(limits, "MAX_CONCURRENT_BODIES", 4)
        server = urlsplit(http.url)
        slow = [await asyncio.open_connection(server.hostname, server.port) for _ in range(2)]
        try:
            for _, writer in slow:
                writer.write(b"POST /v1/actions HTTP/1.1\r\nHost: x\r\nContent-Type: application/cbor\r\n")
                writer.write(b"Content-Length: 999999\r\n\r\n" + LARGE_BODY)
            async with asyncio.timeout(PATIENCE):
                while error_of(await http.post("/v1/actions", LARGE_BODY))[:2] != (503, "busy"):
                    pass  # retry until the server is reading both stalled bodies
            elsewhere = aiohttp.TCPConnector(local_addr=("127.0.0.2", 0))
            async with aiohttp.ClientSession(connector=elsewhere) as session:
                answer = await Http(session, http.url).post("/v1/actions", LARGE_BODY)
            assert error_of(answer)[:2] == (400, "malformed_encoding")
        finally:
            for _, writer in slow:
                writer.close()


class TestWaitingForCommit:
    @pytest.fixture
    async def node(self, alone: MemoryWorld) -> RunningNode:
        """Start a gateway without its validator, so that accepted actions are never committed."""
        return (await alone.start("g0"))[0]

    async def test_action_not_committed_in_time_gets_504_and_stays_pooled(self, http, node):
        action = agent("ada").act("agent.register", {"position": [0, 0]})
        status, body = await http.post("/v1/actions?wait=committed&timeout_s=1", encode(action))
        assert (status, body["action_id"], body["status"]) == (504, action.action_id, "pooled")
        assert body["accepted_at_ms"] > action.timestamp_ms - 60_000
        first = body
        status, body = await http.post("/v1/actions?wait=committed&timeout_s=1", encode(Actions((action,))))
        assert (status, body["results"][0]["status"]) == (200, "pooled")
        assert await http.get(f"/v1/actions/{action.action_id}") == (200, first)
        assert await http.get(f"/v1/actions/{action.action_id[:8]}") == (200, first)
        assert node.node.gateway._waiters.count == 0

    async def test_full_mempool_responds_with_retry_after(self, alone):
        (stuck,) = await alone.start("g0", mempool_max_actions=2, mempool_max_per_actor=1)
        agents, actions = registrations(3)
        async with aiohttp.ClientSession() as session:
            http = Http(session, stuck.url)
            _, body = await http.post("/v1/actions", encode(Actions(tuple(actions))))
            assert outcomes(body["results"]) == ["pooled", "pooled", "busy"]
            assert body["results"][2]["error"]["retry_after_ms"] == RETRY_AFTER_MS
            second = agents[0].act("agent.move", {"to": [1, 1]})
            for action, refusal in ((actions[2], (503, "busy")), (second, (429, "actor_limit"))):
                request = session.post(f"{stuck.url}/v1/actions", data=encode(action), headers={"Content-Type": CBOR})
                async with request as response:
                    assert response.headers["Retry-After"] == str(RETRY_AFTER_MS // 1000)
                    answer = (response.status, await response.json())
                assert error_of(answer)[:2] == refusal
                assert answer[1]["error"]["retry_after_ms"] == RETRY_AFTER_MS

    @pytest.mark.parametrize(
        "limit", few_of(["mempool_max_actions", "mempool_max_per_actor", "mempool_max_per_source"])
    )
    async def test_python_client_retries_until_the_mempool_has_room(self, alone, monkeypatch, limit):
        monkeypatch.setattr(mempool, "RETRY_AFTER_MS", 100)
        (node,) = await alone.start("v0", **{limit: 2})
        ada = agent("ada")
        actions = [ada.act("agent.register", {"position": [0, 0]})]
        actions += [ada.act("agent.move", {"to": [n, n]}) for n in range(4)]
        async with node.client() as client:
            receipts = await client.submit(actions, wait=True)
        assert [(receipt["action_id"], receipt["ok"]) for receipt in receipts] == [
            (one.action_id, True) for one in actions
        ]
        assert node.node.metrics.total("agentworld_actions_refused_total") == 3 + 1


class TestReading:
    async def test_there_is_no_head_before_the_first_block(self, http, node):
        assert error_of(await http.get("/v1/head")) == (404, "not_found", None)
        status, body = await http.get("/v1/genesis")
        assert (status, body["genesis_hash"]) == (200, genesis_hash(node.node.ledger.genesis))
        status, raw = await http.get("/v1/genesis", accept=CBOR)
        assert decode(Genesis, raw) == node.node.ledger.genesis
        status, body = await http.get("/v1/status")
        assert (status, body["head"]["height"], body["sync"]["state"]) == (200, 0, "in_sync")

    async def test_blocks_and_head_are_served_as_cbor_and_json(self, http, node):
        _, actions = registrations(2)
        await committed(http, actions[0])
        await committed(http, actions[1])
        status, raw = await http.get("/v1/head", accept=CBOR)
        head = decode(WorldHeadAnnounce, raw)
        status, body = await http.get("/v1/head")
        assert (status, body["height"], body["block_hash"]) == (200, 2, head.block_hash)
        status, raw = await http.get("/v1/blocks?from=1&limit=5", accept=CBOR)
        bundles = decode(Blocks, raw).bundles
        assert [bundle.block.height for bundle in bundles] == [1, 2]
        for name in ("2", head.block_hash, head.block_hash[:63].upper(), head.block_hash[:8] + "..."):
            status, raw = await http.get(f"/v1/blocks/{name}", accept=CBOR)
            assert decode(BlockBundle, raw) == bundles[1]
            status, body = await http.get(f"/v1/blocks/{name}")
            assert (status, body["block"]["height"]) == (200, 2)
        assert decode(Blocks, (await http.get("/v1/blocks?from=3", accept=CBOR))[1]).bundles == ()

    async def test_invalid_request_gets_a_typed_error(self, http):
        for path in (
            *(f"/v1/blocks/{name}" for name in ("7", "a" * 64, "a" * 8)),
            *(f"/v1/actions/{name}" for name in ("a" * 64, "a" * 8)),
            *("/v1/directories/2", "/v1/state/agent/nobody", "/v1/state/%ff%fe"),
            *("/v1/blobs/../../etc/passwd", "/v2/anything", "/nothing"),
        ):
            assert error_of(await http.get(path))[:2] == (404, "not_found"), path
        assert error_of(await http.get(f"/v1/blobs/{'a' * 64}"))[:2] == (404, "blob_not_found")
        for path in (
            *(f"/v1/blocks/{name}" for name in ("latest", "-1", "9" * 20)),
            *(f"/v1/blocks?{query}" for query in ("from=0", "from=x", "limit=0", "limit=1000000")),
            *("/v1/directories/newest", "/v1/actions/aaaaaaa", "/v1/actions/xyz", "/v1/events?from=x"),
            *("/v1/state/agent/nobody?proof=maybe", f"/v1/blobs/{'A' * 64}"),
        ):
            assert error_of(await http.get(path))[:2] == (400, "invalid_field"), path
        async with http.session.delete(f"{http.url}/v1/head") as response:
            assert error_of((response.status, await response.json()))[:2] == (405, "unsupported")
            assert "GET" in response.headers["Allow"]

    async def test_state_proofs_and_blobs_are_served(self, http, node):
        ada = agent("ada")
        await committed(http, ada.act("agent.register", {"position": [3, 4]}))
        status, body = await http.get("/v1/state/agent/ada?proof=1")
        assert (status, body["found"]) == (200, True)
        assert body["value"]["position"] == [3, 4]
        status, body = await http.get("/v1/state/agent/nobody?proof=1")
        assert (status, body["found"]) == (200, False)
        bundle = node.node.ledger.bundle(1)
        async with http.session.get(f"{http.url}/v1/blobs/{bundle.block.action_root}") as response:
            assert content_id(await response.read()) == bundle.block.action_root

    async def test_state_is_listed_by_prefix_in_pages(self, http):
        ada = agent("ada")
        register = ada.act("agent.register", {"position": [0, 0]})
        create = [ada.act("object.create", {"object_id": f"box-{n}", "data": n}) for n in range(5)]
        await committed(http, register, *create)
        found: list[Any] = []
        after = ""
        while True:
            status, page = await http.get(f"/v1/state?prefix=object/&after={after}&limit=2")
            assert (status, page["height"], len(page["entries"]) <= 2) == (200, 1, True)
            found += page["entries"]
            after = page["next"]
            if after is None:
                break
        assert [(item["key"], item["value"]["data"]) for item in found] == [(f"object/box-{n}", n) for n in range(5)]
        async with GatewayClient(http.url) as client:
            assert await client.state_entries("object/") == found
            assert await client.state_entries("object/", most=3) == found[:3]
            assert await client.state_entries("nothing/") == []

    async def test_unusual_agent_data_is_readable_as_json(self, http):
        ada = agent("ada")
        data: Any = {
            "": None,
            "ключ": [True, 1 - 2**53, 2**53 - 1, b"\x00\xff", "\u2028<>"],
            "nested": {"a": {"b": []}},
        }
        register = ada.act("agent.register", {"position": [0, 0]})
        receipts = await committed(http, register, ada.act("object.create", {"object_id": "box", "data": data}))
        assert all(receipt["ok"] for receipt in receipts), receipts
        status, body = await http.get("/v1/state/object/box")
        assert status == 200
        assert body["value"]["data"]["ключ"][1:3] == [1 - 2**53, 2**53 - 1]

    @pytest.mark.parametrize("number", [2**53, -(2**53)])
    async def test_unsafe_javascript_integers_are_refused_but_stored_ones_stay_numbers(self, http, node, number):
        ada = agent("ada")
        await committed(http, ada.act("agent.register", {"position": [0, 0]}))
        big = ada.act("object.create", {"object_id": "box", "data": {"n": [0, number]}})
        answer = await http.post("/v1/actions", encode(big))
        assert error_of(answer) == (400, "invalid_field", "payload.data.n[1]")
        assert "string" in answer[1]["error"]["remedy"]
        node.node.mempool.add(big)  # another node may have accepted it
        node.node.validator.work_changed()
        await eventually(lambda: node.node.ledger.receipt(big.action_id), what="the action")
        assert (await http.get("/v1/state/object/box"))[1]["value"]["data"] == {"n": [0, number]}

    async def test_directories_and_revocations_are_served(self, http, node):
        for name in ("latest", "1"):
            _, raw = await http.get(f"/v1/directories/{name}", accept=CBOR)
            assert decode(Directory, raw) == node.node.ledger.genesis.directory
        assert (await http.get("/v1/directories/latest"))[1]["epoch"] == 1
        _, raw = await http.get("/v1/revocations", accept=CBOR)
        assert decode(Revocations, raw).statements == ()
        assert (await http.get("/v1/revocations"))[1]["statements"] == []

    async def test_status_is_signed_on_request(self, http, node):
        async with GatewayClient(http.url) as client:
            document, signer = await client.signed_status()
        assert (document["peer_id"], document["node_id"]) == (signer, "v0")
        async with http.session.get(f"{http.url}/v1/status", headers={"Agentworld-Nonce": "n" * 65}) as response:
            assert error_of((response.status, await response.json()))[:2] == (400, "invalid_field")

    async def test_status_probes_and_metrics_are_served(self, http, node):
        await committed(http, *registrations(2)[1])
        _, status = await http.get("/v1/status")
        assert status["signing"]["voting"] is True
        assert status["head"]["signers"] == 1
        assert status["writer"]["holder"] == "v0"
        for path in ("/livez", "/readyz"):
            async with http.session.get(http.url + path) as response:
                assert (response.status, await response.text()) == (200, "ok\n")
                assert response.headers["Cache-Control"] == "no-store"
        async with http.session.get(f"{http.url}/metrics") as response:
            assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
            page = await response.text()
        assert f"agentworld_head_height {node.height}.0\n" in page
        assert "agentworld_actions_committed_total 2.0\n" in page


class TestEventStream:
    async def read(self, response: aiohttp.ClientResponse, count: int) -> list[tuple[int, dict[str, Any]]]:
        found: list[tuple[int, dict[str, Any]]] = []
        number = 0
        async for line in response.content:
            if line.startswith(b"id: "):
                number = int(line[4:])
            if line.startswith(b"data: "):
                found.append((number, json.loads(line[6:])))
                if len(found) == count:
                    break
        return found

    async def test_stream_covers_past_and_new_blocks_and_resumes_at_last_event_id(self, http):
        agents, actions = registrations(2)
        await committed(http, actions[0])
        async with http.session.get(f"{http.url}/v1/events?from=1") as response:
            reading = asyncio.create_task(self.read(response, 2))
            await committed(http, actions[1])
            found = await reading
        assert [(number, item["height"]) for number, item in found] == [(1, 1), (2, 2)]
        assert actions[0].action_id in [event["caused_by"] for event in found[0][1]["events"]]
        await committed(http, agents[0].act("agent.move", {"to": [9, 9]}))
        headers = {"Last-Event-ID": "2"}
        async with http.session.get(f"{http.url}/v1/events", headers=headers) as response:
            assert [number for number, _ in await self.read(response, 1)] == [3]

    async def test_stream_starts_at_the_next_block_by_default(self, http):
        _, actions = registrations(2)
        await committed(http, actions[0])
        async with http.session.get(f"{http.url}/v1/events") as response:
            assert response.content_type == "text/event-stream"
            await committed(http, actions[1])
            assert [number for number, _ in await self.read(response, 1)] == [2]

    async def test_streams_are_limited_and_end_when_the_node_stops(self, http, node, monkeypatch):
        monkeypatch.setattr(limits, "MAX_STREAMS", 1)
        async with http.session.get(f"{http.url}/v1/events") as response:
            assert error_of(await http.get("/v1/events"))[:2] == (503, "busy")
            assert await response.content.readline() == b": alive\n", "also where nothing happens"
            node.node.stop()
            assert await response.content.read() == b"\n"

    async def test_head_request_does_not_open_a_stream(self, http):
        async with http.session.head(f"{http.url}/v1/events?from=1", timeout=aiohttp.ClientTimeout(10)) as response:
            assert (response.status, response.headers["X-Accel-Buffering"]) == (200, "no")
            assert await response.read() == b""

    @needs_linux("the loopback address 127.0.0.2")
    async def test_one_address_gets_half_of_the_slots_and_a_disconnect_frees_its_slot(self, http, monkeypatch):
        monkeypatch.setattr(limits, "MAX_STREAMS", 2)
        monkeypatch.setattr(subscribers, "KEEPALIVE_POLL_SECONDS", 0.01)
        async with http.session.get(f"{http.url}/v1/events") as response:
            assert response.status == 200
            assert error_of(await http.get("/v1/events"))[:2] == (503, "busy")
            elsewhere = aiohttp.TCPConnector(local_addr=("127.0.0.2", 0))
            async with aiohttp.ClientSession(connector=elsewhere) as session, session.get(response.url) as other:
                assert other.status == 200
        async with asyncio.timeout(PATIENCE):
            while True:
                async with http.session.get(f"{http.url}/v1/events") as response:
                    if response.status == 200:
                        break

    async def test_unreadable_block_ends_the_stream_with_an_error(self, http, node):
        _, actions = registrations(2)
        await committed(http, actions[0])
        await committed(http, actions[1])
        bundle = node.node.ledger.bundle(2)
        for segment in bundle.block.segments:
            node.node.ledger._world.delete([segment.content_hash])
        async with http.session.get(f"{http.url}/v1/events?from=1") as response:
            assert response.status == 200
            first, last = (await response.text()).strip().split("\n\n")
        assert first.startswith("id: 1\n")
        kind, data = last.split("\n")
        assert (kind, json.loads(data.removeprefix("data:"))["error"]["code"]) == ("event: problem", "blob_not_found")
        async with GatewayClient(http.url, patience=0) as client:
            with pytest.raises(GatewayError) as caught:
                await anext(client.events(2))
            assert caught.value.code == "blob_not_found"


class TestControlApi:
    async def test_next_directory_is_accepted_and_then_committed(self, http, node):
        directory = next_epoch(node.node.ledger.genesis.directory)
        status, body = await http.post("/control/v1/directories", encode(directory))
        assert (status, body["epoch"], body["status"]) == (200, 2, "waiting")
        await eventually(lambda: node.node.ledger.chain.directory_at(node.height + 1).epoch == 2)
        status, body = await http.post("/control/v1/directories", encode(directory))
        assert (status, body["status"]) == (200, "committed")

    async def test_invalid_next_directory_is_refused(self, http, node):
        first = node.node.ledger.genesis.directory
        for directory, *expected in (
            (dataclasses.replace(next_epoch(first), signatures=()), 403, "unauthorized"),
            (dataclasses.replace(next_epoch(first), reason="other"), 401, "invalid_signature"),
            (next_epoch(next_epoch(first)), 409, "state_mismatch"),
            (dataclasses.replace(first, reason="other"), 409, "state_mismatch"),
            (next_epoch(first, members=()), 400, "invalid_field"),
            (next_epoch(dataclasses.replace(make_genesis().directory, world_id="b")), 400, "wrong_world"),
        ):
            assert error_of(await http.post("/control/v1/directories", encode(directory)))[:2] == tuple(expected)
            assert node.node.waiting_directory.get() is None

    async def test_revocation_is_active_when_the_response_arrives(self, http, node):
        statement = revocation(signer("eve").key_id)
        for _ in range(2):
            status, body = await http.post("/control/v1/revocations", encode(statement))
            assert (status, body["status"], body["key_id"]) == (200, "revoked", statement.key_id)
        assert (await http.get("/v1/status"))[1]["revocations"]["key_ids"] == [statement.key_id]
        assert decode(Revocations, (await http.get("/v1/revocations", accept=CBOR))[1]).statements == (statement,)

    async def test_revocation_needs_governance_and_revoking_its_last_key_needs_force(self, http, node):
        forged = revocation(signer("eve").key_id, by="eve")
        assert error_of(await http.post("/control/v1/revocations", encode(forged)))[0] == 403
        last = encode(revocation(signer("gov").key_id))
        assert error_of(await http.post("/control/v1/revocations", last))[:2] == (409, "state_mismatch")
        assert error_of(await http.post("/control/v1/revocations?force=perhaps", last))[:2] == (400, "invalid_field")
        assert (await http.post("/control/v1/revocations?force=1", last))[0] == 200
        directory = encode(next_epoch(node.node.ledger.genesis.directory))
        assert error_of(await http.post("/control/v1/directories", directory))[:2] == (403, "key_revoked")

    async def test_malformed_body_is_refused(self, http):
        for path in ("/control/v1/directories", "/control/v1/revocations"):
            for body in (b"", b"garbage", encode(agent("ada").act("agent.register", {"position": [0, 0]}))):
                assert error_of(await http.post(path, body))[:2] == (400, "malformed_encoding")


class TestApiContract:
    async def test_the_openapi_document_describes_exactly_the_routes(self, http, node):
        status, body = await http.get("/openapi.json")
        assert (status, body) == (200, json.loads(json.dumps(openapi_document(OPERATIONS))))
        described = {(method.upper(), path) for path, methods in body["paths"].items() for method in methods}
        app = build_app(node.node)
        served = {
            (route.method, re.sub(r"\{(\w+):[^}]*\}", r"{\1}", route.resource.canonical))
            for route in app.router.routes()
            if route.resource is not None and route.method != "HEAD"
        }
        assert described == served - {("GET", "/openapi.json")}
        ids = [operation["operationId"] for methods in body["paths"].values() for operation in methods.values()]
        assert len(set(ids)) == len(ids)

    async def test_unexpected_exception_is_logged_and_returned_as_500_without_details(
        self, http, node, monkeypatch, caplog
    ):
        monkeypatch.setattr(node.node.ledger, "directory", lambda _epoch: 1 // 0)
        with caplog.at_level(logging.ERROR):
            status, body = await http.get("/v1/directories/latest")
        assert (status, body["error"]["code"]) == (500, "internal")
        assert "division" not in body["error"]["message"]
        assert "ZeroDivisionError" in caplog.text

    async def test_generic_signing_reproduces_the_signature_of_an_action(self):
        action = agent("ada").act("agent.register", {"position": [0, 0]})
        assert sign(action, signer("ada")).signature == action.signature
