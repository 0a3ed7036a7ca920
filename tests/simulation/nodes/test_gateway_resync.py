"""A gateway that was down for longer than its peers keep blocks loses power while it resyncs from a snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import ClassVar

from tests.simulation.nodes import runner
from tests.simulation.nodes.clients import Client
from tests.simulation.nodes.machine import Machine
from tests.simulation.nodes.scenario import Scenario
from tests.simulation.nodes.world import World


class PruningWorld(World):
    """A world in which all other nodes repeatedly prune the blocks that the stopped gateway is missing."""

    cuts: ClassVar[Sequence[int]]
    crashes: ClassVar[int]

    async def _run(self) -> None:
        for machine in self.machines.values():
            machine.start()
        self.client = Client(self, "a0")
        await self.client.act("agent.register", {"position": [0, 0]})
        late = self.machines["g0"]
        for cut in self.cuts:
            await late.stop()
            await self._forget_blocks_after(late.height)
            late.start()
            late.cut_power_in(cut)
            began, life = late.height, late.life
            while late.node is None or late.node.ledger.height < max(self.blocks):
                late.start_again()
                await asyncio.sleep(0.1)
            type(self).crashes += late.life > life
            assert late.node.ledger.start_height > began + 1
            late.disk.cancel_power_cut()

    async def _forget_blocks_after(self, height: int) -> None:
        others = [machine for machine in self.machines.values() if machine.name != "g0"]
        while min(first_height(machine) for machine in others) <= height + 1:
            for machine in others:
                assert machine.node is not None
                machine.node.ledger.retention.keeps_history = False
                machine.node.ledger.retention.is_stored_elsewhere = is_stored_elsewhere
            await self.client.act("agent.move", {"to": [0, max(self.blocks)]})


def first_height(machine: Machine) -> int:
    assert machine.node is not None
    return machine.node.ledger.first_height


async def is_stored_elsewhere(_first: int, _last: int) -> bool:
    return True


def test_gateway_resyncs_from_a_snapshot_despite_power_cuts(monkeypatch):
    monkeypatch.setattr(runner, "World", PruningWorld)
    monkeypatch.setattr(PruningWorld, "cuts", (1000, 1, 2, 4, 7), raising=False)
    monkeypatch.setattr(PruningWorld, "crashes", 0, raising=False)
    outcome = runner.run_seed(0, lambda _drawn: Scenario(clients=0, window=True))
    assert outcome.violation is None, outcome.violation
    assert PruningWorld.crashes > 1
