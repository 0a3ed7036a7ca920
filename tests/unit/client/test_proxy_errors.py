"""The client retries the error pages of a proxy, but reports a mistyped URL soon."""

import asyncio

import pytest
from aiohttp import web

from agentworld_client.connection.transport import UNKNOWN_ROUTE_SECONDS
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import encode
from tests.unit.client.scripted import scripted
from tests.unit.node.material import make_genesis, registrations

NO_ROUTE = web.Response(status=404, text="404 page not found\n")
PAGES = [
    NO_ROUTE,
    web.Response(status=502, text="<html>Bad Gateway</html>", content_type="text/html"),
    web.Response(status=503, text="no available server\n"),
    web.Response(status=504, text="Gateway Timeout"),
    web.Response(status=521, text="error code: 521"),
    web.json_response({"error": {"code": 502, "message": "no upstream"}}, status=502),
]
WORLDS = [encode(make_genesis(("v0",)))]
BLOCK = web.Response(text='data: {"height": 1, "events": []}\n\n', content_type="text/event-stream")


async def read_blocks(client: GatewayClient) -> list[int]:
    return [block["height"] async for block in client.events(1, to=1)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.status))
async def test_reads_submissions_and_streams_are_retried(page):
    status, results = web.json_response({"node_id": "g0"}), web.json_response({"results": [{"status": "pooled"}]})
    answers = (page, page, status, page, page, results, page, page, BLOCK)
    async with scripted(*answers, worlds=WORLDS) as gateway, GatewayClient(gateway.url) as client:
        assert await client.status() == {"node_id": "g0"}
        assert await client.submit(registrations(1)[1]) == [{"status": "pooled"}]
        assert await read_blocks(client) == [1]
    assert len({body for method, _, body in gateway.requests if method == "POST"}) == 1


@pytest.mark.parametrize("read", [GatewayClient.status, read_blocks])
async def test_a_plain_404_at_a_new_address_does_not_use_up_the_patience(read):
    now = asyncio.get_running_loop().time
    async with scripted(NO_ROUTE) as gateway, GatewayClient(gateway.url, patience=300) as client:
        started_at = now()
        with pytest.raises(GatewayError, match=r"not an agentworld gateway.*check the URL"):
            await read(client)
    assert now() - started_at < 2 * UNKNOWN_ROUTE_SECONDS


async def test_a_plain_404_from_a_known_gateway_is_retried_for_the_whole_patience():
    answers = (web.json_response({}), *[NO_ROUTE] * 30, web.json_response({"node_id": "g0"}))
    async with scripted(*answers) as gateway, GatewayClient(gateway.url, patience=300) as client:
        await client.status()
        assert await client.status() == {"node_id": "g0"}


async def test_the_404_of_a_web_site_is_not_retried():
    page = web.Response(status=404, text="<html>Not Found</html>", content_type="text/html")
    async with scripted(page) as gateway, GatewayClient(gateway.url) as client:
        with pytest.raises(GatewayError, match="not an agentworld gateway"):
            await client.status()
    assert len(gateway.requests) == 1
