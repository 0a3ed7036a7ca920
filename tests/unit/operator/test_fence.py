"""Tests of the fence, which blocks writes but allows reads once the operator may have lost leadership."""

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_operator.errors import NotLeading, WriteBlocked
from agentworld_operator.fence import fence_requests, fenced


@pytest.mark.parametrize("method", ["POST", "PATCH", "DELETE"])
async def test_fence_checks_writes_after_connecting_and_never_checks_reads(method):
    arrived, refuses = [], False

    async def answer(request: web.Request) -> web.Response:
        arrived.append(f"{request.method} {await request.text()}")
        return web.Response()

    async def connected(*_: object) -> None:
        nonlocal refuses
        refuses = True

    def check() -> None:
        if refuses:
            raise NotLeading

    app = web.Application()
    app.router.add_route("*", "/", answer)
    connecting = aiohttp.TraceConfig()
    connecting.on_connection_create_end.append(connected)
    traces = [connecting, fence_requests()]
    async with TestServer(app) as server, aiohttp.ClientSession(trace_configs=traces) as session:
        url = server.make_url("/")
        with fenced(check):
            with pytest.raises(NotLeading):
                await session.request(method, url, data="lost while it connected")
            await session.get(url)
            refuses = False
            await session.request(method, url, data="in time")
        refuses = True
        await session.request(method, url, data="of no pass")
    assert arrived == ["GET ", f"{method} in time", f"{method} of no pass"]


async def test_fence_refuses_a_websocket_even_while_writes_are_allowed():
    opened = []

    async def accept(request: web.Request) -> web.WebSocketResponse:
        opened.append(request.path)
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.close()
        return socket

    app = web.Application()
    app.router.add_get("/{name}", accept)
    async with TestServer(app) as server, aiohttp.ClientSession(trace_configs=[fence_requests()]) as session:
        with fenced(lambda: None), pytest.raises(WriteBlocked, match="WebSocket"):
            await session.ws_connect(server.make_url("/fenced"))
        await (await session.ws_connect(server.make_url("/free"))).close()
    assert opened == ["/free"]
