"""Another holder of an agent's ticket, at the same address but without the key, cannot lock out the agent."""

import asyncio
import dataclasses
from contextlib import AsyncExitStack

import aiohttp
import pytest

from agentworld_client.agent import connect
from agentworld_core.ordering.rate import RateLimit
from agentworld_core.world.agent_keys import AGENT_REKEY, rekey_payload
from agentworld_node.api import agent_requests, budget, connections, limits, rate_limits, screening
from agentworld_node.api.guard import Guard
from agentworld_node.api.handshake import SUBPROTOCOL, TOKEN_PREFIX
from agentworld_node.api.server import LIMITS
from tests.unit.node.api.routes import ROUTES, HttpRoute, SocketRoute, TurnedAway, outcomes
from tests.unit.node.api.test_action_socket import offer
from tests.unit.node.api.test_rate_limits import clock
from tests.unit.node.api.test_shares import (
    PADDING,
    large_batch,
    plain_tokens,
    register,
    share_proxy,
    small_world,
    stalled_uploads,
    ticket_holder,
)
from tests.unit.node.api.test_submission import move
from tests.unit.node.material import WORLD, Agent, agent, forged, signer
from tests.waiting import eventually

__all__ = ["clock", "plain_tokens"]

BURST = 4
both_ways = pytest.mark.parametrize("holder", ["gateway", "proxy"], indirect=True)


class Holder:
    """Opens connections with the ticket of ada."""

    def __init__(self, node, session, stack, origin, prefix):
        self.node, self.session, self._stack = node, session, stack
        self.origin, self.prefix, self.url = origin, prefix, origin + prefix

    async def open(self, route="socket"):
        if route == "http":
            return HttpRoute(self.session, self.url, {"params": {"wait": "committed"}})
        return SocketRoute(await self._stack.enter_async_context(self.session.ws_connect(f"{self.url}/v1/socket")))

    async def ask(self, route, *actions):
        return outcomes(await (await self.open(route)).ask(*actions))

    async def status(self, path, body=None):
        async with self.session.request("POST" if body else "GET", self.url + path, data=body) as response:
            return response.status

    def count_unproven(self):
        return sum(len(item.unproven) for item in self.node.server.app[LIMITS].agents._agents.values())


@pytest.fixture
def low_rate(monkeypatch, clock):
    monkeypatch.setattr(rate_limits, "DEFAULT_AGENT_RATE", RateLimit(per_second=1, burst=BURST))
    monkeypatch.setattr(rate_limits, "MAX_DELAY_MS", 0)
    monkeypatch.setattr(rate_limits, "FREE_REPEAT_DELAY_MS", 1)
    return clock


@pytest.fixture
async def holder(request, tmp_path):
    headers = {"Authorization": "Bearer ada", "Content-Type": "application/cbor"}
    async with small_world(tmp_path) as node, AsyncExitStack() as stack:
        origin, prefix = node.url, ""
        if getattr(request, "param", "") == "proxy":
            (_, origin), prefix = await stack.enter_async_context(share_proxy(node)), "/invite/secret"
        session = aiohttp.ClientSession(headers=headers, connector=aiohttp.TCPConnector(limit=0))
        yield Holder(node, await stack.enter_async_context(session), stack, origin, prefix)


def with_other_key():
    return Agent(signer("other"), world_id=WORLD, actor_id="ada")


@both_ways
async def test_idle_sockets_polls_and_stalled_uploads_leave_room_for_the_owner(holder, monkeypatch):
    monkeypatch.setattr(agent_requests, "GRACE_SECONDS", 3600)
    monkeypatch.setattr(limits, "MAX_AGENT_STREAMS", 64)
    for _ in range(160):
        await holder.open()
    polls = [asyncio.create_task(holder.status("/v1/player/world?after=9999&wait_s=30")) for _ in range(2)]
    await eventually(lambda: holder.count_unproven() == 162)
    async with stalled_uploads(holder.origin, "ada", count=3, path=f"{holder.prefix}/v1/actions"):
        assert (await holder.ask("http", *large_batch("ada")))[0] == "committed"
        async with connect(holder.url, agent="ada", key=signer("ada"), token="ada" + PADDING) as ada:
            await ada.register()
            await ada.act("agent.move", to=[1, 0])
            assert (await ada.view())["position"] == [1, 0]
    for poll in polls:
        poll.cancel()
    await asyncio.wait(polls)


@both_ways
@pytest.mark.parametrize(("grace_seconds", "max_in_grace"), [(agent_requests.GRACE_SECONDS, 1000), (3600, 2)])
async def test_only_the_oldest_unproven_socket_is_displaced(holder, monkeypatch, grace_seconds, max_in_grace):
    monkeypatch.setattr(agent_requests, "MAX_UNPROVEN_REQUESTS", 2)
    monkeypatch.setattr(agent_requests, "GRACE_SECONDS", grace_seconds)
    monkeypatch.setattr(agent_requests, "MAX_REQUESTS_IN_GRACE", max_in_grace)
    assert await holder.status("/v1/player/world") == 200
    ada, proven, repeating = agent("ada"), await holder.open(), await holder.open()
    registration = register(ada)
    for route in (proven, repeating):
        assert outcomes(await route.ask(registration)) == ["committed"]
    newer = [await holder.open() for _ in range(2)]
    with pytest.raises(TurnedAway, match="1013"):
        await repeating.receive()
    for route in (proven, *newer):
        assert outcomes(await route.ask(move(ada))) == ["committed"]


