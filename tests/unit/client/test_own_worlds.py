"""Python and TypeScript send the default token of a local world to its nodes, and to no other server."""

import asyncio
import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_client.access.credential_lookup import CredentialLookup
from agentworld_client.access.own_worlds import CA_FILE, DEFAULT_TOKEN_FILE, PORTS_DIR, record_port
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import Unauthenticated
from agentworld_util.certificates import create_server_context
from agentworld_util.files import user_data_dir
from tests.authority import Authority
from tests.js_packages import ROOT
from tests.prerequisites import needs_nodejs
from tests.unit.client.scripted import scripted

pytestmark = [pytest.mark.quick, pytest.mark.real_time]

OWN, NEXT, GIVEN = "own-0123456789abcdef", "next-0123456789abcdef", "given-0123456789abcdef"
OK = web.json_response({"status": "fine"})
MISSING = web.json_response({"error": Unauthenticated("no token", reason="missing_token").as_dict()}, status=401)


@pytest.fixture(autouse=True)
def data_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))


async def ask_in_python(url: str, token: str | None = None) -> None:
    async with GatewayClient(url, patience=0, token=token) as client:
        await client._transport.request("GET", "/v1/status")


async def ask_in_typescript(url: str, token: str | None = None) -> None:
    program = f"""import {{ get }} from "{(ROOT / "clients/typescript/agentworld.js").as_uri()}";
    await get("{url}/v1/status", {json.dumps({} if token is None else {"token": token})});"""
    process = await asyncio.create_subprocess_exec("node", "--input-type=module", "--eval", program)
    assert await asyncio.wait_for(process.wait(), 200) == 0


@pytest.fixture(params=[ask_in_python, pytest.param(ask_in_typescript, marks=[needs_nodejs, pytest.mark.slow])])
def ask(request):
    return request.param


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


@contextlib.contextmanager
def listening(url: str, folder: Path, token: str = OWN) -> Iterator[Path]:
    file = folder / DEFAULT_TOKEN_FILE
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"{token}\n")
    with record_port(port_of(url), folder):
        yield file


async def test_only_the_world_that_has_the_port_gets_its_token(ask, tmp_path):
    async with scripted(OK) as gateway:
        with listening(gateway.url, tmp_path / "first"):
            await ask(gateway.url)
            await ask(f"{gateway.url}/another-world")
            pipe = user_data_dir() / PORTS_DIR / str(port_of(gateway.url))
            record = pipe.with_suffix(".json").read_text()
        # A killed node leaves both files behind.
        os.mkfifo(pipe)
        pipe.with_suffix(".json").write_text(record)
        await ask(gateway.url)
        with listening(gateway.url, tmp_path / "second", NEXT) as file:
            await ask(gateway.url)
            file.unlink()
            await ask(gateway.url)
    assert gateway.authorizations == [f"Bearer {OWN}", None, None, f"Bearer {NEXT}", None]
    assert list(pipe.parent.iterdir()) == []


async def test_a_given_token_or_none_takes_precedence(ask, tmp_path, monkeypatch):
    async with scripted(OK) as gateway:
        with listening(gateway.url, tmp_path):
            await ask(gateway.url, "")
            monkeypatch.setenv("AGENTWORLD_TOKEN", GIVEN)
            monkeypatch.setenv("AGENTWORLD_GATEWAY", gateway.url)
            await ask(gateway.url)
            monkeypatch.setenv("AGENTWORLD_GATEWAY", "http://127.0.0.1:1")
            await ask(gateway.url)
    assert gateway.authorizations == [None, f"Bearer {GIVEN}", f"Bearer {OWN}"]


async def test_a_request_that_meets_a_starting_world_is_repeated_with_its_token(ask, tmp_path):
    with contextlib.ExitStack() as stack:

        async def start(_request: web.Request) -> web.Response:
            stack.enter_context(listening(gateway.url, tmp_path))
            return web.Response(status=401, body=MISSING.body, content_type="application/json")

        async with scripted(start, OK) as gateway:
            await ask(gateway.url.replace("127.0.0.1", "localhost"))
    assert gateway.authorizations == [None, f"Bearer {OWN}"]


async def test_a_handshake_that_meets_a_starting_world_is_repeated_with_its_ca(ask, tmp_path):
    authority, authorizations, app = Authority(), [], web.Application()
    (tmp_path / CA_FILE).parent.mkdir()
    (tmp_path / CA_FILE).write_text(authority.pem)

    async def answer(request: web.Request) -> web.Response:
        authorizations.append(request.headers.get("Authorization"))
        return web.json_response({})

    def start(*_arguments: object) -> None:
        context.sni_callback = None
        stack.enter_context(listening(url, tmp_path))

    app.router.add_get("/v1/status", answer)
    context = create_server_context(authority.issue())
    context.sni_callback = start
    async with contextlib.AsyncExitStack() as stack:
        server = TestServer(app)
        await server.start_server(ssl=context)
        stack.push_async_callback(server.close)
        await ask(url := f"https://localhost:{server.port}")
    assert authorizations == [f"Bearer {OWN}"]


async def test_the_token_for_localhost_goes_to_the_address_of_the_nodes(ask, tmp_path):
    hosts = []

    async def note_host(request: web.Request) -> web.Response:
        hosts.append(request.host)
        return web.json_response({})

    async with scripted(note_host) as gateway:
        with listening(gateway.url, tmp_path):
            await ask(gateway.url.replace("127.0.0.1", "localhost"))
    assert (hosts, gateway.authorizations) == ([gateway.url.removeprefix("http://")], [f"Bearer {OWN}"])


@pytest.mark.parametrize("host", ["[::1]", "127.0.0.2", "127.0.0.1.example", "ada:secret@127.0.0.1"])
def test_no_other_host_and_no_address_with_a_password_gets_the_token(host, tmp_path):
    url = f"http://{host}:4321"
    with listening(url, tmp_path):
        assert [(each.url, each.credentials.token) for each in CredentialLookup([url]).resolve(url)] == [(url, "")]


def test_a_system_without_named_pipes_finds_no_world(tmp_path, monkeypatch):
    url = "http://127.0.0.1:4321"
    with listening(url, tmp_path):
        monkeypatch.delattr(os, "mkfifo")
        assert next(CredentialLookup([url]).resolve(url)).credentials.token == ""
