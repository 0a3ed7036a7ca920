"""A local world accepts tickets, and the tokens of a real OpenID provider (the npm package oidc-provider)."""

import asyncio
import json
import secrets
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from agentworld_client import keys
from agentworld_client.access.credentials import Credentials
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.player_claims import provider_agent_id
from agentworld_node.players import issuer_keys
from agentworld_supervisor.ports import free_port
from agentworld_supervisor.status import WorldState
from tests.authority import Authority
from tests.integration.delays import build_environment
from tests.integration.worlds import LocalWorld, run_cli, world
from tests.js_packages import with_packages
from tests.signing_keys import IssuerKey
from tests.waiting import until


class Provider:
    """A process of the OpenID provider, with a certificate from a private CA."""

    def __init__(self, program: Path, folder: Path):
        self._program, self._settings = program, folder / "provider.json"
        self.authority, self._port, self._secret = Authority(), free_port(), secrets.token_hex(32)
        self.url = f"https://127.0.0.1:{self._port}"
        self._process: asyncio.subprocess.Process | None = None

    async def start(self, *keys: IssuerKey) -> None:
        """Start or restart the provider. It publishes these keys, and signs with the first suitable one."""
        await self.stop()
        certificate = self.authority.issue()
        settings = {"port": self._port, "secret": self._secret, "keys": [key.jwk(private=True) for key in keys]}
        self._settings.write_text(json.dumps({**settings, "cert": certificate.chain, "key": certificate.private_key}))
        self._process = await asyncio.create_subprocess_exec(
            "node", str(self._program), str(self._settings), stdout=asyncio.subprocess.PIPE
        )
        await self._process.stdout.readuntil(b"listening")

    async def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            await self._process.communicate()
            self._process = None

    async def token(self, name: str, *, audience: str = "aurora", algorithm: str = "RS256", **claims: Any) -> str:
        form = {"grant_type": "client_credentials", "resource": f"urn:{audience}"}
        form |= {"client_id": name, "client_secret": self._secret}
        headers = {"Test-Claims": json.dumps(claims), "Test-Algorithm": algorithm}
        tls = self.authority.client_context()
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"{self.url}/token", data=form, headers=headers, ssl=tls) as response,
        ):
            assert response.status == 200, await response.text()
            return (await response.json())["access_token"]


@pytest.fixture
async def provider(tmp_path: Path) -> AsyncIterator[Provider]:
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed; Node.js 26 or newer has it")
    provider = Provider(with_packages(Path(__file__).parent / "js" / "provider.js"), tmp_path)
    yield provider
    await provider.stop()


def manifests(provider: Provider, **changes: Any) -> list[dict[str, Any]]:
    players = {"issuer": provider.url, "audience": "aurora", "claims": {"groups": "players"}, **changes}
    bundle = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ca"}}
    trust = {"caBundle": {"configMapKeyRef": {"name": "ca"}}}
    return [
        world(1, gateway={"access": {"players": players}}, trust=trust),
        {**bundle, "data": {"ca.crt": provider.authority.pem}},
    ]


