"""Clients and the web UI of local worlds that follow each other at one address."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_core.access import ROLE_LIMIT_HEADER
from agentworld_supervisor.ports import free_port
from tests.browser import Chromium, page
from tests.integration.test_typescript_access import run as run_typescript
from tests.integration.worlds import SECONDS, LocalWorld, agents, registrations, run_cli, world
from tests.prerequisites import needs_nodejs
from tests.unit.client.scripted import scripted
from tests.waiting import until

PROMPT = "#sign-in-dialog:modal"


def create_world(folder: Path, **spec) -> LocalWorld:
    folder.mkdir()
    return LocalWorld(folder, world(1, **spec))


@needs_nodejs
async def test_clients_find_the_token_through_a_start_a_rotation_and_a_new_world(tmp_path):
    port = free_port()
    url, secure_url = f"http://localhost:{port}", f"https://localhost:{port}"
    print_world = "print((await get('%s/v1/status')).world_id);"
    async with (
        create_world(tmp_path / "first") as first,
        create_world(tmp_path / "second", gateway={"tls": {}}) as second,
        GatewayClient(f"{url},{secure_url}", patience=SECONDS) as client,
    ):
        early = asyncio.create_task(client.status())
        await first.up("--port", str(port))
        genesis = (await early)["genesis_hash"]
        await client.submit(registrations(agents(1)), wait=True)
        assert await run_typescript(print_world % url) == ["aurora"]
        await check_refusals(url, first.token_file)

        old_token, rotated = first.token, {"name": "default", "role": "Submit", "generation": 2}
        await first.apply(world(1, gateway={"access": {"tokens": [rotated]}}), wait=False)

        async def has_rotated() -> bool:
            await client.status()
            return first.token != old_token

        await until(has_rotated, "the token is rotated")
        await client.status()

        await first.kill()
        async with scripted(aiohttp.web.json_response({}), port=port) as successor:
            await client._transport.request_once(url, "GET", "/v1/status")
            await run_typescript(print_world.replace(".world_id", "") % url)
        assert successor.authorizations == [None, None]

        await second.up("--port", str(port))
        assert (await client.status())["genesis_hash"] != genesis
        assert await run_typescript(print_world % secure_url) == ["aurora"]


async def check_refusals(url: str, token_file: Path) -> None:
    wrong = "wrong-0123456789abcdef"
    async with GatewayClient(url, token="") as client:
        with pytest.raises(GatewayError) as refusal:
            await client.status()
    assert str(token_file) in str(refusal.value)
    assert str(token_file) in (await run_cli("inspect", "block", "1", "--gateway", f"{url}/#token={wrong}")).stderr
    for token in ("", wrong):
        (message,) = await run_typescript(f"print(await failure(get('{url}/v1/status', {{ token: '{token}' }})));")
        assert str(token_file) in message
    async with aiohttp.ClientSession() as session:
        for headers in ({ROLE_LIMIT_HEADER: "Read"}, {"X-Forwarded-For": "192.0.2.1"}):
            async with session.get(f"{url}/v1/status", headers=headers) as response:
                assert (response.status, str(token_file.parent) in await response.text()) == (401, False)


class PortForward:
    """Forwards one address to a world that can be replaced, and records what each world receives."""

    def __init__(self, target: LocalWorld):
        self.url = ""
        self.received: dict[LocalWorld, bytes] = {}
        self._target = target
        self._writers: list[asyncio.StreamWriter] = []

    def switch(self, target: LocalWorld) -> None:
        self._target = target
        while self._writers:
            self._writers.pop().transport.abort()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[PortForward]:
        async with await asyncio.start_server(self._relay, "127.0.0.1", 0) as server:
            self.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            try:
                yield self
            finally:
                self.switch(self._target)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        target = self._target
        self._writers.append(writer)
        upstream_reader, upstream = await asyncio.open_connection("127.0.0.1", target.port())

        async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with contextlib.closing(sink), contextlib.suppress(ConnectionError):
                while data := await source.read(65536):
                    if sink is upstream:
                        self.received[target] = self.received.get(target, b"") + data
                    sink.write(data)

        await asyncio.gather(copy(reader, upstream), copy(upstream_reader, writer))


async def test_the_page_sends_a_token_only_to_the_world_that_it_was_given_for(tmp_path):
    async with create_world(tmp_path / "first") as first, create_world(tmp_path / "second") as second:
        await asyncio.gather(first.up(), second.up())
        for local, name in ((first, "ada"), (second, "bob")):
            async with local.client() as client:
                await client.submit(registrations(agents(1, prefix=name)), wait=True)
        async with PortForward(first).running() as forward, page(tmp_path, Chromium) as seen:
            await seen.open(f"{forward.url}/#token={first.token}")
            await seen.shows("#agents", "ada")
            await until(lambda: asyncio.sleep(0, b"/v1/events" in forward.received[first]), "the page follows")

            forward.switch(second)
            await seen.shows(PROMPT, str(second.token_file))

            # The page that asks for a token has no connection, and does not notice the next world.
            forward.switch(first)
            await seen.open(f"{forward.url}/#token={first.token}")
            await seen.shows("#agents", "ada")

            await seen.open("about:blank")
            forward.switch(second)
            await seen.open(f"{forward.url}/")
            await seen.shows(PROMPT, str(second.token_file))
            await seen.open(f"{forward.url}/#token={second.token}")
            await seen.shows("#agents", "bob")

            await seen.open("about:blank")
            forward.switch(first)
            await seen.open(f"{forward.url}/")
            await seen.shows("#agents", "ada")
        assert first.token.encode() not in forward.received[second]
        assert second.token.encode() not in forward.received[first]
