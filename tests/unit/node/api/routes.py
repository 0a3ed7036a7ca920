"""Submit actions over either route with the same calls, to a protected node in this process."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import aiohttp

from agentworld_client.access.credentials import Credentials
from agentworld_control.tickets import TicketKey
from agentworld_core.access import AccessPolicy, ClientRules, PlayerRules
from agentworld_core.codec import decode_value, encode
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_node.access_file import AccessFile
from agentworld_node.node import Node
from agentworld_node.time_control import TIME_FILE, TimeState, encode_time_state
from agentworld_supervisor.ports import free_port
from agentworld_util.files import write_atomically
from tests.integration.node.protected_node import GRANTS, INTERNAL_KEY, TOKENS
from tests.unit.client.governing import assign_key
from tests.unit.node.material import WORLD, identity, now_ms
from tests.unit.node.running import PATIENCE, MemoryWorld, RunningNode

ROUTES = ("http", "socket")
TEAM, AUDITORS, PLAYERS = TOKENS["team"], TOKENS["auditors"], TOKENS["players"]
TICKET_KEY = TicketKey.generate()
WITH_TICKETS = PlayerRules(world_name=WORLD, ticket_key=TICKET_KEY.public_key)
HANDSHAKE = (
    b"GET /v1/socket HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


def masked_frame(payload: bytes, *, first: int = 0x82) -> bytes:
    """Return a frame of a client, by default a whole binary message."""
    size, mask = len(payload), b"mask"
    length = bytes([0x80 | size]) if size < 126 else b"\xff" + size.to_bytes(8)
    return bytes([first]) + length + mask + bytes(byte ^ mask[index % 4] for index, byte in enumerate(payload))


def ticket(agent_id: str, *, issued_at_ms: int | None = None) -> str:
    return TICKET_KEY.issue(WORLD, agent_id, now_ms=now_ms() if issued_at_ms is None else issued_at_ms)


def outcomes(results: list[dict[str, Any]]) -> list[str]:
    """Return the code of each error, or else the status."""
    return [result["error"]["code"] if "error" in result else result["status"] for result in results]


class TurnedAway(Exception):
    """The node has refused a request or a handshake with this HTTP status, or closed a socket with this code."""

    def __init__(self, code: int):
        super().__init__(code)
        self.code = code


class HttpRoute:
    """Sends the actions of one call as one request."""

    def __init__(self, session: aiohttp.ClientSession, url: str, options: dict[str, Any]):
        self._session, self._url, self._options = session, url, options

    async def ask(self, *actions: ActionEnvelope) -> list[dict[str, Any]]:
        body = aiohttp.BytesPayload(
            encode(actions[0] if len(actions) == 1 else Actions(actions)), content_type="application/cbor"
        )
        try:
            async with self._session.post(f"{self._url}/v1/actions", data=body, **self._options) as response:
                answer = await response.json()
        except aiohttp.ClientConnectionError:
            raise TurnedAway(0) from None
        error = answer.get("error", {})
        if error.get("code") in ("unauthenticated", "unauthorized", "tls_required") and not _is_about_action(error):
            raise TurnedAway(response.status)
        return answer.get("results") or [answer] * len(actions)


def _is_about_action(error: dict[str, Any]) -> bool:
    return error.get("field") in ("agent", "action_kind")


class SocketRoute:
    """Sends each action as a message without waiting, and returns the results in the order of the actions."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse):
        self.socket = socket

    async def ask(self, *actions: ActionEnvelope) -> list[dict[str, Any]]:
        await self.send(*actions)
        results: dict[str, list[dict[str, Any]]] = {}
        for _ in actions:
            result = await self.receive()
            results.setdefault(result["action_id"], []).append(result)
        return [results[action.action_id].pop(0) for action in actions]

    async def send(self, *actions: ActionEnvelope) -> None:
        for action in actions:
            await self.socket.send_bytes(encode(action))

    async def receive(self) -> Any:
        message = await self.socket.receive(timeout=10 * PATIENCE)
        if message.type is not aiohttp.WSMsgType.BINARY:
            raise TurnedAway(self.socket.close_code or 0)
        return decode_value(message.data)


