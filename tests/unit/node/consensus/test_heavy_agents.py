"""Running validators throttle an agent with expensive calls, and lose none of its actions."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.unit.core.ledger.costly import MODULES, CostlySandbox
from tests.unit.node.material import PARAMETERS, Material, agent
from tests.unit.node.running import memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("leaseless", [False, True])
async def test_a_heavy_agent_gets_short_turns_from_every_proposer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leaseless: bool
) -> None:
    # The light agent stays active and the heavy one in debt, however slow the machine is.
    monkeypatch.setattr("agentworld_core.ordering.work_shares.ACTIVE_MS", 10**9)
    monkeypatch.setattr("agentworld_core.ordering.work_shares.REPAID_PER_MS", 0)
    parameters = dataclasses.replace(PARAMETERS, rules=MAX_PROTOCOL_VERSION, leaseless=leaseless)
    material = Material(tmp_path, others=["g0"], parameters=parameters, modules=MODULES[1:])
    async with memory_world(material, start=False) as world:
        world.sandbox_of = lambda _name: CostlySandbox()
        await world.start()
        await eventually(lambda: leaseless or world.writer())
        ada, bob = agent("ada"), agent("bob")
        await world.commit("g0", [player.act("agent.register", {"position": [0, 0]}) for player in (ada, bob)])
        _, last = await world.commit("g0", [ada.act("job.run", {}), bob.act("job.run", {"fuel": 30_000_000})])
        await world.height(last["height"])
        if not leaseless:
            leader = world.nodes[world.writer()]
            leader.node.stop()
            await leader.task
        receipts = await world.commit("g0", [bob.act("job.run", {"fuel": 30_000_000}) for _ in range(4)])
        assert [receipt["height"] - last["height"] for receipt in receipts] == [1, 2, 3, 4]
