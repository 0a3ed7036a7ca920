"""An agent that does not await each action loses, repeats and reorders none, however a proxy fails."""

import asyncio
import random

import pytest

from agentworld_client import submit
from agentworld_client.agent import commit
from agentworld_client.connection import action_sender
from agentworld_client.connection.exactly_once import Turns
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import submit_all
from agentworld_core.errors import Busy
from agentworld_node.api.limits import AGENT_BODY_BYTES
from tests.socket_proxy import socket_proxy
from tests.unit.node.api.routes import outcomes
from tests.unit.node.api.test_python_client_socket import assert_committed_once_in_order, at, moves, started, world
from tests.waiting import eventually

__all__ = ["world"]

FAULTS = ("502", "503", "504", "429", "cut")


def without_sockets(fault):
    return lambda stage, count: "502" if stage == "handshake" else fault(stage, count)


async def assert_executed(node, actions):
    """Check the ledger without submitting anything, which could make up for a lost action."""
    async with node.client() as reader:
        blocks = await reader.blocks(1, limit=256)
    assert [action for bundle in blocks for action in bundle.batch.actions if action in actions] == actions


@pytest.mark.parametrize("stage", ["post", "response"])
@pytest.mark.parametrize("has_sockets", [True, False])
async def test_no_action_overtakes_a_request_that_fails(world, stage, has_sockets):
    node, ada, _ = world
    faults = dict(enumerate(("hang", *FAULTS), 1))
    fault = without_sockets(lambda passing, count: faults.get(count) if passing == stage else None)
    async with (
        socket_proxy(node.node.http_port, fault) as proxy,
        GatewayClient(proxy.url, patience=60, request_timeout=3, follow_redirects=has_sockets) as client,
    ):
        await assert_committed_once_in_order(node, client, moves(ada, 10))
    assert proxy.posts == len(faults) + 1


