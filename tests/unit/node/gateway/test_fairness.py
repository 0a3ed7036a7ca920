"""A client with few actions is not starved by a flood, anywhere between a gateway and a validator's batch."""

import dataclasses
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from agentworld_core.ids import topic
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.mempool import BatchLimits, MempoolLimits, agent_source
from agentworld_node.gateway import gateway as gateway_module
from agentworld_node.gateway import gossip_queue, repeats
from agentworld_node.gateway.client_admission import Accepted
from agentworld_node.gateway.gateway import GatewayRole
from agentworld_node.gateway.gossip_queue import GossipQueue
from agentworld_node.gateway.mempool_file import MempoolFile
from agentworld_util.clock import monotonic_ms
from tests.unit.core.world.agents import register
from tests.unit.node.gateway.test_gateway import send
from tests.unit.node.rig import Rig, rig
from tests.waiting import eventually

FLOODER, OTHER = "192.0.2.1", "192.0.2.2"
ORIGINS = topic("aurora", "action.origins")
FLOOD = [register(f"f{number}") for number in range(70)]
LIGHT = register("light")


@asynccontextmanager
async def gateway_and_validator(folder: Path, *, has_players: bool = False) -> AsyncIterator[tuple[GatewayRole, Rig]]:
    """Yield a gateway, and a validator that has room for 64 of its actions and proposes 8 at a time."""
    for name in ("gateway", "validator"):
        (folder / name).mkdir()
    async with rig(folder / "gateway") as gateway, rig(folder / "validator") as validator:
        validator.mempool.limits = MempoolLimits(max_per_source=64)
        validator.mempool.batch_limits = BatchLimits(max_actions=8)
        validator.gateway().gossip.has_players = lambda: has_players
        role = dataclasses.replace(gateway.gateway(), network=await validator.peer("peer-gateway"))
        yield role, validator


def next_batch(it: Rig) -> tuple[ActionEnvelope, ...]:
    return it.mempool.take_batch(monotonic_ms())


@pytest.mark.parametrize(("per_request", "source"), [(1, OTHER), (70, OTHER), (70, FLOODER)])
async def test_a_validator_schedules_the_clients_of_a_gateway_fairly(tmp_path, per_request, source):
    async with gateway_and_validator(tmp_path) as (gateway, validator):
        announced: list[bytes] = []
        validator.network.subscribe(ORIGINS, lambda _peer, payload: announced.append(payload))
        for start in range(0, len(FLOOD), per_request):
            await gateway.submit(FLOOD[start : start + per_request], source=FLOODER)
        await eventually(lambda: len(validator.mempool) + validator.refused("action").get("busy", 0) == len(FLOOD))
        assert len(validator.mempool) < len(FLOOD)
        await gateway.submit([LIGHT], source=source)
        await eventually(lambda: LIGHT.action_id in validator.mempool)
        assert LIGHT in next_batch(validator)[:2]
        assert announced
        assert not any(b"192.0.2" in payload for payload in announced)


@pytest.mark.parametrize(("has_players", "flood_turns"), [(True, 1), (False, 4)])
async def test_an_agent_with_a_player_token_gets_one_turn_whichever_gateway_it_uses(tmp_path, has_players, flood_turns):
    async with gateway_and_validator(tmp_path, has_players=has_players) as (gateway, validator):
        other_gateway = dataclasses.replace(gateway, network=await validator.peer("peer-other"))
        flood = [register("eve", key=f"key-{number}") for number in range(20)]
        for action in flood:
            await other_gateway.submit([action], source=agent_source("eve"))
        for number in range(7):
            await gateway.submit([register(f"a{number}")], source=agent_source(f"a{number}"))
        await eventually(lambda: len(validator.mempool) == 27)
        assert [action.actor_id for action in next_batch(validator)].count("eve") == flood_turns