class Gate:
    """The only validator ``v0`` of a world, or its gateway ``g0`` alone, which commits nothing."""

    running: RunningNode
    node: Node

    def __init__(self, world: MemoryWorld, route: str, stack: AsyncExitStack):
        self.world, self.route, self._stack = world, route, stack
        self._folder = world.material.folder
        self._policy = AccessPolicy(internal_key=INTERNAL_KEY.secret, clients=ClientRules(tokens=GRANTS))

    async def start(self, name: str = "v0", *, players: PlayerRules | None = None, **changes: Any) -> None:
        self.world.material.write_settings({})
        (self._folder / TIME_FILE).write_bytes(encode_time_state(TimeState()))
        self._policy = dataclasses.replace(self._policy, players=players)
        (self._folder / "access.json").write_text(self._policy.to_json())
        self._access = AccessFile(self._folder / "access.json", internal_port=free_port(), identity=identity(name))
        network = self.world.network(name)
        self.node = Node(self.world.material.config(name, **changes), network=network, access_file=self._access)
        self.running = self.world.nodes[name] = RunningNode(self.node, network)
        await self.running.listening()

    def apply(self, **changes: Any) -> None:
        """Change the access policy, with immediate effect."""
        self._policy = dataclasses.replace(self._policy, **changes)
        write_atomically(self._folder / "access.json", self._policy.to_json().encode())
        self._access.reload()

    def set_paused(self, paused: bool) -> None:
        write_atomically(self._folder / TIME_FILE, encode_time_state(TimeState(paused=paused)))
        self.node.time_control.reload()

    async def ban(self, agent_id: str) -> None:
        async with self.running.client(credentials=Credentials(token=TEAM)) as client:
            await assign_key(client, agent_id, None)

    def has(self, action: ActionEnvelope) -> bool:
        """Return whether an action is pending or committed."""
        return action.action_id in self.node.mempool or self.node.ledger.receipt(action.action_id) is not None

    def stall_intake(self) -> asyncio.Event:
        """Keep submitted actions in the gateway's queue until the returned event is set."""
        gateway, go_on = self.node.gateway, asyncio.Event()
        verify = gateway.clients._verify_submitted
        self.stalled_rounds = 0

        async def verify_later(actions: Any) -> Any:
            self.stalled_rounds += 1
            await go_on.wait()
            return await verify(actions)

        gateway.clients._verify_submitted = verify_later
        return go_on

    async def open(
        self, token: str = TEAM, *, headers: dict[str, str] | None = None, tls: Any = None, **query: Any
    ) -> HttpRoute | SocketRoute:
        """Return a client with a connection of its own. By default, it waits for commits."""
        session = await self._stack.enter_async_context(aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()))
        url = self.running.url.replace("http", "https") if tls else self.running.url
        headers = (headers or {}) | ({"Authorization": f"Bearer {token}"} if token else {})
        options = {"headers": headers, "params": {"wait": "committed"} | query, "ssl": tls or True}
        if self.route == "http":
            return HttpRoute(session, url, options)
        try:
            return SocketRoute(await self._stack.enter_async_context(session.ws_connect(f"{url}/v1/socket", **options)))
        except aiohttp.WSServerHandshakeError as error:
            raise TurnedAway(error.status) from None

    async def ask(self, *actions: ActionEnvelope, token: str = TEAM, **options: Any) -> list[dict[str, Any]]:
        """Submit actions over a new connection."""
        return await (await self.open(token, **options)).ask(*actions)


async def ask_over(route: str, running: RunningNode, action: ActionEnvelope) -> dict[str, Any]:
    """Submit an action to a node of an open world, and wait for its commit."""
    async with aiohttp.ClientSession() as session:
        if route == "http":
            return (await HttpRoute(session, running.url, {"params": {"wait": "committed"}}).ask(action))[0]
        async with session.ws_connect(f"{running.url}/v1/socket") as socket:
            return (await SocketRoute(socket).ask(action))[0]


@asynccontextmanager
async def open_gate(world: MemoryWorld, route: str) -> AsyncIterator[Gate]:
    async with AsyncExitStack() as stack:
        yield Gate(world, route, stack)
