"""An action does not overtake an earlier action of its agent that has reached the node but is not verified yet."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from agentworld_core.codec import encode
from agentworld_core.messages import Actions
from agentworld_core.ordering.gap_clock import MAX_DELAY_MS, TRANSFER_MS
from agentworld_core.ordering.mempool import (
    BACKLOG_GAP_WAIT_MS,
    LARGE_GAP_WAIT_MS,
    MAX_GAP_WAIT_MS,
    SMALL_GAP_WAIT_MS,
    MempoolLimits,
)
from agentworld_core.ordering.origins import BACKLOG_NOTICE
from agentworld_node.gateway import client_admission, intake, overflow
from agentworld_node.gateway import gateway as gateway_module
from agentworld_node.gateway.own_actions import GOSSIP_PAUSE_SECONDS
from tests.unit.core.world.agents import action, register
from tests.unit.node.gateway.test_gateway import HeldCheck, listen, send
from tests.unit.node.rig import Rig, set_gateway_clock
from tests.waiting import eventually

EARLIER, LATER = (action("ada", "agent.move", {"to": [1, 1]}, nonce) for nonce in (1, 2))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(ms=1000)
    set_gateway_clock(monkeypatch, "monotonic_ms", lambda: clock.ms)
    return clock


async def hold_for_a_starved_block(it: Rig) -> AsyncIterator[None]:
    it.priority._is_starved = lambda: it.priority.is_executing
    with it.priority.executing():
        yield
        await eventually(lambda: it.priority._waiter_count)
        yield


async def hold_in_verification(it: Rig) -> AsyncIterator[None]:
    held = HeldCheck(it)
    yield
    await eventually(lambda: held.turns)
    yield
    held.go_on.set()


@pytest.mark.parametrize("hold", [hold_for_a_starved_block, hold_in_verification])
@pytest.mark.parametrize("path", ["gossip", "small request", "large request"])
async def test_the_gap_wait_does_not_end_while_the_missing_action_awaits_admission(clock, it, role, path, hold):
    await it.commit(register("ada"))
    await role.submit([LATER])
    steps = hold(it)
    await anext(steps)
    if path == "gossip":
        role.gossip._on_gossip("peer", encode(Actions((EARLIER,))))
    else:
        copies = 1 if path == "small request" else client_admission.MAX_SHARING_ACTIONS + 1
        it.tasks.create_task(role.submit([EARLIER] * copies))
    await anext(steps)
    clock.ms += 2 * SMALL_GAP_WAIT_MS
    early_batch = it.mempool.take_batch(clock.ms)
    await anext(steps, None)
    await eventually(lambda: len(it.mempool) == 2)
    assert (early_batch, it.mempool.take_batch(clock.ms)) == ((), (EARLIER, LATER))


async def test_the_gap_wait_does_not_end_between_two_rounds_of_the_intake(it, clock, monkeypatch):
    monkeypatch.setattr(intake, "MAX_INLINE_ACTIONS", 1)
    batches = []
    gateway = it.gateway()
    await it.commit(register("ada"))
    await gateway.submit([LATER])

    def build_block_late() -> None:
        clock.ms += 2 * SMALL_GAP_WAIT_MS
        batches.append(it.mempool.take_batch(clock.ms))

    def after_round(_results) -> None:
        asyncio.get_running_loop().call_soon(build_block_late)

    gateway.submit_soon([register("bob")], source="client", on_result=after_round)
    await gateway.submit([EARLIER], source="client")
    assert batches == [(register("bob"),)]


async def test_the_gap_wait_continues_after_an_admission_is_cancelled(clock, it, role):
    await it.commit(register("ada"))
    await role.submit([LATER])
    held = HeldCheck(it)
    request = it.tasks.create_task(role.submit([EARLIER] * (client_admission.MAX_SHARING_ACTIONS + 1)))
    await eventually(lambda: held.turns)
    request.cancel()
    await asyncio.wait([request])
    assert it.mempool.take_batch(clock.ms + SMALL_GAP_WAIT_MS) == (LATER,)


async def test_an_action_that_reached_no_peer_is_gossiped_before_the_next_one(it, monkeypatch):
    monkeypatch.setattr(gateway_module, "REPEAT_SECONDS", 3600)
    third, last = (action("ada", "agent.move", {"to": [1, 1]}, nonce) for nonce in (3, 4))
    gateway = it.gateway()
    await it.commit(register("ada"))
    await gateway.submit([EARLIER])
    await eventually(lambda: it.network.counters().get("published"))
    first = listen(await it.peer("first"))
    await gateway.submit([LATER])
    await eventually(lambda: LATER in first)
    await gateway.submit([third])
    await eventually(lambda: third in first)
    assert first == [EARLIER, LATER, third]
    second = listen(await it.peer("second"))
    await gateway.submit([last])
    await eventually(lambda: last in second)
    assert second[0] == EARLIER


@pytest.mark.parametrize(
    ("peer_id", "link", "delay_ms"),
    [
        ("peer-a", {"round_trip_ms": 3000}, 3000),
        ("peer-a", {"round_trip_ms": 250, "is_receiving": True}, 250 + TRANSFER_MS),
        ("peer-a", {"round_trip_ms": 1, "is_receiving": True}, 1),
        ("peer-a", {"round_trip_ms": 600_000}, MAX_DELAY_MS),
        ("gateway", {"round_trip_ms": 3000}, 3000),
        ("observer", {"round_trip_ms": 3000}, 0),
    ],
)
async def test_the_gap_wait_grows_with_the_slowest_link_that_carries_actions(clock, it, role, peer_id, link, delay_ms):
    await it.commit(register("ada"))
    await it.peer(peer_id)
    it.network.link_overrides[peer_id] = link
    role.gossip._on_gossip("gateway", encode(Actions((LATER,))))
    await eventually(lambda: it.mempool and it.mempool.transit.delay_ms == delay_ms)
    end_ms = clock.ms + SMALL_GAP_WAIT_MS + delay_ms
    assert (it.mempool.is_ready(end_ms - 1), it.mempool.is_ready(end_ms)) == (False, True)


@pytest.mark.parametrize(
    ("commits", "notices_end_ms", "wait_ms"),
    [(True, 30_000, 30_000 + TRANSFER_MS), (True, 600_000, BACKLOG_GAP_WAIT_MS), (False, 600_000, MAX_GAP_WAIT_MS)],
)
async def test_the_gap_wait_lasts_while_a_backlog_arrives_and_blocks_are_committed(
    clock, it, role, commits, notices_end_ms, wait_ms
):
    await it.commit(register("ada"))
    await role.submit([LATER])
    start_ms = clock.ms
    while not it.mempool.is_ready(clock.ms):
        if clock.ms - start_ms <= notices_end_ms:
            role.gossip._on_origins("gateway", encode(BACKLOG_NOTICE))
        if commits and (clock.ms - start_ms) % 8000 == 0:
            await it.commit(register(f"a{clock.ms}"))
        clock.ms += 1000
    assert clock.ms - start_ms == wait_ms


async def test_gossip_that_finds_the_mempool_full_is_not_overtaken_by_a_later_nonce(it):
    it.mempool.limits = MempoolLimits(max_actions=1)
    gateway = it.gateway()
    await it.commit(register("ada"))
    await gateway.submit([register("bob")])
    peer = await it.peer("peer-a")
    await send(peer, EARLIER)
    await eventually(lambda: it.refused("action") == {"busy": 1})
    it.mempool.limits = MempoolLimits(max_actions=2)
    await send(peer, LATER)
    await eventually(lambda: it.refused("action") == {"busy": 2})
    await it.commit(register("bob"))
    assert [entry.action for entry in it.mempool] == [EARLIER, LATER]


@pytest.mark.quick
async def test_gossip_that_waits_for_room_is_bounded_and_dropped_when_it_is_stale(it, monkeypatch):
    monkeypatch.setattr(overflow, "MAX_OVERFLOW_ACTIONS", 3)
    it.mempool.limits = MempoolLimits(max_actions=1)
    gateway = it.gateway()
    await it.commit(register("ada"))
    await gateway.submit([register("bob")])
    await send(await it.peer("peer-a"), EARLIER, LATER, register("cy"), register("dan"))
    await eventually(lambda: it.refused("action") == {"busy": 4})
    it.mempool.limits = MempoolLimits()
    await it.commit(register("bob"), LATER)
    assert [entry.action for entry in it.mempool] == [register("cy")]


def test_the_pause_of_gossip_leaves_an_action_50_ms_to_reach_the_leader():
    assert LARGE_GAP_WAIT_MS - 1000 * GOSSIP_PAUSE_SECONDS >= 50
