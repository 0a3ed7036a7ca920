"""The recipe in examples/sso works: a real oauth2-proxy signs a user in, and adds a token for a node with TLS."""

import asyncio
import base64
import contextlib
import json
import secrets
import shutil
import socket
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from yarl import URL

from agentworld_core.access import PlayerRules
from agentworld_core.player_claims import provider_agent_id
from tests.bench.processes import free_ports
from tests.bench.validators import Validators
from tests.bench.workloads import plain_actions
from tests.chart.api_server import running
from tests.integration.node.protected_node import ProtectedNode
from tests.waiting import wait_until

EXAMPLE = Path(__file__).parents[2] / "examples" / "sso"
PROGRAM = shutil.which("oauth2-proxy") or ""
CLIENT_ID = "aurora"

pytestmark = pytest.mark.skipif(
    not PROGRAM,
    reason="oauth2-proxy is not on the PATH; install version 7.15 from its releases, or from conda-forge",
)


def to_base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Provider:
    """An OpenID Connect provider that signs every visitor in as ``email``."""

    def __init__(self) -> None:
        self.url, self.email = "", "ada@example.com"
        self._key = rsa.generate_private_key(public_exponent=65537, key_size=2048)

    async def handle(self, request: web.Request) -> web.Response:
        if request.path == "/authorize":
            # The nonce serves as the code, so that the provider needs no state.
            query = {"code": request.query["nonce"], "state": request.query["state"]}
            raise web.HTTPFound(URL(request.query["redirect_uri"]).with_query(query))
        if request.path == "/token":
            id_token = self._sign_id_token(nonce=str((await request.post())["code"]))
            return web.json_response({"access_token": "a", "token_type": "Bearer", "id_token": id_token})
        if request.path == "/keys":
            modulus = to_base64url(self._key.public_key().public_numbers().n.to_bytes(256))
            return web.json_response({"keys": [{"kty": "RSA", "alg": "RS256", "n": modulus, "e": "AQAB"}]})
        paths = {"issuer": "", "authorization_endpoint": "/authorize", "token_endpoint": "/token", "jwks_uri": "/keys"}
        return web.json_response({name: self.url + path for name, path in paths.items()})

    def _sign_id_token(self, *, nonce: str) -> str:
        user = {"sub": "1", "email": self.email, "email_verified": True}
        claims = {"iss": self.url, "aud": CLIENT_ID, "exp": int(time.time()) + 3600, "nonce": nonce, **user}
        signed = ".".join(to_base64url(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
        return f"{signed}.{to_base64url(self._key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Validators]:
    with Validators(tmp_path_factory.mktemp("sso") / "world", count=1, actions=plain_actions(), tls=True) as it:
        yield it


@pytest.fixture
async def provider() -> AsyncIterator[Provider]:
    provider, app = Provider(), web.Application()
    app.router.add_route("*", "/{path:.*}", provider.handle)
    async with TestServer(app, host="127.0.0.1") as server:
        provider.url = f"http://127.0.0.1:{server.port}"
        yield provider


@pytest.fixture
async def proxy(world: Validators, provider: Provider, tmp_path: Path) -> AsyncIterator[str]:
    """The URL of a running oauth2-proxy that adds the world's token."""
    gateway = {
        "AGENTWORLD_GATEWAY": world.urls[0],
        "SSL_CERT_FILE": str(world.material.folder / "ca.crt"),
        "GATEWAY_AUTHORIZATION": f"Bearer {world.credentials.token}",
    }
    async with run_proxy(provider, EXAMPLE / "oauth2-proxy.yaml", tmp_path / "proxy.log", gateway) as url:
        yield url
    assert world.credentials.token not in (tmp_path / "proxy.log").read_text()


@contextlib.asynccontextmanager
async def run_proxy(provider: Provider, settings: Path, log: Path, variables: dict[str, str]) -> AsyncIterator[str]:
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    environment = {
        "LISTEN_ADDRESS": address,
        "OIDC_ISSUER_URL": provider.url,
        "OIDC_CLIENT_ID": CLIENT_ID,
        "OIDC_CLIENT_SECRET": secrets.token_hex(16),
        "OAUTH2_PROXY_REDIRECT_URL": f"http://{address}/oauth2/callback",
        "OAUTH2_PROXY_COOKIE_SECRET": secrets.token_hex(16),
        "OAUTH2_PROXY_COOKIE_SECURE": "false",  # no Ingress adds TLS in this test
        **variables,
    }
    command = [PROGRAM, f"--alpha-config={settings}", f"--config={EXAMPLE}/oauth2-proxy.cfg"]
    with running(command, log, environment) as process:

        def is_listening() -> bool:
            assert process.poll() is None, log.read_text()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        await asyncio.to_thread(wait_until, is_listening, "oauth2-proxy listens")
        yield f"http://{address}"


@pytest.fixture
async def browser() -> AsyncIterator[aiohttp.ClientSession]:
    cookies = aiohttp.CookieJar(unsafe=True, quote_cookie=False)  # by default, IP addresses get no cookies
    async with aiohttp.ClientSession(cookie_jar=cookies, timeout=aiohttp.ClientTimeout(total=120)) as session:
        yield session


async def status_of(browser: aiohttp.ClientSession, url: str, **options: Any) -> int:
    async with browser.get(url, **options) as response:
        return response.status


async def test_a_signed_in_user_gets_the_role_of_the_token(world, proxy, browser):
    assert await status_of(browser, f"{world.urls[0]}/v1/status", ssl=world.credentials.tls) == 401
    assert await status_of(browser, f"{proxy}/v1/status") == 401

    async with browser.get(f"{proxy}/openapi.json") as response:  # redirects to the provider and back
        assert (response.status, response.url.path) == (200, "/openapi.json"), await response.text()
    async with browser.get(f"{proxy}/v1/status", headers={"Authorization": "Bearer of-the-client"}) as response:
        assert (response.status, response.headers["Agentworld-May"]) == (200, "play")
        assert world.credentials.token not in f"{response.headers}{await response.text()}"
    assert await status_of(browser, f"{proxy}/metrics") == 403
    async with browser.ws_connect(f"{proxy}/v1/socket", origin=proxy) as actions:
        await actions.send_str("text")
        assert (await actions.receive()).data == aiohttp.WSCloseCode.UNSUPPORTED_DATA, "the gateway has answered"
    with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
        await browser.ws_connect(f"{proxy}/v1/socket", origin="http://127.0.0.1:1")

    async with browser.get(f"{proxy}/v1/events") as stream:
        await asyncio.to_thread(world.load, 1)
        await stream.content.readuntil(b"agent-0")
        assert not stream.content.at_eof(), "the event must arrive while the stream is open"


async def test_a_user_of_another_domain_is_refused(provider, proxy, browser):
    provider.email = "eve@example.org"
    assert await status_of(browser, f"{proxy}/openapi.json") == 403
    assert await status_of(browser, f"{proxy}/v1/status") == 401


async def test_a_forwarded_id_token_gives_each_user_an_agent(provider, browser, tmp_path):
    forwarding = '- claimSource: {claim: id_token, prefix: "Bearer "}'
    assert forwarding in (EXAMPLE / "README.md").read_text()
    settings = tmp_path / "proxy.yaml"
    *lines, last = (EXAMPLE / "oauth2-proxy.yaml").read_text().splitlines()
    settings.write_text("\n".join([*lines, last.partition("-")[0] + forwarding]))
    claims = {"email": "*@example.com", "email_verified": "true"}
    node = ProtectedNode(tmp_path)
    node.start()
    try:
        players = PlayerRules(issuer=provider.url, audience=CLIENT_ID, claims=claims, world_name="aurora")
        await node.apply(players=players, tls=None)
        variables = {"AGENTWORLD_GATEWAY": node.url, "OAUTH2_PROXY_COOKIE_REFRESH": "1m"}
        async with run_proxy(provider, settings, tmp_path / "proxy.log", variables) as proxy:
            assert await status_of(browser, f"{proxy}/") == 200
            async with browser.get(f"{proxy}/v1/player/world") as response:
                assert (await response.json())["agent_id"] == provider_agent_id(provider.url, "1")
    finally:
        node.end()
