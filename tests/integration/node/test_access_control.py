"""TLS, tokens and the internal port of a node process."""

import asyncio
import contextlib
import dataclasses
import hashlib
import json
import random
import re
import socket
import ssl
import subprocess

import aiohttp
import pytest

from agentworld_client.access.credentials import internal_credentials
from agentworld_client.errors import GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_core.access import ROLE_LIMIT_HEADER, ClientRules, InternalKey, ServerCertificate
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_node.api import refusal_pacing
from agentworld_node.api.server import OPENAPI_OPERATION, OPERATIONS
from agentworld_supervisor.ports import free_port
from agentworld_util.certificates import describe_certificate
from tests import processes
from tests.integration.delays import build_environment
from tests.integration.node.cluster_of_nodes import CLI, PATIENCE, committed
from tests.integration.node.protected_node import GRANTS, INTERNAL_KEY, TOKENS, ProtectedNode, grant
from tests.unit.node.material import WORLD, now_ms, peer_id, registrations
from tests.waiting import until

pytestmark = pytest.mark.integration

TEAM, AUDITORS, PLAYERS = TOKENS["team"], TOKENS["auditors"], TOKENS["players"]

# The expected audience of each route is written out here, so that a wrong role in the route table fails the test.
AUDIENCES = {
    "everyone": r"GET (/|/page/\{name\}|/openapi\.json)",
    "agents": r"GET /v1/player/(world|agent|view|rows|events|actions/\{action_id\})",
    "readers": r"GET /v1/(actions|blobs|blocks|consensus|description|directories|events|evidence|genesis|head"
    r"|revocations|snapshot|state|status|time|timeline|writer)(/\{\w+\})?",
    "submitters": r"POST /v1/actions|GET /v1/socket",
    "monitors": r"GET /(livez|readyz|metrics)",
    "control plane": r"GET /v1/(audit|dead-letters|drafts|peers|providers/\{hash\})|POST /v1/drafts|POST /control/.*",
}
ALLOWED = None


def statuses(*values):
    return dict(zip(AUDIENCES, values, strict=True))


NO_ROLE = statuses(ALLOWED, 401, 401, 401, 403, 403)
PLAYER = statuses(ALLOWED, ALLOWED, 403, ALLOWED, 403, 403)
READER = statuses(ALLOWED, ALLOWED, ALLOWED, 403, 403, 403)
SUBMITTER = statuses(ALLOWED, ALLOWED, ALLOWED, ALLOWED, 403, 403)
REJECTED = statuses(*[401] * 6)
UNRESTRICTED = statuses(*[ALLOWED] * 6)


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    node = ProtectedNode(tmp_path_factory.mktemp("protected"))
    # The tests of every route provoke hundreds of refusals in a row, which the node would answer ever more slowly.
    node.variables = build_environment({refusal_pacing: {"REQUEST_CREDITS": 0}})
    with node:
        yield node
    log = node.log.read_text()
    assert "Traceback" not in log, log
    assert not [secret for secret in (*TOKENS.values(), INTERNAL_KEY.secret, INTERNAL_KEY.token) if secret in log]


def list_requests():
    """Yield the audience, the method and a path for every route and every method that it serves."""
    for operation in (*OPERATIONS, OPENAPI_OPERATION):
        name = f"{operation.route.method} {operation.path}"
        (audience,) = [audience for audience, pattern in AUDIENCES.items() if re.fullmatch(pattern, name)]
        path = re.sub(r"\{\w+\}", "0" * 64, operation.path) + ("?to=0" if operation.path == "/v1/events" else "")
        for method in ("GET", "HEAD") if operation.route.method == "GET" else (operation.route.method,):
            yield audience, method, path


async def assert_routes(node, base_url, expected, token="", *, tls=None, headers=None):
    """Send all requests over a shared connection, and compare the guard's answers with ``expected``."""
    headers = (headers or {}) | ({"Authorization": f"Bearer {token}"} if token else {})
    async with aiohttp.ClientSession(headers=headers) as session:
        for audience, method, path in list_requests():
            async with session.request(method, base_url + path, ssl=node.trust if tls is None else tls) as response:
                body = await response.text(errors="replace")
            refusal = response.status if response.status in (401, 403) else ALLOWED
            assert refusal == expected[audience], (method, path, body)
            assert response.status < 500, (method, path, body)
            assert response.status != 401 or response.headers["WWW-Authenticate"].startswith("Bearer")
            assert not token or token not in body


