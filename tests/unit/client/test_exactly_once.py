"""Exactly-once submission when several programs act as one agent: which actions are re-signed, and which are not."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from aiohttp import web

from agentworld_client.agent import commit
from agentworld_client.connection import exactly_once
from agentworld_client.connection.exactly_once import Turns
from agentworld_client.errors import OutcomeUnknown
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent, submit_all
from agentworld_core.codec import decode, encode_value
from agentworld_core.errors import NonceUsed
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_core.ordering.mempool import NonceContested
from agentworld_core.world.state import ORDERED_NONCES, NonceWindow, RulesRecord
from tests.effort import few_of
from tests.unit.client.scripted import scripted
from tests.unit.core.world.agents import action, signer

NOW = 1_700_000_000_000_000


def agent(now: int = NOW) -> Agent:
    return Agent(signer("ada"), world_id="aurora", actor_id="ada", clock=lambda: now * 1000)


class World:
    """A fake gateway that tracks used nonces. It drops the next ``lost`` responses after accepting their actions."""

    def __init__(self, used: NonceWindow, *, lost: int = 0, rules: int = 0):
        self.rules = rules
        self.used = used
        self.lost = lost
        self.waiting: set[int] = set()
        self.taken: dict[str, ActionEnvelope] = {}
        self.received: list[list[ActionEnvelope]] = []

    async def answer(self, request: web.Request) -> web.StreamResponse:
        if request.method == "GET":
            record = RulesRecord(self.rules) if request.path.endswith("/rules") else self.used
            value = encode_value(record.to_value()).hex()
            return web.json_response({"key": "nonce", "found": True, "value_cbor": value})
        actions = decode(Actions, await request.read()).actions
        self.received.append(list(actions))
        results = [self.take(one) for one in actions]
        if self.lost:
            self.lost -= 1
            assert request.transport is not None
            request.transport.close()
        return web.json_response({"results": results})

    def take(self, one: ActionEnvelope) -> dict[str, Any]:
        if one.action_id not in self.taken:
            if one.nonce in self.waiting:
                self.waiting.clear()
                return {"error": NonceContested(one.nonce, waiting="a" * 64).as_dict()}
            if not self.used.usable(one.nonce):
                return {"error": NonceUsed("is used").as_dict()}
            self.used = self.used.use(one.nonce, rules=self.rules)
            self.taken[one.action_id] = one
        return {"action_id": one.action_id, "status": "committed", "ok": True}


def moves(of: Agent, count: int) -> list[ActionEnvelope]:
    return [of.act("agent.move", {"to": [number, 0]}) for number in range(count)]


def places(actions: Any) -> list[bytes]:
    return [one.payload_cbor for one in actions]


@pytest.mark.parametrize("ahead", few_of([5_000, 1, 10**13]))
async def test_actions_with_stale_nonces_are_signed_again_and_committed_once_in_order(ahead):
    world, ada = World(NonceWindow(NOW + ahead + 1000)), agent()
    wanted = moves(ada, 300)
    async with scripted(world.answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        receipts = await submit_all(client, wanted, wait=True)
        assert [receipt["status"] for receipt in receipts] == ["committed"] * 300
        taken = sorted(world.taken.values(), key=lambda one: one.nonce)
        assert places(taken) == places(wanted)
        assert [receipt["action_id"] for receipt in receipts] == [one.action_id for one in taken]
        await submit_all(client, wanted, wait=True)
        assert len(world.taken) == 300, "the same actions submitted again count once, also those that were signed anew"
        requests = len(world.received)
        await submit_all(client, moves(ada, 1))
        assert len(world.received) == requests + 1, "the agent goes on where it is"


async def test_action_is_resent_unchanged_after_a_lost_response():
    world, ada = World(NonceWindow(NOW + 10_000), lost=2), agent()
    (wanted,) = moves(ada, 1)
    async with scripted(world.answer) as gateway, GatewayClient(gateway.url) as client:
        await submit_all(client, [wanted])
        world.lost = 1
        await submit_all(client, [wanted])
    assert len(world.taken) == 1


async def test_action_is_not_signed_again_while_a_conflicting_action_is_only_pending():
    world, ada = World(NonceWindow()), agent()
    (wanted,) = moves(ada, 1)
    world.waiting.add(wanted.nonce)
    async with scripted(world.answer) as gateway, GatewayClient(gateway.url) as client:
        assert (await submit_all(client, [wanted]))[0]["action_id"] == wanted.action_id
    assert world.received == [[wanted], [wanted]]


async def test_only_refused_actions_are_resent_and_foreign_actions_are_never_signed_again():
    ada, foreign = agent(), action("ada", "agent.move", {"to": [9, 9]}, NOW + 3)
    wanted = [*moves(ada, 2), foreign, *moves(ada, 1)]
    world = World(NonceWindow(NOW).use(NOW + 1).use(NOW + 3))
    async with scripted(world.answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        results = await submit_all(client, wanted)
    assert [result.get("status") for result in results] == ["committed", "committed", None, "committed"]
    assert places(world.received[1]) == places([wanted[0], wanted[3]])
    assert len(world.taken) == 3


@pytest.mark.parametrize("together", [True, False])
async def test_ordered_nonces_prevent_signing_again_after_a_later_action_committed(together):
    ada = agent()
    wanted = moves(ada, 3)
    world = World(NonceWindow(wanted[0].nonce + 1), rules=ORDERED_NONCES)
    async with scripted(world.answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        if together:
            results = await submit_all(client, wanted)
        else:
            results = [(await submit_all(client, [one]))[0] for one in (*wanted[1:], wanted[0])]
    assert sorted(str(result.get("status")) for result in results) == ["None", "committed", "committed"]
    assert list(world.taken.values()) == wanted[1:]


async def test_custom_signer_can_provide_a_callback_for_signing_again():
    wanted = exactly_once.allow_signing_again(
        action("ada", "agent.move", {"to": [1, 1]}, NOW),
        lambda _one, used: action("ada", "agent.move", {"to": [1, 1]}, used.next_free),
    )
    world = World(NonceWindow(NOW + 1), rules=ORDERED_NONCES)
    async with scripted(world.answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        assert (await submit_all(client, [wanted]))[0]["status"] == "committed"


async def test_contested_nonce_raises_outcome_unknown(monkeypatch):
    monkeypatch.setattr(exactly_once, "MAX_SIGNING_ROUNDS", 1)
    contested = {"error": NonceContested(NOW, waiting="a" * 64).as_dict()}
    world, wanted = World(NonceWindow(0)), agent().act("agent.move", {"to": [1, 1]})
    monkeypatch.setattr(world, "take", lambda _: contested)
    async with scripted(world.answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        with pytest.raises(OutcomeUnknown) as unknown:
            await commit(client, wanted)
    assert unknown.value.action == wanted


async def test_submissions_of_an_agent_start_in_order_across_gateways():
    ada, count = agent(), 3 * Turns.AT_ONCE
    wanted, under_way, most = moves(ada, count), 0, 0
    set_out: list[ActionEnvelope] = []

    async def post(actions: Sequence[ActionEnvelope], _wait: bool) -> list[dict[str, Any]]:
        nonlocal under_way, most
        set_out.extend(actions)
        under_way += 1
        most = max(most, under_way)
        await asyncio.sleep(1)
        under_way -= 1
        return [{"status": "committed", "ok": True} for _ in actions]

    clients = [GatewayClient("http://127.0.0.1:1") for _ in range(3)]
    for client in clients:
        client._post = post
    await asyncio.gather(*(clients[n % 3].submit([action]) for n, action in enumerate(wanted)))
    assert set_out == wanted
    assert most == Turns.AT_ONCE
