"""A player who keeps getting refusals gets them late, and no other client does."""

import asyncio

import aiohttp
import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import Unauthenticated
from agentworld_core.messages import Actions
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_node.api import refusal_pacing
from agentworld_node.api.action_socket import ACTION_SOCKETS
from agentworld_node.api.guard import Guard
from agentworld_node.api.refusal_pacing import RefusalPacer
from agentworld_node.api.server import LIMITS
from agentworld_node.api.shares import share_of
from tests.unit.node.api.test_shares import PROXY, TEAM, plain_tokens, register, ticket_holder
from tests.unit.node.material import agent
from tests.unit.node.running import RunningNode
from tests.waiting import eventually

__all__ = ["plain_tokens"]


def test_the_delay_starts_after_a_burst_and_ends_with_a_limited_debt(monkeypatch):
    monkeypatch.setattr(refusal_pacing, "monotonic_ms", lambda: 0)
    pacer, eve = RefusalPacer(), share_of(ticket_holder("eve"), PROXY)
    delays = [pacer.charge_socket(eve) for _ in range(1000)]
    assert (delays.count(0), delays[-1], sorted(delays)) == (103, 8, delays)
    assert not any(pacer.charge_socket(share_of(TEAM, PROXY)) for _ in range(200))
    monkeypatch.setattr(refusal_pacing, "monotonic_ms", lambda: 9000)
    assert pacer.charge_socket(eve) == 0


@pytest.fixture
def strict(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> RunningNode:
    """A node that delays the second refusal of a player for over ten minutes."""
    for name in ("MAX_DELAY_MS", "MAX_CREDITS", "REQUEST_CREDITS"):
        monkeypatch.setattr(refusal_pacing, name, 10**6)
    node.server.app[LIMITS].refusals._limiter = RateLimiter(RateLimit(per_second=1, burst=1))
    return node


@pytest.mark.parametrize(
    ("path", "status"), [("player/rows?no=1", 400), ("status", 401), ("status", 403), ("no", 404), ("actions", 200)]
)
async def test_a_repeated_refusal_waits_within_the_memory_budget(strict, monkeypatch, path, status):
    def refuse(*_arguments: object) -> None:
        raise Unauthenticated("the ticket is revoked")

    if status == 401:
        monkeypatch.setattr(Guard, "_identify", refuse)
    body = encode(Actions((register(agent("other")),))) if path == "actions" else None

    async def send(token: str) -> int:
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/cbor"}
        url = f"{strict.url}/v1/{path}"
        async with aiohttp.request("POST" if body else "GET", url, data=body, headers=headers) as response:
            return response.status

    budget = strict.server.connections.budget
    assert await send("eve") == status
    repeat = asyncio.create_task(send("eve"))
    await eventually(lambda: budget.total_bytes > 0)
    assert await send("ada") == status
    assert repeat.cancel()
    await asyncio.wait([repeat])
    await eventually(lambda: budget.total_bytes == 0)


@pytest.mark.parametrize("is_action", [True, False])
async def test_a_socket_rests_after_a_repeated_refusal(strict, is_action):
    async with aiohttp.ClientSession(strict.url, headers={"Authorization": "Bearer eve"}) as session:
        (await session.get("/v1/no")).close()
        async with session.ws_connect("/v1/socket") as client:
            await client.send_bytes(
                encode(agent("other").act("agent.move", {"to": [1, 1]})) if is_action else b"invalid"
            )
            await client.send_bytes(b"invalid")
            sockets = strict.server.app[ACTION_SOCKETS].open
            await eventually(lambda: any(item._stream.rest_until and item._reader.buffered_bytes for item in sockets))
            (socket,) = sockets
            assert (socket._is_closing, len(socket._stream._delayed)) == (False, int(is_action))
            strict.server.app[LIMITS].refusals = RefusalPacer()
            socket._active_at = socket._stream.rest_until
            socket.check_deadlines(socket._stream.rest_until)
            assert (await client.receive(timeout=60)).data == aiohttp.WSCloseCode.INVALID_TEXT