class TestEveryRoute:
    @pytest.mark.parametrize(
        ("anonymous", "without_token"),
        [
            ("None", NO_ROLE),
            ("Read", READER | {"submitters": 401}),
            ("Submit", SUBMITTER),
            ("Player", PLAYER | {"readers": 401}),
        ],
    )
    async def test_client_port(self, node, anonymous, without_token):
        await node.apply(clients=ClientRules(anonymous=anonymous, tokens=GRANTS))
        await assert_routes(node, node.url, without_token)
        await assert_routes(node, node.url, READER, AUDITORS)
        await assert_routes(node, node.url, SUBMITTER, TEAM)
        await assert_routes(node, node.url, PLAYER, PLAYERS)
        await assert_routes(node, node.url, REJECTED, "not-a-token-of-this-world")

    async def test_internal_port(self, node):
        url = node.internal_url
        await assert_routes(node, url, statuses(ALLOWED, 401, 401, 401, ALLOWED, 401), tls=False)
        await assert_routes(node, url, REJECTED, TEAM, tls=False)
        await assert_routes(node, url, UNRESTRICTED, INTERNAL_KEY.token, tls=False)
        await assert_routes(node, node.url, REJECTED, INTERNAL_KEY.token)

    async def test_tls_alone_restricts_no_route(self, node):
        await node.apply(clients=None)
        await assert_routes(node, node.url, UNRESTRICTED)

    async def test_a_role_limit_lowers_a_role_and_never_raises_one(self, node):
        for limit, expected in (("Read", READER), ("Submit", SUBMITTER), ("Player", PLAYER)):
            headers = {ROLE_LIMIT_HEADER: limit}
            await assert_routes(node, node.internal_url, expected, INTERNAL_KEY.token, tls=False, headers=headers)
        await assert_routes(node, node.url, READER, AUDITORS, headers={ROLE_LIMIT_HEADER: "Submit"})
        await assert_routes(node, node.url, PLAYER, PLAYERS, headers={ROLE_LIMIT_HEADER: "Submit"})
        for token, limit in ((AUDITORS, "Player"), (PLAYERS, "Read")):  # only the rights that both roles have remain
            await assert_routes(node, node.url, PLAYER | {"submitters": 403}, token, headers={ROLE_LIMIT_HEADER: limit})
        await assert_routes(node, node.url, NO_ROLE, headers={ROLE_LIMIT_HEADER: "Submit"})
        response, _ = await node.request("GET", f"{node.url}/v1/audit", TEAM, headers={ROLE_LIMIT_HEADER: "Internal"})
        assert response.status == 400


async def read_until(stream, text):
    """Read an event stream until it contains ``text``, and close it. Fail if it ends before."""
    async with stream, asyncio.timeout(PATIENCE):
        while text.encode() not in await stream.content.readline():
            assert not stream.content.at_eof()


class TestTokens:
    async def test_refusals_name_the_role_and_the_token(self, node):
        _, body = await node.request("GET", f"{node.url}/v1/status")
        error = json.loads(body)["error"]
        assert (error["code"], error["reason"], error["retryable"]) == ("unauthenticated", "missing_token", False)
        assert "Read or Submit" in error["message"]
        response, body = await node.request("POST", f"{node.url}/v1/actions", AUDITORS)
        assert response.headers["WWW-Authenticate"] == 'Bearer realm="agent-world", error="insufficient_scope"'
        error = json.loads(body)["error"]
        assert (error["code"], error["reason"]) == ("unauthorized", "insufficient_role")
        assert re.search("Submit.*auditors.*Read", error["message"])
        assert await node.metric('agentworld_http_denied_total{code="unauthorized"}') > 0

    @pytest.mark.parametrize(
        ("header", "status"),
        [(f"bearer  {TEAM} ", 200), (f"Basic {TEAM}", 401), (TEAM, 401), ("Bearer", 401), ("Bearer é" * 99, 401)],
        ids=["spacing", "basic", "no scheme", "empty", "not ASCII"],
    )
    async def test_forms_of_the_header(self, node, header, status):
        response, _ = await node.request("GET", f"{node.url}/v1/status", headers={"Authorization": header})
        assert response.status == status

    async def test_shared_caches_may_not_store_responses(self, node):
        async with node.client_with(TEAM) as client:
            await committed(client, registrations(1, prefix="cached")[1])
        _, body = await node.request("GET", f"{node.url}/v1/blocks/1", AUDITORS)
        journal_hash = json.loads(body)["block"]["journal_ref"]
        response, _ = await node.request("GET", f"{node.url}/v1/blobs/{journal_hash}", AUDITORS)
        assert (response.status, response.headers["Agentworld-May"]) == (200, "look")
        assert response.headers["Cache-Control"].startswith("private")

    @pytest.mark.parametrize("change", ["removed", "expired"])
    async def test_a_revocation_ends_only_the_streams_of_that_token(self, node, change):
        async with aiohttp.ClientSession() as session:
            revoked, kept = [
                await session.get(f"{node.url}/v1/events", headers={"Authorization": f"Bearer {token}"}, ssl=node.trust)
                for token in (AUDITORS, TEAM)
            ]
            assert (revoked.status, kept.status) == (200, 200)
            expiring = [grant("auditors", "Read", expires_at=now_ms() + 2000)] if change == "expired" else []
            await node.apply(clients=ClientRules(tokens=(GRANTS[0], *expiring)))
            with pytest.raises(aiohttp.ClientError):
                await asyncio.wait_for(revoked.read(), PATIENCE)
            async with node.client_with(TEAM) as client:
                await committed(client, registrations(1, prefix=change)[1])
            await read_until(kept, f"{change}0")
        assert (await node.request("GET", f"{node.url}/v1/status", AUDITORS))[0].status == 401

    async def test_a_revoked_stream_is_closed_without_a_tcp_reset(self, node):
        """A reset would also end a ``kubectl port-forward``, with all its other connections."""
        await node.apply(tls=None)
        reader, writer = await asyncio.open_connection("127.0.0.1", node.http_port)
        with contextlib.closing(writer):
            writer.write(f"GET /v1/events HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {TEAM}\r\n\r\n".encode())
            assert b"200 OK" in await reader.readline()
            await node.apply(tls=None, clients=ClientRules())
            rest = await asyncio.wait_for(reader.read(), PATIENCE)
        assert not rest.endswith(b"\r\n0\r\n\r\n"), "the response must not look complete"

    async def test_a_damaged_or_missing_file_keeps_the_last_policy(self, node):
        for damage in (lambda: node.access_file.write_text("{}"), node.access_file.unlink):
            warnings = node.log.read_text().count("ignoring the change")
            damage()
            await until(lambda before=warnings: node.log.read_text().count("ignoring the change") > before, "a warning")
            assert (await node.request("GET", f"{node.url}/v1/status"))[0].status == 401
            assert (await node.request("GET", f"{node.url}/v1/status", TEAM))[0].status == 200


