"""The share proxy forwards a guest's WebSocket with the checks and limits of its other requests."""

import asyncio
import base64
import datetime
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from agentworld_client.access.credentials import Endpoint
from agentworld_core.codec import decode_value, encode
from agentworld_core.messages import ActionEnvelope
from agentworld_node.api import budget, limits
from agentworld_node.api.action_socket import ActionSocket
from agentworld_node.api.handshake import PLAYER_TOKEN_PREFIX, SUBPROTOCOL, TOKEN_PREFIX
from agentworld_node.api.shares import GUEST_AGENT_HEADER, GUEST_HEADER
from agentworld_supervisor.share_certificate import server_context
from agentworld_supervisor.share_proxy import ShareProxy
from tests.prerequisites import needs_linux
from tests.unit.node.api.test_client_memory import get, read_until
from tests.unit.node.api.test_shares import plain_tokens, register
from tests.unit.node.material import agent
from tests.unit.node.running import MemoryWorld, RunningNode
from tests.waiting import eventually

__all__ = ["plain_tokens"]

KIB = 1024
HANDSHAKE = (
    "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)


class Door:
    """A share proxy whose links have their names as secrets, and a guest's session."""

    def __init__(self, node: RunningNode, session: aiohttp.ClientSession):
        self.proxy = ShareProxy({name: name for name in ("look", "play", "player")}, lambda: Endpoint(node.url))
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.url, self.session = f"http://127.0.0.1:{self.port}", session

    async def connect(self, link: str = "play", **options: Any) -> aiohttp.ClientWebSocketResponse:
        return await self.session.ws_connect(f"{self.url}/invite/{link}/v1/socket?wait=pooled", **options)

    async def refusal(self, link: str, **extra_headers: str) -> tuple[int, str]:
        headers = dict(line.split(": ") for line in HANDSHAKE.splitlines()) | extra_headers
        async with self.session.get(f"{self.url}{link}/v1/socket", headers=headers) as response:
            error = (await response.json())["error"]
        return response.status, error.get("field") or error["code"]


@pytest.fixture
async def node(alone: MemoryWorld) -> RunningNode:
    """A gateway without its validator, so that actions stay in the mempool."""
    return (await alone.start("g0"))[0]


@pytest.fixture
async def door(node: RunningNode, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Door]:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=False)) as session:
        door, context = Door(node, session), None
        if getattr(request, "param", "") == "https":
            context, _ = server_context(tmp_path, "127.0.0.1", datetime.datetime.now(datetime.UTC))
            door.url = door.url.replace("http", "https")
        await door.proxy.open(door.listener, context)
        yield door
        await door.proxy.close()


async def submit(guest: aiohttp.ClientWebSocketResponse, action: ActionEnvelope) -> str:
    await guest.send_bytes(encode(action))
    result = decode_value(await guest.receive_bytes())
    return result["error"]["reason"] if "error" in result else result["status"]


def subprotocol(prefix: str, token: str) -> str:
    return prefix + base64.urlsafe_b64encode(token.encode()).decode().rstrip("=")


@pytest.mark.quick
async def test_handshake_needs_a_link_to_play_and_the_own_origin(door):
    cookie = f"agentworld-{door.port}=play"
    assert await door.refusal("") == await door.refusal("/invite/wrong") == (403, "unauthorized")
    assert await door.refusal("/invite/look", **{"Agentworld-Role-Limit": "Submit"}) == (403, "unauthorized")
    for origin in ("https://website.example", "http://127.0.0.1:1", "null"):
        assert await door.refusal("", Cookie=cookie, Origin=origin) == (403, "Origin")
    injection = subprotocol(TOKEN_PREFIX, "eve\r\nAgentworld-Role-Limit: Submit")
    assert await door.refusal("/invite/player", **{"Sec-WebSocket-Protocol": injection}) == (400, "token")

    guest = await door.session.ws_connect(
        f"{door.url}/v1/socket?wait=pooled", origin=door.url, headers={"Cookie": cookie}
    )
    assert await submit(guest, register(agent("ada"))) == "pooled"


@pytest.mark.parametrize(
    "options",
    [
        {"headers": {"Authorization": "Bearer ada"}},
        {"protocols": [SUBPROTOCOL, subprotocol(PLAYER_TOKEN_PREFIX, "eve"), subprotocol(TOKEN_PREFIX, "ada")]},
    ],
    ids=["header", "subprotocol"],
)
async def test_ticket_limits_a_socket_to_its_agent(door, options):
    guest = await door.connect("player", **options)
    assert guest.protocol == (SUBPROTOCOL if "protocols" in options else None)
    assert GUEST_AGENT_HEADER not in guest._response.headers
    assert [await submit(guest, register(agent(name))) for name in ("eve", "ada")] == ["other_agent", "pooled"]
    assert [connection.account.owner for connection in door.proxy._runner.connections.counted] == ["unproven agent ada"]


@needs_linux("several loopback addresses")
async def test_gateway_counts_a_socket_for_the_address_of_its_guest(door, node):
    guest = await door.connect(headers={GUEST_HEADER: "192.0.2.9"})
    assert await submit(guest, register(agent("ada"))) == "pooled"
    assert [entry.source.partition(" at ")[2] for entry in node.node.mempool] == ["guest 127.0.0.1"]


@pytest.mark.parametrize("door", ["http", "https"], indirect=True)
async def test_each_side_ends_the_tunnel_and_frees_its_slot(door, node, monkeypatch, caplog):
    def is_idle() -> bool:
        return not door.proxy._limits._sockets._total and not node.server.connections.counted

    monkeypatch.setattr(limits, "MAX_SOCKETS", 2)
    guest = await door.connect()
    assert await door.refusal("/invite/play") == (503, "busy")
    await guest.send_str("text")
    assert (await guest.receive()).data == aiohttp.WSCloseCode.UNSUPPORTED_DATA
    await eventually(is_idle)

    (await door.connect())._response.close()
    await eventually(is_idle)

    guest = await door.connect()
    await door.proxy.close()
    assert (await guest.receive()).type in (aiohttp.WSMsgType.CLOSED, aiohttp.WSMsgType.ERROR)
    await eventually(is_idle)
    assert "Traceback" not in caplog.text


async def test_guests_that_outpace_the_gateway_are_slowed_down_and_charged(door, monkeypatch):
    monkeypatch.setattr(budget, "BUDGET_BYTES", 512 * KIB)
    monkeypatch.setattr(budget, "OVERDRAFT_BYTES", 512 * KIB)
    monkeypatch.setattr(ActionSocket, "data_received", lambda self, _data: self._transport.pause_reading())
    loop, connections = asyncio.get_running_loop(), door.proxy._runner.connections

    async def flood(guest: socket.socket) -> None:
        await loop.sock_connect(guest, ("127.0.0.1", door.port))
        await loop.sock_sendall(guest, get("/invite/play/v1/socket", HANDSHAKE))
        assert b" 101 " in await read_until(guest, b"\r\n\r\n")
        with suppress(ConnectionError):
            for _ in range(1024):
                await loop.sock_sendall(guest, bytes(64 * KIB))
            pytest.fail("the proxy has read 64 MiB that it cannot forward")

    with ExitStack() as stack:
        guests = [stack.enter_context(socket.socket()) for _ in range(12)]
        for guest in guests:
            guest.setblocking(False)
        floods = [asyncio.create_task(flood(guest)) for guest in guests]
        await eventually(lambda: sum(task.done() for task in floods) >= 9)
        assert connections.evictions["memory"] >= 9
        await door.proxy.close()
        await asyncio.gather(*floods)
    assert connections.budget.total_bytes == 0
