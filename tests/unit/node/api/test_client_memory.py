"""All clients of a node share one memory budget, and stalled clients do not lock out the ones that read."""

import asyncio
import dataclasses
import gc
import gzip
import json
import socket
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from agentworld_client.access.credentials import Endpoint
from agentworld_core.access import Client, Role
from agentworld_core.codec import encode
from agentworld_core.messages import Actions
from agentworld_node.api import action_socket, budget, connections, guard
from agentworld_node.ledger import ledger
from agentworld_supervisor.share_proxy import ShareProxy
from tests.unit.node.api.routes import HANDSHAKE, ROUTES, ask_over, masked_frame
from tests.unit.node.api.test_server import CBOR, Http, committed, error_of, http
from tests.unit.node.material import agent
from tests.unit.node.running import PATIENCE, RunningNode
from tests.waiting import eventually

__all__ = ["http"]

MIB = 1024 * 1024
CLIENTS = 40


def get(path: str, headers: str = "") -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode()


def post(body: bytes, *, query: str = "", headers: str = "") -> bytes:
    head = f"POST /v1/actions{query} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {CBOR}\r\n{headers}"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


class Clients:
    """Sockets that send a request and read nothing unless the test does."""

    def __init__(self, node: RunningNode):
        self.port = node.node.http_port
        self.sockets: list[socket.socket] = []

    async def send(self, request: bytes, *, address: str = "127.0.0.1") -> socket.socket:
        client, loop = socket.socket(), asyncio.get_running_loop()
        self.sockets.append(client)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setblocking(False)
        client.bind((address, 0))
        await loop.sock_connect(client, ("127.0.0.1", self.port))
        with suppress(ConnectionError):  # the node may evict the client before it has sent everything
            await loop.sock_sendall(client, request)
        return client

    def close(self) -> None:
        for client in self.sockets:
            client.close()


async def read_until(client: socket.socket, end: bytes) -> bytes:
    """Return the data up to ``end``, or up to the end of the connection."""
    data = b""
    async with asyncio.timeout(PATIENCE):
        with suppress(ConnectionResetError):
            while end not in data and (chunk := await asyncio.get_running_loop().sock_recv(client, 65536)):
                data += chunk
    return data


@pytest.fixture
async def clients(node: RunningNode) -> AsyncIterator[Clients]:
    clients = Clients(node)
    yield clients
    clients.close()


@pytest.fixture
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "BUDGET_BYTES", 2 * MIB)
    monkeypatch.setattr(budget, "OVERDRAFT_BYTES", 2 * MIB)
    monkeypatch.setattr(budget, "STALL_SECONDS", 0.2)
    monkeypatch.setattr(budget, "POLL_SECONDS", 0.01)


@contextmanager
def memory_stays_below(limit: int) -> Iterator[None]:
    """Measure what Python really allocates, which does not depend on the node's own accounting."""
    gc.collect()
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < limit
    finally:
        tracemalloc.stop()


def create_objects(count: int) -> list[Any]:
    ada = agent("ada")
    actions = [ada.act("agent.register", {"position": [0, 0]})]
    return actions + [ada.act("object.create", {"object_id": f"o{n}", "data": "x" * 16_000}) for n in range(count)]


async def commit_objects(http: Http, count: int = 30) -> int:
    """Commit about 16 KB for each object, and return the height after them."""
    status, answer = await http.post("/v1/actions?wait=committed", encode(Actions(tuple(create_objects(count)))))
    assert status == 200
    assert all(result["ok"] for result in answer["results"])
    return int(answer["results"][-1]["height"])


async def read_patiently(http: Http, path: str, headers: dict[str, str]) -> bytes:
    async with http.session.get(http.url + path, headers=headers) as response:
        assert response.status == 200
        return await response.read()


def evictions(node: RunningNode) -> int:
    return node.server.connections.evictions.total()


