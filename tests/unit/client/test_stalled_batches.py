"""Batches that a stalled gateway refuses are not overtaken by the later actions of their agent."""

import asyncio
from typing import Any

import pytest
from aiohttp import web

from agentworld_client import submit as submit_module
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent, submit_all
from agentworld_core.codec import decode
from agentworld_core.errors import NotAvailable
from agentworld_core.messages import ActionEnvelope, Actions
from tests.unit.client.scripted import scripted
from tests.unit.node.material import WORLD, signer
from tests.waiting import eventually

STALLED = NotAvailable("the world is stalled", retry_after_ms=1000, reason="no_quorum").as_dict()


class StalledGateway:
    """Refuses the actions of the first ``refusals`` requests, and accepts all later ones."""

    def __init__(self, refusals: int):
        self.refusals = refusals
        self.accepted: list[ActionEnvelope] = []

    async def answer(self, request: web.Request) -> web.StreamResponse:
        actions = decode(Actions, await request.read()).actions
        results: list[dict[str, Any]] = [{"error": STALLED} for _ in actions]
        if self.refusals:
            self.refusals -= 1
        else:
            self.accepted += actions
            results = [{"action_id": action.action_id, "status": "pooled"} for action in actions]
        return web.json_response({"results": results})


def create_moves(count: int, name: str = "ada") -> list[ActionEnvelope]:
    agent = Agent(signer(name), world_id=WORLD, actor_id=name)
    return [agent.act("agent.move", {"to": [step, 0]}) for step in range(count)]


@pytest.mark.parametrize(("earlier", "later"), [(2, 2), (1, 2), (2, 1)])
async def test_a_later_submission_waits_for_the_resend_of_an_earlier_one(earlier, later):
    stalled, moves = StalledGateway(refusals=1), create_moves(earlier + later)
    async with scripted(stalled.answer) as gateway, GatewayClient(gateway.url) as client:
        first = asyncio.create_task(client.submit(moves[:earlier]))
        await eventually(lambda: not stalled.refusals)
        await asyncio.sleep(0.2)  # virtual time, in which the refusal arrives
        await asyncio.gather(first, client.submit(moves[earlier:]))
    assert stalled.accepted == moves


@pytest.mark.parametrize("indexes", [[[1, 0]], [[1, 2], [3, 0]]], ids=["descending", "crossed"])
async def test_batches_with_unordered_nonces_do_not_block_each_other(indexes):
    stalled, moves = StalledGateway(refusals=len(indexes)), [*create_moves(2), *create_moves(2, "bob")]
    async with scripted(stalled.answer) as gateway, GatewayClient(gateway.url) as client, asyncio.timeout(30):
        await asyncio.gather(*(client.submit([moves[index] for index in batch]) for batch in indexes))
    assert len(stalled.accepted) == 2 * len(indexes)


async def test_a_batch_that_was_given_up_does_not_delay_the_next_one():
    stalled, moves = StalledGateway(refusals=1), create_moves(4)
    async with scripted(stalled.answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        await client.submit(moves[:2])
        async with asyncio.timeout(30):
            await client.submit(moves[2:])
    assert stalled.accepted == moves[2:]


async def test_submit_all_sends_no_more_requests_after_a_stall(monkeypatch):
    monkeypatch.setattr(submit_module, "SUBMIT_CHUNK", 2)
    stalled, moves = StalledGateway(refusals=1), create_moves(5)
    async with scripted(stalled.answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        results = await submit_all(client, moves)
    assert stalled.accepted == []
    assert [result["error"] for result in results] == [STALLED] * 5
