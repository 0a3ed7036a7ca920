"""A gateway without a quorum serves reads, reports the stall, and asks its clients to submit their actions again."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.status import MAX_MISSED_BLOCKS, NO_PEER, NOT_COMPARED, NodeStatus
from agentworld_core.codec import encode
from agentworld_core.consensus.status import NO_QUORUM
from agentworld_node.sync.outage import GRACE_MS
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, peer_id, registrations, revocation, signer
from tests.unit.node.running import MemoryWorld, RunningNode, get, memory_world
from tests.waiting import eventually

GRACE_SECONDS = GRACE_MS / 1000
FOUR = ("v0", "v1", "v2", "v3")


@pytest.fixture
async def single(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    """A world with one validator, one block, and two gateways that are in sync."""
    material = Material(tmp_path, validators=("v0",), others=("g0", "g1"), parameters=ALONE)
    material.write_settings({})
    async with memory_world(material) as world:
        await commit_first_block(world)
        yield world


@pytest.fixture
async def four(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    """A world with four validators, one block, and a gateway that is in sync. The node g1 has not started."""
    material = Material(tmp_path, validators=FOUR, others=("g0", "g1"), parameters=ALONE)
    async with memory_world(material, start=False) as world:
        await world.start(*FOUR, "g0")
        await commit_first_block(world)
        yield world


async def commit_first_block(world: MemoryWorld) -> None:
    await world.commit("g0", registrations(1, prefix="first")[1])
    await world.height(1)
    for running in world.nodes.values():
        await eventually(lambda running=running: running.node.health.not_serving() is None)


async def wait_for_outage(running: RunningNode, *, stays_ready: bool = True) -> None:
    def has_outage() -> bool:
        assert not stays_ready or running.node.health.not_serving() is None
        return running.node.health.availability.outage() is not None

    await eventually(has_outage, seconds=60, what="the outage")


async def test_a_gateway_serves_reads_and_reports_the_stall_of_an_idle_world(four):
    gateway, leaked = four.nodes["g0"], signer("v3").key_id
    await four.nodes["v0"].node.membership.submit_revocation(revocation(leaked), force=True)
    await eventually(lambda: leaked in gateway.node.ledger.revocations)
    await four.nodes["v3"].stop()
    await asyncio.sleep(2 * GRACE_SECONDS)
    assert await get(gateway.url, "/readyz") == (200, "ok\n"), "three validators are a quorum"
    await four.commit("g0", registrations(1)[1])
    await four.nodes["v2"].stop()
    await wait_for_outage(gateway)
    reason = "this node reaches validators with 2 of 4 votes, but a quorum needs 3 (unreachable: v2, v3)"
    assert await get(gateway.url, "/readyz") == (200, f"stalled: {reason}\n")
    status = NodeStatus.from_json(json.loads((await get(gateway.url, "/v1/status"))[1]))
    assert (status.progress.state, status.progress.stalled, status.in_sync) == (NO_QUORUM, True, False)
    assert status.revoked == (leaked,)
    assert json.loads((await get(gateway.url, "/v1/player/world"))[1])["stalled"] is True
    assert "agentworld_stalled 1" in (await get(gateway.url, "/metrics"))[1]
    assert (await get(four.nodes["v0"].url, "/readyz"))[0] == 503, "a rolling update must not go on"


async def test_an_open_stream_leaves_a_validator_that_is_cut_off(four):
    four.hub.partition([peer_id("v3")], [peer_id(name) for name in ("v0", "v1", "v2", "g0")])
    async with GatewayClient(f"{four.nodes['v3'].url},{four.nodes['g0'].url}") as client, asyncio.timeout(120):
        await four.commit("g0", registrations(1)[1])
        assert [block["height"] async for block in client.events(1, to=2)] == [1, 2]


async def test_reads_leave_a_stalled_gateway_but_no_action_overtakes_one_that_waits_there(single):
    (agent,), (registration,) = registrations(1)
    await single.commit("g0", [registration])
    single.hub.partition([peer_id("g0")], [peer_id("v0"), peer_id("g1")])
    async with GatewayClient(f"{single.nodes['g0'].url},{single.nodes['v0'].url}", patience=0) as client:
        await client.submit([agent.act("agent.move", {"to": [1, 0]})])
        await wait_for_outage(single.nodes["g0"])
        await single.commit("v0", registrations(1, prefix="other")[1])
        assert (await client.tip()).height == 3
        (result,) = await client.submit([agent.act("agent.move", {"to": [2, 0]})])
        assert result["error"]["code"] == "not_available"


async def test_an_action_that_a_gateway_accepted_before_its_stall_is_resent_to_another(single):
    single.hub.partition([peer_id("g0")], [peer_id("v0"), peer_id("g1")])
    async with GatewayClient(f"{single.nodes['g0'].url},{single.nodes['g1'].url}", patience=120) as client:
        actions = registrations(1)[1]
        assert [(await client.submit(actions, wait=True))[0]["status"] for _ in range(2)] == ["pooled", "committed"]


async def test_an_observer_stays_ready_and_reports_the_stall(four):
    (observer,) = await four.start("g1", roles=("observer",))
    await eventually(lambda: observer.node.revocations_synced.is_set() and observer.node.health.not_serving() is None)
    for name in FOUR:
        await four.nodes[name].stop()
    await wait_for_outage(observer)
    assert observer.node.progress.verdict().stalled


async def test_refused_actions_are_committed_once_and_in_order_after_the_outage(single):
    gateway = single.nodes["g0"]
    (agent,), (registration,) = registrations(1)
    await single.commit("g0", [registration])
    await single.nodes["v0"].stop()
    await wait_for_outage(gateway)
    moves = [agent.act("agent.move", {"to": [step, 0]}) for step in range(5)]
    async with gateway.client(patience=0) as client:
        (over_socket,) = await client.submit(moves[:1])
        duplicate, over_http = await client.submit([registration, moves[0]])
    assert duplicate["status"] == "committed"
    for refused in (over_socket["error"], over_http["error"]):
        assert (refused["code"], refused["reason"], refused["retryable"]) == ("not_available", "no_quorum", True)
        assert refused["retry_after_ms"] > 0, "clients retry only an error with a delay"
    assert not gateway.node.mempool
    async with gateway.client(patience=120) as client:
        submissions = asyncio.gather(*(client.submit([move], wait=True) for move in moves))
        await asyncio.sleep(3)
        await single.start("v0")
        receipts = [receipt for (receipt,) in await submissions]
    assert [(receipt["action_id"], receipt["ok"]) for receipt in receipts] == [(move.action_id, True) for move in moves]
    places = [(receipt["height"], receipt["position"]) for receipt in receipts]
    assert places == sorted(places)
    assert await get(gateway.url, "/readyz") == (200, "ok\n")


async def test_a_refusal_closes_the_connection_unless_an_earlier_action_waits_there(single):
    gateway = single.nodes["g0"]
    (waiting, _), (pooled, other) = registrations(2)
    await single.nodes["v0"].stop()
    async with gateway.client(patience=0) as client:
        assert (await client.submit([pooled]))[0]["status"] == "pooled", "a quick restart refuses nothing"
    await wait_for_outage(gateway)
    async with aiohttp.ClientSession(headers={"Content-Type": "application/cbor"}) as session:
        for action, may_move in ((waiting.act("agent.move", {"to": [1, 1]}), False), (other, True)):
            async with session.post(f"{gateway.url}/v1/actions", data=encode(action)) as response:
                assert (response.status, response.headers["Retry-After"]) == (503, "1")
                assert (response.headers.get("Connection") == "close") is may_move
                assert ("reason" in (await response.json())["error"]) is may_move


async def test_a_gateway_that_restarts_in_an_outage_serves_the_blocks_on_its_disk(single):
    for running in single.nodes.values():
        await running.stop()
    (gateway,) = await single.start("g0")
    assert gateway.node.health.not_serving() == NO_PEER, "a normal start must wait for the latest blocks"
    await wait_for_outage(gateway, stays_ready=False)
    assert (await get(gateway.url, "/readyz"))[0] == 200


async def test_a_new_gateway_in_an_outage_is_ready_only_with_the_blocks_of_a_peer(four):
    await four.nodes["v2"].stop()
    await four.nodes["v3"].stop()
    four.hub.partition([peer_id(name) for name in ("v0", "v1", "g0")])
    (gateway,) = await four.start("g1")
    await asyncio.sleep(2 * GRACE_SECONDS)
    assert gateway.node.health.not_serving() == NO_PEER
    four.hub.heal()
    await wait_for_outage(gateway, stays_ready=False)
    assert (gateway.node.health.not_serving(), gateway.height) == (None, 1)


async def test_clients_leave_a_gateway_that_is_cut_off_and_the_control_plane_makes_it_unready(single):
    gateway = single.nodes["g0"]
    single.hub.partition([peer_id("v0"), peer_id("g1")])
    await wait_for_outage(gateway)
    async with GatewayClient(f"{gateway.url},{single.nodes['g1'].url}") as client:
        assert (await client.submit(registrations(1)[1], wait=True))[0]["status"] == "committed"
    for missed, reason in ((MAX_MISSED_BLOCKS, None), (MAX_MISSED_BLOCKS + 1, NO_PEER)):
        single.material.write_settings({"reached": gateway.height + missed})
        await eventually(lambda missed=missed: gateway.node.settings_file.content.reached == gateway.height + missed)
        assert gateway.node.health.not_serving() == reason


async def test_a_gateway_that_hears_of_a_quorum_but_cannot_reach_it_becomes_unready(four, monkeypatch):
    gateway, is_linked = four.nodes["g0"], four.hub.linked
    broken = [{peer_id("g0"), peer_id(name)} for name in FOUR[1:]]
    monkeypatch.setattr(
        four.hub, "linked", lambda one, other: {one.peer_id, other.peer_id} not in broken and is_linked(one, other)
    )
    await eventually(lambda: gateway.node.health.not_serving() == NOT_COMPARED, seconds=60)
    assert gateway.node.health.availability.outage() is None
