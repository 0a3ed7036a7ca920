"""The admission of new actions waits for a block execution only if that execution is starved of CPU."""

import asyncio

import pytest

from agentworld_core.ledger.deadline import Clock
from agentworld_node.consensus import priority
from agentworld_node.consensus.priority import ExecutionPriority
from tests.unit.core.world.agents import register
from tests.unit.node.gateway.test_gateway import send
from tests.unit.node.rig import rig
from tests.unit.node.running import PATIENCE
from tests.waiting import eventually

pytestmark = pytest.mark.quick


class ManualClock:
    def __init__(self):
        self.wall_ms = self.cpu_ms = 0
        self.priority = ExecutionPriority(Clock(wall_ms=lambda: self.wall_ms, cpu_ms=lambda: self.cpu_ms))


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(priority, "MAX_WAIT_SECONDS", 10 * PATIENCE)
    return ManualClock()


async def test_submitted_and_gossiped_actions_wait_for_a_starved_execution(tmp_path, clock):
    async with rig(tmp_path) as node:
        node.priority = clock.priority
        gateway, peer = node.gateway(), await node.peer("peer-gateway")
        with clock.priority.executing():
            clock.wall_ms, clock.cpu_ms = 1000, 40
            submitted = asyncio.create_task(gateway.submit([register("ada")]))
            await send(peer, register("bob"))
            await asyncio.sleep(0.2)
            assert len(node.mempool) == 0
        await submitted
        await eventually(lambda: len(node.mempool) == 2)


@pytest.mark.parametrize(("wall_ms", "cpu_ms"), [(2000, 1900), (100, 4)], ids=["expensive", "short"])
async def test_nothing_waits_for_an_execution_that_is_not_starved(clock, wall_ms, cpu_ms):
    with clock.priority.executing():
        clock.wall_ms, clock.cpu_ms = wall_ms, cpu_ms
        await asyncio.wait_for(clock.priority.wait_for_starved_executions(), PATIENCE)


@pytest.mark.slow
async def test_the_wait_times_out_while_the_execution_continues(clock, monkeypatch):
    monkeypatch.setattr(priority, "MAX_WAIT_SECONDS", 0.01)
    with clock.priority.executing():
        clock.wall_ms = 1000
        await asyncio.wait_for(clock.priority.wait_for_starved_executions(), PATIENCE)


@pytest.mark.parametrize("second_arrives", ["when the execution has more CPU", "as the execution ends"])
async def test_a_later_request_does_not_overtake_a_waiting_one(clock, second_arrives):
    order = []

    async def request(name):
        await clock.priority.wait_for_starved_executions()
        order.append(name)

    async with asyncio.TaskGroup() as tasks:
        with clock.priority.executing():
            clock.wall_ms, clock.cpu_ms = 400, 70
            tasks.create_task(request("first"))
            await asyncio.sleep(0.01)
            tasks.create_task(request("second"))
            if second_arrives == "when the execution has more CPU":
                clock.wall_ms, clock.cpu_ms = 450, 95
                await asyncio.sleep(0.01)
    assert order == ["first", "second"]