@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 60))])
async def test_calls_of_every_kind_keep_their_order_through_random_faults(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(submit, "SUBMIT_CHUNK", 2)
    choices, limits = random.Random(seed), {"rate_limit_per_second": 5, "rate_limit_burst": 3} if seed % 2 else {}

    def fault(stage, _count):
        if stage in ("handshake", "post", "response"):
            return choices.choice(FAULTS) if choices.random() < 0.3 else None
        return choices.choice(["cut", "half", "hang"]) if choices.random() < 0.1 else None

    async with (
        started(tmp_path, **limits) as (node, ada, bob),
        socket_proxy(node.node.http_port, fault) as proxy,
        GatewayClient(proxy.url, patience=300) as client,
    ):
        actions = []
        async with asyncio.TaskGroup() as calls:
            for _ in range(30):
                batch = moves(ada, choices.choice([1, 1, 1, 1, 2, 3])) + moves(bob, choices.choice([0, 0, 0, 1]))
                actions += batch
                if len(batch) == 1 and choices.random() < 0.8:
                    calls.create_task(commit(client, *batch))
                else:
                    calls.create_task(submit_all(client, batch, wait=choices.random() < 0.5))
                await asyncio.sleep(choices.choice([0, 0, 0.3]))  # virtual time
        await eventually(lambda: not node.node.mempool)
        for agent in (ada, bob):
            await assert_executed(node, [action for action in actions if action.actor_id == agent.actor_id])


@pytest.mark.quick
@pytest.mark.parametrize("fault", [at("handshake", "hang"), at("action", "hang", 1)], ids=["handshake", "action"])
async def test_a_batch_does_not_overtake_an_action_on_a_socket_that_hangs(world, fault):
    node, ada, _ = world
    actions = moves(ada, 3)
    async with socket_proxy(node.node.http_port, fault) as proxy, GatewayClient(proxy.url) as client:
        await asyncio.gather(commit(client, actions[0]), client.submit(actions[1:], wait=True))
    await assert_executed(node, actions)


async def test_an_action_that_is_sent_again_stays_ahead_of_those_that_wait_for_a_turn(world, monkeypatch):
    node, ada, _ = world
    monkeypatch.setattr(Turns, "AT_ONCE", 1)
    ada._turns = Turns(ada._turns.first)  # the registration has created a semaphore with the former limit
    refusals = iter([Busy("is full")])
    monkeypatch.setattr(node.node.gateway.clients, "_admission_error", lambda: next(refusals, None))
    async with node.client() as client:
        await assert_committed_once_in_order(node, client, moves(ada, 4))


async def test_the_socket_is_used_again_soon_after_a_long_outage(world):
    node, ada, _ = world
    now = asyncio.get_running_loop().time
    back_at = now() + 40  # virtual time
    async with (
        socket_proxy(node.node.http_port, lambda *_: "503" if now() < back_at else None) as proxy,
        GatewayClient(proxy.url, patience=60) as client,
    ):
        await assert_committed_once_in_order(node, client, moves(ada, 4))
        await asyncio.sleep(2 * action_sender.MIN_FALLBACK_SECONDS)
        for action in moves(ada, 2):
            await commit(client, action)
    assert proxy.seen["action"]


async def test_waiting_calls_give_up_together_in_an_outage(world):
    node, ada, _ = world
    async with (
        socket_proxy(node.node.http_port, lambda *_: "502") as proxy,
        GatewayClient(proxy.url, patience=0) as client,
    ):
        errors = await asyncio.gather(*(client.submit([one]) for one in moves(ada, 20)), return_exceptions=True)
    assert {(type(error), error.status) for error in errors} == {(GatewayError, 502)}
    assert proxy.posts == 1


@pytest.mark.parametrize("stage", ["post", "response"])
async def test_cancelling_calls_of_a_shared_request_disturbs_no_other(world, stage):
    node, ada, _ = world
    actions = moves(ada, 6)
    async with (
        socket_proxy(node.node.http_port, without_sockets(at(stage, "hang", 1))) as proxy,
        GatewayClient(proxy.url, patience=0) as client,
    ):
        calls = [asyncio.create_task(commit(client, action)) for action in actions]
        await eventually(lambda: proxy.seen[stage])
        for call in calls[::2]:
            call.cancel()
        await asyncio.gather(*calls[1::2])
    await assert_executed(node, actions[1::2])


async def test_batches_that_would_wait_for_each_other_all_end(world):
    node, ada, bob = world
    cy = submit.Agent(ada.signer, world_id=ada.world_id, actor_id="cy")
    (a1, a2), (b1, b2), (c1, c2) = (moves(agent, 2) for agent in (ada, bob, cy))
    async with socket_proxy(node.node.http_port, at("post", "502", 1)) as proxy, GatewayClient(proxy.url) as client:
        async with asyncio.timeout(60):
            await asyncio.gather(*map(client.submit, ([a1, c2], [a2, b1], [b2, c1])))
        assert proxy.posts == 4


async def test_submit_all_spends_no_nonce_after_an_action_that_may_be_submitted_again(world, monkeypatch):
    node, ada, bob = world
    monkeypatch.setattr(submit, "SUBMIT_CHUNK", 2)
    refusals = iter([Busy("is full")])
    monkeypatch.setattr(node.node.gateway.clients, "_admission_error", lambda: next(refusals, None))
    actions = moves(ada, 5)
    async with node.client(patience=0) as client:
        assert outcomes(await submit_all(client, actions + moves(bob), wait=True)) == ["busy"] * 5 + ["committed"]
        await assert_committed_once_in_order(node, client, actions)


@pytest.mark.parametrize("code", ["1007", "1009"])
async def test_a_message_that_has_closed_a_socket_continues_over_http(world, code):
    node, ada, _ = world
    async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url) as client:
        await commit(client, *moves(ada))
        proxy.fault = at("action", code)
        await assert_committed_once_in_order(node, client, moves(ada, 3))
    assert (len(proxy.handshakes), proxy.posts) == (1, 1)


async def test_submit_all_keeps_the_requests_of_a_player_below_the_size_that_needs_a_slot(world):
    node, ada, _ = world
    async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url) as client:
        client.is_player = True
        await submit_all(client, [ada.act("no.such_kind", {"text": "x" * (AGENT_BODY_BYTES // 5)}) for _ in range(6)])
    assert proxy.posts == 2
