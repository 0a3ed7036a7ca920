"""TLS, tokens and a closed peer network in a local world of real processes."""

import asyncio
import base64
import json
import socket
import ssl
from typing import Any

import aiohttp
import pytest
from yarl import URL

from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from agentworld_core.access import ServerCertificate
from agentworld_supervisor.status import WorldState
from tests.authority import Authority
from tests.integration.worlds import SECONDS, LocalWorld, run_cli, world
from tests.waiting import until

AUDIT_TOKEN, NEXT_AUDIT_TOKEN = "first-token-of-the-auditors", "second-token-of-the-auditors"
JOIN = ("submit", "--agent", "ada", "agent.register", '{"position": [0, 0]}')
AUDITORS = {"name": "auditors", "role": "Read", "secretRef": {"name": "audit"}}


def with_tls(*tokens: dict[str, Any]) -> dict[str, Any]:
    gateway = {"tls": {"secretRef": {"name": "tls"}}, "access": {"tokens": list(tokens)}}
    return world(1, gateway=gateway)


def secret(name: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, **fields}


def tls_secret(certificate: ServerCertificate) -> dict[str, Any]:
    entries = {"tls.crt": certificate.chain, "tls.key": certificate.private_key}
    return secret("tls", data={key: base64.b64encode(text.encode()).decode() for key, text in entries.items()})


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def pids(state: WorldState) -> list[int | None]:
    return [node.pid for node in state.nodes]


async def test_tokens_and_the_certificate_change_without_a_restart_and_the_owner_needs_neither(tmp_path, monkeypatch):
    authority, team = Authority(), {"name": "team", "role": "Submit"}
    secrets = tls_secret(authority.issue()), secret("audit", stringData={"token": AUDIT_TOKEN})
    connector = aiohttp.TCPConnector(ssl=authority.client_context())
    async with (
        LocalWorld(tmp_path, with_tls(team, AUDITORS), *secrets) as local,
        aiohttp.ClientSession(connector=connector) as session,
    ):
        state = await local.up()
        url, token_file = state.gateway, local.data / "tokens" / "team"
        first = token_file.read_text().strip()

        async def statuses(*tokens: str) -> list[int]:
            responses = [await session.get(f"{url}/v1/genesis", headers=bearer(token)) for token in tokens]
            for response in responses:
                await response.read()
            return [response.status for response in responses]

        assert await statuses(first, AUDIT_TOKEN, NEXT_AUDIT_TOKEN) == [200, 200, 401]
        healthy = {row["type"] for row in state.conditions if row["status"] == "True"}
        assert healthy >= {"AccessApplied", "CertificateValid"}

        # The owner uses even the internal routes, while --gateway or a token makes the command an ordinary client.
        monkeypatch.setenv("AGENTWORLD_GATEWAY", url)
        status = await run_cli("status")
        assert str(token_file) in status.stdout
        for words in (JOIN, ("verify", "--replay"), ("dead-letters", "list", "--node", "aurora-0"), ("time",)):
            assert (await run_cli(*words)).returncode == 0, words
        (tmp_path / "ca.crt").write_text(authority.pem)
        monkeypatch.setenv("AGENTWORLD_CA_FILE", str(tmp_path / "ca.crt"))
        assert "needs a bearer token" in (await run_cli("module", "list", "--gateway", url)).stderr
        with monkeypatch.context() as patch:
            patch.setenv("AGENTWORLD_TOKEN", AUDIT_TOKEN)
            assert "the token auditors has the role Read" in (await run_cli(*JOIN)).stderr

        # Neither the web page's origin nor a client's token opens the supervisor's control endpoint.
        control = (await (await session.get(f"{url}/v1/time", headers=bearer(first))).json())["control"]
        for method, path in (("POST", "/v1/time"), ("GET", "/v1/world")):
            headers = {"Origin": url, **bearer(first)}
            async with session.request(method, control + path, json={}, headers=headers) as response:
                assert response.status == 403

        renewed = authority.issue()
        overlap = secret("audit", stringData={"token": NEXT_AUDIT_TOKEN, "previous": AUDIT_TOKEN})
        await local.apply(with_tls(team | {"generation": 2}, AUDITORS), tls_secret(renewed), overlap)
        second = token_file.read_text().strip()
        assert second != first
        assert await statuses(first, second, AUDIT_TOKEN, NEXT_AUDIT_TOKEN) == [200] * 4
        assert await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", URL(url).port)) == renewed.chain

        async with session.get(f"{url}/v1/events", headers=bearer(NEXT_AUDIT_TOKEN)) as stream:
            (local.data / "secrets" / "audit_token").unlink()
            with pytest.raises(aiohttp.ClientError):
                await asyncio.wait_for(stream.read(), SECONDS)
        assert await statuses(second, AUDIT_TOKEN, NEXT_AUDIT_TOKEN) == [200, 401, 401]
        final = await local.when(lambda state: bool(state.access_problems), "the missing token is reported")
        assert pids(final) == pids(state)

        shown = local.logs() + status.stdout + json.dumps(final.access) + (local.data / "world.json").read_text()
        internal_key = (local.data / "access" / "internal-key").read_text().strip()
        assert not [text for text in (first, second, AUDIT_TOKEN, internal_key, "PRIVATE KEY") if text in shown]


