"""A gateway on loopback checks the Host header, so that a website cannot read the world by DNS rebinding."""

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from yarl import URL

from agentworld_core.errors import Unauthorized
from agentworld_node.api.hosts import build_host_check
from tests.unit.node.material import settings_of
from tests.unit.node.running import RunningNode

PROXY = {"X-Forwarded-For": "192.0.2.7"}


async def request_with_host(node: RunningNode, host: str, **headers: str) -> tuple[int, str]:
    """Send a request with a Host header and return the status and text. ``PORT`` stands for the node's port."""
    named = host.replace("PORT", str(URL(node.url).port))
    request = aiohttp.request("GET", f"{node.url}/v1/head", headers={"Host": named, **headers})
    async with request as response:
        return response.status, await response.text()


async def test_local_names_and_ip_addresses_are_allowed(node):
    names = "localhost", "LOCALHOST:PORT", "localhost.:PORT", "aurora.localhost:PORT", "ip6-localhost", "aurora:PORT"
    for host in (*names, "127.0.0.1:9000", "[::1]:PORT", "192.0.2.1", ""):
        assert (await request_with_host(node, host))[0] != 403, host


async def test_foreign_host_name_is_refused_with_a_remedy(node):
    disguised = "localhost.evil.example:PORT", "127.0.0.1.evil.example"
    for host in ("evil.example:PORT", "evil.example", *disguised, "a.b:c:d", "[::1"):
        status, says = await request_with_host(node, host)
        assert (status, "localhost" in says, "spec.gateway.hosts" in says) == (403, True, True), host


async def test_proxy_may_forward_its_public_name_but_not_with_the_node_port(node):
    for host in ("world.example.com", "world.example.com:8443"):
        assert (await request_with_host(node, host, **PROXY))[0] != 403
    assert (await request_with_host(node, "evil.example:PORT", **PROXY))[0] == 403


async def test_configured_host_names_are_allowed(alone):
    alone.material.write_settings({"gateway": {"hosts": ["aurora.test"]}})
    (node,) = await alone.start("v0")
    assert (await request_with_host(node, "aurora.test:PORT"))[0] != 403
    assert (await request_with_host(node, "borealis.test:PORT"))[0] == 403


@pytest.mark.parametrize("listens_on", ["::", "0.0.0.0", "192.0.2.1", "node.example"])
async def test_host_is_checked_only_when_listening_on_loopback(listens_on):
    async def answer(_request: web.Request) -> web.Response:
        return web.Response()

    request = make_mocked_request("GET", "/", headers={"Host": "aurora-gateway.default.svc"})
    assert (await build_host_check(listens_on, settings_of())(request, answer)).status == 200
    for host in ("127.0.0.1", "::1", "localhost"):
        with pytest.raises(Unauthorized):
            await build_host_check(host, settings_of())(request, answer)