async def served_fingerprint(node):
    _, writer = await asyncio.open_connection("127.0.0.1", node.http_port, ssl=node.trust)
    certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.close()
    await writer.wait_closed()
    return hashlib.sha256(certificate).hexdigest()


class TestTls:
    async def test_a_renewed_certificate_is_served_and_open_connections_stay(self, node):
        renewed = node.authority.issue(to_day=200)
        facts = describe_certificate(renewed.chain)
        async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {TEAM}"}) as session:
            stream = await session.get(f"{node.url}/v1/events", ssl=node.trust)
            await node.apply(tls=renewed)
            assert await served_fingerprint(node) == facts.fingerprint
            async with node.client_with(TEAM, patience=0) as client:
                await committed(client, registrations(1, prefix="renewed")[1])
            await read_until(stream, "renewed0")
        assert await node.metric("agentworld_tls_certificate_expiry_timestamp_seconds") == facts.not_after_ms / 1000
        assert await node.metric("agentworld_tls_certificate_valid") == 1

    async def test_plain_http_gets_an_error_even_with_a_large_body(self, node):
        url = f"http://127.0.0.1:{node.http_port}/v1/actions"
        response, body = await node.request("POST", url, TEAM, data=bytes(500_000))
        assert (response.status, json.loads(body)["error"]["code"]) == (400, "tls_required")

    async def test_turning_tls_on_ends_plain_connections(self, node):
        await node.apply(tls=None)
        plain_url = node.url
        async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {TEAM}"}) as session:
            stream = await session.get(f"{plain_url}/v1/events")
            async with session.get(f"{plain_url}/v1/status") as response:
                assert (await response.json())["node_id"] == "v0"
            await node.apply()
            async with session.get(f"{plain_url}/v1/status") as response:  # reuses the idle connection
                assert (await response.json())["error"]["code"] == "tls_required"
            with pytest.raises(aiohttp.ClientError):
                await asyncio.wait_for(stream.read(), PATIENCE)

    async def test_without_a_usable_certificate_nothing_is_served_and_an_alert_is_raised(self, node):
        await node.apply(tls=ServerCertificate(problem="Secret aurora-tls does not exist"))
        for scheme in ("http", "https"):
            with pytest.raises(aiohttp.ClientConnectionError):
                await node.request("GET", f"{scheme}://127.0.0.1:{node.http_port}/v1/status", TEAM)
        assert "agentworld_tls_certificate_valid 0.0" in (await node.get("/metrics"))[1]
        await until(lambda: re.search("certificate_invalid.*aurora-tls", node.log.read_text()), "the alert")

    async def test_an_expiring_certificate_raises_an_alert(self, node):
        await node.apply(tls=node.authority.issue(from_day=-85, to_day=5))
        assert await node.metric("agentworld_tls_certificate_expiring") == 1
        await until(lambda: "certificate_expiring" in node.log.read_text(), "the alert")

    async def test_a_certificate_that_fails_to_load_does_not_delay_a_revocation(self, node):
        previous = await served_fingerprint(node)
        mismatched = dataclasses.replace(node.authority.issue(), private_key=node.policy.tls.private_key)
        await node.apply(tls=mismatched, clients=ClientRules())
        assert await served_fingerprint(node) == previous
        assert (await node.request("GET", f"{node.url}/v1/status", TEAM))[0].status == 401

    async def test_large_requests_and_responses_arrive_whole(self, node):
        _, actions = registrations(600, prefix="bulk")
        async with node.client_with(TEAM) as client:
            heights = {receipt["height"] for receipt in await committed(client, actions)}
            blocks = await client.blocks(min(heights), limit=256)
        stored = {action.action_id for block in blocks for action in block.batch.actions}
        assert stored >= {action.action_id for action in actions}

    async def test_garbage_and_truncated_handshakes_leave_the_node_serving(self, node):
        outgoing, generator = ssl.MemoryBIO(), random.Random(1)
        with pytest.raises(ssl.SSLWantReadError):
            node.trust.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
        hello = outgoing.read()
        for port in (node.http_port, node.internal_port):
            for _ in range(100):
                with socket.create_connection(("127.0.0.1", port)) as connection:
                    connection.sendall(hello[: generator.randrange(len(hello) + 50)] + generator.randbytes(64))
        assert (await node.request("GET", f"{node.url}/v1/status", TEAM))[0].status == 200