async def present(url: str, token: str) -> tuple[int, str]:
    """Return the HTTP status that a token gets, and its agent ID or the error's message."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"{url}/v1/player/world", headers=headers, ssl=False) as response,
    ):
        document = await response.json()
    return response.status, document["agent_id"] if response.ok else document["error"]["message"]


async def register(url: str, token: str, agent_id: str) -> str:
    agent = Agent(keys.generate(), world_id="aurora", actor_id=agent_id)
    async with GatewayClient(url, credentials=Credentials(token=token)) as client:
        (result,) = await client.submit([agent.act("agent.register", {"position": [0, 0]})], wait=True)
    return "registered" if result.get("ok") else result["error"]["reason"]


async def share(local: LocalWorld, *words: str) -> dict[str, Any]:
    result = await run_cli("share", "--data", str(local.data), "--at", f"127.0.0.1:{free_port()}", "-o", "json", *words)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def is_access_applied(state: WorldState) -> bool:
    return any((row["type"], row["status"]) == ("AccessApplied", "True") for row in state.conditions)


async def check_flawed_tokens_are_refused(url: str, provider: Provider) -> None:
    for options, problem in (
        ({"audience": "another-world"}, "its claim aud must contain aurora"),
        ({"iss": "https://login.example.com"}, f"its claim iss must be {provider.url}"),
        ({"algorithm": "HS256"}, "is not signed with one of the algorithms"),
        ({"exp": int(time.time()) - 61}, "has expired"),
    ):
        status, message = await present(url, await provider.token("ada", **options))
        assert (status, problem in message) == (401, True), message
    status, message = await present(url, await provider.token("eve"))
    assert (status, "its claim groups" in message) == (403, True), message


async def check_tickets(local: LocalWorld, url: str) -> None:
    shared = await share(local, "--player", "ada, bob")
    link, (ada, bob) = shared["shared"]["player"], shared["tickets"]
    assert ada["link"] == f"{link}#token={ada['token']}"
    assert await present(link, ada["token"]) == await present(url, ada["token"]) == (200, "ada")
    assert await present(url, "") == (401, "this request needs a bearer token")
    assert await present(link, "") == (401, "this request needs a bearer token")
    assert await register(url, bob["token"], "ada") == "other_agent"
    assert await register(url, ada["token"], "ada") == "registered"

    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {ada['token']}"}) as session:
        socket = await session.ws_connect(f"{link}/v1/socket", ssl=False)
        result = await run_cli("share", "--data", str(local.data), "--revoke=ada,adda", "--player=ada", "-ojson")
        assert await present(link, ada["token"]) == (401, "the ticket is revoked")
        assert (await socket.receive(timeout=60)).data == aiohttp.WSCloseCode.POLICY_VIOLATION
    assert "no agent has registered as adda." in result.stderr
    assert await present(link, json.loads(result.stdout)["tickets"][0]["token"]) == (200, "ada")
    assert await present(link, bob["token"]) == (200, "bob")

    renewed = await share(local, "--renew", "--player", "ada")
    assert await present(url, renewed["tickets"][0]["token"]) == (200, "ada")
    assert await present(url, ada["token"]) == (401, "the ticket is revoked, incomplete, or for another world")


async def check_listed_issuer(local: LocalWorld, provider: Provider, url: str, *, of_ada: str, of_bob: str) -> None:
    """An entry of ``issuers`` works beside an issuer that is down, and the organizer finds the accounts of the IDs."""
    listed = {"issuer": provider.url, "audience": "aurora", "idClaim": "client_id", "claims": {"sub": ["cy", "ada"]}}
    absent = f"https://127.0.0.1:{free_port()}"
    await local.apply(*manifests(provider, issuer=absent, issuers=[listed]), wait=False)
    by_subject, by_client = (provider_agent_id(provider.url, "ada", claim=claim) for claim in ("sub", "client_id"))

    async def is_accepted() -> bool:
        return await present(url, of_ada) == (200, by_client)

    await until(is_accepted, "ada is identified by her client ID")
    assert (await present(url, of_bob))[0] == 403
    await local.when(lambda state: absent in "".join(state.access_problems), "the world names the absent issuer")
    found = await run_cli("accounts", by_subject, by_client, "--data", str(local.data), "-o", "json")
    rows = [(row["agent"], row["claim"], row["account"]) for row in json.loads(found.stdout)["accounts"]]
    assert rows == [(by_subject, "sub", "ada"), (by_client, "client_id", "ada")]


async def test_tokens_of_a_provider_through_a_rollover_and_an_outage(provider, tmp_path, shorten):
    old_key, new_key, curve_key = IssuerKey("RS256"), IssuerKey("RS256"), IssuerKey("ES256")
    ada = provider_agent_id(provider.url, "ada")
    await provider.start(IssuerKey("RS256"))
    of_unknown_key = await provider.token("ada")
    await provider.start(old_key, curve_key)
    of_old_key = await provider.token("ada")
    await provider.stop()

    environment = build_environment({issuer_keys: {"MIN_FETCH_INTERVAL_MS": 200, "POLL_SECONDS": 0.1}}, shorten)
    async with LocalWorld(tmp_path, *manifests(provider), environment=environment) as local:
        # A world that has never reached its issuer admits none of its tokens, says so, and still accepts tickets.
        local.start()
        await local.when(lambda state: state.is_up, "the gateway listens")
        state = await local.when(lambda state: state.access_problems, "the world reports its issuer")
        assert "IssuerUnavailable" in state.access_problems[0]
        assert "None of its tokens is accepted" in state.access_problems[0]
        url = state.gateway
        assert (await present(url, of_old_key))[0] == 503
        await check_tickets(local, url)

        await provider.start(old_key, curve_key)
        assert await present(url, of_old_key) == (200, ada)
        await local.when(is_access_applied, "the validator has the issuer's keys too")
        assert await present(url, await provider.token("ada", algorithm="ES256")) == (200, ada)
        await check_flawed_tokens_are_refused(url, provider)
        assert await register(url, await provider.token("bob"), ada) == "other_agent"
        assert await register(url, of_old_key, ada) == "registered"

        await share(local, "--revoke", ada)
        assert await present(url, of_old_key) == (401, "the token is revoked")
        of_old_key = await provider.token("ada")

        # The first token of a new key works at once, and the old key works for as long as it is published.
        await provider.start(new_key, old_key)
        of_new_key, of_bob = await provider.token("ada"), await provider.token("bob")
        assert await present(url, of_new_key) == await present(url, of_old_key) == (200, ada)
        await provider.start(new_key)
        assert await present(url, of_unknown_key) == (
            401,
            "the token is not signed with a key that its issuer publishes",
        )
        assert (await present(url, of_old_key))[0] == 401

        # During an outage, the cached keys also verify a token that the gateway has not seen before.
        await provider.stop()
        assert (await present(url, of_unknown_key))[0] == 503
        assert await present(url, of_bob) == (200, provider_agent_id(provider.url, "bob"))
        state = await local.when(lambda state: state.access_problems, "the world reports the outage")
        assert "stay in use" in state.access_problems[0]

        # An edit of the required claims applies to tokens that were already accepted.
        await local.apply(*manifests(provider, claims={"sub": "b*"}), wait=False)

        async def is_ada_refused() -> bool:
            return (await present(url, of_new_key))[0] == 403

        await until(is_ada_refused, "ada is refused")
        assert (await present(url, of_bob))[0] == 200
        await check_listed_issuer(local, provider, url, of_ada=of_new_key, of_bob=of_bob)
        assert of_new_key not in local.logs()
