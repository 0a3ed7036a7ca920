"""Repeated transfers of the leader lease between node processes under load."""

from __future__ import annotations

import asyncio
import itertools
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.keys import save
from agentworld_client.submit import Agent
from agentworld_core.planning.node_config import LeaseConfig
from tests.integration.node.cluster_of_nodes import Cluster, as_json, cluster, run_cli
from tests.integration.node.test_processes import PATIENT_LEASE, all_blocks, check_history
from tests.unit.node.lease.test_handover import transfer_request
from tests.unit.node.material import VALIDATORS, Material, now_ms, registrations, signer
from tests.waiting import until

CLIENTS = 4


class Flow:
    """Agents that submit actions one at a time through the gateway until `ended` is set."""

    def __init__(self, world: Cluster, agents: list[Agent]):
        self.world = world
        self.agents = agents
        self.ended = asyncio.Event()
        self.committed: list[str] = []
        self.arrivals: list[tuple[float, int]] = []

    async def act(self, agent: Agent) -> None:
        for number in itertools.count():
            if self.ended.is_set():
                return
            action = agent.act("agent.move", {"to": [number, 1]})
            (receipt,) = await self.world.commit("g0", [action])
            assert receipt["ok"], receipt
            self.committed.append(action.action_id)

    async def watch(self) -> None:
        """Record the arrival time and the term of each block at the gateway."""
        async with self.world["g0"].client() as client:
            async for block in client.events():
                self.arrivals.append((time.monotonic(), int(block["term"])))

    async def goes_on(self) -> None:
        seen = len(self.committed)
        await until(lambda: len(self.committed) > seen + CLIENTS, "actions flow")

    def gaps(self) -> list[float]:
        """Return the sorted gaps between the last block of each term and the first of the next, in milliseconds."""
        pairs = itertools.pairwise(self.arrivals)
        return sorted(1000 * (after[0] - before[0]) for before, after in pairs if after[1] != before[1])


def figures(what: str, values: list[float]) -> str:
    return f"{what}: p50 {values[len(values) // 2]:.0f} ms, max {values[-1]:.0f} ms"


@pytest.mark.parametrize("transfers", [3, pytest.param(10, marks=pytest.mark.long)])
async def test_transfers_under_load_lose_and_duplicate_no_action(tmp_path: Path, transfers: int) -> None:
    async with cluster(Material(tmp_path, others=("g0",), lease=PATIENT_LEASE)) as world:
        await world.start()
        agents, actions = registrations(CLIENTS)
        await world.commit("g0", actions)
        flow = Flow(world, agents)
        watching = asyncio.create_task(flow.watch())
        acting = [asyncio.create_task(flow.act(agent)) for agent in agents]
        took: list[float] = []
        leader, term = await world.leader()
        await until(lambda: flow.arrivals, "blocks are watched")
        # On a busy machine a transfer to a slow target is refused. The client retries while the request is valid.
        async with world["g0"].client(patience=30) as client:
            for number in range(transfers):
                await flow.goes_on()
                target = [name for name in VALIDATORS if name != leader][number % 3]
                began = time.monotonic()
                done: dict[str, Any] = await client.transfer_writer(transfer_request(target, term))
                took.append(1000 * (time.monotonic() - began))
                assert done == {"holder_id": target, "term": term + 1}
                leader, term = target, term + 1
        await until(lambda: flow.arrivals[-1][1] == term, "the last writer has written")
        flow.ended.set()
        await asyncio.gather(*acting)
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)

        assert len(flow.gaps()) == transfers
        print(f"{transfers} transfers under {CLIENTS} clients, {len(flow.committed)} actions committed meanwhile;"
              f" {figures('without a block', flow.gaps())}; {figures('the request took', sorted(took))}")  # fmt: skip
        await world.same_head()
        await check_history(world, *world.nodes)
        async with world["g0"].client() as client:
            blocks = await all_blocks(client)
        found = [action.action_id for bundle in blocks for action in bundle.batch.actions]
        assert len(found) == len(set(found)), "nothing twice"
        assert set(flow.committed) <= set(found), "nothing that was acknowledged is lost"
        for name in world.nodes:
            assert await world[name].metric("agentworld_evidence_total") == 0


@pytest.mark.long
async def test_transfer_to_a_frozen_target_fails_and_the_world_recovers(tmp_path: Path) -> None:
    """A frozen target still looks connected for a while. The transfer is refused, or the lease expires unused."""
    lease = LeaseConfig(duration_ms=20_000, renew_deadline_ms=15_000, retry_period_ms=500)
    async with cluster(Material(tmp_path, others=("g0",), lease=lease)) as world:
        await world.start()
        agents, actions = registrations(1)
        await world.commit("g0", actions)
        leader, term = await world.leader()
        target = next(name for name in VALIDATORS if name != leader)
        key = tmp_path / "gov.pem"
        save(signer("gov"), key)
        world[target].signal(signal.SIGSTOP)
        words = ("leader", "transfer", "--to", target, "--key", str(key), "--gateway", world["g0"].url)
        code, _, err = await run_cli(*words, "--output", "json")
        assert (code != 0, "error" in as_json(err)) == (True, True), err
        await world.commit("g0", [agents[0].act("agent.move", {"to": [1, now_ms() % 100]})])
        world[target].signal(signal.SIGCONT)
        await world.ready(target)
        _, later = await world.leader()
        # Either the leader kept the lease because it could not reach the target, or another validator took it after
        # it expired. An overloaded machine may cost one more term.
        assert later - term <= 3
        await check_history(world, *world.nodes)
