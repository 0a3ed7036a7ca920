"""The load generator of the benchmarks, against an aiohttp server on loopback."""

import asyncio
import dataclasses

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.bench.generator import Connection, Generator, Target, build_frame, opened

BODIES = [b"a", b"b" * 125, b"c" * 126, b"d" * 40_000, b"e"]


async def echo_request(request: web.Request) -> web.Response:
    assert request.headers["Authorization"] == "Bearer secret"
    body = await request.read()
    if body == b"stall":
        await asyncio.sleep(0.05)
    return web.Response(body=body * 2)


async def echo_messages(request: web.Request) -> web.WebSocketResponse:
    socket = web.WebSocketResponse(autoping=False)
    await socket.prepare(request)
    async for message in socket:
        if message.data == b"close":
            await socket.close(code=1013)
        else:
            await socket.ping(b"there?")
            assert (await socket.receive()).data == b"there?"
            await socket.send_bytes(message.data * 2)
    return socket


@pytest.fixture
async def target():
    app = web.Application()
    app.add_routes([web.post("/", echo_request), web.get("/socket", echo_messages)])
    async with TestServer(app, host="127.0.0.1") as server:
        yield Target(url=f"http://127.0.0.1:{server.port}", token="secret")


async def send(target: Target, bodies: list[bytes], **options) -> Generator:
    messages = [
        build_frame(body) if target.socket_path else target.build_request("POST", "/", {}, body) for body in bodies
    ]
    generator = Generator({target: messages}, **options)
    async with opened(generator.connections):
        await generator.run()
    return generator


@pytest.mark.parametrize("interval", [None, 0.001])
@pytest.mark.parametrize("connections", [2, 8])
@pytest.mark.parametrize("socket_path", ["", "/socket"])
async def test_every_message_is_sent_once_and_answered(target, socket_path, connections, interval):
    target = dataclasses.replace(target, socket_path=socket_path)
    generator = await send(target, BODIES, connections=connections, interval=interval)
    assert sorted(generator.answers) == [body * 2 for body in BODIES]
    assert len(generator.latencies) == len(BODIES)


async def test_latency_includes_the_wait_for_a_free_connection(target):
    generator = await send(target, [b"stall", b"next"], connections=1, interval=0.001)
    assert generator.latencies[1] == pytest.approx(generator.seconds - 0.001, abs=1e-6)


@pytest.mark.parametrize("interval", [None, 0.001])
async def test_a_closed_socket_fails_the_run_with_its_code(target, interval):
    target = dataclasses.replace(target, socket_path="/socket")
    with pytest.raises(ConnectionError, match="close code 1013"):
        await send(target, [b"a", b"close", b"b"], connections=1, interval=interval)


async def test_a_refused_handshake_fails_the_run_with_its_status(target):
    with pytest.raises(ConnectionError, match="404"):
        await send(dataclasses.replace(target, socket_path="/missing"), BODIES, connections=1)


async def test_answers_may_arrive_in_any_pieces():
    answers = []
    connection = Connection(Target(url="", socket_path="/"), lambda _, answer: answers.append(answer))
    for byte in b"HTTP/1.1 101 Switching Protocols\r\n\r\n\x82\x7e\x01\x00" + bytes(256):
        connection.data_received(bytes([byte]))
    connection.data_received(b"\x82\x01a\x81\x01b\x82")
    assert answers == [bytes(256), b"a", b"b"]