@pytest.mark.usefixtures("small_budget")
@pytest.mark.parametrize(
    ("path", "accept", "addresses"),
    [
        ("/v1/events?from=1&to={height}", "text/event-stream", CLIENTS),
        ("/v1/events?from=1&to={height}&agent=ada", "text/event-stream", 1),
        ("/v1/events?from=1", "application/json", CLIENTS),
        ("/v1/blocks", CBOR, 1),
        ("/v1/blocks/{height}", "application/json", CLIENTS),
        ("/v1/state?prefix=object/", "application/json", 1),
    ],
)
async def test_unread_responses_are_bounded_and_a_reader_is_served(http, node, clients, path, accept, addresses):
    height = await commit_objects(http)
    unread_path = path.replace("&to={height}", "").format(height=height)
    path = path.format(height=height)
    headers = {"Accept": accept, "Accept-Encoding": "identity"}
    expected = await read_patiently(http, path, headers)
    with memory_stays_below(12 * MIB):
        for number in range(CLIENTS):
            await clients.send(get(unread_path, f"Accept: {accept}\r\n"), address=f"127.0.0.{1 + number % addresses}")
        assert await read_patiently(http, path, headers) == expected
        await eventually(lambda: evictions(node) > CLIENTS // 2)
    clients.close()
    await eventually(lambda: node.server.connections.budget.total_bytes == 0)


@pytest.mark.usefixtures("small_budget")
async def test_readers_that_exceed_the_budget_together_wait_and_are_not_evicted(http, node, monkeypatch):
    monkeypatch.setattr(budget, "STALL_SECONDS", PATIENCE)
    monkeypatch.setattr(budget, "HOLD_SECONDS", PATIENCE)
    await commit_objects(http)
    bodies = await asyncio.gather(*(read_patiently(http, "/v1/blocks", {}) for _ in range(CLIENTS)))
    assert (len(set(bodies)), evictions(node)) == (1, 0)


async def test_a_response_larger_than_the_budget_is_sent(http, monkeypatch):
    await commit_objects(http, 50)
    monkeypatch.setattr(budget, "BUDGET_BYTES", MIB // 4)
    monkeypatch.setattr(budget, "OVERDRAFT_BYTES", MIB // 4)
    assert len((await http.get("/v1/state?prefix=object/"))[1]["entries"]) == 50


async def test_live_streams_share_one_copy_of_a_block(http, node, clients):
    for query in ("", "?agent=ada"):
        for _ in range(CLIENTS // 2):
            await read_until(await clients.send(get(f"/v1/events{query}")), b": alive")
    with memory_stays_below(12 * MIB):
        await commit_objects(http)
        await eventually(lambda: len(node.server.connections.budget.holders) >= CLIENTS)
    assert evictions(node) == 0


@pytest.mark.quick
async def test_a_live_stream_misses_nothing_while_the_budget_is_full(http, node, monkeypatch):
    async with http.session.get(f"{http.url}/v1/events?from=1&to=4") as response:
        assert await response.content.readline() == b": alive\n"
        with monkeypatch.context() as patch:
            patch.setattr(budget, "BUDGET_BYTES", 0)
            for action in create_objects(3):
                await committed(http, action)
            assert node.server.connections.budget.total_bytes < 16_000
        lines = (await response.text()).splitlines()
    assert [json.loads(line[6:])["height"] for line in lines if line.startswith("data: ")] == [1, 2, 3, 4]


async def test_a_client_that_reads_very_slowly_cannot_keep_the_budget(http, node, clients, monkeypatch):
    await commit_objects(http)
    monkeypatch.setattr(budget, "BUDGET_BYTES", MIB // 4)
    monkeypatch.setattr(budget, "STALL_SECONDS", 10 * PATIENCE)  # as if it read a little now and then
    await read_until(await clients.send(get("/v1/blocks")), b"200 OK")
    assert (await http.get("/v1/description"))[0] == 200
    assert 'agentworld_http_evicted_total{limit="memory"} 1' in node.node.metrics.page()


async def test_tokens_behind_one_proxy_have_separate_shares_of_the_budget(http, node, clients, monkeypatch):
    await commit_objects(http)
    monkeypatch.setattr(guard, "authenticate", lambda _, token, **__: Client(role=Role.READ, token_name=token))
    monkeypatch.setattr(budget, "STALL_SECONDS", 10 * PATIENCE)
    monkeypatch.setattr(budget, "HOLD_SECONDS", 10 * PATIENCE)
    await read_until(await clients.send(get("/v1/blocks", "Authorization: Bearer greedy\r\n")), b"200 OK")
    monkeypatch.setattr(budget, "BUDGET_BYTES", node.server.connections.budget.total_bytes * 3 // 2)
    for token, address, status in [("modest", 1, b"200"), ("greedy", 2, b"200"), ("greedy", 1, b"503")]:
        request = get("/v1/state?prefix=agent/", f"Authorization: Bearer {token}\r\n")
        answer = await read_until(await clients.send(request, address=f"127.0.0.{address}"), b"\r\n")
        assert answer.split()[1] == status


async def test_request_that_times_out_waiting_for_the_budget_gets_a_retryable_error(http, monkeypatch):
    monkeypatch.setattr(budget, "BUDGET_BYTES", 0)
    monkeypatch.setattr(connections, "TURN_SECONDS", 0.05)
    answer = await http.get("/v1/state")
    assert error_of(answer)[:2] == (503, "busy")
    assert answer[1]["error"]["retryable"] is True
    assert (await http.get("/v1/status"))[0] == 200


LARGE_HEADERS = "".join(f"X-{number}: {'x' * 8000}\r\n" for number in range(60))
GZIP = "Content-Encoding: gzip\r\n"


@pytest.mark.usefixtures("small_budget")
@pytest.mark.parametrize(
    "request_bytes",
    [
        pytest.param(get("/livez", LARGE_HEADERS)[:-2], id="unfinished headers"),
        pytest.param(get("/livez", LARGE_HEADERS), id="large headers, then idle"),
        pytest.param(get("/v1/events", LARGE_HEADERS), id="stream with large headers"),
        pytest.param(get("/v1/events") + get("/livez", LARGE_HEADERS), id="pipelined behind a stream"),
        pytest.param(post(bytes(MIB))[:-1], id="unfinished body"),
        pytest.param(post(gzip.compress(bytes(MIB)), headers=GZIP)[:-8], id="unfinished compressed body"),
    ],
)
async def test_unfinished_and_oversized_requests_are_bounded(http, node, clients, request_bytes):
    with memory_stays_below(12 * MIB):
        for _ in range(20):
            await clients.send(request_bytes)
        await eventually(lambda: evictions(node) > 10)
        await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))


@pytest.mark.usefixtures("small_budget")
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("kind", ["small", "large", "unfinished"])
async def test_a_flood_of_actions_from_clients_that_do_not_read_is_bounded(
    http, node, clients, monkeypatch, route, kind
):
    monkeypatch.setattr(action_socket, "MAX_ARRIVING_BYTES", MIB // 2)
    (registration,), go_on, loop = create_objects(0), asyncio.Event(), asyncio.get_running_loop()
    await committed(http, registration)
    monkeypatch.setattr(node.node.gateway.clients._intake, "_wait_until_free", go_on.wait)
    body = encode(registration if kind == "small" else dataclasses.replace(registration, payload_cbor=bytes(60_000)))
    opening, message = (b"", post(body)) if route == "http" else (HANDSHAKE, masked_frame(body))
    count, data = (400, message[:-1]) if kind == "unfinished" else (CLIENTS, message * (MIB // len(message)))
    floods = []
    with memory_stays_below(16 * MIB):
        for number in range(count):
            client = await clients.send(opening, address=f"127.0.0.{1 + number % CLIENTS}")
            floods.append(asyncio.create_task(loop.sock_sendall(client, data)))
        await asyncio.wait(floods, timeout=5)
    for flood in floods:
        flood.cancel()
    await asyncio.gather(*floods, return_exceptions=True)
    clients.close()
    go_on.set()
    assert (await ask_over(route, node, registration))["ok"]
    await eventually(lambda: len(node.server.connections.counted) <= 1)  # the fixture keeps its connection
    assert node.server.connections.budget.total_bytes == 0


async def test_a_socket_stops_reading_while_its_client_does_not_read_and_then_answers_everything(http, node, clients):
    (registration,), count = create_objects(0), 1500
    await committed(http, registration)
    client, loop = await clients.send(HANDSHAKE), asyncio.get_running_loop()
    await read_until(client, b"\r\n\r\n")
    (server_side,) = node.server.app[action_socket.ACTION_SOCKETS].open
    sending = asyncio.create_task(loop.sock_sendall(client, masked_frame(encode(registration)) * count))
    await eventually(lambda: server_side._is_write_paused and server_side._is_read_paused)
    assert node.server.connections.budget.total_bytes < MIB
    answers = b""
    while answers.count(b"duplicate") < count:
        answers += await loop.sock_recv(client, 65536) or pytest.fail("the socket was closed")
    await sending


async def test_an_idle_connection_keeps_neither_its_body_nor_its_response(http, clients):
    await commit_objects(http)
    large_request = post(bytes(MIB // 2))
    with memory_stays_below(8 * MIB):
        for _ in range(CLIENTS // 2):
            assert b"malformed_encoding" in await read_until(await clients.send(large_request), b"}}")
            assert b"200 OK" in await read_until(await clients.send(get("/v1/state?prefix=object/o1")), b"null}")


async def test_a_new_connection_replaces_the_oldest_idle_one_but_no_stream(http, clients, monkeypatch):
    monkeypatch.setattr(connections, "MAX_CONNECTIONS", 3)
    stream = await clients.send(get("/v1/events"))
    await read_until(stream, b": alive")
    older = await clients.send(get("/livez"))
    await read_until(older, b"ok\n")
    newer = await clients.send(get("/livez"))
    await read_until(newer, b"ok\n")
    await committed(http, agent("bob").act("agent.register", {"position": [0, 0]}))
    assert await read_until(older, b"never") == b""
    assert b"agent.registered" in await read_until(stream, b"agent.registered")
    newer.send(get("/livez"))
    assert b"200 OK" in await read_until(newer, b"ok\n")


async def test_a_request_stops_waiting_for_a_commit_when_its_client_disconnects(alone):
    (gateway,) = await alone.start("g0")  # without its validator, so that nothing is committed
    clients = Clients(gateway)
    try:
        await clients.send(post(encode(create_objects(0)[0]), query="?wait=committed&timeout_s=120"))
        await eventually(lambda: len(gateway.node.mempool) == 1)
    finally:
        clients.close()
    await eventually(lambda: not gateway.server.connections.counted)
    assert (len(gateway.node.mempool), gateway.node.gateway._waiters.count) == (1, 0)


async def test_queries_cannot_grow_the_receipt_cache_beyond_its_size(http, node, monkeypatch):
    monkeypatch.setattr(ledger, "MAX_CACHED_RECEIPT_BYTES", 1)
    actions = create_objects(3)
    for action in actions:
        await committed(http, action)
    assert len(node.node.ledger._recent_receipts) == 1
    for height, action in enumerate(actions, 1):
        assert (await http.get(f"/v1/actions/{action.action_id}"))[1]["height"] == height
    assert len(node.node.ledger._recent_receipts) == 1


@pytest.mark.usefixtures("small_budget")
async def test_share_proxy_memory_is_bounded_for_clients_that_do_not_read(http, node, clients):
    await commit_objects(http)
    door = ShareProxy({"look": "secret"}, lambda: Endpoint(node.url))
    listening = socket.create_server(("127.0.0.1", 0))
    clients.port = listening.getsockname()[1]
    await door.open(listening, None)
    try:
        with memory_stays_below(12 * MIB):
            for _ in range(CLIENTS):
                await read_until(await clients.send(get("/invite/secret/v1/events?from=1")), b"id: ")
        assert door._runner.connections.evictions["memory"] > CLIENTS // 2
        reader = await clients.send(get("/invite/secret/v1/state?prefix=object/"))
        assert b'"next": null' in await read_until(reader, b'"next": null')
    finally:
        await door.close()


async def test_a_state_page_is_not_decoded_as_a_whole(http):
    ada = agent("ada")
    actions = [ada.act("agent.register", {"position": [0, 0]})]
    actions += [ada.act("object.create", {"object_id": f"o{n}", "data": [[]] * 4000}) for n in range(20)]
    await http.post("/v1/actions?wait=committed", encode(Actions(tuple(actions))))
    with memory_stays_below(4 * MIB):
        body = await read_patiently(http, "/v1/state?prefix=object/", {})
    assert [entry["value"]["data"] for entry in json.loads(body)["entries"]] == [[[]] * 4000] * 20


async def test_stream_stays_open_while_it_waits_for_the_budget(http, monkeypatch):
    height = await commit_objects(http, 1)
    monkeypatch.setattr(connections, "TURN_SECONDS", 0.01)
    with monkeypatch.context() as patch:
        patch.setattr(budget, "BUDGET_BYTES", 0)
        response = await http.session.get(f"{http.url}/v1/events?from=1&to={height}")
        assert await response.content.readline() == b": alive\n"
    async with response:
        assert (await response.text()).count("event: block") == height


async def test_a_client_resumes_an_evicted_stream_without_loss_or_duplicates(http, node):
    ada = agent("ada")
    await committed(http, ada.act("agent.register", {"position": [0, 0]}))
    heights = []
    async with node.client() as client, asyncio.timeout(PATIENCE):
        async for block in client.events(1, to=3):
            heights.append(block["height"])
            for connection in node.server.connections.counted - node.server.connections.replaceable.keys():
                connection.evict("memory")
            await committed(http, ada.act("agent.move", {"to": [block["height"], 0]}))
    assert heights == [1, 2, 3]
    assert evictions(node) >= 2
