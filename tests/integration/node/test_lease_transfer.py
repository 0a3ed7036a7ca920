"""The leader lease passes between node processes: on request under load, and on SIGTERM."""

import asyncio
import itertools
import signal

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
        self.terms: list[int] = []

    async def act(self, agent: Agent) -> None:
        for number in itertools.count():
            if self.ended.is_set():
                return
            action = agent.act("agent.move", {"to": [number, 1]})
            (receipt,) = await self.world.commit("g0", [action])
            assert receipt["ok"], receipt
            self.committed.append(action.action_id)

    async def watch(self) -> None:
        """Record the term of each block that arrives at the gateway."""
        async with self.world["g0"].client() as client:
            async for block in client.events():
                self.terms.append(int(block["term"]))

    async def goes_on(self) -> None:
        seen = len(self.committed)
        await until(lambda: len(self.committed) > seen + CLIENTS, "actions flow")


@pytest.mark.parametrize("transfers", [3, pytest.param(10, marks=pytest.mark.long)])
async def test_transfers_under_load_lose_no_action_and_sigterm_hands_over_too(tmp_path, transfers):
    async with cluster(Material(tmp_path, others=("g0",), lease=PATIENT_LEASE)) as world:
        await world.start()
        agents, actions = registrations(CLIENTS)
        await world.commit("g0", actions)
        flow = Flow(world, agents)
        watching = asyncio.create_task(flow.watch())
        acting = [asyncio.create_task(flow.act(agent)) for agent in agents]
        leader, term = await world.leader()
        await until(lambda: flow.terms, "blocks are watched")
        # On a busy machine a transfer to a slow target is refused. The client retries while the request is valid.
        async with world["g0"].client(patience=30) as client:
            for number in range(transfers):
                await flow.goes_on()
                target = [name for name in VALIDATORS if name != leader][number % 3]
                done = await client.transfer_writer(transfer_request(target, term))
                assert done == {"holder_id": target, "term": term + 1}
                leader, term = target, term + 1
        await until(lambda: flow.terms[-1] == term, "the last writer has written")
        flow.ended.set()
        await asyncio.gather(*acting)
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)

        assert len(set(flow.terms)) == transfers + 1
        await world.same_head()
        await check_history(world, *world.nodes)
        async with world["g0"].client() as client:
            blocks = await all_blocks(client)
        found = {action.action_id for bundle in blocks for action in bundle.batch.actions}
        assert set(flow.committed) <= found, "nothing that was acknowledged is lost"
        for name in world.nodes:
            assert await world[name].metric("agentworld_evidence_total") == 0

        assert await world[leader].stop() == 0
        await world.commit("g0", [agents[0].act("agent.move", {"to": [1, 2]})])
        await world.leader(other_than=leader)
        assert "Traceback" not in world[leader].log.read_text()


@pytest.mark.long
async def test_transfer_to_a_frozen_target_fails_and_the_world_recovers(tmp_path):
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
