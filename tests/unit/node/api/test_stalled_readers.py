"""``StalledReaderMonitor`` closes connections whose client reads nothing, and leaves slow clients connected."""

import asyncio
import datetime
import socket

import pytest
import uvloop
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from yarl import URL

from agentworld_node.api import limits
from agentworld_node.api.limits import StalledReaderMonitor, while_serving
from agentworld_supervisor.share_certificate import server_context
from tests.unit.node.running import PATIENCE
from tests.waiting import eventually


async def connect(url: URL) -> socket.socket:
    """Return a socket with a small receive buffer that has sent a request and has not read the response."""
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    client.setblocking(False)
    loop = asyncio.get_running_loop()
    await loop.sock_connect(client, (url.host, url.port))
    await loop.sock_sendall(client, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    return client


async def test_stalled_reader_is_disconnected_and_a_slow_reader_is_not():
    open_: set[str | None] = set()

    async def much(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        open_.add(name := "slow" if not open_ else "never")
        try:
            await response.write(bytes(64 * 2**20))
        finally:
            open_.remove(name)
        return response

    app = web.Application()
    watched = StalledReaderMonitor()
    app.on_response_prepare.append(watched.track)
    app.cleanup_ctx.append(while_serving(watched.watch))
    app.router.add_get("/", much)
    async with TestServer(app) as server:
        slow = await connect(server.make_url("/"))
        async with asyncio.timeout(limits.STALL_TIMEOUT_SECONDS + PATIENCE):
            await eventually(lambda: open_ == {"slow"})
            never = await connect(server.make_url("/"))
            await eventually(lambda: "never" in open_)
            while "never" in open_:
                assert await asyncio.get_running_loop().sock_recv(slow, 32_768)
                await asyncio.sleep(0.5)
        slow.close()
        never.close()
        assert open_ == {"slow"}


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_closed_connection_is_no_longer_tracked(run, has_tls, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "STALL_POLL_SECONDS", 0.01)
    context = server_context(tmp_path, "127.0.0.1", datetime.datetime.now(datetime.UTC))[0] if has_tls else None

    async def watch_one_go() -> None:
        app, watched = web.Application(), StalledReaderMonitor()
        app.on_response_prepare.append(watched.track)
        server = TestServer(app)
        await server.start_server(ssl=context)
        async with TestClient(server) as client:
            await client.get("/", ssl=False)
            assert watched._progress
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(watched.watch())
            await eventually(lambda: not watched._progress)
            watching.cancel()

    run(watch_one_go())
