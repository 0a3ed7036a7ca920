"""A gateway on loopback checks the Host header, so that a website cannot read the world by DNS rebinding."""

from __future__ import annotations

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from yarl import URL

from agentworld_core.errors import Unauthorized
from agentworld_node.api.hosts import build_host_check
from tests.unit.node.material import settings_of
from tests.unit.node.running import MemoryWorld, RunningNode

PROXY = {"X-Forwarded-For": "192.0.2.7"}


async def asked(node: RunningNode, host: str, **headers: str) -> tuple[int, str]:
    """Send a request with a Host header and return the status and text. ``PORT`` stands for the node's port."""
    named = host.replace("PORT", str(URL(node.url).port))
    request = aiohttp.request("GET", f"{node.url}/v1/head", headers={"Host": named, **headers})
    async with request as response:
        return response.status, await response.text()


OURS = ["localhost", "LOCALHOST:PORT", "localhost.:PORT", "aurora.localhost:PORT", "ip6-localhost", "aurora:PORT"]


@pytest.mark.parametrize("host", [*OURS, "127.0.0.1:9000", "[::1]:PORT", "192.0.2.1", ""])
async def test_it_answers_to_names_of_this_machine_and_to_addresses(node: RunningNode, host: str) -> None:
    assert (await asked(node, host))[0] != 403


@pytest.mark.parametrize(
    "host",
    ["evil.example:PORT", "evil.example", "localhost.evil.example:PORT", "127.0.0.1.evil.example", "a.b:c:d", "[::1"],
)
async def test_names_of_others_are_refused_with_the_remedy(node: RunningNode, host: str) -> None:
    status, says = await asked(node, host)
    assert (status, "use localhost or an IP address" in says, "spec.gateway.hosts" in says) == (403, True, True)


async def test_a_proxy_may_pass_on_its_public_name_and_a_page_cannot_pretend_to_be_one(node: RunningNode) -> None:
    for host in ("world.example.com", "world.example.com:8443"):
        assert (await asked(node, host, **PROXY))[0] != 403
    assert (await asked(node, "evil.example:PORT", **PROXY))[0] == 403


async def test_names_can_be_added(alone: MemoryWorld) -> None:
    alone.material.write_settings({"gateway": {"hosts": ["aurora.test"]}})
    (node,) = await alone.start("v0")
    assert (await asked(node, "aurora.test:PORT"))[0] != 403
    assert (await asked(node, "borealis.test:PORT"))[0] == 403


@pytest.mark.parametrize("listens_on", ["::", "0.0.0.0", "192.0.2.1", "node.example"])
async def test_what_listens_elsewhere_answers_to_every_name(listens_on: str) -> None:
    async def answer(_request: web.Request) -> web.Response:
        return web.Response()

    request = make_mocked_request("GET", "/", headers={"Host": "aurora-gateway.default.svc"})
    assert (await build_host_check(listens_on, settings_of())(request, answer)).status == 200
    for host in ("127.0.0.1", "::1", "localhost"):
        with pytest.raises(Unauthorized):
            await build_host_check(host, settings_of())(request, answer)