@both_ways
async def test_several_tickets_together_cannot_fill_the_server(holder, monkeypatch):
    monkeypatch.setattr(agent_requests, "MAX_UNPROVEN_REQUESTS", 1)
    monkeypatch.setattr(agent_requests, "GRACE_SECONDS", 3600)
    monkeypatch.setattr(agent_requests, "MAX_REQUESTS_IN_GRACE", 8)
    monkeypatch.setattr(connections, "MAX_CONNECTIONS", 24)
    bystander = await holder.open()
    for name in ("bob", "cy", "dan", "eve"):
        holder.session.headers["Authorization"] = f"Bearer {name}"
        for _ in range(8):
            await holder.open()
    assert outcomes(await bystander.ask(register(agent("ada")))) == ["committed"]
    assert holder.count_unproven() == 8


async def test_sockets_of_a_replaced_key_lose_the_share(holder, monkeypatch):
    monkeypatch.setattr(agent_requests, "MAX_AGENT_REQUESTS", 1)
    old, new, route = agent("ada"), with_other_key(), await holder.open()
    await route.ask(register(old))
    assert await holder.ask("socket", move(old)) == ["busy"]
    payload = rekey_payload(WORLD, "ada", old_public_key=old.signer.public_key, new_signer=new.signer)
    await route.ask(old.act(AGENT_REKEY, payload))
    assert await holder.ask("socket", move(new)) == ["committed"]


@pytest.mark.quick
@pytest.mark.parametrize("route", ROUTES)
async def test_only_new_actions_of_the_key_cost_the_agents_credits(low_rate, holder, route):
    ada = agent("ada")
    assert [await holder.status("/v1/actions", b"junk") for _ in range(BURST + 1)] == [400] * BURST + [429]
    registration, refused = register(ada), ada.act("no.such", {})
    assert await holder.ask(route, registration, refused) == ["committed", "unsupported"]
    for action, outcome in (
        (refused, "unsupported"),
        (forged(dataclasses.replace(move(ada), nonce=2**60)), "rate_limited"),
        (register(with_other_key()), "rate_limited"),
        (register(agent("bob")), "rate_limited"),
        (registration, "committed"),
    ):
        low_rate[0] += 100_000
        await holder.ask(route, *[action] * BURST)
        assert await holder.ask(route, action) == [outcome]
        moves = [move(ada) for _ in range(BURST + 1)]
        assert await holder.ask(route, *moves) == ["committed"] * BURST + ["rate_limited"]
    assert await holder.status("/v1/actions", bytes(40_000)) == 429


@pytest.mark.parametrize("route", ROUTES)
async def test_the_agent_cannot_act_on_unproven_credits(low_rate, holder, route):
    ada = agent("ada")
    await holder.ask(route, register(ada), *(move(ada) for _ in range(BURST - 1)))
    assert (await holder.ask(route, forged(move(ada)), move(ada)))[1] == "rate_limited"


@pytest.mark.parametrize("route", ROUTES)
async def test_a_proof_is_verified_once(holder, monkeypatch, route):
    ada, verify, verified = agent("ada"), screening.check_envelope, []
    await holder.ask(route, register(ada))
    monkeypatch.setattr(screening, "check_envelope", lambda *given: verified.append(1) or verify(*given))
    assert (await holder.ask(route, move(ada)), verified) == (["committed"], [1])


async def test_trickling_bodies_cannot_keep_the_unproven_memory(holder, monkeypatch):
    monkeypatch.setattr(budget, "BUDGET_BYTES", 200_000)
    monkeypatch.setattr(budget, "STALL_SECONDS", 0)
    monkeypatch.setattr(budget, "HOLD_SECONDS", 3600)
    monkeypatch.setattr(budget.Account, "is_stalled", lambda *_: False)
    async with stalled_uploads(holder.url, "ada", count=4):
        await eventually(lambda: not holder.node.server.connections.budget.has_room("unproven agent ada"))
        assert await holder.status("/v1/player/world") == 200


@both_ways
async def test_the_longest_token_fits_into_a_subprotocol(holder, monkeypatch):
    token = "x" * 8000
    clients = {token: ticket_holder("ada")}
    monkeypatch.setattr(Guard, "_identify", lambda _, attempt: clients[attempt.guest_token or attempt.token])
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(f"{holder.url}/v1/socket", protocols=[SUBPROTOCOL, offer(TOKEN_PREFIX, token)]) as socket,
    ):
        assert outcomes(await SocketRoute(socket).ask(register(agent("ada")))) == ["committed"]