async def test_a_peer_that_announces_no_origins_gets_one_turn_per_message(it):
    it.mempool.batch_limits = BatchLimits(max_actions=8)
    it.gateway()
    peer = await it.peer("peer-a")
    await send(peer, *FLOOD[:20])
    await send(peer, LIGHT)
    await eventually(lambda: len(it.mempool) == 21)
    assert LIGHT in next_batch(it)[:2]


async def test_a_request_keeps_its_order_if_its_announcement_is_lost(tmp_path):
    async with gateway_and_validator(tmp_path) as (gateway, validator):
        await gateway.submit(FLOOD[:1], source=OTHER)
        await send(gateway.network, *[register(f"t{number}", key="trader") for number in range(20)], LIGHT)
        await eventually(lambda: len(validator.mempool) == 22)
        assert LIGHT not in next_batch(validator)


async def test_a_peer_that_sends_a_malformed_announcement_is_ignored(it):
    it.gateway()
    peer = await it.peer("peer-broken")
    await peer.publish(ORIGINS, b"garbage")
    await eventually(lambda: it.refused("action") == {"malformed_encoding": 1})
    await send(peer, LIGHT)
    await eventually(lambda: it.refused("action").get("busy") == 1)


async def test_the_registration_of_a_governance_key_enters_a_full_mempool_and_goes_first(it):
    it.mempool.limits = MempoolLimits(max_actions=4)
    role = it.gateway()
    await role.submit(FLOOD[:5], source=FLOODER)
    helper = register("helper", key="gov")
    results = await role.submit([LIGHT, helper], source=FLOODER)
    assert [isinstance(result, Accepted) for result in results] == [False, True]
    assert next_batch(it) == (helper, *FLOOD[:4])


@pytest.mark.parametrize("source", [OTHER, FLOODER])
async def test_a_flood_does_not_delay_the_rebroadcast_of_a_lost_action(it, monkeypatch, source):
    monkeypatch.setattr(gateway_module, "REPEAT_SECONDS", 3600)
    monkeypatch.setattr(repeats, "PROBE_ACTIONS", 12)
    role = it.gateway()
    await role.submit(FLOOD, source=FLOODER)
    await role.submit([LIGHT], source=source)
    await eventually(lambda: LIGHT.action_id in role._own_actions._sent())
    sent, rounds = role._own_actions._sent(), role._own_actions._repeats
    assert rounds.select(sent) == []
    assert [entry.action for entry in rounds.select(sent)] == [FLOOD[0], LIGHT, *FLOOD[1:11]]


async def test_senders_are_still_scheduled_fairly_after_a_restart(tmp_path):
    file = MempoolFile(tmp_path / "pool.cbor", "aurora")
    async with rig(tmp_path) as it:
        role = it.gateway()
        await role.submit(FLOOD, source=FLOODER)
        await role.submit([LIGHT], source=FLOODER)
        file.write(role.pending_actions())
    async with rig(tmp_path) as it:
        it.mempool.batch_limits = BatchLimits(max_actions=8)
        assert await it.gateway().restore_actions(file.load()) == []
        assert LIGHT in next_batch(it)[:2]


@pytest.mark.parametrize(("limit", "value"), [("MAX_QUEUED_MESSAGES", 10), ("MAX_QUEUED_BYTES", 1000)])
async def test_a_full_gossip_queue_makes_room_for_another_client_and_serves_it_next(monkeypatch, limit, value):
    monkeypatch.setattr(gossip_queue, limit, value)
    monkeypatch.setattr(gossip_queue, "MAX_VERIFY_BATCH_BYTES", 200)
    queue, flood, light = GossipQueue(), [bytes([number]) * 100 for number in range(10)], b"l" * 100
    assert all(queue.put("gateway", payload, client=1) for payload in flood)
    assert queue.make_room("gateway", flood[0], client=1) == 0
    assert queue.make_room("gateway", light, client=2) == 1
    assert queue.put("gateway", light, client=2)
    taken = [payload for _ in range(5) for _, payload in await queue.take()]
    assert taken == [flood[0], light, *flood[1:9]]