class TestInternalPort:
    async def test_the_client_checks_the_key_and_the_identity(self, node):
        async def fetch_status(key, *names):
            credentials = internal_credentials(key, frozenset(map(peer_id, names)))
            async with GatewayClient(node.internal_url, patience=0, credentials=credentials) as client:
                return await client.status()

        assert (await fetch_status(INTERNAL_KEY, "v0", "v1"))["node_id"] == "v0"
        denied = await node.metric('agentworld_http_denied_total{code="unauthenticated"}')
        for arguments in ((INTERNAL_KEY, "v1"), (InternalKey("00" * 32),)):
            with pytest.raises(GatewayUnreachable):
                await fetch_status(*arguments)
        # The other world's token was never sent.
        assert await node.metric('agentworld_http_denied_total{code="unauthenticated"}') == denied

    async def test_a_replaced_key_takes_effect_without_a_restart(self, node):
        await node.apply(internal_key="77" * 32)
        response, _ = await node.request("GET", f"{node.internal_url}/v1/audit", INTERNAL_KEY.token, tls=False)
        assert response.status == 401


async def test_an_observer_with_an_access_file_is_guarded(node):
    client_port, internal_port = free_port(), free_port()
    origin = ("--world", WORLD, "--genesis-hash", genesis_hash(node.material.genesis))
    ports = ("--peer", f"127.0.0.1:{node.p2p_port}", "--port", str(client_port), "--internal-port", str(internal_port))
    observer = await processes.create_subprocess_exec(
        *CLI, "observe", *origin, *ports, "--access-file", node.access_file, stdout=subprocess.DEVNULL
    )
    try:
        credentials, url = internal_credentials(INTERNAL_KEY), f"https://127.0.0.1:{internal_port}"
        async with GatewayClient(url, credentials=credentials, patience=PATIENCE) as client:
            assert await client.genesis() == node.material.genesis
        await assert_routes(node, f"https://127.0.0.1:{client_port}", NO_ROLE)
    finally:
        observer.terminate()
        await observer.wait()


async def test_the_rate_limit_counts_per_token_and_not_per_value_or_address(tmp_path):
    with ProtectedNode(tmp_path, rate_limit_per_second=1, rate_limit_burst=100) as node:
        rotated, other = "team-rotated-0123456789abcdef", "other-0123456789abcdef0123456"
        tokens = (*GRANTS, grant("team", "Submit", rotated), grant("other", "Submit", other))
        await node.apply(clients=ClientRules(tokens=tokens))
        await until(node.is_ready, "the node is ready")
        refusals = {}
        for name, token in (("first", TEAM), ("rotated", rotated), ("other", other)):
            async with node.client_with(token, patience=0) as client:
                results = await client.submit(registrations(90, prefix=name)[1])
            refusals[name] = {result["error"]["code"] for result in results if "error" in result}
        assert refusals == {"first": set(), "rotated": {"rate_limited"}, "other": set()}


@pytest.mark.parametrize("content", [None, "[]", '{"internalKey": "secret-but-malformed"}'])
def test_a_node_does_not_start_without_a_valid_access_file(tmp_path, content):
    node = ProtectedNode(tmp_path)
    node.access_file.unlink()
    if content is not None:
        node.access_file.write_text(content)
    result = processes.run(node.command())
    assert result.returncode == 1
    assert "--access-file" in result.stderr
    assert "Traceback" not in result.stderr
    assert "secret-but-malformed" not in result.stderr