async def check_generated_certificate(local: LocalWorld, state: WorldState) -> None:
    """The certificate passes strict checks, and is issued again for a new host."""
    ca_file, port = state.access["certificate"]["caFile"], URL(state.gateway).port
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags |= ssl.VERIFY_X509_STRICT

    def is_valid_for(host: str) -> bool:
        with socket.create_connection(("127.0.0.1", port), timeout=SECONDS) as plain:
            try:
                context.wrap_socket(plain, server_hostname=host).close()
            except ssl.SSLCertVerificationError:
                return False
        return True

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AGENTWORLD_GATEWAY", state.gateway)
        assert ca_file in "".join((await run_cli("status")).stdout.split())
    assert [is_valid_for(host) for host in ("localhost", "127.0.0.1", "aurora.test")] == [True, True, False]
    async with GatewayClient(state.gateway, ca_file=ca_file) as client:
        await client.genesis()
    await local.apply(world(1, gateway={"tls": {}, "hosts": ["aurora.test"]}))
    await until(lambda: is_valid_for("aurora.test"), "the new certificate is served")


async def test_tls_is_generated_and_turned_off_and_on_without_a_restart_or_a_lost_action(tmp_path):
    authority = Authority()
    (tmp_path / "ca.crt").write_text(authority.pem)
    team = {"name": "team", "role": "Submit", "secretRef": {"name": "team"}}
    secrets = tls_secret(authority.issue()), secret("team", stringData={"token": AUDIT_TOKEN})
    plain = world(1, gateway={"access": {"tokens": [team]}})
    async with LocalWorld(tmp_path, world(1, gateway={"tls": {}})) as local:
        before = await local.up()
        await check_generated_certificate(local, before)

        await local.apply(plain, secrets[1])
        url, secure_url = before.gateway.replace("https:", "http:"), before.gateway
        acknowledged: list[str] = []
        is_done = False

        async def act() -> None:
            both = f"{url},{secure_url}"
            async with connect(both, agent="ada", token=AUDIT_TOKEN, ca_file=tmp_path / "ca.crt") as ada:
                await ada.act("agent.register", position=[0, 0])
                while not is_done:
                    acknowledged.append((await ada.act("agent.move", to=[len(acknowledged), 0])).action_id)

        async def wait_for_an_action() -> None:
            count = len(acknowledged)

            async def has_acted() -> bool:
                return load.done() or len(acknowledged) > count

            await until(has_acted, "another action is acknowledged")

        load = asyncio.create_task(act())
        try:
            await wait_for_an_action()
            await local.apply(with_tls(team), *secrets)
            state = await local.settled()
            assert (state.gateway, state.access["peers"]) == (secure_url, "Members")
            await wait_for_an_action()
            await local.apply(plain, secrets[1])
            await wait_for_an_action()
        finally:
            is_done = True
            await load
        state = await local.settled()
        assert (state.gateway, pids(state)) == (url, pids(before))
        async with GatewayClient(url, token=AUDIT_TOKEN) as client:
            assert None not in [await client.height_of_action(action_id) for action_id in acknowledged]
